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

impl View {
    pub fn has_own_writes(&self) -> bool {
        self.pages.modified_ns != self.attributes.modified_ns
    }
}

impl OwnWrites {
    pub fn page_version(&self, mount: u16, ino: u64, committed: FileVersion) -> FileVersion {
        let all = self.0.lock();
        let series = all.get(&ino).filter(|own| (own.mount, own.after) == (mount, committed));
        series.map_or(committed, |series| series.before)
    }

    /// Records a change of contents.
    pub fn record(&self, mount: u16, change: &Changed) {
        self.extend(mount, change, |pages, _| pages.modified_ns);
    }

    /// From the reply to a `setattr`, the kernel takes the mtime without dropping pages. Unless
    /// they were current, by the version last `shown` to it, the next reply must have another.
    pub fn record_setattr(&self, mount: u16, change: &Changed, shown: Option<FileVersion>) {
        self.extend(mount, change, |pages, after| {
            after.modified_ns.wrapping_sub(shown.is_some_and(|shown| shown != pages).into())
        });
    }

    fn extend(
        &self,
        mount: u16,
        change: &Changed,
        mtime: impl FnOnce(FileVersion, FileVersion) -> i64,
    ) {
        let Changed { attributes: changed, before: Some(before) } = *change else { return };
        let (pages, after) = (self.page_version(mount, changed.ino, before), changed.version());
        let before = FileVersion { modified_ns: mtime(pages, after), ..pages };
        let mut all = self.0.lock();
        if all.len() >= FILES_MAX {
            all.clear();
        }
        all.insert(changed.ino, Series { mount, before, after });
    }
}
