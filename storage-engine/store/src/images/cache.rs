//! The cache of table images, with CLOCK eviction.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Image;

pub(crate) struct Cache {
    pub bytes_max: u64,
    bytes: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
    /// Cached images in CLOCK order, including some that have been dropped.
    ring: Mutex<VecDeque<Weak<Image>>>,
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

    pub(super) fn hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn missed(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Accounts for `len` evicted bytes.
    pub(super) fn evicted(&self, len: u64) {
        self.bytes.fetch_sub(len, Ordering::Relaxed);
    }

    /// Adds an image whose content was just loaded, and evicts others while over the limit.
    pub(super) fn keep(&self, image: &Arc<Image>) {
        self.bytes.fetch_add(image.memory_len(), Ordering::Relaxed);
        let mut ring = self.ring.lock();
        ring.push_back(Arc::downgrade(image));
        // Visit at least two entries per insert, so that dropped images do not accumulate.
        let mut visits: u32 = 2;
        while visits > 0 || self.bytes() > self.bytes_max {
            visits = visits.saturating_sub(1);
            let Some(first) = ring.pop_front() else { break };
            let Some(image) = first.upgrade() else { continue };
            let is_idle = !image.used.swap(false, Ordering::Relaxed);
            match is_idle && self.bytes() > self.bytes_max {
                true => image.evict(),
                false => ring.push_back(first),
            }
        }
    }
}
