//! Placed payloads: their location, when their blocks are freed, and the effects of crashes and
//! corruption.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::rig::ring::NEVER;
use crate::rig::{
    Blob, HANG_TIMEOUT, append, chunk, durable, entry, entry_of, impatient, node, open, open_with,
    options, sim, unmarked,
};
use bytes::Bytes;
use curve_store::{Group, LogEntry, LogPosition, SimDisk, StateProvider, Store, StoreError};
use curve_store::{StoreOptions, Vote, unmarked_payloads};
use curve_types::{ChunkKey, CopysetId, VolumeId};

const GROUP: CopysetId = CopysetId(1);
const SIZE: u64 = 64 << 20;
const BLOCK: usize = 4096;

/// No idle marks and no entry cache.
fn strict() -> StoreOptions {
    unmarked(StoreOptions { log_cache_bytes_max: 0, ..options() })
}

fn start(disk: &Arc<SimDisk>) -> (Store, Group) {
    let (store, _) = open_with(disk, strict());
    let group = durable(|done| store.create_group(GROUP, done)).expect("create");
    (store, group)
}

/// An entry of whole blocks, each with unique content.
fn blocks_entry(index: u64, blocks: usize) -> LogEntry {
    let block = |b: usize| [(index * 512 + b as u64 + 1).to_le_bytes(); BLOCK / 8].concat();
    entry_of(1, index, &(0..blocks).flat_map(block).collect::<Vec<u8>>())
}

fn key() -> ChunkKey {
    chunk(VolumeId::from_bytes([5; 16]), 0)
}

fn apply(group: &Group, entry: &LogEntry, offset: u32) {
    let apply = group.begin_apply(1).expect("apply");
    apply.write_payload(entry.position, key(), offset, entry.payload.clone()).expect("write");
}

/// Makes the last checkpoint contain everything up to `position`, and drops it from the log.
fn purge(store: &Store, group: &Group, position: LogPosition) {
    let provider: Arc<dyn StateProvider> = Arc::new(Blob(Some(position), Bytes::new()));
    group.set_state_provider(&provider);
    durable(|done| group.purge(position, done)).expect("purge");
    crate::rig::checkpoint(store).expect("checkpoint");
}

/// Writes another batch, whose mark covers the earlier ones.
fn next_batch(group: &Group) {
    durable(|done| {
        group.save_vote(Vote::default(), done);
        Ok(())
    })
    .expect("vote");
}

/// Offsets of the blocks on the device that hold exactly these bytes.
fn places(disk: &SimDisk, bytes: &[u8]) -> Vec<u64> {
    let all = (0..SIZE).step_by(BLOCK);
    all.filter(|at| disk.peek(*at, 8) == bytes[..8] && disk.peek(*at, BLOCK) == bytes).collect()
}

#[test]
fn a_payload_is_written_once() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let entry = blocks_entry(0, 3);
    append(&group, &entry);
    assert_eq!(group.entries(0..1, 9999).expect("read back"), std::slice::from_ref(&entry));
    apply(&group, &entry, 8192);
    assert_eq!(store.usage().overlay_bytes, 0);
    purge(&store, &group, entry.position);
    next_batch(&group);
    let usage = store.usage();
    assert_eq!((usage.data_blocks_logged, usage.data_blocks_used), (0, 3), "{usage:?}");
    drop((group, store));
    let (_store, found) = open(&disk);
    assert_eq!(found[0].group.read(key(), 8192, 3 * BLOCK as u32).expect("read"), *entry.payload);
    for block in entry.payload.chunks(BLOCK) {
        assert_eq!(places(&disk, block).len(), 1);
    }
}

