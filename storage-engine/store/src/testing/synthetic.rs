//! Builds large devices without writing their data, for scalability tests and benchmarks. The
//! blocks have the checksum of zeroes, which is what a sparse file returns for them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, CopysetId, VolumeId};

use crate::codec::crc32c;
use crate::map::alloc::BlockOwner;
use crate::map::table::{BlockAddr, TableBlock, Written};
use crate::{Apply, Disk, Store, StoreError, StoreOptions};

/// Coprime to the number of blocks, so that its multiples visit each block, never two in sequence.
const STRIDE: u64 = 15_485_863;

static ZEROES_CRC: LazyLock<u32> = LazyLock::new(|| crc32c(&[0; BLOCK_SIZE as usize]));

/// The volume that `fill` gives to a copyset.
pub fn volume_of(copyset: CopysetId) -> VolumeId {
    VolumeId::from_bytes([copyset.0 as u8; 16])
}

fn adopt(
    apply: &Apply<'_>,
    key: ChunkKey,
    indexes: impl Iterator<Item = u16>,
    blocks: Vec<u32>,
) -> Result<(), StoreError> {
    let written = Written::at(apply.entry());
    apply.space().reclaim.note_fresh(blocks.iter().copied());
    apply.space().edit(key, apply.entry(), |chunk| {
        for (index, block) in indexes.zip(blocks) {
            chunk.adopt(index, TableBlock { addr: BlockAddr { block, crc: *ZEROES_CRC }, written });
        }
    })
}

/// Changes a chunk as one write of these blocks would, but without the log and the data.
pub fn write(apply: &Apply<'_>, key: ChunkKey, indexes: &[u16]) -> Result<(), StoreError> {
    let (mut alloc, mut blocks) = (apply.space().data.alloc.lock(), Vec::new());
    while blocks.len() < indexes.len() {
        let run = alloc.take_run((indexes.len() - blocks.len()) as u32, BlockOwner::Table);
        let (start, len) = run.ok_or(StoreError::NoSpace { what: "no block is free".into() })?;
        blocks.extend(start..start + len);
    }
    drop(alloc);
    adopt(apply, key, indexes.iter().copied(), blocks)
}

/// Gives every group of a closed store the first `chunks` chunks of a volume of its own, each with
/// its first `blocks_each` blocks allocated and scattered. No block may be in use. The device has
/// format 1 afterwards.
pub fn fill(disk: Arc<dyn Disk>, chunks: u32, blocks_each: u16) -> Result<(), StoreError> {
    // Background work would take blocks that are claimed below.
    let quiet =
        StoreOptions { prezero: false, defragment_after: Duration::MAX, ..StoreOptions::default() };
    let (store, groups) = Store::open(disk, quiet)?;
    let checkpoint = || store.core().await_done(|done| store.checkpoint(done));
    store.allow_pages();
    checkpoint()?;
    let total = groups.len() as u64 * u64::from(chunks) * u64::from(blocks_each);
    let mut scattered = (0..total).map(|nth| (nth * STRIDE % total) as u32);
    for (found, index) in groups.iter().flat_map(|it| (0..chunks).map(move |index| (it, index))) {
        let key = ChunkKey { volume: volume_of(found.group.id()), index: ChunkIndex(index) };
        let apply = found.group.begin_apply(1)?;
        let blocks: Vec<u32> = scattered.by_ref().take(blocks_each.into()).collect();
        let mut alloc = store.core().data.alloc.lock();
        assert!(blocks.iter().all(|block| alloc.claim_free(*block, BlockOwner::Table)));
        drop(alloc);
        adopt(&apply, key, 0..blocks_each, blocks)?;
    }
    checkpoint()
}
