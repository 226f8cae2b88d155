//! One limit for all that an attachment keeps in memory, and how it is divided.
//!
//! | for | sixteenths | |
//! |---|---|---|
//! | requests of kernels, with what they read ahead | 3 | their bytes are there up to three times |
//! | what was written and is not uploaded | 6 | the same |
//! | names, attributes and slices under leases | 2 | |
//! | the program, connections, blocks on their way to the disk cache | 5 | |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use curve_wire::file::{MOUNT_MEMORY_MIN, PARTITIONS_MAX};
use tokio::sync::Semaphore;

const DEFAULT: u64 = 1 << 30;
/// More requests than this at a time are no quicker: connections to chunkservers take no more.
const REQUESTS_MAX: usize = 64 << 20;
/// What a name with its attributes takes in tables that have just grown, and in the answer that brought it.
const KNOWN_LEN: usize = 1024;

pub struct Memory {
    sixteenth: usize,
    /// A permit for each byte.
    requests: Arc<Semaphore>,
    /// Bytes that were written and are not uploaded.
    waiting: AtomicUsize,
    /// Names and attributes of all partitions.
    known: AtomicUsize,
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
        let requests = Arc::new(Semaphore::new(sixteenth.min(REQUESTS_MAX)));
        Self { sixteenth, requests, waiting: AtomicUsize::new(0), known: AtomicUsize::new(0) }
    }

    /// And how many permits it has in all.
    pub fn requests(&self) -> (Arc<Semaphore>, usize) {
        (self.requests.clone(), self.sixteenth.min(REQUESTS_MAX))
    }

    /// Counts bytes that wait. False if they are too many now.
    pub fn add_waiting(&self, bytes: usize) -> bool {
        self.waiting.fetch_add(bytes, Ordering::Relaxed) + bytes <= 2 * self.sixteenth
    }

    pub fn drop_waiting(&self, bytes: usize) {
        self.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Counts what was learnt of a partition, of which `own` is known now. False if that has to be forgotten.
    pub fn add_known(&self, count: usize, own: usize) -> bool {
        let max = 2 * self.sixteenth / KNOWN_LEN;
        let all = self.known.fetch_add(count, Ordering::Relaxed) + count;
        all <= max || own <= max / usize::from(PARTITIONS_MAX)
    }

    pub fn drop_known(&self, count: usize) {
        self.known.fetch_sub(count, Ordering::Relaxed);
    }
}
