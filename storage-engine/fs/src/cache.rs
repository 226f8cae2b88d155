//! The cache of attributes, directory entries and slices of one partition, valid under a lease.
//!
//! The partition's leader tracks which mount caches which inodes, and invalidates them before any
//! client can observe a change. The lease is renewed for as long as the mount is in use. This
//! module does no I/O: `metadata` feeds it with replies.

mod delegation;
mod delegation_policy;
mod eviction;
mod kernel_grants;
mod listing;
mod local_changes;
mod mutation_guard;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::mutation::Kind;
use curve_api::file::query::{self, FileMap, Page, ReadOnly, Renewal, Reply};
use curve_api::file::{ENTRIES_MAX, LEASE};
use curve_api::proto::{FileAttributes, Invalidation, ListDirectory, ReadFile, RenewLease, Slice};
use curve_client::clock::now;
use curve_types::Ino;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::listing::Listing;
pub use self::local_changes::Change;
pub use self::mutation_guard::MutationGuard;
use crate::blocks::BLOCK_LEN_MAX;
use crate::kernel_cache::KernelCache;
use crate::memory::{CACHE_ENTRY_LEN, MemoryBudget};
use crate::tasks::wait_until;

/// The part of a lease that is relied on. Clock rates may differ by a tenth, and the kernel uses
/// cached attributes slightly longer.
const LEASE_USABLE_FOR: Duration = LEASE.saturating_sub(Duration::from_millis(120));
/// A cache that is unused for this long releases its lease.
const IDLE: Duration = Duration::from_secs(5);

/// Wildcard for a mutation whose affected inodes are not known.
pub const ANY: Ino = Ino(u64::MAX);

/// Caches only inodes that belong to its partition.
pub struct Cache {
    state: Mutex<State>,
    used: Notify,
    /// Notified when a mutation ends.
    changed: Notify,
    kernel_cache: Arc<KernelCache>,
}

/// Times are from [`now`].
#[derive(Default)]
struct State {
    partition: u16,
    memory: Arc<MemoryBudget>,
    kernel_cache: Arc<KernelCache>,
    /// The lease number, which increases with each reset.
    lease: u64,
    /// `None` until a metaserver has granted the lease.
    expires_at: Option<Duration>,
    used_at: Duration,
    /// Number of the last invalidation processed.
    acknowledged: u64,
    inodes: HashMap<Ino, CachedInode>,
    /// The highest `min_index` of an evicted inode, with which new entries start.
    evicted_index: u64,
    /// The last renewal said that the partition has room for inline data.
    accepts_inline: bool,
    /// Inodes delegated to this mount. Their cached state is newer than any reply.
    delegated: HashMap<Ino, Delegation>,
    /// Delegations that this mount no longer uses and must return.
    to_return: BTreeSet<Ino>,
    /// Delegations whose return is in flight.
    returning: BTreeSet<Ino>,
    /// Unused inode numbers for creates in delegated directories.
    inode_numbers: Range<u64>,
    /// When a program last set the attributes of a file that it had just created.
    new_file_set_at: Option<Duration>,
    /// Entries at the last eviction, plus those added since.
    entry_count: usize,
    /// The number of in-flight mutations of each inode.
    mutating: HashMap<Ino, usize>,
    /// Local sequence numbers of the in-flight mutations.
    in_flight: BTreeSet<u64>,
    last_mutation: u64,
    /// A mutation with at most this number was abandoned but may still execute. 0 if there is none.
    in_doubt: u64,
}

struct Delegation {
    used_at: Duration,
    /// Files created in the directory under this delegation have at least this number.
    first_ino: u64,
}

