//! The maintenance thread: flushes the overlay and dirty pages, and writes checkpoints, which frees
//! WAL and data space. When idle, it releases dropped pages, defragments, prezeroes and trims. It
//! may wait for the IO thread, which in turn waits only for a root that is being written.

mod capture;
mod defragment;
mod flush;
mod prezero;
mod trim;
mod write_checkpoint;

use std::sync::Arc;
use std::time::{Duration, Instant};

use self::defragment::Defragmenter;
use self::flush::Flusher;
use self::prezero::Prezeroer;
use self::trim::Trimmer;
use self::write_checkpoint::Checkpointer;
use crate::StoreError;
use crate::device::root::Root;
use crate::engine::core::{Core, PendingInstall, Requests};
use crate::engine::relocate::{horizon, relocate};
use crate::map::chunk_map::Summary;
use crate::recovery::Durable;

/// Dropped tables released per step (up to 4 GiB of data), and the pause between steps, which
/// leaves the disk and the ledger to other work. A step must have room for the largest page.
const BACKLOG_TABLES: usize = Summary::CHUNKS_MAX as usize;
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
/// After a checkpoint, the backlog gets 1/`BACKLOG_PART` of the time that the checkpoint took.
const BACKLOG_PART: u32 = 2;
/// The interval of relocation attempts in a nearly full ring. Hosts reject writes there, so its
/// head may stop, and no further request may come.
const RELOCATE_RETRY: Duration = Duration::from_secs(1);

pub(crate) struct MaintenanceThread {
    core: Arc<Core>,
    flusher: Flusher,
    checkpointer: Checkpointer,
    /// The next relocation waits for the WAL head to reach this position, for a checkpoint, or for
    /// `relocate_due_at`.
    relocate_at: u64,
    relocate_due_at: Option<Instant>,
    /// Duration of the checkpoint in the last iteration, if there was one.
    checkpoint_took: Duration,
    /// When the last root for the WAL's head was complete, and when the requested one is due.
    head_recorded_at: Instant,
    head_due_at: Option<Instant>,
}

impl MaintenanceThread {
    pub fn new(core: Arc<Core>, durable: Durable) -> Self {
        Self {
            flusher: Flusher::new(core.clone()),
            checkpointer: Checkpointer::new(core.clone(), durable),
            core,
            relocate_at: 0,
            relocate_due_at: None,
            checkpoint_took: Duration::ZERO,
            head_recorded_at: Instant::now(),
            head_due_at: None,
        }
    }

    /// Runs until it is stopped.
    pub fn run(mut self) {
        let mut prezeroer = Prezeroer::new(self.core.clone());
        let mut trimmer = Trimmer::new(self.core.clone());
        let mut defragmenter = Defragmenter::new(self.core.clone());
        loop {
            let has_backlog = self.has_backlog();
            // Prezeroing applies to files and trimming to block devices, so only one is active.
            let (prezeroes, trims) = (prezeroer.pause(), trimmer.pause());
            let (other, defragments) = (prezeroes.or(trims), defragmenter.pause());
            let is_defragmenting =
                defragments.is_some_and(|it| other.is_none_or(|other| it < other));
            let idle = if is_defragmenting { defragments } else { other };
            let pause = if has_backlog { Some(BACKLOG_PAUSE) } else { idle };
            let timers = [self.head_due_at, self.relocate_due_at].into_iter().flatten();
            let until_due = timers.map(|at| at.duration_since(Instant::now()));
            let mut requests = self.core.maintenance.take(until_due.chain(pause).min());
            if requests.stop {
                return self.answer(requests);
            }
            if requests.head {
                let interval = self.core.options.head_root_interval;
                self.head_due_at = Some(self.head_recorded_at + interval);
            }
            if self.head_due_at.take_if(|at| *at <= Instant::now()).is_some() {
                let recorded = self.record_head();
                self.failed(&recorded);
            }
            self.retry_relocation_if_due(&mut requests);
            match requests.is_empty() {
                false => self.answer(requests),
                true if pause.is_none() => {}
                true if has_backlog => self.failed(&self.process_backlog()),
                true if is_defragmenting => self.failed(&defragmenter.step()),
                true if prezeroes.is_some() => self.failed(&prezeroer.step()),
                true => trimmer.step(),
            }
        }
    }

    /// Serves the pending requests without waiting.
    pub fn step(&mut self) {
        let mut requests = self.core.maintenance.take_now();
        self.retry_relocation_if_due(&mut requests);
        if !requests.is_empty() {
            self.answer(requests);
        }
    }

