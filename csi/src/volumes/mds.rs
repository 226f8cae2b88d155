//! `VolumeService` implemented with `curve_client`, which finds the leader and retries. This module
//! only converts types and errors.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto;
use curve_api::proto::update_path_request::Change;
use curve_client::{CreateVolume, MdsClient, MdsError, MdsErrorKind, VolumeBy};
use curve_types::{ClusterId, LimitsChange, StripeUnit, VolumeId};
use tokio::time::timeout;

use super::directories::Attached;
use super::snapshot_reader::SnapshotReader;
use super::{
    Connector, Directory, DirectoryCopy, FileSnapshotInfo, NewVolume, PoolHealth, PoolSpace,
    Provisioned, SnapshotInfo, SnapshotPage, VolumeError, VolumeInfo, VolumePage, VolumeService,
};
use crate::capability::Sharing;
use crate::clusters::Connection;

/// Timeout for reading free space. Well below the provisioner's own, because a cancelled call would
/// leave its session attached.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the MDS processes of a connection.
pub struct MdsConnector;

#[async_trait]
impl Connector for MdsConnector {
    async fn connect(&self, to: &Connection) -> Result<Arc<dyn VolumeService>, VolumeError> {
        let client = MdsClient::connect(&to.mds, &to.identity).map_err(error)?;
        Ok(Arc::new(Mds { client }))
    }
}

struct Mds {
    client: MdsClient,
}

#[async_trait]
impl VolumeService for Mds {
    async fn cluster_id(&self) -> Result<ClusterId, VolumeError> {
        let status = self.client.status().await.map_err(error)?;
        id("cluster_id", &status.cluster_id).map(ClusterId::from_bytes)
    }

    async fn create(&self, volume: NewVolume<'_>) -> Result<VolumeInfo, VolumeError> {
        let volume = CreateVolume {
            name: volume.name.to_owned(),
            pool: volume.pool.to_owned(),
            size: volume.size,
            limits: volume.limits,
            stripe_unit: volume.stripe_unit,
            source: volume.source.map(VolumeBy::from),
            owner: volume.namespace.map(|name| proto::owner::By::Namespace(name.to_owned())),
            encrypted: volume.encrypted,
            host: volume.node.unwrap_or_default().to_owned(),
        };
        volume_info(self.client.create_volume(volume).await.map_err(error)?)
    }

    async fn get(&self, id: VolumeId) -> Result<VolumeInfo, VolumeError> {
        volume_info(self.client.get_volume(id).await.map_err(error)?)
    }

    async fn owners(&self, id: VolumeId) -> Result<curve_client::Owners, VolumeError> {
        self.client.owners_with(id).await.map_err(error)
    }

    async fn get_by_name(&self, name: &str) -> Result<VolumeInfo, VolumeError> {
        volume_info(self.client.get_volume(name).await.map_err(error)?)
    }

    async fn list(&self, after: &str, limit: u32) -> Result<VolumePage, VolumeError> {
        let page = self.client.list_volumes(after, limit).await.map_err(error)?;
        let volumes = page.volumes.into_iter().map(volume_info).collect::<Result<_, _>>()?;
        Ok(VolumePage { volumes, more: page.more })
    }

    async fn resize(&self, id: VolumeId, size: u64) -> Result<VolumeInfo, VolumeError> {
        volume_info(self.client.resize_volume(id, size).await.map_err(error)?)
    }

    async fn set_limits(
        &self,
        id: VolumeId,
        change: LimitsChange,
    ) -> Result<VolumeInfo, VolumeError> {
        volume_info(self.client.set_volume_limits(id, change).await.map_err(error)?)
    }

    async fn move_to_pool(&self, id: VolumeId, pool: &str) -> Result<VolumeInfo, VolumeError> {
        volume_info(self.client.move_to_pool(id, pool, "").await.map_err(error)?)
    }

    async fn create_snapshots(
        &self,
        snapshots: &[(VolumeId, &str)],
    ) -> Result<Vec<SnapshotInfo>, VolumeError> {
        let wanted =
            snapshots.iter().map(|(volume, name)| (VolumeBy::from(*volume), (*name).to_owned()));
        let made = self.client.create_snapshots(wanted).await.map_err(error)?;
        if made.len() != snapshots.len() {
            let (asked, answered) = (snapshots.len(), made.len());
            let text = format!("the MDS returned {answered} snapshots, expected {asked}");
            return Err(VolumeError::Failed(text));
        }
        made.into_iter().map(snapshot_info).collect()
    }

