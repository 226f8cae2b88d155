//! State shared by the threads and handles of one open store.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use curve_types::CopysetId;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::device::health::Device;
use crate::device::root::{self, Root};
use crate::engine::group_state::GroupInner;
use crate::engine::queue::Queue;
use crate::engine::simulate::{Loops, Waker, is_simulated};
use crate::engine::writer::WriterStats;
use crate::space::Space;
use crate::space::data::DataArea;
use crate::wal::capture::Capture;
use crate::wal::ring::Ring;
use crate::wal::space::{Purpose, WalSpace};
use crate::{Done, LogPosition, StoreError, StoreOptions, Superblock, Usage};

/// Dropped tables that are released at once. Reading this many takes a few milliseconds.
pub(crate) const RELEASED_INLINE: usize = 16;

type Pressure = Box<dyn Fn() + Send + Sync>;

pub(crate) struct Core {
    pub superblock: Superblock,
    pub options: StoreOptions,
    pub device: Arc<Device>,
    pub ring: Ring,
    pub wal: WalSpace,
    pub queue: Queue,
    pub data: Arc<DataArea>,
    pub groups: RwLock<BTreeMap<CopysetId, Arc<GroupInner>>>,
    /// Held while an install admits blocks, so that concurrent installs do not count the same free
    /// space.
    pub admitting: Mutex<()>,
    /// The spaces of groups and of installs, and the retired ones that still have pages or blocks.
    pub spaces: Mutex<Vec<Arc<Space>>>,
    /// Read-locked, before any apply lock, for every change that the ledger counts. A checkpoint of
    /// format 1 write-locks it, so that it captures all maps and the counts at one instant.
    pub gate: RwLock<()>,
    /// The host allows format 1.
    pub may_migrate: AtomicBool,
    pub maintenance: Maintenance,
    /// The newest durable root. Locked while the next one is written.
    pub root: Mutex<Root>,
    /// Sequence of that root, for threads that must not wait for the lock.
    pub root_seq: AtomicU64,
    /// See `Store::durable_batch`.
    pub durable_batch: AtomicU64,
    /// Size of the checkpoint that the newest root refers to.
    pub checkpoint_bytes: AtomicU64,
    pub pressure: RwLock<Option<Pressure>>,
    pub stats: WriterStats,
    /// Set only in a simulation, until the store is closed.
    pub loops: Mutex<Option<Arc<Loops>>>,
}

impl Core {
    /// Reserves WAL space, waiting up to `wal_full_wait` for it.
    pub fn reserve(&self, cost: u64, purpose: Purpose) -> Result<(), StoreError> {
        self.device.check()?;
        let wait = if is_simulated() { Duration::ZERO } else { self.options.wal_full_wait };
        self.wal.reserve(cost, purpose, wait, &self.device, || {
            self.signal_pressure();
            self.serve();
        })
    }

    /// Requests a checkpoint, and a purge by the host. Freeing log space takes both.
    pub fn signal_pressure(&self) {
        self.maintenance.request_checkpoint();
        self.call_pressure();
    }

    /// Whether the WAL is full enough for a relocation.
    pub fn is_wal_short(&self) -> bool {
        let wal = &self.wal;
        wal.has_target() || wal.used() >= wal.len / 16 * self.options.log_relocate_from
    }

    pub fn call_pressure(&self) {
        if let Some(callback) = &*self.pressure.read() {
            callback();
        }
    }

    pub fn usage(&self) -> Usage {
        let data = &self.data;
        let alloc = data.alloc.lock();
        let (free, withheld) = (alloc.free_blocks(), alloc.withheld_blocks());
        let (logged, spilled) = (alloc.logged_blocks(), alloc.spilled_bytes());
        drop(alloc);
        let tables = &data.pages.cache;
        let (table_hits, table_misses) = tables.hits_and_misses();
        Usage {
            data_blocks_total: data.blocks_total,
            data_blocks_used: data.used_blocks(),
            data_blocks_free: free,
            data_blocks_pending_free: data.pending.load(Ordering::Relaxed),
            data_blocks_pinned: data.pinned.load(Ordering::Relaxed),
            data_blocks_reserve: data.flush_reserve() + data.log_reserve().max(logged),
            data_blocks_logged: logged,
            data_blocks_logged_max: data.logged_max(),
            data_blocks_withheld: withheld,
            wal_bytes_total: self.wal.len,
            wal_bytes_used: self.wal.used(),
            wal_bytes_spilled: spilled,
            overlay_bytes: data.overlay.bytes(),
            overlay_bytes_max: data.overlay.bytes_max,
            checkpoint_bytes: self.checkpoint_bytes.load(Ordering::Relaxed),
            checkpoint_bytes_max: self.superblock.layout.slot_len,
            table_bytes: tables.bytes(),
            table_bytes_max: tables.bytes_max,
            dirty_table_bytes: data.pages.dirty.bytes(),
            table_hits,
            table_misses,
            checkpoint_bytes_written: data.pages.written_bytes(),
            wal_batches_written: self.stats.batches.load(Ordering::Relaxed),
            wal_records_written: self.stats.records.load(Ordering::Relaxed),
            wal_bytes_written: self.stats.bytes.load(Ordering::Relaxed),
            roots_written: self.root_seq.load(Ordering::Acquire),
        }
    }

