//! Purges that a crash has undone, because no checkpoint had applied their entries.

use std::ops::Range;
use std::sync::Arc;

use curve_store::{Group, SimDisk, Store, StoreError};
use curve_types::CopysetId;

use crate::rig::{at, checkpoint, checkpoint_at, durable, entry, open, sim};

const GROUP: CopysetId = CopysetId(1);
const LEN: usize = 10_000;

fn start() -> (Arc<SimDisk>, Store, Group) {
    let disk = sim(128 << 20, 8 << 20);
    let (store, _) = open(&disk);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    (disk, store, group)
}

fn append(group: &Group, indexes: Range<u64>) {
    let entries = indexes.map(|index| entry(1, index, LEN)).collect();
    durable(|done| group.append(entries, done)).expect("append");
}

fn after_power_loss(disk: &SimDisk) -> (Arc<SimDisk>, Store, Group) {
    let disk = Arc::new(disk.after_crash(|| false));
    let (store, _) = open(&disk);
    let group = store.group(GROUP).expect("the group");
    (disk, store, group)
}

fn indexes(group: &Group) -> Vec<u64> {
    let entries = group.entries(0..u64::MAX, usize::MAX).expect("read");
    entries.iter().map(|entry| entry.position.index).collect()
}

/// Restarts with the entries 0 to 149, of which a checkpoint has applied the first 50.
fn after_purge(upto: u64) -> (Arc<SimDisk>, Store, Group) {
    let (disk, store, group) = start();
    (0..150).for_each(|index| append(&group, index..index + 1));
    durable(|done| group.purge(at(upto), done)).expect("purge");
    checkpoint_at(&store, &group, at(49));
    after_power_loss(&disk)
}

#[test]
fn the_entries_of_a_deferred_purge_cannot_be_truncated() {
    let (disk, _store, group) = after_purge(119);
    let refused = durable(|done| group.truncate_after(Some(118), done));
    assert!(matches!(refused, Err(StoreError::Invalid { .. })), "{refused:?}");
    durable(|done| group.truncate_after(Some(119), done)).expect("truncate");
    let (_, _, recovered) = after_power_loss(&disk);
    assert_eq!(recovered.deferred_purge(), Some(at(119)));
    assert_eq!(indexes(&recovered), Vec::from_iter(50..120));
}

/// Entry 100 was corrupt, and the purge had reached entry 149.
fn after_corruption() -> (Arc<SimDisk>, Store, Group) {
    let (disk, store, group) = after_purge(149);
    durable(|done| group.cut_damage(at(100), done)).expect("cut");
    (disk, store, group)
}

/// A start drops the applied entries, and the next one must not miss them.
#[test]
fn a_corrupt_entry_shortens_a_deferred_purge() {
    let (disk, _store, _group) = after_corruption();
    let (disk, store, group) = after_power_loss(&disk);
    assert_eq!(group.deferred_purge(), Some(at(99)));
    checkpoint(&store).expect("checkpoint");
    let (_, _, group) = after_power_loss(&disk);
    assert_eq!(indexes(&group), Vec::from_iter(50..100));
    assert_eq!(group.lost_tail(), Some(at(149)));
}

/// The record of the longer purge is still in the WAL. A forced recovery has replaced its entries.
#[test]
fn a_shortened_purge_ends_at_the_checkpoint_and_stays_there() {
    for index in [120, 149, 155] {
        let (mut disk, store, group) = after_corruption();
        // This group keeps the tail between that record and the new entries.
        let other = durable(|done| store.create_group(CopysetId(2), done)).expect("create");
        append(&other, 0..1);
        for index in 100..160 {
            durable(|done| group.append(vec![entry(2, index, 4096)], done)).expect("append");
        }
        let applied = entry(2, index, 0).position;
        checkpoint_at(&store, &group, applied);
        for _ in 0..2 {
            let (next, store, group) = after_power_loss(&disk);
            assert_eq!(group.log_state().last_purged, Some(applied));
            assert_eq!(indexes(&group), Vec::from_iter(index + 1..160));
            checkpoint(&store).expect("checkpoint");
            disk = next;
        }
    }
}
