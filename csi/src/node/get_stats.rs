//! NodeGetVolumeStats: file system usage, or the size of a raw device.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi_proto::csi::v1::volume_usage::Unit;
use csi_proto::csi::v1::{NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, VolumeUsage};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use super::blocking;
use super::mounts::{MountError, MountTable};
use crate::error::CsiError;
use crate::handle::parse_volume_id;

/// statvfs hangs while the volume has no quorum. Kubelet retries every minute.
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn get_stats(
    request: NodeGetVolumeStatsRequest,
) -> Result<NodeGetVolumeStatsResponse, CsiError> {
    if request.volume_path.is_empty() {
        return Err(CsiError::invalid("volume_path", "is missing"));
    }
    parse_volume_id(&request.volume_id)?;
    at(PathBuf::from(request.volume_path)).await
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
