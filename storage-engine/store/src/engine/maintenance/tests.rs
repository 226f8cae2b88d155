//! Roots that two threads write, and large volumes whose copy or deletion must not block writes.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, VolumeId};

use super::*;
use crate::testing::synthetic;
use crate::tests::HANG_TIMEOUT;
use crate::{Apply, CopyKind, FormatOptions, SimDisk, Store, StoreOptions, format_small};

/// Two pages.
const CHUNKS: u32 = 1_100;
/// Enough for each table to have an image, which takes a read of its own.
const BLOCKS_EACH: u16 = 160;

fn checkpoint(store: &Store) {
    let (answer, checkpointed) = mpsc::channel();
    store.checkpoint(Box::new(move |result| drop(answer.send(result))));
    checkpointed.recv().expect("an answer").expect("checkpoint");
}

/// A checkpoint captures the end of the WAL long before it writes its root.
#[test]
fn a_root_never_has_an_earlier_head_than_the_one_before() {
    let size = 64 << 20;
    let disk = Arc::new(SimDisk::new(size));
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "test".into(), size };
    format_small(&*disk, &options, 1 << 20, u64::MAX).expect("format");
    let (store, _) = Store::open(disk, StoreOptions::default()).expect("open");
    let core = store.core();
    let early = flush::barrier(core).expect("barrier");
    store.create_group(CopysetId(1), Box::new(|_| ())).expect("create");
    let late = flush::barrier(core).expect("barrier");
    assert!(early.lsn < late.lsn);
    core.write_root(&late, Root::clone).expect("write a root");
    core.write_root(&early, Root::clone).expect("write a root");
    let root =
        crate::device::root::load(core.device.disk(), &core.superblock).expect("load the root");
    assert_eq!((root.head_lsn, root.head_seq), (late.lsn, late.seq));
}

/// The applying thread must leave the tables to the maintenance thread: reading those of 50 GiB takes
/// more than a second.
#[test]
fn a_large_volume_that_is_copied_or_deleted_keeps_no_write_waiting() {
    let size = 8 << 30;
    let disk = Arc::new(SimDisk::new(size));
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "test".into(), size };
    format_small(&disk, &options, 1 << 20, u64::MAX).expect("format");
    let id = CopysetId(1);
    let (store, _) = Store::open(disk.clone(), StoreOptions::default()).expect("open");
    store.create_group(id, Box::new(|_| ())).expect("create");
    checkpoint(&store);
    drop(store);
    synthetic::fill(disk.clone(), CHUNKS, BLOCKS_EACH).expect("make tables");
    let cold = StoreOptions { table_bytes_max: 0, ..StoreOptions::default() };
    let (store, found) = Store::open(disk, cold).expect("open again");
    let (group, full) = (&found[0].group, store.usage().data_blocks_used);
    let volume = |byte| VolumeId::from_bytes([byte; 16]);
    let original = synthetic::volume_of(id);
    let mut index = 0;
    // Counts the reads of a potentially slow entry and of the write that follows it.
    let mut beside_a_write = |change: &dyn Fn(&Apply<'_>)| {
        let before = SimDisk::reads_of_this_thread();
        change(&group.begin_apply(index + 1).expect("apply"));
        index += 2;
        let other = ChunkKey { volume: volume(99), index: ChunkIndex(0) };
        let apply = group.begin_apply(index).expect("apply");
        apply.write(other, 0, Bytes::from(vec![1; BLOCK_SIZE as usize])).expect("write");
        drop(apply);
        let reads = SimDisk::reads_of_this_thread() - before;
        assert!(reads < u64::from(CHUNKS) / 10, "{reads} reads");
    };
    beside_a_write(&|apply| {
        apply.copy_volume(original, volume(2), CopyKind::Snapshot).expect("copy");
    });
    beside_a_write(&|apply| apply.delete_volume(original).expect("delete"));
    assert!(!store.core().data.has_backlog(), "the copy owns all pages");
    assert_eq!(store.usage().data_blocks_used, full + 1, "the copy has them all");

    beside_a_write(&|apply| apply.delete_volume(volume(2)).expect("delete"));
    assert!(group.chunk_keys().expect("there").len() == 1);
    let began = Instant::now();
    while store.usage().data_blocks_used > 1 {
        assert!(began.elapsed() < HANG_TIMEOUT, "{:?}", store.usage());
        std::thread::sleep(Duration::from_millis(10));
    }
    checkpoint(&store);
    let usage = store.usage();
    assert_eq!(usage.data_blocks_free + 1, usage.data_blocks_total, "{usage:?}");
}
