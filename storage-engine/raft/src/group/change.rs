//! Conditional (compare-and-swap) membership changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use curve_types::planted::{self, Bug};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{EntryPayload, Precondition, ServerState};

use super::ChangeError;
use crate::core::checkpoint;
use crate::core::{GroupCore, RaftMetrics, is_caught_up};
use crate::types::{LogId, Membership, NodeId, Types};

type Ids = BTreeSet<NodeId>;

/// A change commits two entries, the second with a majority of the new voters.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The configurations to commit in turn, provided that the one at `after` is still the last.
struct Plan {
    after: LogId,
    steps: Vec<Membership>,
}

/// Plans a change. It is validated here against the current metrics, and again by
/// openraft against the configuration at the time it executes.
fn plan(
    metrics: &RaftMetrics,
    expected: u64,
    voters: &Ids,
    learners: &Ids,
) -> Result<Plan, ChangeError> {
    if metrics.state != ServerState::Leader {
        return Err(ChangeError::NotLeader { leader: metrics.current_leader.map(|id| id.0) });
    }
    let committed = &metrics.committed_membership_config;
    let found = committed.log_id().as_ref().map(|id| id.index);
    let after = committed.log_id().filter(|id| id.index == expected);
    let after = after.ok_or(ChangeError::Unexpected { expected, found })?;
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
        (membership.voter_ids().collect(), membership.non_write_voter_ids().collect());
    for id in voters.difference(&old_voters) {
        if !old_learners.contains(id) || !is_caught_up(metrics, *id) {
            return Err(ChangeError::NotCaughtUp(id.0));
        }
    }
    let mut steps = Vec::new();
    if old_voters != *voters {
        // Also where the majorities of both sets intersect: see `is_recovery`.
        let both = vec![old_voters, voters.clone()];
        steps.push(Membership::new_with_defaults(both, learners.iter().copied()));
    }
    steps.push(Membership::new_with_defaults(vec![voters.clone()], learners.iter().copied()));
    Ok(Plan { after, steps })
}

/// If this replica leads a group whose joint configuration is committed, returns the plan that
/// leaves it.
fn plan_finish(metrics: &RaftMetrics) -> Option<Plan> {
    let committed = &metrics.committed_membership_config;
    let after = (*committed.log_id())?;
    let [_, .., voters] = &committed.membership().get_joint_config()[..] else { return None };
    if metrics.state != ServerState::Leader
        || metrics.membership_config.log_id() != committed.log_id()
    {
        return None;
    }
    // No caller keeps removed voters as learners, so they are dropped.
    let learners = committed.membership().non_write_voter_ids();
    let steps = vec![Membership::new_with_defaults(vec![voters.clone()], learners)];
    Some(Plan { after, steps })
}

/// On the leader, completes in the background a membership change that was left in its joint
/// configuration by a failed leader or a cancelled caller. Otherwise the old voters would remain
/// necessary for a quorum indefinitely.
pub(crate) fn finish_joint_change(core: &Arc<GroupCore>) {
    let Some(plan) = core.with_metrics(plan_finish) else { return };
    let core = core.clone();
    tokio::spawn(async move {
        // If the lock is taken, that change is about to run its own second step.
        let Ok(_one_at_a_time) = core.changing.try_lock() else { return };
        match execute(&core, plan).await {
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
    let plan = core.with_metrics(|metrics| plan(metrics, expected, &voters, &learners))?;
    let membership = core.membership();
    let adds_learner = learners.iter().any(|id| membership.get_node(id).is_none());
    if adds_learner && membership.voter_ids().count() == 1 && expected > 0 {
        purge_configurations(core, expected).await?;
    }
    execute(core, plan).await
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

async fn execute(core: &GroupCore, plan: Plan) -> Result<u64, ChangeError> {
    let committed = tokio::time::timeout(CHANGE_TIMEOUT, commit(core, plan)).await;
    let timed_out = ChangeError::Unknown { reason: "timed out waiting for a quorum" };
    let index = committed.unwrap_or(Err(timed_out))?;
    // Wait for the metrics, which lag slightly: the next change is validated against them.
    let told = core.await_metrics(|m| {
        m.committed_membership_config.log_id().is_some_and(|id| id.index >= index)
    });
    let _ = tokio::time::timeout(CHANGE_TIMEOUT, told).await;
    Ok(index)
}

/// Returns the log index of the last configuration.
async fn commit(core: &GroupCore, Plan { after, steps }: Plan) -> Result<u64, ChangeError> {
    let mut last = after;
    for membership in steps {
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: Some(last) };
        let written = core.raft.append_membership(membership, EntryPayload::Blank, [condition]);
        last = written.await.map_err(|error| change_error(core, after.index, error))?.log_id;
    }
    Ok(last.index)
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
            ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_) => ChangeError::InProgress,
            other => ChangeError::Invalid(other.to_string()),
        },
    }
}
