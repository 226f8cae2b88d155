//! What a mount remembers of names and attributes, so that it need not ask for them again. The leader of the
//! partition knows of which inodes, and has them dropped before anybody learns that they have changed. What it
//! told counts only while its lease lasts, which is renewed as long as the mount is in use.

mod changing;
mod delegation;
mod lease;
mod listing;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::file::{ENTRIES_MAX, LEASE};
use curve_wire::proto::{
    Dropped, FileAttributes, FileName, QueryReply, ReadFile, RenewLease, Slice, mutation, query,
};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;

pub use self::changing::Changing;
pub use self::lease::keep_lease;
use self::listing::Listing;
use crate::blocks::BLOCK_LEN_MAX;
use crate::loans::Loans;
use crate::memory::Memory;
use crate::wait_until;

/// For how long a lease is used: clocks may differ by a tenth, and kernels use what they are lent a little longer.
const USED_FOR: Duration = LEASE.saturating_sub(Duration::from_millis(120));
/// Kernels are lent attributes only if the lease lasts for so much longer: they take them over when they get the
/// answer, which may be late. One that is renewed every 300 ms lasts for longer at any time.
const LENT_BEFORE_END: Duration = Duration::from_millis(200);
/// A mount that was not used for so long has no lease.
const IDLE: Duration = Duration::from_secs(5);
/// Names and attributes that a metaserver keeps track of. Beyond, everything is forgotten.
const KNOWN_MAX: usize = 100_000;
/// Stands for inodes that nobody can name.
pub const ANY: Ino = Ino(u64::MAX);

/// Of one partition, and only of inodes that lie there.
pub struct Cache {
    state: Mutex<State>,
    used: Notify,
    /// A change has ended.
    changed: Notify,
    loans: Arc<Loans>,
}

/// Times are of the clock that goes on while the machine sleeps.
#[derive(Default)]
struct State {
    partition: u16,
    memory: Arc<Memory>,
    loans: Arc<Loans>,
    /// Number of the lease.
    lease: u64,
    /// None before a metaserver has agreed to it.
    until: Option<Duration>,
    used_at: Duration,
    /// The last that was dropped.
    seen: u64,
    known: HashMap<Ino, Known>,
    /// Directories that are delegated to this mount, and when each was used last. What it knows of them is newer
    /// than what it is told.
    delegated: HashMap<Ino, Duration>,
    /// Others that it does not use, and has to give back.
    left: BTreeSet<Ino>,
    /// Those that it is giving back.
    returning: BTreeSet<Ino>,
    /// For what it makes there.
    numbers: Range<u64>,
    /// How much was learnt under this lease.
    learnt: usize,
    /// What this mount is changing, and how many changes of it are under way.
    changing: HashMap<Ino, usize>,
    /// Numbers of changes that are under way, and of the last.
    under_way: BTreeSet<u64>,
    last_change: u64,
    /// One up to this number was given up, and may still be carried out; 0 if none was.
    unsure: u64,
}

#[derive(Default)]
struct Known {
    /// What was so before this index of the log is old.
    since: u64,
    attributes: Option<FileAttributes>,
    /// Of a directory; None for what is not there.
    names: HashMap<Bytes, Option<Ino>>,
    /// Hashes of names that were made here and are not remembered.
    evicted: HashSet<u32>,
    /// It has no other names than all these.
    is_whole: bool,
    listing: Option<Box<Listing>>,
    /// Questions for single entries since the last page has come.
    misses: u32,
    slices: Slices,
    /// Changes of which the cluster does not know yet.
    ahead: u32,
    /// Of a directory: names that this mount has changed lately, and nobody else, and when it did so last.
    changes: u32,
    changed_at: Duration,
    /// Another mount uses it, for some time, and has wanted or changed it at this index last.
    shared_until: Duration,
    shared_at: u64,
}

impl Known {
    /// What this mount was told is old, but not when, and not who else uses it.
    fn forget(&mut self) {
        let Self { since, shared_until, shared_at, .. } = *self;
        *self = Self { since, shared_until, shared_at, ..Self::default() };
    }

