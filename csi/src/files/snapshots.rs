//! CreateSnapshot, DeleteSnapshot, GetSnapshot and ListSnapshots of file volumes.

use std::sync::Arc;

use csi_proto::csi::v1 as csi;
use csi_proto::csi::v1::list_snapshots_response::Entry;
use curve_types::ClusterId;

use super::controller::Context;
use crate::clusters::Cluster;
use crate::controller::claims::Change;
use crate::controller::page::{self, Token};
use crate::controller::snapshot_contents::SNAPSHOT;
use crate::controller::snapshots::{require_snapshot_id, timestamp};
use crate::error::CsiError;
use crate::handle::{DirectoryHandle, FileSnapshotHandle, parse_directory_id};
use crate::names;
use crate::parameters::check_snapshot_parameters;
use crate::volumes::{Directory, FileSnapshotInfo};

/// The size is that of the files, which is all that a new claim must have room for.
fn to_csi(cluster: ClusterId, info: FileSnapshotInfo) -> csi::Snapshot {
    let FileSnapshotInfo { file_system, name, source, bytes, created_unix_ms } = info;
    let source =
        source.map(|name| DirectoryHandle { cluster, directory: Directory { file_system, name } });
    csi::Snapshot {
        size_bytes: bytes.min(i64::MAX as u64) as i64,
        snapshot_id: FileSnapshotHandle { cluster, file_system, name }.to_string(),
        source_volume_id: source.map(|source| source.to_string()).unwrap_or_default(),
        creation_time: Some(timestamp(created_unix_ms)),
        ready_to_use: true,
        ..csi::Snapshot::default()
    }
}

/// Parses the ID of a snapshot that must exist. A malformed ID is reported as not found.
pub fn parse_existing(id: &str) -> Result<FileSnapshotHandle, CsiError> {
    require_snapshot_id(id)?;
    id.parse().map_err(|error| CsiError::Missing { what: format!("snapshot ({error})") })
}

pub async fn create_snapshot(
    context: Arc<Context>,
    request: csi::CreateSnapshotRequest,
) -> Result<csi::CreateSnapshotResponse, CsiError> {
    names::check(&request.name)?;
    if request.source_volume_id.is_empty() {
        return Err(CsiError::invalid("source_volume_id", "is missing"));
    }
    check_snapshot_parameters(&request.parameters)?;
    let DirectoryHandle { cluster, directory } = parse_directory_id(&request.source_volume_id)?;
    let cluster = context.clusters.by_id(cluster).await?;
    let (of, name) = (&directory, &names::file_snapshot(&request.name));
    context.check_tenant(&cluster, of, Change::snapshot(&request.parameters)).await?;
    let taken = context.clusters.call(&cluster, "take the snapshot", |service| async move {
        service.snapshot_directory(of, name).await
    });
    Ok(csi::CreateSnapshotResponse { snapshot: Some(to_csi(cluster.id, taken.await?)) })
}

/// Succeeds if the snapshot does not exist.
pub async fn delete_snapshot(
    context: Arc<Context>,
    request: csi::DeleteSnapshotRequest,
) -> Result<csi::DeleteSnapshotResponse, CsiError> {
    require_snapshot_id(&request.snapshot_id)?;
    if let Ok(FileSnapshotHandle { cluster, file_system, name }) = &request.snapshot_id.parse() {
        let cluster = context.clusters.by_id(*cluster).await?;
        let is_same = |text: &str| {
            text.parse::<FileSnapshotHandle>()
                .is_ok_and(|it| it.file_system == *file_system && it.name == *name)
        };
        let at = (&context.clusters, &cluster);
        SNAPSHOT.check_deletion(context.claims.as_ref(), at, *file_system, is_same).await?;
        let delete = context.clusters.call(&cluster, "delete the snapshot", |service| async move {
            service.delete_file_snapshot(*file_system, name).await
        });
        delete.await?;
    }
    Ok(csi::DeleteSnapshotResponse {})
}

async fn find(
    context: &Context,
    handle: &FileSnapshotHandle,
) -> Result<Option<csi::Snapshot>, CsiError> {
    let cluster = context.clusters.by_id(handle.cluster).await?;
    let found = context.clusters.call(&cluster, "look up the snapshot", |service| async move {
        service.file_snapshot(handle.file_system, &handle.name).await
    });
    Ok(found.await?.map(|info| to_csi(cluster.id, info)))
}

pub async fn get_snapshot(
    context: &Context,
    request: csi::GetSnapshotRequest,
) -> Result<csi::GetSnapshotResponse, CsiError> {
    let found = find(context, &parse_existing(&request.snapshot_id)?).await?;
    let missing = || CsiError::Missing { what: format!("snapshot {}", request.snapshot_id) };
    Ok(csi::GetSnapshotResponse { snapshot: Some(found.ok_or_else(missing)?) })
}

/// The snapshots of the volumes in a cluster, or in the file system of `source`.
async fn of_cluster(
    context: &Context,
    cluster: &Cluster,
    source: Option<&DirectoryHandle>,
) -> Result<Vec<csi::Snapshot>, CsiError> {
    let file_system = source.map(|source| source.directory.file_system);
    let listed = context.clusters.call(cluster, "list its snapshots", |service| async move {
        service.file_snapshots(file_system).await
    });
    let of_volumes = listed.await?.into_iter().filter(|info| info.source.is_some());
    Ok(of_volumes.map(|info| to_csi(cluster.id, info)).collect())
}

/// Ordered by ID. An unknown or malformed ID gives an empty list, as CSI requires.
pub async fn list_snapshots(
    context: &Context,
    request: csi::ListSnapshotsRequest,
) -> Result<csi::ListSnapshotsResponse, CsiError> {
    let csi::ListSnapshotsRequest { snapshot_id, source_volume_id: source, .. } = &request;
    let limit = page::limit(request.max_entries)? as usize;
    let token = Token::parse("ListSnapshots", &request.starting_token)?;
    let mut found = Vec::new();
    if let Ok(handle) = snapshot_id.parse() {
        found.extend(find(context, &handle).await?);
    } else if let (Ok(source), "") = (source.parse::<DirectoryHandle>(), &snapshot_id[..]) {
        let cluster = context.clusters.by_id(source.cluster).await?;
        found = of_cluster(context, &cluster, Some(&source)).await?;
    } else if snapshot_id.is_empty() && source.is_empty() {
        for cluster in context.clusters.all().await? {
            found.extend(of_cluster(context, &cluster, None).await?);
        }
    }
    // A token is the last ID of its page without the version, so it starts with the cluster's ID.
    let position =
        |it: &csi::Snapshot| it.snapshot_id.split_once('/').unwrap_or_default().1.to_owned();
    let after = token.map(|token| Token::after(token.cluster, &token.name)).unwrap_or_default();
    found
        .retain(|it| (source.is_empty() || it.source_volume_id == *source) && position(it) > after);
    found.sort_by_cached_key(position);
    let next_token = if found.len() > limit { position(&found[limit - 1]) } else { String::new() };
    let entries = found.into_iter().take(limit).map(|it| Entry { snapshot: Some(it) }).collect();
    Ok(csi::ListSnapshotsResponse { entries, next_token })
}
