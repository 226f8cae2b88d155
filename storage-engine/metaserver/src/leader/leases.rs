//! Cache coherence. A mount may cache replies from a partition's leader while its lease lasts.
//! Before a mutation becomes visible, the leader invalidates the affected cache entries and waits
//! for each mount to acknowledge, or for its lease to expire. `dependencies` decides which replies
//! wait for which mounts, and explains why metadata stays linearizable.
//!
//! Renewals are long polls: the leader delays the reply until it has invalidations or delegation
//! recalls to deliver, and the next renewal acknowledges them. Each lease has its own channels, so
//! neither step wakes a request that concerns only other mounts.

mod dependencies;
mod footprint;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::time::Duration;

use curve_api::file::{LEASE, ORPHAN_TIMEOUT};
use curve_api::proto::{Invalidation, RenewLease};
use curve_types::planted::{self, Bug};
use curve_types::{Ino, SessionId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::dependencies::{Blocker, Dependencies};
pub use self::footprint::{Footprint, Item, ReadTracker};

/// Longest delay of a renewal's reply. Well within a lease, so that the next renewal is in time.
const LONG_POLL_MAX: Duration = Duration::from_millis(300);
/// Inodes that are tracked for one mount, and then ranges of inodes. Beyond both, it must drop its
/// cache and start a new lease.
const CACHED_MAX: usize = 100_000;
/// Inode numbers per range.
const RANGE_LEN: u64 = 1024;
/// Length of the history of recently modified inodes.
const RECENT_MAX: usize = 4096;
/// How long the state of an expired lease is kept.
const EXPIRED_KEPT_FOR: Duration = Duration::from_secs(60);
/// A delegation can be revoked this long after its owner's lease expired. A live mount writes back
/// continuously, so it finishes within this time.
const REVOKE_AFTER: Duration = Duration::from_secs(5);
/// A delegation can also be revoked this long after a recall, unless the owner is still writing
/// back to the directory.
const RECALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A small part of the time after which locks expire.
pub const RUNNING_PERIOD: Duration = Duration::from_secs(5);

/// The leases of one copyset. Only the leader's state matters.
#[derive(Default)]
pub struct Leases {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The term that this state belongs to, and whether this replica was known to be its leader.
    term: u64,
    was_leader: bool,
    /// Until then mounts may still use leases that are not tracked here, such as a previous
    /// leader's.
    grace_until: Option<Instant>,
    /// Since when this leader has served requests without an outage.
    serving_since: Option<Instant>,
    /// When this process was last known to run.
    running_at: Option<Instant>,
    /// This leader has served without an outage since before the first mutation.
    is_first: bool,
    leases: HashMap<SessionId, Lease>,
    /// Number of the latest invalidation, across all leases.
    last_invalidation: u64,
    recent: VecDeque<(Ino, u64)>,
    /// Log index of the latest mutation that may be missing from `recent`.
    recent_floor: u64,
    /// Log index of the latest mutation, which may not be visible yet.
    last_mutation: u64,
    dependencies: Dependencies,
}

struct Lease {
    /// Chosen by the mount; increases with each new lease.
    number: u64,
    volume: VolumeId,
    until: Instant,
    cached: HashSet<Ino>,
    /// Once `cached` is full: ranges in which every change is sent to the mount.
    cached_ranges: HashSet<u64>,
    /// Invalidations and recalls that the mount has not acknowledged.
    pending: VecDeque<Invalidation>,
    /// Wakes the mount's long poll when `pending` grows, or when the lease is dropped.
    queued: watch::Sender<()>,
    /// The last invalidation that the mount has acknowledged. Delayed replies watch it.
    acknowledged: watch::Sender<u64>,
    /// Recalled directories, each with the time of its recall.
    recalls: HashMap<Ino, Instant>,
    /// The mount no longer uses any of its delegations.
    is_last: bool,
}

/// The time for which a reply is held back.
#[must_use]
pub struct Delay {
    blockers: Vec<Blocker>,
    grace_until: Option<Instant>,
}

impl Delay {
    /// Takes no lock of the copyset, and at most the duration of a lease.
    pub async fn finish(self) {
        for blocker in self.blockers {
            blocker.wait().await;
        }
        if let Some(until) = self.grace_until.filter(|until| *until > Instant::now()) {
            sleep_until(until).await;
        }
    }
}

impl Lease {
    fn new(number: u64, volume: VolumeId, until: Instant) -> Self {
        Self {
            number,
            volume,
            until,
            cached: HashSet::new(),
            cached_ranges: HashSet::new(),
            pending: VecDeque::new(),
            queued: watch::Sender::default(),
            acknowledged: watch::Sender::default(),
            recalls: HashMap::new(),
            is_last: false,
        }
    }

    fn queue(&mut self, invalidation: Invalidation) {
        let last = self.pending.back().map_or(*self.acknowledged.borrow(), |last| last.number);
        assert!(last < invalidation.number, "invalidation {} follows {last}", invalidation.number);
        self.pending.push_back(invalidation);
        self.queued.send_replace(());
    }

    fn acknowledge(&mut self, acknowledged: u64) {
        let count =
            self.pending.partition_point(|invalidation| invalidation.number <= acknowledged);
        if let Some(last) = self.pending.drain(..count).next_back() {
            self.acknowledged.send_replace(last.number);
        }
    }

    /// Blocks until the mount has processed everything that is pending now.
    fn blocker(&self, session: SessionId) -> Option<Blocker> {
        Some(Blocker {
            lease: (session, self.number),
            number: self.pending.back()?.number,
            until: self.until,
            acknowledged: self.acknowledged.subscribe(),
        })
    }
}

impl State {
    /// Starts or renews a lease, and returns the channel that wakes its long poll. `None` if the
    /// lease is unknown or caches too many inodes.
    fn renew(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        request: RenewLease,
        until: Instant,
    ) -> Option<watch::Receiver<()>> {
        let RenewLease { number, is_new, acknowledged, is_last } = request;
        let begins = is_new && self.leases.get(&session).is_none_or(|entry| entry.number < number);
        if begins {
            let now = Instant::now();
            self.leases.retain(|_, entry| entry.until + EXPIRED_KEPT_FOR > now);
            if let Some(mut old) = self.leases.insert(session, Lease::new(number, volume, until)) {
                // The mount has emptied its cache.
                old.acknowledge(u64::MAX);
            }
        }
        let entry = self.leases.get_mut(&session).filter(|entry| entry.number == number)?;
        if entry.cached_ranges.len() >= CACHED_MAX {
            return None;
        }
        entry.until = entry.until.max(until);
        entry.is_last = is_last;
        entry.acknowledge(acknowledged);
        Some(entry.queued.subscribe())
    }

    /// Queues invalidations of `inos` for the other sessions that cache them.
    fn queue_invalidations(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        index: u64,
        inos: &BTreeSet<Ino>,
    ) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        let others = self.leases.iter_mut().filter(|(owner, _)| **owner != session);
        for (owner, lease) in others.filter(|(_, lease)| lease.volume == volume) {
            let before = self.last_invalidation;
            for ino in inos {
                if lease.cached.remove(ino) || lease.cached_ranges.contains(&(ino.0 / RANGE_LEN)) {
                    self.last_invalidation += 1;
                    let number = self.last_invalidation;
                    lease.queue(Invalidation { number, ino: ino.0, index, is_recall: false });
                }
            }
            if self.last_invalidation > before {
                blockers.extend(lease.blocker(*owner));
            }
        }
        blockers
    }
}

