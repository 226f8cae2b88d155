//! The IO thread, which implements group commit. It drains the queue into a batch, writes its
//! records and payloads together, syncs once, and runs the callbacks in order. One batch is in
//! flight at a time; jobs for the next one accumulate meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use curve_types::planted::{self, Bug};
use curve_types::{BLOCK_SIZE, CopysetId};
use parking_lot::{Mutex, MutexGuard};

use crate::device::root::Root;
use crate::disk::Commits;
use crate::engine::core::Core;
use crate::engine::group_state::GroupInner;
use crate::engine::queue::{Job, Next, Queued};
use crate::log::LogEntry;
use crate::wal::capture::Capture;
use crate::wal::format::{
    self, BATCH_SOFT_MAX, BatchBuilder, BatchHeader, EntryForm, PayloadHashes, Record,
};
use crate::wal::index::Loc;
use crate::wal::payload::{self, Blocks, Gather};
use crate::wal::space::{Purpose, WalSpace, shared_batch_max};
use crate::{Done, StoreError};

/// Counters for metrics and tests.
#[derive(Default)]
pub(crate) struct WriterStats {
    pub commits: Mutex<Commits>,
    pub batches: AtomicU64,
    pub records: AtomicU64,
    pub bytes: AtomicU64,
}

impl WriterStats {
    pub fn commits(&self) -> MutexGuard<'_, Commits> {
        self.commits.lock()
    }
}

struct CachedEntry {
    group: Arc<GroupInner>,
    index: u64,
    id: u64,
    len: usize,
}

pub(crate) struct Writer {
    core: Arc<Core>,
    batch: BatchBuilder,
    /// Payloads of the batch.
    payloads: Gather,
    payload_hashes: PayloadHashes,
    /// Payloads of entries that durable batches have dropped. The last batch may contain those
    /// entries too, and until a mark covers it, recovery reads their payloads to detect a torn
    /// write.
    freed: Vec<Blocks>,
    /// Position, sequence and generation of the next batch.
    next: Capture,
    /// Entries in memory that may be evicted, oldest first.
    cache: VecDeque<CachedEntry>,
    cache_bytes: usize,
    /// A durable batch is not covered by a mark yet.
    mark_due: bool,
    /// How many of the next batches are followed by a root. See `ROOTED_BATCHES`.
    roots_due: u32,
    /// Log usage, in sixteenths, at which the pressure callback fires next.
    pressure_at: u64,
    /// Records to write before the next count of log entries. The limit cannot be reached sooner.
    count_after: u64,
}

/// Log usage, in sixteenths of the ring or of the payload block limit, at which pressure begins.
const PRESSURE_FROM: u64 = 8;
/// A batch is closed once its payloads are this long: several of the largest writes share a sync,
/// and none waits long for the others.
const PAYLOADS_SOFT_MAX: usize = 4 << 20;
/// With a separate WAL device, this many batches after an open are acknowledged only once a root
/// has them. A copy of that device from before the open then ends before the root's head, and is
/// refused. One batch would not do: the copy may have a torn batch with the same number.
const ROOTED_BATCHES: u32 = 2;

impl Writer {
    pub fn new(core: Arc<Core>, next: Capture) -> Self {
        let batch_bytes = core.options.wal_batch_bytes;
        assert!((BLOCK_SIZE as usize..=BATCH_SOFT_MAX).contains(&batch_bytes), "{batch_bytes}");
        let copied_max = core.options.payload_bytes_copied;
        Self {
            roots_due: if core.superblock.has_log_device() { ROOTED_BATCHES } else { 0 },
            core,
            batch: BatchBuilder::new(),
            payloads: Gather::new(PAYLOADS_SOFT_MAX + LogEntry::BYTES_MAX, copied_max),
            payload_hashes: PayloadHashes::default(),
            freed: Vec::new(),
            next,
            cache: VecDeque::new(),
            cache_bytes: 0,
            mark_due: false,
            pressure_at: PRESSURE_FROM,
            // Count the recovered entries after the first write.
            count_after: 0,
        }
    }

    /// Runs until the queue is closed and empty.
    pub fn run(mut self) {
        loop {
            let idle: Option<Duration> = self.mark_due.then_some(self.core.options.idle_mark_after);
            match self.core.queue.take(idle) {
                Next::Jobs(jobs) => self.write_all(jobs),
                Next::Idle => self.write_mark(),
                Next::Closed => return,
            }
        }
    }

    /// Writes the queued jobs without waiting for more.
    pub fn step(&mut self) {
        let jobs = self.core.queue.take_now();
        if !jobs.is_empty() {
            self.write_all(jobs);
        }
    }

