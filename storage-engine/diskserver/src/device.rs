//! Device registration and opening. A device is formatted only if it is blank and the MDS has
//! granted it an identity, and is opened only in its own cluster. A device that has a corrupt WAL
//! or corrupt tables, or was reverted to an older copy, is wiped and gets a new identity, once the
//! MDS confirms that its data is not needed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::feature_level::{Feature, check_cluster_level};
use curve_api::proto::{Build, RegisterRequest, RegisterResponse};
use curve_client::{MdsClient, MdsError, MdsErrorKind};
use curve_raft::in_thread;
use curve_store::raw::{self, Content};
use curve_store::{
    DeviceState, Disk, FileDisk, FormatOptions, Growth, RecoveredGroup, Store, StoreError,
    StoreOptions, Superblock, check_blank_log, check_format, check_log, check_log_size, erase,
    erase_with_log, format, format_with_log, inspect, simulate::open_or_create, with_log,
};
use curve_types::{ByteSize, ClusterId, CopysetId, DeviceId};
use curve_wire::auth::{Key, SharedKey};
use curve_wire::encryption::Encryption;
use curve_wire::pki::Role;
use thiserror::Error;

use crate::DiskServerOptions;
use crate::mds_copy::{MdsCopyStore, durable, register_with_copy};

/// Retry interval while no MDS is reachable; it may be starting at the same time.
const REGISTER_RETRY: Duration = Duration::from_secs(1);
/// Retry interval for asking the MDS whether a device may be wiped. Longer, because other
/// replicas may have to be rebuilt first.
const WIPE_RETRY: Duration = Duration::from_secs(5);

/// Why a device cannot be served.
#[derive(Debug, Error)]
pub enum DeviceError {
    #[error("open device {path}")]
    Open { path: PathBuf, source: std::io::Error },
    #[error(
        "device {path} holds {what}; accepted are a new or zeroed file of at least 64 MiB, or a \
         device that this cluster formatted"
    )]
    Foreign { path: PathBuf, what: String },
    #[error(
        "disk {path} holds {what}; to destroy that data and use the disk, pass \
         --wipe-foreign-signatures or enable wiping in the CurveCluster's node set"
    )]
    ForeignDisk { path: PathBuf, what: String },
    #[error("device {path} does not exist or is empty; to create a file, pass --device-size")]
    NoSize { path: PathBuf },
    #[error(
        "device {path} is a Curve device but cannot be used: {what}; to discard it, overwrite it \
         with zeroes: it then joins as a new device and is rebuilt from the other replicas"
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "the log {path} cannot be used; a device and its log belong together: to discard them, \
         overwrite both with zeroes"
    )]
    Log { path: PathBuf, source: StoreError },
    #[error("the MDS refused to register device {path} ({device} of cluster {cluster})")]
    Refused { path: PathBuf, device: DeviceId, cluster: ClusterId, source: MdsError },
    #[error("the MDS did not assign an ID to the blank device {path}")]
    NotGranted { path: PathBuf, source: MdsError },
    #[error("{0}")]
    OldCluster(String),
    #[error("the MDS answered the registration with a malformed {field}")]
    Answer { field: &'static str },
    #[error("device {path}")]
    Store { path: PathBuf, source: StoreError },
}

/// An open device and the groups recovered from it.
pub struct OpenDevice {
    pub device: DeviceId,
    /// Shared key that authenticates connections between devices.
    pub peer_key: SharedKey,
    /// That of the cluster, at the registration.
    pub feature_level: u32,
    /// Starts in the mode that the MDS named at the registration.
    pub encryption: Encryption,
    pub store: Store,
    pub recovered: Vec<RecoveredGroup>,
    /// Copysets whose replicas here were discarded by a forced recovery, but may still be needed.
    pub suspended: BTreeSet<CopysetId>,
}

/// The data device and the optional separate WAL device.
#[derive(Clone)]
pub(crate) struct Disks {
    pub data: Arc<dyn Disk>,
    pub log: Option<Arc<dyn Disk>>,
}

impl Disks {
    /// The disk that a store opens.
    pub fn joined(self) -> Result<Arc<dyn Disk>, StoreError> {
        match self.log {
            Some(log) => with_log(self.data, log),
            None => Ok(self.data),
        }
    }
}