    pub fn groups(&self) -> Vec<Arc<GroupInner>> {
        self.groups.read().values().cloned().collect()
    }

    /// Starts an operation and waits for its callback.
    pub fn await_done(&self, start: impl FnOnce(Done)) -> Result<(), StoreError> {
        let (sender, receiver) = mpsc::channel();
        start(Box::new(move |result| drop(sender.send(result))));
        self.serve();
        receiver.recv().unwrap_or_else(|_| self.device.check())
    }

    pub fn add_space(&self, space: Arc<Space>) -> Arc<Space> {
        self.spaces.lock().push(space.clone());
        space
    }

    pub fn spaces(&self) -> Vec<Arc<Space>> {
        self.spaces.lock().clone()
    }

    /// Takes a space out of use.
    pub fn retire(&self, space: &Arc<Space>) {
        // Keeps the space listed until its blocks are queued.
        let _pin = space.pin();
        space.retire();
        // This thread may hold the gate itself.
        if let Some(_gate) = self.gate.try_read()
            && let Err(error) = space.release_dropped(RELEASED_INLINE)
        {
            tracing::error!(%error, "failed to release the blocks of dropped chunks");
        }
        self.wake_for_backlog();
        self.note_tables_dropped();
    }

    /// Only a checkpoint frees table space. While that space is low, writes may be rejected and so
    /// never trigger one.
    pub fn note_tables_dropped(&self) {
        if self.checkpoint_bytes.load(Ordering::Relaxed) > self.superblock.layout.slot_len / 2 {
            self.maintenance.request_checkpoint();
        }
    }

    /// Waits until the overlay and the dirty pages are below their limits.
    pub fn wait_for_memory(&self) -> Result<(), StoreError> {
        let ask_flush = || {
            self.maintenance.request_flush();
            self.serve();
        };
        if self.device.is_paged() {
            self.data.pages.dirty.wait_for_room(&self.device, ask_flush)?;
        }
        self.data.overlay.wait_for_room(&self.device, ask_flush)
    }

    /// Wakes the maintenance thread if changes have made a flush or a checkpoint due.
    pub fn wake_for_changes(&self) {
        let data = &self.data;
        if data.overlay.is_half_full() || data.pages.wants_write_back() || data.wants_checkpoint() {
            self.maintenance.request_flush();
        }
    }

    /// Wakes the maintenance thread if dropped pages wait to be released.
    pub fn wake_for_backlog(&self) {
        if self.data.has_backlog() {
            self.maintenance.request_flush();
        }
    }

    /// Wakes all waiting threads, at shutdown or after a failure.
    pub fn wake_all(&self) {
        self.queue.wake();
        self.wal.wake();
        self.data.overlay.wake();
        self.data.pages.dirty.wake();
        self.maintenance.wake();
    }

    pub fn is_failed(&self) -> bool {
        self.device.failure().is_some()
    }

    /// The newest durable root.
    pub fn root(&self) -> Root {
        self.root.lock().clone()
    }

