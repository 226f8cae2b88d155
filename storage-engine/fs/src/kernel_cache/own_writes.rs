//! Tells a mount's own changes to a file from all others, so that only the others cost it the page
//! cache.
//!
//! A file's *page version* for a mount is its version before the latest unbroken series of that
//! mount's changes. The kernel has applied those changes to its pages itself. A change of the file's
//! names or xattrs continues the series. Forgetting a series only makes the kernel drop the pages.

use std::collections::HashMap;

use curve_api::file::mutation::Changed;
use curve_api::proto::FileVersion;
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

    /// Records a change that has left the contents alone, and came directly after `before`.
    pub fn extend(&self, ino: u64, before: FileVersion, after: FileVersion) {
        if let Some(series) = self.0.lock().get_mut(&ino).filter(|series| series.after == before) {
            series.after = after;
        }
    }

    pub fn forget(&self, ino: u64) {
        self.0.lock().remove(&ino);
    }
}