/// Contiguous data can be read back with few IOs.
#[test]
fn sequential_writes_are_contiguous_on_the_device() {
    let disk = sim(4 * SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let other = durable(|done| store.create_group(CopysetId(2), done)).expect("create");
    let pieces = |first: u64| (first..first + 4).map(|index| blocks_entry(index, 256));
    let runs = |first: u64| {
        let written: Vec<u8> = pieces(first).flat_map(|piece| piece.payload.to_vec()).collect();
        let places: Vec<u64> = written.chunks(BLOCK).flat_map(|block| disk.find(block)).collect();
        assert_eq!(places.len(), 4 * 256);
        places.chunk_by(|one, next| one + BLOCK as u64 == *next).count()
    };
    for (piece, others) in pieces(0).zip(pieces(8)) {
        append(&group, &piece);
        append(&other, &others);
    }
    assert_eq!(runs(0), 4, "a write is never torn by another stream's");

    durable(|done| store.remove_group(CopysetId(2), done)).expect("remove");
    next_batch(&group);
    assert_eq!(store.usage().data_blocks_logged, 4 * 256, "there are gaps now");
    pieces(4).for_each(|piece| append(&group, &piece));
    assert_eq!(runs(4), 1, "gaps are not filled while there is room behind them");
}

#[test]
fn an_entry_that_is_applied_twice_ends_in_the_same_bytes() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let [first, second] = [blocks_entry(0, 2), blocks_entry(1, 2)];
    durable(|done| group.append(vec![first.clone(), second.clone()], done)).expect("append");
    for _ in 0..3 {
        apply(&group, &first, 0);
        apply(&group, &second, BLOCK as u32);
        crate::rig::checkpoint(&store).expect("checkpoint");
    }
    let want = [&first.payload[..BLOCK], &second.payload].concat();
    assert_eq!(group.read(key(), 0, 3 * BLOCK as u32).expect("read"), want);
    assert_eq!(store.usage().data_blocks_used, 3);
}

#[test]
fn a_payload_applied_at_an_unaligned_offset_is_rewritten() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let entry = blocks_entry(0, 2);
    append(&group, &entry);
    apply(&group, &entry, 100);
    purge(&store, &group, entry.position);
    next_batch(&group);
    assert_eq!(group.read(key(), 100, 2 * BLOCK as u32).expect("read"), *entry.payload);
    let usage = store.usage();
    assert_eq!((usage.data_blocks_logged, usage.data_blocks_used), (0, 3), "{usage:?}");
}

#[test]
fn payloads_past_the_logs_share_go_into_its_records() {
    let disk = sim(SIZE, 8 << 20);
    let (store, group) = start(&disk);
    let most = store.usage().data_blocks_logged_max;
    let entries: Vec<LogEntry> = (0..most / 256 + 2).map(|i| blocks_entry(i, 256)).collect();
    for entry in &entries {
        append(&group, entry);
        apply(&group, entry, (entry.position.index as u32 % 4) << 20);
    }
    let usage = store.usage();
    assert!(usage.data_blocks_logged <= most && usage.log_sixteenths() >= 8, "{usage:?}");
    assert!(usage.wal_bytes_used > 1 << 20, "{usage:?}");
    assert_eq!(group.entries(0..99, usize::MAX).expect("read back"), entries);
    let last = entries.last().expect("some");
    let at = (last.position.index as u32 % 4) << 20;
    assert_eq!(group.read(key(), at, 1 << 20).expect("read"), *last.payload);
}

#[test]
fn a_torn_payload_of_the_last_batch_is_cut() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let entries = [blocks_entry(0, 2), blocks_entry(1, 2)];
    for entry in &entries {
        append(&group, entry);
    }
    drop((group, store));
    let [at] = places(&disk, &entries[1].payload[BLOCK..])[..] else { panic!("one place") };
    disk.flip_bit(at + 77, 3);
    let (store, found) = open(&disk);
    assert_eq!(found[0].log_state.last, Some(entries[0].position));
    let group = &found[0].group;
    assert_eq!(group.entries(0..9, usize::MAX).expect("read back"), entries[..1]);
    assert_eq!(store.usage().data_blocks_logged, 2);
    append(group, &entries[1]);
}

