//! Accounts for memory that the maintenance thread frees by writing, and applies back-pressure
//! until it catches up.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::StoreError;
use crate::device::health::Device;

pub(crate) struct Budget {
    pub bytes_max: u64,
    bytes: AtomicU64,
    gate: Mutex<()>,
    room: Condvar,
}

impl Budget {
    pub fn new(bytes_max: u64) -> Self {
        Self { bytes_max, bytes: AtomicU64::new(0), gate: Mutex::new(()), room: Condvar::new() }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether writing should begin. The threshold is low enough that applying rarely waits.
    pub fn is_half_full(&self) -> bool {
        self.bytes() > self.bytes_max / 2
    }

    pub fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn remove(&self, bytes: u64) {
        if bytes > 0 && self.bytes.fetch_sub(bytes, Ordering::Relaxed) >= self.bytes_max {
            self.wake();
        }
    }

    /// Accounts for something whose size has changed.
    pub fn replace(&self, old: u64, new: u64) {
        match new > old {
            true => self.add(new - old),
            false => self.remove(old - new),
        }
    }

    pub fn wake(&self) {
        drop(self.gate.lock());
        self.room.notify_all();
    }

    /// Waits until the memory is below its limit or the store has failed.
    pub fn wait_for_room(&self, device: &Device, ask_flush: impl Fn()) -> Result<(), StoreError> {
        device.check()?;
        if self.bytes() < self.bytes_max {
            return Ok(());
        }
        ask_flush();
        let mut gate = self.gate.lock();
        while self.bytes() >= self.bytes_max {
            device.check()?;
            self.room.wait(&mut gate);
        }
        Ok(())
    }
}