    /// What is called so in the directory, if that is known.
    fn named(&self, name: &[u8]) -> Option<Option<Ino>> {
        let is_absent = || self.is_whole && !self.evicted.contains(&self.hash(name));
        self.names.get(name).copied().or_else(|| is_absent().then_some(None))
    }

    fn hash(&self, name: &[u8]) -> u32 {
        self.evicted.hasher().hash_one(name) as u32
    }
}

/// Where the bytes of a file are.
#[derive(Default)]
enum Slices {
    #[default]
    Unknown,
    All(Vec<Slice>),
    /// One answer does not hold them.
    TooMany,
}

/// What a name stands for once a change is done.
#[derive(Clone, Copy)]
enum After {
    /// What the change has made.
    New,
    Is(Option<Ino>),
    Unknown,
}

/// Since the machine was started, also while it was suspended.
pub fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

impl State {
    fn begin_anew(&mut self) {
        self.lease += 1;
        self.memory.drop_known(self.learnt);
        (self.until, self.seen, self.learnt) = (None, 0, 0);
        self.known = HashMap::new();
        self.left.extend(self.delegated.drain().map(|(directory, _)| directory));
        self.loans.recall_all();
    }

    fn learn(&mut self, count: usize) {
        self.learnt += count;
        if !self.memory.add_known(count, self.learnt) || self.learnt > KNOWN_MAX {
            self.begin_anew();
        }
    }

    /// Whether room should be left.
    fn knows_much(&self) -> bool {
        self.learnt > KNOWN_MAX / 2 || self.memory.knows_much()
    }

    /// Where something is noted that was so at an index of the log; None if it is old, or no lease
    /// here is about it.
    fn fresh(&mut self, ino: u64, index: u64) -> Option<&mut Known> {
        let known = self.known.entry(Ino(ino)).or_default();
        (known.since <= index && Ino(ino).partition() == self.partition).then_some(known)
    }

    /// Of an inode that nobody here is changing.
    fn known(&mut self, ino: Ino) -> Option<&Known> {
        let now = now();
        self.used_at = now;
        let is_changing = [ino, ANY].iter().any(|ino| self.changing.contains_key(ino));
        let is_valid = self.until.is_some_and(|until| now < until);
        self.known.get(&ino).filter(|_| is_valid && self.unsure == 0 && !is_changing)
    }
}

