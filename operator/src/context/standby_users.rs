//! The namespaces that have had a pending claim of a standby lately. The watch of all claims reports them,
//! so that a standby need not list the claims of the others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Claims that are made within this time of each other come from the same state.
pub const SIBLING_WINDOW: Duration = Duration::from_secs(600);

/// When each was last seen, by the names of the standby and the namespace.
#[derive(Default)]
pub struct Users(Mutex<BTreeMap<(String, String), Instant>>);

impl Users {
    pub fn on_pending_claim(&self, standby: &str, namespace: &str) {
        self.0.lock().insert((standby.to_owned(), namespace.to_owned()), Instant::now());
    }

    pub fn namespaces(&self, standby: &str) -> Vec<String> {
        let mut all = self.0.lock();
        all.retain(|_, seen| seen.elapsed() < SIBLING_WINDOW);
        all.keys().filter(|(name, _)| name == standby).map(|(_, it)| it.clone()).collect()
    }
}
