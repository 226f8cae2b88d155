//! Test doubles: an in-memory MDS, and an agent that uses loop devices over sparse files for
//! volumes and tmpfs for file systems.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use async_trait::async_trait;
use csi_proto::csi::v1::controller_client::ControllerClient;
use csi_proto::csi::v1::controller_server::ControllerServer;
use csi_proto::csi::v1::group_controller_client::GroupControllerClient;
use csi_proto::csi::v1::group_controller_server::GroupControllerServer;
use csi_proto::csi::v1::identity_server::IdentityServer;
use csi_proto::csi::v1::node_client::NodeClient;
use csi_proto::csi::v1::node_server::NodeServer;
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi_proto::csi::v1::{
    CapacityRange, ControllerPublishVolumeRequest, CreateVolumeRequest, VolumeCapability,
};
use curve_api::proto::CheckNamespaceRequest;
use curve_csi::attachments::{AttachError, AttachService, Attachment, DeviceOptions, FileMount};
use curve_csi::capability::Sharing;
use curve_csi::clusters::{Clusters, Connection, ConnectionSource, SourceError};
use curve_csi::controller::claims::Claims;
use curve_csi::controller::nodes::{ListedNodes, NodeInfo};
use curve_csi::controller::{self, ControllerService};
use curve_csi::files;
use curve_csi::group_controller::GroupControllerService;
use curve_csi::handle::{ClusterName, VolumeHandle};
use curve_csi::identity::IdentityService;
use curve_csi::node::{self, NodeService};
use curve_csi::rpc::Rpcs;
use curve_csi::rpc::metrics::RpcMetrics;
use curve_csi::server::{self, SocketAccess};
use curve_csi::volumes::snapshot_reader::SnapshotReader;
use curve_csi::volumes::{
    Connector, Directory, DirectoryCopy, DirectorySource, FileSnapshotInfo, NewVolume, PoolHealth,
    PoolSpace, Provisioned, SnapshotInfo, SnapshotPage, VolumeError, VolumeInfo, VolumePage,
    VolumeService,
};
use curve_csi::{BLOCK_DRIVER, FILE_DRIVER};
use curve_types::{ClusterId, LimitsChange, VolumeId, VolumeLimits};
use curve_wire::pki::Identity;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint, Server};

/// The one cluster that exists and answers.
pub const CLUSTER: &str = "curve/demo";
/// Another one, where a test asks for it: its MDS never answers.
const DEAD_CLUSTER: &str = "curve/dead";
/// The node whose plugin runs. `node-2` exists too.
pub const NODE: &str = "node-1";
/// Sizes in tests.
pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
/// The one file system that exists.
pub const FILE_SYSTEM: &str = "shared";
/// Volumes that the node takes.
pub const VOLUMES_MAX: u32 = 5;
const POOL_CAPACITY: u64 = 64 << 30;
/// When every snapshot was made.
pub const CREATED_UNIX_MS: u64 = 1_700_000_000_123;

/// Volumes and snapshots by id, and the modes in which nodes have them.
#[derive(Default)]
pub struct MemoryMds {
    pub volumes: Mutex<BTreeMap<VolumeId, VolumeInfo>>,
    snapshots: Mutex<BTreeMap<VolumeId, SnapshotInfo>>,
    modes: Mutex<HashMap<(VolumeId, String), Sharing>>,
    /// Each with its quota in bytes.
    directories: Mutex<HashMap<Directory, u64>>,
    views: Mutex<Vec<Directory>>,
    /// By the name of the directory.
    pub directory_limits: Mutex<HashMap<String, curve_types::VolumeLimits>>,
    file_snapshots: Mutex<BTreeMap<String, FileSnapshotInfo>>,
    /// Health of the one pool.
    pub health: Mutex<PoolHealth>,
    /// Whether that pool has one replica.
    pub is_local: Mutex<bool>,
    /// The node that the last new volume was meant for.
    pub node: Mutex<Option<String>>,
    /// The tenant of each namespace. With any, the tenant `red` owns all storage.
    pub tenants: Mutex<HashMap<String, String>>,
    /// If set, lookups fail with this error.
    refusal: Option<VolumeError>,
    /// A failure to inject into the next call of one method.
    failure: Mutex<Option<Failure>>,
    /// Holds the data of each volume that was ever attached, in a file named by its ID.
    dir: Option<PathBuf>,
}

/// An injected failure.
struct Failure {
    method: &'static str,
    /// The operation takes effect, and only its reply is lost.
    done: bool,
    error: VolumeError,
}

