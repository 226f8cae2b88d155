//! Remembers what the Jobs that scan the directories of nodes have reported.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::node_tasks::Contents;

/// A result is forgotten once no reconciliation has asked for it for this long.
const UNUSED_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scan {
    Running,
    /// With the Job's namespace and name.
    Failed(String),
    /// By `hostPath`.
    Done(BTreeMap<String, Contents>),
}

/// The last result of each Job, by its name. It counts while the Job is repeated, because on many
/// nodes the Jobs are never all finished at once.
#[derive(Default)]
pub struct Results(Mutex<HashMap<String, (Scan, Instant)>>);

impl Results {
    pub fn forget_unused(&self) {
        self.0.lock().retain(|_, (_, used)| used.elapsed() < UNUSED_MAX);
    }

    pub fn latest(&self, job: String, current: Scan) -> Scan {
        let mut all = self.0.lock();
        let last = all.remove(&job).filter(|(_, used)| used.elapsed() < UNUSED_MAX);
        let latest = match last {
            Some((last, _)) if current == Scan::Running => last,
            _ => current,
        };
        all.insert(job, (latest.clone(), Instant::now()));
        latest
    }
}
