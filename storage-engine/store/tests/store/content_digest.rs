//! The digest of a replica's content: what it depends on, and what it reads.

use std::sync::Arc;

use bytes::Bytes;
use curve_store::{ContentDigest, CopyKind, Group, SimDisk, Store, StoreError};
use curve_types::{ChunkKey, CopysetId, VolumeId};

use crate::rig::{at, blocks_with_one_crc, checkpoint, chunk, durable, open, sim};

const BLOCKS: u32 = 100;

struct Replica {
    disk: Arc<SimDisk>,
    store: Store,
    group: Group,
}

fn key(volume: u8) -> ChunkKey {
    chunk(VolumeId::from_bytes([volume; 16]), 0)
}

impl Replica {
    /// Volume 1 has `BLOCKS` blocks of version 1, on the disk.
    fn new() -> Self {
        let disk = sim(64 << 20, 1 << 20);
        let (store, _) = open(&disk);
        let group = durable(|done| store.create_group(CopysetId(1), done)).expect("create");
        let replica = Self { disk, store, group };
        replica.write(1, 1, BLOCKS);
        replica.flush();
        replica
    }

    fn write(&self, volume: u8, version: u32, blocks: u32) {
        let apply = self.group.begin_apply(1).expect("apply");
        apply.write(key(volume), 0, blocks_with_one_crc(version, blocks).into()).expect("write");
    }

    fn flush(&self) {
        checkpoint(&self.store).expect("checkpoint");
    }

    fn begin(&self, state: &'static str) -> ContentDigest {
        let view = self.group.begin_apply(2).expect("apply").view(at(2), Bytes::from(state));
        ContentDigest::begin(view).expect("pages")
    }

    fn digest(&self) -> u64 {
        finish(&mut self.begin("state")).expect("readable")
    }

    fn digest_of_checksums(&self) -> Option<u64> {
        self.group.begin_apply(2).expect("apply").capture_tables().digest_by_table(b"state")
    }
}

fn finish(digest: &mut ContentDigest) -> Result<u64, StoreError> {
    std::iter::repeat_with(|| digest.step()).find_map(Result::transpose).expect("endless")
}

/// Replicas of different versions compare their digests, so never change the number.
#[test]
fn the_digest_keeps_its_value_and_covers_the_state() {
    let replica = Replica::new();
    assert_eq!(replica.digest(), 18_046_887_417_230_073_853);
    assert_ne!(replica.digest(), finish(&mut replica.begin("other")).expect("readable"));
}

#[test]
fn a_stale_block_with_the_right_checksum_changes_the_digest() {
    let [current, stale] = [Replica::new(), Replica::new()];
    current.write(1, 2, 1);
    let in_memory = current.digest();
    current.flush();
    assert_eq!(current.digest(), in_memory);
    assert_eq!(current.digest_of_checksums(), stale.digest_of_checksums());
    assert_ne!(current.digest(), stale.digest());
}

#[test]
fn later_writes_do_not_change_the_digest() {
    let replica = Replica::new();
    let (expected, mut digest) = (replica.digest(), replica.begin("state"));
    for version in 2..5 {
        replica.write(1, version, BLOCKS);
        replica.flush();
    }
    assert_eq!(finish(&mut digest).expect("readable"), expected);
}

#[test]
fn shared_blocks_are_read_once_and_count_like_separate_ones() {
    let [sharing, separate] = [Replica::new(), Replica::new()];
    let reads_of_digest = || {
        let before = SimDisk::reads_of_this_thread();
        sharing.digest();
        SimDisk::reads_of_this_thread() - before
    };
    let reads_of_one = reads_of_digest();
    for volume in [2, 3] {
        let apply = sharing.group.begin_apply(1).expect("apply");
        apply.copy_volume(key(1).volume, key(volume).volume, CopyKind::Clone).expect("copy");
        separate.write(volume, 1, BLOCKS);
    }
    for replica in [&sharing, &separate] {
        replica.write(3, 2, 1);
        replica.flush();
    }
    assert_eq!(sharing.digest(), separate.digest());
    assert!(reads_of_digest() <= reads_of_one + 2, "only one block is new, and it divides a run");
}

#[test]
fn a_corrupt_block_can_be_supplied_by_a_peer() {
    let replica = Replica::new();
    let expected = replica.digest();
    let data = blocks_with_one_crc(1, 71).split_off(70 * 4096);
    replica.disk.flip_bit(replica.disk.find(&data)[0], 0);
    let mut digest = replica.begin("state");
    let error = finish(&mut digest).expect_err("corrupt");
    assert_eq!(error.unreadable_block(), Some((key(1), 70)));
    digest.supply(key(1), 70, &data).expect("the view has the block");
    assert_eq!(finish(&mut digest).expect("readable"), expected);
}
