//! One Raft group on the device: its log and its chunk space.

pub(crate) mod apply;
pub(crate) mod content_digest;
mod damage;
pub(crate) mod digest;
pub(crate) mod install;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod split;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{ChunkIndex, ChunkKey, CopysetId, Payload, VolumeId};

use crate::engine::core::Core;
use crate::engine::group_state::{GroupInner, free_purged};
use crate::engine::owner::Owner;
use crate::engine::queue::{Job, Queued};
use crate::space::{BegunRead, Fetched};
use crate::wal::format::{Record, entry_record_len};
use crate::wal::index::{LogIndex, check_entries};
use crate::wal::payload::{self, PlacedPayload};
use crate::wal::space::{Purpose, WalSpace};
use crate::{
    Apply, BlockSet, Done, LogEntry, LogPosition, LogState, StateProvider, StoreError, Vote,
};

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

    /// `stage`, then `Store::flush_log`. On Err, `done` is never called.
    pub fn append(&self, entries: Vec<LogEntry>, done: Done) -> Result<(), StoreError> {
        self.stage(entries)?;
        self.core().queue.push([Queued::barrier(done)], ());
        Ok(())
    }

    /// Appends consecutive entries, or none on Err. They are readable on return, and are written by
    /// the next `Store::flush_log` at the latest.
    ///
    /// Blocks while more than 64 MiB are queued, and for up to `wal_full_wait` if the WAL is full.
    pub fn stage(&self, entries: Vec<LogEntry>) -> Result<(), StoreError> {
        let core = self.core();
        check_entries(None, &entries)?;
        core.queue.wait_for_room(&core.device)?;
        let placed: Vec<Option<PlacedPayload>> =
            entries.iter().map(|entry| payload::place(&core.data, &entry.payload)).collect();
        let record_len = |(entry, placed): (&LogEntry, &Option<PlacedPayload>)| {
            entry_record_len(entry.len(), placed.as_ref().map(|it| &it.blocks))
        };
        let lens: Vec<usize> = entries.iter().zip(&placed).map(record_len).collect();
        let costs = lens.iter().copied().map(WalSpace::cost);
        let total = costs.clone().sum();
        if let Err(error) = core.reserve(total, Purpose::Entries) {
            payload::release(&core.data, placed.iter().flatten().map(|it| &it.blocks));
            return Err(error);
        }
        let mut log = self.inner.log();
        if let Err(error) = self.appendable(&log, &entries) {
            core.wal.written(0, total);
            payload::release(&core.data, placed.iter().flatten().map(|it| &it.blocks));
            return Err(error);
        }
        let mut queued: Vec<Queued> = Vec::with_capacity(entries.len() + 1);
        queued.extend(self.take_commit_record(&mut log));
        for ((entry, placed), reserved) in entries.into_iter().zip(placed).zip(costs) {
            let blocks = placed.as_ref().map(|it| it.blocks.clone());
            let id = log.push(entry.position, entry.len(), Some(entry.clone()), blocks);
            let job = Job::Entry { id, group: self.inner.clone(), entry, placed };
            queued.push(Queued::new(job, reserved));
        }
        core.queue.stage(queued);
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

    /// The chunks for which `changes` may not be empty, among those in the shard of `first`, from it
    /// up to `end`. Reads no page that the volume shares with `base`.
    pub fn changed_chunks(
        &self,
        first: ChunkKey,
        end: ChunkIndex,
        base: Option<VolumeId>,
    ) -> Result<Vec<ChunkIndex>, StoreError> {
        self.core().device.check()?;
        let chunks = self.inner.space.current_chunks().ok_or(StoreError::NoGroup(self.id()))?;
        chunks.changed_chunks(first, end, base)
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

    /// The end of a recorded purge that recovery has undone because no checkpoint covers it. The
    /// entries up to there are committed.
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

    /// `entries`, or without payloads `entries_to_apply`, unless that would read from the device.
    pub fn cached_entries(
        &self,
        range: Range<u64>,
        bytes_max: usize,
        with_payloads: bool,
    ) -> Option<Vec<LogEntry>> {
        let slots = self.inner.log().select(range, bytes_max);
        let is_usable = |it: &LogEntry| !with_payloads || !payload::is_placeholder(&it.payload);
        slots.into_iter().map(|slot| slot.cached.filter(is_usable)).collect()
    }

    /// Frees the memory of the placed payloads up to this committed entry, as far as they are
    /// durable. They are read from the device if they are needed again.
    pub fn release_payloads(&self, upto: u64) {
        self.inner.log().release_payloads(upto);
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

    /// The blocks that deleting a volume would free. Reads only the pages that have changed since it
    /// last shared them. `NoGroup` if the group was removed.
    pub fn exclusive_blocks(&self, volume: VolumeId) -> Result<u64, StoreError> {
        let chunks = self.inner.space.current_chunks().ok_or(StoreError::NoGroup(self.id()))?;
        let mut count = 0;
        for page in chunks.exclusive_pages(volume) {
            for (key, _) in chunks.scan(page)? {
                let unowned = self.unowned_blocks(key, 0, curve_types::CHUNK_SIZE as u32)?;
                count += curve_types::BLOCKS_PER_CHUNK - unowned.holes - unowned.shared;
            }
        }
        Ok(count)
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

    // ---- commit records ----
    // They tell a restarted replica which of its entries no leader may replace. Nothing waits for
    // such a record: it shares the batch of the group's next append, and is left out while the WAL is
    // full.

    /// Notes that the log is committed at least up to this entry. Writes nothing.
    pub fn set_committed(&self, position: LogPosition) {
        let mut log = self.inner.log();
        log.committed = log.held_commit().max(Some(position));
    }

    /// The last entry that is known to be committed, for as long as the log `holds` it. After a
    /// restart it may be an earlier one.
    pub fn committed(&self) -> Option<LogPosition> {
        self.inner.log().held_commit()
    }

    /// Whether an entry that is not known to be committed has been relocated, or is more than half
    /// a ring behind the head of the WAL. Only a commit, or a new leader's truncation, is sure to
    /// free that space.
    pub fn has_old_uncommitted_entry(&self) -> bool {
        let wal = &self.core().wal;
        let head = wal.head();
        let log = self.inner.log();
        let after_commit = log.held_commit().map_or(0, |commit| commit.index + 1);
        let from = after_commit.max(log.first_unapplied());
        let is_old = |lsn: u64| lsn + wal.len / 2 < head;
        log.has_relocated_from(from) || log.lowest_lsn(from).is_some_and(is_old)
    }

    /// Queues a commit record if one is due, for a group that has no further append. Never blocks.
    pub fn flush_committed(&self) {
        let mut log = self.inner.log();
        if let Some(record) = self.take_commit_record(&mut log) {
            self.core().queue.push([record], log);
        }
    }

    /// The caller must queue the record before it unlocks the log.
    fn take_commit_record(&self, log: &mut LogIndex) -> Option<Queued> {
        let is_new = |position: &LogPosition| log.recorded_commit != Some(*position);
        let position = log.held_commit().filter(is_new).filter(|_| !log.removed)?;
        let (core, cost) = (self.core(), WalSpace::cost(Record::LEN_MAX));
        core.wal.reserve(cost, Purpose::Entries, Duration::ZERO, &core.device, || ()).ok()?;
        log.recorded_commit = Some(position);
        let job = Job::Record { group: self.id(), record: Record::Committed(position) };
        Some(Queued::new(job, cost))
    }
}