    fn retry_relocation_if_due(&mut self, requests: &mut Requests) {
        if self.relocate_due_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.relocate_at = 0;
            requests.advance = true;
            // A failed checkpoint can end the iteration before the attempt.
            self.watch_wal();
        }
    }

    /// Returns whether the WAL is short of space. If so, the retry timer runs. Otherwise the IO
    /// thread reports the next shortage.
    fn watch_wal(&mut self) -> bool {
        // First, so that a batch that fills the ring after the check makes a new request.
        self.core.maintenance.set_relocating(false);
        let is_short = self.core.is_wal_short();
        if is_short {
            self.core.maintenance.set_relocating(true);
            self.relocate_due_at.get_or_insert_with(|| Instant::now() + RELOCATE_RETRY);
        }
        is_short
    }

    fn answer(&mut self, mut requests: Requests) {
        let checked = self.core.device.check();
        let result = checked.and_then(|()| self.serve(&mut requests));
        if matches!(result, Err(StoreError::HostGone(_)))
            && self.core.groups().iter().any(|group| !group.children().is_empty())
        {
            // A split waits for a checkpoint, and nothing else may request one.
            self.core.maintenance.request_checkpoint();
        }
        self.failed(&result);
        for PendingInstall { staged, done, .. } in requests.installs {
            self.core.retire(&staged);
            done(result.clone());
        }
        requests.checkpointed.into_iter().for_each(|done| done(result.clone()));
    }

    /// Fails the store on any error except `HostGone`.
    fn failed(&self, result: &Result<(), StoreError>) {
        if let Err(error) = result
            && !matches!(error, StoreError::HostGone(_))
            && !self.core.is_failed()
        {
            self.core.device.fail(error.clone());
        }
    }

    fn serve(&mut self, requests: &mut Requests) -> Result<(), StoreError> {
        let checkpoint_took = std::mem::take(&mut self.checkpoint_took);
        if self.has_backlog() {
            // Also done here, because a busy thread may never become idle.
            self.process_backlog_for(checkpoint_took / BACKLOG_PART)?;
        }
        self.flusher.revoke_views_if_short();
        if requests.flush {
            // Views dropped since the last checkpoint no longer pin their blocks.
            self.flusher.release_blocks();
        }
        let data = &self.core.data;
        let reclaim = data.is_scarce() || data.wants_checkpoint();
        let mut checkpointed = Ok(());
        if requests.checkpoint || (requests.flush && reclaim) {
            let began = Instant::now();
            checkpointed = self.checkpointer.checkpoint(&mut self.flusher, &mut requests.installs);
            self.checkpoint_took = began.elapsed();
            self.relocate_at = 0;
        }
        // An apply that waits for memory does not ask again, so `HostGone` must not skip this.
        if requests.flush && matches!(checkpointed, Ok(()) | Err(StoreError::HostGone(_))) {
            match checkpointed {
                Ok(()) => self.flusher.flush_if_room()?,
                Err(_) => self.flusher.flush_if_due()?,
            }
            self.flusher.write_back_if_due()?;
        }
        checkpointed?;
        if self.checkpointer.is_area_filling() {
            self.core.maintenance.request_checkpoint();
        }
        if requests.advance && self.core.wal.used() > self.core.wal.len / 4 {
            self.advance_tail()?;
        }
        self.relocate_entries()
    }

    fn has_backlog(&self) -> bool {
        self.core.data.has_backlog() && !self.core.is_failed()
    }

    /// Does at least one step of the backlog, and more while `time` lasts and no apply has to wait.
    fn process_backlog_for(&self, time: Duration) -> Result<(), StoreError> {
        let began = Instant::now();
        self.process_backlog()?;
        while self.has_backlog() && began.elapsed() < time && !self.core.data.overlay.is_half_full()
        {
            self.process_backlog()?;
        }
        Ok(())
    }

    /// Releases dropped pages, whose blocks the next checkpoint frees.
    fn process_backlog(&self) -> Result<(), StoreError> {
        let mut room = BACKLOG_TABLES;
        for space in self.core.spaces() {
            room -= space.release_dropped(room)?;
        }
        if self.core.data.wants_checkpoint() {
            self.core.maintenance.request_checkpoint();
        }
        if !self.core.data.has_backlog() {
            self.core.note_tables_dropped();
        }
        Ok(())
    }

    /// Writes a root that differs from the newest one only in its head.
    fn record_head(&mut self) -> Result<(), StoreError> {
        self.core.maintenance.begin_head();
        let end = flush::barrier(&self.core)?;
        if end.lsn > self.core.root().head_lsn {
            self.core.write_root(&end, Root::clone)?;
            self.head_recorded_at = Instant::now();
        }
        Ok(())
    }

    /// Frees the WAL space of purged entries by writing a root with the same checkpoint.
    fn advance_tail(&self) -> Result<(), StoreError> {
        let needed = self.core.groups().into_iter().filter_map(|group| group.log().tail(None));
        let root = self.core.root();
        let tail_lsn = needed.fold(root.checkpoint_lsn, u64::min);
        if tail_lsn <= root.tail_lsn {
            return Ok(());
        }
        let end = flush::barrier(&self.core)?;
        self.core.write_root(&end, |newest| Root { tail_lsn, ..newest.clone() })
    }

    /// Once the ring is full enough, relocates entries that groups can neither apply nor purge, and
    /// advances the tail past them.
    fn relocate_entries(&mut self) -> Result<(), StoreError> {
        if !self.watch_wal() || self.core.wal.head() < self.relocate_at {
            return Ok(());
        }
        self.advance_tail()?;
        if !self.watch_wal() {
            return Ok(());
        }
        let (core, part) = (&self.core, self.core.wal.len / 16);
        let root = core.root();
        let is_checkpoint_near = root.checkpoint_lsn < horizon(core, &root);
        if core.wal.has_target() && is_checkpoint_near && core.wal.since_checkpoint() > part / 2 {
            // The tail cannot pass the checkpoint.
            core.maintenance.request_checkpoint();
        }
        if !relocate(core)? {
            self.relocate_at = core.wal.head() + part / 8;
            return Ok(());
        }
        // Other requests are served before the next step.
        core.maintenance.request_advance();
        flush::barrier(core)?;
        self.advance_tail()
    }
}

#[cfg(test)]
mod tests;
