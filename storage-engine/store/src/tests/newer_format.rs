//! A device written by a newer version is rejected with `NewerFormat` and left unchanged.

use std::sync::Arc;

use curve_types::{BLOCK_SIZE, ClusterId, CopysetId, DeviceId};

use crate::checkpoint::format_0;
use crate::codec::{Put, checksum_block};
use crate::disk::aligned::AlignedBuf;
use crate::disk::{ALIGN, Disk, SimDisk};
use crate::log::Vote;
use crate::testing::fuzzing::{formatted, with_log_of, write_checkpoint};
use crate::{FormatOptions, Store, StoreError, StoreOptions, format_small_with_log, with_log};

fn contents(disk: &SimDisk) -> Vec<(u64, Vec<u8>)> {
    let used = disk.find_where(|block| block.iter().any(|byte| *byte != 0));
    used.into_iter().map(|offset| (offset, disk.peek(offset, ALIGN))).collect()
}

#[track_caller]
fn assert_refused(disk: &SimDisk, open: impl FnOnce() -> Option<StoreError>, words: &str) {
    let before = contents(disk);
    let error = open().expect("it must not open");
    assert!(matches!(&error, StoreError::NewerFormat { what } if what.contains(words)), "{error}");
    assert!(contents(disk) == before, "the device was changed");
}

#[track_caller]
fn assert_not_opened(disk: &Arc<SimDisk>, words: &str) {
    assert_refused(disk, || Store::open(disk.clone(), StoreOptions::default()).err(), words);
}

/// Sets the format of a superblock or WAL label with a valid checksum.
fn raise_format(disk: &SimDisk, offset: u64, format: u8) {
    let mut block = AlignedBuf::with_capacity(ALIGN);
    block.put(&disk.peek(offset, ALIGN));
    block[8] = format;
    disk.write_at(&checksum_block(block), offset).expect("write");
}

#[test]
fn either_superblock_of_a_newer_format_is_enough() {
    for offset in [0, BLOCK_SIZE] {
        let (disk, _) = formatted();
        raise_format(&disk, offset, 3);
        assert_not_opened(&disk, "the device format is 3");
    }
}

#[test]
fn either_wal_label_of_a_newer_format_is_enough() {
    for offset in [0, BLOCK_SIZE] {
        let [data, log] = [64 << 20, 2 << 20].map(|len| Arc::new(SimDisk::new(len)));
        let (cluster, device) = (ClusterId::random(), DeviceId::random());
        let options = FormatOptions { cluster, device, name: "cs-0".into(), size: data.len() };
        format_small_with_log(data.clone(), log.clone(), &options, 1).expect("format");
        raise_format(&log, offset, 1);
        assert_refused(&log, || with_log(data, log.clone()).err(), "the device format is 1");
    }
}

#[test]
fn an_unknown_wal_record_is_not_damage() {
    assert_not_opened(&with_log_of(&[15, 0]), "WAL record of kind 15");
    // Kind 2 has no body in format 0.
    assert_not_opened(&with_log_of(&[2, 1, 7]), "WAL record of kind 2");
}

#[test]
fn an_unknown_checkpoint_form_is_not_damage() {
    let checkpoint = |group_flags: u8, table_form: u8| {
        let mut bytes = Vec::new();
        bytes.put_u32(1);
        bytes.put_u32(CopysetId(1).0);
        bytes.put_u8(group_flags);
        bytes.put_vote(Vote::default());
        (0..2).for_each(|_| bytes.put_position_option(None));
        // First lsn, an empty state, one chunk.
        bytes.put_u64(0);
        bytes.put_u32(0);
        bytes.put_u64(1);
        // Volume, chunk index, last change.
        bytes.put_bytes(&[1; 16 + 4 + 8]);
        bytes.put_u8(table_form);
        bytes
    };
    let with_byte = |at: usize, value: u8| {
        let mut bytes = checkpoint(0, 1);
        bytes[at] = value;
        bytes
    };
    for (bytes, words) in [
        (checkpoint(4, 1), "group flags 0x04"),
        (checkpoint(0, 9), "table form 9"),
        (with_byte(9, 4), "vote flags"),
        (with_byte(9 + 25, 2), "log position flags"),
        (vec![0, 0, 0, 0, 1], "data after its last group"),
    ] {
        let (disk, superblock) = formatted();
        write_checkpoint(&disk, &superblock, &bytes).expect("it fits");
        assert_not_opened(&disk, words);
    }
}

#[test]
fn a_stale_checkpoint_frame_is_damage_whatever_it_holds() {
    let (disk, superblock) = formatted();
    write_checkpoint(&disk, &superblock, &[0; 4]).expect("it fits");
    // The same sequence number with other content, and no root that refers to it.
    let mut stale = format_0::Writer::new(&*disk, &superblock, 1);
    stale.put_bytes(&[0, 0, 0, 0, 1]);
    stale.finish().expect("it fits");
    let error = Store::open(disk, StoreOptions::default()).err().expect("it must not open");
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
}
