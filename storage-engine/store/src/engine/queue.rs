//! The IO thread's job queue. Its order is the order on disk.

use std::collections::VecDeque;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_types::CopysetId;
use parking_lot::{Condvar, Mutex};

use crate::device::health::Device;
use crate::engine::group_state::GroupInner;
use crate::engine::simulate::Waker;
use crate::wal::capture::{Capture, WalGroup};
use crate::wal::format::{Record, Relocated};
use crate::wal::index::Loc;
use crate::wal::payload::{Blocks, PlacedPayload};
use crate::{LogEntry, StoreError};

/// Queued entry bytes at which `append` blocks: about 50 ms of a fast disk. This bounds memory use
/// when a disk stalls.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// Completion of a durable operation. Runs on the disk's IO thread, in log order: it must not
/// block and must not call into the store in a way that waits (see `Group::append`).
pub type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

pub(crate) enum Job {
    Record {
        group: CopysetId,
        record: Record,
    },
    /// Writes nothing; only orders a callback or the release of payloads.
    Nothing,
    /// The first record of a group.
    Create {
        group: Arc<GroupInner>,
    },
    /// Registers a group that a checkpoint created, without writing a record.
    Adopt {
        group: CopysetId,
        known: WalGroup,
    },
    Entry {
        group: Arc<GroupInner>,
        id: u64,
        entry: LogEntry,
        /// None if the payload is inline.
        placed: Option<PlacedPayload>,
    },
    /// Rewrites an existing entry at the head of the WAL.
    Relocate {
        group: Arc<GroupInner>,
        id: u64,
        record: Relocated,
        /// Set by the IO thread.
        loc: Option<Loc>,
    },
    /// A barrier: once all earlier jobs are durable, replies with the WAL's end and group states.
    Capture(Sender<Capture>),
}

pub(crate) struct Queued {
    pub job: Job,
    /// Bytes reserved in the ring.
    pub reserved: u64,
    /// Payloads of the entries that this job drops.
    pub freed: Vec<Blocks>,
    pub done: Option<Done>,
}

impl Queued {
    pub fn new(job: Job, reserved: u64) -> Self {
        Self { job, reserved, freed: Vec::new(), done: None }
    }

    /// A job that calls `done` once all earlier ones are durable.
    pub fn barrier(done: Done) -> Self {
        Self { done: Some(done), ..Self::new(Job::Nothing, 0) }
    }

    /// A job that rewrites the entry with this id, without a reservation.
    pub fn relocation(group: Arc<GroupInner>, id: u64, record: Relocated) -> Self {
        Self::new(Job::Relocate { group, id, record, loc: None }, 0)
    }

    fn bytes(&self) -> usize {
        match &self.job {
            Job::Entry { entry, .. } => entry.len(),
            _ => 0,
        }
    }
}

/// The result of waiting for jobs.
pub(crate) enum Next {
    Jobs(VecDeque<Queued>),
    /// The idle timeout expired.
    Idle,
    Closed,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Queued>,
    bytes: usize,
    closed: bool,
}

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    drained: Condvar,
    waker: OnceLock<Waker>,
}

impl Queue {
    /// Waits until less than the limit is queued.
    pub fn wait_for_room(&self, device: &Device) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        while state.bytes >= QUEUE_BYTES_MAX {
            device.check()?;
            // The jobs may only be staged.
            self.filled.notify_one();
            self.drained.wait(&mut state);
        }
        Ok(())
    }

    /// `order` is the lock guard, if any, under which the caller ordered these jobs. It is released
    /// before the IO thread is woken, which would otherwise block on it.
    pub fn push<Lock>(&self, queued: impl IntoIterator<Item = Queued>, order: Lock) {
        self.stage(queued);
        drop(order);
        self.filled.notify_one();
        if let Some(wake) = self.waker.get() {
            wake();
        }
    }

    /// Queues jobs without waking the IO thread.
    pub fn stage(&self, queued: impl IntoIterator<Item = Queued>) {
        let mut state = self.state.lock();
        for item in queued {
            state.bytes += item.bytes();
            state.jobs.push_back(item);
        }
    }

    pub fn set_waker(&self, waker: Waker) {
        let _ = self.waker.set(waker);
    }

    /// Takes all queued jobs without waiting.
    pub fn take_now(&self) -> VecDeque<Queued> {
        let mut state = self.state.lock();
        state.bytes = 0;
        std::mem::take(&mut state.jobs)
    }

    /// Takes all queued jobs, waiting up to `idle` (or indefinitely) for the first.
    pub fn take(&self, idle: Option<Duration>) -> Next {
        let mut state = self.state.lock();
        while state.jobs.is_empty() {
            if state.closed {
                return Next::Closed;
            }
            match idle {
                None => self.filled.wait(&mut state),
                Some(idle) => {
                    let timeout = self.filled.wait_for(&mut state, idle);
                    if timeout.timed_out() && state.jobs.is_empty() && !state.closed {
                        return Next::Idle;
                    }
                }
            }
        }
        let jobs = std::mem::take(&mut state.jobs);
        let was_full = std::mem::take(&mut state.bytes) >= QUEUE_BYTES_MAX;
        drop(state);
        if was_full {
            self.drained.notify_all();
        }
        Next::Jobs(jobs)
    }

    /// Makes the IO thread exit once it has written the queued jobs.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_all();
    }

    pub fn wake(&self) {
        drop(self.state.lock());
        self.filled.notify_all();
        self.drained.notify_all();
    }
}