impl MemoryMds {
    /// An MDS that rejects the caller's certificate.
    pub fn untrusting() -> Self {
        let refusal = VolumeError::Untrusted("not a certificate of this cluster".to_owned());
        Self { refusal: Some(refusal), ..Self::default() }
    }

    fn dead() -> Self {
        let refusal = VolumeError::Unavailable("no leader answers".to_owned());
        Self { refusal: Some(refusal), ..Self::default() }
    }

    fn over(dir: &Path) -> Self {
        Self { dir: Some(dir.to_owned()), ..Self::default() }
    }

    /// Lets the next call of `method` fail without effect: `create`, `create_snapshots`, `delete`,
    /// `unpublish`, or the agent's `attach_writable` and `detach`.
    pub fn fail(&self, method: &'static str, error: VolumeError) {
        *self.failure.lock() = Some(Failure { method, done: false, error });
    }

    /// Lets the next call of `method` do its work and its answer get lost.
    pub fn lose_answer(&self, method: &'static str) {
        let error = VolumeError::Unavailable("the answer got lost".to_owned());
        *self.failure.lock() = Some(Failure { method, done: true, error });
    }

    /// Called at the start of a method: injects a failure before it takes effect.
    fn begin(&self, method: &str) -> Result<(), VolumeError> {
        self.take_failure(method, false)
    }

    /// Called at the end of a method: injects a lost reply.
    fn end<T>(&self, method: &str, value: T) -> Result<T, VolumeError> {
        self.take_failure(method, true).map(|()| value)
    }

    fn take_failure(&self, method: &str, done: bool) -> Result<(), VolumeError> {
        let mut failure = self.failure.lock();
        let now = failure.take_if(|failure| failure.method == method && failure.done == done);
        now.map_or(Ok(()), |failure| Err(failure.error))
    }

    /// Full names of all snapshots.
    pub fn snapshot_names(&self) -> Vec<String> {
        let snapshots = self.snapshots.lock();
        snapshots.values().map(|snapshot| snapshot.full_name.clone()).collect()
    }

    /// Leaves the snapshots of that full name unfinished.
    pub fn unready(&self, full_name: &str) {
        let mut snapshots = self.snapshots.lock();
        let named = snapshots.values_mut().filter(|snapshot| snapshot.full_name == full_name);
        named.for_each(|snapshot| snapshot.ready = false);
    }

    fn copy_data(&self, from: VolumeId, to: VolumeId) {
        let Some(dir) = &self.dir else { return };
        let (from, to) = (dir.join(from.to_string()), dir.join(to.to_string()));
        if from.exists() {
            let mut copy = Command::new("cp");
            let status = copy.arg("--sparse=always").arg(from).arg(to).status().expect("cp");
            assert!(status.success(), "cp");
        }
    }

    fn take_snapshot(&self, of: VolumeId, name: &str) -> Result<SnapshotInfo, VolumeError> {
        let volume = self.with(of, |volume| volume.clone())?;
        let mut snapshots = self.snapshots.lock();
        let found = snapshots.values_mut().find(|s| (s.volume, s.name.as_str()) == (of, name));
        if let Some(found) = found {
            found.ready = true;
            return Ok(found.clone());
        }
        let info = SnapshotInfo {
            id: VolumeId::random(),
            full_name: format!("{}@{name}", volume.name),
            name: name.to_owned(),
            volume: of,
            moves: (volume.pool != "default").into(),
            size: volume.size,
            created_unix_ms: CREATED_UNIX_MS,
            ready: true,
            deleting: false,
        };
        self.copy_data(of, info.id);
        snapshots.insert(info.id, info.clone());
        Ok(info)
    }

    fn answer(&self) -> Result<(), VolumeError> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    fn with<T>(
        &self,
        id: VolumeId,
        work: impl FnOnce(&mut VolumeInfo) -> T,
    ) -> Result<T, VolumeError> {
        let mut volumes = self.volumes.lock();
        let missing = || VolumeError::Missing(format!("volume {id} does not exist"));
        volumes.get_mut(&id).map(work).ok_or_else(missing)
    }

    fn size(&self, id: VolumeId) -> Option<u64> {
        self.with(id, |volume| volume.size).ok()
    }

    fn mode(&self, id: VolumeId) -> Option<Sharing> {
        self.modes.lock().get(&(id, NODE.to_owned())).copied()
    }
}

#[async_trait]
impl VolumeService for MemoryMds {
    async fn cluster_id(&self) -> Result<ClusterId, VolumeError> {
        Err(VolumeError::Failed("the connection names the cluster".to_owned()))
    }

