//! A separate WAL device: data placement, power loss, and rejection of wrong devices.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::rig::{HANG_TIMEOUT, chunk, durable, entry_of, format_options, unmarked};
use curve_store::{
    DeviceState, Disk, LogEntry, SimDisk, Store, StoreError, StoreOptions, check_blank_log,
    erase_with_log, format, format_with_log, inspect, with_log,
};
use curve_types::{ByteSize, CopysetId, VolumeId, log_device_size_min};

const GROUP: CopysetId = CopysetId(1);
const BLOCK: usize = 4096;
const LOG: u64 = 16 << 20;

fn disk(len: u64) -> Arc<SimDisk> {
    Arc::new(SimDisk::new(len))
}

const SIZE: u64 = 64 << 20;

/// A formatted data device and WAL device.
fn pair() -> (Arc<SimDisk>, Arc<SimDisk>) {
    let (data, log) = (disk(64 << 20), disk(LOG));
    format_with_log(data.clone(), log.clone(), &format_options(SIZE)).expect("format");
    (data, log)
}

/// Without roots in the background, which would disturb counts of operations, and could refuse a
/// copy in place of the check that a test is about.
fn options() -> StoreOptions {
    StoreOptions { head_root_interval: Duration::from_secs(3600), ..crate::rig::options() }
}

type Opened = (Store, Vec<curve_store::RecoveredGroup>);

fn try_open(
    data: &Arc<SimDisk>,
    log: &Arc<SimDisk>,
    options: StoreOptions,
) -> Result<Opened, StoreError> {
    let disk = with_log(data.clone(), log.clone()).expect("they belong together");
    Store::open(disk, options)
}

fn open(data: &Arc<SimDisk>, log: &Arc<SimDisk>) -> Opened {
    try_open(data, log, options()).expect("open")
}

/// Opens a store that writes no mark when it is idle.
fn open_unmarked(data: &Arc<SimDisk>, log: &Arc<SimDisk>) -> Opened {
    try_open(data, log, unmarked(options())).expect("open")
}

/// An entry of whole blocks, each with unique content.
fn blocks_entry(index: u64, blocks: usize) -> LogEntry {
    let block = |b: usize| [(index * 512 + b as u64 + 1).to_le_bytes(); BLOCK / 8].concat();
    entry_of(1, index, &(0..blocks).flat_map(block).collect::<Vec<u8>>())
}

fn refusal<T>(result: Result<T, StoreError>) -> String {
    result.err().expect("refused").to_string()
}

#[test]
fn short_payloads_go_to_the_log_alone_and_reach_the_data_later() {
    let (data, log) = pair();
    let (store, _) = open(&data, &log);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    let (short, long) = (blocks_entry(0, 2), blocks_entry(1, 16));
    let synced = data.operations();
    durable(|done| group.append(vec![short.clone()], done)).expect("append");
    assert_eq!(data.operations(), synced, "only the log is waited for");
    durable(|done| group.append(vec![long.clone()], done)).expect("append");
    assert!(data.operations() > synced);
    let first = |entry: &LogEntry| entry.payload[..BLOCK].to_vec();
    assert!(data.find(&first(&short)).is_empty());
    assert_eq!(data.find(&first(&long)).len(), 1);
    assert!(log.find(&first(&long)).is_empty());

    let key = chunk(VolumeId::from_bytes([5; 16]), 0);
    for (entry, offset) in [(&short, 0), (&long, 1 << 20)] {
        let apply = group.begin_apply(1).expect("apply");
        let payload = entry.payload.clone();
        apply.write_payload(entry.position, key, offset, payload).expect("write");
    }
    crate::rig::checkpoint(&store).expect("checkpoint");
    assert_eq!(data.find(&first(&short)).len(), 1);
    drop((group, store));
    let (_store, found) = open(&data, &log);
    for (entry, offset) in [(short, 0), (long, 1 << 20)] {
        let len = entry.payload.len() as u32;
        assert_eq!(found[0].group.read(key, offset, len).expect("read"), *entry.payload);
    }
}

#[test]
fn acknowledged_entries_survive_power_loss_on_both_devices() {
    let (mut data, mut log) = pair();
    let mut entries = Vec::new();
    for round in 0..40u64 {
        let (store, mut found) = open(&data, &log);
        let group = match found.pop() {
            Some(found) => found.group,
            None => durable(|done| store.create_group(GROUP, done)).expect("create"),
        };
        assert_eq!(group.entries(0..round, usize::MAX).expect("all of them"), entries);
        let entry = blocks_entry(round, [1, 16, 3, 64][round as usize % 4]);
        durable(|done| group.append(vec![entry.clone()], done)).expect("append");
        entries.push(entry);
        // All unsynced writes are lost.
        let left = [&data, &log].map(|disk| Arc::new(disk.after_crash(|| false)));
        drop((group, store));
        [data, log] = left;
    }
}

