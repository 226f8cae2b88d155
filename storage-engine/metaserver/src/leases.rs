//! Cache coherence. A mount may cache replies from a partition's leader while its lease lasts.
//! Before a mutation becomes visible, the leader invalidates the affected cache entries and waits
//! for each mount to acknowledge, or for its lease to expire.
//!
//! Renewals are long polls: the leader delays the reply until it has invalidations or delegation
//! recalls to deliver, and the next renewal acknowledges them.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use curve_types::{Ino, SessionId, VolumeId};
use curve_wire::file::LEASE;
use curve_wire::proto::{Dropped, RenewLease};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Longest delay of a renewal's reply. Well within a lease, so that the next renewal is in time.
const HELD_BACK: Duration = Duration::from_millis(300);
/// Inodes that one mount may cache. Beyond this it must drop its cache and start a new lease.
const KNOWN_MAX: usize = 100_000;
/// Length of the history of recently modified inodes.
const RECENT_MAX: usize = 4096;
/// How long the state of an expired lease is kept.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// A delegation can be revoked this long after its owner's lease expired. A live mount writes back
/// continuously, so it finishes within this time.
const SILENT: Duration = Duration::from_secs(5);
/// A delegation can also be revoked this long after a recall, unless the owner is still writing
/// back to the directory.
const HELD_MAX: Duration = Duration::from_secs(30);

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
    quiet_until: Option<Instant>,
    leases: HashMap<SessionId, Lease>,
    /// Number of the latest invalidation, across all leases.
    last_dropped: u64,
    recent: VecDeque<(Ino, u64)>,
    /// Log index of the latest mutation that may be missing from `recent`.
    forgotten: u64,
    /// Log index of the latest mutation, which may not be visible yet.
    last_change: u64,
}

struct Lease {
    /// Chosen by the mount; increases with each new lease.
    number: u64,
    volume: VolumeId,
    until: Instant,
    known: HashSet<Ino>,
    /// Invalidations and recalls that the mount has not acknowledged.
    dropped: VecDeque<Dropped>,
    /// Recalled directories, each with the time of its recall.
    wanted: HashMap<Ino, Instant>,
    /// The mount no longer uses any of its delegations.
    is_last: bool,
}

impl State {
    /// When the grace period and all leases with unacknowledged invalidations up to `last` will
    /// have expired. `None` if there is nothing to wait for.
    fn settled_at(&self, volume: VolumeId, last: u64) -> Option<Instant> {
        let has_to_drop = |lease: &&Lease| {
            let next = lease.dropped.front();
            lease.volume == volume && next.is_some_and(|drop| drop.number <= last)
        };
        let ends = self.leases.values().filter(has_to_drop).map(|lease| lease.until);
        ends.chain(self.quiet_until).max().filter(|end| *end > Instant::now())
    }

    /// Starts or renews a lease, and returns whether waiters should be woken. `None` if the lease
    /// is unknown or caches too many inodes.
    fn renew(
        &mut self,
        volume: VolumeId,
        session: SessionId,
        asked: RenewLease,
        until: Instant,
    ) -> Option<bool> {
        let RenewLease { number, is_new, seen, is_last } = asked;
        let begins = is_new && self.leases.get(&session).is_none_or(|held| held.number < number);
        if begins {
            let now = Instant::now();
            self.leases.retain(|_, held| held.until + FORGOTTEN_AFTER > now);
            let (known, dropped, wanted) = (HashSet::new(), VecDeque::new(), HashMap::new());
            let lease = Lease { number, volume, until, known, dropped, wanted, is_last };
            self.leases.insert(session, lease);
        }
        let held = self.leases.get_mut(&session).filter(|held| held.number == number)?;
        if held.known.len() >= KNOWN_MAX {
            return None;
        }
        held.until = held.until.max(until);
        held.is_last = is_last;
        let before = held.dropped.len();
        held.dropped.retain(|drop| drop.number > seen);
        Some(begins || held.dropped.len() < before)
    }
}

