//! The data policy calls of the `MdsFileSystem` service.

use curve_types::VolumeId;
use curve_wire::feature_level::Feature;
use curve_wire::pki::Role;
use curve_wire::proto::policy_change::Kind as Change;
use curve_wire::proto::{ChangePolicyRequest, DataPolicy, FileSystemJobs};
use tonic::{Request, Status};

use super::caller::Caller;
use super::{Service, volume_id};
use crate::log::command::Kind;
use crate::log::{self, WireId};
use crate::state::Volume;
use crate::view::ClusterView;

pub const COPIES: (Feature, &str) = (Feature::MetadataCopies, "metadata copies");

impl Service {
    /// Also confirms leadership. `features` names the request in the error.
    pub(super) async fn require_policy_level(&self, features: &str) -> Result<(), Status> {
        self.require_level_of(Feature::Policies, features).await
    }

    pub(super) async fn require_level_of(
        &self,
        feature: Feature,
        features: &str,
    ) -> Result<(), Status> {
        self.0.confirm_leadership().await?;
        let needed = feature.level();
        match self.0.state.read().feature_level {
            level if level >= needed => Ok(()),
            level => Err(Status::failed_precondition(format!(
                "{features} need feature level {needed}, but the cluster is at level {level}: \
                 see `curve feature-level show`"
            ))),
        }
    }

    /// Returns the file system's id.
    pub(super) async fn log_policy_change(
        &self,
        mut request: Request<ChangePolicyRequest>,
    ) -> Result<VolumeId, Status> {
        let mut roles = [Role::Admin, Role::Operator];
        let mut needs = (Feature::Policies, "shared caches, lifecycle rules and the trash");
        match request.get_mut().change.as_mut().and_then(|change| change.kind.as_mut()) {
            Some(Change::Progress(_) | Change::LastRun(_) | Change::Usage(_)) => {
                roles[1] = Role::Chunkserver
            }
            Some(Change::LifecycleProgress(_)) => {
                roles[1] = Role::Chunkserver;
                needs = (Feature::LifecycleCursor, "the cursors of lifecycle runs");
            }
            Some(Change::CopyStatus(_) | Change::RestoreProgress(_) | Change::Displaced(_)) => {
                roles[1] = Role::Chunkserver;
                needs = COPIES;
            }
            Some(Change::Copies(_) | Change::RequestCopy(_) | Change::TakeOver(_)) => {
                needs = COPIES
            }
            Some(Change::Cache(cache)) => cache.volume = VolumeId::random().to_wire(),
            _ => {}
        }
        Caller::require(&request, &roles)?;
        self.require_level_of(needs.0, needs.1).await?;
        let ChangePolicyRequest { id, request_id, change } = request.into_inner();
        let change = Kind::ChangePolicy(log::ChangePolicy { volume_id: id.clone(), change });
        match roles[1] {
            // Reports are idempotent, and would push the replies to users out of the cache.
            Role::Chunkserver => self.0.command(change).await?,
            _ => self.0.mutate(&request_id, change).await?,
        };
        volume_id(&id)
    }
}

/// Each file system's jobs run on the leader of its first partition.
pub fn jobs_of(view: ClusterView<'_>, metaserver: &str) -> Vec<FileSystemJobs> {
    let jobs = |(id, volume): (VolumeId, &Volume)| {
        let abandoned_restores =
            crate::leader::killed_restores::abandoned_directories(view, volume);
        if volume.policy().is_none() && abandoned_restores.is_empty() {
            return None;
        }
        let first = *view.state.copysets.of_partitions(id, volume.pool).first()?;
        let (leader, _) = view.soft_state.leader_of(first, view.now)?;
        (view.state.devices.get(&leader)?.name == metaserver).then(|| FileSystemJobs {
            id: id.to_wire(),
            policy: Some(volume.policy().cloned().unwrap_or_default()),
            abandoned_restores,
            ceiling: Some(view.state.tenants.ceiling(id, &view.state.volumes)),
        })
    };
    view.state.volumes.file_systems_after("").filter_map(jobs).collect()
}

/// The policy for clients, which do not need the long lists of paths.
pub fn summary(volume: &Volume) -> Option<DataPolicy> {
    let mut policy = volume.policy()?.clone();
    policy.warmups.iter_mut().for_each(|warmup| warmup.paths.clear());
    Some(policy)
}
