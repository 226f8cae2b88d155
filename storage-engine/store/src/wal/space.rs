//! Space accounting for the WAL. Space is reserved before a record is queued, so the IO thread
//! never finds the ring full.

use std::time::{Duration, Instant};

use curve_types::{BLOCK_SIZE, ByteSize};
use parking_lot::{Condvar, Mutex};

use crate::device::health::Device;
use crate::wal::format::BATCH_OVERHEAD;
use crate::{LogEntry, StoreError};

/// 1/`CONTROL_PART` of the ring is reserved for votes, truncations, purges and marks, so that a WAL
/// full of entries can still be purged. Half of it is only for records that free space.
const CONTROL_PART: u64 = 16;
/// Cap on that reserve: a thousand single-record batches.
const CONTROL_MAX: u64 = 4 << 20;
/// A last reserve, only for `Purpose::Open`.
const OPEN_RESERVE: u64 = 8 * BLOCK_SIZE;
/// The free space in which any batch of a small ring can be relocated: the largest entry, and a
/// margin for padding and control records.
const ROOM: u64 = LogEntry::BYTES_MAX as u64 + (256 << 10);

/// The part of a ring that ordinary writes leave free, so that a relocation rarely has to spill
/// entries. Only tests have rings below 8 MiB, in which it is less than `ROOM`.
pub(crate) fn relocation_room(ring_len: u64) -> u64 {
    ROOM.min(ring_len / 32 * 9)
}

/// Entries share a batch only up to this length. The tail can pass a batch only after all of its
/// entries have been relocated, and the shortest cannot be spilled. So the copies must fit, with
/// their padding, into the thirty-second of the ring that is kept for `Purpose::Reclaim`.
pub(crate) fn shared_batch_max(ring_len: u64) -> usize {
    (ring_len / 48) as usize
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Entries,
    Control,
    /// Truncations, purges, and relocations that let the tail advance.
    Reclaim,
    /// Opening, removing a group, ending an install.
    Open,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    head: u64,
    tail: u64,
    reserved: u64,
    /// WAL position of the last durable checkpoint.
    checkpoint: u64,
    target: Option<Target>,
}

/// The usage at which a rejected write would fit.
#[derive(Clone, Copy, Debug)]
struct Target {
    bytes: u64,
    /// Since when there has been a target without interruption.
    since: Instant,
    expires_at: Instant,
}

impl State {
    fn used(&self) -> u64 {
        self.head - self.tail + self.reserved
    }

    fn clear_reached_target(&mut self) {
        let used = self.used();
        self.target.take_if(|target| used <= target.bytes);
    }

    fn target(&mut self) -> Option<Target> {
        self.target.take_if(|target| target.expires_at <= Instant::now());
        self.target
    }
}

pub(crate) struct WalSpace {
    pub len: u64,
    state: Mutex<State>,
    room: Condvar,
}

impl WalSpace {
    pub fn new(len: u64, tail: u64, head: u64, checkpoint: u64) -> Self {
        let state = State { head, tail, reserved: 0, checkpoint, target: None };
        Self { len, state: Mutex::new(state), room: Condvar::new() }
    }

    /// Worst-case space for a record of this length, which may need a batch of its own.
    pub fn cost(record_len: usize) -> u64 {
        (BATCH_OVERHEAD + record_len) as u64 / BLOCK_SIZE * BLOCK_SIZE + BLOCK_SIZE
    }

    fn limit(&self, purpose: Purpose) -> u64 {
        let control = (self.len / CONTROL_PART).min(CONTROL_MAX);
        match purpose {
            Purpose::Entries => self.len - OPEN_RESERVE - control,
            Purpose::Control => self.len - OPEN_RESERVE - control / 2,
            Purpose::Reclaim => self.len - OPEN_RESERVE,
            Purpose::Open => self.len,
        }
    }

    /// Reserves space. If the ring is full, calls `signal_pressure` once and waits up to `wait` for
    /// the tail to advance.
    pub fn reserve(
        &self,
        bytes: u64,
        purpose: Purpose,
        wait: Duration,
        device: &Device,
        signal_pressure: impl Fn(),
    ) -> Result<(), StoreError> {
        let limit = self.limit(purpose);
        let fits = |s: &State| s.used() + bytes <= limit;
        let mut state = self.state.lock();
        let mut deadline = None;
        while !fits(&state) {
            device.check()?;
            let now = Instant::now();
            if deadline.is_none() && bytes <= limit {
                deadline = Some(now + wait);
                drop(state);
                signal_pressure();
                state = self.state.lock();
                continue;
            }
            let left = deadline.map_or(Duration::ZERO, |d| d.saturating_duration_since(now));
            if left.is_zero() {
                let used = ByteSize(state.used());
                return Err(StoreError::WalFull { used, total: ByteSize(self.len) });
            }
            self.room.wait_for(&mut state, left);
        }
        state.reserved += bytes;
        Ok(())
    }

    /// Advances the head by `bytes` and releases a reservation of `reserved`.
    pub fn written(&self, bytes: u64, reserved: u64) {
        let mut state = self.state.lock();
        state.head += bytes;
        state.reserved -= reserved;
        state.clear_reached_target();
        let gained = reserved > bytes;
        drop(state);
        if gained {
            self.room.notify_all();
        }
    }

    /// Called when a root is durable. Positions before `tail` may then be overwritten.
    pub fn root_written(&self, tail: u64, checkpoint: u64) {
        let mut state = self.state.lock();
        state.tail = tail;
        state.checkpoint = checkpoint;
        state.clear_reached_target();
        drop(state);
        self.room.notify_all();
    }

    pub fn wake(&self) {
        drop(self.state.lock());
        self.room.notify_all();
    }

    /// Where the next batch begins.
    pub fn head(&self) -> u64 {
        self.state.lock().head
    }

    pub fn used(&self) -> u64 {
        self.state.lock().used()
    }

    /// The bytes that a reservation for this purpose could get now.
    pub fn available(&self, purpose: Purpose) -> u64 {
        self.limit(purpose).saturating_sub(self.used())
    }

    /// Sets or renews the usage target, unless it has been reached or a lower one is set. Returns
    /// whether the target is new.
    pub fn set_target(&self, bytes: u64, lifetime: Duration) -> bool {
        let mut state = self.state.lock();
        let current = state.target();
        if state.used() <= bytes || current.is_some_and(|current| current.bytes < bytes) {
            return false;
        }
        let now = Instant::now();
        let since = current.map_or(now, |current| current.since);
        state.target = Some(Target { bytes, since, expires_at: now + lifetime });
        current.is_none_or(|current| bytes < current.bytes)
    }

    /// For how long the usage has been above a target. None if there is none, or it has expired.
    pub fn target_age(&self) -> Option<Duration> {
        self.state.lock().target().map(|target| target.since.elapsed())
    }

    pub fn has_target(&self) -> bool {
        self.target_age().is_some()
    }

    /// Bytes written since the last checkpoint.
    pub fn since_checkpoint(&self) -> u64 {
        let state = self.state.lock();
        state.head - state.checkpoint
    }
}
