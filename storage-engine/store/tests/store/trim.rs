//! After a checkpoint all free space is discarded, but no block that the log, a table or the last
//! checkpoint needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::rig::{HANG_TIMEOUT, checkpoint, chunk, durable, entry, open, sim};
use bytes::Bytes;
use curve_store::{Group, SimDisk};
use curve_types::{CHUNK_SIZE, CopysetId, VolumeId};

const MIB: u64 = 1 << 20;

fn content(byte: u8) -> Bytes {
    vec![byte; CHUNK_SIZE as usize].into()
}

fn check(group: &Group, byte: u8) {
    let volume = VolumeId::from_bytes([byte; 16]);
    let got = group.read(chunk(volume, 0), 0, CHUNK_SIZE as u32).expect("read");
    assert!(got == content(byte), "volume {byte}");
}

fn discarded(disk: &SimDisk) -> u64 {
    disk.find(&[0xdd; 4096]).len() as u64 * 4096
}

/// Waits until at least `least` bytes are discarded and discarding has stopped.
fn settle(disk: &SimDisk, least: u64) {
    let since = Instant::now();
    let mut before = 0;
    while before < least || before != discarded(disk) {
        assert!(since.elapsed() < HANG_TIMEOUT, "{before} of {least} bytes are discarded");
        before = discarded(disk);
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn exactly_the_free_space_is_discarded() {
    // So large that the store writes no checkpoint of its own for one volume.
    let disk = sim(256 * MIB, MIB);
    disk.take_discards();
    let (store, _) = open(&disk);
    let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    for byte in 1..=4 {
        let apply = group.begin_apply(1).expect("apply");
        let key = chunk(VolumeId::from_bytes([byte; 16]), 0);
        apply.write(key, 0, content(byte)).expect("write");
    }
    checkpoint(&store).expect("checkpoint");
    // Blocks that only the log owns.
    let logged: Vec<_> = (0..4).map(|index| entry(1, index, MIB as usize)).collect();
    durable(|done| group.append(logged.clone(), done)).expect("append");
    settle(&disk, 120 * MIB);
    let deleted = VolumeId::from_bytes([2; 16]);
    group.begin_apply(2).expect("apply").delete_volume(deleted).expect("delete");
    // The last checkpoint still refers to the deleted volume.
    settle(&disk, 120 * MIB);
    let before = discarded(&disk);
    let left = Arc::new(disk.after_crash(|| true));
    let (_store, found) = open(&left);
    (1..=4).for_each(|byte| check(&found[0].group, byte));
    assert_eq!(found[0].group.entries(0..9, usize::MAX).expect("entries"), logged);

    checkpoint(&store).expect("checkpoint");
    settle(&disk, before + 2 * MIB);
    let (_store, found) = open(&Arc::new(disk.after_crash(|| true)));
    [1, 3, 4].iter().for_each(|byte| check(&found[0].group, *byte));
    assert_eq!(found[0].group.entries(0..9, usize::MAX).expect("entries"), logged);
}
