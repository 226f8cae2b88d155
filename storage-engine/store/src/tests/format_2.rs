//! Golden test of format 2. `format_2.txt` has the device of `format_1.txt` after two growths, with no
//! checkpoint since, so that its ledger still has the ranges of the first size.

use std::sync::Arc;

use curve_types::ByteSize;

use crate::Growth;
use crate::tests::format_0::{disk_of, text_of};
use crate::tests::format_1;

/// In the form of `format_0.txt`, with only the superblocks, because a growth changes nothing else.
/// Never change the file once its format is released.
const SUPERBLOCKS: &str = include_str!("format_2.txt");
const SIZES: [u64; 2] = [80 << 20, 200 << 20];

#[test]
fn growth_reproduces_the_released_bytes() {
    let mut disk = disk_of(format_1::BYTES, 64 << 20);
    for size in SIZES {
        disk = Arc::new(disk.with_len(size));
        Growth::run((disk.clone(), ByteSize(0)), None, true).expect("grow");
    }
    let superblocks = text_of(&disk.with_len(8192));
    assert!(
        superblocks == SUPERBLOCKS,
        "the bytes differ from src/tests/format_2.txt:\n{superblocks}"
    );
}

#[test]
fn a_device_of_format_2_opens_with_the_counts_that_its_pages_have() {
    format_1::check(|| {
        let disk = disk_of(format_1::BYTES, SIZES[1]);
        crate::device::superblock::erase(&*disk).expect("erase");
        crate::tests::format_0::flip_bits(&disk, SUPERBLOCKS);
        disk
    });
}
