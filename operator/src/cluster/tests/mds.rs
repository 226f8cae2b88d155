//! A mock MDS that returns a preset status and records the changes requested of it.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto::{ClusterStatus, Duty, FileSystem, MountDefaults, VolumeClaims};
use curve_api::proto::{
    CopysetStatus, StandbyRecord, Tenant, TenantStatus, Volume, owner, policy_change,
};
use curve_client::{CreatePool, FileStore, VolumeBy};
use curve_types::{ByteSize, VolumeId};
use parking_lot::Mutex;

use crate::api::{ApiError, ClusterApi, Target};

#[derive(Default)]
pub struct Service {
    /// Of the sessions of any node; `None` once they are fenced.
    pub silence: Mutex<Option<Duration>>,
    /// The volumes that the last `delete_snapshots` spared.
    pub spared: Mutex<Option<Vec<VolumeId>>>,
    /// The directories that the last `delete_file_snapshots` spared.
    pub spared_directories: Mutex<Option<Vec<String>>>,
    /// Whether `delete_file_snapshots` never returns.
    pub are_metaservers_down: Mutex<bool>,
    /// The owner of every file system.
    pub file_system_tenant: Mutex<String>,
    pub status: Mutex<Option<ClusterStatus>>,
    pub copysets: Mutex<Vec<CopysetStatus>>,
    pub attached: Mutex<(Vec<Volume>, Vec<FileSystem>)>,
    /// Connections to the addresses with this prefix time out.
    pub blocked: Mutex<Option<String>>,
    pub assigned_to: Mutex<Option<owner::By>>,
    pub standby_records: Mutex<Vec<StandbyRecord>>,
    pub tenants: Mutex<Vec<TenantStatus>>,
    pub owners: Mutex<curve_client::Owners>,
    pub nodes: Mutex<curve_api::proto::Nodes>,
    /// Whether encryption has been disabled on request.
    pub is_declined: Mutex<bool>,
    pub created: Mutex<Vec<CreatePool>>,
    /// Each scrub schedule that was set, with its window in seconds.
    pub scrubs: Mutex<Vec<(String, u64)>>,
}

#[async_trait]
impl ClusterApi for Service {
    async fn status(&self, _: &Target) -> Result<ClusterStatus, ApiError> {
        let status = self.status.lock().clone();
        status.ok_or_else(|| ApiError::Unreachable("refused".into()))
    }

    async fn copysets(&self, _: &Target) -> Result<Vec<CopysetStatus>, ApiError> {
        Ok(self.copysets.lock().clone())
    }

    async fn attached(&self, target: &Target) -> Result<(Vec<Volume>, Vec<FileSystem>), ApiError> {
        self.status(target).await.map(|_| self.attached.lock().clone())
    }

    async fn connect(&self, address: SocketAddr) -> std::io::Result<()> {
        match &*self.blocked.lock() {
            Some(prefix) if address.to_string().starts_with(prefix) => {
                Err(std::io::ErrorKind::TimedOut.into())
            }
            _ => Ok(()),
        }
    }

    async fn create_pool(&self, _: &Target, pool: &CreatePool) -> Result<(), ApiError> {
        self.created.lock().push(pool.clone());
        Ok(())
    }

    async fn set_scrub_schedule(
        &self,
        _: &Target,
        schedule: &str,
        window_secs: u64,
    ) -> Result<(), ApiError> {
        if schedule.starts_with("99") {
            return Err(ApiError::Refused(format!("schedule is {schedule:?}")));
        }
        self.scrubs.lock().push((schedule.to_owned(), window_secs));
        let mut status = self.status.lock();
        let status = status.as_mut().expect("who is asked answers");
        (status.scrub_schedule, status.scrub_window_secs) = (schedule.to_owned(), window_secs);
        Ok(())
    }

    async fn owners(&self, _: &Target) -> Result<curve_client::Owners, ApiError> {
        Ok(self.owners.lock().clone())
    }

    async fn set_encryption(&self, _: &Target, enabled: bool) -> Result<(), ApiError> {
        use curve_api::proto::{EncryptionMode, EncryptionStatus};
        let mut status = self.status.lock();
        let status = status.as_mut().expect("the MDS is up");
        if status.encryption.is_none() {
            return Err(ApiError::Refused("the MDS refuses".into()));
        }
        *self.is_declined.lock() = !enabled;
        let mode = if enabled { EncryptionMode::Enabling } else { EncryptionMode::Disabled };
        let waiting_for =
            if enabled { "client node1 has plain connections" } else { "" }.to_owned();
        status.encryption = Some(EncryptionStatus { mode: mode.into(), waiting_for });
        Ok(())
    }

    async fn set_nodes(&self, _: &Target, nodes: curve_api::proto::Nodes) -> Result<(), ApiError> {
        *self.nodes.lock() = nodes;
        Ok(())
    }

    async fn set_duty(&self, _: &Target, servers: Vec<String>, duty: Duty) -> Result<(), ApiError> {
        let mut status = self.status.lock();
        let devices = status.iter_mut().flat_map(|status| &mut status.devices);
        devices
            .filter(|device| servers.contains(&device.name))
            .for_each(|device| device.set_duty(duty));
        Ok(())
    }

