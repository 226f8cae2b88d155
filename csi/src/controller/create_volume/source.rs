//! Creates a volume from a snapshot or from another volume.
//!
//! The engine clones only from snapshots. To clone a volume, the driver takes a temporary snapshot
//! whose name is derived from the new volume's, creates the volume from it, and deletes the
//! snapshot. After a crash, a retry resumes from the state that it finds:
//!
//! * No volume: the temporary snapshot is reused or taken.
//! * The volume and its temporary snapshot: the snapshot is deleted.
//! * The volume, whose source snapshot is gone: done. The source could also have been a user's
//!   snapshot that was deleted since. The cases are indistinguishable, but orchestrators do not
//!   reuse a name for different requests, so the volume is taken to be this request's.

use csi_proto::csi::v1::VolumeContentSource;
use csi_proto::csi::v1::volume_content_source::Type;
use curve_types::{ClusterId, VolumeId};

use super::{Plan, check_existing, create_or_find, exists};
use crate::clusters::Cluster;
use crate::controller::{Context, snapshots};
use crate::error::CsiError;
use crate::handle::{SnapshotHandle, VolumeHandle, parse_volume_id};
use crate::names;
use crate::volumes::{SnapshotInfo, VolumeError, VolumeInfo};

const FIELD: &str = "volume_content_source";

/// The content source of a new volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    Snapshot(SnapshotHandle),
    Volume(VolumeHandle),
}

impl Source {
    /// A malformed ID is reported as not found.
    pub fn parse(source: &VolumeContentSource) -> Result<Self, CsiError> {
        match &source.r#type {
            None => Err(CsiError::invalid(FIELD, "names neither a snapshot nor a volume")),
            Some(Type::Snapshot(named)) => {
                snapshots::parse_existing(&named.snapshot_id).map(Self::Snapshot)
            }
            Some(Type::Volume(named)) => parse_volume_id(&named.volume_id).map(Self::Volume),
        }
    }

    fn cluster(self) -> ClusterId {
        match self {
            Self::Snapshot(handle) => handle.cluster,
            Self::Volume(handle) => handle.cluster,
        }
    }
}

pub async fn create_from(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    source: Source,
) -> Result<VolumeInfo, CsiError> {
    if source.cluster() != cluster.id {
        let reason = format!(
            "is in cluster {}, but the new volume is in {} ({}): cannot clone across clusters",
            source.cluster(),
            cluster.label(),
            cluster.id
        );
        return Err(CsiError::invalid(FIELD, reason));
    }
    let existing = existing(context, cluster, plan).await?;
    match (source, existing) {
        (Source::Snapshot(handle), Some(found)) => {
            if found.source == Some(handle.snapshot) {
                return Ok(found);
            }
            Err(exists(plan, "it was not created from that snapshot"))
        }
        (Source::Snapshot(handle), None) => from_snapshot(context, cluster, plan, handle).await,
        (Source::Volume(handle), Some(found)) => {
            finish_clone(context, cluster, plan, handle, found).await
        }
        (Source::Volume(handle), None) => clone(context, cluster, plan, handle).await,
    }
}

/// Returns the volume with this name, if it exists; fails if it does not match the request. Called
/// before the source is looked up, because the source may have been deleted since.
async fn existing(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
) -> Result<Option<VolumeInfo>, CsiError> {
    let look = context.clusters.call(cluster, "look for the volume", |service| async move {
        service.get_by_name(&plan.name).await
    });
    let found = match look.await {
        Err(error) if error.is_missing() => return Ok(None),
        other => other?,
    };
    check_existing(plan, plan.range.required, &found)?;
    Ok(Some(found))
}

async fn from_snapshot(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    handle: SnapshotHandle,
) -> Result<VolumeInfo, CsiError> {
    let snapshot = snapshots::look_up(context, cluster, handle).await?;
    if !snapshot.ready {
        let what = format!("snapshot {}", snapshot.full_name);
        return Err(CsiError::Pending { what, reason: "is not ready yet".to_owned() });
    }
    let size = plan.range.plan_clone(snapshot.size)?;
    create_or_find(context, cluster, plan, size, Some(handle.snapshot)).await
}

