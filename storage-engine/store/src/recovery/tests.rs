//! Reads and memory needed to open a device with many tables.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use curve_types::{BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId};

use crate::disk::FileDisk;
use crate::testing::synthetic;
use crate::{FormatOptions, Store, StoreOptions, format_small};

const GROUPS: u32 = 8;

/// How much of a device is allocated.
struct Written {
    chunks_per_group: u32,
    blocks_each: u16,
}

impl Written {
    fn blocks(&self) -> u64 {
        u64::from(GROUPS * self.chunks_per_group) * u64::from(self.blocks_each)
    }
}

/// Formats a device and gives it a checkpoint with fully fragmented tables for `written`.
fn device(disk: Arc<FileDisk>, size: u64, written: &Written) {
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    let options = FormatOptions { cluster, device, name: "test".into(), size };
    format_small(&*disk, &options, 64 << 20, u64::MAX).expect("format");
    let (store, _) = Store::open(disk.clone(), StoreOptions::default()).expect("open");
    for id in 1..=GROUPS {
        store.create_group(CopysetId(id), Box::new(|_| ())).expect("create");
    }
    let (answer, checkpointed) = std::sync::mpsc::channel();
    store.checkpoint(Box::new(move |result| answer.send(result).expect("asked")));
    checkpointed.recv().expect("an answer").expect("checkpoint");
    drop(store);
    synthetic::fill(disk, written.chunks_per_group, written.blocks_each).expect("make tables");
}

/// Peak resident memory of this process, in KiB.
fn memory_used() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a line for it");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// The capacity of the table cache, and the limit of the whole process, in MiB.
#[derive(Clone, Copy)]
struct Memory {
    cache: u64,
    process: u64,
}

/// Passes the device path to the child process, whose memory use excludes building the tables.
const DEVICE: &str = "CURVE_TEST_DEVICE";

#[test]
#[ignore = "long"]
fn the_tables_of_100_gib_in_random_order_are_not_read_by_an_open() {
    let written = Written { chunks_per_group: 3200, blocks_each: BLOCKS_PER_CHUNK as u16 };
    check("in_random_order", &written, Memory { cache: 32, process: 100 });
}

/// Keeping them all in memory would take 800 bytes each, or 24 MiB more than the cache.
#[test]
fn tables_of_chunks_of_which_little_is_written_are_not_all_in_memory() {
    let written = Written { chunks_per_group: 5_000, blocks_each: 32 };
    check("little_is_written", &written, Memory { cache: 6, process: 44 });
}

/// Builds a device and opens it in a child process that runs `test`.
fn check(test: &str, written: &Written, limits: Memory) {
    if let Some(path) = std::env::var_os(DEVICE) {
        return open(path.as_ref(), written, limits);
    }
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("device");
    let size = 110 << 30;
    File::create(&path).and_then(|file| file.set_len(size)).expect("a sparse file");
    device(Arc::new(FileDisk::open(&path).expect("open the file")), size, written);
    let mut opener = Command::new(std::env::current_exe().expect("its own file"));
    opener.args([test, "--include-ignored", "--nocapture"]).env(DEVICE, path);
    let opened = opener.output().expect("a process");
    let said = String::from_utf8_lossy(&opened.stdout);
    println!("{said}{}", String::from_utf8_lossy(&opened.stderr));
    assert!(opened.status.success() && said.contains("KiB of memory"));
}

fn open(path: &Path, written: &Written, limits: Memory) {
    let disk = Arc::new(FileDisk::open(path).expect("open the file"));
    let options = StoreOptions { table_bytes_max: limits.cache << 20, ..StoreOptions::default() };
    let (store, groups) = Store::open(disk, options).expect("open");
    assert_eq!(groups.len(), GROUPS as usize);
    assert_eq!(store.usage().data_blocks_used, written.blocks());
    assert_eq!(store.usage().table_misses, 0, "the open reads no page and no image");
    for found in &groups {
        let volume = synthetic::volume_of(found.group.id());
        for index in (0..written.chunks_per_group).step_by(16).map(ChunkIndex) {
            let read = found.group.read(ChunkKey { volume, index }, 0, 1).expect("read");
            assert_eq!(read[..], [0]);
        }
    }
    let memory = memory_used();
    println!("{memory} KiB of memory");
    assert!(memory < (limits.process << 10), "{memory} KiB");
}