    async fn owners(&self, id: VolumeId) -> Result<curve_client::Owners, VolumeError> {
        let namespaces = self.tenants.lock().clone();
        let volumes = namespaces.keys().map(|_| (id, "red".to_owned())).collect();
        Ok(curve_client::Owners { namespaces, volumes })
    }

    async fn create(&self, volume: NewVolume<'_>) -> Result<VolumeInfo, VolumeError> {
        self.begin("create")?;
        let NewVolume { name, pool, size, limits, stripe_unit, encrypted, source, .. } = volume;
        *self.node.lock() = volume.node.map(str::to_owned);
        // A clone starts in the pool of its source.
        let pool =
            if source.is_some() && ["nvme", "slow"].contains(&pool) { "default" } else { pool };
        if pool != "default" {
            return Err(VolumeError::Missing(format!("pool is {pool:?}: expected one of default")));
        }
        let mut volumes = self.volumes.lock();
        if let Some(found) = volumes.values().find(|volume| volume.name == name) {
            let same = (found.size, found.limits, found.source) == (size, limits, source);
            return if same { Ok(found.clone()) } else { Err(VolumeError::Exists("other".into())) };
        }
        if volumes.values().map(|volume| volume.size).sum::<u64>() + size > POOL_CAPACITY {
            return Err(VolumeError::Full(format!("pool {pool:?} is full")));
        }
        let info = VolumeInfo {
            id: VolumeId::random(),
            name: name.to_owned(),
            pool: pool.to_owned(),
            size,
            nodes: Vec::new(),
            deleting: false,
            limits,
            stripe_unit,
            encrypted,
            source,
            local: None,
            pool_move: None,
        };
        if let Some(source) = source {
            let snapshots = self.snapshots.lock();
            let missing = || VolumeError::Missing(format!("snapshot {source} does not exist"));
            let snapshot = snapshots.get(&source).ok_or_else(missing)?;
            assert!(snapshot.ready && snapshot.size <= size, "checked before");
            self.copy_data(source, info.id);
        }
        volumes.insert(info.id, info.clone());
        self.end("create", info)
    }

    async fn get(&self, id: VolumeId) -> Result<VolumeInfo, VolumeError> {
        self.answer()?;
        self.with(id, |volume| volume.clone())
    }

    async fn get_by_name(&self, name: &str) -> Result<VolumeInfo, VolumeError> {
        let volumes = self.volumes.lock();
        let found = volumes.values().find(|volume| volume.name == name).cloned();
        found.ok_or_else(|| VolumeError::Missing(name.to_owned()))
    }

    async fn list(&self, after: &str, limit: u32) -> Result<VolumePage, VolumeError> {
        self.answer()?;
        let volumes = self.volumes.lock();
        let by_name: BTreeMap<&str, &VolumeInfo> =
            volumes.values().map(|volume| (volume.name.as_str(), volume)).collect();
        let mut rest = by_name.into_values().filter(|volume| volume.name.as_str() > after);
        let page = rest.by_ref().take(limit as usize).cloned().collect();
        Ok(VolumePage { volumes: page, more: rest.next().is_some() })
    }

    async fn resize(&self, id: VolumeId, size: u64) -> Result<VolumeInfo, VolumeError> {
        if size > POOL_CAPACITY {
            return Err(VolumeError::Full("pool \"default\" is full".to_owned()));
        }
        self.with(id, |volume| {
            volume.size = size;
            volume.clone()
        })
    }

    async fn set_limits(
        &self,
        id: VolumeId,
        change: LimitsChange,
    ) -> Result<VolumeInfo, VolumeError> {
        self.with(id, |volume| {
            volume.limits = change.apply_to(volume.limits);
            volume.clone()
        })
    }

    /// A move to the pool `slow` never ends.
    async fn move_to_pool(&self, id: VolumeId, pool: &str) -> Result<VolumeInfo, VolumeError> {
        if !["default", "nvme", "slow"].contains(&pool) {
            return Err(VolumeError::Missing(format!("pool is {pool:?}: expected one of default")));
        }
        self.with(id, |volume| {
            let moving = curve_api::proto::PoolMove {
                pool: pool.to_owned(),
                round: 1,
                ..Default::default()
            };
            volume.pool_move = (pool == "slow").then_some(moving);
            if volume.pool_move.is_none() {
                pool.clone_into(&mut volume.pool);
            }
            volume.clone()
        })
    }