/// Discarding the batch could drop acknowledged entries, and accepting it could accept stale blocks.
#[test]
fn a_device_is_corrupt_if_a_payload_of_its_last_batch_cannot_be_read() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let entries = [blocks_entry(0, 2), blocks_entry(1, 2)];
    durable(|done| group.append(entries.to_vec(), done)).expect("append");
    drop((group, store));
    let [at] = places(&disk, &entries[0].payload[BLOCK..])[..] else { panic!("one place") };
    assert!(unmarked_payloads(disk.clone()).expect("a log").contains(&at));
    disk.fail_reads_of(at);
    let torn = Arc::new(disk.after_kill());
    let [other] = places(&disk, &entries[1].payload[BLOCK..])[..] else { panic!("one place") };
    torn.flip_bit(other, 0);
    assert_eq!(open(&torn).1[0].group.log_state().last, None);
    let error = Store::open(disk, options()).map(drop).expect_err("it has opened");
    assert!(matches!(&error, StoreError::Corrupt { what } if what.contains("verified")), "{error}");
}

#[test]
fn a_damaged_payload_that_was_acknowledged_is_reported() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let entry = blocks_entry(0, 2);
    append(&group, &entry);
    next_batch(&group);
    drop((group, store));
    let [at] = places(&disk, &entry.payload[..BLOCK])[..] else { panic!("one place") };
    disk.flip_bit(at, 0);
    let (store, found) = open(&disk);
    assert_eq!(found[0].log_state.last, Some(entry.position));
    let read = found[0].group.entries(0..9, usize::MAX);
    assert!(matches!(&read, Err(StoreError::Corrupt { what }) if what.contains("payload")));
    assert!(store.failure().is_none());
}

/// Until another batch follows, recovery validates the last one by its payloads, so they must not
/// be overwritten.
#[test]
fn a_payload_dropped_by_its_own_batch_is_free_only_after_the_next_one() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    let (told, ended) = mpsc::channel();
    let inner = group.clone();
    // Jobs queued from a callback end up in one batch.
    let both = move |result: Result<(), StoreError>| {
        result.expect("durable");
        inner.append(vec![blocks_entry(1, 2)], Box::new(|_| ())).expect("append");
        let done = Box::new(move |result| told.send(result).expect("the test waits"));
        inner.truncate_after(Some(0), done).expect("truncate");
    };
    group.append(vec![entry(1, 0, 10)], Box::new(both)).expect("append");
    ended.recv_timeout(HANG_TIMEOUT).expect("comes").expect("durable");
    assert_eq!(store.usage().data_blocks_logged, 2);
    next_batch(&group);
    assert_eq!(store.usage().data_blocks_logged, 0);
}

#[test]
fn a_purge_past_the_logs_end_frees_its_payloads() {
    let disk = sim(SIZE, 1 << 20);
    let (store, group) = start(&disk);
    append(&group, &blocks_entry(0, 2));
    let upto = LogPosition { term: 2, node: node(), index: 9 };
    durable(|done| group.purge(upto, done)).expect("purge");
    next_batch(&group);
    assert_eq!(store.usage().data_blocks_logged, 0);
    assert_eq!(store.usage().data_blocks_free, store.usage().data_blocks_total);
}

/// A mark stays due while the WAL is full. Until it is written, recovery reads the payloads that
/// the last batch dropped.
#[test]
fn a_full_wal_keeps_payloads_dropped_by_its_last_batch() {
    let disk = sim(SIZE, 1 << 20);
    let idle_mark_after = Duration::from_millis(1);
    // A relocation of the entry that pins the tail would make room for the mark.
    let options = StoreOptions { idle_mark_after, log_relocate_from: NEVER, ..strict() };
    let (store, _) = open_with(&disk, impatient(options));
    let [group, dropped] = [GROUP, CopysetId(2)]
        .map(|id| durable(|done| store.create_group(id, done)).expect("create"));
    // Pins the tail, or the removal would let maintenance make room for the mark.
    append(&group, &blocks_entry(0, 1));
    append(&dropped, &blocks_entry(0, 2));
    // Moves the tail up to that entry now, and not once the WAL is full.
    crate::rig::checkpoint(&store).expect("checkpoint");
    let mut votes = (0u64..).map(|term| {
        durable(|done| {
            group.save_vote(Vote { term, ..Vote::default() }, done);
            Ok(())
        })
    });
    let full = votes.find_map(Result::err);
    assert!(matches!(full, Some(StoreError::WalFull { .. })), "{full:?}");
    durable(|done| store.remove_group(CopysetId(2), done)).expect("there is room for that");
    // Let the writer attempt the mark.
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(store.usage().data_blocks_logged, 1 + 2);
}
