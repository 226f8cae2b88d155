//! The open device: threads, groups, checkpoints, usage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, CopysetId};
use parking_lot::{Mutex, RwLock};

use crate::device::growth::mapped;
use crate::device::health::Device;
use crate::device::root::{self, Root};
use crate::device::superblock;
use crate::disk::Commits;
use crate::engine::core::{Core, Maintenance};
use crate::engine::group_state::GroupInner;
use crate::engine::maintenance::MaintenanceThread;
use crate::engine::owner::Owner;
use crate::engine::queue::{Job, Queue, Queued};
use crate::engine::relocate::cost_of_records;
use crate::engine::simulate::{Loops, is_simulated};
use crate::engine::writer::{Writer, WriterStats};
use crate::map::budget::Budget;
use crate::map::chunk_map::{ChunkMap, PageStore};
use crate::recovery::{Durable, Recovery, recover};
use crate::space::data::DataArea;
use crate::space::{Reclaim, Space};
use crate::wal::capture::Capture;
use crate::wal::format::Record;
use crate::wal::index::{LogIndex, Slot};
use crate::wal::ring::Ring;
use crate::wal::space::{Purpose, WalSpace, relocation_room};
use crate::wal::spill::Spill;
use crate::{
    AsyncReads, Disk, Done, Group, LogPosition, LogState, Retention, StoreError, StoreOptions,
    Superblock, Usage, Vote,
};

/// The overlay is limited to 1/`OVERLAY_PART` of the data area, so that the flush reserve stays
/// small on a small device.
const OVERLAY_PART: u64 = 48;
/// Minimum overlay size.
const OVERLAY_MIN: u64 = 1 << 20;
/// A backlog is long from this part of the ring on, or from this many bytes.
const LONG_BACKLOG_PART: u64 = 16;
const LONG_BACKLOG_MAX: u64 = 32 << 20;

/// A group found at open. The host replays the entries after `applied` that it knows are committed.
#[derive(Clone, Debug)]
pub struct RecoveredGroup {
    pub group: Group,
    pub vote: Option<Vote>,
    pub log_state: LogState,
    /// Last entry whose effect the chunk tables and `state` contain.
    pub applied: Option<LogPosition>,
    /// Blob of the last checkpoint; empty when there was none.
    pub state: Bytes,
}

/// Handle to an open device. When the last handle is dropped (groups, views and installs count),
/// queued writes are completed and the threads exit.
#[derive(Clone)]
pub struct Store {
    owner: Arc<Owner>,
}