    async fn set_directory_limits(
        &self,
        at: &Directory,
        change: LimitsChange,
    ) -> Result<(), VolumeError> {
        let mut all = self.directory_limits.lock();
        let limits = all.entry(at.name.clone()).or_default();
        *limits = change.apply_to(*limits);
        Ok(())
    }

    async fn is_view(&self, at: &Directory) -> Result<bool, VolumeError> {
        Ok(self.views.lock().contains(at))
    }

    async fn may_read(&self, _: &Directory, _: &str) -> Result<bool, VolumeError> {
        Ok(false)
    }

    async fn create_snapshots(
        &self,
        snapshots: &[(VolumeId, &str)],
    ) -> Result<Vec<SnapshotInfo>, VolumeError> {
        self.begin("create_snapshots")?;
        // All or nothing: the only possible failure is a missing volume.
        for (volume, _) in snapshots {
            self.with(*volume, |_| ())?;
        }
        let taken = snapshots.iter().map(|(volume, name)| self.take_snapshot(*volume, name));
        let taken = taken.collect::<Result<_, _>>()?;
        self.end("create_snapshots", taken)
    }

    async fn get_snapshot(&self, id: VolumeId) -> Result<SnapshotInfo, VolumeError> {
        self.answer()?;
        let snapshots = self.snapshots.lock();
        let missing = || VolumeError::Missing(format!("snapshot {id} does not exist"));
        snapshots.get(&id).cloned().ok_or_else(missing)
    }

    async fn open_snapshot(&self, _: VolumeId) -> Result<SnapshotReader, VolumeError> {
        Err(VolumeError::Failed("only a playground has block metadata".to_owned()))
    }

    async fn list_snapshots(
        &self,
        volume: Option<VolumeId>,
        after: &str,
        limit: u32,
    ) -> Result<SnapshotPage, VolumeError> {
        self.answer()?;
        let snapshots = self.snapshots.lock();
        let of = snapshots.values().filter(|s| volume.is_none_or(|volume| volume == s.volume));
        let by_name: BTreeMap<&str, &SnapshotInfo> =
            of.map(|snapshot| (snapshot.full_name.as_str(), snapshot)).collect();
        let mut rest = by_name.into_values().filter(|s| s.full_name.as_str() > after);
        let page = rest.by_ref().take(limit as usize).cloned().collect();
        Ok(SnapshotPage { snapshots: page, more: rest.next().is_some() })
    }

    async fn delete(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.begin("delete")?;
        let mut volumes = self.volumes.lock();
        if volumes.get(&id).is_some_and(|volume| !volume.nodes.is_empty()) {
            return Err(VolumeError::Refused("it is published".to_owned()));
        }
        volumes.remove(&id);
        self.snapshots.lock().remove(&id);
        self.end("delete", ())
    }

    async fn publish(&self, id: VolumeId, node: &str, sharing: Sharing) -> Result<(), VolumeError> {
        let mut modes = self.modes.lock();
        let before = *modes.entry((id, node.to_owned())).or_insert(sharing);
        if before != sharing {
            return Err(VolumeError::Exists(format!("it is published with {before:?}")));
        }
        self.with(id, |volume| {
            let nodes: BTreeSet<String> = volume.nodes.drain(..).chain([node.to_owned()]).collect();
            volume.nodes = nodes.into_iter().collect();
        })
    }

    async fn unpublish(&self, id: VolumeId, node: Option<&str>) -> Result<(), VolumeError> {
        self.begin("unpublish")?;
        let stays = |name: &str| node.is_some_and(|node| node != name);
        self.modes.lock().retain(|(of, name), _| *of != id || stays(name));
        self.with(id, |volume| volume.nodes.retain(|name| stays(name)))
    }

    async fn pools(&self) -> Result<Vec<PoolSpace>, VolumeError> {
        self.answer()?;
        let volumes = self.volumes.lock();
        let provisioned = volumes.values().map(|volume| volume.size).sum();
        let (name, is_local) = ("default".to_owned(), *self.is_local.lock());
        Ok(vec![PoolSpace {
            name,
            capacity: POOL_CAPACITY,
            provisioned,
            is_local,
            has_node_capacity: is_local,
        }])
    }

    async fn pool_health(&self) -> Result<Vec<PoolHealth>, VolumeError> {
        Ok(vec![PoolHealth { name: "default".to_owned(), ..self.health.lock().clone() }])
    }

    async fn is_file_system_encrypted(&self, _: VolumeId) -> Result<bool, VolumeError> {
        Ok(false)
    }

