//! `ClusterApi` implemented with `MdsClient`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto::{self, ClusterStatus, Duty, SetQuota, VolumeClaims};
use curve_api::proto::{Tenant, TenantStatus, owner, policy_change};
use curve_client::{CreatePool, FileStore, MdsClient, MdsError, MdsErrorKind, VolumeBy};
use curve_fs::{FsError, MetadataClient};
use curve_types::{ByteSize, Ino, VolumeId};
use parking_lot::Mutex;

use crate::api::{ApiError, CALL_TIMEOUT, ClusterApi, Target};

/// Lazily created MDS clients, one per cluster.
#[derive(Default)]
pub struct MdsConnections {
    clients: Mutex<HashMap<String, (Vec<String>, MdsClient)>>,
}

impl MdsConnections {
    fn client(&self, target: &Target) -> Result<MdsClient, ApiError> {
        let mut known = self.clients.lock();
        if let Some((endpoints, client)) = known.get(&target.key)
            && *endpoints == target.endpoints
        {
            client.certificates().replace(&target.identity);
            return Ok(client.clone());
        }
        let client = MdsClient::connect(&target.endpoints, &target.identity)
            .map_err(to_api_error)?
            .with_deadline(CALL_TIMEOUT);
        known.insert(target.key.clone(), (target.endpoints.clone(), client.clone()));
        Ok(client)
    }
}

#[async_trait]
impl ClusterApi for MdsConnections {
    async fn status(&self, target: &Target) -> Result<ClusterStatus, ApiError> {
        self.client(target)?.status().await.map_err(to_api_error)
    }

    async fn copysets(&self, target: &Target) -> Result<Vec<proto::CopysetStatus>, ApiError> {
        self.client(target)?.list_copysets().await.map_err(to_api_error)
    }

    async fn attached(
        &self,
        target: &Target,
    ) -> Result<(Vec<proto::Volume>, Vec<proto::FileSystem>), ApiError> {
        let (client, mut volumes, mut file_systems) =
            (self.client(target)?, self.volumes(target).await?, vec![]);
        volumes.retain(|it| !it.sessions.is_empty());
        let mut next = Some(String::new());
        while let Some(after) = next {
            let page = client.list_file_systems(&after, 0).await.map_err(to_api_error)?;
            next = page.file_systems.last().filter(|_| page.more).map(|last| last.name.clone());
            file_systems.extend(page.file_systems.into_iter().filter(|it| !it.mounts.is_empty()));
        }
        Ok((volumes, file_systems))
    }

    async fn connect(&self, address: SocketAddr) -> std::io::Result<()> {
        let address = address.to_string();
        let connected = tokio::time::timeout(CALL_TIMEOUT, curve_wire::net::connect(&address));
        connected.await?.map(drop)
    }

    async fn create_pool(&self, target: &Target, pool: &CreatePool) -> Result<(), ApiError> {
        self.client(target)?.create_pool(pool.clone()).await.map(drop).map_err(to_api_error)
    }

    async fn set_scrub_schedule(
        &self,
        target: &Target,
        schedule: &str,
        window_secs: u64,
    ) -> Result<(), ApiError> {
        let set = self.client(target)?.set_scrub_schedule(schedule, window_secs).await;
        set.map_err(to_api_error)
    }

    async fn owners(&self, target: &Target) -> Result<curve_client::Owners, ApiError> {
        self.client(target)?.owners().await.map_err(to_api_error)
    }

    async fn set_encryption(&self, target: &Target, enabled: bool) -> Result<(), ApiError> {
        self.client(target)?.set_encryption(enabled).await.map_err(to_api_error)
    }

    async fn set_nodes(&self, target: &Target, nodes: proto::Nodes) -> Result<(), ApiError> {
        self.client(target)?.set_nodes(nodes).await.map_err(to_api_error)
    }

    async fn set_duty(
        &self,
        target: &Target,
        servers: Vec<String>,
        duty: Duty,
    ) -> Result<(), ApiError> {
        self.client(target)?.set_duty(servers, duty).await.map_err(to_api_error)
    }

    async fn set_claims(&self, target: &Target, claims: &VolumeClaims) -> Result<(), ApiError> {
        let results = self.client(target)?.set_claims(claims).await;
        results.into_iter().try_for_each(|result| result.map_err(to_api_error))
    }

    async fn save_manifests(
        &self,
        target: &Target,
        request: &proto::SaveManifestsRequest,
    ) -> Result<(), ApiError> {
        let results = self.client(target)?.save_manifests(request).await;
        results.into_iter().try_for_each(|result| result.map_err(to_api_error))
    }

