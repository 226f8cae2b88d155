//! One Raft group on the device: its log and its chunk space.

pub(crate) mod apply;
mod committed;
mod damage;
pub(crate) mod digest;
pub(crate) mod install;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod split;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use curve_types::{ChunkKey, CopysetId, Payload, VolumeId};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::engine::backlog;
use crate::engine::core::Core;
use crate::engine::queue::{Job, Queued};
use crate::group::split::Child;
use crate::space::{BegunRead, Fetched, Space};
use crate::store::Owner;
use crate::wal::format::{Record, entry_record_len};
use crate::wal::index::{LogIndex, check_entries};
use crate::wal::payload::{self, Blocks};
use crate::wal::space::{Purpose, WalSpace};
use crate::{
    Apply, BlockSet, Done, LogEntry, LogPosition, LogState, StateProvider, StoreError, Vote,
};

/// State of a group that handles and threads share.
pub(crate) struct GroupInner {
    pub id: CopysetId,
    /// WAL position from which its records count, normally that of its create record; `u64::MAX`
    /// until one is assigned.
    first_lsn: AtomicU64,
    log: Mutex<LogIndex>,
    /// Held while an entry is applied, and while state and tables are read together.
    apply: Mutex<()>,
    pub space: Arc<Space>,
    /// Applied position and state as last captured.
    last_state: Mutex<(Option<LogPosition>, Bytes)>,
    provider: RwLock<Option<Weak<dyn StateProvider>>>,
    /// Groups split off since the last durable checkpoint; see `Apply::split`.
    children: Mutex<Vec<Child>>,
    /// Highest index passed to `begin_apply` since the open. Changed under the apply lock.
    begun: AtomicU64,
}