/// Creates the device file if necessary, registers it with the MDS, and opens it.
pub(crate) async fn open(
    options: &DiskServerOptions,
    mds: &MdsClient,
) -> Result<(OpenDevice, MdsCopyStore, Growth), DeviceError> {
    let owned = options.clone();
    let (disks, found) = in_thread(move || find(&owned)).await?;
    let size = raw::usable_len(&*disks.data);
    if let Some(Superblock { device, cluster, .. }) = found {
        let mut known = KnownBatch::default();
        loop {
            let mut admitted = register_again(options, mds, device, cluster, disks.clone()).await?;
            known = known.then(admitted.known);
            admitted.known = known;
            let damage = match open_admitted(options, mds, disks.clone(), admitted, false).await {
                Err(DeviceError::Store {
                    source: damage @ (StoreError::Corrupt { .. } | StoreError::Reverted { .. }),
                    ..
                }) => damage,
                opened => return opened,
            };
            if await_release(&options.device, mds, (device, cluster), &damage, known).await {
                break;
            }
        }
        let (path, damaged) = (options.device.clone(), disks.clone());
        let wiped = in_thread(move || make_blank(&damaged)).await;
        wiped.map_err(|source| DeviceError::Store { path, source })?;
    }
    let admitted = register_blank(options, mds, size).await?;
    open_admitted(options, mds, disks, admitted, true).await
}

/// Opens and inspects the device without formatting it. The superblock is `None` if it is blank.
/// Block devices that are to be formatted are cleared, but only after both have passed every check.
fn find(options: &DiskServerOptions) -> Result<(Disks, Option<Superblock>), DeviceError> {
    let path = &options.device;
    let store_error = |source| DeviceError::Store { path: path.clone(), source };
    let data = open_disk(path, options.device_size)?;
    let clears_data = needs_clearing(&*data, path, options.wipe_foreign_signatures)?;
    let found = if clears_data { None } else { read_superblock(&*data, path)? };
    let size = raw::usable_len(&*data);
    // Check before registering, or every failed start would consume a new identity.
    if found.is_none() {
        check_format(&*data, size, &options.name).map_err(store_error)?;
    }
    let mut log = None;
    if let Some((path, log_size)) = &options.log_device {
        let disk = open_disk(path, Some(*log_size))?;
        let checked = match &found {
            Some(found) => check_log(&*disk, found).and_then(|()| match disk.is_block_device() {
                true => raw::examine(&*disk).map(drop),
                false => Ok(()),
            }),
            None if needs_clearing(&*disk, path, options.wipe_foreign_signatures)? => {
                check_log_size(&*disk, size).and_then(|()| raw::clear(&*disk))
            }
            None => check_blank_log(&*disk, size),
        };
        checked.map_err(|source| match source {
            // `DeviceError::Log` would wrongly advise overwriting the device.
            StoreError::NewerFormat { .. } => DeviceError::Store { path: path.clone(), source },
            _ => DeviceError::Log { path: path.clone(), source },
        })?;
        log = Some(disk);
    }
    if clears_data {
        raw::clear(&*data).map_err(store_error)?;
    }
    Ok((Disks { data, log }, found))
}

/// Without a size, the device must exist.
fn open_disk(path: &Path, size: Option<ByteSize>) -> Result<Arc<dyn Disk>, DeviceError> {
    let path = path.to_owned();
    let opened = match size {
        Some(size) => open_or_create(&path, size.0),
        None => match FileDisk::open(&path) {
            Ok(disk) if !disk.is_empty() => Ok(Arc::new(disk) as Arc<dyn Disk>),
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => return Err(DeviceError::NoSize { path }),
        },
    };
    opened.map_err(|source| DeviceError::Open { path, source })
}

/// Whether this is a block device without Curve's headers. Refuses foreign data unless `may_wipe`.
fn needs_clearing(disk: &dyn Disk, path: &Path, may_wipe: bool) -> Result<bool, DeviceError> {
    if !disk.is_block_device() {
        return Ok(false);
    }
    let path = path.to_owned();
    match raw::examine(disk) {
        Ok(Content::Curve) => Ok(false),
        Ok(Content::Unused) => Ok(true),
        Ok(Content::Foreign { what }) if may_wipe => {
            tracing::warn!(path = %path.display(), what, "wiping a disk with foreign data");
            Ok(true)
        }
        Ok(Content::Foreign { what }) => Err(DeviceError::ForeignDisk { path, what }),
        Err(source) => Err(DeviceError::Store { path, source }),
    }
}

/// Erases the headers of a block device that holds data or a WAL of `cluster`.
pub fn erase_device(path: &Path, cluster: ClusterId) -> Result<(), DeviceError> {
    let path = path.to_owned();
    match FileDisk::open(&path) {
        Ok(disk) => raw::erase_of_cluster(&disk, cluster)
            .map_err(|source| DeviceError::Store { path, source }),
        Err(source) => Err(DeviceError::Open { path, source }),
    }
}

