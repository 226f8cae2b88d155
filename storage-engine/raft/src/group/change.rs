//! Conditional (compare-and-swap) membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use curve_types::planted::{self, Bug};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ChangeMembershipRequest;
use openraft::{ChangeMembers, EmptyNode, Precondition, ServerState};

use super::ChangeError;
use crate::core::checkpoint;
use crate::core::{GroupCore, RaftMetrics, is_caught_up};
use crate::types::{NodeId, Types};

type Ids = BTreeSet<NodeId>;

/// A change commits two entries, the second with a majority of the new voters.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the openraft request. It is validated here against the current metrics, and again by
/// openraft against the configuration at the time it executes.
fn plan(
    metrics: &RaftMetrics,
    expected: u64,
    voters: &Ids,
    learners: &Ids,
) -> Result<ChangeMembershipRequest<Types>, ChangeError> {
    if metrics.state != ServerState::Leader {
        return Err(ChangeError::NotLeader { leader: metrics.current_leader.map(|id| id.0) });
    }
    let committed = &metrics.committed_membership_config;
    let found = committed.log_id().as_ref().map(|id| id.index);
    if found != Some(expected) {
        return Err(ChangeError::Unexpected { expected, found });
    }
    let membership = committed.membership();
    if metrics.membership_config.log_id() != committed.log_id()
        || membership.get_joint_config().len() > 1
    {
        return Err(ChangeError::InProgress);
    }
    if voters.is_empty() || !voters.is_disjoint(learners) {
        let why = "voters must not be empty and must not overlap with learners";
        return Err(ChangeError::Invalid(why.to_owned()));
    }
    let (old_voters, old_learners): (Ids, Ids) =
        (membership.voter_ids().collect(), membership.learner_ids().collect());
    for id in voters.difference(&old_voters) {
        if !old_learners.contains(id) || !is_caught_up(metrics, *id) {
            return Err(ChangeError::NotCaughtUp(id.0));
        }
    }
    // openraft keeps all removed voters as learners, or none.
    let removed: Ids = old_voters.difference(voters).copied().collect();
    let kept = removed.intersection(learners).count();
    if kept > 0 && kept < removed.len() {
        let why = "either all removed voters stay as learners, or none";
        return Err(ChangeError::Invalid(why.to_owned()));
    }
    let added: BTreeMap<_, _> =
        learners.difference(&old_learners).map(|id| (*id, EmptyNode {})).collect();
    let dropped: Ids = old_learners
        .iter()
        .filter(|id| !learners.contains(id) && !voters.contains(id))
        .copied()
        .collect();
    let members = ChangeMembers::Batch(vec![
        ChangeMembers::AddNodes(added),
        ChangeMembers::RemoveNodes(dropped),
        ChangeMembers::ReplaceAllVoters(voters.clone()),
    ]);
    let condition =
        Precondition::LastMembershipLogId { last_membership_log_id: *committed.log_id() };
    Ok(ChangeMembershipRequest::new(members, kept > 0).with_preconditions([condition]))
}

/// If this replica leads a group whose joint configuration is committed, returns that
/// configuration's log index and the request that leaves it.
fn plan_finish(metrics: &RaftMetrics) -> Option<(u64, ChangeMembershipRequest<Types>)> {
    let committed = &metrics.committed_membership_config;
    let joint = (*committed.log_id())?;
    if metrics.state != ServerState::Leader
        || metrics.membership_config.log_id() != committed.log_id()
        || committed.membership().get_joint_config().len() < 2
    {
        return None;
    }
    // openraft applies any change to the newer voter set of a joint configuration, so an empty
    // change just completes the transition. No caller keeps removed voters as learners, so they are
    // dropped.
    let members = ChangeMembers::AddVoterIds(Ids::new());
    let condition = Precondition::LastMembershipLogId { last_membership_log_id: Some(joint) };
    let request = ChangeMembershipRequest::new(members, false).with_preconditions([condition]);
    Some((joint.index, request))
}

