//! Tracks whether a file may have dirty mapped pages that an unlock must publish, and whether a
//! `close` will publish those that the kernel writes. The kernel reports neither mappings nor dirty
//! pages, and flushing them costs the file's page cache.

use std::collections::{HashMap, HashSet};

use curve_api::proto::LockFile;

#[derive(Default)]
pub struct MappedWrites {
    /// The file was opened with `O_RDWR`, which a shared writable mapping needs.
    pub may_be_mapped: bool,
    /// By owner and kind of lock: the first and the last byte that may be locked exclusively.
    exclusive: HashMap<(u64, bool), (u64, u64)>,
    /// A previous process opened the file, so its locks are unknown.
    is_resumed: bool,
    /// The handles that may have no descriptor left, and are not released. A mapping may keep them.
    pub closed: HashSet<u64>,
}

impl MappedWrites {
    pub fn resumed() -> Self {
        Self { may_be_mapped: true, is_resumed: true, ..Self::default() }
    }

    /// Whether a request may release or downgrade a lock under which mapped pages were written.
    pub fn must_precede(&self, lock: &LockFile) -> bool {
        let held = self.exclusive.get(&(lock.owner, lock.whole));
        let overlaps = held.is_some_and(|(first, last)| lock.first <= *last && *first <= lock.last);
        self.may_be_mapped && !lock.exclusive && (overlaps || self.is_resumed)
    }

    /// Whether a write of mapped pages must be committed before its reply. Without a descriptor,
    /// these writes are the last requests that `munmap` or the exit of the process waits for.
    pub fn must_commit(&self) -> bool {
        self.is_resumed || !self.closed.is_empty()
    }

    /// Records a request that has succeeded.
    pub fn note_lock(&mut self, lock: &LockFile) {
        let owner = (lock.owner, lock.whole);
        let (first, last) = self.exclusive.get(&owner).copied().unwrap_or((lock.first, lock.last));
        if lock.exclusive {
            self.exclusive.insert(owner, (first.min(lock.first), last.max(lock.last)));
        } else if lock.first <= first && last <= lock.last {
            self.exclusive.remove(&owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_pages_are_committed_at_once_only_if_no_close_may_follow() {
        let mut file = MappedWrites::default();
        assert!(!file.must_commit());
        file.closed.insert(1);
        assert!(file.must_commit());
        assert!(MappedWrites::resumed().must_commit());
    }

    #[test]
    fn only_giving_up_an_exclusive_lock_flushes_mapped_pages() {
        let shared = |first, last| LockFile { first, last, ..LockFile::default() };
        let exclusive = |first, last| LockFile { exclusive: true, ..shared(first, last) };
        let unlock = |first, last| LockFile { release: true, ..shared(first, last) };
        let mut file = MappedWrites { may_be_mapped: true, ..MappedWrites::default() };
        for (lock, flushes) in [
            (shared(0, 9), false),
            (unlock(0, 9), false),
            (exclusive(1, 1), false),
            (exclusive(5, 5), false),
            (unlock(7, 7), false),
            (LockFile { owner: 1, ..unlock(0, 9) }, false),
            (unlock(1, 1), true),
            (shared(5, 5), true),
            (unlock(0, 9), true),
            (unlock(0, 9), false),
        ] {
            assert_eq!(file.must_precede(&lock), flushes, "{lock:?}");
            file.note_lock(&lock);
        }
        assert!(MappedWrites::resumed().must_precede(&unlock(0, 9)));
    }
}
