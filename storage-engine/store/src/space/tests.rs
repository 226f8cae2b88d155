//! When a space frees superseded blocks.

use curve_types::{ChunkIndex, VolumeId};

use super::*;
use crate::SimDisk;
use crate::device::health::Device;
use crate::device::superblock::Layout;
use crate::map::alloc::Allocator;
use crate::map::budget::Budget;
use crate::map::chunk_map::PageStore;

const BLOCKS: u32 = 8;

fn space() -> Arc<Space> {
    let device = Arc::new(Device::new(Arc::new(SimDisk::new(1 << 20))));
    let pages = PageStore::new(device, &Layout::for_test(BLOCKS.into()), 1 << 20);
    let data = DataArea::new(pages.clone(), 0, Allocator::new(BLOCKS), Budget::new(1 << 20));
    Space::new(Arc::new(data), ChunkMap::new(&pages), Arc::default())
}

impl Space {
    fn release(&self, checkpoint: u64) -> u64 {
        self.reclaim.release(&self.data, checkpoint, None)
    }
}

/// Writes one block and flushes it as the flusher would.
fn write_flushed(space: &Arc<Space>, key: ChunkKey, byte: u8) {
    space.write(1, key, 0, Bytes::from(vec![byte; BLOCK as usize])).expect("write");
    flush(space, space.dirty_blocks());
}

fn flush(space: &Arc<Space>, dirty: Vec<DirtyBlock>) {
    let bytes: Vec<Bytes> = dirty.iter().map(|dirty| dirty.block.bytes.clone()).collect();
    let mut locations = Vec::new();
    space.data.write(&bytes, |_, addr| locations.push(addr)).expect("room");
    space.data.pages.ledger.with(|ledger| ledger.hold(locations.iter().map(|addr| addr.block)));
    let placed: Vec<_> = dirty.into_iter().zip(locations).collect();
    space.flushed(&placed).expect("no disk error");
}

#[test]
fn a_copy_made_during_a_flush_shares_the_flushed_blocks() {
    let space = space();
    let [volume, copy] = [1, 2].map(|id| VolumeId::from_bytes([id; 16]));
    let key = ChunkKey { volume, index: ChunkIndex(0) };
    space.write(1, key, 0, Bytes::from(vec![1; BLOCK as usize])).expect("write");
    let dirty = space.dirty_blocks();
    space.copy_volume(2, volume, copy, CopyKind::Snapshot);
    flush(&space, dirty);
    assert!(space.dirty_blocks().is_empty());
    assert!(space.changes(key, Some(copy)).expect("read").expect("in use").is_empty());
    assert_eq!(space.data.used_blocks(), 1);
}

#[test]
fn a_discard_of_holes_is_a_change_that_leaves_the_table_shared() {
    let space = space();
    let [volume, copy] = [1, 2].map(|id| VolumeId::from_bytes([id; 16]));
    let key = ChunkKey { volume, index: ChunkIndex(0) };
    write_flushed(&space, key, 1);
    space.copy_volume(2, volume, copy, CopyKind::Snapshot);
    space.discard(3, key, BLOCK, 8 * BLOCK).expect("discard");
    let chunk = |volume| space.chunk(ChunkKey { volume, ..key }).expect("read").expect("exists");
    assert!(chunk(volume).has_table_of(&chunk(copy)));
    assert_eq!([chunk(volume).changed(), chunk(copy).changed()], [3, 2]);
}

/// A block superseded during a checkpoint is still in that checkpoint's tables. If it were reused
/// before the next checkpoint is durable, recovery would read the wrong data.
#[test]
fn a_block_is_reused_only_after_no_checkpoint_and_no_pin_refers_to_it() {
    let space = space();
    let key = ChunkKey { volume: VolumeId::from_bytes([1; 16]), index: ChunkIndex(0) };
    let free = || space.data.free_blocks();
    write_flushed(&space, key, 1);
    let first = space.data.pin_tick();
    write_flushed(&space, key, 2);
    assert_eq!(space.release(first), 0);
    assert_eq!(free(), u64::from(BLOCKS) - 2, "the first checkpoint shows the old block");

    let reader = space.pin();
    write_flushed(&space, key, 3);
    let second = space.data.pin_tick();
    assert_eq!(space.release(second), 1, "the reader alone holds one back");
    assert_eq!(free(), u64::from(BLOCKS) - 2, "one is released, one is the reader's");
    drop(reader);
    assert_eq!(space.release(second), 0);
    assert_eq!(free(), u64::from(BLOCKS) - 1);
    assert!(space.reclaim.is_idle());
}

#[test]
fn a_view_pins_only_the_blocks_it_references() {
    let space = space();
    let key = ChunkKey { volume: VolumeId::from_bytes([1; 16]), index: ChunkIndex(0) };
    let adopt = || {
        let taken = space.data.alloc.lock().take_run(1, BlockOwner::Log);
        let addr = BlockAddr { block: taken.expect("room").0, crc: 0 };
        assert!(space.adopt(1, key, 0, &[addr], None).expect("adopt"));
        space.data.alloc.lock().release(addr.block, BlockOwner::Log);
        (addr.block, space.release(space.data.pin_tick()))
    };
    let mut shown = Vec::new();
    let [first, second] = [0, 1].map(|views| {
        shown.push(adopt().0);
        let pin = space.pin();
        pin.view();
        for _ in 0..3 * BLOCKS {
            let (block, held) = adopt();
            assert!(held == views + 1 && !shown.contains(&block));
        }
        pin
    });
    drop(second);
    assert_eq!(adopt().1, 1);
    drop(first);
    assert_eq!(adopt().1, 0);
    assert!(space.reclaim.is_idle() && space.data.free_blocks() == u64::from(BLOCKS) - 1);
}

#[test]
fn a_retired_space_is_readable_only_through_earlier_pins() {
    let space = space();
    let key = ChunkKey { volume: VolumeId::from_bytes([1; 16]), index: ChunkIndex(0) };
    write_flushed(&space, key, 7);
    let (pin, chunks) = (space.pin(), space.snapshot());
    space.retire();
    assert_eq!(space.release_dropped(1).expect("in memory"), 1);
    assert_eq!(space.read(key, 0, BLOCK).expect("no disk error"), None);
    space.write(1, key, 10, Bytes::from_static(b"part of a block")).expect("ignored");
    space.release(space.data.pin_tick());
    let found = chunks
        .get(key)
        .expect("in memory")
        .map(|chunk| locations(&chunk, 0, BLOCK).expect("in memory"));
    let bytes = read_locations(&pin.space.data, found, key, 0, BLOCK).expect("read");
    assert!(bytes.iter().all(|byte| *byte == 7));
    assert_eq!(space.data.free_blocks(), u64::from(BLOCKS) - 1, "the pin holds the block back");
}
