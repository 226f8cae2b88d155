//! Removes corrupt entries from a group's log before Raft reads it again.

use std::sync::Weak;

use curve_store::{Group, LogPosition, Store};
use curve_types::CopysetId;
use curve_wire::with_causes;
use openraft::errors::Fatal;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{Host, Running, START_WAIT};
use crate::HostError;
use crate::core::{GroupCore, boxed, checkpoint, durable};
use crate::runtime::blocking::in_thread;

/// Repairs the logs in which the store has found an entry that it cannot relocate. Raft may not read
/// that entry for as long as the group has no quorum, and the WAL would fill up meanwhile.
///
/// The process must not restart for this: the device cannot be opened until the WAL's tail has
/// passed the corrupt record.
pub(super) async fn repair_reported_logs(host: Weak<Host>, mut reports: mpsc::Receiver<CopysetId>) {
    while let Some(id) = reports.recv().await {
        let Some(host) = host.upgrade() else { return };
        if let Err(error) = host.repair_reported_log(id).await {
            tracing::warn!(group = %id, error = with_causes(&error), "failed to repair the Raft log");
        }
    }
}

impl Host {
    async fn repair_reported_log(&self, id: CopysetId) -> Result<(), HostError> {
        // An MDS keeps one handle for life, and has no other group that needs the WAL.
        if id == CopysetId::MDS && self.get(id).is_some() {
            return Ok(());
        }
        // This drops the entry if it has been purged.
        checkpoint(&self.shared.store).await?;
        let _one_at_a_time = self.changing.lock().await;
        match self.get(id).filter(|_| !self.shared.is_closing()) {
            Some(running) => self.restart_if_corrupt(&running).await,
            None => Ok(()),
        }
    }

    /// Stops the replica, repairs its log and starts it again, if it has an entry that it cannot
    /// apply. A corrupt payload that the state machine does not read costs only its blocks, and is no
    /// reason to truncate later entries. The caller holds `changing`.
    pub(super) async fn restart_if_corrupt(&self, running: &Running) -> Result<(), HostError> {
        let core = &running.core;
        let (group, with_payloads) = (core.group.clone(), core.replica.reads_payloads());
        let damaged = in_thread(move || group.find_damage(with_payloads)).await?;
        // A snapshot must not change the state beside the new replica, and replaces the log anyway.
        if damaged.is_none() || !core.snapshots.close_if_idle() {
            return Ok(());
        }
        core.stop().await;
        let restarted = self.restart_repaired(running, with_payloads).await;
        // The group is stopped, and only a process restart can start it again.
        restarted.inspect_err(|error| self.shared.fail(core.id, with_causes(error)))
    }

    async fn restart_repaired(
        &self,
        Running { core: stopped, revert, .. }: &Running,
        with_payloads: bool,
    ) -> Result<(), HostError> {
        let GroupCore { id, group, replica, .. } = &**stopped;
        // The stop may have aborted the task that was about to report a revert or a failure.
        if let Some(lost) = revert.lost_entry() {
            revert.stop_reverted(lost).await;
            return Ok(());
        }
        repair_log(&self.shared.store, group, replica.applied(), with_payloads).await?;
        let failure = stopped.with_metrics(|m| m.running_state.clone()).err();
        let failure = failure.filter(|why| !matches!(why, Fatal::Stopped));
        if failure.is_some() || !stopped.installs.is_idle() {
            let reason =
                failure.map_or("a snapshot install failed".to_owned(), |it| it.to_string());
            return Err(HostError::Raft { id: *id, reason });
        }
        // The new replica must wait out any lease that the stopped one has granted.
        let started = boxed(self.start_replica(replica.successor(), Instant::now())).await?;
        self.groups.write().insert(*id, started.clone());
        let _ = timeout(START_WAIT, started.core.wait_until_started()).await;
        Ok(())
    }
}

/// Returns whether the log was corrupt. Applied entries are no longer needed and are purged.
/// Otherwise the log is truncated at the corrupt entry, and the leader sends the rest again.
pub(super) async fn repair_log(
    store: &Store,
    group: &Group,
    applied: Option<LogPosition>,
    with_payloads: bool,
) -> Result<bool, HostError> {
    let mut repaired = false;
    loop {
        let found = group.clone();
        let Some(damaged) = in_thread(move || found.find_damage(with_payloads)).await? else {
            return Ok(repaired);
        };
        let id = group.id();
        match applied.filter(|applied| damaged.index <= applied.index) {
            Some(applied) => {
                tracing::error!(group = %id, %damaged, %applied, "purging a corrupt log entry");
                // Checkpoint first: purged entries stay in the WAL until a checkpoint covers them.
                checkpoint(store).await?;
                durable(|done| group.purge(applied, done)).await?;
            }
            None => {
                tracing::error!(
                    group = %id, %damaged, last = ?group.log_state().last,
                    "truncating the Raft log at a corrupt entry; until the lost entries are \
                     replicated again, this replica cannot lead and votes only for candidates \
                     that have them"
                );
                durable(|done| group.cut_damage(damaged, done)).await?;
            }
        }
        repaired = true;
    }
}