/// On the leader, completes in the background a membership change that was left in its joint
/// configuration by a failed leader or a cancelled caller. Otherwise the old voters would remain
/// necessary for a quorum indefinitely.
pub(crate) fn finish_joint_change(core: &Arc<GroupCore>) {
    let Some((expected, request)) = core.with_metrics(plan_finish) else { return };
    let core = core.clone();
    tokio::spawn(async move {
        // If the lock is taken, that change is about to run its own second step.
        let Ok(_one_at_a_time) = core.changing.try_lock() else { return };
        match execute(&core, expected, request).await {
            Ok(index) => tracing::info!(group = %core.id, index, "completed a membership change"),
            Err(error) => {
                tracing::warn!(group = %core.id, %error, "failed to complete a membership change");
            }
        }
    });
}

pub(super) async fn change(
    core: &Arc<GroupCore>,
    expected: u64,
    voters: Ids,
    learners: Ids,
) -> Result<u64, ChangeError> {
    let Ok(_one_at_a_time) = core.changing.try_lock() else {
        return Err(ChangeError::InProgress);
    };
    let request = core.with_metrics(|metrics| plan(metrics, expected, &voters, &learners))?;
    let membership = core.membership();
    let adds_learner = learners.iter().any(|id| membership.get_node(id).is_none());
    if adds_learner && membership.voter_ids().count() == 1 && expected > 0 {
        purge_configurations(core, expected).await?;
    }
    execute(core, expected, request).await
}

/// A new learner may once have been the only voter, as when a local volume moves back to a former
/// device. If it replayed that configuration, it would elect itself, so it must start from a snapshot.
async fn purge_configurations(core: &GroupCore, upto: u64) -> Result<(), ChangeError> {
    if planted::has(Bug::KeepOldConfigurations) {
        return Ok(());
    }
    core.request_purge(upto).await;
    let mut metrics = core.metrics.clone();
    let is_purged = |m: &RaftMetrics| m.purged.is_some_and(|purged| purged.index >= upto);
    let purged = tokio::time::timeout(PURGE_TIMEOUT, metrics.wait_until(is_purged)).await;
    if !matches!(purged, Ok(Ok(_))) {
        return Err(ChangeError::InProgress);
    }
    // Without a checkpoint, a restart would bring the entries back.
    let failed = |_| ChangeError::Unknown { reason: "the checkpoint before the change failed" };
    checkpoint(&core.shared.store).await.map_err(failed)
}

async fn execute(
    core: &GroupCore,
    expected: u64,
    request: ChangeMembershipRequest<Types>,
) -> Result<u64, ChangeError> {
    let changed =
        core.raft.call(|raft| async move { raft.change_membership_with_payload(request).await });
    match tokio::time::timeout(CHANGE_TIMEOUT, changed).await {
        Ok(Ok(outcome)) => {
            let index = outcome.uniform.log_id.index;
            // Wait for the metrics, which lag slightly: the next change is validated against them.
            let mut metrics = core.metrics.clone();
            let told = metrics.wait_until(|m: &RaftMetrics| {
                m.committed_membership_config.log_id().is_some_and(|id| id.index >= index)
            });
            let _ = tokio::time::timeout(CHANGE_TIMEOUT, told).await;
            Ok(index)
        }
        Ok(Err(error)) => Err(change_error(core, expected, error)),
        Err(_) => Err(ChangeError::Unknown { reason: "timed out waiting for a quorum" }),
    }
}

fn change_error(
    core: &GroupCore,
    expected: u64,
    error: RaftError<Types, ClientWriteError<Types>>,
) -> ChangeError {
    match error {
        RaftError::Fatal(_) => ChangeError::Stopped,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ChangeError::NotLeader { leader: forward.leader_id.map(|id| id.0) }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            ChangeError::Unknown { reason: "leadership was lost" }
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
            let found =
                core.with_metrics(|m| m.membership_config.log_id().as_ref().map(|id| id.index));
            ChangeError::Unexpected { expected, found }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_) => ChangeError::InProgress,
            other => ChangeError::Invalid(other.to_string()),
        },
    }
}