    async fn file_system(&self, name: &str) -> Result<VolumeId, VolumeError> {
        match name {
            FILE_SYSTEM => Ok(VolumeId::from_bytes([7; 16])),
            _ => Err(VolumeError::Missing(format!("file system {name:?} does not exist"))),
        }
    }

    async fn free_bytes(&self, _file_system: VolumeId) -> Result<u64, VolumeError> {
        Ok(GIB)
    }

    async fn create_directory(
        &self,
        at: &Directory,
        size: u64,
        _: Option<&str>,
    ) -> Result<u64, VolumeError> {
        Ok(*self.directories.lock().entry(at.clone()).or_insert(size))
    }

    async fn directory_size(&self, at: &Directory) -> Result<u64, VolumeError> {
        let found = self.directories.lock().get(at).copied();
        found.ok_or_else(|| VolumeError::Missing(format!("{} does not exist", at.path())))
    }

    async fn resize_directory(&self, at: &Directory, size: u64) -> Result<(), VolumeError> {
        self.directories.lock().insert(at.clone(), size);
        Ok(())
    }

    async fn delete_directory(&self, at: &Directory) -> Result<(), VolumeError> {
        self.directories.lock().remove(at);
        Ok(())
    }

    async fn copy_directory(
        &self,
        at: &Directory,
        copy: DirectoryCopy<'_>,
    ) -> Result<Provisioned, VolumeError> {
        match copy.source {
            _ if self.views.lock().contains(at) => {}
            DirectorySource::Volume(source) => drop(self.directory_size(source).await?),
            DirectorySource::Snapshot(name) if self.file_snapshots.lock().contains_key(name) => {}
            DirectorySource::Snapshot(name) => return Err(VolumeError::Missing(name.clone())),
        }
        let size = self.create_directory(at, copy.size, None).await?;
        self.views.lock().extend(copy.is_read_only.then(|| at.clone()));
        Ok(Provisioned { size, is_view: copy.is_read_only })
    }

    async fn snapshot_directory(
        &self,
        of: &Directory,
        name: &str,
    ) -> Result<FileSnapshotInfo, VolumeError> {
        let new = FileSnapshotInfo {
            file_system: of.file_system,
            name: name.to_owned(),
            source: Some(of.name.clone()),
            bytes: self.directory_size(of).await?,
            created_unix_ms: CREATED_UNIX_MS,
        };
        let found =
            self.file_snapshots.lock().entry(name.to_owned()).or_insert(new.clone()).clone();
        if found == new { Ok(found) } else { Err(VolumeError::Exists(name.to_owned())) }
    }

    async fn file_snapshot(
        &self,
        _: VolumeId,
        name: &str,
    ) -> Result<Option<FileSnapshotInfo>, VolumeError> {
        Ok(self.file_snapshots.lock().get(name).cloned())
    }

    async fn file_snapshots(
        &self,
        _: Option<VolumeId>,
    ) -> Result<Vec<FileSnapshotInfo>, VolumeError> {
        Ok(self.file_snapshots.lock().values().cloned().collect())
    }

    async fn delete_file_snapshot(&self, _: VolumeId, name: &str) -> Result<(), VolumeError> {
        self.file_snapshots.lock().remove(name);
        Ok(())
    }
}

/// Hands out the one `MemoryMds`, unless the connection leads to `DEAD_CLUSTER`.
struct MemoryConnector(Arc<MemoryMds>);

#[async_trait]
impl Connector for MemoryConnector {
    async fn connect(&self, to: &Connection) -> Result<Arc<dyn VolumeService>, VolumeError> {
        let dead = to.label == DEAD_CLUSTER;
        Ok(if dead { Arc::new(MemoryMds::dead()) } else { self.0.clone() })
    }
}

/// The clusters of one test.
struct Connections(Mutex<Vec<Connection>>);

impl Connections {
    fn to(labels: &[&str]) -> Self {
        let connection = |label: &&str| Connection {
            label: (*label).to_owned(),
            cluster: Some(ClusterId::random()),
            mds: vec!["nowhere:1".to_owned()],
            identity: Identity {
                ca_pem: String::new(),
                cert_pem: String::new(),
                key_pem: String::new(),
            },
        };
        Self(Mutex::new(labels.iter().map(connection).collect()))
    }
}

#[async_trait]
impl ConnectionSource for Connections {
    async fn find(&self, name: &ClusterName) -> Result<Option<Connection>, SourceError> {
        Ok(self.0.lock().iter().find(|connection| connection.label == name.to_string()).cloned())
    }

    async fn all(&self) -> Result<Vec<Connection>, SourceError> {
        Ok(self.0.lock().clone())
    }
}