    /// Writes a mark if one is due.
    pub fn mark(&mut self) {
        if self.mark_due {
            self.write_mark();
        }
    }

    /// Writes the jobs as one batch or several.
    fn write_all(&mut self, mut jobs: VecDeque<Queued>) {
        while !jobs.is_empty() {
            let mut taken = Vec::new();
            let mut reserved = 0;
            self.start_batch();
            while self.batch.len() < self.core.options.wal_batch_bytes
                && self.payloads.len() < PAYLOADS_SOFT_MAX
                && let Some(mut queued) = jobs.pop_front()
            {
                if !self.batch.is_empty() && self.needs_new_batch(&queued.job) {
                    jobs.push_front(queued);
                    break;
                }
                reserved += queued.reserved;
                self.encode(&mut queued.job);
                taken.push(queued);
                if self.batch.is_empty() {
                    // A leading job without a record needs no batch: all earlier ones are durable.
                    break;
                }
            }
            let result = match self.batch.is_empty() {
                true => self.core.device.check(),
                false => self.commit(reserved, must_sync(&taken)),
            };
            self.complete(taken, result);
        }
        self.signal_pressure();
    }

    fn start_batch(&mut self) {
        self.batch.start();
        self.payloads.clear();
        self.payload_hashes.clear();
    }

    fn needs_new_batch(&self, job: &Job) -> bool {
        let record_len = match job {
            Job::Capture(_) => return true,
            Job::Entry { entry, placed, .. } => {
                format::entry_record_len(entry.len(), placed.as_ref().map(|it| &it.blocks))
            }
            Job::Relocate { record, .. } => record.len(),
            _ => return false,
        };
        self.batch.len() + record_len > shared_batch_max(self.core.wal.len)
    }

    fn encode(&mut self, job: &mut Job) {
        match job {
            Job::Record { group, record } => {
                self.add(*group, record);
            }
            Job::Create { group } => {
                let position = self.add(group.id, &Record::CreateGroup);
                group.created_at(position);
            }
            Job::Adopt { group, known } => {
                self.next.groups.insert(*group, *known);
            }
            Job::Entry { group, id, entry, placed } => {
                let blocks = placed.as_ref().map(|it| &it.blocks);
                let loc = self.add_located(|batch| {
                    format::add_entry(batch, group.id, entry, blocks, EntryForm::Ordinary)
                });
                if let Some(placed) = placed {
                    self.payloads.add(&entry.payload, &placed.blocks);
                    self.payload_hashes.push(placed.hash);
                }
                group.log().place(entry.position.index, *id, loc);
            }
            // Readers use the old location until this batch is durable.
            Job::Relocate { group, record, loc, .. } => {
                *loc = Some(self.add_located(|batch| record.add_to(batch, group.id)));
            }
            Job::Nothing | Job::Capture(_) => {}
        }
    }

    /// `add` writes a record and returns its length.
    fn add_located(&mut self, add: impl FnOnce(&mut BatchBuilder) -> u32) -> Loc {
        let at = self.batch.len() as u32;
        Loc { batch: self.next.lsn, at, len: add(&mut self.batch) }
    }

    fn add(&mut self, group: CopysetId, record: &Record) -> u64 {
        let position = self.next.lsn + self.batch.len() as u64;
        record.add_to(&mut self.batch, group);
        self.next.remember(group, record, position);
        position
    }

    /// Writes and syncs the batch that was built, with its payloads.
    fn commit(&mut self, reserved: u64, sync: bool) -> Result<(), StoreError> {
        let record_count = self.batch.record_count();
        if record_count > 0 {
            self.batch.add_hashes(&self.payload_hashes);
        }
        let mut header = BatchHeader {
            lsn: self.next.lsn,
            seq: self.next.seq,
            mark: self.next.seq - 1,
            generation: self.next.generation,
            root_seq: self.core.root_seq.load(Ordering::Acquire),
            len: 0,
            records: 0,
            body_crc: 0,
        };
        let bytes = self.batch.finish(self.core.superblock.salt(), &mut header);
        let len = bytes.len() as u64;
        let records = self.core.ring.writes(header.lsn, bytes);
        let writes: Vec<(u64, &[u8])> =
            self.payloads.writes(&self.core.data).chain(records).collect();
        self.core.stats.commits().begin();
        self.core.device.write_all("write the WAL and payloads", &writes)?;
        if sync && self.payloads.len() == 0 {
            self.core.device.sync_log("sync the WAL")?;
        } else if sync {
            self.core.device.sync("sync the WAL and payloads")?;
        }
        self.core.stats.commits().end();
        if sync && record_count > 0 {
            let before = self.core.durable_batch.swap(header.seq, Ordering::Release);
            assert!(before < header.seq, "WAL batch {} follows batch {before}", header.seq);
        }
        // Do not keep the payload buffers alive until the next batch.
        self.payloads.clear();
        // This batch's mark covers the batches that dropped these payloads.
        payload::release(&self.core.data, &std::mem::take(&mut self.freed));
        self.next.last_lsn = self.next.lsn;
        self.next.lsn += len;
        self.next.seq += 1;
        self.mark_due = record_count > 0;
        self.count_after = self.count_after.saturating_sub(u64::from(record_count));
        self.core.wal.written(len, reserved);
        let stats = &self.core.stats;
        stats.batches.fetch_add(1, Ordering::Relaxed);
        stats.records.fetch_add(u64::from(record_count), Ordering::Relaxed);
        stats.bytes.fetch_add(len, Ordering::Relaxed);
        if self.roots_due > 0 {
            self.roots_due -= 1;
            self.core.write_root(&self.next, Root::clone)?;
        } else if record_count > 0 && self.core.superblock.has_log_device() {
            self.core.maintenance.request_head();
        }
        Ok(())
    }