impl Store {
    /// Opens a formatted device: last checkpoint plus WAL. The groups come back sorted by id.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
    ) -> Result<(Self, Vec<RecoveredGroup>), StoreError> {
        let superblock = superblock::load(&*disk)?;
        let _span = tracing::info_span!("open_store", device = %superblock.device).entered();
        if superblock.has_log_device() && !disk.has_log() {
            let what = "its WAL is on a separate device, which was not specified".to_owned();
            return Err(StoreError::Unusable { what });
        }
        let options = options.for_device(superblock.size);
        let device = Arc::new(Device::new(mapped(disk, &superblock)));
        // Recovery must not rely on data that is only in a volatile write cache.
        device.sync("sync before recovery")?;
        let root = root::load(device.disk(), &superblock)?;
        let layout = superblock.layout;
        let ring = Ring::of(device.clone(), &layout);
        let pages = PageStore::new(device.clone(), &layout, options.table_bytes_max);
        let (found, durable) = recover(&superblock, &root, &ring, &pages, options.verify)?;
        if root.directory.is_some() {
            device.set_paged();
        }
        let end = found.end;
        // Checked before any write, so that repeated starts cannot reach the known number.
        let last = end.seq.saturating_sub(1);
        if last < options.known_batch {
            return Err(StoreError::Reverted { last, known: options.known_batch });
        }
        if end.is_torn {
            tracing::warn!(
                position = end.lsn,
                batch = end.seq,
                "discarding a torn, unacknowledged write at the end of the WAL"
            );
        }
        let open = found
            .starts_generation
            .then_some((CopysetId::MDS, Record::Open { is_torn: end.is_torn }));
        let purges = found.purges.iter().map(|(id, upto)| (*id, Record::Purge(*upto)));
        let records = open.into_iter().chain(purges).collect();
        let next = found.next.clone();
        let (core, recovered) = build_core(superblock, options, ring, pages, &root, found);
        let owner = start_threads(core, durable, next)?;
        let store = Self { owner: owner.clone() };
        store.record_open(records)?;
        store.core().wake_for_backlog();
        let groups = recovered
            .into_iter()
            .map(|(inner, applied, state)| {
                let (vote, log_state) = inner.log().vote_and_state();
                let group = Group { owner: owner.clone(), inner };
                RecoveredGroup { group, vote, log_state, applied, state }
            })
            .collect();
        Ok((store, groups))
    }

    /// Makes the records with which an open begins durable.
    fn record_open(&self, records: Vec<(CopysetId, Record)>) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }
        let core = self.core();
        let cost = WalSpace::cost(Record::LEN_MAX);
        core.reserve(records.len() as u64 * cost, Purpose::Open)?;
        let queued = |(group, record)| Queued::new(Job::Record { group, record }, cost);
        core.await_done(|done| {
            core.queue.push(records.into_iter().map(queued).chain([Queued::barrier(done)]), ());
        })
    }

    pub(crate) fn core(&self) -> &Core {
        &self.owner.core
    }

    /// Lets the device migrate to format 1, which versions up to 0.2.0 refuse. The next checkpoint
    /// does that, and is requested now.
    pub fn allow_pages(&self) {
        if !self.core().may_migrate.swap(true, Ordering::Relaxed) && !self.is_paged() {
            self.core().maintenance.request_checkpoint();
        }
    }

    /// Durably declares format 2, which releases before 0.4.0 refuse. It is for a host that does not
    /// know the feature level before its store is open, and never calls `allow_pages`.
    pub fn allow_growth(&self) -> Result<(), StoreError> {
        let Core { superblock, device, .. } = self.core();
        if superblock.allows_growth() {
            return Ok(());
        }
        device.check()?;
        let written = superblock::write_copies(device.disk(), &superblock.in_format_2());
        written.map_err(|error| device.fail(error))
    }

    /// Whether the newest checkpoint has format 1.
    pub fn is_paged(&self) -> bool {
        self.core().device.is_paged()
    }

    /// Bytes of memory for the allocator and the reference counts, which no option limits.
    pub fn allocation_bytes(&self) -> u64 {
        let data = &self.core().data;
        data.blocks_total / 8 + data.pages.ledger.with(|ledger| ledger.memory())
    }

    pub fn superblock(&self) -> &Superblock {
        &self.core().superblock
    }

    fn handle(&self, inner: Arc<GroupInner>) -> Group {
        Group { owner: self.owner.clone(), inner }
    }

    pub fn group(&self, id: CopysetId) -> Option<Group> {
        let groups = self.core().groups.read();
        groups.get(&id).cloned().map(|inner| self.handle(inner))
    }

    /// All groups, sorted by id.
    pub fn groups(&self) -> Vec<Group> {
        self.core().groups().into_iter().map(|inner| self.handle(inner)).collect()
    }

    /// Creates an empty group: usable on return, durable at `done`. An existing one is refused.
    pub fn create_group(&self, id: CopysetId, done: Done) -> Result<Group, StoreError> {
        let core = self.core();
        let reserved = WalSpace::cost(Record::LEN_MAX);
        core.reserve(reserved, Purpose::Control)?;
        let mut groups = core.groups.write();
        if groups.contains_key(&id) {
            core.wal.written(0, reserved);
            return Err(StoreError::invalid(format!("copyset {id} exists already")));
        }
        let chunks = ChunkMap::new(&core.data.pages);
        let space = core.add_space(Space::new(core.data.clone(), chunks, Arc::default()));
        let inner = GroupInner::new(id, u64::MAX, LogIndex::default(), space, (None, Bytes::new()));
        groups.insert(id, inner.clone());
        let job = Job::Create { group: inner.clone() };
        core.queue.push([Queued { done: Some(done), ..Queued::new(job, reserved) }], groups);
        Ok(self.handle(inner))
    }

    /// Removes a group and all its data, durable at `done`.
    pub fn remove_group(&self, id: CopysetId, done: Done) -> Result<(), StoreError> {
        let core = self.core();
        let reserved = WalSpace::cost(Record::LEN_MAX);
        core.reserve(reserved, Purpose::Open)?;
        let mut groups = core.groups.write();
        let Some(inner) = groups.remove(&id) else {
            core.wal.written(0, reserved);
            return Err(StoreError::NoGroup(id));
        };
        {
            let mut log = inner.log();
            log.clear();
            let job = Job::Record { group: id, record: Record::RemoveGroup };
            let queued = Queued { job, reserved, freed: log.take_freed(), done: Some(done) };
            core.queue.push([queued], log);
        }
        drop(groups);
        let children = {
            // Excludes a concurrent split.
            let _whole_entries = inner.lock_apply();
            core.retire(&inner.space);
            inner.abandon_children()
        };
        children.into_iter().try_for_each(|(child, left)| {
            left(Err(StoreError::NoGroup(id)));
            self.remove_group(child, Box::new(|_| ()))
        })
    }

    /// Calls `done` once all entries staged so far are durable. Callbacks run in call order.
    pub fn flush_log(&self, done: Done) {
        self.core().queue.push([Queued::barrier(done)], ());
    }

    /// Starts a checkpoint of all groups that covers at least what was applied before the call.
    pub fn checkpoint(&self, done: Done) {
        match self.core().device.check() {
            Ok(()) => self.core().maintenance.checkpoint(done),
            Err(error) => done(Err(error)),
        }
    }

    /// The queue behind `Group::begin_read`; reads complete when it is reaped. None if the disk
    /// supports only blocking reads.
    pub fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        self.core().device.disk().async_reads()
    }

    /// See `Disk::io_path`.
    pub fn io_path(&self) -> &'static str {
        self.core().device.disk().io_path()
    }

    /// The number of the last synced WAL batch with records; the loss of a later mark is harmless.
    /// It never decreases, also across restarts that pass it as `StoreOptions::known_batch`.
    pub fn durable_batch(&self) -> u64 {
        self.core().durable_batch.load(Ordering::Acquire)
    }

    /// Fails the store, so that nothing more is written or acknowledged.
    pub fn fail(&self, error: StoreError) {
        self.core().device.fail(error);
    }

    /// Commit latency statistics of the device.
    pub fn commits(&self) -> Commits {
        *self.core().stats.commits()
    }

    /// Latency statistics of the flusher's writes, if the WAL has its own device. Commit latency
    /// would not reveal a slow data device then.
    pub fn deferred_writes(&self) -> Commits {
        match self.superblock().has_log_device() {
            true => *self.core().data.writes(),
            false => Commits::default(),
        }
    }

    pub fn usage(&self) -> Usage {
        self.core().usage()
    }

    /// Registers a callback that asks the host to purge; the store checkpoints by itself. It runs
    /// on any thread and must not block. It fires when the log becomes half full (see
    /// `Usage::log_sixteenths`) or reaches `log_pressure_entries`, again for each further 1/16,
    /// before an append waits for space in a full WAL, and in `request_wal_usage`.
    pub fn on_wal_pressure(&self, callback: Box<dyn Fn() + Send + Sync>) {
        *self.core().pressure.write() = Some(callback);
    }

    /// The WAL usage up to which a host may admit entries. In a small ring, the rest is needed to
    /// relocate the largest entry without spilling it to the data area.
    pub fn wal_bytes_admissible(&self) -> u64 {
        let len = self.core().wal.len;
        len - relocation_room(len)
    }

    /// Frees WAL space in the background until at most `target` bytes are in use, even below
    /// `log_relocate_from`. The request expires after `wal_full_wait` unless it is repeated.
    pub fn request_wal_usage(&self, target: u64) {
        let core = self.core();
        // Checkpoints keep up to a quarter in use anyway. Spilled entries lower the host's limits.
        let lowest = (core.wal.len / 4).saturating_sub(core.data.alloc.lock().spilled_bytes());
        if core.wal.set_target(target.max(lowest), core.options.wal_full_wait) {
            core.maintenance.request_advance();
            core.call_pressure();
        }
    }

    /// Whether a `request_wal_usage` is still pending.
    pub fn is_wal_space_requested(&self) -> bool {
        self.core().wal.has_target()
    }

    /// For how long such requests have been pending without interruption.
    pub fn wal_space_requested_for(&self) -> Duration {
        self.core().wal.target_age().unwrap_or_default()
    }

    /// See `StoreOptions`.
    pub fn log_pressure_entries(&self) -> u64 {
        self.core().options.log_pressure_entries
    }

    /// Registers a callback that runs once when the store fails, or immediately if it already has.
    pub fn on_failure(&self, callback: Box<dyn FnOnce(StoreError) + Send>) {
        self.core().device.on_failure(callback);
    }

    /// The error that failed the store, if any.
    pub fn failure(&self) -> Option<StoreError> {
        self.core().device.failure()
    }

    /// Whether the entries that no checkpoint has applied would hinder other groups if their own
    /// stayed without a quorum. Either they are costly to relocate on every lap, or they take much of
    /// the payload blocks or the entry limit, which a relocation does not free.
    pub fn has_long_backlog(&self) -> bool {
        let core = self.core();
        let (mut bytes, mut entries, mut blocks) = (0, 0, 0);
        for group in core.groups() {
            let log = group.log();
            let from = log.first_unapplied();
            let (its_entries, its_blocks, _) = log.extent_from(from).unwrap_or_default();
            bytes += cost_of_records(core, log.slots_from(from).map(Slot::record_len).sum());
            entries += its_entries;
            blocks += its_blocks;
        }
        bytes > LONG_BACKLOG_MAX.min(core.wal.len / LONG_BACKLOG_PART)
            || entries > core.options.log_pressure_entries / 2
            || blocks > core.data.logged_max() / 4
    }

    /// The cost of keeping one more entry with a payload of this length, in a batch of its own.
    pub fn retention_of_entry(&self, payload_len: usize) -> Retention {
        let (core, len) = (self.core(), payload_len as u64);
        match payload_len > core.data.deferred_max && len.is_multiple_of(BLOCK_SIZE) {
            true => Retention::new(core, 1, len / BLOCK_SIZE, BLOCK_SIZE),
            false => Retention::new(core, 1, 0, BLOCK_SIZE + len),
        }
    }
}

