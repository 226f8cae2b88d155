//! Cache coherence. A mount may cache replies from a partition's leader while its lease lasts.
//! Before a mutation becomes visible, the leader invalidates the affected cache entries and waits
//! for each mount to acknowledge, or for its lease to expire.
//!
//! Renewals are long polls: the leader delays the reply until it has invalidations or delegation
//! recalls to deliver, and the next renewal acknowledges them.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::pin::pin;
use std::time::Duration;

use curve_types::{Ino, SessionId, VolumeId};
use curve_wire::file::LEASE;
use curve_wire::proto::{Dropped, RenewLease};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{LOCK_TIMEOUT_NS, ORPHAN_TIMEOUT_NS};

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
    /// Signalled when an invalidation is queued or acknowledged.
    changed: Notify,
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
    pending: VecDeque<Dropped>,
    /// Recalled directories, each with the time of its recall.
    recalls: HashMap<Ino, Instant>,
    /// The mount no longer uses any of its delegations.
    is_last: bool,
}

impl State {
    /// When the grace period and all leases with unacknowledged invalidations up to `last` will
    /// have expired. `None` if there is nothing to wait for.
    fn wait_deadline(&self, volume: VolumeId, last: u64) -> Option<Instant> {
        let has_pending = |lease: &&Lease| {
            let next = lease.pending.front();
            lease.volume == volume && next.is_some_and(|invalidation| invalidation.number <= last)
        };
        let ends = self.leases.values().filter(has_pending).map(|lease| lease.until);
        ends.chain(self.grace_until).max().filter(|end| *end > Instant::now())
    }

    /// Starts or renews a lease, and returns whether waiters should be woken. `None` if the lease
    /// is unknown or caches too many inodes.
    fn renew(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        request: RenewLease,
        until: Instant,
    ) -> Option<bool> {
        let RenewLease { number, is_new, seen, is_last } = request;
        let begins = is_new && self.leases.get(&session).is_none_or(|entry| entry.number < number);
        if begins {
            let now = Instant::now();
            self.leases.retain(|_, entry| entry.until + EXPIRED_KEPT_FOR > now);
            let (cached, pending, recalls) = (HashSet::new(), VecDeque::new(), HashMap::new());
            let lease = Lease {
                number,
                volume,
                until,
                cached,
                cached_ranges: HashSet::new(),
                pending,
                recalls,
                is_last,
            };
            self.leases.insert(session, lease);
        }
        let entry = self.leases.get_mut(&session).filter(|entry| entry.number == number)?;
        if entry.cached_ranges.len() >= CACHED_MAX {
            return None;
        }
        entry.until = entry.until.max(until);
        entry.is_last = is_last;
        let before = entry.pending.len();
        entry.pending.retain(|invalidation| invalidation.number > seen);
        Some(begins || entry.pending.len() < before)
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
        let (state, timeout) =
            (self.state.lock(), Duration::from_nanos(ORPHAN_TIMEOUT_NS.unsigned_abs()));
        state.is_first || state.serving_since.is_some_and(|since| since.elapsed() >= timeout)
    }

    /// Whether file locks are kept regardless of keep-alives, because their holders have not had a
    /// full timeout to reach this leader.
    pub fn is_in_lock_grace(&self) -> bool {
        let timeout = Duration::from_nanos(LOCK_TIMEOUT_NS.unsigned_abs());
        self.state.lock().serving_since.is_none_or(|since| since.elapsed() < timeout)
    }

