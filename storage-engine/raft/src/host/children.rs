//! Child groups created by a split. Each is started once it is durable in the store.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_store::{Done, LogPosition, RecoveredGroup};
use curve_types::CopysetId;
use curve_wire::with_causes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::Host;
use crate::HostError;
use crate::core::GroupCore;

/// The parent's leader campaigns in the child group at this interval, up to `CAMPAIGN_ATTEMPTS`
/// times; the other replicas create the child as soon as they learn that the split is committed.
/// After that, the normal election timeout applies.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);
const CAMPAIGN_ATTEMPTS: u32 = 10;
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

    /// Returns a child that is ready to start.
    fn next(&self) -> Option<(CopysetId, LogPosition, Bytes)> {
        let waiting = self.lock();
        let (id, child) = waiting.iter().find(|(_, child)| child.formed)?;
        Some((*id, child.applied, child.state.clone()))
    }
}

/// Starts child groups as they become durable.
pub(super) async fn start_children(host: Weak<Host>, children: Children) {
    loop {
        children.formed.notified().await;
        let Some(host) = host.upgrade() else { return };
        while let Some((id, applied, state)) = children.next() {
            if let Err(error) = host.start_child(id, applied, state).await {
                host.shared.fail(id, with_causes(&error));
            }
            children.lock().remove(&id);
        }
    }
}

impl Host {
    async fn start_child(
        self: &Arc<Self>,
        id: CopysetId,
        applied: LogPosition,
        state: Bytes,
    ) -> Result<(), HostError> {
        let _one_at_a_time = self.changing.lock().await;
        let Some(group) = self.shared.store.group(id) else { return Ok(()) };
        let (vote, log_state) = (group.vote(), group.log_state());
        let found = RecoveredGroup { group, vote, log_state, applied: Some(applied), state };
        let core = self.start_group(found).await?;
        self.insert(core.clone());
        tracing::info!(group = %id, "started a replica created by a split");
        if applied.node == self.shared.device && !self.shared.is_suspended(id) {
            core.spawn(campaign(core.clone()));
        }
        Ok(())
    }
}

/// Campaigns immediately, which is safe because no lease can exist on a new group.
async fn campaign(core: Arc<GroupCore>) {
    core.wait_until_started().await;
    for _ in 0..CAMPAIGN_ATTEMPTS {
        if core.has_latest_log(None).await && core.raft.elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(CAMPAIGN_INTERVAL).await;
        if core.with_metrics(|m| m.current_leader.is_some()) {
            return;
        }
    }
}