    fn complete(&mut self, taken: Vec<Queued>, result: Result<(), StoreError>) {
        let mut calls: Vec<Done> = Vec::new();
        for mut queued in taken {
            self.freed.append(&mut queued.freed);
            match queued.job {
                Job::Entry { group, id, entry, .. } if result.is_ok() => {
                    let len = entry.len();
                    group.log().durable(id);
                    self.cache_bytes += len;
                    self.cache.push_back(CachedEntry {
                        group,
                        index: entry.position.index,
                        id,
                        len,
                    });
                }
                Job::Relocate { group, id, record, loc: Some(loc) } if result.is_ok() => {
                    group.log().relocated(record.position().index, id, loc);
                }
                // On error the sender is dropped, which the waiting thread treats as a failure.
                Job::Capture(answer) if result.is_ok() => {
                    let _ = answer.send(self.next.clone());
                }
                _ => {}
            }
            calls.extend(queued.done);
        }
        if !self.mark_due && result.is_ok() {
            payload::release(&self.core.data, &std::mem::take(&mut self.freed));
        }
        calls.into_iter().for_each(|done| done(result.clone()));
        while self.cache_bytes > self.core.options.log_cache_bytes_max as usize
            && let Some(oldest) = self.cache.pop_front()
        {
            oldest.group.log().evict(oldest.index, oldest.id);
            self.cache_bytes -= oldest.len;
        }
    }

    /// Covers the last batch with a mark, so that its corruption is not mistaken for a torn tail.
    /// If the ring is full the mark stays due, and the payloads that batch dropped stay allocated.
    fn write_mark(&mut self) {
        let cost = WalSpace::cost(0);
        let device = &self.core.device;
        match self.core.wal.reserve(cost, Purpose::Control, Duration::ZERO, device, || ()) {
            Ok(()) => {
                self.start_batch();
                // The device has recorded any failure, and no caller waits for a mark.
                let _ = self.commit(cost, true);
                self.mark_due = false;
            }
            // Nothing is written or freed any more once the device has failed.
            Err(_) => self.mark_due = device.check().is_ok(),
        }
    }

    /// Requests checkpoints, purges and relocations as the ring fills.
    fn signal_pressure(&mut self) {
        let core = &self.core;
        if core.wal.since_checkpoint() > core.wal.len / 4 {
            core.maintenance.request_checkpoint();
        }
        if core.is_wal_short() {
            core.maintenance.request_relocation();
        }
        let sixteenths = core.usage().log_sixteenths();
        if sixteenths < PRESSURE_FROM {
            self.pressure_at = PRESSURE_FROM;
        } else if sixteenths >= self.pressure_at {
            self.pressure_at = sixteenths + 1;
            core.call_pressure();
            core.maintenance.request_advance();
        }
        if self.count_after == 0 {
            self.count_entries();
        }
    }

    /// Requests a purge if the logs have too many entries. Indexing small entries could take
    /// gigabytes of memory long before the ring is half full.
    fn count_entries(&mut self) {
        let held: u64 = self.core.groups().iter().map(|group| group.log().len()).sum();
        let most = self.core.options.log_pressure_entries;
        if held >= most {
            self.core.signal_pressure();
        }
        self.count_after = most.saturating_sub(held).max(most / 16);
    }
}

/// True unless a test has planted a bug.
fn must_sync(jobs: &[Queued]) -> bool {
    let is_vote =
        |queued: &Queued| matches!(queued.job, Job::Record { record: Record::Vote(_), .. });
    let skips_votes = planted::has(Bug::SkipVoteSync) && jobs.iter().all(is_vote);
    !skips_votes && !planted::has(Bug::AcknowledgeBeforeSync)
}
