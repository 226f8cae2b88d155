//! State that the write-back of data and of names share: the spool that holds acknowledged changes
//! until they are committed, and a count of those that were lost, to report when the mount ends.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::error::FsError;
use crate::spool::Spool;

pub struct Uncommitted {
    pub spool: Spool,
    /// Set by `detach` before its final flush.
    is_detaching: AtomicBool,
    /// Creates, renames and unlinks that the metaserver rejected after the call had returned.
    lost_names: AtomicU64,
    /// Files whose write-back error no `fsync` or `close` has reported.
    lost_files: AtomicU64,
}

impl Uncommitted {
    pub fn new(spool: Spool, lost_names: u64) -> Self {
        Self {
            spool,
            is_detaching: AtomicBool::new(false),
            lost_names: AtomicU64::new(lost_names),
            lost_files: AtomicU64::new(0),
        }
    }

    pub fn begin_detach(&self) {
        self.is_detaching.store(true, Ordering::SeqCst);
    }

    /// Refuses a change that would be acknowledged before it is committed, once `detach` has begun:
    /// processes can still use a lazily unmounted file system. Callers hold the lock of the buffer
    /// that they add to, so `detach` either flushes the change or the change is refused.
    pub fn check_may_buffer(&self) -> io::Result<()> {
        match self.is_detaching.load(Ordering::SeqCst) {
            true => Err(io::Error::from_raw_os_error(libc::ENOTCONN)),
            false => Ok(()),
        }
    }

    pub fn add_lost_name(&self) {
        self.lost_names.fetch_add(1, Ordering::Relaxed);
    }

    pub fn add_lost_file(&self) {
        self.lost_files.fetch_add(1, Ordering::Relaxed);
    }

    pub fn check_losses(&self) -> Result<(), FsError> {
        match [&self.lost_names, &self.lost_files].map(|count| count.load(Ordering::Relaxed)) {
            [0, 0] => Ok(()),
            [names, files] => Err(FsError::Lost { names, files }),
        }
    }
}