/// Opens the store, after formatting the device if it is blank, and growing it if it is small.
async fn open_admitted(
    options: &DiskServerOptions,
    mds: &MdsClient,
    Disks { data, log }: Disks,
    admitted: Admitted,
    is_blank: bool,
) -> Result<(OpenDevice, MdsCopyStore, Growth), DeviceError> {
    let Admitted { device, cluster, peer_key, feature_level, encryption_mode, .. } = admitted;
    let encryption = Encryption::new(mds.certificates().clone(), Role::Chunkserver);
    encryption.set_mode(encryption_mode);
    let (name, path) = (options.name.clone(), options.device.clone());
    let shown = path.display();
    let store_error = |source| DeviceError::Store { path: path.clone(), source };
    if is_blank {
        tracing::info!(path = %shown, %device, %cluster, "formatting a blank device");
    }
    let store_options = StoreOptions { known_batch: admitted.known.batch, ..options.store.clone() };
    let sized_data = (data.clone(), options.device_size.unwrap_or(ByteSize(0)));
    let sized_log = log.clone().zip(options.log_device.as_ref().map(|(_, size)| *size));
    let opened = in_thread(move || {
        let format_options = FormatOptions { cluster, device, name, size: raw::usable_len(&*data) };
        match (&log, is_blank) {
            (None, true) => drop(format(&*data, &format_options)?),
            (Some(log), true) => drop(format_with_log(data.clone(), log.clone(), &format_options)?),
            (_, false) => {}
        }
        let may_grow = Feature::DeviceGrowth.is_enabled_at(feature_level);
        let growth = Growth::run(sized_data, sized_log, may_grow)?;
        Ok((Store::open(Disks { data, log }.joined()?, store_options)?, growth))
    });
    let ((store, mut recovered), growth) = opened.await.map_err(store_error)?;
    // Only now are these known to be Curve's files.
    let log_path = options.log_device.iter().map(|(path, _)| path);
    log_path.chain([&path]).for_each(|path| curve_wire::private::close(path));
    let copy = MdsCopyStore::open(&store, &mut recovered).map_err(store_error)?;
    for group in recovered.extract_if(.., |it| admitted.droppable.contains(&it.group.id())) {
        let copyset = group.group.id();
        tracing::warn!(%copyset, "deleting a stale replica: its copyset was recovered without it");
        remove_replica(&store, copyset).await.map_err(store_error)?;
    }
    let suspended = admitted.discarded;
    for copyset in recovered.iter().map(|it| it.group.id()).filter(|it| suspended.contains(it)) {
        tracing::warn!(%copyset, "suspending a replica that a forced recovery has discarded");
    }
    tracing::info!(path = %shown, %device, copysets = recovered.len(), "opened the device");
    let peer_key = peer_key.into();
    Ok((
        OpenDevice { device, peer_key, feature_level, encryption, store, recovered, suspended },
        copy,
        growth,
    ))
}

/// Waits until the MDS allows wiping a corrupt or reverted device. Returns false if a reverted one
/// must register again: a restore of the MDS needs its copy of the state, and then accepts it.
async fn await_release(
    path: &Path,
    mds: &MdsClient,
    (device, cluster): (DeviceId, ClusterId),
    damage: &StoreError,
    known: KnownBatch,
) -> bool {
    let shown = path.display();
    let is_reverted = matches!(damage, StoreError::Reverted { .. });
    let state = if is_reverted { "reverted" } else { "corrupt" };
    tracing::error!(path = %shown, %device, %damage, "the device is {state}");
    let reverted_at = is_reverted.then_some(known.restorations);
    while let Err(error) = mds.give_up_device(device, cluster, reverted_at).await {
        tracing::error!(
            path = %shown, %device, %error,
            "the MDS has not allowed wiping the {state} device; retrying"
        );
        tokio::time::sleep(WIPE_RETRY).await;
        if is_reverted && error.kind != MdsErrorKind::FailedPrecondition {
            return false;
        }
    }
    tracing::error!(
        path = %shown, %device,
        "wiping the {state} device; it rejoins as a new device and is rebuilt from other replicas"
    );
    true
}

/// Also clears the end of a block device. Version 0.1.0 stored volume data there, which would count
/// as another program's signature once the new format leaves it out.
fn make_blank(Disks { data, log }: &Disks) -> Result<(), StoreError> {
    match log {
        None => erase(&**data)?,
        Some(log) => erase_with_log(&**data, &**log)?,
    }
    if data.is_block_device() { raw::clear(&**data) } else { Ok(()) }
}

/// Reads the superblock; `None` if the device is blank.
fn read_superblock(disk: &dyn Disk, path: &Path) -> Result<Option<Superblock>, DeviceError> {
    let state =
        inspect(disk).map_err(|source| DeviceError::Store { path: path.to_owned(), source })?;
    match state {
        DeviceState::Blank => Ok(None),
        DeviceState::Formatted(found) => Ok(Some(found)),
        DeviceState::Foreign { what } => Err(DeviceError::Foreign { path: path.to_owned(), what }),
        DeviceState::Damaged { what } => Err(DeviceError::Damaged { path: path.to_owned(), what }),
    }
}