impl Cache {
    /// Of a session's incarnation: each has leases of its own.
    pub fn new(partition: u16, incarnation: u64, loans: Arc<Loans>, memory: Arc<Memory>) -> Self {
        memory.add_partition();
        let state =
            State { partition, memory, loans, lease: incarnation << 32 | 1, ..State::default() };
        let loans = state.loans.clone();
        Self { state: Mutex::new(state), used: Notify::new(), changed: Notify::new(), loans }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn attributes(&self, ino: Ino) -> Option<FileAttributes> {
        self.state().known(ino)?.attributes
    }

    /// For how long the kernel of a mount may use attributes that it is about to be told.
    pub fn lend(&self, mount: u16, attributes: &FileAttributes) -> Duration {
        let ino = Ino(attributes.ino);
        let mut state = self.state();
        let lasts = state.until.is_some_and(|until| now() + LENT_BEFORE_END < until);
        // Else they may be old by now, or of a file that is being written.
        let accessed_ns = attributes.accessed_ns;
        let is_same = |known| FileAttributes { accessed_ns, ..known } == *attributes;
        let is_known = |known: &Known| known.attributes.is_some_and(is_same);
        match lasts && state.known(ino).is_some_and(is_known) {
            true => self.loans.lend(mount, ino),
            false => Duration::ZERO,
        }
    }

    /// What is called so in a directory, if that is known.
    pub fn look_up(&self, directory: Ino, name: &[u8]) -> Option<Option<Ino>> {
        self.state().known(directory)?.named(name)
    }

    /// Where the bytes of a range are, if that is known.
    pub fn slices(&self, ino: Ino, from: u64, to: u64) -> Option<QueryReply> {
        let mut state = self.state();
        let known = state.known(ino)?;
        let Slices::All(all) = &known.slices else { return None };
        let first = all.partition_point(|slice| slice.at + u64::from(slice.len) <= from);
        let slices = all[first..].iter().take_while(|slice| slice.at < to).copied().collect();
        Some(QueryReply { attributes: Some(known.attributes?), slices, ..QueryReply::default() })
    }

    /// Whether all slices of a file of at most so many bytes may be worth to be asked for.
    pub fn lacks_slices(&self, ino: Ino, size_max: u64) -> bool {
        let mut state = self.state();
        let known = state.known(ino).filter(|known| matches!(known.slices, Slices::Unknown));
        known.and_then(|known| known.attributes).is_some_and(|known| known.size <= size_max)
    }

    /// Under which lease the answer to a question may be remembered; 0 if under none.
    pub fn lease(&self) -> u64 {
        let mut state = self.state();
        state.used_at = now();
        match state.until {
            // Others may be told a number that is not agreed to yet by another leader.
            Some(_) if state.unsure == 0 => state.lease,
            _ => {
                self.used.notify_one();
                0
            }
        }
    }

    /// Remembers the answer to a question.
    pub fn learn(&self, lease: u64, asked: &query::Kind, facts: &QueryReply) {
        use query::Kind;
        let mut state = self.state();
        if !facts.is_leased || lease != state.lease {
            return;
        }
        state.learn(facts.entries.len() + 1);
        if lease != state.lease {
            return;
        }
        let listed = facts.entries.iter().filter_map(|entry| entry.attributes);
        for attributes in facts.attributes.into_iter().chain(listed) {
            let is_delegated = state.delegated.contains_key(&Ino(attributes.ino));
            if let Some(known) = state.fresh(attributes.ino, facts.index) {
                let is_newer = is_delegated || known.ahead > 0;
                known.attributes = known.attributes.filter(|_| is_newer).or(Some(attributes));
            }
        }
        match asked {
            Kind::LookUp(FileName { ino, name }) => {
                let found = match facts.errno as i32 {
                    0 => Some(Ino(facts.ino)),
                    libc::ENOENT => None,
                    _ => return,
                };
                let known = state.fresh(*ino, facts.index);
                // What is known is newer, if anything.
                known.map(|known| *known.names.entry(name.clone()).or_insert(found));
            }
            Kind::List(page) if facts.errno == 0 => {
                let Some(known) = state.fresh(page.ino, facts.index) else { return };
                for entry in &facts.entries {
                    known.names.entry(entry.name.clone()).or_insert(Some(Ino(entry.ino)));
                }
                known.is_whole |= page.cookie == 0 && facts.entries.len() < ENTRIES_MAX;
                known.learn_page(page, facts);
            }
            Kind::Read(ReadFile { ino, at: 0, len: u64::MAX }) if facts.errno == 0 => {
                let size = facts.attributes.map_or(0, |attributes| attributes.size);
                let last = facts.slices.last().map_or(0, |last| last.at / BLOCK_LEN_MAX + 1);
                let Some(known) = state.fresh(*ino, facts.index) else { return };
                // Else some may be missing.
                if last == size.div_ceil(BLOCK_LEN_MAX) {
                    known.slices = Slices::All(facts.slices.clone());
                    state.learn(facts.slices.len());
                } else {
                    known.slices = Slices::TooMany;
                }
            }
            _ => {}
        }
    }

    /// To be held while a change is under way.
    pub fn change(self: &Arc<Self>, ino: Ino, kind: &mutation::Kind) -> Changing {
        use mutation::Kind;
        let mut state = self.state();
        let (mut inos, mut names, mut gives_back) = (vec![ino], Vec::new(), false);
        match kind {
            Kind::Make(asked) if asked.name.is_empty() => {}
            Kind::Make(asked) => names.push((asked.parent, &asked.name, After::New)),
            Kind::Unlink(asked) | Kind::Rmdir(asked) => {
                names.push((asked.parent, &asked.name, After::Is(None)));
            }
            Kind::RemoveTree(asked) => names.push((asked.parent, &asked.name, After::Unknown)),
            Kind::Link(asked) => {
                inos.push(Ino(asked.ino));
                names.push((asked.new_parent, &asked.new_name, After::Is(Some(Ino(asked.ino)))));
            }
            Kind::Rename(asked) => {
                names.push((asked.parent, &asked.name, After::Unknown));
                names.push((asked.new_parent, &asked.new_name, After::Unknown));
            }
            Kind::Hold(asked) => inos.extend(asked.records.iter().map(|record| Ino(record.ino))),
            Kind::GiveBack(_) => {
                state.delegated.remove(&ino);
                state.left.remove(&ino);
                state.returning.insert(ino);
                gives_back = true;
            }
            _ => {}
        }
        for (directory, name, _) in &names {
            inos.push(Ino(*directory));
            if !matches!(kind, Kind::Make(_) | Kind::Link(_)) {
                // What was called so changes, too.
                let known = state.known.get(&Ino(*directory));
                inos.extend(known.and_then(|known| known.named(name)).unwrap_or(Some(ANY)));
            }
        }
        let names = names.into_iter();
        let names = names.map(|(directory, name, after)| (Ino(directory), name.clone(), after));
        let names = names.collect();
        for ino in &inos {
            *state.changing.entry(*ino).or_default() += 1;
        }
        // That of the mount where it is made, too: others may see it before this one learns that it is done.
        match inos.contains(&ANY) {
            true => self.loans.recall_all(),
            false => self.loans.recall(&inos),
        }
        state.last_change += 1;
        let number = state.last_change;
        state.under_way.insert(number);
        // The partition refuses those that were given up once it has seen this one.
        let settles = state.under_way.first().is_some_and(|oldest| *oldest > state.unsure);
        drop(state);
        let keeps_slices = matches!(kind, Kind::NoteAccess(_));
        Changing {
            cache: self.clone(),
            inos,
            names,
            number,
            settles,
            gives_back,
            keeps_slices,
            answered: false,
        }
    }

    /// Returns once no change is under way.
    pub async fn idle(&self) {
        wait_until(&self.changed, || self.state().under_way.is_empty()).await;
    }

    fn is_used(&self) -> bool {
        now() < self.state().used_at + IDLE
    }

    fn renewal(&self) -> RenewLease {
        let state = self.state();
        let (number, is_new, seen) = (state.lease, state.until.is_none(), state.seen);
        RenewLease { number, is_new, seen, is_last: false }
    }

    /// Answers with directories that other mounts want.
    fn renewed(&self, asked: &RenewLease, asked_at: Duration, facts: QueryReply) -> Vec<Ino> {
        let (mut state, mut wanted) = (self.state(), Vec::new());
        if asked.number != state.lease {
            return wanted;
        }
        if !facts.is_leased {
            state.begin_anew();
            return wanted;
        }
        // Before the next renewal, which says that it was dropped.
        let dropped: Vec<Ino> = facts.dropped.iter().map(|dropped| Ino(dropped.ino)).collect();
        self.loans.recall(&dropped);
        for Dropped { number, ino, index, is_wanted } in facts.dropped {
            let ino = Ino(ino);
            state.seen = state.seen.max(number);
            let known = state.known.entry(ino).or_default();
            known.since = known.since.max(index);
            known.shared_at = known.shared_at.max(index);
            if is_wanted {
                known.share();
                wanted.extend((!state.returning.contains(&ino)).then_some(ino));
            } else {
                known.forget();
                state.delegated.remove(&ino);
            }
        }
        state.until = Some(asked_at + USED_FOR);
        wanted
    }
}

#[cfg(test)]
mod tests {
    use curve_wire::proto::MutationReply;