#[derive(Default)]
struct CachedInode {
    /// Replies from before this log index are stale.
    min_index: u64,
    attributes: Option<FileAttributes>,
    /// A directory's entries; `None` is a negative entry.
    names: HashMap<Bytes, Option<Ino>>,
    /// Hashes of names that this mount created and then evicted from `names`.
    evicted: HashSet<u32>,
    /// The directory has no names beyond `names` and `evicted`.
    has_all_names: bool,
    listing: Option<Box<Listing>>,
    /// Cache misses for single entries since the last page arrived.
    misses: u32,
    slices: Slices,
    /// Mutations of this inode that await write-back.
    unflushed: u32,
    /// The directory in which this mount created the file under a delegation, while it has no name elsewhere.
    created_in: Option<Ino>,
    /// The cost of the writes queued since the last synchronous one; see `local_changes`.
    queued_cost: usize,
    /// The directory and the cookie of a listing that included the inode.
    listed_at: Option<(Ino, u64)>,
    /// For a directory: the cookie of the entry that was last read or prefetched.
    read_to: u64,
    /// A directory's recent name changes by this mount, with none by others in between, and the
    /// time of the last one.
    changes: u32,
    changed_at: Duration,
    /// The directory's delegation was requested ahead of a change.
    was_requested: bool,
    /// No delegation is requested before this time, because another mount uses the directory.
    /// `shared_at` is the log index of its last recall or change.
    shared_until: Duration,
    shared_at: u64,
}

impl CachedInode {
    /// Drops the cached data, but keeps the staleness bound and the record of other mounts' use.
    fn invalidate(&mut self) {
        let Self { min_index, shared_until, unflushed, shared_at, .. } = *self;
        *self = Self { min_index, unflushed, shared_until, shared_at, ..Self::default() };
    }

    /// `Some(None)` if the name is known not to exist, `None` on a cache miss.
    fn named(&self, name: &[u8]) -> Option<Option<Ino>> {
        let is_absent = || self.has_all_names && !self.evicted.contains(&self.hash(name));
        self.names.get(name).copied().or_else(|| is_absent().then_some(None))
    }

    fn hash(&self, name: &[u8]) -> u32 {
        self.evicted.hasher().hash_one(name) as u32
    }
}

/// A file's cached slice list.
#[derive(Default)]
enum Slices {
    #[default]
    Unknown,
    All(Vec<Slice>),
    /// They do not fit in one reply.
    TooMany,
}

/// What a name refers to after a mutation.
#[derive(Clone, Copy)]
enum NameAfter {
    /// The inode that the mutation creates.
    New,
    Is(Option<Ino>),
    /// Like `Is`, if the reply shows that a rename has moved the first inode.
    IfMoved(Ino, Option<Ino>),
    Unknown,
}

impl State {
    /// Drops all entries and delegations, and moves on to a new lease number.
    fn reset(&mut self) {
        self.lease += 1;
        self.memory.remove_cached(self.entry_count);
        (self.expires_at, self.acknowledged, self.entry_count) = (None, 0, 0);
        (self.inodes, self.evicted_index) = (HashMap::new(), 0);
        self.to_return.extend(self.delegated.drain().map(|(directory, _)| directory));
        self.kernel_cache.invalidate_all();
    }

    /// Counts new entries against the memory budget, and evicts others if it is exceeded.
    fn charge(&mut self, count: usize) {
        self.entry_count += count;
        if !self.memory.add_cached(count, self.entry_count) {
            self.make_room(count);
        }
    }

    fn entry(&mut self, ino: Ino) -> &mut CachedInode {
        let min_index = self.evicted_index;
        self.inodes
            .entry(ino)
            .or_insert_with(|| CachedInode { min_index, ..CachedInode::default() })
    }

    /// The entry to update from a reply at a log index. `None` if the reply is stale or the inode
    /// belongs to another partition.
    fn entry_at(&mut self, ino: u64, index: u64) -> Option<&mut CachedInode> {
        let (is_local, cached) = (Ino(ino).partition() == self.partition, self.entry(Ino(ino)));
        (cached.min_index <= index && is_local).then_some(cached)
    }

    fn insert_attributes(&mut self, attributes: FileAttributes, index: u64) {
        let is_delegated = self.delegated.contains_key(&Ino(attributes.ino));
        if let Some(cached) = self.entry_at(attributes.ino, index)
            && cached.unflushed == 0
        {
            cached.attributes = cached.attributes.filter(|_| is_delegated).or(Some(attributes));
        }
    }

    fn insert_name(&mut self, directory: Ino, name: &Bytes, found: Option<Ino>, index: u64) {
        if let Some(cached) = self.entry_at(directory.0, index) {
            // An existing entry is at least as new as the reply.
            cached.names.entry(name.clone()).or_insert(found);
        }
    }

