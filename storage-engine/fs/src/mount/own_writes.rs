//! Tells a mount's own changes to a file from all others, so that only the others cost it the page
//! cache.
//!
//! A file's *page version* for a mount is its version before the latest unbroken series of that
//! mount's changes. The kernel has applied those changes to its pages itself. Forgetting a series
//! only makes it drop them.

use std::collections::HashMap;

use curve_wire::file::mutation::Changed;
use curve_wire::proto::{FileAttributes, FileVersion};
use parking_lot::Mutex;

/// About 4 MiB. Beyond it, all series are forgotten.
const FILES_MAX: usize = 50_000;

/// By inode.
#[derive(Default)]
pub struct OwnWrites(Mutex<HashMap<u64, Series>>);

struct Series {
    mount: u16,
    before: FileVersion,
    after: FileVersion,
}

/// An inode as one mount sees it.
#[derive(Clone, Copy)]
pub struct View {
    /// With the effects of buffered writes and of reads.
    pub attributes: FileAttributes,
    /// Without those effects.
    pub committed: FileAttributes,
    /// Stays the same while only this mount writes.
    pub pages: FileVersion,
}

impl OwnWrites {
    pub fn page_version(&self, mount: u16, ino: u64, committed: FileVersion) -> FileVersion {
        let all = self.0.lock();
        let series = all.get(&ino).filter(|own| (own.mount, own.after) == (mount, committed));
        series.map_or(committed, |series| series.before)
    }

    /// Records a change of contents or attributes.
    pub fn record(&self, mount: u16, change: &Changed) {
        let Changed { attributes: changed, before: Some(before) } = *change else { return };
        let (before, after) = (self.page_version(mount, changed.ino, before), changed.version());
        let mut all = self.0.lock();
        if all.len() >= FILES_MAX {
            all.clear();
        }
        all.insert(changed.ino, Series { mount, before, after });
    }
}