    use super::*;

    const FILE: Ino = Ino(5);
    const DIRECTORY: Ino = Ino(6);

    /// With a lease of one second.
    pub fn cache() -> Arc<Cache> {
        let cache = Arc::new(Cache::new(0, 0, Arc::default(), Arc::default()));
        assert_eq!(cache.lease(), 0, "nobody has agreed to it");
        renew(&cache, &[]);
        cache
    }

    fn renew(cache: &Cache, dropped: &[Dropped]) {
        let facts =
            QueryReply { is_leased: true, dropped: dropped.to_vec(), ..QueryReply::default() };
        cache.renewed(&cache.renewal(), now(), facts);
    }

    fn attributes(size: u64) -> FileAttributes {
        FileAttributes { ino: FILE.0, size, ..FileAttributes::default() }
    }

    /// Learns the file's size by its name, as it was at an index.
    fn learn(cache: &Cache, index: u64, size: u64) {
        let attributes = Some(attributes(size));
        let facts =
            QueryReply { ino: FILE.0, attributes, index, is_leased: true, ..QueryReply::default() };
        let asked = FileName { ino: DIRECTORY.0, name: "name".into() };
        cache.learn(cache.lease(), &query::Kind::LookUp(asked), &facts);
    }

    fn size(cache: &Cache) -> Option<u64> {
        cache.attributes(FILE).map(|attributes| attributes.size)
    }