#[test]
fn only_the_log_that_belongs_to_the_device_is_taken() {
    let ((data, log), (_, other)) = (pair(), pair());
    let message = refusal(with_log(data.clone(), other));
    assert!(message.contains("it is the WAL of device"), "{message}");
    let message = refusal(with_log(data.clone(), disk(LOG)));
    assert!(message.contains("it is blank"), "{message}");
    let message = refusal(with_log(data.clone(), Arc::new(log.with_len(LOG / 2))));
    assert!(message.contains("truncated to 8 MiB"), "{message}");
    for len in [64 << 20, 128 << 20] {
        let message = refusal(Store::open(Arc::new(data.with_len(len)), options()));
        assert!(message.contains("its WAL is on a separate device"), "{message}");
    }
    let message = refusal(Store::open(log.clone(), options()));
    assert!(message.contains("the WAL of a Curve device"), "{message}");
    let whole = disk(64 << 20);
    format(&*whole, &format_options(SIZE)).expect("format");
    let message = refusal(with_log(whole.clone(), log.clone()));
    assert!(message.contains("formatted with an internal WAL"), "{message}");
    // One corrupt copy of the label is repaired from the other.
    for offset in [100, 4096 + 20] {
        log.flip_bit(offset, 3);
        with_log(data.clone(), log.clone()).expect("the other copy");
    }
    log.flip_bit(100, 3);
    log.flip_bit(4096 + 20, 3);
    let message = refusal(with_log(data, log));
    assert!(message.contains("its label is unreadable: checksum"), "{message}");
}

#[test]
fn an_older_copy_of_the_log_is_refused() {
    let (data, log) = pair();
    let (store, _) = open(&data, &log);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    drop((group, store));
    let copy = Arc::new(log.after_kill());
    let (store, found) = open(&data, &log);
    durable(|done| found[0].group.append(vec![blocks_entry(0, 1)], done)).expect("append");
    drop((found, store));
    let message = refusal(try_open(&data, &copy, options()));
    assert!(message.contains("was durable"), "{message}");
    open(&data, &log);
}

/// Such a checkpoint needs nothing from the WAL.
#[test]
fn an_older_copy_of_the_log_is_refused_after_a_checkpoint_without_entries() {
    let (data, log) = pair();
    let copy = Arc::new(log.after_kill());
    let (store, _) = open_unmarked(&data, &log);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    crate::rig::checkpoint(&store).expect("checkpoint");
    let entry = blocks_entry(0, 1);
    durable(|done| group.append(vec![entry.clone()], done)).expect("append");
    drop((group, store));
    let message = refusal(try_open(&data, &copy, options()));
    assert!(message.contains("was durable"), "{message}");
    assert_eq!(open(&data, &log).1[0].log_state.last, Some(entry.position));
}

/// An open writes no record if the ring is half full, and unchanged since the previous open.
#[test]
fn an_older_copy_of_the_log_is_refused_after_an_open_without_a_record() {
    let (data, log) = pair();
    let open = |data: &Arc<SimDisk>, log: &Arc<SimDisk>| {
        // A relocation would change the ring.
        try_open(data, log, StoreOptions { log_relocate_from: 16, ..options() })
    };
    let (store, _) = open(&data, &log).expect("open");
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    let mut next = 0;
    while store.usage().wal_bytes_used < store.usage().wal_bytes_total / 8 * 5 {
        durable(|done| group.append(vec![blocks_entry(next, 2)], done)).expect("append");
        next += 1;
    }
    crate::rig::checkpoint(&store).expect("checkpoint");
    drop((group, store));
    open(&data, &log).expect("open");
    let copy = Arc::new(log.after_kill());

    let (store, found) = open(&data, &log).expect("open");
    assert_eq!(store.usage().wal_batches_written, 0);
    let entry = blocks_entry(next, 1);
    durable(|done| found[0].group.append(vec![entry.clone()], done)).expect("append");
    let [data, log] = [data, log].map(|disk| Arc::new(disk.after_crash(|| false)));
    let message = refusal(open(&data, &copy));
    assert!(message.contains("was durable"), "{message}");
    let (_, found) = open(&data, &log).expect("open");
    assert_eq!(found[0].log_state.last, Some(entry.position));
}

