//! Caches directory listings in cookie order, so that a repeated `ls` needs no query.
//!
//! Every change to an entry updates the directory's `changed_ns`, which comes with each page. A
//! listing is therefore valid while the cached directory has the same ctime, and needs no
//! invalidation of its own.
//!
//! When a process looks up many entries of one directory, as a training job does from its index,
//! whole pages are prefetched with their attributes. Lustre calls this statahead. When it reads small
//! files in the order of the listing, their inline contents are prefetched likewise. A small directory
//! that gets many new names is listed too, which shows that further names are free.

use bytes::Bytes;
use curve_api::file::query::Page;
use curve_api::file::{CONTENTS_MAX, ENTRIES_MAX, INLINE_LEN_MAX};
use curve_api::proto::{DirectoryEntry, ListDirectory, Slice};
use curve_types::Ino;

use super::{Cache, CachedInode, Slices, State};

/// A page costs about as much as this many single lookups, so a useless prefetch at most doubles
/// the work.
const MISSES_PER_PAGE: u32 = 32;
/// A reader that skips fewer entries than this is walking the directory.
const WALK_GAP: usize = 8;

/// A prefix of a directory's entries, or all of them.
pub struct Listing {
    changed_ns: i64,
    parent: Ino,
    entries: Vec<Entry>,
    is_complete: bool,
}

struct Entry {
    cookie: u64,
    name: Bytes,
    ino: u64,
    mode: u32,
}

impl Listing {
    /// Whether the page after a cookie is the next one missing.
    fn ends_at(&self, cookie: u64) -> bool {
        !self.is_complete && self.entries.last().is_some_and(|last| last.cookie == cookie)
    }
}

impl CachedInode {
    fn listing(&self) -> Option<&Listing> {
        // The entries of a removed directory are deleted without a change to its ctime.
        let changed_ns = self.attributes.filter(|cached| cached.links > 0)?.changed_ns;
        self.listing.as_deref().filter(|listing| listing.changed_ns == changed_ns)
    }

    /// The directory's parent when it was listed.
    pub(super) fn listed_parent(&self) -> Option<Ino> {
        self.listing.as_ref().map(|listing| listing.parent)
    }

    /// Evicts at least `count` names, or all, and returns their inodes. The start of the listing
    /// is kept, because a page is of no use without those before it.
    pub(super) fn evict_names(&mut self, count: usize) -> Vec<Ino> {
        let kept = self.names.len().saturating_sub(count) / ENTRIES_MAX * ENTRIES_MAX;
        let mut evicted = std::mem::take(&mut self.names);
        (self.has_all_names, self.evicted) = Default::default();
        self.listing = self.listing.take().filter(|_| kept > 0);
        if let Some(listing) = &mut self.listing {
            listing.is_complete &= listing.entries.len() <= kept;
            listing.entries.truncate(kept);
            self.names.extend(
                listing.entries.iter().filter_map(|entry| evicted.remove_entry(&entry.name)),
            );
        }
        evicted.into_values().flatten().collect()
    }

    /// Caches a page if it starts the listing, or continues it with the same ctime.
    pub(super) fn insert_page(&mut self, args: &ListDirectory, reply: &Page) {
        let Some(changed_ns) = reply.directory.map(|found| found.changed_ns) else { return };
        self.misses = 0;
        let is_same = |listing: &Listing| listing.changed_ns == changed_ns;
        // The first page may have been fetched again just for its attributes.
        let begins = args.cookie == 0 && !self.listing.as_deref().is_some_and(is_same);
        if begins {
            self.listing = Some(Box::new(Listing {
                changed_ns,
                parent: reply.parent,
                entries: Vec::new(),
                is_complete: false,
            }));
        }
        let continues = |listing: &&mut Box<Listing>| {
            begins || (is_same(listing) && listing.ends_at(args.cookie))
        };
        let Some(listing) = self.listing.as_mut().filter(continues) else { return };
        listing.entries.extend(reply.entries.iter().map(|entry| {
            let DirectoryEntry { cookie, ref name, ino, mode, .. } = *entry;
            Entry { cookie, name: name.clone(), ino, mode }
        }));
        listing.is_complete = reply.entries.len() < ENTRIES_MAX.min(args.count_max as usize);
    }
}