/// Attaches volumes of the `MemoryMds` as loop devices over files in a directory.
pub struct LoopAgent {
    mds: Arc<MemoryMds>,
    dir: PathBuf,
    attached: Mutex<HashMap<VolumeHandle, Attachment>>,
    /// Those of the last attach.
    pub last_options: Mutex<DeviceOptions>,
    /// Where directories are mounted, by their volumes.
    mounted: Mutex<HashMap<String, PathBuf>>,
}

impl LoopAgent {
    fn size(&self, handle: VolumeHandle) -> Result<u64, AttachError> {
        let missing = || AttachError::Missing(format!("volume {handle} does not exist"));
        self.mds.size(handle.volume).ok_or_else(missing)
    }

    fn file(&self, handle: VolumeHandle) -> PathBuf {
        self.dir.join(handle.volume.to_string())
    }

    /// The device of the one attached volume.
    pub fn device(&self) -> Option<PathBuf> {
        let attached = self.attached.lock();
        attached.values().next().map(|attachment| attachment.device.clone())
    }

    /// Limits of the one volume, as the MDS has them.
    pub fn limits(&self) -> VolumeLimits {
        let volumes = self.mds.volumes.lock();
        volumes.values().next().expect("a volume").limits
    }

    /// Loses all state, as a wiped state directory would; the devices stay.
    pub fn forget(&self) {
        self.attached.lock().clear();
    }

    /// Marks every attachment as taken over by another node.
    pub fn fence(&self) {
        self.attached.lock().values_mut().for_each(|attachment| attachment.fenced = true);
    }

    /// Unmounts all file systems, as happens when an agent crashes and restarts.
    pub fn unmount_all(&self) {
        for (_, at) in self.mounted.lock().drain() {
            run("umount", &["--lazy"], &at);
        }
    }
}

#[async_trait]
impl AttachService for LoopAgent {
    async fn check_access(
        &self,
        _: &ClusterName,
        _: CheckNamespaceRequest,
    ) -> Result<(), AttachError> {
        Ok(())
    }

    async fn attach(
        &self,
        _cluster: &ClusterName,
        handle: VolumeHandle,
        sharing: Sharing,
        options: DeviceOptions,
    ) -> Result<Attachment, AttachError> {
        *self.last_options.lock() = options;
        let size = self.size(handle)?;
        let published = self.mds.mode(handle.volume);
        if published.is_none_or(|mode| mode.read_only && !sharing.read_only) {
            return Err(AttachError::Refused(format!("{handle} is not published so")));
        }
        if !sharing.read_only {
            let begun = self.mds.begin("attach_writable");
            begun.map_err(|error| AttachError::Refused(error.to_string()))?;
        }
        let mut attached = self.attached.lock();
        if let Some(attachment) = attached.get(&handle) {
            if (run("blockdev", &["--getro"], &attachment.device) == "1\n") != sharing.read_only {
                return Err(AttachError::Refused(format!("{handle} is attached in another mode")));
            }
            return Ok(Attachment { size, ..attachment.clone() });
        }
        let file = self.file(handle);
        let open = std::fs::OpenOptions::new().create(true).append(true).open(&file);
        open.and_then(|opened| opened.set_len(size)).expect("make the volume's file");
        let mut args = vec!["--find", "--show"];
        args.extend(sharing.read_only.then_some("--read-only"));
        let device = PathBuf::from(losetup(&args, &file).trim());
        let attachment = Attachment {
            handle,
            device,
            size,
            fenced: false,
            waits_for_space: false,
            is_pool_filling: false,
            has_io_deadline: false,
        };
        attached.insert(handle, attachment.clone());
        Ok(attachment)
    }

    async fn detach(&self, handle: VolumeHandle) -> Result<(), AttachError> {
        self.mds.begin("detach").map_err(|error| AttachError::Failed(error.to_string()))?;
        if let Some(attachment) = self.attached.lock().remove(&handle) {
            losetup(&["--detach"], &attachment.device);
        }
        Ok(())
    }

    async fn resize(&self, handle: VolumeHandle) -> Result<u64, AttachError> {
        let size = self.size(handle)?;
        let attached = self.attached.lock();
        let missing = || AttachError::Missing(format!("{handle} is not attached"));
        let device = &attached.get(&handle).ok_or_else(missing)?.device;
        let open = std::fs::OpenOptions::new().append(true).open(self.file(handle));
        open.and_then(|opened| opened.set_len(size)).expect("grow the volume's file");
        losetup(&["--set-capacity"], device);
        Ok(size)
    }