    #[test]
    fn what_was_dropped_is_not_learnt_from_a_late_answer() {
        let cache = cache();
        learn(&cache, 10, 1);
        assert_eq!((size(&cache), cache.look_up(DIRECTORY, b"name")), (Some(1), Some(Some(FILE))));
        renew(&cache, &[Dropped { number: 1, ino: FILE.0, index: 12, is_wanted: false }]);
        assert_eq!(cache.renewal().seen, 1);
        learn(&cache, 11, 1);
        assert_eq!(size(&cache), None);
        learn(&cache, 12, 2);
        assert_eq!(size(&cache), Some(2));
        // Its metaserver has forgotten the lease.
        cache.renewed(&cache.renewal(), now(), QueryReply::default());
        assert_eq!((size(&cache), cache.lease()), (None, 0));
        assert!(cache.renewal().is_new);
    }

    #[test]
    fn kernels_are_lent_only_what_holds() {
        let cache = cache();
        cache.loans.add_kernel(0, Arc::new(|_| true));
        cache.loans.hold(0, FILE);
        let lends = |size| cache.lend(0, &attributes(size)) > Duration::ZERO;
        assert!(!lends(1), "nobody knows");
        learn(&cache, 10, 1);
        assert!(lends(1) && !lends(2));
        let changing = cache.change(FILE, &mutation::Kind::Write(Default::default()));
        assert!(!lends(1));
        changing.done(cache.lease(), &MutationReply { errno: 1, ..MutationReply::default() });
        assert!(lends(1));
        renew(&cache, &[Dropped { number: 1, ino: FILE.0, index: 12, is_wanted: false }]);
        assert!(!lends(1));
    }

    #[test]
    fn nothing_is_remembered_of_what_is_being_changed() {
        let cache = cache();
        learn(&cache, 10, 1);
        let name = Bytes::from_static(b"name");
        let unlink = |name| {
            let asked = curve_wire::proto::RemoveFile { parent: DIRECTORY.0, name };
            cache.change(DIRECTORY, &mutation::Kind::Unlink(asked))
        };
        let changing = unlink(name.clone());
        assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
        let answer = |index| {
            let changed = vec![attributes(3)];
            MutationReply { changed, index, is_leased: true, ..MutationReply::default() }
        };
        changing.done(cache.lease(), &answer(11));
        assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (Some(3), Some(None)));
        // One that was carried out earlier and is answered later, or under a lease that is over.
        unlink("third".into()).done(cache.lease(), &answer(10));
        assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
        unlink(name.clone()).done(cache.lease() - 1, &answer(12));
        assert_eq!((size(&cache), cache.look_up(DIRECTORY, &name)), (None, None));
        learn(&cache, 12, 3);
        // It may be the file that has the other name.
        let changing = unlink("other".into());
        assert_eq!(size(&cache), None);
        changing.done(cache.lease(), &MutationReply { errno: 2, ..MutationReply::default() });
        assert_eq!(size(&cache), Some(3));
    }

    #[test]
    fn a_change_that_was_given_up_may_come_until_a_later_one_has() {
        let cache = cache();
        let write = || cache.change(FILE, &mutation::Kind::Write(Default::default()));
        let (beside, given_up) = (write(), write());
        drop(given_up);
        renew(&cache, &[]);
        let later = write();
        beside.done(0, &MutationReply::default());
        later.done(0, &MutationReply::default());
        assert_eq!(cache.lease(), 0, "it was begun beside an older one");
        write().done(0, &MutationReply::default());
        assert_ne!(cache.lease(), 0);
    }
}