impl Cache {
    /// The reply that a metaserver would give, if it is cached.
    pub fn list(&self, args: &ListDirectory) -> Option<Page> {
        let mut state = self.state();
        let listing = state.valid(Ino(args.ino))?.listing()?;
        let first = listing.entries.partition_point(|entry| entry.cookie <= args.cookie);
        if first == listing.entries.len() && !listing.is_complete {
            return None;
        }
        let page = listing.entries[first..].iter().take(args.count_max as usize);
        let page = page.map(|&Entry { cookie, ref name, ino, mode }| DirectoryEntry {
            cookie,
            name: name.clone(),
            ino,
            mode,
            ..DirectoryEntry::default()
        });
        let (mut entries, parent, partition) =
            (Vec::from_iter(page), listing.parent, state.partition);
        // If attributes are missing, one query for the page is cheaper than one for each entry.
        let here = entries.iter_mut().filter(|entry| Ino(entry.ino).partition() == partition);
        for entry in here.filter(|_| args.with_attributes) {
            entry.attributes = Some(state.valid(Ino(entry.ino))?.attributes?);
        }
        Some(Page { parent, directory: None, entries })
    }

    /// Whether the page after a cookie would be cached.
    pub fn keeps_page(&self, directory: Ino, cookie: u64) -> bool {
        let is_next = |listing: &Listing| listing.ends_at(cookie);
        cookie == 0
            || self.state().valid(directory).and_then(CachedInode::listing).is_some_and(is_next)
    }

    /// Call when a file's slices are not cached. If the reader is walking its directory, returns a
    /// page that starts with the file.
    pub fn page_with_contents(&self, ino: Ino) -> Option<ListDirectory> {
        let mut state = self.state();
        let file = state.valid(ino)?;
        let (size, (directory, cookie)) = (file.attributes?.size, file.listed_at?);
        let cached = state.inodes.get_mut(&directory)?;
        let entries = &cached.listing()?.entries;
        let [at, last] = [cookie, cached.read_to]
            .map(|cookie| entries.partition_point(|entry| entry.cookie < cookie));
        let is_walk =
            cookie > cached.read_to && at - last < WALK_GAP && size <= INLINE_LEN_MAX as u64;
        let before = entries[..at].last().map_or(0, |entry| entry.cookie);
        let page_end = entries[at..].iter().take(CONTENTS_MAX as usize).next_back()?.cookie;
        // A miss within the last page is for a file that is not inline.
        if is_walk || !(at..at + CONTENTS_MAX as usize).contains(&last) {
            cached.read_to = if is_walk { page_end } else { cookie };
        }
        is_walk.then_some(ListDirectory {
            ino: directory.0,
            cookie: before,
            count_max: CONTENTS_MAX,
            with_attributes: true,
            with_contents: true,
        })
    }

    /// Counts a cache miss for an entry, or for a name that does not exist. Returns a page of the
    /// directory if a prefetch is worthwhile.
    pub fn count_miss(&self, directory: Ino, entry: Option<Ino>) -> Option<ListDirectory> {
        let mut state = self.state();
        state.valid(directory)?;
        if entry.is_none() && !state.is_being_filled(directory) {
            return None;
        }
        let misses = &mut state.inodes.get_mut(&directory)?.misses;
        *misses = misses.wrapping_add(1);
        // Each page that arrives resets the count. While none does, prefetches back off
        // exponentially.
        if *misses < MISSES_PER_PAGE || !misses.is_power_of_two() {
            return None;
        }
        let cookie = entry.map_or(Some(0), |ino| state.useful_page(directory, ino))?;
        Some(ListDirectory {
            ino: directory.0,
            cookie,
            count_max: u32::MAX,
            with_attributes: entry.is_some(),
            with_contents: false,
        })
    }
}

