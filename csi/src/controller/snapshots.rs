//! Lookup and conversion functions shared by the snapshot RPCs.

use csi_proto::csi::v1 as csi;
use curve_types::ClusterId;
use prost_types::Timestamp;

use super::Context;
use super::page::PAGE;
use crate::capability::FsType;
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::handle::{GroupHandle, SnapshotHandle, VolumeHandle};
use crate::names;
use crate::size::{SIZE_STEP, SizeRange};
use crate::volumes::SnapshotInfo;

/// Fails if the snapshot ID is empty.
pub fn require_snapshot_id(id: &str) -> Result<(), CsiError> {
    if id.is_empty() { Err(CsiError::invalid("snapshot_id", "is missing")) } else { Ok(()) }
}

/// Parses the ID of a snapshot that must exist. A malformed ID is reported as not found.
pub fn parse_existing(id: &str) -> Result<SnapshotHandle, CsiError> {
    require_snapshot_id(id)?;
    id.parse().map_err(|error| CsiError::Missing { what: format!("snapshot ({error})") })
}

/// Looks up a snapshot. Fails if it does not exist.
pub async fn look_up(
    context: &Context,
    cluster: &Cluster,
    handle: SnapshotHandle,
) -> Result<SnapshotInfo, CsiError> {
    let look = context.clusters.call(cluster, "look up the snapshot", |service| async move {
        service.get_snapshot(handle.snapshot).await
    });
    look.await
}

/// Returns all snapshots with this name, at most one per volume. Scans the whole cluster, so it
/// also finds snapshots of deleted volumes. That costs one call per `PAGE` snapshots, which is
/// small compared with the rest of each RPC that uses it.
pub async fn named(
    context: &Context,
    cluster: &Cluster,
    name: &str,
) -> Result<Vec<SnapshotInfo>, CsiError> {
    let mut found = Vec::new();
    let mut after = String::new();
    loop {
        let from = after.as_str();
        let list = context.clusters.call(cluster, "list its snapshots", |service| async move {
            service.list_snapshots(None, from, PAGE).await
        });
        let page = list.await?;
        let last = page.snapshots.last().map(|snapshot| snapshot.full_name.clone());
        found.extend(page.snapshots.into_iter().filter(|snapshot| snapshot.name == name));
        match last {
            Some(last) if page.more => after = last,
            _ => return Ok(found),
        }
    }
}

/// Converts a snapshot to its CSI form.
pub fn to_csi(cluster: ClusterId, info: &SnapshotInfo) -> csi::Snapshot {
    let group = names::group_of(&info.name);
    let group = group.map(|name| GroupHandle { cluster, name: name.to_owned() }.to_string());
    csi::Snapshot {
        size_bytes: info.size as i64,
        snapshot_id: SnapshotHandle { cluster, snapshot: info.id }.to_string(),
        source_volume_id: VolumeHandle { cluster, volume: info.volume }.to_string(),
        creation_time: Some(timestamp(info.created_unix_ms)),
        ready_to_use: info.ready,
        group_snapshot_id: group.unwrap_or_default(),
    }
}

/// Converts a snapshot that was created. Kubernetes keeps the size of this reply as `restoreSize`.
///
/// The provisioner refuses to restore into a claim that asks for less than that, and the source's
/// claim may have been rounded up. So the size is at most what that claim requests. A restored
/// volume still gets the snapshot's full size; see `SizeRange::plan_clone`.
pub async fn with_restore_size(
    context: &Context,
    cluster: ClusterId,
    info: &SnapshotInfo,
) -> Result<csi::Snapshot, CsiError> {
    let size = source_request(context, cluster, info).await?.unwrap_or(info.size);
    Ok(csi::Snapshot { size_bytes: size as i64, ..to_csi(cluster, info) })
}

/// Like [`with_restore_size`], for a snapshot that was requested by ID, which is how Kubernetes
/// imports one.
///
/// Velero imports a snapshot to recreate a claim with its old request, usually after that claim was
/// deleted or expanded. The request is then unknown, so the size is the least that it can have been.
pub async fn with_import_size(
    context: &Context,
    cluster: ClusterId,
    info: &SnapshotInfo,
) -> Result<csi::Snapshot, CsiError> {
    let size = match source_request(context, cluster, info).await? {
        Some(request) => request,
        None if context.claims.is_some() => least_request(info.size),
        None => info.size,
    };
    Ok(csi::Snapshot { size_bytes: size as i64, ..to_csi(cluster, info) })
}

/// Bytes that the claim of the snapshot's volume requests, unless they exceed the snapshot's size.
async fn source_request(
    context: &Context,
    cluster: ClusterId,
    info: &SnapshotInfo,
) -> Result<Option<u64>, CsiError> {
    let source = VolumeHandle { cluster, volume: info.volume };
    let request = match (&context.claims, info.full_name.split_once('@')) {
        (Some(claims), Some((volume, _))) => claims.request(volume, source).await?,
        _ => None,
    };
    Ok(request.filter(|request| *request <= info.size))
}

/// The smallest request that is rounded up to `size`. Any request can give a file system's minimum
/// size, so for those it is zero, which CSI defines as unknown.
fn least_request(size: u64) -> u64 {
    let smallest = SizeRange { required: 1, limit: None };
    let is_minimum = [FsType::Ext4, FsType::Xfs]
        .into_iter()
        .any(|fs_type| smallest.plan_create(Some(fs_type.as_str())).is_ok_and(|min| min == size));
    if is_minimum { 0 } else { size.saturating_sub(SIZE_STEP - 1) }
}

/// Converts milliseconds since 1970.
pub fn timestamp(unix_ms: u64) -> Timestamp {
    let nanos = (unix_ms % 1000 * 1_000_000) as i32;
    Timestamp { seconds: (unix_ms / 1000) as i64, nanos }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_is_less_than_the_least_for_its_volumes_size() {
        for fs_type in [None, Some("ext4"), Some("xfs")] {
            for required in [1, 5 << 20, 100_000_000, (1 << 30) + 1, 10_000_000_000] {
                let size = SizeRange { required, limit: None }.plan_create(fs_type).expect("size");
                assert!(least_request(size) <= required, "{required} bytes of {fs_type:?}");
            }
        }
        assert_eq!(least_request(1 << 30), (1023 << 20) + 1);
    }

    #[test]
    fn a_time_in_milliseconds_becomes_seconds_and_nanoseconds() {
        let time = timestamp(1_700_000_000_123);
        assert_eq!((time.seconds, time.nanos), (1_700_000_000, 123_000_000));
    }
}
