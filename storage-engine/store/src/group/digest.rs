//! Digest of a group's tables at one log index, for comparing replicas. It reads no data blocks,
//! so it cannot tell apart blocks with equal checksums. `content_digest` replaces it at feature level 4.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crc_fast::{CrcAlgorithm, Digest};

use crate::Apply;
use crate::codec::{Put, crc32c};
use crate::map::chunk::Chunk;
use crate::map::chunk_map::{ChunkMap, PageKey};
use crate::map::images::Sweep;
use crate::map::table::TableId;

/// A point-in-time copy of a group's tables. It pins no data blocks, since a digest reads none.
pub struct CapturedTables {
    chunks: ChunkMap,
}

impl Apply<'_> {
    /// Captures the tables, at the cost of taking a view. The slower digest can then be computed on
    /// another thread.
    pub fn capture_tables(&self) -> CapturedTables {
        CapturedTables { chunks: self.space().snapshot() }
    }
}

impl CapturedTables {
    /// CRC-64/NVME over `state` and then, in order, every chunk's volume (16 bytes), index (4) and
    /// block count (4), and every block's number (2) and CRC32C (4), all little-endian. None if a
    /// block is lost, so that its checksum is unknown, or if the device fails.
    pub fn digest(&self, state: &[u8]) -> Option<u64> {
        let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
        digest.update(state);
        for (at, _) in self.chunks.pages() {
            let chunks = self.chunks.scan(at).ok()?;
            let mut sweep = Sweep::over(chunks.iter().filter_map(|(_, it)| it.table().image()));
            for (key, chunk) in &chunks {
                digest.update(&key.volume.to_bytes());
                digest.update(&key.index.0.to_le_bytes());
                digest.update(&encode_blocks(chunk, &mut sweep)?);
            }
        }
        Some(digest.finalize())
    }

    /// Like `digest`, but reads a page or table that copies share only once.
    ///
    /// The hash of a table covers its block count and blocks as above. That of a page covers each
    /// chunk's index (4) and table hash (8). The result is the wrapping sum of the hash of `state`
    /// and, for each page, the hash of its volume (16) and its own hash (8).
    pub fn digest_by_table(&self, state: &[u8]) -> Option<u64> {
        let hash = |bytes: &[u8]| crc_fast::checksum(CrcAlgorithm::Crc64Nvme, bytes);
        let in_memory: HashSet<_> =
            self.chunks.overlays().keys().map(|it| PageKey::of(*it)).collect();
        let mut sum = hash(state);
        // Only chunks with the same index share tables.
        for column in self.chunks.ordered_pages(|_| true).chunk_by(|a, b| a.number == b.number) {
            let (mut pages, mut tables) = (HashMap::new(), HashMap::new());
            for at in column {
                let address =
                    self.chunks.page(*at).filter(|_| !in_memory.contains(at)).map(Arc::as_ptr);
                let of_page = match address.and_then(|address| pages.get(&address)) {
                    Some(known) => *known,
                    None => hash(&self.encode_page(*at, &mut tables, hash)?),
                };
                pages.extend(address.map(|address| (address, of_page)));
                let named = [&at.volume.to_bytes()[..], &of_page.to_le_bytes()].concat();
                sum = sum.wrapping_add(hash(&named));
            }
        }
        Some(sum)
    }

    /// `known` has the hashes of the tables so far.
    fn encode_page(
        &self,
        at: PageKey,
        known: &mut HashMap<TableId, u64>,
        hash: impl Fn(&[u8]) -> u64,
    ) -> Option<Vec<u8>> {
        let (chunks, mut bytes) = (self.chunks.scan(at).ok()?, Vec::new());
        let tables = chunks.iter().map(|(_, chunk)| chunk.table());
        let unknown = tables.filter(|table| !known.contains_key(&table.id()));
        let mut sweep = Sweep::over(unknown.filter_map(|table| table.image()));
        for (key, chunk) in &chunks {
            let id = (!chunk.has_overlay()).then(|| chunk.table().id());
            let of_table = match id.and_then(|id| known.get(&id)) {
                Some(known) => *known,
                None => hash(&encode_blocks(chunk, &mut sweep)?),
            };
            known.extend(id.map(|id| (id, of_table)));
            bytes.put_u32(key.index.0);
            bytes.put_u64(of_table);
        }
        Some(bytes)
    }
}

fn encode_blocks(chunk: &Chunk, sweep: &mut Sweep) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4 + 6 * chunk.len());
    bytes.put_u32(chunk.len() as u32);
    for (index, crc) in chunk.with_image(sweep.load(chunk.table()).ok()?).checksums(crc32c) {
        bytes.put_u16(index);
        bytes.put_u32(crc?);
    }
    Some(bytes)
}