impl State {
    /// Caches the position and the contents of each inode that a page has attributes for.
    pub(super) fn insert_listed(&mut self, directory: Ino, reply: &Page, index: u64) {
        for entry in reply.entries.iter().filter(|entry| entry.attributes.is_some()) {
            let Some(cached) = self.entry_at(entry.ino, index) else { continue };
            cached.listed_at = Some((directory, entry.cookie));
            if !entry.contents.is_empty() && cached.unflushed == 0 {
                let size = entry.attributes.map_or(0, |file| file.size);
                // The contents are longer than the file if they are ciphertext.
                let whole = Slice { len: size as u32, ..Slice::inline(0, entry.contents.clone()) };
                cached.slices = Slices::All(vec![whole]);
            }
        }
    }

    /// Whether this mount keeps changing a directory whose names fit into one page.
    fn is_being_filled(&self, directory: Ino) -> bool {
        let cached = self.inodes.get(&directory).filter(|cached| cached.has_run_of_changes());
        let size = cached.and_then(|cached| cached.attributes).map(|found| found.size);
        size.is_some_and(|size| size < ENTRIES_MAX as u64) && !self.memory.is_under_pressure()
    }

    /// The cookie of a page of uncached entries that are likely to be needed after this one.
    fn useful_page(&self, directory: Ino, ino: Ino) -> Option<u64> {
        let cached = self.inodes.get(&directory)?;
        // A speculative prefetch must not cause evictions.
        let has_room = !self.memory.is_under_pressure();
        // Do not restart a stale listing, or a changing directory's first page would be fetched
        // over and over.
        let Some(Listing { entries, is_complete, .. }) = cached.listing() else {
            return (has_room && cached.listing.is_none()).then_some(0);
        };
        let Some(at) = entries.iter().position(|entry| entry.ino == ino.0) else {
            return entries.last().filter(|_| has_room && !is_complete).map(|last| last.cookie);
        };
        // The directory was listed without attributes, and its entries are being visited in some
        // order. Pages are aligned so that they do not overlap.
        let (next, first) = (Ino(entries.get(at + 1)?.ino), (at + 1) / ENTRIES_MAX * ENTRIES_MAX);
        let is_cached = self.inodes.get(&next).is_some_and(|cached| cached.attributes.is_some());
        let cookie = entries[..first].last().map_or(0, |before| before.cookie);
        (!is_cached && next.partition() == self.partition).then_some(cookie)
    }
}

#[cfg(test)]
mod tests {
    use curve_api::file::query::{self, Reply};
    use curve_api::proto::FileAttributes;

    use super::super::tests::{cache, insert_reply};
    use super::*;

    const DIRECTORY: u64 = 6;

    fn page(cookie: u64) -> ListDirectory {
        ListDirectory { ino: DIRECTORY, cookie, count_max: 2, ..ListDirectory::default() }
    }

    /// Caches a page with these entries after `cookie`, at this ctime.
    fn insert(cache: &Cache, cookie: u64, cookies: &[u64], changed_ns: i64) {
        let entry = |&cookie| DirectoryEntry { cookie, ino: cookie, ..DirectoryEntry::default() };
        let reply = Page {
            parent: Ino::ROOT,
            directory: Some(FileAttributes {
                ino: DIRECTORY,
                links: 2,
                changed_ns,
                ..Default::default()
            }),
            entries: cookies.iter().map(entry).collect(),
        };
        insert_reply(cache, query::List(page(cookie)), 0, Reply::List(reply));
    }

    fn listed(cache: &Cache, cookie: u64) -> Option<Vec<u64>> {
        Some(cache.list(&page(cookie))?.entries.iter().map(|entry| entry.cookie).collect())
    }

