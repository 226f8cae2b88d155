//! Forced recovery from a single replica after a group has permanently lost its quorum.

use std::collections::BTreeSet;
use std::sync::Arc;

use curve_store::RecoveredGroup;
use curve_types::CopysetId;
use openraft::EntryPayload;
use tokio::time::timeout;

use super::{Host, HostError, RaftHost, START_WAIT};
use crate::codec::entry::to_log;
use crate::core::{GroupCore, durable};
use crate::types::{Entry, LeaderId, Membership, Vote, recovery_log_id, stored_vote};

impl RaftHost {
    /// Makes this replica the only member of its group, provided that the newest configuration in
    /// its log is at index `expected`. Its whole log then counts as committed. Entries that only
    /// other replicas had are lost, as are entries truncated from this log because of corruption.
    ///
    /// The caller must ensure that the other members never act for the group again, since they
    /// could elect a leader among themselves. Not cancellation-safe.
    pub async fn force_recover(&self, id: CopysetId, expected: u64) -> Result<(), HostError> {
        let _one_at_a_time = self.host.changing.lock().await;
        let running = self.host.active(id).ok_or(HostError::NoGroup(id))?;
        // A later truncation would drop the new configuration too.
        self.host.restart_if_corrupt(&running).await?;
        let core = self.host.active(id).ok_or(HostError::NoGroup(id))?.core.clone();
        if core.is_blank() || core.report().newest_config != Some(expected) {
            let me = BTreeSet::from([core.node()]);
            let is_done = core.membership().get_joint_config() == &vec![me];
            return if is_done { Ok(()) } else { Err(HostError::Outdated(id)) };
        }
        core.stop().await;
        let restarted = self.host.restart_alone(&core).await;
        if let Err(error) = &restarted {
            // The group is stopped, and only a process restart can start it again.
            self.host.shared.fail(id, curve_wire::with_causes(error));
        }
        restarted
    }
}

impl Host {
    /// Appends the single-voter configuration, as a leader of a later term would, and restarts the
    /// group.
    async fn restart_alone(self: &Arc<Self>, core: &GroupCore) -> Result<(), HostError> {
        let group = core.group.clone();
        let (applied, state) = core.replica.durable_state().map_err(HostError::Records)?;
        if let Some(applied) = applied {
            // The state machine may be ahead of a log that was truncated for corruption. Purge, so
            // that new members receive a snapshot rather than the log.
            durable(|done| group.purge(applied, done)).await?;
        }
        let last = group.log_state().last.ok_or(HostError::NoGroup(core.id))?;
        let lost_upto = group.lost_tail().unwrap_or(last);
        let voted = group.vote().map_or(0, |vote| vote.term);
        let term = voted.max(last.term).max(lost_upto.term) + 1;
        let leader_id = LeaderId { term, node_id: core.node() };
        let vote = stored_vote(&Vote { leader_id, committed: false });
        durable(|done| {
            group.save_vote(vote, done);
            Ok(())
        })
        .await?;
        let alone = Membership::new_with_defaults(vec![BTreeSet::from([core.node()])], []);
        let log_id = recovery_log_id(term, last.index + 1);
        debug_assert!(
            applied.is_none_or(|applied| applied.index < log_id.index && applied.term < term),
            "the recovery entry {log_id} does not follow the applied entry {applied:?}"
        );
        let entry = Entry { log_id, payload: EntryPayload::Membership(alone), nonce: None };
        durable(|done| group.append(vec![to_log(entry)], done)).await?;
        let (vote, log_state) = (group.vote(), group.log_state());
        let found = RecoveredGroup { group, vote, log_state, applied, state };
        let started = self.start_group(found).await?;
        tracing::warn!(group = %core.id, ?last, "force-recovered as the only member");
        self.groups.write().insert(core.id, started.clone());
        let _ = timeout(START_WAIT, started.core.wait_until_started()).await;
        Ok(())
    }
}