    /// Queues invalidations of `inos` for all other sessions. Must be called before the mutation
    /// becomes visible.
    pub fn invalidate(
        &self,
        volume: VolumeId,
        session: SessionId,
        index: u64,
        inos: &BTreeSet<Ino>,
    ) {
        let mut state = self.state.lock();
        state.last_mutation = index;
        let State { leases, last_invalidation, recent, recent_floor, .. } = &mut *state;
        recent.extend(inos.iter().map(|ino| (*ino, index)));
        while recent.len() > RECENT_MAX {
            *recent_floor = recent.pop_front().map_or(*recent_floor, |(_, index)| index);
        }
        if let Some(own) = leases.get_mut(&session).filter(|own| !own.recalls.is_empty()) {
            own.recalls.retain(|directory, _| !inos.contains(directory));
        }
        let before = *last_invalidation;
        for (_, lease) in leases.iter_mut().filter(|(owner, _)| **owner != session) {
            for ino in inos.iter().filter(|_| lease.volume == volume) {
                if lease.cached.remove(ino) || lease.cached_ranges.contains(&(ino.0 / RANGE_LEN)) {
                    *last_invalidation += 1;
                    let number = *last_invalidation;
                    lease.pending.push_back(Dropped {
                        number,
                        ino: ino.0,
                        index,
                        is_wanted: false,
                    });
                }
            }
        }
        // Drop long-expired leases with a large backlog. Their mounts must start new ones.
        let now = Instant::now();
        let is_recent = |lease: &Lease| lease.until + REVOKE_AFTER > now;
        leases.retain(|_, lease| lease.pending.len() <= RECENT_MAX || is_recent(lease));
        if *last_invalidation > before {
            self.changed.notify_waiters();
        }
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
            self.changed.notify_waiters();
            return false;
        }
        if is_new {
            *last_invalidation += 1;
            let (number, ino, index) = (*last_invalidation, directory.0, *last_mutation);
            lease.pending.push_back(Dropped { number, ino, index, is_wanted: true });
            self.changed.notify_waiters();
        }
        true
    }

    /// Waits until no mount can use a cache entry invalidated so far in this file system.
    pub async fn wait_for_invalidations(&self, volume: VolumeId) {
        let last = self.state.lock().last_invalidation;
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let Some(end) = self.state.lock().wait_deadline(volume, last) else { return };
            tokio::select! {
                () = changed => {}
                () = sleep_until(end) => {}
            }
        }
    }

    /// Starts or renews a lease. `received_at` must not be later than the leadership check.
    /// Long-polls for invalidations; `None` tells the mount to drop its whole cache.
    pub async fn renew(
        &self,
        volume: VolumeId,
        session: SessionId,
        request: RenewLease,
        received_at: Instant,
    ) -> Option<Vec<Dropped>> {
        let should_wake = self.state.lock().renew(volume, session, request, received_at + LEASE)?;
        if should_wake {
            self.changed.notify_waiters();
        }
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let pending: Vec<_> = {
                let state = self.state.lock();
                let entry =
                    state.leases.get(&session).filter(|entry| entry.number == request.number)?;
                entry.pending.iter().copied().collect()
            };
            // The mount is waiting for a new lease, so reply at once.
            let may_wait = pending.is_empty() && !request.is_new;
            if !may_wait || timeout_at(received_at + LONG_POLL_MAX, changed).await.is_err() {
                return Some(pending);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);

    fn inos(numbers: &[u64]) -> BTreeSet<Ino> {
        numbers.iter().copied().map(Ino).collect()
    }

    async fn renew(leases: &Leases, request: RenewLease) -> Option<Vec<Dropped>> {
        leases.renew(VolumeId::default(), ONE, request, Instant::now()).await
    }

    /// Session `ONE` has a lease and caches inode 5 as of index 10.
    async fn cached() -> Leases {
        let leases = Leases::default();
        leases.observe_term(1, true, || Ok(10)).expect("read");
        tokio::time::advance(LEASE).await;
        let begun =
            renew(&leases, RenewLease { number: 1, is_new: true, ..RenewLease::default() }).await;
        assert_eq!(begun, Some(vec![]));
        assert!(leases.register(ONE, 1, 10, &inos(&[5])));
        leases
    }

    #[tokio::test(start_paused = true)]
    async fn a_mutation_waits_for_its_invalidations_to_be_acknowledged() {
        let leases = cached().await;
        leases.invalidate(VolumeId::default(), ONE, 11, &inos(&[5]));
        leases.invalidate(VolumeId::default(), OTHER, 12, &inos(&[6]));
        let began = Instant::now();
        leases.wait_for_invalidations(VolumeId::default()).await;
        assert_eq!(Instant::now(), began, "no other mount cached them");

        let request = RenewLease { number: 1, ..RenewLease::default() };
        let delivered = async {
            let delivered = renew(&leases, request).await.expect("its lease");
            assert_eq!((delivered.len(), delivered[0].ino, delivered[0].index), (1, 5, 13));
            let seen = delivered[0].number;
            let next = renew(&leases, RenewLease { seen, ..request });
            assert_eq!(next.await, Some(vec![]));
        };
        let changed = async {
            leases.invalidate(VolumeId::default(), OTHER, 13, &inos(&[5]));
            leases.wait_for_invalidations(VolumeId::default()).await;
            assert_eq!(Instant::now(), began, "it was told at once");
        };
        tokio::join!(delivered, changed);
        // The mount stops responding.
        let renewed = Instant::now() - LONG_POLL_MAX;
        assert!(leases.register(ONE, 1, 13, &inos(&[5])));
        leases.invalidate(VolumeId::default(), OTHER, 14, &inos(&[5]));
        leases.wait_for_invalidations(VolumeId::default()).await;
        assert_eq!(Instant::now(), renewed + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delegation_is_revoked_only_from_an_unresponsive_mount() {
        let leases = cached().await;
        assert!(leases.recall(ONE, Ino(5)) && leases.recall(ONE, Ino(5)));
        let request = RenewLease { number: 1, ..RenewLease::default() };
        let delivered = renew(&leases, request).await.expect("its lease");
        let [Dropped { number: seen, ino: 5, is_wanted: true, .. }] = delivered[..] else {
            panic!("{delivered:?}")
        };
        let renewed = RenewLease { seen, ..request };
        assert!(leases.recall(ONE, Ino(5)));
        assert_eq!(renew(&leases, renewed).await, Some(vec![]), "it was told once");
        tokio::time::advance(LEASE + REVOKE_AFTER).await;
        assert!(!leases.recall(ONE, Ino(5)), "it is silent");
        assert_eq!(renew(&leases, renewed).await, None, "what it had is another's");

        let begin = RenewLease { number: 2, is_new: true, ..RenewLease::default() };
        renew(&leases, begin).await;
        assert!(leases.recall(ONE, Ino(5)), "it is back");
        for _ in 0..100 {
            leases.invalidate(VolumeId::default(), ONE, 11, &inos(&[5]));
            tokio::time::advance(RECALL_TIMEOUT / 2).await;
            renew(&leases, RenewLease { number: 2, seen: u64::MAX, ..request }).await;
            assert!(leases.recall(ONE, Ino(5)), "it still tells what it has done there");
        }
        tokio::time::advance(RECALL_TIMEOUT).await;
        renew(&leases, RenewLease { number: 2, seen: u64::MAX, ..request }).await;
        assert!(!leases.recall(ONE, Ino(5)), "it does not give it back");
        renew(&leases, RenewLease { number: 3, is_last: true, ..begin }).await;
        assert!(!leases.recall(ONE, Ino(5)), "it has nothing");

        leases.observe_term(2, true, || Ok(20)).expect("read");
        assert!(leases.recall(ONE, Ino(5)), "the new leader has not heard of it yet");
        tokio::time::advance(LEASE + REVOKE_AFTER).await;
        assert!(!leases.recall(ONE, Ino(5)));
    }

    #[tokio::test(start_paused = true)]
    async fn stale_replies_and_superseded_leases_are_not_cacheable() {
        let leases = cached().await;
        leases.invalidate(VolumeId::default(), OTHER, 11, &inos(&[7]));
        assert!(!leases.register(ONE, 1, 10, &inos(&[6, 7])));
        assert!(leases.register(ONE, 1, 10, &inos(&[6])));
        assert!(leases.register(ONE, 1, 11, &inos(&[7])));
        assert!(
            !leases.register(ONE, 2, 11, &inos(&[7]))
                && !leases.register(OTHER, 1, 11, &inos(&[7]))
        );
        assert!(!leases.register(ONE, 1, 9, &inos(&[6])), "before the leader led");
        // A delayed request must not restart a superseded lease.
        let begin = |number| RenewLease { number, is_new: true, ..RenewLease::default() };
        assert_eq!(renew(&leases, begin(3)).await, Some(vec![]));
        assert_eq!(renew(&leases, begin(2)).await, None);
        assert!(leases.register(ONE, 3, 11, &inos(&[7])));
    }

    #[tokio::test(start_paused = true)]
    async fn the_lock_grace_lasts_a_minute_from_the_first_request_served_after_an_outage() {
        let leases = cached().await;
        let elected = |leases: &Leases| leases.observe_term(2, true, || Ok(10)).expect("read");
        leases.note_served();
        for interrupt in [elected, Leases::note_outage] {
            interrupt(&leases);
            for (seconds, is_in_grace) in [(600, true), (59, true), (1, false)] {
                for _ in 0..seconds {
                    tokio::time::advance(Duration::from_secs(1)).await;
                    leases.note_running();
                }
                leases.note_served();
                assert_eq!(leases.is_in_lock_grace(), is_in_grace, "after {seconds} s");
            }
        }
        tokio::time::advance(Duration::from_secs(100)).await;
        leases.note_served();
        assert!(leases.is_in_lock_grace(), "the process was stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_for_the_previous_leases_to_expire() {
        let leases = cached().await;
        leases.observe_term(1, true, || Ok(20)).expect("read");
        leases.wait_for_invalidations(VolumeId::default()).await;
        let began = Instant::now();
        // This mutation is not visible yet.
        leases.invalidate(VolumeId::default(), OTHER, 21, &inos(&[5]));
        leases.observe_term(3, true, || Ok(20)).expect("read");
        assert!(!leases.register(ONE, 1, 20, &inos(&[5])));
        leases.wait_for_invalidations(VolumeId::default()).await;
        assert_eq!(Instant::now(), began + LEASE);
        let request = RenewLease { number: 1, ..RenewLease::default() };
        assert_eq!(renew(&leases, request).await, None, "the lease must be restarted");
    }
}