impl GroupInner {
    pub fn new(
        id: CopysetId,
        first_lsn: u64,
        log: LogIndex,
        space: Arc<Space>,
        state: (Option<LogPosition>, Bytes),
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            first_lsn: AtomicU64::new(first_lsn),
            log: Mutex::new(log),
            apply: Mutex::new(()),
            space,
            last_state: Mutex::new(state),
            provider: RwLock::new(None),
            children: Mutex::default(),
            begun: AtomicU64::new(0),
        })
    }

    pub fn log(&self) -> MutexGuard<'_, LogIndex> {
        self.log.lock()
    }

    /// Changed under the apply lock, except to remove children that have become durable.
    pub fn children(&self) -> MutexGuard<'_, Vec<Child>> {
        self.children.lock()
    }

    pub fn lock_apply(&self) -> MutexGuard<'_, ()> {
        self.apply.lock()
    }

    pub fn created_at(&self, lsn: u64) {
        self.first_lsn.store(lsn, Ordering::Release);
    }

    pub fn first_lsn_is(&self, lsn: u64) -> bool {
        self.first_lsn.load(Ordering::Acquire) == lsn
    }

    /// The applied position and state blob. The caller holds the apply lock. Without a provider,
    /// returns the last captured state, or `HostGone` if the tables are ahead of it: replaying the
    /// difference would copy volumes from their later content.
    pub fn state(&self) -> Result<(Option<LogPosition>, Bytes), StoreError> {
        for _ in 0..HOST_ENDS_WITHIN.as_millis() {
            if let Some(state) = self.known_state() {
                return Ok(state);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(StoreError::HostGone(self.id))
    }

    /// The last captured state.
    pub fn captured_state(&self) -> State {
        self.last_state.lock().clone()
    }

    /// None while the provider is being dropped.
    fn known_state(&self) -> Option<(Option<LogPosition>, Bytes)> {
        let provider = {
            let registered = self.provider.read();
            registered.as_ref().map(Weak::upgrade)
        };
        let now = provider.as_ref().map(|alive| alive.as_ref().map(|provider| provider.state()));
        let known = self.newest_state(now);
        // Only now: this may be the last reference, whose drop calls `set_final_state`.
        drop(provider);
        known
    }

    /// `now` is the provider's state: None without a provider, `Some(None)` if it was dropped.
    fn newest_state(&self, now: Option<Option<State>>) -> Option<State> {
        let mut last = self.last_state.lock();
        match now {
            None => {}
            // After an install, the tables are replaced before the host learns of it.
            Some(Some(now)) if index_of(&now) < index_of(&last) => {}
            Some(Some(now)) => *last = now,
            Some(None) if index_of(&last).unwrap_or(0) < self.begun.load(Ordering::Relaxed) => {
                return None;
            }
            Some(None) => {}
        }
        Some(last.clone())
    }

    fn set_final_state(&self, state: State) {
        let mut last = self.last_state.lock();
        if index_of(&state) >= index_of(&last) {
            *last = state;
        }
    }

    /// Swaps in a snapshot's state, and leaves the old chunks in `staged`. The caller holds the
    /// apply lock. Returns false, without effect, if the group was removed.
    pub fn install(&self, staged: &Space, applied: LogPosition, state: Bytes) -> bool {
        let installed = self.space.swap(staged);
        if installed {
            let mut last = self.last_state.lock();
            *last = (Some(applied), state);
        }
        installed
    }

    /// Restarts the log after an installed snapshot, in memory and in the WAL. `NoGroup` if the
    /// group was removed, since its id may have been reused.
    pub fn rebase(&self, core: &Core, applied: LogPosition) -> Result<(), StoreError> {
        let cost = WalSpace::cost(Record::LEN_MAX);
        core.reserve(2 * cost, Purpose::Open)?;
        let mut log = self.log();
        if log.removed {
            core.wal.written(0, 2 * cost);
            return Err(StoreError::NoGroup(self.id));
        }
        let truncate = (!log.holds(applied)).then_some(Record::Truncate(Some(applied.index)));
        log.installed(applied);
        if truncate.is_none() {
            core.wal.written(0, cost);
        }
        let purge = Job::Record { group: self.id, record: Record::Purge(applied) };
        let purge = Queued { freed: log.take_freed(), ..Queued::new(purge, cost) };
        let truncate =
            truncate.map(|record| Queued::new(Job::Record { group: self.id, record }, cost));
        core.queue.push(truncate.into_iter().chain([purge]), log);
        Ok(())
    }

    /// Called when a checkpoint that contains `applied` is durable.
    pub fn checkpointed(&self, core: &Core, applied: Option<LogPosition>) {
        let mut log = self.log();
        log.checkpointed(applied);
        free_purged(core, log);
    }

    fn provide(&self, provider: &Arc<dyn StateProvider>) {
        let weak = Arc::downgrade(provider);
        *self.provider.write() = Some(weak);
    }
}

/// Frees the payloads of purged entries through the queue, since the purge may not be durable yet.
fn free_purged(core: &Core, mut log: MutexGuard<'_, LogIndex>) {
    let freed = log.take_freed();
    if !freed.is_empty() {
        core.queue.push([Queued { freed, ..Queued::new(Job::Nothing, 0) }], log);
    }
}

/// An applied position and the matching state blob.
pub(crate) type State = (Option<LogPosition>, Bytes);

fn index_of(state: &State) -> Option<u64> {
    state.0.map(|applied| applied.index)
}

/// How long a provider may take to call `set_final_state` after its last reference is dropped.
const HOST_ENDS_WITHIN: Duration = Duration::from_secs(2);

/// Handle to a group. All methods may be called from any thread.
#[derive(Clone)]
pub struct Group {
    pub(crate) owner: Arc<Owner>,
    pub(crate) inner: Arc<GroupInner>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Group({})", self.inner.id)
    }
}

impl Group {
    pub fn id(&self) -> CopysetId {
        self.inner.id
    }

    pub(crate) fn core(&self) -> &Core {
        &self.owner.core
    }

    // ---- log: every call below is one step in the disk's single write order ----

