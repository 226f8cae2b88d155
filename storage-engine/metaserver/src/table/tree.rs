//! One LSM tree: its writes, flushes and compactions.
//!
//! The Raft log is the write-ahead log, so writes bypass fjall's journal, which would take 64 MB
//! and more whatever the size of the disk. fjall's workers are not used either: they begin a flush
//! or compaction without room for it, and their failure stops all writes. Here each one claims its
//! space first, and is put off if there is none.

use std::io;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_store::simulate;
use fjall::{AbstractTree, Database, Keyspace, Readable, Slice, Snapshot};
use parking_lot::Mutex;

use super::background::Signal;
use super::ballast::Ballast;
use super::changes::{Changes, KeyRange};
use super::retired::Retired;
use super::{APPLIED, io_error, is_corruption, number};
use crate::space::{Claim, Space};

/// Memtable size per copyset, in addition to the block cache. A device has eight or more copysets.
pub(super) const MEMTABLE_BYTES_MAX: u64 = 16 << 20;
/// The size of the files that a major compaction writes; fjall's own.
const FILE_BYTES: u64 = 64 << 20;
/// The most that one step of fjall's leveled compaction writes: about 50 files.
const STEP_BYTES_MAX: u64 = 64 * FILE_BYTES;
/// Upper bound for what a file adds to a record: its header, and its part of index and filter.
const RECORD_OVERHEAD: u64 = 32;
/// With this many runs in level 0, each write waits a little for the compaction; fjall's own limit.
const RUNS_MAX: usize = 20;
/// Flushes stop at this many runs, since lsm-tree stores their count in one byte. A flush that
/// precedes a rewrite may add a few more.
const RUNS_LIMIT: usize = 200;
const RUNS_LIMIT_FOR_REWRITE: usize = 250;
/// fjall recomputes the oldest open snapshot only after this many have been closed.
const SNAPSHOTS_PER_SCAN: usize = 10_000;

/// What the trees of a device share.
pub(super) struct Shared {
    pub database: Database,
    pub space: Arc<Space>,
    pub ballast: Ballast,
    pub retired: Retired,
    pub flush_wanted: Signal,
    pub compaction_wanted: Signal,
    /// The first IO error. It leaves the files in an unknown state, which only reopening resolves.
    pub failure: OnceLock<String>,
}

impl Shared {
    pub fn check(&self) -> io::Result<()> {
        let failed = |why| io::Error::other(format!("the records disk has failed: {why}"));
        self.failure.get().map_or(Ok(()), |why| Err(failed(why)))
    }

    /// Runs an operation that changes files, unless an earlier one has failed.
    pub fn change_files<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.check()?;
        change().inspect_err(|error| self.fail(error))
    }

    pub fn fail(&self, error: &io::Error) {
        self.failure.get_or_init(|| curve_wire::with_causes(error));
    }

    /// The sequence number below which no reader needs superseded versions.
    fn watermark(&self) -> u64 {
        let supervisor = &self.database.supervisor;
        // The watermark stays one below the visible number, and has to pass the last change.
        supervisor.snapshot_tracker.publish(supervisor.seqno.next());
        // Without other threads, no snapshot can be half open. The scan took a seventh of a run.
        if simulate::is_simulated() && supervisor.snapshot_tracker.open_snapshots() == 0 {
            return supervisor.snapshot_tracker.get() - 1;
        }
        (0..SNAPSHOTS_PER_SCAN).for_each(|_| drop(self.database.snapshot()));
        supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }
}

/// Writes that become visible and durable together. `None` removes the key.
#[derive(Default)]
pub(super) struct Batch(Vec<(Slice, Option<Slice>)>);

impl Batch {
    pub fn insert(&mut self, key: impl Into<Slice>, record: impl Into<Slice>) {
        self.0.push((key.into(), Some(record.into())));
    }

    pub fn remove(&mut self, key: impl Into<Slice>) {
        self.0.push((key.into(), None));
    }
}

/// Cheap to clone. Dereferences to the keyspace, which is only for reading.
#[derive(Clone)]
pub(super) struct Tree(Arc<Inner>);

struct Inner {
    keyspace: Keyspace,
    shared: Arc<Shared>,
    /// Held for a batch, and to seal the memtable between two batches.
    writer: Mutex<()>,
    /// While a batch is being written: a snapshot from just before it.
    before: Mutex<Option<Snapshot>>,
    /// `None` while the tree is not a replica's current one.
    changes: Mutex<Option<Changes>>,
    epoch: AtomicU64,
    /// Of the memtables that are being flushed, or that fjall has recovered from old journals.
    sealed_bytes: AtomicU64,
    needs_compaction: AtomicBool,
    /// Writes and removals since the last major compaction.
    writes: AtomicU64,
    removals: AtomicU64,
    is_deleted: AtomicBool,
    /// See the methods of `Table` with these names.
    is_damaged: AtomicBool,
    is_usable: AtomicBool,
    /// The `block_loads` of earlier trees in the same keyspace.
    earlier_loads: [usize; 2],
}

