//! Entries of a directory in the order in which they are listed, so that the next `ls` need not ask for them.
//!
//! Each change of an entry changes the directory's `changed_ns`, which comes with each page. So a listing holds for as
//! long as the directory is known to have that time, and nobody has to drop it.
//!
//! Who has to ask for many single entries of a directory, as a training job does with its index, gets whole pages with
//! attributes. Lustre calls that statahead.

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::ENTRIES_MAX;
use curve_wire::proto::{DirectoryEntry, ListDirectory, QueryReply};

use super::{Cache, Known, State};

/// A page costs about as much as so many questions for one entry each: one that nobody needs doubles the work at worst.
const MISSES_PER_PAGE: u32 = 32;

/// The first entries of a directory, or all.
pub struct Listing {
    changed_ns: i64,
    parent: u64,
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
    /// Whether the page after a cookie is the next that it lacks.
    fn ends_at(&self, cookie: u64) -> bool {
        !self.is_complete && self.entries.last().is_some_and(|last| last.cookie == cookie)
    }
}

impl Known {
    fn listing(&self) -> Option<&Listing> {
        // What is in a removed directory goes without a change of its time.
        let changed_ns = self.attributes.filter(|known| known.links > 0)?.changed_ns;
        self.listing.as_deref().filter(|listing| listing.changed_ns == changed_ns)
    }

    /// Keeps a page if it is the first, or the next one of the same directory.
    pub(super) fn learn_page(&mut self, asked: &ListDirectory, facts: &QueryReply) {
        let Some(changed_ns) = facts.attributes.map(|found| found.changed_ns) else { return };
        self.misses = 0;
        let is_same = |listing: &Listing| listing.changed_ns == changed_ns;
        // It may be asked for again only for the attributes.
        let begins = asked.cookie == 0 && !self.listing.as_deref().is_some_and(is_same);
        if begins {
            let (parent, entries) = (facts.ino, Vec::new());
            self.listing =
                Some(Box::new(Listing { changed_ns, parent, entries, is_complete: false }));
        }
        let goes_on = |listing: &&mut Box<Listing>| {
            begins || (is_same(listing) && listing.ends_at(asked.cookie))
        };
        let Some(listing) = self.listing.as_mut().filter(goes_on) else { return };
        listing.entries.extend(facts.entries.iter().map(|entry| {
            let DirectoryEntry { cookie, ref name, ino, mode, .. } = *entry;
            Entry { cookie, name: name.clone(), ino, mode }
        }));
        listing.is_complete = facts.entries.len() < ENTRIES_MAX.min(asked.count_max as usize);
    }
}

impl Cache {
    /// What a metaserver would answer, if that is known.
    pub fn list(&self, asked: &ListDirectory) -> Option<QueryReply> {
        let mut state = self.state();
        let listing = state.known(Ino(asked.ino))?.listing()?;
        let first = listing.entries.partition_point(|entry| entry.cookie <= asked.cookie);
        if first == listing.entries.len() && !listing.is_complete {
            return None;
        }
        let page = listing.entries[first..].iter().take(asked.count_max as usize);
        let page = page.map(|&Entry { cookie, ref name, ino, mode }| DirectoryEntry {
            cookie,
            name: name.clone(),
            ino,
            mode,
            attributes: None,
        });
        let (mut entries, parent, partition) =
            (Vec::from_iter(page), listing.parent, state.partition);
        // One question for the page is better than one for each whose attributes are missing.
        let here = entries.iter_mut().filter(|entry| Ino(entry.ino).partition() == partition);
        for entry in here.filter(|_| asked.with_attributes) {
            entry.attributes = Some(state.known(Ino(entry.ino))?.attributes?);
        }
        Some(QueryReply { ino: parent, entries, ..QueryReply::default() })
    }

    /// Whether the entries after a cookie would be remembered.
    pub fn keeps_page(&self, directory: Ino, cookie: u64) -> bool {
        let is_next = |listing: &Listing| listing.ends_at(cookie);
        cookie == 0 || self.state().known(directory).and_then(Known::listing).is_some_and(is_next)
    }

    /// Notes that an entry had to be asked for. Answers with a page of its directory if that is worth asking for.
    pub fn count_miss(&self, directory: Ino, ino: Ino) -> Option<ListDirectory> {
        let mut state = self.state();
        state.known(directory)?;
        let misses = &mut state.known.get_mut(&directory)?.misses;
        *misses = misses.wrapping_add(1);
        // The count begins anew with each page that comes. While none does, it is tried ever more rarely.
        let is_due = *misses >= MISSES_PER_PAGE && misses.is_power_of_two();
        let cookie = is_due.then(|| state.useful_page(directory, ino))??;
        Some(ListDirectory { ino: directory.0, cookie, count_max: u32::MAX, with_attributes: true })
    }
}