    async fn get_snapshot(&self, id: VolumeId) -> Result<SnapshotInfo, VolumeError> {
        snapshot_info(self.client.get_volume(id).await.map_err(error)?)
    }

    async fn open_snapshot(&self, id: VolumeId) -> Result<SnapshotReader, VolumeError> {
        SnapshotReader::open(&self.client, id).await
    }

    async fn list_snapshots(
        &self,
        volume: Option<VolumeId>,
        after: &str,
        limit: u32,
    ) -> Result<SnapshotPage, VolumeError> {
        let volume = volume.map(VolumeBy::from);
        let page = self.client.list_snapshots(volume, after, limit).await.map_err(error)?;
        let snapshots = page.volumes.into_iter().map(snapshot_info).collect::<Result<_, _>>()?;
        Ok(SnapshotPage { snapshots, more: page.more })
    }

    async fn delete(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.client.delete_volume(id).await.map_err(error)
    }

    async fn publish(&self, id: VolumeId, node: &str, sharing: Sharing) -> Result<(), VolumeError> {
        let Sharing { read_only, shared } = sharing;
        self.client.publish_volume(id, node, read_only, shared).await.map_err(error)
    }

    async fn unpublish(&self, id: VolumeId, node: Option<&str>) -> Result<(), VolumeError> {
        self.client.unpublish_volume(id, node.unwrap_or_default()).await.map_err(error)
    }

    async fn pools(&self) -> Result<Vec<PoolSpace>, VolumeError> {
        let pools = self.client.list_pools().await.map_err(error)?;
        let space = |status: proto::PoolStatus| PoolSpace {
            is_local: status.pool.as_ref().is_some_and(|pool| pool.replicas == 1),
            has_node_capacity: status.local_rooms.is_some(),
            name: status.pool.map(|pool| pool.name).unwrap_or_default(),
            capacity: status.provisioned_limit,
            provisioned: status.provisioned,
        };
        Ok(pools.into_iter().map(space).collect())
    }

    async fn pool_health(&self) -> Result<Vec<PoolHealth>, VolumeError> {
        let listed = tokio::try_join!(self.client.list_pools(), self.client.list_copysets());
        let (pools, copysets) = listed.map_err(error)?;
        let health = |status: proto::PoolStatus| {
            let nearly_full = status.fill() == proto::Health::Error;
            let name = status.pool.map(|pool| pool.name).unwrap_or_default();
            let own = || copysets.iter().filter(|copyset| copyset.pool == name);
            let count = |health| own().filter(|copyset| copyset.health() == health).count();
            let (degraded, unavailable) = (count(proto::Health::Warn), count(proto::Health::Error));
            PoolHealth { copysets: own().count(), degraded, unavailable, nearly_full, name }
        };
        Ok(pools.into_iter().map(health).collect())
    }

    async fn file_system(&self, name: &str) -> Result<VolumeId, VolumeError> {
        let found = self.client.get_file_system(name).await.map_err(error)?;
        volume_id("id of a file system", &found.id)
    }

    async fn is_file_system_encrypted(&self, id: VolumeId) -> Result<bool, VolumeError> {
        Ok(!self.client.get_file_system(id).await.map_err(error)?.master_key.is_empty())
    }

    async fn free_bytes(&self, file_system: VolumeId) -> Result<u64, VolumeError> {
        let attached = Attached::new(&self.client, file_system).await?;
        let free = timeout(FREE_SPACE_TIMEOUT, attached.free_bytes()).await.ok().transpose();
        let silent =
            || VolumeError::Unavailable("timed out waiting for the metaservers".to_owned());
        attached.end(free).await?.ok_or_else(silent)
    }

    async fn create_directory(
        &self,
        at: &Directory,
        size: u64,
        namespace: Option<&str>,
    ) -> Result<u64, VolumeError> {
        self.charge(at, size, namespace, false).await?;
        let attached = Attached::new(&self.client, at.file_system).await?;
        let created = attached.create(&at.name, size).await;
        let created = attached.end(created).await;
        if matches!(created, Err(VolumeError::Full(_) | VolumeError::Refused(_))) {
            // No DeleteVolume follows a final failure.
            self.charge(at, 0, None, false).await?;
        }
        created
    }