    fn insert_entries(&mut self, args: &ListDirectory, page: &Page, index: u64) {
        let Some(cached) = self.entry_at(args.ino, index) else { return };
        for entry in &page.entries {
            cached.names.entry(entry.name.clone()).or_insert(Some(Ino(entry.ino)));
        }
        cached.has_all_names |=
            args.cookie == 0 && page.entries.len() < ENTRIES_MAX.min(args.count_max as usize);
        cached.insert_page(args, page);
        self.insert_listed(Ino(args.ino), page, index);
    }

    /// `map` is the reply to a query for the whole file.
    fn insert_slices(&mut self, ino: Ino, map: &FileMap, index: u64) {
        let cached = self.entry_at(ino.0, index).filter(|cached| cached.unflushed == 0);
        let Some(cached) = cached else { return };
        debug_assert!(map.slices.is_sorted_by(|one, next| one.end() <= next.at), "inode {ino}");
        let last = map.slices.last().map_or(0, |last| last.at / BLOCK_LEN_MAX + 1);
        // Unless the reply reaches the file's last part, it may be truncated.
        if last == map.attributes.size.div_ceil(BLOCK_LEN_MAX) {
            cached.slices = Slices::All(map.slices.clone());
            self.charge(eviction::weight(&map.slices));
        } else {
            cached.slices = Slices::TooMany;
        }
    }

    /// An inode's entry, if the lease is valid and no mutation by this mount can be changing it.
    fn valid(&mut self, ino: Ino) -> Option<&CachedInode> {
        self.used_at = now();
        self.valid_at(ino, self.used_at)
    }

    /// Like `valid`, but does not count as a use of the lease.
    fn valid_at(&self, ino: Ino, now: Duration) -> Option<&CachedInode> {
        let is_mutating = [ino, ANY].iter().any(|ino| self.mutating.contains_key(ino));
        self.inodes.get(&ino).filter(|_| self.is_current_at(now) && !is_mutating)
    }

    /// Whether the entries reflect every change that another mount has completed.
    fn is_current_at(&self, now: Duration) -> bool {
        self.in_doubt == 0 && self.expires_at.is_some_and(|expires_at| now < expires_at)
    }
}

