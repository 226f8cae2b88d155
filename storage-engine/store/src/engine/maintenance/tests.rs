//! Roots that two threads write, and large volumes whose copy or deletion must not block writes.

use std::fs::File;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, VolumeId,
};

use super::*;
use crate::disk::FileDisk;
use crate::testing::synthetic;
use crate::{Apply, CopyKind, FormatOptions, SimDisk, Store, StoreOptions, format_small};

/// 50 GiB.
const CHUNKS: u32 = 12_800;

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

/// Reading the tables synchronously would take more than a second.
#[test]
fn a_large_volume_that_is_copied_or_deleted_keeps_no_write_waiting() {
    let (dir, size) = (tempfile::tempdir().expect("a directory"), 56 << 30);
    let path = dir.path().join("device");
    File::create(&path).and_then(|file| file.set_len(size)).expect("a sparse file");
    let disk = Arc::new(FileDisk::open(&path).expect("open the file"));
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "test".into(), size };
    format_small(&disk, &options, 64 << 20, u64::MAX).expect("format");
    let id = CopysetId(1);
    let (store, _) = Store::open(disk.clone(), StoreOptions::default()).expect("open");
    store.create_group(id, Box::new(|_| ())).expect("create");
    checkpoint(&store);
    drop(store);
    synthetic::fill(disk.clone(), CHUNKS, BLOCKS_PER_CHUNK as u16).expect("make tables");
    let cold = StoreOptions { table_bytes_max: 0, ..StoreOptions::default() };
    let (store, found) = Store::open(disk, cold).expect("open again");
    let (group, full) = (&found[0].group, store.usage().data_blocks_used);
    let volume = |byte| VolumeId::from_bytes([byte; 16]);
    let original = synthetic::volume_of(id);
    let mut index = 0;
    // Times a potentially slow entry together with the write that follows it.
    let mut beside_a_write = |change: &dyn Fn(&Apply<'_>)| {
        let began = Instant::now();
        change(&group.begin_apply(index + 1).expect("apply"));
        index += 2;
        let other = ChunkKey { volume: volume(99), index: ChunkIndex(0) };
        let apply = group.begin_apply(index).expect("apply");
        apply.write(other, 0, Bytes::from(vec![1; BLOCK_SIZE as usize])).expect("write");
        drop(apply);
        let took = began.elapsed();
        assert!(took < Duration::from_millis(300), "{took:?}");
    };
    beside_a_write(&|apply| {
        apply.copy_volume(original, volume(2), CopyKind::Snapshot).expect("copy");
    });
    beside_a_write(&|apply| apply.delete_volume(original).expect("delete"));
    let until = |is_done: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !is_done() {
            assert!(began.elapsed() < Duration::from_secs(60), "{:?}", store.usage());
            std::thread::sleep(Duration::from_millis(10));
        }
        began.elapsed()
    };
    assert!(!store.core().data.has_backlog(), "the copy owns all pages");
    assert_eq!(store.usage().data_blocks_used, full + 1, "the copy has them all");

    beside_a_write(&|apply| apply.delete_volume(volume(2)).expect("delete"));
    assert!(group.chunk_keys().expect("there").len() == 1);
    let given_back = until(&|| store.usage().data_blocks_used <= 1);
    println!("all is given back after {given_back:?}");
    checkpoint(&store);
    let usage = store.usage();
    assert_eq!(usage.data_blocks_free + 1, usage.data_blocks_total, "{usage:?}");
}