impl State {
    /// After which cookie there are entries that are likely to be wanted after this one, and are not known.
    fn useful_page(&self, directory: Ino, ino: Ino) -> Option<u64> {
        let known = self.known.get(&directory)?;
        // What may never be used must not have everything else forgotten.
        let has_room = !self.knows_much();
        // A directory that has changed since its first page would have that asked for again and again.
        let Some(Listing { entries, is_complete, .. }) = known.listing() else {
            return (has_room && known.listing.is_none()).then_some(0);
        };
        let Some(at) = entries.iter().position(|entry| entry.ino == ino.0) else {
            return entries.last().filter(|_| has_room && !is_complete).map(|last| last.cookie);
        };
        // It was listed without attributes, and somebody goes through that, in whatever order: pages must not overlap.
        let (next, first) = (Ino(entries.get(at + 1)?.ino), (at + 1) / ENTRIES_MAX * ENTRIES_MAX);
        let is_known = self.known.get(&next).is_some_and(|known| known.attributes.is_some());
        let cookie = entries[..first].last().map_or(0, |before| before.cookie);
        (!is_known && next.partition() == self.partition).then_some(cookie)
    }
}

#[cfg(test)]
mod tests {
    use curve_wire::proto::{FileAttributes, query};

    use super::super::KNOWN_MAX;
    use super::super::tests::cache;
    use super::*;

    const DIRECTORY: u64 = 6;

    fn page(cookie: u64) -> ListDirectory {
        ListDirectory { ino: DIRECTORY, cookie, count_max: 2, with_attributes: false }
    }

    /// The directory has these entries after a cookie, and has changed last at that time.
    fn learn(cache: &Cache, cookie: u64, cookies: &[u64], changed_ns: i64) {
        let entry = |&cookie| DirectoryEntry { cookie, ino: cookie, ..DirectoryEntry::default() };
        let facts = QueryReply {
            attributes: Some(FileAttributes {
                ino: DIRECTORY,
                links: 2,
                changed_ns,
                ..Default::default()
            }),
            entries: cookies.iter().map(entry).collect(),
            is_leased: true,
            ..QueryReply::default()
        };
        cache.learn(cache.lease(), &query::Kind::List(page(cookie)), &facts);
    }

    fn listed(cache: &Cache, cookie: u64) -> Option<Vec<u64>> {
        Some(cache.list(&page(cookie))?.entries.iter().map(|entry| entry.cookie).collect())
    }

    #[test]
    fn pages_make_a_listing_if_none_is_missing() {
        let cache = cache();
        learn(&cache, 0, &[10, 20], 1);
        learn(&cache, 40, &[50], 1);
        assert_eq!([10, 20, 40].map(|at| listed(&cache, at)), [Some(vec![20]), None, None]);
        learn(&cache, 20, &[30, 40], 1);
        learn(&cache, 40, &[50], 1);
        learn(&cache, 0, &[10, 20], 1);
        let expected = [vec![10, 20], vec![40, 50], vec![]].map(Some);
        assert_eq!([2, 30, 50].map(|at| listed(&cache, at)), expected);
        assert!(cache.list(&ListDirectory { with_attributes: true, ..page(0) }).is_none());
    }

    #[test]
    fn pages_of_a_directory_that_has_changed_between_them_do_not() {
        let cache = cache();
        learn(&cache, 0, &[10, 20], 1);
        learn(&cache, 20, &[30], 2);
        assert_eq!([0, 20].map(|at| listed(&cache, at)), [None, None]);
        // An answer that is late.
        learn(&cache, 99, &[], 1);
        assert_eq!([0, 20].map(|at| listed(&cache, at)), [Some(vec![10, 20]), None]);
    }

    /// The cookies of the pages that are asked for after as many misses as so many are worth, if none comes.
    fn pages_for_misses(cache: &Cache, ino: u64, pages: u32) -> Vec<u64> {
        let miss = |_| cache.count_miss(Ino(DIRECTORY), Ino(ino));
        (0..pages * MISSES_PER_PAGE).filter_map(miss).map(|page| page.cookie).collect()
    }

    #[test]
    fn many_unknown_names_are_worth_the_next_page_until_the_directory_changes() {
        let cache = cache();
        learn(&cache, 99, &[], 1);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 4]);
        learn(&cache, 0, &[10, 20], 1);
        assert_eq!(pages_for_misses(&cache, 30, 1), [20]);
        learn(&cache, 99, &[], 2);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 0]);
    }

    #[test]
    fn unknown_names_are_worth_no_page_once_memory_is_short() {
        let cache = cache();
        learn(&cache, 0, &[10, 20], 1);
        cache.state().learn(KNOWN_MAX / 2);
        assert_eq!(pages_for_misses(&cache, 30, 8), [0; 0]);
    }

    #[test]
    fn many_unknown_attributes_are_worth_the_page_of_the_next_entry_unless_that_is_known() {
        const PAGE: u64 = ENTRIES_MAX as u64;
        let pages = [101, 102, 100 + PAGE, 105 + PAGE, 110 + PAGE].map(|ino| {
            let cache = cache();
            learn(&cache, 0, &Vec::from_iter(101..=110 + PAGE), 1);
            let attributes = Some(FileAttributes { ino: 102, ..FileAttributes::default() });
            let facts = QueryReply { attributes, is_leased: true, ..QueryReply::default() };
            cache.learn(cache.lease(), &query::Kind::Attributes(102), &facts);
            pages_for_misses(&cache, ino, 1).pop()
        });
        assert_eq!(pages, [None, Some(0), Some(100 + PAGE), Some(100 + PAGE), None]);
    }
}
