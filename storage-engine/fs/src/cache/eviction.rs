//! Makes room in a full cache: first by dropping slices and inline contents, then directories with
//! their files, then single inodes.
//!
//! Victims are random. Evicting the least recently used would give no hits at all to a repeated
//! scan of a tree that is slightly too large.

use std::hash::{BuildHasher, RandomState};

use curve_api::proto::Slice;
use curve_types::Ino;

use super::delegation::EVICTED_AS_ONE;
use super::{CachedInode, Slices, State};
use crate::memory::CACHE_ENTRY_LEN;

/// An eviction visits every entry, so it frees this fraction of them at once.
const FREED_DIVISOR: usize = 12;

/// The number of entries that slices are charged as.
pub fn weight(slices: &[Slice]) -> usize {
    let bytes: usize = slices.iter().map(|slice| slice.data.len() + slice.source.len()).sum();
    slices.len() + bytes / CACHE_ENTRY_LEN
}

impl CachedInode {
    fn slice_weight(&self) -> usize {
        if let Slices::All(slices) = &self.slices { weight(slices) } else { 0 }
    }
}

impl State {
    /// `added` entries have been charged, but may not be in the cache yet.
    pub(super) fn make_room(&mut self, added: usize) {
        let step = self.entry_count / FREED_DIVISOR;
        let target = (self.entry_count - step).saturating_sub(added);
        let random = RandomState::new();
        let mut victims: Vec<Ino> =
            self.inodes.keys().copied().filter(|ino| !self.is_pinned(*ino)).collect();
        victims.sort_by_cached_key(|ino| random.hash_one(ino));
        let mut count = self.count();
        for evict in [Self::evict_slices, Self::evict_directory, Self::evict_inode] {
            let mut excess = count.saturating_sub(target);
            if excess == 0 {
                break;
            }
            for ino in &victims {
                excess = excess.saturating_sub(evict(self, *ino, excess));
                if excess == 0 {
                    break;
                }
            }
            count = self.count();
        }
        if count > target + step / 2 {
            return self.reset();
        }
        let freed = self.entry_count.saturating_sub(count + added);
        self.entry_count -= freed;
        self.memory.remove_cached(freed);
    }

    /// An entry is a name with its inode.
    fn count(&self) -> usize {
        let (mut names, mut other) = (0, 0);
        for cached in self.inodes.values() {
            names += cached.names.len();
            other += cached.slice_weight() + cached.evicted.len() / EVICTED_AS_ONE;
        }
        names.max(self.inodes.len()) + other
    }

    /// Whether the entry may be newer than the partition's records.
    fn is_pinned(&self, ino: Ino) -> bool {
        self.delegated.contains_key(&ino)
            || self.mutating.contains_key(&ino)
            || self.inodes.get(&ino).is_some_and(|cached| cached.unflushed > 0)
    }

    fn evict_slices(&mut self, ino: Ino, _excess: usize) -> usize {
        let cached = self.entry(ino);
        let freed = cached.slice_weight();
        if freed > 0 {
            cached.slices = Slices::Unknown;
        }
        freed
    }

    fn evict_directory(&mut self, ino: Ino, excess: usize) -> usize {
        let Some(cached) = self.inodes.get_mut(&ino) else { return 0 };
        let (before, children) = (cached.names.len(), cached.evict_names(excess));
        let freed = before - cached.names.len();
        for child in children {
            self.evict_inode(child, 0);
        }
        freed
    }

    fn evict_inode(&mut self, ino: Ino, _excess: usize) -> usize {
        let cached =
            self.inodes.get(&ino).filter(|cached| cached.names.is_empty() && !self.is_pinned(ino));
        let Some(cached) = cached else { return 0 };
        self.evicted_index = self.evicted_index.max(cached.min_index);
        self.inodes.remove(&ino);
        1
    }
}

#[cfg(test)]
mod tests {
    use curve_api::file::ENTRIES_MAX;
    use curve_api::file::query::{self, Page, Reply};
    use curve_api::proto::{DirectoryEntry, FileAttributes, ListDirectory};

    use super::super::Cache;
    use super::super::tests::{cache, insert_reply};
    use super::*;

    /// A tenth more than the default budget holds.
    const FILES: u64 = 108_000;

    /// Lists all files with their attributes, and returns how many were cached.
    fn scan(cache: &Cache, per_directory: u64) -> usize {
        let attributes = |ino| Some(FileAttributes { ino, links: 1, ..FileAttributes::default() });
        let mut hits = 0;
        for ino in (1..=FILES / per_directory).map(|n| n << 20) {
            for cookie in (0..per_directory).step_by(ENTRIES_MAX) {
                let args = ListDirectory {
                    ino,
                    cookie,
                    count_max: ENTRIES_MAX as u32,
                    with_attributes: true,
                    with_contents: false,
                };
                if let Some(page) = cache.list(&args) {
                    hits += page.entries.len();
                    continue;
                }
                let entry = |n: u64| DirectoryEntry {
                    name: n.to_string().into(),
                    cookie: n,
                    ino: ino + n,
                    attributes: attributes(ino + n),
                    ..DirectoryEntry::default()
                };
                let entries = (cookie + 1..=per_directory).take(ENTRIES_MAX).map(entry).collect();
                let page = Page { parent: Ino::ROOT, directory: attributes(ino), entries };
                insert_reply(cache, query::List(args), 0, Reply::List(page));
            }
        }
        hits
    }

    #[test]
    fn a_second_scan_of_too_many_files_hits_most_of_them() {
        for per_directory in [100, FILES] {
            let cache = cache();
            assert_eq!(scan(&cache, per_directory), 0);
            let hits = scan(&cache, per_directory);
            assert!(hits > 60_000, "{hits} hits with {per_directory} per directory");
            assert!(cache.state().inodes.len() < 100_000);
        }
    }

    #[test]
    fn an_evicted_inode_still_rejects_stale_replies() {
        let mut state = State::default();
        state.entry(Ino(7)).min_index = 9;
        assert_eq!(state.evict_inode(Ino(7), 1), 1);
        assert!(state.entry_at(7, 8).is_none() && state.entry_at(7, 9).is_some());
    }
}