async fn clone(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    handle: VolumeHandle,
) -> Result<VolumeInfo, CsiError> {
    let look = context.clusters.call(cluster, "look up the source", |service| async move {
        service.get(handle.volume).await
    });
    let origin = look.await?;
    // Validate the size first, so that an invalid request leaves no snapshot behind.
    plan.range.plan_clone(origin.size)?;
    let temporary = take_temporary(context, cluster, plan, handle).await?;
    let made = match plan.range.plan_clone(temporary.size) {
        Ok(size) => create_or_find(context, cluster, plan, size, Some(temporary.id)).await,
        Err(error) => Err(error),
    };
    let deleted = delete_temporary(context, cluster, &temporary).await;
    match (made, deleted) {
        (Ok(volume), Ok(())) => Ok(volume),
        // Report success only once the temporary snapshot is deleted.
        (Ok(_), Err(error)) => Err(error),
        (Err(error), deleted) => {
            if let Err(left) = deleted {
                let (snapshot, error) = (&temporary.full_name, curve_wire::with_causes(&left));
                tracing::warn!(snapshot, error, "failed to delete the temporary clone snapshot");
            }
            Err(error)
        }
    }
}

/// The volume exists: checks that it is a clone of `handle` and deletes the temporary snapshot.
async fn finish_clone(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    handle: VolumeHandle,
    found: VolumeInfo,
) -> Result<VolumeInfo, CsiError> {
    let Some(source) = found.source else { return Err(exists(plan, "it was created empty")) };
    let other = || Err(exists(plan, "it was not created from that volume"));
    let all = snapshots::named(context, cluster, &names::clone(&plan.name)).await?;
    match all.into_iter().find(|snapshot| snapshot.volume == handle.volume) {
        Some(temporary) if temporary.id == source => {
            delete_temporary(context, cluster, &temporary).await?;
            Ok(found)
        }
        Some(temporary) => {
            delete_temporary(context, cluster, &temporary).await?;
            other()
        }
        None if is_gone(context, cluster, source).await? => Ok(found),
        None => other(),
    }
}

async fn is_gone(context: &Context, cluster: &Cluster, id: VolumeId) -> Result<bool, CsiError> {
    let handle = SnapshotHandle { cluster: cluster.id, snapshot: id };
    match snapshots::look_up(context, cluster, handle).await {
        Ok(snapshot) => Ok(snapshot.deleting),
        Err(error) if error.is_missing() => Ok(true),
        Err(error) => Err(error),
    }
}

async fn take_temporary(
    context: &Context,
    cluster: &Cluster,
    plan: &Plan,
    handle: VolumeHandle,
) -> Result<SnapshotInfo, CsiError> {
    let name = names::clone(&plan.name);
    let name = name.as_str();
    let taken =
        context.clusters.call(cluster, "take a snapshot of the source", |service| async move {
            service.create_snapshots(&[(handle.volume, name)]).await
        });
    let taken = taken.await?.into_iter().next();
    taken.ok_or_else(|| CsiError::Missing { what: format!("the newly created snapshot {name}") })
}

async fn delete_temporary(
    context: &Context,
    cluster: &Cluster,
    temporary: &SnapshotInfo,
) -> Result<(), CsiError> {
    let id = temporary.id;
    let step = "delete the snapshot of the source";
    let delete =
        context.clusters.call(cluster, step, |service| async move { service.delete(id).await });
    match delete.await {
        // The clone is still in progress. Return a retryable error: after a final one the
        // orchestrator would forget the volume and leak it.
        Err(CsiError::Volume { source: VolumeError::Refused(reason), .. }) => {
            Err(CsiError::Pending { what: format!("snapshot {}", temporary.full_name), reason })
        }
        other => other,
    }
}
