//! Removes corrupt entries from a group's log before Raft reads it again.

use curve_store::{Group, LogPosition, Store};

use super::{checkpoint, durable};
use crate::HostError;
use crate::blocking::in_thread;

/// Returns whether the log was corrupt. Applied entries are no longer needed and are purged.
/// Otherwise the log is truncated at the corrupt entry, and the leader sends the rest again.
pub(super) async fn repair_log(
    store: &Store,
    group: &Group,
    applied: Option<LogPosition>,
) -> Result<bool, HostError> {
    let mut repaired = false;
    loop {
        let found = group.clone();
        let Some(damaged) = in_thread(move || found.find_damage()).await? else {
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