    /// Sets the vote immediately and calls `done` when it is durable.
    pub fn save_vote(&self, vote: Vote, done: Done) {
        let result = self.record(Record::Vote(vote), done, |log| {
            log.vote = Some(vote);
            Ok(())
        });
        if let Err((error, done)) = result {
            done(Err(error));
        }
    }

    pub fn vote(&self) -> Option<Vote> {
        self.inner.log().vote
    }

    /// Appends consecutive entries. They are readable on return and durable at `done`; a store runs
    /// callbacks strictly in call order. On Err nothing was appended and `done` is never called.
    ///
    /// Blocks while more than 64 MiB are queued, and for up to `wal_full_wait` if the WAL is full.
    pub fn append(&self, entries: Vec<LogEntry>, done: Done) -> Result<(), StoreError> {
        let core = self.core();
        check_entries(None, &entries)?;
        core.queue.wait_for_room(&core.device)?;
        let placed: Vec<Option<Blocks>> =
            entries.iter().map(|entry| payload::place(&core.data, &entry.payload)).collect();
        let record_len = |(entry, blocks): (&LogEntry, &Option<Blocks>)| {
            entry_record_len(entry.len(), blocks.as_ref())
        };
        let lens: Vec<usize> = entries.iter().zip(&placed).map(record_len).collect();
        let costs = lens.iter().copied().map(WalSpace::cost);
        let total = costs.clone().sum();
        if let Err(error) = core.reserve(total, Purpose::Entries) {
            payload::release(&core.data, placed.iter().flatten());
            return Err(error);
        }
        let mut log = self.inner.log();
        if let Err(error) = self.appendable(&log, &entries) {
            core.wal.written(0, total);
            payload::release(&core.data, placed.iter().flatten());
            return Err(error);
        }
        let mut queued: Vec<Queued> = Vec::with_capacity(entries.len() + 1);
        queued.extend(self.take_commit_record(&mut log));
        for ((entry, blocks), reserved) in entries.into_iter().zip(placed).zip(costs) {
            let id = log.push(entry.position, entry.len(), Some(entry.clone()), blocks.clone());
            let job = Job::Entry { id, group: self.inner.clone(), entry, blocks };
            queued.push(Queued::new(job, reserved));
        }
        match queued.last_mut() {
            Some(last) => last.done = Some(done),
            None => queued.push(Queued { done: Some(done), ..Queued::new(Job::Nothing, 0) }),
        }
        core.queue.push(queued, log);
        backlog::note_appended(core, lens.iter().sum::<usize>() as u64);
        Ok(())
    }

    fn appendable(&self, log: &LogIndex, entries: &[LogEntry]) -> Result<(), StoreError> {
        match log.removed {
            true => Err(StoreError::NoGroup(self.id())),
            false => check_entries(log.next_index(), entries),
        }
    }

    /// The blocks of a chunk that may differ from the chunk of the same index in `base`, or all
    /// allocated blocks if there is no base. May include identical blocks, but never misses a
    /// changed one.
    pub fn changes(&self, key: ChunkKey, base: Option<VolumeId>) -> Result<BlockSet, StoreError> {
        self.core().device.check()?;
        self.inner.space.changes(key, base)?.ok_or(StoreError::NoGroup(self.id()))
    }

    /// Drops every entry after `last_kept` (`None`: all of them).
    pub fn truncate_after(&self, last_kept: Option<u64>, done: Done) -> Result<(), StoreError> {
        self.record(Record::Truncate(last_kept), done, |log| {
            if !log.can_truncate_after(last_kept) {
                return Err(StoreError::invalid(format!(
                    "truncation after {last_kept:?} would reach into purged entries"
                )));
            }
            log.truncate_after(last_kept);
            Ok(())
        })
        .map_err(|(error, _)| error)
    }

