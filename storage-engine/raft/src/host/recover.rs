//! A group whose quorum is lost for good goes on with one replica.

use std::collections::BTreeSet;
use std::sync::Arc;

use curve_store::{RecoveredGroup, StateProvider};
use curve_types::CopysetId;
use openraft::EntryPayload;

use super::{Host, HostError, RaftHost, durable};
use crate::codec::entry::to_log;
use crate::core::GroupCore;
use crate::types::{Entry, LeaderId, LogId, Membership, Vote, log_id, stored_vote};

impl RaftHost {
    /// Makes this replica the only member of its group, if the newest configuration in its log is
    /// that of index `expected`. All that its log holds counts as committed from then
    /// on; what only others had is lost, and so is what damage has cut off its own log.
    ///
    /// Whoever orders this sees to it that the other members never speak for the group again: they
    /// could elect a leader among themselves. To be run to its end.
    pub async fn recover_alone(&self, id: CopysetId, expected: u64) -> Result<(), HostError> {
        let _one_at_a_time = self.host.changing.lock().await;
        let core = self.host.get(id).ok_or(HostError::NoGroup(id))?;
        let me = BTreeSet::from([core.node()]);
        if core.membership().get_joint_config() == &vec![me] {
            return Ok(());
        }
        if core.is_blank() || core.report().newest_config != Some(expected) {
            return Err(HostError::Outdated(id));
        }
        core.stop().await;
        let restarted = self.host.restart_alone(&core).await;
        if let Err(error) = &restarted {
            // The group has stopped: only a new process can look after it.
            self.host.failed.send_modify(|first| {
                first.get_or_insert((id, error.to_string()));
            });
        }
        restarted
    }
}

impl Host {
    /// Puts the new configuration into the log, as a leader of a later term would.
    async fn restart_alone(self: &Arc<Self>, core: &GroupCore) -> Result<(), HostError> {
        let group = core.group.clone();
        if let Some(applied) = core.replica.applied() {
            // What the machine has may be further than a log that damage has cut: others get that, not the log.
            durable(|done| group.purge(applied, done)).await?;
        }
        let last = group.log_state().last.ok_or(HostError::NoGroup(core.id))?;
        let owed = group.owes().unwrap_or(last);
        let voted = group.vote().map_or(0, |vote| vote.term);
        let term = voted.max(last.term).max(owed.term) + 1;
        let leader_id = LeaderId { term, node_id: core.node() };
        let vote = stored_vote(&Vote { leader_id, committed: false });
        durable(|done| {
            group.save_vote(vote, done);
            Ok(())
        })
        .await?;
        let alone = Membership::new_with_defaults(vec![BTreeSet::from([core.node()])], []);
        let log_id = LogId { leader_id, index: log_id(last).index + 1 };
        let entry = Entry { log_id, payload: EntryPayload::Membership(alone) };
        durable(|done| group.append(vec![to_log(entry)], done)).await?;
        let (applied, state) = core.replica.state();
        let (vote, log_state) = (group.vote(), group.log_state());
        let found = RecoveredGroup { group, vote, log_state, applied, state };
        let started = self.start_group(found).await?;
        tracing::warn!(group = %core.id, ?last, "goes on with this replica alone");
        self.groups
            .write()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .insert(core.id, started);
        Ok(())
    }
}
