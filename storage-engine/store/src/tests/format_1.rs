//! Golden test of format 1. `format_1.txt` has the device of `format_0.txt` after its migration, with
//! shared pages, inline and longer blobs, dropped pages and an overlay block in its checkpoint.

use std::sync::Arc;

use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, CopysetId, VolumeId};

use crate::tests::format_0::{content, disk_of};
use crate::{SimDisk, Store, StoreOptions};

/// In the form of `format_0.txt`. Never change the file once its format is released.
pub(crate) const BYTES: &str = include_str!("format_1.txt");

fn key(volume: u8, index: u32) -> ChunkKey {
    ChunkKey { volume: VolumeId::from_bytes([volume; 16]), index: ChunkIndex(index) }
}

#[test]
fn a_device_of_format_1_opens_with_the_counts_that_its_pages_have() {
    check(|| disk_of(BYTES, 64 << 20));
}

pub(crate) fn check(disk: impl Fn() -> Arc<SimDisk>) {
    for verify in [false, true] {
        let options = StoreOptions { verify, ..StoreOptions::default() };
        let (store, _) = Store::open(disk(), options).expect("open");
        let group = store.group(CopysetId(3)).expect("it is in the checkpoint");
        assert!(store.is_paged());
        let read = |key, block: u32| group.read(key, block * BLOCK_SIZE as u32, BLOCK_SIZE as u32);
        for volume in [1, 4] {
            assert_eq!(read(key(volume, 1), 8).expect("a change to an image"), content(14));
            assert_eq!(read(key(volume, 2), 1023).expect("a full image"), content(15));
            assert_eq!(read(key(volume, 5000), 19).expect("a list"), content(119));
            assert!(read(key(volume, 0), 1023).expect_err("lost").unreadable_block().is_some());
        }
        assert_eq!(read(key(2, 2), 5).expect("a short image"), content(12));
        assert_eq!(read(key(1, 0), 3).expect("an overlay block"), content(200));
        assert_eq!(read(key(4, 0), 3).expect("the snapshot's version"), content(10));
        let head = group.view().expect("view").delta(key(4, 1), None).expect("delta").head;
        assert_eq!(head.copy.map(|copy| (copy.base, copy.born)), Some((key(1, 0).volume, 700)));
        store.core().await_done(|done| store.checkpoint(done)).expect("checkpoint");
        assert_eq!(store.usage().data_blocks_used, 6 + 20 + 1);
    }
}
