//! One limit for all that an attachment keeps in memory, and how it is divided.
//!
//! | for | sixteenths counted | times there | |
//! |---|---|---|---|
//! | reads of kernels, with what they read ahead | 1 | 3 | as fetched, as checked, as answered |
//! | writes of kernels | 1 | 1 | |
//! | what was written and is not uploaded | 2 | 3 | in the spool, as read from that, as sent |
//! | names, attributes and slices under leases | 2 | 1 | |
//!
//! The other four are for the program, its connections, and blocks on their way to the disk cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use curve_wire::file::MOUNT_MEMORY_MIN;
use tokio::sync::Semaphore;

const DEFAULT: u64 = 1 << 30;
/// More requests than this at a time are no quicker: connections to chunkservers take no more.
const REQUESTS_MAX: usize = 64 << 20;
/// What a name with its attributes takes in tables that have just grown, and in the answer that brought it.
const KNOWN_LEN: usize = 1024;

/// A permit for each byte of requests under way. Reads and writes have their own: a kernel whose write waits is not
/// listened to, and must not wait for what others read from a slow bucket.
#[derive(Clone)]
pub struct RequestMemory {
    pub reads: Arc<Semaphore>,
    pub writes: Arc<Semaphore>,
    /// Of each of them.
    pub bytes: usize,
}

impl RequestMemory {
    pub fn new(bytes: usize) -> Self {
        let [reads, writes] = [bytes; 2].map(|bytes| Arc::new(Semaphore::new(bytes)));
        Self { reads, writes, bytes }
    }
}

pub struct Memory {
    sixteenth: usize,
    pub requests: RequestMemory,
    /// Bytes that were written and are not uploaded.
    waiting: AtomicUsize,
    /// Names and attributes of all partitions, and how many of these are in use.
    known: AtomicUsize,
    partitions: AtomicUsize,
}

impl Default for Memory {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Memory {
    /// Of so many bytes; 0 if nobody has said how many.
    pub fn new(limit: u64) -> Self {
        let limit = if limit == 0 { DEFAULT } else { limit.max(MOUNT_MEMORY_MIN) };
        let sixteenth = (limit / 16) as usize;
        let requests = RequestMemory::new(sixteenth.min(REQUESTS_MAX));
        let [waiting, known, partitions] = [0; 3].map(AtomicUsize::new);
        Self { sixteenth, requests, waiting, known, partitions }
    }

    /// Counts bytes that wait. False if they are too many now.
    pub fn add_waiting(&self, bytes: usize) -> bool {
        self.waiting.fetch_add(bytes, Ordering::Relaxed) + bytes <= 2 * self.sixteenth
    }

    pub fn drop_waiting(&self, bytes: usize) {
        self.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub fn add_partition(&self) {
        self.partitions.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts what was learnt of a partition, of which `own` is known now. False if that has to be forgotten.
    ///
    /// A quarter is divided evenly, so that one partition cannot take all; the rest is for whichever comes first.
    pub fn add_known(&self, count: usize, own: usize) -> bool {
        let quarter = self.known_max() / 4;
        let all = self.known.fetch_add(count, Ordering::Relaxed) + count;
        all <= 3 * quarter || own * self.partitions.load(Ordering::Relaxed) <= quarter
    }

    fn known_max(&self) -> usize {
        2 * self.sixteenth / KNOWN_LEN
    }

    /// Whether so much is known that room should be left.
    pub fn knows_much(&self) -> bool {
        self.known.load(Ordering::Relaxed) > self.known_max() / 4
    }

    pub fn drop_known(&self, count: usize) {
        self.known.fetch_sub(count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use curve_wire::file::ENTRIES_MAX;

    use super::*;

    #[test]
    fn a_partition_keeps_a_listing_beside_one_that_has_taken_all_it_could() {
        let memory = Memory::new(MOUNT_MEMORY_MIN);
        (0..4).for_each(|_| memory.add_partition());
        let taken = (1..).take_while(|own| memory.add_known(1, *own)).count();
        assert!(taken * KNOWN_LEN < MOUNT_MEMORY_MIN as usize / 8, "{taken}");
        assert!(memory.add_known(ENTRIES_MAX, ENTRIES_MAX));
        assert!(!memory.add_known(4 * ENTRIES_MAX, 5 * ENTRIES_MAX));
    }
}