impl Cache {
    /// Each incarnation of a session has its own range of lease numbers.
    pub fn new(
        partition: u16,
        incarnation: u64,
        kernel_cache: Arc<KernelCache>,
        memory: Arc<MemoryBudget>,
    ) -> Self {
        memory.add_partition();
        let state = State {
            partition,
            memory,
            kernel_cache,
            lease: incarnation << 32 | 1,
            ..State::default()
        };
        let kernel_cache = state.kernel_cache.clone();
        Self { state: Mutex::new(state), used: Notify::new(), changed: Notify::new(), kernel_cache }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn attributes(&self, ino: Ino) -> Option<FileAttributes> {
        self.state().valid(ino)?.attributes
    }

    /// `Some(None)` if the name is known not to exist, `None` on a cache miss.
    pub fn look_up(&self, directory: Ino, name: &[u8]) -> Option<Option<Ino>> {
        self.state().valid(directory)?.named(name)
    }

    pub fn accepts_inline(&self) -> bool {
        self.state().accepts_inline
    }

    /// The slices of a range, if they are cached.
    pub fn slices(&self, ino: Ino, from: u64, to: u64) -> Option<FileMap> {
        let mut state = self.state();
        let cached = state.valid(ino)?;
        let Slices::All(all) = &cached.slices else { return None };
        let first = all.partition_point(|slice| slice.at + u64::from(slice.len) <= from);
        let slices = all[first..].iter().take_while(|slice| slice.at < to).cloned().collect();
        Some(FileMap { attributes: cached.attributes?, slices })
    }

    /// Whether it is worth fetching the whole slice list of a file, if it is at most `size_max`
    /// bytes long.
    pub fn lacks_slices(&self, ino: Ino, size_max: u64) -> bool {
        let mut state = self.state();
        let cached = state.valid(ino).filter(|cached| matches!(cached.slices, Slices::Unknown));
        cached.and_then(|cached| cached.attributes).is_some_and(|cached| cached.size <= size_max)
    }

    /// The lease under which a reply may be cached. If there is none, wakes the lease task.
    pub fn lease(&self) -> Option<u64> {
        let mut state = self.state();
        state.used_at = now();
        match state.expires_at {
            // A number is used only once it is granted. Before that, a new leader could grant it
            // without knowing what was cached under it.
            Some(_) if state.in_doubt == 0 => Some(state.lease),
            _ => {
                self.used.notify_one();
                None
            }
        }
    }

    /// Caches the response to a query that was sent under `lease`.
    pub fn insert_response(
        &self,
        lease: Option<u64>,
        query: &query::Kind,
        response: &query::Response,
    ) {
        let query::Response { index, is_leased, ref result } = *response;
        let mut state = self.state();
        let query::Kind::ReadOnly(query) = query else { return };
        if !is_leased || lease != Some(state.lease) {
            return;
        }
        let entries = if let Ok(Reply::List(page)) = result { &page.entries[..] } else { &[] };
        let contents: usize = entries.iter().map(|entry| entry.contents.len()).sum();
        let maps = if let Ok(Reply::SmallFiles(maps)) = result { &maps[..] } else { &[] };
        let is_new = |map: &&FileMap| !state.inodes.contains_key(&Ino(map.attributes.ino));
        let inodes = entries.len() + maps.iter().filter(is_new).count();
        state.charge(inodes + 1 + contents / CACHE_ENTRY_LEN);
        // That may have reset the cache.
        if lease != Some(state.lease) {
            return;
        }
        for attributes in result.iter().flat_map(Reply::cacheable) {
            state.insert_attributes(*attributes, index);
        }
        match (query, result) {
            (ReadOnly::LookUp(directory, name), Ok(Reply::LookUp(found))) => {
                state.insert_name(*directory, name, Some(found.ino), index);
            }
            (ReadOnly::LookUp(directory, name), Err(query::Failure::Refused(libc::ENOENT))) => {
                state.insert_name(*directory, name, None, index);
            }
            (ReadOnly::List(args), Ok(Reply::List(page))) => {
                state.insert_entries(args, page, index)
            }
            (ReadOnly::Read(ReadFile { ino, at: 0, len: u64::MAX }), Ok(Reply::Read(map))) => {
                state.insert_slices(Ino(*ino), map, index);
            }
            (_, Ok(Reply::SmallFiles(maps))) => {
                // Each may reset the cache.
                for map in maps {
                    if lease == Some(state.lease) {
                        state.insert_slices(Ino(map.attributes.ino), map, index);
                    }
                }
            }
            _ => {}
        }
    }

    /// Starts a mutation. The inodes that it affects bypass the cache until the guard is dropped.
    pub fn begin_mutation(self: &Arc<Self>, ino: Ino, kind: &Kind) -> MutationGuard {
        let mut state = self.state();
        let (mut inos, mut names, mut returns_delegation) = (vec![ino], Vec::new(), false);
        match kind {
            Kind::Make(args) if args.name.is_empty() => {}
            Kind::Make(args) => names.push((args.parent, &args.name, NameAfter::New)),
            Kind::Unlink(args) | Kind::Rmdir(args) => {
                names.push((args.parent, &args.name, NameAfter::Is(None)));
            }
            Kind::RemoveTree(args) => names.push((args.parent, &args.name, NameAfter::Unknown)),
            Kind::Link(args) => {
                inos.push(Ino(args.ino));
                names.push((args.new_parent, &args.new_name, NameAfter::Is(Some(Ino(args.ino)))));
            }
            Kind::Rename(args) => {
                let source =
                    state.inodes.get(&Ino(args.parent)).and_then(|it| it.named(&args.name));
                let moved = source.flatten().filter(|_| !args.exchange && args.whiteout.is_none());
                let after = |is| moved.map_or(NameAfter::Unknown, |it| NameAfter::IfMoved(it, is));
                names.push((args.parent, &args.name, after(None)));
                names.push((args.new_parent, &args.new_name, after(moved)));
            }
            Kind::LockRecords(_, keys) => inos.extend(keys.iter().map(|key| Ino(key.ino))),
            Kind::ReturnDelegation(_) => {
                state.delegated.remove(&ino);
                state.to_return.remove(&ino);
                state.returning.insert(ino);
                returns_delegation = true;
            }
            _ => {}
        }
        for (directory, name, _) in &names {
            inos.push(Ino(*directory));
            if !matches!(kind, Kind::Make(_) | Kind::Link(_)) {
                // The inode that had this name changes too.
                let cached = state.inodes.get(&Ino(*directory));
                inos.extend(cached.and_then(|cached| cached.named(name)).unwrap_or(Some(ANY)));
            }
        }
        let names = names.into_iter();
        let names = names.map(|(directory, name, after)| (Ino(directory), name.clone(), after));
        let names = names.collect();
        for ino in &inos {
            *state.mutating.entry(*ino).or_default() += 1;
        }
        // Includes the kernel cache of the mount that makes the change, because other mounts may
        // see the change before this one gets the reply.
        match inos.contains(&ANY) {
            true => self.kernel_cache.invalidate_all(),
            false => self.kernel_cache.invalidate(&inos),
        }
        state.last_mutation += 1;
        let number = state.last_mutation;
        state.in_flight.insert(number);
        // Once the partition has seen this mutation, it rejects the abandoned ones.
        let resolves_doubt = state.in_flight.first().is_some_and(|oldest| *oldest > state.in_doubt);
        drop(state);
        MutationGuard {
            cache: self.clone(),
            inos,
            names,
            number,
            resolves_doubt,
            returns_delegation,
            keeps_slices: matches!(kind, Kind::NoteAccess(_)),
            keeps_contents: mutation_guard::keeps_contents(kind),
            is_write: matches!(kind, Kind::Write(_)),
            has_reply: false,
        }
    }

    /// Waits until no mutation is in flight.
    pub async fn wait_until_idle(&self) {
        wait_until(&self.changed, || self.state().in_flight.is_empty()).await;
    }

    /// Waits until a request has found the cache without a usable lease.
    pub async fn wait_until_used(&self) {
        self.used.notified().await;
    }

    /// Whether an abandoned mutation may still execute. Until that is ruled out, nothing is cached.
    pub fn has_mutation_in_doubt(&self) -> bool {
        self.state().in_doubt != 0
    }

    /// Empties the cache and moves on to a new lease number. Returns whether the old one was
    /// granted.
    pub fn drop_lease(&self) -> bool {
        let mut state = self.state();
        let was_granted = state.expires_at.is_some();
        state.reset();
        was_granted
    }

    pub fn is_used(&self) -> bool {
        now() < self.state().used_at + IDLE
    }

    pub fn renewal(&self) -> RenewLease {
        let state = self.state();
        RenewLease {
            number: state.lease,
            is_new: state.expires_at.is_none(),
            acknowledged: state.acknowledged,
            is_last: false,
        }
    }

    /// Applies the reply to a renewal. Returns the directories whose delegations are recalled.
    pub fn on_renewed(&self, args: &RenewLease, sent_at: Duration, reply: Renewal) -> Vec<Ino> {
        let (mut state, mut recalled) = (self.state(), Vec::new());
        if args.number != state.lease {
            return recalled;
        }
        let Some(invalidations) = reply.invalidations else {
            state.reset();
            return recalled;
        };
        // Must precede the next renewal, which acknowledges these invalidations.
        self.kernel_cache.invalidate(&Vec::from_iter(invalidations.iter().map(|it| Ino(it.ino))));
        let count = invalidations.len();
        for Invalidation { number, ino, index, is_recall } in invalidations {
            let ino = Ino(ino);
            // Renewals are sequential, and each acknowledges all that the previous one has brought.
            debug_assert!(state.acknowledged < number, "invalidation {number} is delivered again");
            state.acknowledged = state.acknowledged.max(number);
            let cached = state.entry(ino);
            cached.min_index = cached.min_index.max(index);
            cached.shared_at = cached.shared_at.max(index);
            if is_recall {
                cached.mark_shared();
                recalled.extend((!state.returning.contains(&ino)).then_some(ino));
            } else {
                cached.invalidate();
                state.delegated.remove(&ino);
            }
        }
        state.expires_at = Some(sent_at + LEASE_USABLE_FOR);
        state.accepts_inline = reply.accepts_inline;
        state.charge(count);
        recalled
    }
}

#[cfg(test)]
mod tests;
