//! Block devices. Unlike a file that Curve has created, a disk may hold another program's data, so
//! both of its ends are examined before it is formatted, opened or erased.

use curve_types::{BLOCK_SIZE, ByteSize, ClusterId};

use crate::codec::verify_block;
use crate::device::log_device::{self, LogDevice, inspect_log};
use crate::device::superblock::{self, COPIES, HEAD_LEN, SIZE_MAX, zero};
use crate::device::{frames, root, signature};
use crate::disk::aligned::{AlignedBuf, PooledBuf};
use crate::{DeviceState, Disk, StoreError, inspect};

/// Bytes that are examined and cleared at each end. Partition tables, RAID, LVM and ZFS all keep
/// their headers within them.
const EDGE_LEN: u64 = 1 << 20;
/// The superblocks and the roots, which identify a disk as Curve's.
const HEADERS_LEN: u64 = 4 * BLOCK_SIZE;
const HEADER_MAGICS: [&[u8; 8]; 2] = [superblock::MAGIC, log_device::MAGIC];

/// The result of `examine`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// Zeroes, or the remains of an erased or half-formatted Curve device. Call `clear` before
    /// formatting it.
    Unused,
    /// A Curve data or WAL device, perhaps damaged or of a newer format. Never to be wiped.
    Curve,
    /// Another program's data.
    Foreign { what: String },
}

/// Classifies a block device without changing it. Fails for a Curve device that another program has
/// written its signature to: repairing or erasing it could destroy that program's data.
pub fn examine(disk: &dyn Disk) -> Result<Content, StoreError> {
    if disk.len() < 2 * EDGE_LEN {
        return unusable(format!("it is only {} long", ByteSize(disk.len())));
    }
    let tail_start = tail_start(disk.len());
    let (head, tail) = (read(disk, 0, EDGE_LEN)?, read(disk, tail_start, disk.len())?);
    let at_end = signature::at_end(&tail, tail_start);
    let copies = COPIES.map(|at| &head[at as usize..][..BLOCK_SIZE as usize]);
    let any_copy = |matches: fn(&[u8], &[u8; 8]) -> bool| {
        copies.iter().any(|copy| HEADER_MAGICS.iter().any(|magic| matches(copy, magic)))
    };
    if any_copy(|copy, magic| verify_block(copy, magic).is_ok()) {
        // Elsewhere, a signature may be the content of a volume.
        let has_unused_tail =
            matches!(inspect(disk)?, DeviceState::Formatted(found) if found.size <= tail_start);
        let in_copies = signature::at_start(&head[..2 * BLOCK_SIZE as usize]);
        return match in_copies.or(at_end.filter(|_| has_unused_tail)) {
            Some(what) => unusable(format!("it is a Curve device, but also holds {what}")),
            None => Ok(Content::Curve),
        };
    }
    if let Some(what) = signature::at_start(&head).or(at_end) {
        return Ok(Content::Foreign { what: what.to_owned() });
    }
    if any_copy(|copy, magic| copy.starts_with(magic)) {
        return Ok(Content::Curve);
    }
    let first_used = |bytes: &[u8], start| Some(start + bytes.iter().position(|b| *b != 0)? as u64);
    Ok(match first_used(&head, 0).or_else(|| first_used(&tail, tail_start)) {
        Some(at) if at < 2 * BLOCK_SIZE || !has_remains(&head) => {
            Content::Foreign { what: format!("unknown data at byte {at}") }
        }
        _ => Content::Unused,
    })
}

/// Whether there is a root, or the first checkpoint of a device with a separate WAL. Formatting
/// writes them before the superblocks, and `erase` leaves them.
fn has_remains(head: &[u8]) -> bool {
    let has = |at: u64, magic: &[u8]| head[at as usize..].starts_with(magic);
    has(2 * BLOCK_SIZE, root::MAGIC)
        || has(3 * BLOCK_SIZE, root::MAGIC)
        || has(HEAD_LEN, &frames::MAGIC.to_le_bytes())
}

/// Bytes of a disk to format. The end of a block device stays zero, because udev and mdadm would
/// take a volume's partition table or RAID header there for the disk's own.
pub fn usable_len(disk: &dyn Disk) -> u64 {
    usable_part(disk, disk.len())
}

/// The same if the disk has this length.
pub(crate) fn usable_part(disk: &dyn Disk, len: u64) -> u64 {
    match disk.is_block_device() {
        true => tail_start(len).min(SIZE_MAX),
        false => len,
    }
}

/// Durably zeroes both ends of a block device that `examine` has accepted. The headers go last, so
/// that a Curve device is still recognized after a crash.
pub fn clear(disk: &dyn Disk) -> Result<(), StoreError> {
    let sync = || disk.sync().map_err(|source| StoreError::io("sync a cleared disk", 0, source));
    zero(disk, tail_start(disk.len()), disk.len())?;
    zero(disk, HEADERS_LEN, EDGE_LEN)?;
    sync()?;
    superblock::erase(disk)?;
    zero(disk, 0, HEADERS_LEN)?;
    sync()
}

/// Clears a data or WAL device of `cluster`, and refuses any other content. Succeeds for a disk
/// that is already unused, so that it can be retried.
pub fn erase_of_cluster(disk: &dyn Disk, cluster: ClusterId) -> Result<(), StoreError> {
    if !disk.is_block_device() {
        return unusable("it is a file, not a block device".to_owned());
    }
    let owner = match examine(disk)? {
        Content::Unused => cluster,
        Content::Foreign { what } => return unusable(format!("it holds {what}")),
        Content::Curve => match (inspect(disk)?, inspect_log(disk)?) {
            (DeviceState::Formatted(found), _) => found.cluster,
            (_, LogDevice::Of(label)) => label.cluster,
            (_, LogDevice::Unusable { what }) => return unusable(what),
            (_, LogDevice::Blank) => cluster,
        },
    };
    if owner != cluster {
        return unusable(format!("it belongs to cluster {owner}, not to {cluster}"));
    }
    clear(disk)
}

fn tail_start(len: u64) -> u64 {
    len.saturating_sub(EDGE_LEN) / BLOCK_SIZE * BLOCK_SIZE
}

fn read(disk: &dyn Disk, from: u64, to: u64) -> Result<PooledBuf, StoreError> {
    let mut bytes = AlignedBuf::take((to - from) as usize);
    disk.read_at(&mut bytes, from)
        .map_err(|source| StoreError::io("probe for known signatures", from, source))?;
    Ok(bytes)
}

fn unusable<T>(what: String) -> Result<T, StoreError> {
    Err(StoreError::Unusable { what })
}
