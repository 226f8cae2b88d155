//! The child groups that splits have created, until the host has started them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_store::{Done, LogPosition};
use curve_types::CopysetId;
use curve_wire::with_causes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Interval at which a starting host looks for pending children.
const START_POLL: Duration = Duration::from_millis(10);

/// A child group that has not been started yet.
struct Child {
    applied: LogPosition,
    state: Bytes,
    /// The group is durable in the store.
    formed: bool,
}

/// The host's pending child groups.
#[derive(Clone, Default)]
pub(crate) struct Children {
    waiting: Arc<Mutex<BTreeMap<CopysetId, Child>>>,
    formed: Arc<Notify>,
}

impl Children {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<CopysetId, Child>> {
        self.waiting.lock()
    }

    /// Registers a pending child. The store calls the returned callback when the group is durable
    /// or its creation has failed.
    pub fn expect(&self, id: CopysetId, applied: LogPosition, state: Bytes) -> Done {
        self.lock().insert(id, Child { applied, state, formed: false });
        let children = self.clone();
        Box::new(move |result| {
            match result {
                Ok(()) => {
                    if let Some(child) = children.lock().get_mut(&id) {
                        child.formed = true;
                    }
                }
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(group = %id, error, "failed to create a replica by split");
                    children.lock().remove(&id);
                }
            }
            children.formed.notify_one();
        })
    }

    pub fn is_waiting(&self, id: CopysetId) -> bool {
        self.lock().contains_key(&id)
    }

    /// Waits until no child is pending.
    pub async fn until_started(&self) {
        while !self.lock().is_empty() {
            tokio::time::sleep(START_POLL).await;
        }
    }

    /// Log positions of the splits that created the pending children.
    pub fn splits(&self) -> Vec<LogPosition> {
        self.lock().values().map(|child| child.applied).collect()
    }

    /// Waits until the creation of a child has ended.
    pub async fn until_formed(&self) {
        self.formed.notified().await;
    }

    pub fn remove(&self, id: CopysetId) {
        self.lock().remove(&id);
    }

    /// Returns a child that is ready to start.
    pub fn next(&self) -> Option<(CopysetId, LogPosition, Bytes)> {
        let waiting = self.lock();
        let (id, child) = waiting.iter().find(|(_, child)| child.formed)?;
        Some((*id, child.applied, child.state.clone()))
    }
}