impl Leases {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Must be called before acting as leader of `term`; resets the state after a leader change.
    /// `applied` returns the log index of the latest mutation.
    pub fn lead(
        &self,
        term: u64,
        is_leader: bool,
        applied: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<()> {
        let mut state = self.state();
        if state.term < term || (is_leader && !state.was_leader) {
            let (quiet_until, last_change) = (Some(Instant::now() + LEASE), state.last_change);
            let (was_leader, forgotten) = (is_leader, applied()?.max(last_change));
            *state =
                State { term, was_leader, quiet_until, forgotten, last_change, ..State::default() };
        }
        Ok(())
    }

    /// Queues invalidations of `inos` for all other sessions. Must be called before the mutation
    /// becomes visible.
    pub fn change(&self, volume: VolumeId, session: SessionId, index: u64, inos: &BTreeSet<Ino>) {
        let mut state = self.state();
        state.last_change = index;
        let State { leases, last_dropped, recent, forgotten, .. } = &mut *state;
        recent.extend(inos.iter().map(|ino| (*ino, index)));
        while recent.len() > RECENT_MAX {
            *forgotten = recent.pop_front().map_or(*forgotten, |(_, index)| index);
        }
        if let Some(own) = leases.get_mut(&session).filter(|own| !own.wanted.is_empty()) {
            own.wanted.retain(|directory, _| !inos.contains(directory));
        }
        let before = *last_dropped;
        for (_, lease) in leases.iter_mut().filter(|(holder, _)| **holder != session) {
            for ino in inos.iter().filter(|_| lease.volume == volume) {
                if lease.known.remove(ino) {
                    *last_dropped += 1;
                    let number = *last_dropped;
                    lease.dropped.push_back(Dropped {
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
        let may_be_long = |lease: &Lease| lease.until + SILENT > now;
        leases.retain(|_, lease| lease.dropped.len() <= RECENT_MAX || may_be_long(lease));
        if *last_dropped > before {
            self.changed.notify_waiters();
        }
    }

    /// Registers that a mount caches `inos` as of log index `index`. Returns false if it must not,
    /// for example because one of them has changed since.
    pub fn remember(
        &self,
        session: SessionId,
        lease: u64,
        index: u64,
        inos: &BTreeSet<Ino>,
    ) -> bool {
        let mut state = self.state();
        let mut newer = state.recent.iter().rev().take_while(|(_, changed)| *changed > index);
        if index < state.forgotten || newer.any(|(ino, _)| inos.contains(ino)) {
            return false;
        }
        let held = state.leases.get_mut(&session).filter(|held| held.number == lease);
        let Some(held) = held.filter(|held| held.known.len() < KNOWN_MAX) else { return false };
        held.known.extend(inos);
        true
    }

    /// Recalls a delegation. Returns false if the owner is unresponsive: the delegation may then be
    /// revoked, and the owner must start a new lease.
    pub fn want(&self, session: SessionId, directory: Ino) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        let State { leases, last_dropped, quiet_until, last_change, .. } = &mut *state;
        let Some(lease) = leases.get_mut(&session) else {
            return quiet_until.is_none_or(|until| until + SILENT > now);
        };
        let is_new = !lease.wanted.contains_key(&directory);
        let since = *lease.wanted.entry(directory).or_insert(now);
        if lease.is_last || lease.until + SILENT <= now || since + HELD_MAX <= now {
            // The mount may keep using its cache until the lease expires.
            *quiet_until = (*quiet_until).max(Some(lease.until));
            leases.remove(&session);
            self.changed.notify_waiters();
            return false;
        }
        if is_new {
            *last_dropped += 1;
            let (number, ino, index) = (*last_dropped, directory.0, *last_change);
            lease.dropped.push_back(Dropped { number, ino, index, is_wanted: true });
            self.changed.notify_waiters();
        }
        true
    }

    /// Waits until no mount can use a cache entry invalidated so far in this file system.
    pub async fn settled(&self, volume: VolumeId) {
        let last = self.state().last_dropped;
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let Some(end) = self.state().settled_at(volume, last) else { return };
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
        asked: RenewLease,
        asked_at: Instant,
    ) -> Option<Vec<Dropped>> {
        let matters = self.state().renew(volume, session, asked, asked_at + LEASE)?;
        if matters {
            self.changed.notify_waiters();
        }
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let dropped: Vec<_> = {
                let state = self.state();
                let held = state.leases.get(&session).filter(|held| held.number == asked.number)?;
                held.dropped.iter().copied().collect()
            };
            // The mount is waiting for a new lease, so reply at once.
            let may_wait = dropped.is_empty() && !asked.is_new;
            if !may_wait || timeout_at(asked_at + HELD_BACK, changed).await.is_err() {
                return Some(dropped);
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

    async fn renew(leases: &Leases, asked: RenewLease) -> Option<Vec<Dropped>> {
        leases.renew(VolumeId::default(), ONE, asked, Instant::now()).await
    }

    /// Session `ONE` has a lease and caches inode 5 as of index 10.
    async fn known() -> Leases {
        let leases = Leases::default();
        leases.lead(1, true, || Ok(10)).expect("read");
        tokio::time::advance(LEASE).await;
        let begun =
            renew(&leases, RenewLease { number: 1, is_new: true, ..RenewLease::default() }).await;
        assert_eq!(begun, Some(vec![]));
        assert!(leases.remember(ONE, 1, 10, &inos(&[5])));
        leases
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_waits_until_others_have_dropped_what_it_makes_old() {
        let leases = known().await;
        leases.change(VolumeId::default(), ONE, 11, &inos(&[5]));
        leases.change(VolumeId::default(), OTHER, 12, &inos(&[6]));
        let began = Instant::now();
        leases.settled(VolumeId::default()).await;
        assert_eq!(Instant::now(), began, "nobody else knew them");

        let asked = RenewLease { number: 1, ..RenewLease::default() };
        let told = async {
            let told = renew(&leases, asked).await.expect("its lease");
            assert_eq!((told.len(), told[0].ino, told[0].index), (1, 5, 13));
            let seen = told[0].number;
            let next = renew(&leases, RenewLease { seen, ..asked });
            assert_eq!(next.await, Some(vec![]));
        };
        let changed = async {
            leases.change(VolumeId::default(), OTHER, 13, &inos(&[5]));
            leases.settled(VolumeId::default()).await;
            assert_eq!(Instant::now(), began, "it was told at once");
        };
        tokio::join!(told, changed);
        // The mount stops responding.
        let renewed = Instant::now() - HELD_BACK;
        assert!(leases.remember(ONE, 1, 13, &inos(&[5])));
        leases.change(VolumeId::default(), OTHER, 14, &inos(&[5]));
        leases.settled(VolumeId::default()).await;
        assert_eq!(Instant::now(), renewed + LEASE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_mount_is_asked_for_a_directory_as_long_as_it_may_answer() {
        let leases = known().await;
        assert!(leases.want(ONE, Ino(5)) && leases.want(ONE, Ino(5)));
        let asked = RenewLease { number: 1, ..RenewLease::default() };
        let told = renew(&leases, asked).await.expect("its lease");
        let [Dropped { number: seen, ino: 5, is_wanted: true, .. }] = told[..] else {
            panic!("{told:?}")
        };
        let renewed = RenewLease { seen, ..asked };
        assert!(leases.want(ONE, Ino(5)));
        assert_eq!(renew(&leases, renewed).await, Some(vec![]), "it was told once");
        tokio::time::advance(LEASE + SILENT).await;
        assert!(!leases.want(ONE, Ino(5)), "it is silent");
        assert_eq!(renew(&leases, renewed).await, None, "what it had is another's");

        let begin = RenewLease { number: 2, is_new: true, ..RenewLease::default() };
        renew(&leases, begin).await;
        assert!(leases.want(ONE, Ino(5)), "it is back");
        for _ in 0..100 {
            leases.change(VolumeId::default(), ONE, 11, &inos(&[5]));
            tokio::time::advance(HELD_MAX / 2).await;
            renew(&leases, RenewLease { number: 2, seen: u64::MAX, ..asked }).await;
            assert!(leases.want(ONE, Ino(5)), "it still tells what it has done there");
        }
        tokio::time::advance(HELD_MAX).await;
        renew(&leases, RenewLease { number: 2, seen: u64::MAX, ..asked }).await;
        assert!(!leases.want(ONE, Ino(5)), "it does not give it back");
        renew(&leases, RenewLease { number: 3, is_last: true, ..begin }).await;
        assert!(!leases.want(ONE, Ino(5)), "it has nothing");

        leases.lead(2, true, || Ok(20)).expect("read");
        assert!(leases.want(ONE, Ino(5)), "the new leader has not heard of it yet");
        tokio::time::advance(LEASE + SILENT).await;
        assert!(!leases.want(ONE, Ino(5)));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_old_or_of_another_lease_is_not_remembered() {
        let leases = known().await;
        leases.change(VolumeId::default(), OTHER, 11, &inos(&[7]));
        assert!(!leases.remember(ONE, 1, 10, &inos(&[6, 7])));
        assert!(leases.remember(ONE, 1, 10, &inos(&[6])));
        assert!(leases.remember(ONE, 1, 11, &inos(&[7])));
        assert!(
            !leases.remember(ONE, 2, 11, &inos(&[7]))
                && !leases.remember(OTHER, 1, 11, &inos(&[7]))
        );
        assert!(!leases.remember(ONE, 1, 9, &inos(&[6])), "before the leader led");
        // A delayed request must not restart a superseded lease.
        let begin = |number| RenewLease { number, is_new: true, ..RenewLease::default() };
        assert_eq!(renew(&leases, begin(3)).await, Some(vec![]));
        assert_eq!(renew(&leases, begin(2)).await, None);
        assert!(leases.remember(ONE, 3, 11, &inos(&[7])));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_for_what_the_last_one_has_told() {
        let leases = known().await;
        leases.lead(1, true, || Ok(20)).expect("read");
        leases.settled(VolumeId::default()).await;
        let began = Instant::now();
        // This mutation is not visible yet.
        leases.change(VolumeId::default(), OTHER, 21, &inos(&[5]));
        leases.lead(3, true, || Ok(20)).expect("read");
        assert!(!leases.remember(ONE, 1, 20, &inos(&[5])));
        leases.settled(VolumeId::default()).await;
        assert_eq!(Instant::now(), began + LEASE);
        let asked = RenewLease { number: 1, ..RenewLease::default() };
        assert_eq!(renew(&leases, asked).await, None, "it has to begin anew");
    }
}