/// The copy has the record of an entry whose payload a power loss kept from the data device. The
/// leader then sends that entry again, and its payload goes to the same blocks.
#[test]
fn an_older_copy_of_the_log_is_refused_although_it_has_a_torn_batch() {
    for header_len in [0, BLOCK, 3 * BLOCK] {
        let (data, log) = pair();
        let (store, _) = open_unmarked(&data, &log);
        let group = durable(|done| store.create_group(GROUP, done)).expect("create");
        let without_payload = Arc::new(data.after_kill());
        let torn = LogEntry { header: vec![1; header_len].into(), ..blocks_entry(0, 16) };
        durable(|done| group.append(vec![torn.clone()], done)).expect("append");
        let [log, copy] = [(); 2].map(|()| Arc::new(log.after_kill()));

        let (store, found) = open(&without_payload, &log);
        assert_eq!(found[0].log_state.last, None);
        // With this second batch, the root's head is after the torn batch, at its end, or within it.
        durable(|done| store.create_group(CopysetId(2), done)).expect("create");
        for entry in [torn, blocks_entry(1, 1)] {
            durable(|done| found[0].group.append(vec![entry], done)).expect("append");
        }
        drop((found, store));
        let refused = try_open(&without_payload, &copy, options()).err();
        assert!(matches!(refused, Some(StoreError::Corrupt { .. })), "{header_len}: {refused:?}");
    }
}

