//! CRC-32C (Castagnoli), the checksum of everything sent or stored, and payloads that carry their
//! per-block checksums, so that a process computes them once for both its peers and its disk.

use std::ops::{Deref, Range};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest, checksum, checksum_combine};

use crate::BLOCK_SIZE;

const BLOCK: usize = BLOCK_SIZE as usize;

/// The checksum of the concatenation of `parts`.
pub fn crc32c(parts: &[&[u8]]) -> u32 {
    if let [whole] = parts {
        return checksum(CrcAlgorithm::Crc32Iscsi, whole) as u32;
    }
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    parts.iter().for_each(|part| digest.update(part));
    digest.finalize() as u32
}

/// Lookup tables that advance a CRC over one block of zeroes, one table per byte of the CRC. A CRC
/// is linear, so the four results combine by XOR.
static BLOCK_APPENDED: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    let after =
        |crc: u32| checksum_combine(CrcAlgorithm::Crc32Iscsi, crc.into(), 0, BLOCK_SIZE) as u32;
    // Each call takes 100,000 instructions, so only single bits are computed.
    let bits: [u32; 32] = std::array::from_fn(|bit| after(1 << bit));
    std::array::from_fn(|byte| {
        std::array::from_fn(|value| {
            let set = (0..8).filter(|bit| value >> bit & 1 == 1);
            set.fold(0, |crc, bit| crc ^ bits[8 * byte + bit])
        })
    })
});

/// Extends `crc` by one block whose checksum is `block`.
fn append_block(crc: u32, block: u32) -> u32 {
    let tables = &*BLOCK_APPENDED;
    let bytes = crc.to_le_bytes().into_iter().zip(tables);
    bytes.fold(block, |sum, (byte, table)| sum ^ table[usize::from(byte)])
}

/// The CRC32C of each whole 4 KiB block of a buffer, aligned to its end; may be unknown.
#[derive(Clone, Default, Debug)]
pub struct BlockSums(Option<Arc<[u32]>>);

impl BlockSums {
    /// Computes the block checksums and the checksum of the whole buffer in one pass.
    pub fn compute(bytes: &[u8]) -> (Self, u32) {
        let (head, blocks) = bytes.split_at(bytes.len() % BLOCK);
        let sums: Arc<[u32]> =
            blocks.as_chunks::<BLOCK>().0.iter().map(|block| crc32c(&[block])).collect();
        let whole = sums.iter().fold(crc32c(&[head]), |crc, sum| append_block(crc, *sum));
        (Self(Some(sums)), whole)
    }
}

impl From<Arc<[u32]>> for BlockSums {
    fn from(sums: Arc<[u32]>) -> Self {
        Self(Some(sums))
    }
}

/// Data to write or send, with its block checksums if known.
#[derive(Clone, Default, Debug)]
pub struct Payload {
    bytes: Bytes,
    /// If known, they cover `bytes` exactly, which then consists of whole blocks.
    sums: BlockSums,
}

impl Payload {
    /// `bytes` must be a suffix of the buffer that `sums` was computed from. The checksums are kept
    /// only if they cover it exactly.
    pub fn at_end(bytes: Bytes, sums: &BlockSums) -> Self {
        let fits = |sums: &&Arc<[u32]>| sums.len() * BLOCK == bytes.len();
        let sums = BlockSums(sums.0.as_ref().filter(fits).cloned());
        Self { bytes, sums }
    }

    /// A range of blocks. The payload must consist of whole blocks.
    pub fn blocks(&self, blocks: Range<usize>) -> Self {
        let sums = self.sums.0.as_ref().map(|sums| sums[blocks.clone()].into());
        let bytes = self.bytes.slice(blocks.start * BLOCK..blocks.end * BLOCK);
        Self { bytes, sums: BlockSums(sums) }
    }

    /// The CRC32C of one block.
    pub fn block_sum(&self, block: usize) -> u32 {
        match &self.sums.0 {
            Some(sums) => sums[block],
            None => crc32c(&[&self.bytes[block * BLOCK..][..BLOCK]]),
        }
    }

    /// The CRC32C of `head` followed by this payload.
    pub fn crc_with_prefix(&self, head: &[u8]) -> u32 {
        match &self.sums.0 {
            Some(sums) => sums.iter().fold(crc32c(&[head]), |crc, sum| append_block(crc, *sum)),
            None => crc32c(&[head, &self.bytes]),
        }
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, sums: BlockSums::default() }
    }
}

impl From<Payload> for Bytes {
    fn from(payload: Payload) -> Self {
        payload.bytes
    }
}

impl Deref for Payload {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.bytes
    }
}

/// Whether the checksums are known makes no difference.
impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Payload {}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(len: usize) -> Bytes {
        (0..len).map(|at| (at * 7 + at / 251) as u8).collect()
    }

    #[test]
    fn some_blocks_have_their_own_checksums() {
        let bytes = bytes(5 * BLOCK);
        let (sums, _) = BlockSums::compute(&bytes);
        for payload in [Payload::at_end(bytes.clone(), &sums), bytes.clone().into()] {
            let some = payload.blocks(1..3);
            assert_eq!(some[..], bytes[BLOCK..3 * BLOCK]);
            assert_eq!(some.block_sum(1), crc32c(&[&bytes[2 * BLOCK..3 * BLOCK]]));
            assert_eq!(some.crc_with_prefix(b"x"), crc32c(&[b"x", &some]));
        }
    }

    #[test]
    fn the_checksum_is_crc32c() {
        // Check value of CRC-32/ISCSI for "123456789" in the catalogue of parametrised CRCs.
        assert_eq!(crc32c(&[b"123456789"]), 0xe306_9283);
        assert_eq!(crc32c(&[b"1234", b"56789"]), 0xe306_9283);
    }

    #[test]
    fn sums_of_blocks_make_the_sum_of_the_whole() {
        for len in [0, 1, BLOCK - 1, BLOCK, 3 * BLOCK, 5 * BLOCK + 77] {
            let all = bytes(len);
            let (sums, whole) = BlockSums::compute(&all);
            assert_eq!(whole, crc32c(&[&all]), "{len} bytes");
            let payload = Payload::at_end(all.slice(len % BLOCK..), &sums);
            assert!(payload.sums.0.is_some());
            assert_eq!(
                payload.crc_with_prefix(b"head"),
                crc32c(&[b"head", &payload]),
                "{len} bytes"
            );
            for (number, block) in payload.as_chunks::<BLOCK>().0.iter().enumerate() {
                assert_eq!(payload.block_sum(number), crc32c(&[block]));
            }
        }
    }

    #[test]
    fn sums_of_other_bytes_are_not_used() {
        let all = bytes(3 * BLOCK + 10);
        let (sums, _) = BlockSums::compute(&all);
        for range in [0..all.len(), 10 + BLOCK..all.len(), 11..all.len(), all.len()..all.len()] {
            let payload = Payload::at_end(all.slice(range.clone()), &sums);
            assert!(payload.sums.0.is_none(), "{range:?}");
            assert_eq!(payload.crc_with_prefix(b"head"), crc32c(&[b"head", &payload]));
        }
    }
}