    #[test]
    fn pages_make_a_listing_if_none_is_missing() {
        let cache = cache();
        insert(&cache, 0, &[10, 20], 1);
        insert(&cache, 40, &[50], 1);
        assert_eq!([10, 20, 40].map(|at| listed(&cache, at)), [Some(vec![20]), None, None]);
        insert(&cache, 20, &[30, 40], 1);
        insert(&cache, 40, &[50], 1);
        insert(&cache, 0, &[10, 20], 1);
        let expected = [vec![10, 20], vec![40, 50], vec![]].map(Some);
        assert_eq!([2, 30, 50].map(|at| listed(&cache, at)), expected);
        assert!(cache.list(&ListDirectory { with_attributes: true, ..page(0) }).is_none());
    }

    #[test]
    fn pages_with_different_ctimes_do_not_make_a_listing() {
        let cache = cache();
        insert(&cache, 0, &[10, 20], 1);
        insert(&cache, 20, &[30], 2);
        assert_eq!([0, 20].map(|at| listed(&cache, at)), [None, None]);
        // A late reply.
        insert(&cache, 99, &[], 1);
        assert_eq!([0, 20].map(|at| listed(&cache, at)), [Some(vec![10, 20]), None]);
    }

    /// The cookies that are prefetched during `pages` pages' worth of misses, if no page arrives.
    fn pages_for_misses(cache: &Cache, ino: u64, pages: u32) -> Vec<u64> {
        let miss = |_| cache.count_miss(Ino(DIRECTORY), Some(Ino(ino)));
        (0..pages * MISSES_PER_PAGE).filter_map(miss).map(|page| page.cookie).collect()
    }

    #[test]
    fn name_misses_prefetch_the_next_page_until_the_directory_changes() {
        let cache = cache();
        insert(&cache, 99, &[], 1);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 4]);
        insert(&cache, 0, &[10, 20], 1);
        assert_eq!(pages_for_misses(&cache, 30, 1), [20]);
        insert(&cache, 99, &[], 2);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 0]);
    }

    #[test]
    fn missing_names_prefetch_only_a_small_directory_that_this_mount_keeps_changing() {
        let full = ENTRIES_MAX as u64;
        for (size, changes, expected) in [(full - 1, 3, 1), (full - 1, 2, 0), (full, 3, 0)] {
            let (cache, ino) = (cache(), Ino(DIRECTORY));
            let attributes = FileAttributes { ino: DIRECTORY, size, ..FileAttributes::default() };
            insert_reply(&cache, query::Attributes(ino), 0, Reply::Attributes(attributes));
            (0..changes).for_each(|_| cache.state().entry(ino).count_change());
            let pages = (0..MISSES_PER_PAGE).filter_map(|_| cache.count_miss(ino, None));
            assert_eq!(pages.count(), expected, "{size} entries, {changes} changes");
        }
    }

    #[test]
    fn name_misses_prefetch_nothing_under_memory_pressure() {
        let cache = cache();
        insert(&cache, 0, &[10, 20], 1);
        cache.state().charge(50_000);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 0]);
    }

    #[test]
    fn attribute_misses_prefetch_the_page_of_the_next_entry_unless_it_is_cached() {
        const PAGE: u64 = ENTRIES_MAX as u64;
        let pages = [101, 102, 100 + PAGE, 105 + PAGE, 110 + PAGE].map(|ino| {
            let cache = cache();
            insert(&cache, 0, &Vec::from_iter(101..=110 + PAGE), 1);
            let attributes = FileAttributes { ino: 102, ..FileAttributes::default() };
            insert_reply(&cache, query::Attributes(Ino(102)), 0, Reply::Attributes(attributes));
            pages_for_misses(&cache, ino, 1).pop()
        });
        assert_eq!(pages, [None, Some(0), Some(100 + PAGE), Some(100 + PAGE), None]);
    }
}