    async fn directory_size(&self, at: &Directory) -> Result<u64, VolumeError> {
        let attached = Attached::new(&self.client, at.file_system).await?;
        let size = attached.size(at).await;
        attached.end(size).await
    }

    async fn resize_directory(&self, at: &Directory, size: u64) -> Result<(), VolumeError> {
        self.charge(at, size, None, false).await?;
        let attached = Attached::new(&self.client, at.file_system).await?;
        let resized = attached.resize(at, size).await;
        attached.end(resized).await
    }

    async fn delete_directory(&self, at: &Directory) -> Result<(), VolumeError> {
        let Some(attached) = self.attach_if_exists(at.file_system).await? else { return Ok(()) };
        let deleted = attached.delete(at).await;
        attached.end(deleted).await?;
        for path in [at.path(), at.view_path()] {
            self.update(at, &path, Change::Forget(true)).await?;
        }
        self.charge(at, 0, None, false).await
    }

    async fn set_directory_limits(
        &self,
        at: &Directory,
        change: LimitsChange,
    ) -> Result<(), VolumeError> {
        let path = if self.is_view(at).await? { at.view_path() } else { at.path() };
        self.update(at, &path, Change::Limits(change.into())).await
    }

    async fn is_view(&self, at: &Directory) -> Result<bool, VolumeError> {
        let attached = Attached::new(&self.client, at.file_system).await?;
        let view = attached.view(at).await;
        Ok(attached.end(view).await?.is_some())
    }

    async fn may_read(&self, at: &Directory, namespace: &str) -> Result<bool, VolumeError> {
        let request = proto::CheckNamespaceRequest {
            namespace: namespace.to_owned(),
            volume_id: at.file_system.to_bytes().to_vec().into(),
            path: at.view_path(),
            ..Default::default()
        };
        match self.client.check_namespace(request).await.map_err(error) {
            Err(VolumeError::Refused(_)) => Ok(false),
            checked => checked.map(|()| true),
        }
    }

    async fn copy_directory(
        &self,
        at: &Directory,
        copy: DirectoryCopy<'_>,
    ) -> Result<Provisioned, VolumeError> {
        match copy.namespace.filter(|_| copy.is_shared) {
            Some(reader) => {
                self.update(at, &at.view_path(), Change::ReaderNamespace(reader.to_owned())).await?
            }
            None => self.charge(at, copy.size, copy.namespace, copy.is_read_only).await?,
        }
        let attached = Attached::new(&self.client, at.file_system).await?;
        let copied = attached.copy(&self.client, at, copy).await;
        let copied = attached.end(Ok(copied)).await?;
        if copied.as_ref().is_err_and(VolumeError::is_final) {
            self.update(at, &at.view_path(), Change::Forget(true)).await?;
            self.charge(at, 0, None, false).await?;
        }
        copied
    }

    async fn snapshot_directory(
        &self,
        of: &Directory,
        name: &str,
    ) -> Result<FileSnapshotInfo, VolumeError> {
        let attached = Attached::new(&self.client, of.file_system).await?;
        let taken = attached.take_snapshot(of, name).await;
        attached.end(Ok(taken)).await?
    }

    async fn file_snapshot(
        &self,
        file_system: VolumeId,
        name: &str,
    ) -> Result<Option<FileSnapshotInfo>, VolumeError> {
        let Some(attached) = self.attach_if_exists(file_system).await? else { return Ok(None) };
        let found = attached.snapshot(file_system, name).await;
        attached.end(found).await
    }

    async fn file_snapshots(
        &self,
        file_system: Option<VolumeId>,
    ) -> Result<Vec<FileSnapshotInfo>, VolumeError> {
        let ids = match file_system {
            Some(id) => vec![id],
            None => self.file_systems().await?,
        };
        let mut all = Vec::new();
        for id in ids {
            let Some(attached) = self.attach_if_exists(id).await? else { continue };
            let listed = attached.snapshots(id).await;
            all.extend(attached.end(listed).await?);
        }
        Ok(all)
    }