    /// Drops entries up to and including `upto`. They stay on disk, hidden, until a durable
    /// checkpoint contains their effect, so after a crash `LogState::last_purged` may be lower
    /// again; it is never above `applied`. `upto` may be past the last entry if a durable
    /// checkpoint has applied it (after a snapshot install). The log is then empty and continues
    /// after `upto`.
    pub fn purge(&self, upto: LogPosition, done: Done) -> Result<(), StoreError> {
        self.record(Record::Purge(upto), done, |log| {
            log.purge(upto);
            Ok(())
        })
        .map_err(|(error, _)| error)?;
        self.core().maintenance.request_advance();
        Ok(())
    }

    /// The end of a recorded purge that has not taken effect: it was an early one, or recovery has
    /// undone it because no checkpoint covers it. The entries up to there are committed.
    pub fn deferred_purge(&self) -> Option<LogPosition> {
        self.inner.log().deferred_purge()
    }

    /// Completes the `deferred_purge` once its entries have been applied. Unlike `purge`, this
    /// works in a full WAL.
    pub fn resume_purge(&self) {
        let mut log = self.inner.log();
        let Some(upto) = log.deferred_purge() else { return };
        log.purge(upto);
        free_purged(self.core(), log);
    }

    /// Changes the in-memory log and queues the WAL record under one lock, so both agree on order.
    fn record(
        &self,
        record: Record,
        done: Done,
        change: impl FnOnce(&mut LogIndex) -> Result<(), StoreError>,
    ) -> Result<(), (StoreError, Done)> {
        let core = self.core();
        let reserved = WalSpace::cost(Record::LEN_MAX);
        let purpose = match record {
            Record::Truncate(_) | Record::Purge(_) => Purpose::Reclaim,
            _ => Purpose::Control,
        };
        if let Err(error) = core.reserve(reserved, purpose) {
            return Err((error, done));
        }
        let mut log = self.inner.log();
        let changed = match log.removed {
            true => Err(StoreError::NoGroup(self.id())),
            false => change(&mut log),
        };
        if let Err(error) = changed {
            core.wal.written(0, reserved);
            return Err((error, done));
        }
        let job = Job::Record { group: self.id(), record };
        let queued = Queued { job, reserved, freed: log.take_freed(), done: Some(done) };
        core.queue.push([queued], log);
        Ok(())
    }

    /// The entries in `range`, in order, up to `bytes_max` but at least one. Purged and missing
    /// entries are omitted.
    pub fn entries(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StoreError> {
        self.inner.read_entries(self.core(), range, bytes_max, true)
    }

    /// Like `entries`, for callers that only pass payloads to `Apply::write_payload`. Payloads
    /// placed in the data area are not read; a zero-filled placeholder replaces them.
    pub fn entries_to_apply(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StoreError> {
        self.inner.read_entries(self.core(), range, bytes_max, false)
    }

    pub fn log_state(&self) -> LogState {
        self.inner.log().state()
    }

    /// Whether the log still has exactly this entry, even if purged and awaiting a checkpoint.
    pub fn holds(&self, position: LogPosition) -> bool {
        self.inner.log().holds(position)
    }

    /// The entry at `index`, if it precedes `later` and the log `holds` both.
    pub fn position_before(&self, later: LogPosition, index: u64) -> Option<LogPosition> {
        self.inner.log().position_before(later, index)
    }

    /// The latest entry that the log `holds` and that is not after `position`, by term and index.
    pub fn latest_up_to(&self, position: LogPosition) -> Option<LogPosition> {
        self.inner.log().latest_up_to(position)
    }

    // ---- chunk space ----

    /// Registers the source of the applied position and state for checkpoints. Only a weak
    /// reference is kept. Until then, checkpoints repeat the recovered state. Call this before the
    /// first `begin_apply`.
    pub fn set_state_provider(&self, provider: &Arc<dyn StateProvider>) {
        self.inner.provide(provider);
    }

    /// Hands over the final state. A state provider calls this when it is dropped.
    pub fn set_final_state(&self, state: (Option<LogPosition>, Bytes)) {
        self.inner.set_final_state(state);
    }

    /// Starts applying the entry at `index`, or several entries up to it as one unit. Blocks while
    /// the overlay or the dirty pages are at their limit. The guard excludes checkpoints, views and installs, so they see whole
    /// entries. Drop it only after advancing the state machine's applied position, and do not call
    /// log methods while holding it: they may wait for a checkpoint.
    pub fn begin_apply(&self, index: u64) -> Result<Apply<'_>, StoreError> {
        let apply = self.begin_apply_if(index, || true)?;
        Ok(apply.expect("the condition holds"))
    }

    /// As `begin_apply`, but has no effect unless `condition` holds once the wait is over. After
    /// making the condition false, a caller can use `wait_for_apply` to wait for the last entry.
    pub fn begin_apply_if(
        &self,
        index: u64,
        condition: impl FnOnce() -> bool,
    ) -> Result<Option<Apply<'_>>, StoreError> {
        let core = self.core();
        core.wait_for_memory()?;
        let excluded = (core.gate.read(), self.inner.lock_apply());
        if !condition() {
            return Ok(None);
        }
        self.inner.begun.fetch_max(index, Ordering::Relaxed);
        Ok(Some(Apply::new(self, self.inner.space.clone(), index, excluded)))
    }