    async fn allocated(
        &self,
        _: VolumeHandle,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<std::ops::Range<u64>>, AttachError> {
        Ok(vec![range])
    }

    async fn list(&self) -> Result<Vec<Attachment>, AttachError> {
        let attached = self.attached.lock().clone();
        let current = |attachment: Attachment| {
            let size = self.mds.size(attachment.handle.volume).unwrap_or(0);
            Attachment { size, ..attachment }
        };
        Ok(attached.into_values().map(current).collect())
    }

    async fn mount(&self, files: FileMount<'_>) -> Result<PathBuf, AttachError> {
        if files.file_system != FILE_SYSTEM {
            return Err(AttachError::Missing(format!("{} does not exist", files.file_system)));
        }
        let mut mounted = self.mounted.lock();
        if let Some(at) = mounted.get(files.volume) {
            return Ok(at.clone());
        }
        let at = self.dir.join(VolumeId::random().to_string());
        std::fs::create_dir(&at).expect("mkdir");
        run("mount", &["-t", "tmpfs", "-o", "size=8m", FILE_SYSTEM], &at);
        mounted.insert(files.volume.to_owned(), at.clone());
        Ok(at)
    }

    async fn unmount(&self, volume: &str) -> Result<(), AttachError> {
        if let Some(at) = self.mounted.lock().remove(volume) {
            run("umount", &[], &at);
        }
        Ok(())
    }
}

impl Drop for LoopAgent {
    fn drop(&mut self) {
        self.unmount_all();
        for attachment in self.attached.lock().values() {
            losetup(&["--detach"], &attachment.device);
        }
    }
}

fn losetup(args: &[&str], last: &Path) -> String {
    run("losetup", args, last)
}

fn run(tool: &str, args: &[&str], last: &Path) -> String {
    let output = Command::new(tool).args(args).arg(last).output().expect(tool);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{tool} {args:?} {}: {error}", last.display());
    String::from_utf8(output.stdout).expect("text")
}

/// The drivers, served on Unix sockets over the doubles. Each test must clean up its own mounts.
pub struct Driver {
    pub dir: tempfile::TempDir,
    pub mds: Arc<MemoryMds>,
    pub agent: Arc<LoopAgent>,
    pub controller: ControllerClient<Channel>,
    pub groups: GroupControllerClient<Channel>,
    pub node: NodeClient<Channel>,
    pub file_controller: ControllerClient<Channel>,
    pub file_node: NodeClient<Channel>,
    connections: Arc<Connections>,
}

impl Driver {
    /// On an API server that has the object that `find` returns for the last word of a path.
    pub fn start_with_objects(
        find: impl Fn(&str) -> Option<serde_json::Value> + Send + 'static,
    ) -> Self {
        let api = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let missing =
                serde_json::json!({"status": "Failure", "reason": "NotFound", "code": 404});
            let found = request.uri().path().rsplit('/').next().and_then(&find);
            let (status, body) = found.map_or((404, missing), |object| (200, object));
            let body = kube::client::Body::from(body.to_string().into_bytes());
            std::future::ready(http::Response::builder().status(status).body(body))
        });
        Self::start_on_kubernetes(kube::Client::new(api, "default"))
    }

    /// Serves in tasks of the current runtime.
    pub fn start() -> Self {
        Self::start_with(Connections::to(&[CLUSTER]), None)
    }

    /// Looks claims up with `client`.
    pub fn start_on_kubernetes(client: kube::Client) -> Self {
        Self::start_with(Connections::to(&[CLUSTER]), Some(Claims::new(client)))
    }

    /// Beside `CLUSTER` there is one whose MDS does not answer.
    pub fn start_beside_a_dead_cluster() -> Self {
        Self::start_with(Connections::to(&[CLUSTER, DEAD_CLUSTER]), None)
    }

    fn start_with(connections: Connections, claims: Option<Claims>) -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let volumes = dir.path().join("volumes");
        std::fs::create_dir(&volumes).expect("mkdir");
        let mds = Arc::new(MemoryMds::over(&volumes));
        let (connections, connector) =
            (Arc::new(connections), Arc::new(MemoryConnector(mds.clone())));
        let clusters = || Clusters::new(connections.clone(), connector.clone());
        let limit = NodeInfo { volumes_max: Some(VOLUMES_MAX) };
        let nodes =
            Box::new(ListedNodes([(NODE.to_owned(), limit), ("node-2".to_owned(), limit)].into()));
        let context =
            Arc::new(controller::Context { clusters: clusters(), nodes, claims: claims.clone() });
        let rpcs = Rpcs::new(RpcMetrics::register(&mut Default::default()));
        let router = Server::builder()
            .add_service(IdentityServer::new(IdentityService::new(
                BLOCK_DRIVER,
                rpcs.clone(),
                context.clone(),
            )))
            .add_service(ControllerServer::new(ControllerService::new(
                rpcs.clone(),
                context.clone(),
            )))
            .add_service(GroupControllerServer::new(GroupControllerService::new(
                rpcs.clone(),
                context,
            )));
        let agent = Arc::new(LoopAgent {
            mds: mds.clone(),
            dir: volumes,
            attached: Mutex::default(),
            last_options: Mutex::default(),
            mounted: Mutex::default(),
        });
        let controller = serve(&dir.path().join("controller.sock"), router);
        let context = Arc::new(node::Context {
            trimmer: node::trim::Trimmer::new(Some(std::time::Duration::from_secs(3600))),
            agent: agent.clone(),
            node_id: NODE.to_owned(),
            volumes_max: VOLUMES_MAX,
        });
        let identity = |driver| {
            IdentityServer::new(IdentityService::new(driver, rpcs.clone(), context.clone()))
        };
        let router = Server::builder()
            .add_service(identity(BLOCK_DRIVER))
            .add_service(NodeServer::new(NodeService::new(rpcs.clone(), context.clone())));
        let node = serve(&dir.path().join("node.sock"), router);
        let service = files::node::NodeService::new(rpcs.clone(), context.clone());
        let router = Server::builder()
            .add_service(identity(FILE_DRIVER))
            .add_service(NodeServer::new(service));
        let file_node = NodeClient::new(serve(&dir.path().join("file-node.sock"), router));
        let file_context = Arc::new(files::controller::Context { clusters: clusters(), claims });
        let service = files::controller::ControllerService::new(rpcs.clone(), file_context);
        let router = Server::builder()
            .add_service(identity(FILE_DRIVER))
            .add_service(ControllerServer::new(service));
        let file_controller = serve(&dir.path().join("file-controller.sock"), router);
        let file_controller = ControllerClient::new(file_controller);
        let groups = GroupControllerClient::new(controller.clone());
        let (controller, node) = (ControllerClient::new(controller), NodeClient::new(node));
        Self { dir, mds, agent, controller, groups, node, file_controller, file_node, connections }
    }

    /// Makes a volume; answers its id.
    pub async fn create(&mut self, request: CreateVolumeRequest) -> String {
        let made = self.controller.create_volume(request).await.expect("made").into_inner();
        made.volume.expect("volume").volume_id
    }

    /// Publishes a volume to `NODE`.
    pub async fn publish(&mut self, id: &str, capability: &VolumeCapability) {
        let request = ControllerPublishVolumeRequest {
            volume_id: id.to_owned(),
            node_id: NODE.to_owned(),
            volume_capability: Some(capability.clone()),
            ..Default::default()
        };
        self.controller.controller_publish_volume(request).await.expect("published");
    }

    /// Removes every cluster's connection, as the deletion of their CurveClusters does.
    pub fn delete_clusters(&self) {
        self.connections.0.lock().clear();
    }

    /// A path inside the driver's directory.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

