//! Refuses a user's deletion or rollback of data that Kubernetes or a restore still needs, unless
//! the user accepts the loss. These checks use soft state, so the state machine cannot make them.

use std::time::Duration;

use curve_bucket::Bucket;
use curve_types::{DeviceId, VolumeId, abbreviate};
use curve_wire::pki::Role;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Service;
use super::caller::Caller;
use crate::log::{self, WireId};
use crate::node::status;
use crate::state::Volume;
use crate::view::{ClusterView, Condition, DOWN_AFTER, Moment};

/// The number of objects that a refusal names.
const NAMED_MAX: usize = 5;
const POLL: Duration = Duration::from_millis(50);
/// A bucket that is slower counts as owned by the file system.
const OWNER_TIMEOUT: Duration = Duration::from_secs(3);

/// The CSI driver and the operator act on a decision that was made in Kubernetes.
pub fn is_given(caller: &Caller, accept_data_loss: bool) -> bool {
    accept_data_loss || matches!(caller.role, Role::Csi | Role::Operator)
}

impl Service {
    /// Fails if Kubernetes refers to the volume, or to this snapshot of a file system.
    pub(super) fn refuse_referenced(&self, id: VolumeId, snapshot: &str) -> Result<(), Status> {
        let is_stale =
            self.0.claims.is_stale(self.0.now()).unwrap_or_else(|| self.0.manifests.exists());
        let state = self.0.state.read();
        let volume = state.volumes.live(id).map_err(status)?;
        let file_system = volume.is_file_system().then_some(&*volume.name);
        let objects = self.0.claims.objects(id, file_system, snapshot);
        let named = match objects.len() {
            // Clients retry, which bridges the time until the next report.
            0 if is_stale => {
                return Err(Status::unavailable(
                    "the operator has not reported the claims recently: check that it runs, or pass \
                     --accept-data-loss",
                ));
            }
            0 => return Ok(()),
            _ => abbreviate(&objects, NAMED_MAX),
        };
        let name = [&*volume.name, snapshot].join("@");
        Err(Status::failed_precondition(format!(
            "{:?} has the data of {named}: delete that in Kubernetes first, or pass \
             --accept-data-loss",
            name.trim_end_matches('@')
        )))
    }

    /// Fails if deleting the file system would delete objects that a restore reads, or that only a
    /// restore can make readable again.
    pub(super) async fn refuse_only_copy(
        &self,
        id: VolumeId,
        bucket: &log::Bucket,
    ) -> Result<(), Status> {
        let since = self.0.now();
        let available = async {
            while !self.0.with_view(|view| is_available(view, id, since)) {
                sleep(POLL).await;
            }
        };
        let is_available = timeout(DOWN_AFTER, available).await.is_ok();
        let (name, problem) = {
            let state = self.0.state.read();
            let volume = state.volumes.live(id).map_err(status)?;
            let copies = volume.policy().and_then(|policy| policy.copy_status.as_ref());
            let mut all = state.volumes.file_systems_after("");
            let problem = match all.find(|(_, other)| is_restored_from(other, id)) {
                Some((_, other)) => format!("the restore {:?} reads them", other.name),
                None if !is_available => "its metaservers do not answer".to_owned(),
                None if copies.is_some_and(|it| it.has_lost_records) => {
                    "it has lost records".to_owned()
                }
                None => return Ok(()),
            };
            (volume.name.clone(), problem)
        };
        // Without its metaservers, a file system does not learn that it was taken over.
        if let Ok(objects) = Bucket::open(&self.0.cluster_keys.open(bucket)?, id)
            && let Ok(Ok(owner)) = timeout(OWNER_TIMEOUT, objects.owner()).await
            && owner != id
        {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "deleting file system {name:?} also deletes its data and metadata copies in the bucket, \
             and {problem}: first run `curve fs restore NEW_NAME --from {name} --take-over`, or \
             pass --accept-data-loss"
        )))
    }
}

/// Whether every partition has a leader, and a quorum that has reported after `since`.
fn is_available(view: ClusterView<'_>, id: VolumeId, since: Moment) -> bool {
    let Some(volume) = view.state.volumes.get(&id) else { return true };
    let has_reported =
        |voter: &&DeviceId| view.soft_state.devices.get(voter).is_some_and(|seen| seen.at > since);
    view.state.copysets.of_partitions(id, volume.pool).into_iter().all(|id| {
        let copyset = &view.state.copysets[&id];
        view.condition(id, copyset) != Condition::Unavailable
            && copyset.voters.iter().filter(has_reported).count() >= copyset.quorum()
    })
}

/// Whether the file system is a read-only restore of the objects of `owner`.
fn is_restored_from(volume: &Volume, owner: VolumeId) -> bool {
    let policy = volume.policy().filter(|it| it.is_read_only() && !it.is_displaced);
    let restore = policy.and_then(|policy| policy.restore.as_ref());
    restore.is_some_and(|restore| restore.previous_owner == owner.to_wire())
}