impl Leases {
    /// Must be called before acting as leader of `term`; resets the state after a leader change.
    /// `applied` returns the log index of the latest mutation.
    pub fn observe_term(
        &self,
        term: u64,
        is_leader: bool,
        applied: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.term < term || (is_leader && !state.was_leader) {
            let (grace_until, last_mutation) = (Some(Instant::now() + LEASE), state.last_mutation);
            let (was_leader, recent_floor) = (is_leader, applied()?.max(last_mutation));
            *state = State {
                term,
                was_leader,
                grace_until,
                recent_floor,
                is_first: recent_floor == 0,
                last_mutation,
                ..State::default()
            };
        }
        Ok(())
    }

    /// Ends all leases, as a new leader would. Call it before the records skip to the log index
    /// `applied`, for whose mutations no invalidations are queued.
    pub fn restart(&self, applied: u64) {
        let mut state = self.state.lock();
        let State { term, was_leader, last_mutation, .. } = *state;
        let (grace_until, recent_floor) =
            (Some(Instant::now() + LEASE), applied.max(last_mutation));
        *state = State {
            term,
            was_leader,
            grace_until,
            recent_floor,
            last_mutation,
            ..State::default()
        };
    }

    /// Records that a quorum confirmed a request. Call it after `observe_term`.
    pub fn note_served(&self) {
        self.note_running();
        self.state.lock().serving_since.get_or_insert_with(Instant::now);
    }

