//! The kinds of storage that a pod can have, and their validation. Pure.

use std::collections::BTreeSet;

use curve_types::{ByteSize, log_device_size_min};

use super::{Invalid, ValidatedSet, VolumeKind, invalid, validate_size};
use crate::crd::{HostDevice, Storage, VolumeMode};

/// Smallest device; below this a WAL ring, two checkpoints and data do not fit.
const DEVICE_SIZE_MIN: ByteSize = ByteSize(512 << 20);
/// A claim's file system has overhead (about 7 % for ext4, including reserved blocks).
const CLAIM_USABLE_PERCENT: u64 = 90;
/// Device sizes are rounded down to whole chunks.
const DEVICE_SIZE_STEP: u64 = curve_types::CHUNK_SIZE;
/// Kubernetes requires a size on the volume and claim of a host device. Only the server knows the
/// real one.
const HOST_DEVICE_NOMINAL_SIZE: ByteSize = ByteSize(1 << 30);
/// Where the MDS and the metaservers store their data by default if chunkservers use host devices.
const HOST_PATH_DEFAULT: &str = "/var/lib/curve";

/// Where the pods of a set keep their data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValidatedStorage {
    HostPath {
        path: String,
        size: ByteSize,
    },
    /// By ordinal.
    HostDevices(Vec<HostDevice>),
    Claim {
        class: Option<String>,
        size: ByteSize,
    },
    BlockClaim {
        class: Option<String>,
        size: ByteSize,
    },
}

impl ValidatedStorage {
    /// Whether the operator creates the PersistentVolumes.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::HostPath { .. } | Self::HostDevices(_))
    }

    /// Whether the pod gets a block device instead of a directory.
    pub fn is_raw(&self) -> bool {
        matches!(self, Self::HostDevices(_) | Self::BlockClaim { .. })
    }

    /// The `storageClassName` of the claim. An empty one binds it to an existing volume: the one
    /// whose `claimRef` names it.
    pub fn class(&self) -> Option<&str> {
        match self {
            Self::HostPath { .. } | Self::HostDevices(_) => Some(""),
            Self::Claim { class, .. } | Self::BlockClaim { class, .. } => class.as_deref(),
        }
    }

    /// The `volumeMode` of volume and claim.
    pub fn volume_mode(&self) -> VolumeMode {
        if self.is_raw() { VolumeMode::Block } else { VolumeMode::Filesystem }
    }

    /// Bytes of the volume.
    pub fn size(&self) -> ByteSize {
        match self {
            Self::HostPath { size, .. }
            | Self::Claim { size, .. }
            | Self::BlockClaim { size, .. } => *size,
            Self::HostDevices(_) => HOST_DEVICE_NOMINAL_SIZE,
        }
    }

    /// Does nothing for host devices, which are used whole.
    pub fn set_size(&mut self, new: ByteSize) {
        if let Self::HostPath { size, .. }
        | Self::Claim { size, .. }
        | Self::BlockClaim { size, .. } = self
        {
            *size = new;
        }
    }

    /// A directory of `size` on the most similar kind of storage.
    pub(super) fn directory_of_size(&self, size: ByteSize) -> Self {
        match self {
            Self::HostPath { path, .. } => Self::HostPath { path: path.clone(), size },
            Self::HostDevices(_) => Self::HostPath { path: HOST_PATH_DEFAULT.into(), size },
            Self::Claim { class, .. } | Self::BlockClaim { class, .. } => {
                Self::Claim { class: class.clone(), size }
            }
        }
    }

    /// Bytes of the device that fits into the volume.
    pub fn device_size(&self) -> ByteSize {
        let usable = match self {
            Self::Claim { size, .. } => size.0 / 100 * CLAIM_USABLE_PERCENT,
            _ => self.size().0,
        };
        ByteSize(usable / DEVICE_SIZE_STEP * DEVICE_SIZE_STEP)
    }
}

pub(super) fn validate_log(
    log: &Storage,
    device: &ValidatedStorage,
    field: &str,
) -> Result<ValidatedStorage, Invalid> {
    use ValidatedStorage::{HostDevices, HostPath};
    let log = validate_storage(log, field)?;
    let least = log_device_size_min(device.device_size());
    if log.device_size() < least {
        let problem =
            format!("{} is less than the {least} that this device size needs", log.size());
        return invalid(field, problem);
    }
    match (&log, device) {
        (HostPath { path, .. }, HostPath { path: of_device, .. }) => match path == of_device {
            false => Ok(log),
            true => invalid(&format!("{field}.hostPath"), format!("{path} is also the device's")),
        },
        (HostDevices(logs), HostDevices(devices)) => {
            let [logs, devices] =
                [logs, devices].map(|all| all.iter().map(|one| &one.node).collect::<Vec<_>>());
            if logs == devices {
                return Ok(log);
            }
            let problem =
                format!("has the nodes {logs:?}, but must have the device's: {devices:?}");
            invalid(&format!("{field}.hostDevices"), problem)
        }
        _ if !log.is_local() && !device.is_local() => Ok(log),
        _ => invalid(field, "must be of the same kind as device".into()),
    }
}