impl Deref for Tree {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.0.keyspace
    }
}

impl AsRef<Keyspace> for Tree {
    fn as_ref(&self) -> &Keyspace {
        self
    }
}

pub(super) fn lsm_error(error: lsm_tree::Error) -> io::Error {
    io_error(error.into())
}

fn stored_len(key: &[u8], record: &[u8]) -> u64 {
    (key.len() + record.len()) as u64 + RECORD_OVERHEAD
}

/// From disk, and from the cache.
fn block_loads(keyspace: &Keyspace) -> [usize; 2] {
    let metrics = keyspace.metrics();
    [metrics.block_load_io_count(), metrics.block_load_cached_count()]
}

impl Tree {
    pub fn new(keyspace: Keyspace, shared: Arc<Shared>) -> Self {
        let tree = &keyspace.tree;
        let sealed_bytes = tree.version_memtable_size_sum() - tree.active_memtable().size();
        Self(Arc::new(Inner {
            sealed_bytes: sealed_bytes.into(),
            writer: Mutex::default(),
            before: Mutex::default(),
            changes: Mutex::default(),
            epoch: AtomicU64::new(0),
            needs_compaction: AtomicBool::new(true),
            writes: AtomicU64::new(keyspace.approximate_len() as u64),
            removals: AtomicU64::new(keyspace.tree.tombstone_count()),
            is_deleted: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            is_usable: AtomicBool::new(true),
            earlier_loads: block_loads(&keyspace),
            keyspace,
            shared,
        }))
    }

    pub fn space(&self) -> &Space {
        &self.0.shared.space
    }

    /// A snapshot that contains each batch entirely or not at all. fjall's own snapshots do not
    /// guarantee that: a flush or compaction that ends during a batch exposes the partial batch.
    pub fn snapshot(&self) -> Snapshot {
        let before = self.0.before.lock();
        before.clone().unwrap_or_else(|| self.0.shared.database.snapshot())
    }

    /// Writes a batch to the memtable, without blocking readers. It works on a full disk.
    pub fn commit(&self, batch: Batch) -> io::Result<()> {
        let Inner { shared, writer, before, writes, removals, .. } = &*self.0;
        shared.check()?;
        let writing = writer.lock();
        self.record_changes(&batch)?;
        *before.lock() = Some(shared.database.snapshot());
        let seqno = shared.database.supervisor.seqno.next();
        let (mut added, mut unflushed) = (0, 0);
        writes.fetch_add(batch.0.len() as u64, Relaxed);
        for (key, record) in batch.0 {
            removals.fetch_add(record.is_none().into(), Relaxed);
            let sizes = match record {
                Some(record) => self.tree.insert(key, record, seqno),
                None => self.tree.remove(key, seqno),
            };
            (added, unflushed) = (added + sizes.0, sizes.1);
        }
        shared.database.supervisor.snapshot_tracker.publish(seqno);
        *before.lock() = None;
        drop(writing);
        let limit = self.memtable_bytes_max();
        if shared.space.on_write(added) || (unflushed - added..unflushed).contains(&limit) {
            shared.flush_wanted.raise();
        }
        self.apply_back_pressure(unflushed > 4 * limit)
    }

    /// Forgets the recorded changes, and records those after the log index `applied`, if given.
    pub fn track_changes(&self, applied: Option<u64>) {
        self.0.epoch.fetch_add(1, Relaxed);
        *self.0.changes.lock() = applied.map(Changes::after);
    }

    /// Changes whenever records may have been replaced other than by a command.
    pub fn epoch(&self) -> u64 {
        self.0.epoch.load(Relaxed)
    }

    pub fn on_part_sent(&self) {
        self.0.changes.lock().iter_mut().for_each(Changes::on_part_sent);
    }

    /// Makes all tables unusable until they are reopened.
    pub fn fail(&self, error: &io::Error) {
        self.0.shared.fail(error);
    }

    /// Every read passes its error through here, so that the table is rebuilt whichever has failed.
    pub fn read_failed(&self, error: fjall::Error) -> io::Error {
        let error = io_error(error);
        self.mark_damaged(&error);
        error
    }

    fn mark_damaged(&self, error: &io::Error) {
        if !self.0.is_damaged.swap(true, Relaxed) {
            tracing::error!(table = &**self.name(), %error, "corrupt metadata records detected");
        }
    }

    pub fn mark_unusable(&self, error: &io::Error) {
        self.0.is_usable.store(false, Relaxed);
        self.mark_damaged(error);
    }

