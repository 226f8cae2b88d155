//! The state of a file whose upload waits for an outage to end, or for space.
//!
//! Its write buffer stays locked meanwhile. `stat` must work regardless, because `ls` and `rm` need
//! it, and a full pool only gets room if files can be removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};

use curve_api::proto::FileAttributes;
use tokio::sync::watch;

use super::open_files::OpenFile;

/// What the stalled batch adds to the file.
#[derive(Clone, Copy)]
pub struct Extent {
    pub end: u64,
    pub appended: u64,
}

#[derive(Default)]
pub struct Stall {
    /// Set only while the batch is certainly not committed.
    pub batch: watch::Sender<Option<Extent>>,
    /// Of the newest batch, which may be waiting behind the stalled one.
    newest_end: AtomicU64,
    written_ns: AtomicI64,
    /// No uncommitted write has been acknowledged, so a full pool can still fail them all.
    may_refuse: AtomicBool,
    /// Handles that are closed, and only wait for the commit.
    pub released: AtomicUsize,
}

/// Counts as one of `Stall::released` until it is dropped.
pub struct Released(Arc<OpenFile>);

impl Released {
    pub fn new(file: Arc<OpenFile>) -> Self {
        file.stall.released.fetch_add(1, Ordering::Relaxed);
        Self(file)
    }
}

impl Drop for Released {
    fn drop(&mut self) {
        self.0.stall.released.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Stall {
    /// Call with the buffer locked. `end` is the end of its batch, including this write.
    pub fn note_write(&self, end: u64, mtime_ns: i64, may_refuse: bool) {
        self.newest_end.store(end, Ordering::Relaxed);
        self.written_ns.store(mtime_ns, Ordering::Relaxed);
        self.may_refuse.store(may_refuse, Ordering::Relaxed);
    }

    /// Call when a `utime` has followed the uncommitted writes.
    pub fn keep_mtime(&self) {
        self.written_ns.store(i64::MIN, Ordering::Relaxed);
    }

    pub fn may_refuse(&self) -> bool {
        self.may_refuse.load(Ordering::Relaxed)
    }

    pub fn note_acknowledged(&self) {
        self.may_refuse.store(false, Ordering::Relaxed);
    }

    /// Applies the uncommitted writes to the committed size and mtime.
    pub fn overlay(&self, stalled: Extent, attributes: &mut FileAttributes) {
        let end = stalled.end.max(self.newest_end.load(Ordering::Relaxed));
        let size = attributes.size.max(end) + stalled.appended;
        // Or tools would take the file for a hole.
        attributes.data_len += size - attributes.size;
        attributes.size = size;
        let written_ns = self.written_ns.load(Ordering::Relaxed);
        attributes.modified_ns = attributes.modified_ns.max(written_ns);
        attributes.changed_ns = attributes.changed_ns.max(written_ns);
    }
}