    async fn fence_node(
        &self,
        target: &Target,
        node: &str,
        if_silent: Option<Duration>,
    ) -> Result<Option<Duration>, ApiError> {
        self.client(target)?.fence_node(node, if_silent).await.map_err(to_api_error)
    }

    async fn delete_snapshots(
        &self,
        target: &Target,
        prefix: &str,
        except: &[VolumeId],
    ) -> Result<(), ApiError> {
        let client = self.client(target)?;
        let id = |raw: &[u8]| VolumeId::from_bytes(raw.try_into().unwrap_or_default());
        for found in client.all_snapshots(None).await.map_err(to_api_error)? {
            let info = found.snapshot.unwrap_or_default();
            if info.name.starts_with(prefix) && !except.contains(&id(&info.volume_id)) {
                client.delete_volume(id(&found.id)).await.map_err(to_api_error)?;
            }
        }
        Ok(())
    }

    async fn delete_file_snapshots(
        &self,
        target: &Target,
        file_system: VolumeId,
        prefix: &str,
        except: &[&str],
    ) -> Result<(), ApiError> {
        let unreachable = |error: FsError| ApiError::Unreachable(error.to_string());
        let client = self.client(target)?;
        let attached = match MetadataClient::attach_briefly(&client, file_system, "operator").await
        {
            Err(FsError::Mds(error)) if error.kind == MdsErrorKind::NotFound => return Ok(()),
            attached => attached.map_err(unreachable)?,
        };
        let work = async {
            for snapshot in attached.snapshots().await? {
                if snapshot.name.starts_with(prefix) && !except.contains(&&*snapshot.path) {
                    attached.delete_snapshot(&snapshot.name).await?;
                }
            }
            Ok(())
        };
        let done = work.await;
        attached.detach().await;
        done.map_err(unreachable)
    }

    async fn delete_pool(&self, target: &Target, name: &str) -> Result<(), ApiError> {
        match self.client(target)?.delete_pool(name).await {
            Err(error) if error.kind == MdsErrorKind::NotFound => Ok(()),
            answer => answer.map_err(to_api_error),
        }
    }

    async fn volumes(&self, target: &Target) -> Result<Vec<proto::Volume>, ApiError> {
        let (client, mut volumes, mut next) =
            (self.client(target)?, Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let page = client.list_volumes(&after, 0).await.map_err(to_api_error)?;
            next = page.volumes.last().filter(|_| page.more).map(|last| last.name.clone());
            volumes.extend(page.volumes);
        }
        Ok(volumes)
    }

    async fn move_volume(&self, target: &Target, id: VolumeId, host: &str) -> Result<(), ApiError> {
        self.client(target)?.move_volume(id, host).await.map(drop).map_err(to_api_error)
    }

    async fn find_volume(
        &self,
        target: &Target,
        volume: VolumeBy,
    ) -> Result<Option<VolumeId>, ApiError> {
        match self.client(target)?.get_volume(volume).await {
            Ok(found) => Ok(found.id[..].try_into().ok().map(VolumeId::from_bytes)),
            Err(error) if error.kind == MdsErrorKind::NotFound => Ok(None),
            Err(error) => Err(to_api_error(error)),
        }
    }

    async fn create_file_system(
        &self,
        target: &Target,
        name: &str,
        store: FileStore,
    ) -> Result<proto::FileSystem, ApiError> {
        let client = self.client(target)?;
        let found = match client.get_file_system(name).await {
            Err(error) if error.kind == MdsErrorKind::NotFound => {
                return client.create_file_system(name, store).await.map_err(to_api_error);
            }
            found => found.map_err(to_api_error)?,
        };
        let there = FileStore::of(&found);
        if let (None, Some(bucket)) = (&there.bucket, &store.bucket)
            && there.pool == store.pool
        {
            return client.add_bucket(name, bucket.clone()).await.map_err(to_api_error);
        }
        if !there.is_same_place(&store) {
            return Err(ApiError::Refused(format!(
                "data is {store}, but file system {name} is stored in {there} and cannot be moved"
            )));
        }
        let is_current = there.has_same_access(&store);
        match store.bucket {
            Some(bucket) if !is_current => {
                client.set_bucket_access(name, bucket).await.map_err(to_api_error)
            }
            _ => Ok(found),
        }
    }

    async fn restore_file_system(
        &self,
        target: &Target,
        request: proto::RestoreFileSystemRequest,
    ) -> Result<proto::FileSystem, ApiError> {
        self.client(target)?.restore_file_system(request).await.map_err(to_api_error)
    }