type RecoveredInner = (Arc<GroupInner>, Option<LogPosition>, Bytes);

fn build_core(
    superblock: Superblock,
    options: StoreOptions,
    ring: Ring,
    pages: Arc<PageStore>,
    root: &Root,
    found: Recovery,
) -> (Arc<Core>, Vec<RecoveredInner>) {
    let (layout, device) = (superblock.layout, pages.device.clone());
    let checkpoint_bytes = root.frames_len().max(pages.blobs.used_bytes());
    let data_len = layout.data_blocks * BLOCK_SIZE;
    let overlay =
        Budget::new(options.overlay_bytes_max.min(data_len / OVERLAY_PART).max(OVERLAY_MIN));
    let mut data = DataArea::new(pages, layout.data_offset, found.alloc, overlay);
    data.spill_reserve = Spill::reserve(layout.wal_len);
    data.losses.store(found.losses, Ordering::Relaxed);
    let data = Arc::new(if superblock.has_log_device() { data.deferring() } else { data });
    let recovered: Vec<RecoveredInner> = found
        .groups
        .into_iter()
        .map(|(id, group)| {
            let first_lsn = found.next.groups.get(&id).map_or(0, |known| known.first_lsn);
            let space = Space::new(data.clone(), group.chunks, Arc::default());
            let state = (group.applied, group.state.clone());
            (GroupInner::new(id, first_lsn, group.log, space, state), group.applied, group.state)
        })
        .collect();
    let reclaim = Arc::new(Reclaim::recovered());
    let dropped = Space::new(data.clone(), ChunkMap::new(&data.pages), reclaim);
    dropped.drop_pages(found.dropped);
    let spaces = recovered.iter().map(|(group, ..)| group.space.clone()).chain([dropped.clone()]);
    let core = Arc::new(Core {
        wal: WalSpace::new(layout.wal_len, root.tail_lsn, found.end.lsn, root.checkpoint_lsn),
        may_migrate: AtomicBool::new(superblock.format == superblock::FORMAT_1),
        durable_batch: AtomicU64::new(options.known_batch),
        superblock,
        options,
        device: device.clone(),
        ring,
        queue: Queue::default(),
        data,
        groups: RwLock::new(recovered.iter().map(|(g, _, _)| (g.id, g.clone())).collect()),
        admitting: Mutex::default(),
        spaces: Mutex::new(spaces.collect()),
        gate: RwLock::default(),
        maintenance: Maintenance::default(),
        root: Mutex::new(root.clone()),
        root_seq: AtomicU64::new(root.seq),
        checkpoint_bytes: AtomicU64::new(checkpoint_bytes),
        pressure: RwLock::default(),
        stats: WriterStats::default(),
        loops: Mutex::default(),
    });
    core.retire(&dropped);
    let weak = Arc::downgrade(&core);
    device.set_wakers(Box::new(move || {
        if let Some(core) = weak.upgrade() {
            core.wake_all();
        }
    }));
    (core, recovered)
}

fn start_threads(
    core: Arc<Core>,
    durable: Durable,
    next: Capture,
) -> Result<Arc<Owner>, StoreError> {
    let writer = Writer::new(core.clone(), next);
    let maintenance = MaintenanceThread::new(core.clone(), durable);
    if is_simulated() {
        *core.loops.lock() = Some(Loops::start(&core, writer, maintenance));
        return Ok(Arc::new(Owner { core, threads: None }));
    }
    let spawn = |name: &str, body: Box<dyn FnOnce() + Send>| {
        let span = tracing::info_span!(parent: None, "store", device = %core.superblock.device);
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || span.in_scope(body))
            .map_err(|source| StoreError::io("start a thread", 0, source))
    };
    let io = spawn("curve-store-io", Box::new(move || writer.run()))?;
    let threads = match spawn("curve-store-up", Box::new(move || maintenance.run())) {
        Ok(up) => Some([up, io]),
        Err(error) => {
            core.queue.close();
            return Err(error);
        }
    };
    Ok(Arc::new(Owner { core, threads }))
}