/// Removes a replica from the store and waits until the removal is durable.
async fn remove_replica(store: &Store, copyset: CopysetId) -> Result<(), StoreError> {
    durable(|done| store.remove_group(copyset, done)).await
}

struct Admitted {
    device: DeviceId,
    cluster: ClusterId,
    peer_key: Key,
    feature_level: u32,
    encryption_mode: i32,
    /// See `RegisterResponse`.
    discarded: BTreeSet<CopysetId>,
    droppable: BTreeSet<CopysetId>,
    known: KnownBatch,
}

/// The WAL batch that the device must have, according to the MDS. See `RegisterResponse`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct KnownBatch {
    batch: u64,
    restorations: u32,
}

impl KnownBatch {
    /// Combines two replies. A new MDS leader may know less, but only a restore lowers the batch.
    fn then(self, later: Self) -> Self {
        match self.restorations == later.restorations {
            true => Self { batch: self.batch.max(later.batch), ..later },
            false => later,
        }
    }
}

pub(crate) fn request(options: &DiskServerOptions, size: u64) -> RegisterRequest {
    RegisterRequest {
        name: options.name.clone(),
        host: options.host.clone(),
        zone: options.current_zone(),
        device_class: options.device_class.clone(),
        size,
        device_id: Bytes::new(),
        cluster_id: Bytes::new(),
        address: options.advertise.clone(),
        // Retries reuse this id, so the MDS grants them the same identity.
        request_id: Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes()),
        copy: None,
        build: Some(Build::own()),
    }
}

async fn register_blank(
    options: &DiskServerOptions,
    mds: &MdsClient,
    size: u64,
) -> Result<Admitted, DeviceError> {
    let answer = register(mds, request(options, size))
        .await
        .map_err(|source| DeviceError::NotGranted { path: options.device.clone(), source })?;
    let admitted = admitted(answer)?;
    if admitted.device.is_nil() || admitted.cluster.is_nil() {
        return Err(DeviceError::Answer { field: "device_id or cluster_id (nil)" });
    }
    Ok(admitted)
}

async fn register_again(
    options: &DiskServerOptions,
    mds: &MdsClient,
    device: DeviceId,
    cluster: ClusterId,
    disks: Disks,
) -> Result<Admitted, DeviceError> {
    let request = RegisterRequest {
        device_id: Bytes::copy_from_slice(&device.to_bytes()),
        cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
        ..request(options, raw::usable_len(&*disks.data))
    };
    let answer = register_with_copy(mds, request, disks).await.map_err(|source| {
        DeviceError::Refused { path: options.device.clone(), device, cluster, source }
    })?;
    let admitted = admitted(answer)?;
    if (admitted.device, admitted.cluster) != (device, cluster) {
        // The MDS itself rejects a foreign device; never open one under another identity.
        return Err(DeviceError::Answer { field: "device_id or cluster_id (not the device's)" });
    }
    Ok(admitted)
}

/// Retries until an MDS is reachable.
pub(crate) async fn register(
    mds: &MdsClient,
    request: RegisterRequest,
) -> Result<RegisterResponse, MdsError> {
    loop {
        match mds.register(request.clone()).await {
            Err(error) if error.kind == MdsErrorKind::Unavailable => {
                tracing::warn!(%error, "cannot reach an MDS to register the device; retrying");
                tokio::time::sleep(REGISTER_RETRY).await;
            }
            answer => return answer,
        }
    }
}

/// Precedes every write to a device, so the previous version can still open a refused one.
fn admitted(answer: RegisterResponse) -> Result<Admitted, DeviceError> {
    check_cluster_level(answer.feature_level).map_err(DeviceError::OldCluster)?;
    let id = |raw: &[u8], field| raw.try_into().map_err(|_| DeviceError::Answer { field });
    let key = answer.peer_key[..].try_into();
    Ok(Admitted {
        device: DeviceId::from_bytes(id(&answer.device_id, "device_id")?),
        cluster: ClusterId::from_bytes(id(&answer.cluster_id, "cluster_id")?),
        peer_key: Key(key.map_err(|_| DeviceError::Answer { field: "peer_key" })?),
        feature_level: answer.feature_level,
        encryption_mode: answer.encryption,
        discarded: answer.discarded.into_iter().map(CopysetId).collect(),
        droppable: answer.droppable.into_iter().map(CopysetId).collect(),
        known: KnownBatch { batch: answer.known_wal_batch, restorations: answer.restorations },
    })
}

#[cfg(test)]
mod tests;