    /// Call it every `RUNNING_PERIOD`. If all servers are stopped and continued together, no request
    /// fails and no term ends, so only the gap shows that mounts could not send keep-alives.
    pub fn note_running(&self) {
        let before = self.state.lock().running_at.replace(Instant::now());
        if before.is_some_and(|before| before.elapsed() > 4 * RUNNING_PERIOD) {
            self.note_outage();
        }
    }

    /// Records that a request failed for lack of a quorum. A leader may outlast that in its term.
    pub fn note_outage(&self) {
        let mut state = self.state.lock();
        (state.serving_since, state.is_first) = (None, false);
    }

    /// Whether every mount with open files has had the time to make itself known to this leader.
    pub fn knows_all_mounts(&self) -> bool {
        let state = self.state.lock();
        state.is_first || state.serving_since.is_some_and(|since| since.elapsed() >= ORPHAN_TIMEOUT)
    }

    /// Whether the owners of an earlier leader's delegations have had the time to write back.
    pub fn has_outlasted_delegations(&self) -> bool {
        self.state.lock().grace_until.is_some_and(|until| until + REVOKE_AFTER <= Instant::now())
    }

    /// Since when mounts have been able to reach this leader without a break.
    pub fn serving_since(&self) -> Option<Instant> {
        self.state.lock().serving_since
    }

    /// Queues a mutation's invalidations for all other sessions, and records what depends on them.
    /// Must be called before the mutation becomes visible, also if it writes nothing.
    pub fn invalidate(
        &self,
        volume: VolumeId,
        session: SessionId,
        index: u64,
        footprint: &Footprint,
    ) {
        let (state, inos) = (&mut *self.state.lock(), &footprint.invalidated);
        // `register` relies on the order of `recent`.
        assert!(state.last_mutation <= index, "mutation {index} follows {}", state.last_mutation);
        state.last_mutation = index;
        state.recent.extend(inos.iter().map(|ino| (*ino, index)));
        while state.recent.len() > RECENT_MAX {
            let oldest = state.recent.pop_front();
            state.recent_floor = oldest.map_or(state.recent_floor, |(_, index)| index);
        }
        if let Some(own) = state.leases.get_mut(&session).filter(|own| !own.recalls.is_empty()) {
            own.recalls.retain(|directory, _| !inos.contains(directory));
        }
        let now = Instant::now();
        if planted::has(Bug::SkipInvalidation) {
            return;
        }
        let blockers = state.queue_invalidations(volume, session, index, inos);
        state.dependencies.on_mutation(now, volume, footprint, &blockers);
        // Drop long-expired leases with a large backlog. Their mounts must start new ones.
        let is_recent = |lease: &Lease| lease.until + REVOKE_AFTER > now;
        state.leases.retain(|_, lease| lease.pending.len() <= RECENT_MAX || is_recent(lease));
    }