/// Waits until a power loss would leave a data device that refuses `copy` as its log.
fn wait_until_refused(data: &SimDisk, copy: &SimDisk, mut meanwhile: impl FnMut()) {
    let began = Instant::now();
    loop {
        let [data, copy] = [data, copy].map(|disk| Arc::new(disk.after_crash(|| false)));
        if let Err(error) = try_open(&data, &copy, options()) {
            assert!(error.to_string().contains("was durable"), "{error}");
            return;
        }
        assert!(began.elapsed() < HANG_TIMEOUT, "the copy is still accepted");
        meanwhile();
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_copy_of_the_log_of_an_open_store_is_refused_after_the_next_record() {
    let (data, log) = pair();
    let (store, _) = try_open(&data, &log, StoreOptions::default()).expect("open");
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    // The second record is written within the interval of the first one's root.
    for index in 0..2 {
        let copy = log.after_kill();
        durable(|done| group.append(vec![blocks_entry(index, 1)], done)).expect("append");
        wait_until_refused(&data, &copy, || ());
    }
    let [data, log] = [data, log].map(|disk| Arc::new(disk.after_crash(|| false)));
    assert_eq!(open(&data, &log).1[0].log_state.last, Some(blocks_entry(1, 1).position));
}

#[test]
fn a_log_that_is_never_idle_gets_roots_but_at_most_one_in_each_interval() {
    let (data, log) = pair();
    let (began, interval) = (Instant::now(), Duration::from_millis(200));
    let never_idle = unmarked(StoreOptions { head_root_interval: interval, ..options() });
    let (store, _) = try_open(&data, &log, never_idle).expect("open");
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    let roots_before = store.usage().roots_written;
    let mut indexes = 0..;
    let mut append = || {
        let entry = entry_of(1, indexes.next().expect("endless"), b"short");
        durable(|done| group.append(vec![entry], done)).expect("append");
    };
    for _ in 0..3 {
        let copy = log.after_kill();
        (0..20).for_each(|_| append());
        wait_until_refused(&data, &copy, &mut append);
    }
    let (usage, elapsed) = (store.usage(), began.elapsed());
    let roots = usage.roots_written - roots_before;
    assert!(interval * roots as u32 <= elapsed, "{roots} roots in {elapsed:?}");
    assert!(usage.wal_bytes_written < usage.wal_bytes_total / 4, "a checkpoint was due");
}

#[test]
fn an_interrupted_erase_leaves_both_devices_intact_or_reusable() {
    for step in 0..=8 {
        for survives in [false, true] {
            let (data, log) = pair();
            // Four operations on the WAL device, then four on the data device.
            let crashing = if step < 4 { &log } else { &data };
            crashing.crash_at(crashing.operations() + step % 4 + if step == 8 { 4 } else { 0 });
            assert_eq!(erase_with_log(&*data, &*log).is_ok(), step == 8);
            let [data, log] = [data, log].map(|disk| Arc::new(disk.after_crash(|| survives)));
            let is_blank = inspect(&*data).expect("readable") == DeviceState::Blank;
            assert!(is_blank || step < 8, "it was erased");
            if is_blank {
                format_with_log(data.clone(), log.clone(), &format_options(SIZE)).expect("format");
            }
            open(&data, &log);
        }
    }
}

/// The operator and the documentation rely on this minimum.
#[test]
fn a_log_of_just_the_least_size_is_accepted() {
    for size in [SIZE, 128 << 30, 256 << 30, 1 << 40] {
        let least = log_device_size_min(ByteSize(size)).0;
        check_blank_log(&*disk(least), size).expect("enough");
        let message = refusal(check_blank_log(&*disk(least - BLOCK as u64), size));
        assert!(message.contains("are needed"), "{message}");
    }
    let size = 128 << 30;
    let (data, log) = (disk(size), disk(512 << 20));
    format_with_log(data.clone(), log.clone(), &format_options(size)).expect("format");
    let (store, _) = open(&data, &log);
    durable(|done| store.create_group(GROUP, done)).expect("create");
}

#[test]
fn nothing_but_blank_devices_becomes_a_log() {
    let blank = || disk(64 << 20);
    let formatted = |log: Arc<SimDisk>| format_with_log(blank(), log, &format_options(SIZE));
    let message = refusal(formatted(pair().1));
    assert!(message.contains("it contains the WAL of device"), "{message}");
    let message = refusal(formatted(pair().0));
    assert!(message.contains("it is data device"), "{message}");
    let message = refusal(formatted(disk((8 << 20) - 4096)));
    assert!(message.contains("at least 8 MiB are needed"), "{message}");
    let foreign = disk(LOG);
    let mut block = Box::new(Block([0; BLOCK]));
    block.0[..4].copy_from_slice(b"XFSB");
    foreign.write_at(&block.0, 0).expect("write");
    let message = refusal(formatted(foreign));
    assert!(message.contains("an xfs file system"), "{message}");
    let message = refusal(format_with_log(pair().0, disk(LOG), &format_options(SIZE)));
    assert!(message.contains("it is already device"), "{message}");
}

/// A block aligned as `Disk` requires.
#[repr(align(4096))]
struct Block([u8; BLOCK]);

#[test]
fn an_interrupted_format_is_complete_or_can_be_repeated() {
    let operations = {
        let (data, log) = pair();
        [data.operations(), log.operations()]
    };
    for side in [0, 1] {
        for at in 0..operations[side] {
            for survives in [false, true] {
                let disks = [disk(64 << 20), disk(LOG)];
                disks[side].crash_at(at);
                let [data, log] = &disks;
                let options = format_options(SIZE);
                assert!(format_with_log(data.clone(), log.clone(), &options).is_err());
                let left = disks.map(|disk| Arc::new(disk.after_crash(|| survives)));
                let [data, log] = left;
                let joined = match with_log(data.clone(), log.clone()) {
                    Ok(joined) => joined,
                    Err(_) => format_with_log(data, log, &options).expect("as good as blank"),
                };
                Store::open(joined, crate::rig::options()).expect("whole");
            }
        }
    }
}

#[test]
fn short_writes_do_not_wait_for_the_data_even_while_that_is_busy() {
    let (data, log) = pair();
    data.make_sparse();
    let with_roots = StoreOptions { head_root_interval: Duration::ZERO, ..options() };
    let (store, _) = try_open(&data, &log, with_roots).expect("open");
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    data.while_syncs_hang(|| {
        store.checkpoint(Box::new(|_| ()));
        for index in 0..20 {
            durable(|done| group.append(vec![blocks_entry(index, 1)], done)).expect("append");
        }
    });
}

#[test]
fn a_slow_data_disk_shows_although_only_the_log_is_waited_for() {
    let (data, log) = pair();
    let (store, _) = open_unmarked(&data, &log);
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    let slow = Duration::from_millis(100);
    data.set_write_time(slow);
    let entry = blocks_entry(0, 1);
    durable(|done| group.append(vec![entry.clone()], done)).expect("append");
    let before = (store.commits(), store.deferred_writes());
    let apply = group.begin_apply(0).expect("apply");
    let key = chunk(VolumeId::from_bytes([5; 16]), 0);
    apply.write_payload(entry.position, key, 0, entry.payload).expect("write");
    drop(apply);
    crate::rig::checkpoint(&store).expect("checkpoint");
    assert_eq!(store.commits().mean_since(&before.0), None, "no commit has waited for the write");
    assert!(store.deferred_writes().mean_since(&before.1).expect("one") >= slow);
}

#[test]
fn a_failed_sync_is_permanent() {
    for side in [0, 1] {
        let (data, log) = pair();
        let (store, _) = open_unmarked(&data, &log);
        let group = durable(|done| store.create_group(GROUP, done)).expect("create");
        let disks = [&data, &log];
        // The write succeeds and the following sync fails.
        disks[side].fail_at(disks[side].operations() + 1);
        let entry = blocks_entry(0, 16);
        durable(|done| group.append(vec![entry.clone()], done)).expect_err("not durable");
        durable(|done| group.append(vec![blocks_entry(1, 1)], done)).expect_err("failed for good");
    }
}