    pub fn is_damaged(&self) -> bool {
        self.0.is_damaged.load(Relaxed)
    }

    pub fn is_usable(&self) -> bool {
        self.0.is_usable.load(Relaxed)
    }

    /// See `Changes::since`. It covers every snapshot that was taken before the call.
    pub fn changes_since(&self, index: u64) -> Option<Vec<KeyRange>> {
        self.0.changes.lock().as_ref()?.since(index)
    }

    /// The caller holds the writer lock, and has not written the batch yet.
    fn record_changes(&self, batch: &Batch) -> io::Result<()> {
        let Some(changes) = &mut *self.0.changes.lock() else { return Ok(()) };
        let applied = batch.0.iter().rfind(|(key, _)| key[0] == APPLIED);
        let applied = applied.and_then(|(_, raw)| raw.as_deref()).map(number).transpose()?;
        let keys = batch.0.iter().map(|(key, _)| key).filter(|key| key[0] != APPLIED);
        changes.record(applied, keys.cloned());
        Ok(())
    }

    /// Slows the writer down while the background threads are behind, unless they lack space.
    fn apply_back_pressure(&self, is_flush_overdue: bool) -> io::Result<()> {
        let runs = self.tree.l0_run_count();
        if !is_flush_overdue && runs < RUNS_MAX {
            return Ok(());
        }
        let room = self.space().unclaimed_bytes()?;
        if is_flush_overdue && room > self.unflushed_bytes() {
            self.try_flush()?;
        }
        if runs >= RUNS_MAX && room > self.disk_space().min(STEP_BYTES_MAX) {
            std::thread::sleep(Duration::from_micros(100) * runs.min(100) as u32);
        }
        Ok(())
    }

    /// The memtables of 16 copysets fit into the margin.
    pub fn memtable_bytes_max(&self) -> u64 {
        (self.space().margin() / 16).clamp(64 << 10, MEMTABLE_BYTES_MAX)
    }

    pub fn unflushed_bytes(&self) -> u64 {
        self.tree.active_memtable().size() + self.0.sealed_bytes.load(Relaxed)
    }

    /// Makes all writes so far durable. After `StorageFull` it may be called again.
    pub fn flush(&self) -> io::Result<()> {
        let full = || io::Error::new(io::ErrorKind::StorageFull, "the records disk is full");
        self.try_flush()?.then_some(()).ok_or_else(full)
    }

    /// Returns false if the disk has no room, or has had none for compactions for too long.
    pub fn try_flush(&self) -> io::Result<bool> {
        self.flush_below(RUNS_LIMIT)
    }

    fn flush_below(&self, runs_limit: usize) -> io::Result<bool> {
        let shared = &self.0.shared;
        let flushing = self.tree.get_flush_lock();
        // A flush that failed while this one waited has left its memtable sealed.
        shared.check()?;
        if self.unflushed_bytes() == 0 {
            return Ok(true);
        }
        if self.tree.l0_run_count() >= runs_limit {
            return Ok(false);
        }
        let writing = self.0.writer.lock();
        let Some(_claim) = self.claim_for_flush()? else { return Ok(false) };
        let sealed = self.tree.rotate_memtable().map_or(0, |memtable| memtable.size());
        self.0.sealed_bytes.fetch_add(sealed, Relaxed);
        drop(writing);
        // Open snapshots keep the memtable, so the file needs only the last version of each key.
        let watermark = shared.watermark();
        shared.change_files(|| self.tree.flush(&flushing, watermark).map_err(lsm_error))?;
        self.0.sealed_bytes.store(0, Relaxed);
        self.0.needs_compaction.store(true, Relaxed);
        shared.compaction_wanted.raise();
        Ok(true)
    }

