//! Shared by the store's tests: simulated devices, waiting for callbacks, made-up entries.

pub mod crashes;
pub mod model;
pub mod ring;

use std::cell::Cell;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_store::{
    Done, FormatOptions, Group, Install, LogEntry, LogPosition, RecoveredGroup, SimDisk,
    StateProvider, Store, StoreError, StoreOptions, Written, format_small, last_batch_blocks,
};
use curve_types::{ChunkIndex, ChunkKey, ClusterId, DeviceId, VolumeId, crc32c};

/// The deadline of every wait. It only detects hangs.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// The size of a test: `long` with `cargo xtask test --long`.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if std::env::var_os("CURVE_LONG").is_some() { long } else { short }
}

/// Leader of every made-up entry.
pub fn node() -> DeviceId {
    DeviceId::from_bytes([9; 16])
}

pub fn sim(size: u64, wal_len: u64) -> Arc<SimDisk> {
    sim_small(size, wal_len, u64::MAX)
}

/// Format options with random ids.
pub fn format_options(size: u64) -> FormatOptions {
    let (cluster, device) = (ClusterId::random(), DeviceId::random());
    FormatOptions { cluster, device, name: "test".into(), size }
}

pub fn sim_small(size: u64, wal_len: u64, data_blocks: u64) -> Arc<SimDisk> {
    let disk = SimDisk::new(size);
    format_small(&disk, &format_options(size), wal_len, data_blocks).expect("format");
    Arc::new(disk)
}

pub fn options() -> StoreOptions {
    StoreOptions {
        idle_mark_after: Duration::from_millis(2),
        wal_full_wait: HANG_TIMEOUT,
        verify: true,
        ..StoreOptions::default()
    }
}

/// For tests that run into a full WAL, or wait until a request for its space expires.
pub fn impatient(options: StoreOptions) -> StoreOptions {
    StoreOptions { wal_full_wait: Duration::from_millis(300), ..options }
}

/// For tests that count batches, WAL bytes or operations, since the number of idle marks depends on
/// timing.
pub fn unmarked(options: StoreOptions) -> StoreOptions {
    StoreOptions { idle_mark_after: Duration::from_secs(3600), ..options }
}

pub fn open(disk: &Arc<SimDisk>) -> (Store, Vec<RecoveredGroup>) {
    open_with(disk, options())
}

pub fn open_with(disk: &Arc<SimDisk>, options: StoreOptions) -> (Store, Vec<RecoveredGroup>) {
    let (store, groups) = Store::open(disk.clone(), options).expect("open");
    if IS_PAGED.get() && !store.is_paged() {
        migrate(&store);
    }
    (store, groups)
}

pub fn migrate(store: &Store) {
    store.allow_pages();
    checkpoint(store).expect("checkpoint");
    assert!(store.is_paged());
}

thread_local! {
    /// Whether `open_with` migrates devices to format 1.
    static IS_PAGED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a test on devices of format 1.
pub fn paged(test: impl Fn()) {
    println!("format 1");
    IS_PAGED.set(true);
    test();
    IS_PAGED.set(false);
}

/// Runs a test on devices of format 0, and again on devices of format 1.
pub fn each_format(test: impl Fn()) {
    test();
    paged(test);
}

/// Runs something that takes a callback, and waits for the callback.
pub fn durable<T>(start: impl FnOnce(Done) -> Result<T, StoreError>) -> Result<T, StoreError> {
    let (sender, receiver) = mpsc::channel();
    let started = start(Box::new(move |result| {
        let _ = sender.send(result);
    }))?;
    receiver.recv_timeout(HANG_TIMEOUT).expect("the callback comes").map(|()| started)
}

pub fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + HANG_TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Waits until the last durable batch is the mark of an idle WAL.
pub fn wait_for_mark(disk: &SimDisk) {
    /// Of the number of records in a batch header; see `FORMAT.md`.
    const RECORDS_OFFSET: u64 = 60;
    wait_until("a mark", || {
        let synced = Arc::new(disk.after_crash(|| false));
        let blocks = last_batch_blocks(synced.clone()).expect("a WAL");
        blocks.first().is_none_or(|at| synced.peek(at + RECORDS_OFFSET, 4) == [0; 4])
    });
}

pub fn relocating_from(sixteenths: u64) -> StoreOptions {
    StoreOptions { log_relocate_from: sixteenths, prezero: false, ..options() }
}

pub fn append(group: &Group, entry: &LogEntry) {
    durable(|done| group.append(vec![entry.clone()], done)).expect("append");
}

pub fn checkpoint(store: &Store) -> Result<(), StoreError> {
    durable(|done| {
        store.checkpoint(done);
        Ok(())
    })
}

/// Writes a checkpoint in which the group has applied this entry.
pub fn checkpoint_at(store: &Store, group: &Group, applied: LogPosition) {
    let provider: Arc<dyn StateProvider> = Arc::new(Blob(Some(applied), Bytes::new()));
    group.set_state_provider(&provider);
    checkpoint(store).expect("checkpoint");
}

/// The position of an entry of term 1.
pub fn at(index: u64) -> LogPosition {
    entry(1, index, 0).position
}

pub fn entry_of(term: u64, index: u64, payload: &[u8]) -> LogEntry {
    LogEntry {
        position: LogPosition { term, node: node(), index },
        kind: 1,
        header: Bytes::copy_from_slice(&index.to_le_bytes()),
        payload: Bytes::copy_from_slice(payload).into(),
    }
}

pub fn entry(term: u64, index: u64, len: usize) -> LogEntry {
    let period: Vec<u8> = (0..256).map(|i| (i * 7 + index + term * 3) as u8).collect();
    entry_of(term, index, &period.repeat(len.div_ceil(256))[..len])
}

/// Blocks that differ from each other and from those of other versions, but all have one CRC: each
/// has a short record that ends in its own CRC, among zeroes.
pub fn blocks_with_one_crc(version: u32, count: u32) -> Vec<u8> {
    let block = |number: u32| {
        let fields = [version, number].map(u32::to_le_bytes).concat();
        [&[0; 1000][..], &fields, &crc32c(&[&fields]).to_le_bytes(), &[0; 3084]].concat()
    };
    (0..count).map(block).collect::<Vec<_>>().concat()
}

/// Bytes that a checkpoint writes now.
pub fn written_by_checkpoint(store: &Store) -> u64 {
    let before = store.usage().checkpoint_bytes_written;
    checkpoint(store).expect("checkpoint");
    store.usage().checkpoint_bytes_written - before
}

/// Puts blocks into an install, with unknown write indexes.
pub fn put(install: &Install, key: ChunkKey, offset: u32, data: Vec<u8>) -> Result<(), StoreError> {
    let written = vec![Written::UNKNOWN; data.len() / 4096];
    install.put(key, offset, &data.into(), &written)
}

pub fn chunk(volume: VolumeId, index: u32) -> ChunkKey {
    ChunkKey { volume, index: ChunkIndex(index) }
}

/// A state provider with a fixed state.
pub struct Blob(pub Option<LogPosition>, pub Bytes);

impl StateProvider for Blob {
    fn state(&self) -> (Option<LogPosition>, Bytes) {
        (self.0, self.1.clone())
    }
}
