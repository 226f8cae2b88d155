//! Counts acknowledged changes that never reached the cluster, so that a mount can report them
//! when it ends.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::FsError;

#[derive(Default)]
pub struct Losses {
    /// Creates, renames and unlinks that the metaserver rejected after the call had returned.
    names: AtomicU64,
    /// Files whose write-back error no `fsync` or `close` has reported.
    files: AtomicU64,
}

impl Losses {
    pub fn add_name(&self) {
        self.names.fetch_add(1, Ordering::Relaxed);
    }

    pub fn add_file(&self) {
        self.files.fetch_add(1, Ordering::Relaxed);
    }

    pub fn check(&self) -> Result<(), FsError> {
        match [&self.names, &self.files].map(|count| count.load(Ordering::Relaxed)) {
            [0, 0] => Ok(()),
            [names, files] => Err(FsError::Lost { names, files }),
        }
    }
}
