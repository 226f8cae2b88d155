//! Where the stored bytes of a block are in a file system's data volume.
//!
//! Block N is chunk N. The ciphertext of a nearly full block is longer than a chunk, and its rest is
//! in the upper half of the volume, so an encrypted file system has only half the block numbers.

use std::ops::Range;

use curve_client::BlockError;
use curve_types::CHUNK_SIZE;

/// The chunk with the rest of block 0.
const OVERFLOW: u64 = 1 << 31;

/// The byte ranges of the volume that hold a range of a block's stored bytes, in order.
pub fn extents(
    block: u64,
    range: Range<u64>,
    is_encrypted: bool,
) -> Result<impl Iterator<Item = Range<u64>>, BlockError> {
    if is_encrypted && block >= OVERFLOW {
        return Err(BlockError::NoSpace);
    }
    let start = block * CHUNK_SIZE;
    let first = range.start.min(CHUNK_SIZE)..range.end.min(CHUNK_SIZE);
    let rest = range.start.saturating_sub(CHUNK_SIZE)..range.end.saturating_sub(CHUNK_SIZE);
    let placed = [(start, first), (start + OVERFLOW * CHUNK_SIZE, rest)];
    let used = placed.into_iter().filter(|(_, part)| !part.is_empty());
    Ok(used.map(|(start, part)| start + part.start..start + part.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rest_of_a_long_block_is_in_the_upper_half() {
        let of = |range| {
            let found = extents(3, range, true).expect("a low number");
            Vec::from_iter(
                found.map(|it| (it.start / CHUNK_SIZE, it.start % CHUNK_SIZE, it.count())),
            )
        };
        assert_eq!(of(4096..8192), [(3, 4096, 4096)]);
        let across = of(CHUNK_SIZE - 4096..CHUNK_SIZE + 8192);
        assert_eq!(across, [(3, CHUNK_SIZE - 4096, 4096), (OVERFLOW + 3, 0, 8192)]);
        assert_eq!(of(CHUNK_SIZE + 4096..CHUNK_SIZE + 8192), [(OVERFLOW + 3, 4096, 4096)]);
        assert!(extents(OVERFLOW, 0..1, true).is_err() && extents(OVERFLOW, 0..1, false).is_ok());
    }
}
