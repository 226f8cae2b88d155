//! CreateSnapshot: takes a snapshot of one volume and returns when it is ready. CSI snapshot names
//! are not scoped to a volume, so the same name on another volume is a conflict.

use std::sync::Arc;

use csi_proto::csi::v1::{CreateSnapshotRequest, CreateSnapshotResponse};

use super::claims::Change;
use super::{Context, instant, snapshots};
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, parse_volume_id};
use crate::names;
use crate::parameters::check_snapshot_parameters;
use crate::volumes::SnapshotInfo;

#[derive(Debug)]
struct Plan {
    name: String,
    source: VolumeHandle,
}

pub async fn create_snapshot(
    context: Arc<Context>,
    request: CreateSnapshotRequest,
) -> Result<CreateSnapshotResponse, CsiError> {
    let plan = plan(&request)?;
    let cluster = context.clusters.by_id(plan.source.cluster).await?;
    let found = snapshots::named(&context, &cluster, &plan.name).await?;
    let info = match existing_result(&plan, found)? {
        Some(info) => info,
        None => {
            let change = Change::snapshot(&request.parameters);
            context.check_tenant(&cluster, plan.source.volume, change).await?;
            match instant::take(&context, &cluster, &request, plan.source.volume).await? {
                Some(taken) => taken,
                None => take(&context, &cluster, &plan).await?,
            }
        }
    };
    let snapshot = snapshots::with_restore_size(&context, cluster.id, &info).await?;
    Ok(CreateSnapshotResponse { snapshot: Some(snapshot) })
}

fn plan(request: &CreateSnapshotRequest) -> Result<Plan, CsiError> {
    names::check(&request.name)?;
    if request.source_volume_id.is_empty() {
        return Err(CsiError::invalid("source_volume_id", "is missing"));
    }
    check_snapshot_parameters(&request.parameters)?;
    let source = parse_volume_id(&request.source_volume_id)?;
    Ok(Plan { name: names::snapshot(&request.name), source })
}

/// Returns the result of an earlier identical call, or `None` if the snapshot is missing or not
/// ready. Fails if an earlier call with the same name had different arguments.
fn existing_result(
    plan: &Plan,
    found: Vec<SnapshotInfo>,
) -> Result<Option<SnapshotInfo>, CsiError> {
    let conflict =
        |difference| CsiError::Exists { what: format!("snapshot {}", plan.name), difference };
    let of_source = found.iter().find(|snapshot| snapshot.volume == plan.source.volume);
    match of_source.or(found.first()) {
        None => Ok(None),
        Some(other) if other.volume != plan.source.volume => {
            Err(conflict(format!("as {}, with a different source volume", other.full_name)))
        }
        Some(own) if own.deleting => Err(conflict("it is being deleted".to_owned())),
        Some(own) => Ok(own.ready.then(|| own.clone())),
    }
}

async fn take(context: &Context, cluster: &Cluster, plan: &Plan) -> Result<SnapshotInfo, CsiError> {
    let taken = context.clusters.call(cluster, "take the snapshot", |service| async move {
        service.create_snapshots(&[(plan.source.volume, &plan.name)]).await
    });
    let taken = taken.await?.into_iter().next();
    taken.ok_or_else(|| CsiError::Missing {
        what: format!("the newly created snapshot {}", plan.name),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use curve_types::{ClusterId, VolumeId};

    fn snapshot(volume: VolumeId, ready: bool, deleting: bool) -> SnapshotInfo {
        SnapshotInfo {
            id: VolumeId::random(),
            full_name: "pvc-1@s".to_owned(),
            name: "s".to_owned(),
            volume,
            moves: 0,
            size: 1 << 20,
            created_unix_ms: 0,
            ready,
            deleting,
        }
    }

    #[test]
    fn only_a_ready_snapshot_of_the_same_volume_is_the_answer() {
        let source = VolumeHandle { cluster: ClusterId::random(), volume: VolumeId::random() };
        let plan = Plan { name: "s".to_owned(), source };
        let done = |found: &[&SnapshotInfo]| {
            existing_result(&plan, found.iter().map(|snapshot| (*snapshot).clone()).collect())
        };
        let own = snapshot(source.volume, true, false);
        let other = snapshot(VolumeId::random(), true, false);
        assert_eq!(done(&[]).expect("nothing there"), None);
        assert_eq!(done(&[&own]).expect("done"), Some(own.clone()));
        assert_eq!(done(&[&other, &own]).expect("its own counts"), Some(own));
        assert_eq!(done(&[&snapshot(source.volume, false, false)]).expect("goes on"), None);
        for conflict in [other, snapshot(source.volume, true, true)] {
            assert!(matches!(done(&[&conflict]), Err(CsiError::Exists { .. })));
        }
    }
}
