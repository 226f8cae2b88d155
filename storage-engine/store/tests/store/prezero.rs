//! Prezeroing writes unwritten extents and leaves data intact.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::rig::{HANG_TIMEOUT, chunk, durable, entry, open, sim_small, wait_for_mark, wait_until};
use bytes::Bytes;
use curve_store::{Disk, FileDisk, FormatOptions, Store, format};
use curve_types::{ClusterId, CopysetId, DeviceId, VolumeId};

/// Waits until no block from `from` to `to` is unwritten any more.
fn wait_until_written(disk: &dyn Disk, from: u64, to: u64) {
    let deadline = Instant::now() + HANG_TIMEOUT;
    let left = || disk.next_unwritten(from).expect("answers").filter(|range| range.start < to);
    while let Some(range) = left() {
        assert!(Instant::now() < deadline, "bytes {range:?} are still unwritten");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Reads the offset of the data area from the superblock; see `FORMAT.md`.
fn data_offset(superblock: &[u8]) -> u64 {
    u64::from_le_bytes(superblock[88..96].try_into().expect("eight bytes"))
}

#[test]
fn prezeroing_writes_each_block_once_and_preserves_data() {
    const BLOCKS: u64 = 4_000;
    // So long a WAL that no checkpoint becomes due.
    let disk = sim_small(64 << 20, 8 << 20, BLOCKS);
    disk.make_sparse();
    let (store, _) = open(&disk);
    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    let key = chunk(VolumeId::random(), 0);
    for index in 0..50u32 {
        let entry = entry(1, index.into(), 8192);
        durable(|done| group.append(vec![entry.clone()], done)).expect("append");
        let apply = group.begin_apply(1).expect("apply");
        let offset = index % 40 * 8192;
        apply.write_payload(entry.position, key, offset, entry.payload).expect("write");
    }
    let at = data_offset(&disk.peek(0, 4096));
    wait_until_written(&*disk, at, at + BLOCKS * 4096);
    // The last blocks are released only after their write has completed.
    wait_until("all but the payloads to be free", || {
        store.usage().data_blocks_free + 100 == BLOCKS
    });
    wait_for_mark(&disk);
    for index in 0..40u32 {
        let newest = if index < 10 { index + 40 } else { index };
        let want = entry(1, newest.into(), 8192).payload;
        assert_eq!(group.read(key, index * 8192, 8192).expect("read"), *want);
    }
    let operations = disk.operations();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(disk.operations(), operations, "a device that was written is left alone");
}

#[test]
fn a_shared_disk_is_prezeroed_only_just_ahead_of_the_allocator() {
    const BLOCKS: u64 = 18_000;
    const SOON: u64 = 64 << 20;
    let disk = sim_small(96 << 20, 1 << 20, BLOCKS);
    disk.make_sparse();
    disk.share(true);
    let (store, _) = open(&disk);
    let at = data_offset(&disk.peek(0, 4096));
    let unwritten = || disk.next_unwritten(at).expect("answers").map(|range| range.start - at);
    wait_until_written(&*disk, at, at + SOON);
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(unwritten(), Some(SOON));

    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    durable(|done| group.append(vec![entry(1, 0, 1 << 20)], done)).expect("append");
    wait_until_written(&*disk, at, at + SOON + (1 << 20));
    disk.share(false);
    wait_until_written(&*disk, at, at + BLOCKS * 4096);
}

#[test]
fn a_preallocated_file_is_prezeroed() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let size = 64 << 20;
    let disk = Arc::new(create(&dir.path().join("device"), size));
    let mut superblock = Bytes::from(std::fs::read(dir.path().join("device")).expect("read"));
    superblock.truncate(4096);
    let at = data_offset(&superblock);
    match disk.next_unwritten(at) {
        Ok(Some(range)) => assert_eq!(range.start, at),
        other => return eprintln!("no unwritten extents on this file system: {other:?}"),
    }
    let (store, _) = Store::open(disk.clone(), crate::rig::options()).expect("open");
    wait_until_written(&*disk, at, size);
    assert!(store.failure().is_none());
}

fn create(path: &Path, size: u64) -> FileDisk {
    let disk = FileDisk::open_or_create(path, size).expect("create");
    let options = FormatOptions {
        cluster: ClusterId::random(),
        device: DeviceId::random(),
        name: "test".into(),
        size,
    };
    format(&disk, &options).expect("format");
    disk
}