    /// Waits for the apply in progress, if any, to finish.
    pub fn wait_for_apply(&self) {
        drop(self.inner.lock_apply());
    }

    /// Reads bytes of a chunk; holes read as zeroes. `NoGroup` if the group was removed.
    pub fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<Bytes, StoreError> {
        self.read_payload(key, offset, len).map(Bytes::from)
    }

    /// As `read`, with the blocks' checksums where they are known.
    pub fn read_payload(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<Payload, StoreError> {
        self.core().device.check()?;
        self.inner.space.read(key, offset, len)?.ok_or(StoreError::NoGroup(self.id()))
    }

    /// Asynchronous `read_payload`. After submission, the thread that reaps `Store::async_reads` calls
    /// `fetched`, which must not block. Some reads are declined; see `BegunRead`.
    pub fn begin_read(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
        fetched: Box<dyn FnOnce(Fetched) + Send>,
    ) -> Result<BegunRead, StoreError> {
        self.core().device.check()?;
        self.inner.space.begin_read(key, offset, len, fetched)
    }

    /// All chunks that hold data now, in order. Reads all pages. `NoGroup` if the group was removed.
    pub fn chunk_keys(&self) -> Result<Vec<ChunkKey>, StoreError> {
        self.inner.space.current_chunks().ok_or(StoreError::NoGroup(self.id()))?.keys()
    }

    /// Allocated blocks per volume; a shared block counts for each volume. `NoGroup` if the group
    /// was removed.
    pub fn used_blocks(&self) -> Result<BTreeMap<VolumeId, u64>, StoreError> {
        let chunks = self.inner.space.current_chunks().ok_or(StoreError::NoGroup(self.id()))?;
        Ok(chunks.blocks_by_volume())
    }

    /// The allocated blocks of these volumes; 0 if the group was removed.
    pub fn blocks_of(&self, volumes: &[VolumeId]) -> u64 {
        let chunks = self.inner.space.current_chunks();
        chunks.map_or(0, |chunks| volumes.iter().map(|id| chunks.blocks_of(*id)).sum())
    }

    /// Counts the blocks that overlap the range and whose overwrite would free nothing.
    pub fn unowned_blocks(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<crate::UnownedBlocks, StoreError> {
        self.inner.space.unowned_blocks(key, offset, len)
    }

    /// Indices of the chunk's blocks outside the overlay (on the device or lost), in order. Blocks
    /// shared with the base chunk are omitted, since they are listed for that chunk.
    pub fn table_blocks(&self, key: ChunkKey) -> Result<Vec<u16>, StoreError> {
        self.inner.space.table_blocks(key)
    }

    pub(crate) fn check_exists(&self) -> Result<(), StoreError> {
        match self.inner.log().removed {
            true => Err(StoreError::NoGroup(self.id())),
            false => Ok(()),
        }
    }
}