    async fn set_claims(&self, _: &Target, _: &VolumeClaims) -> Result<(), ApiError> {
        unreachable!("no reconciler sets claims")
    }

    async fn save_manifests(
        &self,
        _: &Target,
        _: &curve_api::proto::SaveManifestsRequest,
    ) -> Result<(), ApiError> {
        unreachable!("no reconciler saves manifests")
    }

    async fn fence_node(
        &self,
        target: &Target,
        _: &str,
        if_silent: Option<Duration>,
    ) -> Result<Option<Duration>, ApiError> {
        self.status(target).await?;
        let mut silence = self.silence.lock();
        Ok(if if_silent.is_some() { silence.take() } else { *silence })
    }

    async fn delete_snapshots(
        &self,
        _: &Target,
        _: &str,
        except: &[VolumeId],
    ) -> Result<(), ApiError> {
        *self.spared.lock() = Some(except.to_vec());
        Ok(())
    }

    async fn delete_file_snapshots(
        &self,
        _: &Target,
        _: VolumeId,
        _: &str,
        except: &[&str],
    ) -> Result<(), ApiError> {
        if *self.are_metaservers_down.lock() {
            std::future::pending::<()>().await;
        }
        *self.spared_directories.lock() = Some(except.iter().map(|it| it.to_string()).collect());
        Ok(())
    }

    async fn delete_pool(&self, _: &Target, _: &str) -> Result<(), ApiError> {
        Ok(())
    }

    async fn volumes(&self, target: &Target) -> Result<Vec<curve_api::proto::Volume>, ApiError> {
        self.status(target).await.map(|_| Vec::new())
    }

    async fn move_volume(&self, _: &Target, _: VolumeId, _: &str) -> Result<(), ApiError> {
        Ok(())
    }

    /// Knows every id, and the name `Disk_1`.
    async fn find_volume(
        &self,
        target: &Target,
        volume: VolumeBy,
    ) -> Result<Option<VolumeId>, ApiError> {
        self.status(target).await?;
        Ok(match volume {
            VolumeBy::Id(id) => Some(id),
            VolumeBy::Name(name) => (name == "Disk_1").then(|| VolumeId::from_bytes([1; 16])),
        })
    }

    async fn set_mount_defaults(
        &self,
        _: &Target,
        _: &str,
        _: MountDefaults,
    ) -> Result<(), ApiError> {
        Ok(())
    }

    async fn create_file_system(
        &self,
        _: &Target,
        _: &str,
        _: FileStore,
    ) -> Result<FileSystem, ApiError> {
        Ok(FileSystem::default())
    }

    async fn restore_file_system(
        &self,
        _: &Target,
        _: curve_api::proto::RestoreFileSystemRequest,
    ) -> Result<FileSystem, ApiError> {
        Ok(FileSystem::default())
    }

    async fn file_system(&self, _: &Target, _: &str) -> Result<FileSystem, ApiError> {
        Ok(FileSystem { tenant: self.file_system_tenant.lock().clone(), ..FileSystem::default() })
    }

    async fn change_policy(
        &self,
        _: &Target,
        _: &FileSystem,
        _: policy_change::Kind,
    ) -> Result<(), ApiError> {
        Ok(())
    }

    async fn import_source(
        &self,
        _: &Target,
        _: &FileSystem,
        _: u64,
    ) -> Result<curve_api::proto::Bucket, ApiError> {
        Err(ApiError::Refused("it has no imports".to_owned()))
    }

    async fn set_tenant(&self, _: &Target, tenant: Tenant) -> Result<TenantStatus, ApiError> {
        Ok(TenantStatus { tenant: Some(tenant), usage: None })
    }

    async fn tenants(&self, _: &Target) -> Result<Vec<TenantStatus>, ApiError> {
        Ok(self.tenants.lock().clone())
    }

    async fn delete_tenant(&self, _: &Target, _: &str) -> Result<(), ApiError> {
        Ok(())
    }

    async fn assign(&self, _: &Target, _: VolumeBy, owner: owner::By) -> Result<(), ApiError> {
        *self.assigned_to.lock() = Some(owner);
        Ok(())
    }

    async fn set_quota(&self, _: &Target, _: &str, _: Option<ByteSize>) -> Result<(), ApiError> {
        Ok(())
    }

    async fn standby_records(&self, _: &Target, _: &str) -> Result<Vec<StandbyRecord>, ApiError> {
        Ok(self.standby_records.lock().clone())
    }

    async fn put_standby_record(
        &self,
        _: &Target,
        new: StandbyRecord,
        _: u64,
    ) -> Result<(), ApiError> {
        let mut all = self.standby_records.lock();
        all.retain(|old| old.key != new.key);
        all.push(new);
        Ok(())
    }

    async fn delete_file_system(&self, _: &Target, _: &str) -> Result<(), ApiError> {
        Ok(())
    }
}