    fn claim_for_flush(&self) -> io::Result<Option<Claim<'_>>> {
        if let Some(claim) = self.space().claim_for_flush(self.unflushed_bytes())? {
            return Ok(Some(claim));
        }
        // Removals never shrink a memtable, but they do shrink the file that it becomes.
        if self.tree.sealed_memtable_count() > 0 || self.space().unclaimed_bytes()? == 0 {
            return Ok(None);
        }
        let (mut bytes, mut last) = (0, None);
        let watermark = self.0.shared.watermark();
        for found in self.tree.active_memtable().iter() {
            if last.as_ref() != Some(&found.key.user_key) || found.key.seqno >= watermark {
                bytes += stored_len(&found.key.user_key, &found.value);
            }
            last = Some(found.key.user_key);
        }
        self.space().claim_for_flush(bytes)
    }

    /// Runs one step of the leveled compaction, if any is due and fits. Returns whether it did.
    pub fn compact(&self) -> io::Result<bool> {
        if self.is_damaged() || !self.0.needs_compaction.swap(false, Relaxed) {
            return Ok(false);
        }
        let bytes = self.disk_space().min(STEP_BYTES_MAX);
        let Some(_claim) = self.space().claim_for_compaction(bytes + bytes / 16)? else {
            self.0.needs_compaction.store(true, Relaxed);
            return Ok(false);
        };
        let (shared, strategy) = (&self.0.shared, self.config.compaction_strategy.clone());
        let before = self.tree.current_version().id();
        let watermark = shared.watermark();
        self.merge_files(|| self.tree.compact(strategy, watermark))?;
        self.delete_obsolete_files()?;
        let has_changed = self.tree.current_version().id() != before;
        self.0.needs_compaction.fetch_or(has_changed, Relaxed);
        Ok(has_changed)
    }

    /// Runs a compaction. One that meets a corrupt file leaves the tree as it was.
    fn merge_files(&self, compact: impl FnOnce() -> lsm_tree::Result<()>) -> io::Result<()> {
        self.0.shared.change_files(|| match compact().map_err(lsm_error) {
            Err(error) if is_corruption(&error) => {
                self.mark_damaged(&error);
                Ok(())
            }
            compacted => compacted,
        })
    }

    pub fn has_changed(&self) -> bool {
        self.0.writes.load(Relaxed) > 0
    }

    /// Whether a major compaction would drop a tenth of the entries or more.
    pub fn has_many_removals(&self) -> bool {
        20 * self.0.removals.load(Relaxed) > self.approximate_len() as u64
    }

    /// Whether a major compaction would free much, at the cost of an ordinary one.
    pub fn is_cheap_to_reclaim(&self) -> bool {
        (self.memtable_bytes_max()..4 * FILE_BYTES).contains(&self.disk_space())
            && 16 * self.0.removals.load(Relaxed) > self.approximate_len() as u64
    }

    /// Rewrites the tree without its removed and superseded records, if the result fits.
    pub fn reclaim(&self) -> io::Result<()> {
        let Inner { shared, writes, removals, .. } = &*self.0;
        if self.is_damaged() {
            return Ok(());
        }
        let counted = [writes, removals].map(|counter| (counter, counter.load(Relaxed)));
        // Each attempt that fails after its flush leaves another run.
        let is_futile = self.tree.l0_run_count() >= RUNS_MAX && self.claim_for_rewrite()?.is_none();
        if is_futile || !self.flush_below(RUNS_LIMIT_FOR_REWRITE)? {
            return Ok(());
        }
        let Some(_claim) = self.claim_for_rewrite()? else { return Ok(()) };
        let watermark = shared.watermark();
        self.merge_files(|| self.tree.major_compact(FILE_BYTES, watermark))?;
        // An open snapshot has kept the versions that it reads, so a later run may free more.
        if self.tree.get_highest_persisted_seqno().is_none_or(|highest| highest < watermark) {
            for (counter, before) in counted {
                counter.fetch_sub(before, Relaxed);
            }
        }
        self.delete_obsolete_files()
    }

    fn claim_for_rewrite(&self) -> io::Result<Option<Claim<'_>>> {
        let bytes = self.disk_space();
        if let Some(claim) = self.space().claim_for_compaction(bytes + bytes / 16)? {
            return Ok(Some(claim));
        }
        // The reserve is gone, to another program for example. What remains of the tree may fit.
        let (room, mut live) = (self.space().unclaimed_bytes()?, 0);
        for found in self.snapshot().iter(self) {
            let Ok((key, record)) = found.into_inner().map_err(|error| self.read_failed(error))
            else {
                return Ok(None);
            };
            live += stored_len(&key, &record);
            if live > room {
                return Ok(None);
            }
        }
        self.space().claim_for_compaction(live)
    }

    /// Releases the files and memtables that were replaced and that no snapshot reads.
    pub fn delete_obsolete_files(&self) -> io::Result<()> {
        if self.tree.version_free_list_len() == 0 {
            return Ok(());
        }
        let watermark = self.0.shared.watermark();
        self.0.shared.change_files(|| {
            let mut versions = self.tree.get_version_history_lock();
            versions.maintenance(self.path(), watermark).map_err(lsm_error)
        })
    }

    /// The blocks that this tree has loaded from the cache, or from disk.
    pub fn block_loads(&self, is_cached: bool) -> usize {
        block_loads(self)[usize::from(is_cached)] - self.0.earlier_loads[usize::from(is_cached)]
    }

    pub fn is_deleted(&self) -> bool {
        self.0.is_deleted.load(Relaxed)
    }

    /// The records go with the last handle.
    pub fn mark_deleted(&self) {
        self.0.is_deleted.store(true, Relaxed);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if *self.is_deleted.get_mut() {
            self.shared.release(self.keyspace.path());
        }
    }
}
