//! A device that lacks batches which it has reported as durable is refused, and no other one is.

use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_store::{SimDisk, Store, StoreError, StoreOptions};
use curve_types::CopysetId;

use crate::rig::{
    HANG_TIMEOUT, checkpoint, durable, each_format, entry, open, options, sim, unmarked,
};

const SIZE: u64 = 64 << 20;

fn open_knowing(disk: &Arc<SimDisk>, known_batch: u64) -> Result<Store, StoreError> {
    Store::open(disk.clone(), StoreOptions { known_batch, ..options() }).map(|(store, _)| store)
}

/// Appends entries to a new group, and returns the number of the last batch.
fn write(store: &Store, group: u32) -> u64 {
    let group = durable(|done| store.create_group(CopysetId(group), done)).expect("create");
    for index in 0..2 {
        durable(|done| group.append(vec![entry(1, index, 100)], done)).expect("append");
    }
    store.durable_batch()
}

#[test]
fn an_older_copy_is_refused_however_often_it_is_opened() {
    each_format(|| {
        let disk = sim(SIZE, 1 << 20);
        let (store, _) = open(&disk);
        write(&store, 1);
        let copy = Arc::new(disk.after_kill());
        let reported = write(&store, 2);
        for _ in 0..10 {
            let refusal = open_knowing(&copy, reported).err();
            let Some(StoreError::Reverted { last, known }) = refusal else { panic!("{refusal:?}") };
            assert!(last < reported && known == reported, "{last} and {known} of {reported}");
        }
        open_knowing(&Arc::new(disk.after_crash(|| false)), reported).expect("the current disk");
    });
}

#[test]
fn the_last_batch_with_records_is_required_and_its_mark_is_not() {
    let disk = sim(SIZE, 1 << 20);
    let (store, _) = Store::open(disk.clone(), unmarked(options())).expect("open");
    let without_record = Arc::new(disk.after_kill());
    durable(|done| store.create_group(CopysetId(1), done)).expect("create");
    let refusal = open_knowing(&without_record, store.durable_batch()).err();
    assert!(matches!(refusal, Some(StoreError::Reverted { .. })), "{refusal:?}");

    let store = open_knowing(&Arc::new(disk.after_kill()), store.durable_batch()).expect("open");
    let (reported, began) = (store.durable_batch(), Instant::now());
    while store.usage().wal_batches_written < 2 {
        assert!(began.elapsed() < HANG_TIMEOUT, "no mark follows the open record");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(store.durable_batch(), reported);
}

#[test]
fn no_power_loss_looks_like_a_revert() {
    each_format(|| {
        for step in 0.. {
            let disk = sim(SIZE, 1 << 20);
            let (store, _) = open(&disk);
            disk.crash_at(disk.operations() + step);
            let work = || {
                let group = durable(|done| store.create_group(CopysetId(1), done))?;
                for (index, len) in [(0, 100), (1, 64 << 10), (2, 100)] {
                    durable(|done| group.append(vec![entry(1, index, len)], done))?;
                }
                checkpoint(&store)
            };
            let is_complete = work().is_ok();
            let reported = store.durable_batch();
            drop(store);
            let restarted = open_knowing(&Arc::new(disk.after_crash(|| false)), reported);
            restarted.unwrap_or_else(|error| panic!("step {step}: {error}"));
            if is_complete {
                assert!(step > 8, "only {step} operations");
                return;
            }
        }
    });
}