    async fn file_system(
        &self,
        target: &Target,
        name: &str,
    ) -> Result<proto::FileSystem, ApiError> {
        self.client(target)?.get_file_system(name).await.map_err(to_api_error)
    }

    async fn change_policy(
        &self,
        target: &Target,
        file_system: &proto::FileSystem,
        change: policy_change::Kind,
    ) -> Result<(), ApiError> {
        self.client(target)?
            .change_policy(&file_system.id, change)
            .await
            .map(drop)
            .map_err(to_api_error)
    }

    async fn import_source(
        &self,
        target: &Target,
        file_system: &proto::FileSystem,
        import: u64,
    ) -> Result<proto::Bucket, ApiError> {
        self.client(target)?.import_source(&file_system.id, import).await.map_err(to_api_error)
    }

    async fn set_tenant(&self, target: &Target, tenant: Tenant) -> Result<TenantStatus, ApiError> {
        self.client(target)?.set_tenant(tenant).await.map_err(to_api_error)
    }

    async fn tenants(&self, target: &Target) -> Result<Vec<TenantStatus>, ApiError> {
        self.client(target)?.tenants().await.map_err(to_api_error)
    }

    async fn delete_tenant(&self, target: &Target, name: &str) -> Result<(), ApiError> {
        self.client(target)?.delete_tenant(name).await.map_err(to_api_error)
    }

    async fn assign(
        &self,
        target: &Target,
        volume: VolumeBy,
        owner: owner::By,
    ) -> Result<(), ApiError> {
        self.client(target)?.assign(volume, owner).await.map_err(to_api_error)
    }

    async fn set_mount_defaults(
        &self,
        target: &Target,
        name: &str,
        defaults: proto::MountDefaults,
    ) -> Result<(), ApiError> {
        let set = self.client(target)?.set_mount_defaults(name, defaults).await;
        set.map(drop).map_err(to_api_error)
    }

    async fn set_quota(
        &self,
        target: &Target,
        name: &str,
        quota: Option<ByteSize>,
    ) -> Result<(), ApiError> {
        let attached =
            MetadataClient::attach_briefly(&self.client(target)?, name, "operator").await;
        let attached = attached.map_err(|error| ApiError::Unreachable(error.to_string()))?;
        let done = limit(&attached, quota).await;
        attached.detach().await;
        done
    }

    async fn standby_records(
        &self,
        target: &Target,
        key_prefix: &str,
    ) -> Result<Vec<proto::StandbyRecord>, ApiError> {
        self.client(target)?.standby_records(key_prefix).await.map_err(to_api_error)
    }

    async fn put_standby_record(
        &self,
        target: &Target,
        record: proto::StandbyRecord,
        old_version: u64,
    ) -> Result<(), ApiError> {
        self.client(target)?.put_standby_record(record, old_version).await.map_err(to_api_error)
    }

    async fn delete_file_system(&self, target: &Target, name: &str) -> Result<(), ApiError> {
        self.client(target)?.delete_file_system(name).await.map_err(to_api_error)
    }
}

/// Sets the byte quota of the root directory and keeps its inode quota.
async fn limit(attached: &MetadataClient, quota: Option<ByteSize>) -> Result<(), ApiError> {
    let bytes_max = quota.map_or(0, |quota| quota.0);
    let work = async {
        let before = attached.quota(Ino::ROOT).await?.unwrap_or_default();
        if before.bytes_max == bytes_max {
            return Ok(());
        }
        let inodes_max = before.inodes_max;
        attached.set_quota(SetQuota { ino: Ino::ROOT.0, bytes_max, inodes_max }).await
    };
    work.await.map_err(|error| match error {
        FsError::Refused(libc::EDQUOT) => {
            let quota = ByteSize(bytes_max);
            ApiError::Refused(format!("quota {quota} is below current usage"))
        }
        FsError::Refused(_) => ApiError::Refused(error.to_string()),
        other => ApiError::Unreachable(other.to_string()),
    })
}

fn to_api_error(error: MdsError) -> ApiError {
    match error.kind {
        MdsErrorKind::Unavailable | MdsErrorKind::Internal => {
            ApiError::Unreachable(error.to_string())
        }
        MdsErrorKind::NotFound
        | MdsErrorKind::AlreadyExists
        | MdsErrorKind::FailedPrecondition
        | MdsErrorKind::Exhausted
        | MdsErrorKind::InvalidArgument
        | MdsErrorKind::PermissionDenied => ApiError::Refused(error.message),
    }
}