fn serve(socket: &Path, router: tonic::transport::server::Router) -> Channel {
    let listener = server::bind(socket, SocketAccess::Owner).expect("bind");
    tokio::spawn(server::serve(listener, router, std::future::pending()));
    server::unix_channel(Endpoint::from_static("http://localhost"), socket)
}

/// A request with nothing unusual in it.
pub fn create_request(name: &str, size: u64, capability: VolumeCapability) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: size as i64, limit_bytes: 0 }),
        volume_capabilities: vec![capability],
        parameters: [("cluster".to_owned(), CLUSTER.to_owned())].into(),
        ..Default::default()
    }
}

pub fn mount(fs_type: &str, mode: Mode) -> VolumeCapability {
    let mount = MountVolume { fs_type: fs_type.to_owned(), ..Default::default() };
    capability(AccessType::Mount(mount), mode)
}

pub fn block(mode: Mode) -> VolumeCapability {
    capability(AccessType::Block(BlockVolume {}), mode)
}

fn capability(access_type: AccessType, mode: Mode) -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: mode.into() });
    VolumeCapability { access_type: Some(access_type), access_mode }
}

/// Loop devices and mounts need it: a test that skipped itself would pass without having run.
pub fn require_root() {
    assert!(nix::unistd::geteuid().is_root(), "run as root: loop devices and mounts need it");
}
