//! Opens the state machines of replicas, before Raft starts.

use std::sync::Arc;

use curve_store::RecoveredGroup;

use super::{Host, checkpoint, corruption};
use crate::HostError;
use crate::blocking::block_in_place;
use crate::codec::entry::has_history;
use crate::replica::Replica;

impl Host {
    pub(super) fn open_replica(&self, found: RecoveredGroup) -> Result<Arc<Replica>, HostError> {
        let RecoveredGroup { group, applied, state, .. } = found;
        let id = group.id();
        if has_history(&state) {
            // The level has been reached, and the MDS that would say so may be down.
            self.shared.store.allow_level_2_records();
        }
        let make = |group: &_, state| (self.factory)(id, group, state);
        Replica::new(group, applied, state, self.shared.children.clone(), make)
            .map_err(|source| HostError::StateMachine { id, source })
    }

    /// Opens the replicas that the store has recovered, and frees WAL space if it is short. Raft
    /// needs that space for its votes. A crash loop in which no checkpoint completes also ends here,
    /// before it writes any.
    pub(super) async fn open_recovered(
        &self,
        recovered: Vec<RecoveredGroup>,
    ) -> Result<Vec<Arc<Replica>>, HostError> {
        let store = &self.shared.store;
        let mut replicas = Vec::with_capacity(recovered.len());
        let has_long_backlog = store.has_long_backlog();
        if has_long_backlog {
            tracing::info!("applying a long backlog of committed entries before Raft starts");
        }
        for found in recovered {
            let replica = self.open_replica(found)?;
            let replay = || {
                replica.resume_purge()?;
                if has_long_backlog { replica.replay_committed() } else { Ok(()) }
            };
            if let Err(source) = block_in_place(replay) {
                // If the cause was a corrupt log entry, remove it so that the next start succeeds.
                corruption::repair_log(store, replica.group(), replica.applied(), true).await?;
                return Err(HostError::StateMachine { id: replica.group().id(), source });
            }
            replicas.push(replica);
        }
        if self.shared.wal_admission.is_urgent() {
            checkpoint(store).await?;
        }
        Ok(replicas)
    }
}
