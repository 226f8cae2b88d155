//! NodeGetVolumeStats: file system usage, or the size of a raw device, and the volume's condition
//! on this node.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_proto::csi::v1::volume_usage::Unit;
use csi_proto::csi::v1::{
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage,
};
use curve_wire::with_causes;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;

use super::mounts::{DeviceNumber, MountError, MountTable};
use super::{Context, blocking};
use crate::attachments::Attachment;
use crate::error::CsiError;
use crate::handle::{VolumeHandle, parse_volume_id};

/// statvfs hangs while the volume has no quorum. Kubelet retries every minute.
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn get_stats(
    context: &Context,
    request: NodeGetVolumeStatsRequest,
) -> Result<NodeGetVolumeStatsResponse, CsiError> {
    if request.volume_path.is_empty() {
        return Err(CsiError::invalid("volume_path", "is missing"));
    }
    let handle = parse_volume_id(&request.volume_id)?;
    let path = PathBuf::from(request.volume_path);
    let (usage, problem) = match at(path.clone()).await {
        Ok(stats) => (stats.usage, find_problem(context, handle, path).await?),
        // Kubelet only logs an error, but shows a condition as an event of the pod.
        Err(error @ (CsiError::Timeout { .. } | CsiError::Mount(MountError::Stat { .. }))) => {
            (Vec::new(), Some(with_causes(&error)))
        }
        Err(error) => return Err(error),
    };
    let abnormal = problem.is_some();
    let message = problem.unwrap_or_else(|| "the volume is attached".to_owned());
    let volume_condition = Some(VolumeCondition { abnormal, message });
    Ok(NodeGetVolumeStatsResponse { usage, volume_condition })
}

/// Why the volume at `path` does not work, as far as the agent and the kernel know.
async fn find_problem(
    context: &Context,
    handle: VolumeHandle,
    path: PathBuf,
) -> Result<Option<String>, CsiError> {
    let late = CsiError::Timeout { step: "the node's agent", seconds: TIMEOUT.as_secs() };
    let listed = tokio::time::timeout(TIMEOUT, context.attachment(handle)).await;
    Ok(Some(match listed.unwrap_or(Err(late)) {
        Err(error) => with_causes(&error),
        Ok(None) => "the node's agent does not serve the volume".to_owned(),
        Ok(Some(Attachment { fenced: true, .. })) => {
            "the attachment was fenced, so all IO fails: recreate the pod".to_owned()
        }
        Ok(Some(Attachment { waits_for_space: true, .. })) => {
            "the pool is full, so writes wait: free or add space".to_owned()
        }
        Ok(Some(attached)) => return blocking(move || kernel_problem(&path, &attached)).await,
    }))
}

fn kernel_problem(path: &Path, attached: &Attachment) -> Result<Option<String>, CsiError> {
    let table = MountTable::read()?;
    let raw = DeviceNumber::of(path)?;
    let mount = table.at(path).filter(|_| raw.is_none());
    if raw.or(mount.map(|mount| mount.device)) != DeviceNumber::of(&attached.device)? {
        return Ok(Some("the device is of a previous attachment: recreate the pod".to_owned()));
    }
    let Some(mount) = mount else { return Ok(None) };
    // After an error, the superblock becomes read-only while its mounts stay writable.
    let is_read_only = statvfs(path).is_ok_and(|stats| stats.flags().contains(FsFlags::ST_RDONLY));
    if is_read_only && !mount.read_only {
        return Ok(Some("the file system has become read-only: recreate the pod".to_owned()));
    }
    // XFS has no such counter: it shuts down, and `stat` then fails.
    let name = attached.device.file_name().unwrap_or_default();
    let errors = std::fs::read_to_string(Path::new("/sys/fs/ext4").join(name).join("errors_count"));
    let errors = errors.ok().and_then(|text| text.trim().parse::<u64>().ok());
    Ok(errors.filter(|count| *count > 0).map(|count| {
        format!("ext4 has recorded errors ({count}): it is checked when it is next staged writable")
    }))
}

/// Paths with a stat call in progress. A hung file system then blocks at most one thread, however
/// often kubelet retries.
static IN_PROGRESS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns the usage of the file system or device at `path`.
pub async fn at(path: PathBuf) -> Result<NodeGetVolumeStatsResponse, CsiError> {
    let late = || CsiError::Timeout { step: "the file system", seconds: TIMEOUT.as_secs() };
    if !IN_PROGRESS.lock().insert(path.clone()) {
        return Err(late());
    }
    let measuring = blocking(move || {
        let usage = measure(&path);
        IN_PROGRESS.lock().remove(&path);
        usage
    });
    let usage = tokio::time::timeout(TIMEOUT, measuring).await.map_err(|_| late())??;
    Ok(NodeGetVolumeStatsResponse { usage, volume_condition: None })
}

fn measure(path: &Path) -> Result<Vec<VolumeUsage>, CsiError> {
    let missing = || CsiError::Missing { what: format!("the volume at {}", path.display()) };
    let look = |source| MountError::Stat { path: path.to_owned(), source };
    let found = match std::fs::metadata(path) {
        Ok(found) => found,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(missing()),
        Err(error) => return Err(look(error).into()),
    };
    if found.file_type().is_block_device() {
        let size = File::open(path).and_then(|mut file| file.seek(SeekFrom::End(0)));
        let total = size.map_err(look)? as i64;
        return Ok(vec![VolumeUsage { total, unit: Unit::Bytes.into(), ..Default::default() }]);
    }
    if MountTable::read()?.at(path).is_none() {
        return Err(missing());
    }
    let stats = statvfs(path).map_err(|errno| look(errno.into()))?;
    let unit = stats.fragment_size();
    let usage = |kind: Unit, unit: u64, total: u64, free: u64, available: u64| VolumeUsage {
        available: available.saturating_mul(unit) as i64,
        total: total.saturating_mul(unit) as i64,
        used: total.saturating_sub(free).saturating_mul(unit) as i64,
        unit: kind.into(),
    };
    let bytes =
        usage(Unit::Bytes, unit, stats.blocks(), stats.blocks_free(), stats.blocks_available());
    let inodes = usage(Unit::Inodes, 1, stats.files(), stats.files_free(), stats.files_available());
    // Not every file system counts inodes.
    Ok(std::iter::once(bytes).chain((inodes.total > 0).then_some(inodes)).collect())
}
