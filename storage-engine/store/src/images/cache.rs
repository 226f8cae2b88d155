//! Which images stay in memory: those used since the cache last came by, as long as all fit.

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
    /// Those with content, and some that are gone, in the order in which they are looked at.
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

    /// Tables looked up, in memory and on the device.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.load(Ordering::Relaxed), self.misses.load(Ordering::Relaxed))
    }

    pub(super) fn hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn missed(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Content of that length has left memory.
    pub(super) fn evicted(&self, len: u64) {
        self.bytes.fetch_sub(len, Ordering::Relaxed);
    }

    /// The image has content now. Others lose theirs if it is too much.
    pub(super) fn keep(&self, image: &Arc<Image>) {
        self.bytes.fetch_add(image.memory_len(), Ordering::Relaxed);
        let mut ring = self.ring.lock();
        ring.push_back(Arc::downgrade(image));
        // Two looks for each that comes, so that those that are gone do not pile up.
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
