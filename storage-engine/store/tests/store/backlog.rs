//! Early purges, which cover a long backlog below feature level 2.

use std::ops::Range;
use std::sync::Arc;

use curve_store::{Group, SimDisk, Store, StoreError};
use curve_types::CopysetId;

use crate::rig::{at, checkpoint, checkpoint_at, durable, entry, open, sim};

const GROUP: CopysetId = CopysetId(1);
/// A ring of 8 MiB relocates up to 1 MiB, or a hundred of these entries.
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

/// Returns once any early purge is durable too.
fn append_and_commit(group: &Group, indexes: Range<u64>) {
    for index in indexes {
        append(group, index..index + 1);
        group.set_committed(at(index));
    }
    append(group, 0..0);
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

#[test]
fn only_a_long_backlog_is_purged_early_and_the_running_log_keeps_its_entries() {
    let (disk, _store, group) = start();
    append_and_commit(&group, 0..40);
    assert_eq!(after_power_loss(&disk).2.deferred_purge(), None);

    for end in (50..=190).step_by(10) {
        append_and_commit(&group, end - 10..end);
        let (_, _, recovered) = after_power_loss(&disk);
        let covered = recovered.deferred_purge().map_or(0, |upto| upto.index + 1);
        assert!(end - covered < 70, "{covered} of {end} entries are covered");
        assert_eq!(indexes(&recovered), Vec::from_iter(0..end));
        assert!(!recovered.records_commits());
    }
    assert_eq!(indexes(&group), Vec::from_iter(0..190));
}

#[test]
fn checkpoints_and_commit_records_make_early_purges_unnecessary() {
    let (disk, store, group) = start();
    for end in [40, 80] {
        append_and_commit(&group, end - 40..end);
        checkpoint_at(&store, &group, at(end - 1));
    }
    store.allow_level_2_records();
    append_and_commit(&group, 80..190);
    let (_, _, recovered) = after_power_loss(&disk);
    assert_eq!((recovered.deferred_purge(), recovered.log_state().last_purged), (None, None));
}

#[test]
fn an_early_purge_ends_at_the_commit_and_cannot_be_truncated() {
    let (disk, store, group) = start();
    append(&group, 0..150);
    assert_eq!(after_power_loss(&disk).2.deferred_purge(), None);

    group.set_committed(at(119));
    store.cover_backlog();
    let refused = durable(|done| group.truncate_after(Some(118), done));
    assert!(matches!(refused, Err(StoreError::Invalid { .. })), "{refused:?}");
    durable(|done| group.truncate_after(Some(119), done)).expect("truncate");
    let (_, _, recovered) = after_power_loss(&disk);
    assert_eq!(recovered.deferred_purge(), Some(at(119)));
    assert_eq!(indexes(&recovered), Vec::from_iter(0..120));
}

/// Entry 100 was corrupt. An early purge had reached entry 149, and a checkpoint entry 49.
fn after_corruption() -> (Arc<SimDisk>, Store, Group) {
    let (disk, store, group) = start();
    (0..150).for_each(|index| append(&group, index..index + 1));
    group.set_committed(at(149));
    store.cover_backlog();
    checkpoint_at(&store, &group, at(49));
    durable(|done| group.cut_damage(at(100), done)).expect("cut");
    (disk, store, group)
}

/// The first start drops the applied entries, and the second must not miss them.
#[test]
fn a_corrupt_entry_shortens_an_early_purge() {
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
