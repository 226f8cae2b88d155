//! The mark of a device whose metadata must be verified at the next open.
//!
//! Format 1 reads pages and images on demand. Without the mark, a device with a corrupt one would
//! open, fail at its next use, and never be rebuilt.

use curve_types::BLOCK_SIZE;

use crate::disk::ALIGN;
use crate::disk::aligned::AlignedBuf;
use crate::{Disk, StoreError};

/// The block after the roots. Any content but zeroes is a mark.
const OFFSET: u64 = 4 * BLOCK_SIZE;
const MARK: &[u8] = b"CURVEBAD";

pub(crate) fn is_set(disk: &dyn Disk) -> bool {
    let mut block = AlignedBuf::take(ALIGN);
    disk.read_at(&mut block, OFFSET).is_err() || block.iter().any(|byte| *byte != 0)
}

/// Durably sets or clears the mark.
pub(crate) fn set(disk: &dyn Disk, is_suspect: bool) -> Result<(), StoreError> {
    let mut block = AlignedBuf::take(ALIGN);
    block.fill(0);
    if is_suspect {
        block[..MARK.len()].copy_from_slice(MARK);
    }
    let written = disk.write_at(&block, OFFSET).and_then(|()| disk.sync());
    written.map_err(|source| StoreError::io("write the verification mark", OFFSET, source))
}