    /// Commits a root with the checkpoint and the tail that `next` derives from the newest root, and
    /// with a head at `end` or later. WAL space and blocks that only the old root needed may then be
    /// reused.
    pub fn write_root(
        &self,
        end: &Capture,
        next: impl FnOnce(&Root) -> Root,
    ) -> Result<(), StoreError> {
        let mut newest = self.root.lock();
        // The IO thread may have recorded a later head since a checkpoint captured `end`.
        let (head_lsn, head_seq, generation) = match end.lsn < newest.head_lsn {
            true => (newest.head_lsn, newest.head_seq, newest.generation),
            false => (end.lsn, end.seq, end.generation),
        };
        let mut root =
            Root { seq: newest.seq + 1, head_lsn, head_seq, generation, ..next(&newest) };
        if self.superblock.has_log_device() {
            // If recovery had no batch to read, it would accept any old copy of the WAL device.
            root.tail_lsn = root.tail_lsn.min(end.last_lsn);
        }
        self.device.check()?;
        // Fail the device before the lock is released: the root may or may not be on it.
        root::write(self.device.disk(), &self.superblock, &root)
            .map_err(|error| self.device.fail(error))?;
        self.device.sync("sync root")?;
        self.root_seq.store(root.seq, Ordering::Release);
        self.wal.root_written(root.tail_lsn, root.checkpoint_lsn);
        *newest = root;
        Ok(())
    }
}

/// A fully received snapshot that is waiting to replace a group's state.
pub(crate) struct PendingInstall {
    pub group: Arc<GroupInner>,
    /// Has all chunks of the snapshot.
    pub staged: Arc<Space>,
    pub applied: LogPosition,
    pub state: Bytes,
    pub done: Done,
}

/// Pending work for the maintenance thread.
#[derive(Default)]
pub(crate) struct Requests {
    pub flush: bool,
    pub checkpoint: bool,
    /// Entries were purged: the WAL's tail may move without a checkpoint.
    pub advance: bool,
    /// A root is to record the head of a separate WAL device.
    pub head: bool,
    pub checkpointed: Vec<Done>,
    pub installs: Vec<PendingInstall>,
    pub stop: bool,
}

impl Requests {
    pub fn is_empty(&self) -> bool {
        !(self.flush || self.checkpoint || self.advance || self.head || self.stop)
    }
}

#[derive(Default)]
pub(crate) struct Maintenance {
    requests: Mutex<Requests>,
    /// While this is set, further requests for a head do not wake the maintenance thread.
    is_head_wanted: AtomicBool,
    /// While this is set, the maintenance thread knows that the WAL is short of space.
    is_relocating: AtomicBool,
    arrived: Condvar,
    waker: OnceLock<Waker>,
}

impl Maintenance {
    fn change(&self, change: impl FnOnce(&mut Requests)) {
        change(&mut self.requests.lock());
        self.arrived.notify_one();
        if let Some(wake) = self.waker.get() {
            wake();
        }
    }

    pub fn set_waker(&self, waker: Waker) {
        let _ = self.waker.set(waker);
    }

    pub fn request_flush(&self) {
        self.change(|r| r.flush = true);
    }

    pub fn request_checkpoint(&self) {
        self.change(|r| r.checkpoint = true);
    }

    pub fn request_advance(&self) {
        self.change(|r| r.advance = true);
    }

    pub fn request_head(&self) {
        if !self.is_head_wanted.swap(true, Ordering::AcqRel) {
            self.change(|r| r.head = true);
        }
    }

    /// Called before the head is captured, so that any later batch makes a new request.
    pub fn begin_head(&self) {
        self.is_head_wanted.store(false, Ordering::Release);
    }

    pub fn request_relocation(&self) {
        if !self.is_relocating.swap(true, Ordering::AcqRel) {
            self.request_advance();
        }
    }

    /// See `is_relocating`.
    pub fn set_relocating(&self, is_relocating: bool) {
        self.is_relocating.store(is_relocating, Ordering::Release);
    }

    pub fn checkpoint(&self, done: Done) {
        self.change(|r| {
            r.checkpoint = true;
            r.checkpointed.push(done);
        });
    }

    pub fn install(&self, install: PendingInstall) {
        self.change(|r| {
            r.checkpoint = true;
            r.installs.push(install);
        });
    }

    pub fn stop(&self) {
        self.change(|r| r.stop = true);
    }

    pub fn wake(&self) {
        drop(self.requests.lock());
        self.arrived.notify_all();
    }

    /// Takes the pending requests without waiting.
    pub fn take_now(&self) -> Requests {
        std::mem::take(&mut *self.requests.lock())
    }

    /// Waits for requests. The result may be empty if `at_most` elapses first.
    pub fn take(&self, at_most: Option<Duration>) -> Requests {
        let waiting = |requests: &mut Requests| requests.is_empty();
        let mut requests = self.requests.lock();
        match at_most {
            None => self.arrived.wait_while(&mut requests, waiting),
            Some(time) => {
                self.arrived.wait_while_for(&mut requests, waiting, time);
            }
        }
        std::mem::take(&mut requests)
    }
}