    /// Registers that a mount caches `inos` as of log index `index`. Returns false if it must not,
    /// for example because one of them has changed since.
    pub fn register(
        &self,
        session: SessionId,
        lease: u64,
        index: u64,
        inos: &BTreeSet<Ino>,
    ) -> bool {
        let mut state = self.state.lock();
        let mut newer = state.recent.iter().rev().take_while(|(_, changed)| *changed > index);
        if index < state.recent_floor || newer.any(|(ino, _)| inos.contains(ino)) {
            return false;
        }
        let entry = state.leases.get_mut(&session).filter(|entry| entry.number == lease);
        let Some(entry) = entry.filter(|entry| entry.cached_ranges.len() < CACHED_MAX) else {
            return false;
        };
        if entry.cached.len() < CACHED_MAX {
            entry.cached.extend(inos);
        } else {
            let untracked = inos.iter().filter(|ino| !entry.cached.contains(ino));
            entry.cached_ranges.extend(untracked.map(|ino| ino.0 / RANGE_LEN));
        }
        true
    }

    /// Recalls a delegation. Returns false if the owner is unresponsive: the delegation may then be
    /// revoked, and the owner must start a new lease.
    pub fn recall(&self, session: SessionId, directory: Ino) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let State { leases, last_invalidation, grace_until, last_mutation, .. } = &mut *state;
        let Some(lease) = leases.get_mut(&session) else {
            return grace_until.is_none_or(|until| until + REVOKE_AFTER > now);
        };
        let is_new = !lease.recalls.contains_key(&directory);
        let since = *lease.recalls.entry(directory).or_insert(now);
        if lease.is_last || lease.until + REVOKE_AFTER <= now || since + RECALL_TIMEOUT <= now {
            // The mount may keep using its cache until the lease expires.
            *grace_until = (*grace_until).max(Some(lease.until));
            leases.remove(&session);
            return false;
        }
        if is_new {
            *last_invalidation += 1;
            let (number, ino, index) = (*last_invalidation, directory.0, *last_mutation);
            lease.queue(Invalidation { number, ino, index, is_recall: true });
        }
        true
    }

    /// Restarts the timeout of a recall, because the owner waits for an upload under the delegation.
    pub fn extend_recall(&self, session: SessionId, directory: Ino) {
        let mut state = self.state.lock();
        let lease = state.leases.get_mut(&session);
        if let Some(since) = lease.and_then(|lease| lease.recalls.get_mut(&directory)) {
            *since = Instant::now();
        }
    }

    /// The delay of a reply that reveals `items`. Call it after reading them.
    pub fn delay_for(&self, volume: VolumeId, items: &[Item]) -> Delay {
        let state = self.state.lock();
        let blockers = state.dependencies.blockers_of(Instant::now(), volume, items);
        Delay { blockers, grace_until: state.grace_until }
    }

    /// A delay until all invalidations and recalls so far in this file system have arrived.
    pub fn delay_for_all(&self, volume: VolumeId) -> Delay {
        let state = self.state.lock();
        let leases = state.leases.iter().filter(|(_, lease)| lease.volume == volume);
        let blockers = leases.filter_map(|(session, lease)| lease.blocker(*session)).collect();
        Delay { blockers, grace_until: state.grace_until }
    }

    /// Starts or renews a lease. `received_at` must not be later than the leadership check.
    /// Long-polls for invalidations; `None` tells the mount to drop its whole cache.
    pub async fn renew(
        &self,
        volume: VolumeId,
        session: SessionId,
        request: RenewLease,
        received_at: Instant,
    ) -> Option<Vec<Invalidation>> {
        let mut queued = self.state.lock().renew(volume, session, request, received_at + LEASE)?;
        loop {
            let pending: Vec<_> = {
                let state = self.state.lock();
                let entry =
                    state.leases.get(&session).filter(|entry| entry.number == request.number)?;
                entry.pending.iter().copied().collect()
            };
            // The mount is waiting for a new lease, so reply at once.
            let may_wait = pending.is_empty() && !request.is_new;
            if !may_wait {
                return Some(pending);
            }
            match timeout_at(received_at + LONG_POLL_MAX, queued.changed()).await {
                Ok(Ok(())) => {}
                // The lease was dropped.
                Ok(Err(_)) => return None,
                Err(_) => return Some(pending),
            }
        }
    }
}

#[cfg(test)]
mod tests;
