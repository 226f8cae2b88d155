//! The memory budget of an attachment, and how it is divided.
//!
//! | use | sixteenths charged | copies | |
//! |---|---|---|---|
//! | read requests, including readahead | 1 | 3 | fetched, verified, in the reply |
//! | write requests | 1 | 1 | |
//! | dirty data | 2 | 3 | in the spool, read from it, being sent |
//! | cached names, attributes and slices | 2 | 1 | |
//!
//! The other four sixteenths are for the program, its connections, and blocks that are being
//! written to the disk cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use curve_api::file::MOUNT_MEMORY_MIN;
use tokio::sync::{Notify, Semaphore};

use crate::tasks::wait_until;

const DEFAULT: u64 = 1 << 30;
/// More bytes in flight are no faster: the connections to the chunkservers accept no more.
const REQUESTS_MAX: usize = 64 << 20;
/// Bytes per cached name with attributes, counting hash tables that have just grown and the reply
/// that carried it.
pub const CACHE_ENTRY_LEN: usize = 1024;

/// One permit per byte of in-flight requests. Reads and writes have separate pools: while a write
/// waits, no further request is read from its mount, so it must not wait for reads from a slow
/// bucket.
#[derive(Clone)]
pub struct RequestMemory {
    pub reads: Arc<Semaphore>,
    pub writes: Arc<Semaphore>,
    /// The size of each pool.
    pub bytes: usize,
}

impl RequestMemory {
    pub fn new(bytes: usize) -> Self {
        let [reads, writes] = [bytes; 2].map(|bytes| Arc::new(Semaphore::new(bytes)));
        Self { reads, writes, bytes }
    }
}

pub struct MemoryBudget {
    sixteenth: usize,
    pub requests: RequestMemory,
    /// Bytes in write buffers.
    dirty: AtomicUsize,
    /// Notified when `dirty` falls.
    cleaned: Notify,
    /// Cache entries of all partitions, and the number of partitions in use.
    cached: AtomicUsize,
    partitions: AtomicUsize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(0)
    }
}

impl MemoryBudget {
    /// `limit` is in bytes; 0 selects the default.
    pub fn new(limit: u64) -> Self {
        let limit = if limit == 0 { DEFAULT } else { limit.max(MOUNT_MEMORY_MIN) };
        let sixteenth = (limit / 16) as usize;
        let requests = RequestMemory::new(sixteenth.min(REQUESTS_MAX));
        let [dirty, cached, partitions] = [0; 3].map(AtomicUsize::new);
        Self { sixteenth, requests, dirty, cleaned: Notify::new(), cached, partitions }
    }

    /// Charges dirty bytes. Returns false if they now exceed their share.
    pub fn add_dirty(&self, bytes: usize) -> bool {
        self.dirty.fetch_add(bytes, Ordering::Relaxed) + bytes <= 2 * self.sixteenth
    }

    pub fn remove_dirty(&self, bytes: usize) {
        let before = self.dirty.fetch_sub(bytes, Ordering::Relaxed);
        assert!(
            bytes <= before,
            "{bytes} dirty bytes are released, but only {before} were charged"
        );
        self.cleaned.notify_waiters();
    }

    /// A write beyond the share waits for its own commit, so only the write requests in flight
    /// exceed the share. In an outage, writers that are killed leave their data behind, and this
    /// keeps further ones from adding to it.
    pub async fn wait_for_dirty_room(&self) {
        let has_room = || self.dirty.load(Ordering::Relaxed) <= 3 * self.sixteenth;
        if !has_room() {
            wait_until(&self.cleaned, has_room).await;
        }
    }

    pub fn add_partition(&self) {
        self.partitions.fetch_add(1, Ordering::Relaxed);
    }

    /// Charges new cache entries of a partition that now has `own` entries. Returns false if its
    /// cache must shrink.
    ///
    /// A quarter of the share is divided evenly, so that one partition cannot take it all. The rest
    /// is first come, first served.
    pub fn add_cached(&self, count: usize, own: usize) -> bool {
        let quarter = self.cached_max() / 4;
        let all = self.cached.fetch_add(count, Ordering::Relaxed) + count;
        all <= 3 * quarter || own * self.partitions.load(Ordering::Relaxed) <= quarter
    }

    fn cached_max(&self) -> usize {
        2 * self.sixteenth / CACHE_ENTRY_LEN
    }

    /// Whether optional entries should be left out of the caches.
    pub fn is_under_pressure(&self) -> bool {
        self.cached.load(Ordering::Relaxed) > self.cached_max() / 4
    }

    pub fn remove_cached(&self, count: usize) {
        let before = self.cached.fetch_sub(count, Ordering::Relaxed);
        assert!(
            count <= before,
            "{count} cache entries are released, but only {before} were charged"
        );
    }
}

#[cfg(test)]
mod tests {
    use curve_api::file::ENTRIES_MAX;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn writers_wait_while_dirty_data_is_far_over_its_share() {
        let memory = MemoryBudget::new(MOUNT_MEMORY_MIN);
        memory.add_dirty(MOUNT_MEMORY_MIN as usize / 4);
        let mut waiting = Box::pin(memory.wait_for_dirty_room());
        assert!(waiting.as_mut().now_or_never().is_none());
        memory.remove_dirty(MOUNT_MEMORY_MIN as usize / 8);
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn a_partition_can_cache_a_listing_after_another_has_filled_its_share() {
        let memory = MemoryBudget::new(MOUNT_MEMORY_MIN);
        (0..4).for_each(|_| memory.add_partition());
        let taken = (1..).take_while(|own| memory.add_cached(1, *own)).count();
        assert!(taken * CACHE_ENTRY_LEN < MOUNT_MEMORY_MIN as usize / 8, "{taken}");
        assert!(memory.add_cached(ENTRIES_MAX, ENTRIES_MAX));
        assert!(!memory.add_cached(4 * ENTRIES_MAX, 5 * ENTRIES_MAX));
    }
}