    async fn delete_file_snapshot(
        &self,
        file_system: VolumeId,
        name: &str,
    ) -> Result<(), VolumeError> {
        let Some(attached) = self.attach_if_exists(file_system).await? else { return Ok(()) };
        let deleted = attached.delete_snapshot(name).await;
        attached.end(deleted).await
    }
}

impl Mds {
    async fn charge(
        &self,
        at: &Directory,
        size: u64,
        namespace: Option<&str>,
        is_view: bool,
    ) -> Result<(), VolumeError> {
        self.client
            .charge_directory(at.file_system, &at.name, size, namespace, is_view)
            .await
            .map_err(error)
    }

    async fn update(&self, at: &Directory, path: &str, change: Change) -> Result<(), VolumeError> {
        self.client.update_path(at.file_system, path, change).await.map_err(error)
    }

    /// `None` if the file system is gone, and with it its directories and snapshots.
    async fn attach_if_exists(&self, id: VolumeId) -> Result<Option<Attached>, VolumeError> {
        match Attached::new(&self.client, id).await {
            Err(VolumeError::Missing(_)) => Ok(None),
            attached => attached.map(Some),
        }
    }

    async fn file_systems(&self) -> Result<Vec<VolumeId>, VolumeError> {
        let (mut ids, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.client.list_file_systems(&after, 0).await.map_err(error)?;
            for file_system in page.file_systems {
                ids.push(volume_id("id of a file system", &file_system.id)?);
                after = file_system.name;
            }
            if !page.more {
                return Ok(ids);
            }
        }
    }
}

pub fn error(error: MdsError) -> VolumeError {
    let text = error.message;
    match error.kind {
        MdsErrorKind::NotFound => VolumeError::Missing(text),
        MdsErrorKind::AlreadyExists => VolumeError::Exists(text),
        MdsErrorKind::FailedPrecondition => VolumeError::Refused(text),
        MdsErrorKind::Exhausted => VolumeError::Full(text),
        MdsErrorKind::InvalidArgument => VolumeError::Invalid(text),
        MdsErrorKind::PermissionDenied => VolumeError::Untrusted(text),
        MdsErrorKind::Unavailable => VolumeError::Unavailable(text),
        MdsErrorKind::Internal => VolumeError::Failed(text),
    }
}

fn volume_info(volume: proto::Volume) -> Result<VolumeInfo, VolumeError> {
    if volume.snapshot.is_some() {
        return Err(VolumeError::Missing(format!("{} is a snapshot, not a volume", volume.name)));
    }
    let source = Some(&volume.source_id).filter(|bytes| !bytes.is_empty());
    let stripe_unit = StripeUnit::try_from(volume.stripe_unit)
        .map_err(|error| VolumeError::Failed(error.to_string()))?;
    Ok(VolumeInfo {
        id: volume_id("volume id", &volume.id)?,
        name: volume.name,
        pool: volume.pool_name,
        size: volume.size,
        nodes: volume.published_nodes,
        deleting: volume.deleting,
        limits: volume.limits.unwrap_or_default().into(),
        stripe_unit,
        encrypted: !volume.master_key.is_empty(),
        source: source.map(|bytes| volume_id("source id", bytes)).transpose()?,
        local: volume.local,
        pool_move: volume.pool_move,
    })
}

fn snapshot_info(volume: proto::Volume) -> Result<SnapshotInfo, VolumeError> {
    let Some(snapshot) = volume.snapshot else {
        return Err(VolumeError::Missing(format!("{} is a volume, not a snapshot", volume.name)));
    };
    Ok(SnapshotInfo {
        id: volume_id("snapshot id", &volume.id)?,
        full_name: volume.name,
        name: snapshot.name,
        volume: volume_id("id of a snapshot's volume", &snapshot.volume_id)?,
        moves: volume.moves,
        size: volume.size,
        created_unix_ms: volume.created_unix_ms,
        ready: snapshot.ready,
        deleting: volume.deleting,
    })
}

fn volume_id(what: &str, bytes: &[u8]) -> Result<VolumeId, VolumeError> {
    id(what, bytes).map(VolumeId::from_bytes)
}

fn id(what: &str, bytes: &[u8]) -> Result<[u8; 16], VolumeError> {
    let length = bytes.len();
    let wrong = |_| VolumeError::Failed(format!("the MDS returned a {what} of {length} bytes"));
    bytes.try_into().map_err(wrong)
}
