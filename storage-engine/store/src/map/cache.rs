//! The cache of chunk map pages and table images, with CLOCK eviction.

use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// Content that can be read back from the device.
pub(crate) trait Cached: Send + Sync {
    /// Returns and clears the reference bit.
    fn take_used(&self) -> bool;
    /// Drops the content and reports it to `Cache::evicted`. Returns false if it is busy.
    fn evict(&self) -> bool;
}

pub(crate) struct Cache {
    pub bytes_max: u64,
    bytes: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
    /// In CLOCK order, including some that have been dropped.
    ring: Mutex<VecDeque<Weak<dyn Cached>>>,
}

impl Cache {
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: AtomicU64::default(),
            hits: AtomicU64::default(),
            misses: AtomicU64::default(),
            ring: Mutex::default(),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.load(Ordering::Relaxed), self.misses.load(Ordering::Relaxed))
    }

    pub fn hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }

    pub fn missed(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Accounts for content before `keep`, and before another thread can evict it.
    pub fn loaded(&self, len: u64) {
        self.bytes.fetch_add(len, Ordering::Relaxed);
    }

    pub fn evicted(&self, len: u64) {
        self.bytes.fetch_sub(len, Ordering::Relaxed);
    }

    /// Makes loaded content evictable, and evicts while the cache is over its limit.
    pub fn keep(&self, added: Weak<dyn Cached>) {
        let mut ring = self.ring.lock();
        ring.push_back(added);
        // Two rounds evict all that is not busy. At least two entries are visited, so that dropped
        // ones do not accumulate.
        for visit in 0..2 * ring.len() {
            let is_over = self.bytes() > self.bytes_max;
            let Some(first) = ring.pop_front_if(|_| is_over || visit < 2) else { break };
            let Some(cached) = first.upgrade() else { continue };
            if cached.take_used() || !is_over || !cached.evict() {
                ring.push_back(first);
            }
        }
    }
}
