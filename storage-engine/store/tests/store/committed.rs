//! Commit records: when they are written, and what a restart makes of them.

use std::sync::Arc;

use curve_store::{Group, SimDisk, Store};
use curve_types::CopysetId;

use crate::rig::{at, durable, each_format, entry, open, sim};

const GROUP: CopysetId = CopysetId(1);

fn append(group: &Group, index: u64) {
    durable(|done| group.append(vec![entry(1, index, 100)], done)).expect("append");
}

/// A group with the entries 0 to 2.
fn start() -> (Arc<SimDisk>, Store, Group) {
    let disk = sim(64 << 20, 1 << 20);
    let (store, _) = open(&disk);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    (0..3).for_each(|index| append(&group, index));
    (disk, store, group)
}

fn after_power_loss(disk: &SimDisk) -> Group {
    let (store, _) = open(&Arc::new(disk.after_crash(|| false)));
    store.group(GROUP).expect("the group")
}

/// Waits for the records that are queued.
fn sync(group: &Group) {
    durable(|done| group.append(Vec::new(), done)).expect("sync");
}

#[test]
fn a_commit_is_recorded_in_the_batch_of_the_next_append() {
    each_format(|| {
        let (disk, store, group) = start();
        append(&group, 3);
        group.set_committed(at(3));
        let before = store.usage().wal_records_written;
        append(&group, 4);
        assert_eq!(store.usage().wal_records_written, before + 2);
        assert_eq!(after_power_loss(&disk).committed(), Some(at(3)));
    });
}

#[test]
fn an_idle_group_records_its_commit_once() {
    let (disk, store, group) = start();
    group.set_committed(at(2));
    let before = store.usage().wal_records_written;
    (0..3).for_each(|_| group.flush_committed());
    // After a restart, Raft commits the entries again from the checkpoint on.
    group.set_committed(at(1));
    group.flush_committed();
    sync(&group);
    assert_eq!(store.usage().wal_records_written, before + 1);
    assert_eq!(after_power_loss(&disk).committed(), Some(at(2)));
}

#[test]
fn a_commit_counts_only_while_the_log_has_its_entry() {
    let (disk, _store, group) = start();
    group.set_committed(at(2));
    group.flush_committed();
    assert_eq!(group.position_before(at(2), 1), Some(at(1)));
    durable(|done| group.cut_damage(at(2), done)).expect("cut");
    durable(|done| group.append(vec![entry(2, 2, 100)], done)).expect("append");
    for group in [after_power_loss(&disk), group] {
        assert_eq!((group.committed(), group.position_before(at(2), 1)), (None, None));
    }
}