/// The storage of an MDS or a metaserver, which keeps several files.
pub(super) fn validate_directory(
    storage: &Storage,
    field: &str,
) -> Result<ValidatedStorage, Invalid> {
    let storage = validate_storage(storage, field)?;
    if storage.is_raw() {
        return invalid(field, "is a raw disk: use hostPath, or volumeMode Filesystem".into());
    }
    Ok(storage)
}

pub(super) fn validate_storage(
    storage: &Storage,
    field: &str,
) -> Result<ValidatedStorage, Invalid> {
    let Storage { host_path, size, host_devices, volume_claim_template } = storage;
    let validated = match (host_path, size, host_devices, volume_claim_template) {
        (Some(path), Some(size), None, None) => {
            validate_host_path(path, &format!("{field}.hostPath"))?;
            let size = validate_size(&format!("{field}.size"), size)?;
            ValidatedStorage::HostPath { path: path.clone(), size }
        }
        (None, None, Some(devices), None) => {
            for (index, device) in devices.iter().enumerate() {
                validate_device_path(&device.path, &format!("{field}.hostDevices[{index}].path"))?;
            }
            ValidatedStorage::HostDevices(devices.clone())
        }
        (None, None, None, Some(template)) => {
            let class = template.storage_class_name.clone();
            let size = validate_size(&format!("{field}.volumeClaimTemplate.size"), &template.size)?;
            match template.volume_mode {
                Some(VolumeMode::Block) => ValidatedStorage::BlockClaim { class, size },
                Some(VolumeMode::Filesystem) | None => ValidatedStorage::Claim { class, size },
            }
        }
        _ => {
            let problem = "needs hostPath with size, hostDevices, or volumeClaimTemplate";
            return invalid(field, problem.into());
        }
    };
    if validated.device_size() < DEVICE_SIZE_MIN {
        let problem = format!("{} leaves less than {DEVICE_SIZE_MIN} usable", validated.size());
        return invalid(field, problem);
    }
    Ok(validated)
}

/// Requires one host device per chunkserver, and no device twice.
pub(super) fn validate_host_devices(node_sets: &[ValidatedSet]) -> Result<(), Invalid> {
    let mut seen = BTreeSet::new();
    for (index, set) in node_sets.iter().enumerate() {
        for (kind, storage) in set.stores() {
            let ValidatedStorage::HostDevices(devices) = storage else { continue };
            let store = if kind == VolumeKind::Log { "logDevice" } else { "device" };
            let field = format!("spec.nodeSets[{index}].{store}.hostDevices");
            if devices.len() != set.count as usize {
                let problem = format!("has {} entries, but count is {}", devices.len(), set.count);
                return invalid(&field, problem);
            }
            if let Some(twice) = devices.iter().find(|one| !seen.insert((&one.node, &one.path))) {
                return invalid(&field, format!("{} on {} is used twice", twice.path, twice.node));
            }
        }
    }
    Ok(())
}

/// Refuses kernel names such as `/dev/sdb`, which may name another disk after a reboot.
fn validate_device_path(path: &str, field: &str) -> Result<(), Invalid> {
    validate_host_path(path, field)?;
    if path.strip_prefix("/dev/").is_some_and(|name| name.contains('/')) {
        return Ok(());
    }
    let problem = format!(
        "{path:?} may name another disk after a reboot: use a link in a subdirectory of /dev, such \
         as /dev/disk/by-id or /dev/mapper"
    );
    invalid(field, problem)
}

/// `Destroy` erases data under this path, so it must not contain relative components.
fn validate_host_path(path: &str, field: &str) -> Result<(), Invalid> {
    let mut parts = path.split('/');
    let absolute = parts.next() == Some("");
    let plain = parts.clone().count() > 0
        && parts.all(|part| !part.is_empty() && part != "." && part != "..");
    if absolute && plain {
        return Ok(());
    }
    invalid(field, format!("{path:?} is not an absolute path without \".\", \"..\" and \"//\""))
}
