//! Child groups created by a split. Each is started once it is durable in the store.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_store::{LogPosition, RecoveredGroup};
use curve_types::CopysetId;
use curve_wire::with_causes;

use super::{Host, Running};
use crate::HostError;
use crate::state_machine::children::Children;

/// The parent's leader campaigns in the child group at this interval, up to `CAMPAIGN_ATTEMPTS`
/// times; the other replicas create the child as soon as they learn that the split is committed.
/// After that, the normal election timeout applies.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);
const CAMPAIGN_ATTEMPTS: u32 = 10;

/// Starts child groups as they become durable.
pub(super) async fn start_children(host: Weak<Host>, children: Children) {
    loop {
        children.until_formed().await;
        let Some(host) = host.upgrade() else { return };
        while let Some((id, applied, state)) = children.next() {
            if let Err(error) = host.start_child(id, applied, state).await {
                host.shared.fail(id, with_causes(&error));
            }
            children.remove(id);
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
        let running = self.start_group(found).await?;
        self.insert(running.clone());
        tracing::info!(group = %id, "started a replica created by a split");
        if applied.node == self.shared.device && !self.shared.is_suspended(id) {
            running.core.spawn(campaign(running.clone()));
        }
        Ok(())
    }
}

/// Campaigns immediately, which is safe because no lease can exist on a new group.
async fn campaign(running: Arc<Running>) {
    let Running { core, revert, .. } = &*running;
    core.wait_until_started().await;
    for _ in 0..CAMPAIGN_ATTEMPTS {
        if revert.has_latest_log(None).await && core.raft.trigger().elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(CAMPAIGN_INTERVAL).await;
        if core.with_metrics(|m| m.current_leader.is_some()) {
            return;
        }
    }
}
