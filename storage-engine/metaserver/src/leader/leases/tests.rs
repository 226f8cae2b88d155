//! Tests of leases, recalls and the delays of replies, on a paused clock.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::proto::{
    IntentRecords, MakeFile, Mutation, MutationReply, SetAttributes, mutation::Kind,
};
use proptest::prelude::*;

use super::*;
use crate::{Abort, Key, Outcome, Records, execute_command};

const ONE: SessionId = SessionId(1);
const OTHER: SessionId = SessionId(2);

fn inos(numbers: &[u64]) -> BTreeSet<Ino> {
    numbers.iter().copied().map(Ino).collect()
}

fn items(numbers: &[u64]) -> Vec<Item> {
    numbers.iter().map(|number| Item::Inode(Ino(*number))).collect()
}

/// Applies a mutation, and returns the item of its reply.
fn mutate(leases: &Leases, session: SessionId, index: u64, read: &[u64], written: &[u64]) -> Item {
    let reply = Item::Reply(session, index);
    let written = written.iter().map(|ino| (Key::Inode(Ino(*ino)), None)).collect();
    let footprint = Footprint::new(items(read), &written, reply);
    leases.invalidate(VolumeId::default(), session, index, &footprint);
    reply
}

fn read(leases: &Leases, inos: &[u64]) -> Delay {
    leases.delay_for(VolumeId::default(), &items(inos))
}

fn is_delayed(leases: &Leases, item: Item) -> bool {
    !leases.delay_for(VolumeId::default(), &[item]).blockers.is_empty()
}

async fn renew(leases: &Leases, request: RenewLease) -> Option<Vec<Invalidation>> {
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
    mutate(&leases, ONE, 11, &[], &[5]);
    mutate(&leases, OTHER, 12, &[], &[6]);
    let began = Instant::now();
    read(&leases, &[5, 6]).finish().await;
    assert_eq!(Instant::now(), began, "no other mount cached them");

    let request = RenewLease { number: 1, ..RenewLease::default() };
    let delivered = async {
        let delivered = renew(&leases, request).await.expect("its lease");
        assert_eq!((delivered.len(), delivered[0].ino, delivered[0].index), (1, 5, 13));
        let acknowledged = delivered[0].number;
        let next = renew(&leases, RenewLease { acknowledged, ..request });
        assert_eq!(next.await, Some(vec![]));
    };
    let changed = async {
        mutate(&leases, OTHER, 13, &[], &[5]);
        read(&leases, &[5, 6]).finish().await;
        assert_eq!(Instant::now(), began, "the recall arrives at once");
    };
    tokio::join!(delivered, changed);
    // The mount stops responding.
    let renewed = Instant::now() - LONG_POLL_MAX;
    assert!(leases.register(ONE, 1, 13, &inos(&[5])));
    mutate(&leases, OTHER, 14, &[], &[5]);
    read(&leases, &[5, 6]).finish().await;
    assert_eq!(Instant::now(), renewed + LEASE);
}

#[tokio::test(start_paused = true)]
async fn a_delegation_is_revoked_only_from_an_unresponsive_mount() {
    let leases = cached().await;
    assert!(leases.recall(ONE, Ino(5)) && leases.recall(ONE, Ino(5)));
    let request = RenewLease { number: 1, ..RenewLease::default() };
    let delivered = renew(&leases, request).await.expect("its lease");
    let [Invalidation { number: acknowledged, ino: 5, is_recall: true, .. }] = delivered[..] else {
        panic!("{delivered:?}")
    };
    let renewed = RenewLease { acknowledged, ..request };
    assert!(leases.recall(ONE, Ino(5)));
    assert_eq!(renew(&leases, renewed).await, Some(vec![]), "the recall is delivered once");
    tokio::time::advance(LEASE + REVOKE_AFTER).await;
    assert!(!leases.recall(ONE, Ino(5)), "the owner is unresponsive");
    assert_eq!(renew(&leases, renewed).await, None, "what it had is another's");

    let begin = RenewLease { number: 2, is_new: true, ..RenewLease::default() };
    renew(&leases, begin).await;
    assert!(leases.recall(ONE, Ino(5)), "it is back");
    for _ in 0..100 {
        mutate(&leases, ONE, 11, &[], &[5]);
        tokio::time::advance(RECALL_TIMEOUT / 2).await;
        renew(&leases, RenewLease { number: 2, acknowledged: u64::MAX, ..request }).await;
        assert!(leases.recall(ONE, Ino(5)), "it still tells what it has done there");
    }
    for _ in 0..3 {
        leases.extend_recall(ONE, Ino(5));
        tokio::time::advance(RECALL_TIMEOUT / 2).await;
        renew(&leases, RenewLease { number: 2, acknowledged: u64::MAX, ..request }).await;
        assert!(leases.recall(ONE, Ino(5)), "it still waits for an upload");
    }
    tokio::time::advance(RECALL_TIMEOUT).await;
    renew(&leases, RenewLease { number: 2, acknowledged: u64::MAX, ..request }).await;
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
    mutate(&leases, OTHER, 11, &[], &[7]);
    assert!(!leases.register(ONE, 1, 10, &inos(&[6, 7])));
    assert!(leases.register(ONE, 1, 10, &inos(&[6])));
    assert!(leases.register(ONE, 1, 11, &inos(&[7])));
    assert!(
        !leases.register(ONE, 2, 11, &inos(&[7])) && !leases.register(OTHER, 1, 11, &inos(&[7]))
    );
    assert!(!leases.register(ONE, 1, 9, &inos(&[6])), "before the leader led");
    // A delayed request must not restart a superseded lease.
    let begin = |number| RenewLease { number, is_new: true, ..RenewLease::default() };
    assert_eq!(renew(&leases, begin(3)).await, Some(vec![]));
    assert_eq!(renew(&leases, begin(2)).await, None);
    assert!(leases.register(ONE, 3, 11, &inos(&[7])));
}

#[tokio::test(start_paused = true)]
async fn the_time_of_service_counts_from_the_first_request_served_after_an_outage() {
    let leases = cached().await;
    let served_s = || leases.serving_since().map(|since| since.elapsed().as_secs());
    let elected = |leases: &Leases| leases.observe_term(2, true, || Ok(10)).expect("read");
    leases.note_served();
    for interrupt in [elected, Leases::note_outage] {
        interrupt(&leases);
        for (seconds, expected) in [(600, 0), (59, 59), (1, 60)] {
            for _ in 0..seconds {
                tokio::time::advance(Duration::from_secs(1)).await;
                leases.note_running();
            }
            leases.note_served();
            assert_eq!(served_s(), Some(expected), "after {seconds} s");
        }
    }
    tokio::time::advance(Duration::from_secs(100)).await;
    leases.note_served();
    assert_eq!(served_s(), Some(0), "the process was stopped");
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_for_the_previous_leases_to_expire() {
    let leases = cached().await;
    leases.observe_term(1, true, || Ok(20)).expect("read");
    read(&leases, &[5, 6]).finish().await;
    let began = Instant::now();
    // This mutation is not visible yet.
    mutate(&leases, OTHER, 21, &[], &[5]);
    leases.observe_term(3, true, || Ok(20)).expect("read");
    assert!(!leases.register(ONE, 1, 20, &inos(&[5])));
    read(&leases, &[5, 6]).finish().await;
    assert_eq!(Instant::now(), began + LEASE);
    let request = RenewLease { number: 1, ..RenewLease::default() };
    assert_eq!(renew(&leases, request).await, None, "the lease must be restarted");
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_mount_delays_exactly_the_replies_that_depend_on_its_cache() {
    let leases = cached().await;
    let began = Instant::now();
    for (index, (read, written, waits, why)) in (11..).zip([
        (&[4][..], &[5, 6][..], true, "the mount caches 5"),
        (&[], &[7], false, "unrelated"),
        (&[4], &[8], false, "both only read 4"),
        (&[], &[5], true, "the mount has not dropped 5 yet"),
        (&[6], &[], true, "a refusal reveals the first mutation"),
        (&[6], &[9], true, "it reads what was written together with 5"),
        (&[9], &[10], true, "transitively"),
        (&[], &[4], true, "it must follow the first mutation, which read 4"),
    ]) {
        assert_eq!(
            is_delayed(&leases, mutate(&leases, OTHER, index, read, written)),
            waits,
            "{why}"
        );
    }
    read(&leases, &[3, 7, 8]).finish().await;
    leases.delay_for(VolumeId::random(), &items(&[5])).finish().await;
    assert_eq!(Instant::now(), began);
    assert!(items(&[4, 5, 6, 9, 10]).into_iter().all(|item| is_delayed(&leases, item)));
    leases.delay_for_all(VolumeId::default()).finish().await;
    assert_eq!(Instant::now(), began + LEASE);
    assert!(!is_delayed(&leases, mutate(&leases, OTHER, 30, &[], &[5])));
    assert!(leases.state.lock().dependencies.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_new_lease_releases_a_delayed_reply_but_a_new_term_or_a_renewal_does_not() {
    let end_of_delay = async |number, is_new, term| {
        let leases = cached().await;
        let began = Instant::now();
        mutate(&leases, OTHER, 11, &[], &[5]);
        let delay = read(&leases, &[5]);
        tokio::time::advance(LEASE / 2).await;
        renew(&leases, RenewLease { number, is_new, ..RenewLease::default() }).await;
        leases.observe_term(term, true, || Ok(11)).expect("read");
        delay.finish().await;
        began.elapsed()
    };
    assert_eq!(end_of_delay(2, true, 1).await, LEASE / 2);
    assert_eq!(end_of_delay(1, false, 1).await, LEASE);
    assert_eq!(end_of_delay(1, false, 2).await, LEASE);
}

#[tokio::test(start_paused = true)]
async fn an_invalidation_wakes_only_the_long_poll_of_its_own_lease() {
    let leases = cached().await;
    let poll = |session| {
        let request = RenewLease { number: 1, is_new: true, ..RenewLease::default() };
        let mut state = leases.state.lock();
        state.renew(VolumeId::default(), session, request, Instant::now()).expect("a lease")
    };
    let polls = [ONE, SessionId(3)].map(poll);
    mutate(&leases, OTHER, 11, &[], &[5]);
    assert_eq!(polls.map(|poll| poll.has_changed().expect("open")), [true, false]);
}

/// Partition 0, whose mutations are applied as the state machine does.
#[derive(Default)]
struct Stored {
    records: BTreeMap<Key, Vec<u8>>,
    index: u64,
}

impl Records for Stored {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        Ok(self.records.get(&key).cloned().map(Bytes::from))
    }

    fn partition(&self) -> u16 {
        0
    }

    fn session(&self) -> u64 {
        OTHER.0
    }

    fn range(
        &self,
        _from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        Box::new(std::iter::empty())
    }
}

impl Stored {
    /// Returns the reply, and whether it is delayed.
    fn apply(&mut self, leases: &Leases, mutation: impl Into<Mutation>) -> (MutationReply, bool) {
        self.index += 1;
        let (tracker, item) = (ReadTracker::new(self), Item::Reply(OTHER, self.index));
        let mutation = Mutation { session: OTHER.0, now_ns: 1, ..mutation.into() };
        let Outcome { response, written, .. } =
            execute_command(&tracker, mutation.into(), Ino(self.index)).expect("read");
        let footprint = Footprint::new(tracker.into_items(), &written, item);
        leases.invalidate(VolumeId::default(), OTHER, self.index, &footprint);
        for (key, record) in written {
            match record {
                Some(record) => self.records.insert(key, record),
                None => self.records.remove(&key),
            };
        }
        (response.into(), is_delayed(leases, item))
    }
}

fn make(parent: u64, name: &'static str, mode: u32) -> MakeFile {
    MakeFile { parent, name: name.into(), mode, ..MakeFile::default() }
}

/// Directories `a` and `b`, of which session `ONE` caches the first.
async fn two_directories() -> (Leases, Stored, [u64; 2]) {
    let (leases, mut stored) = (cached().await, Stored { index: 10, ..Stored::default() });
    stored.apply(&leases, Kind::MakeRoot(0o755));
    let [a, b] = ["a", "b"].map(|name| {
        stored.apply(&leases, Kind::Make(make(1, name, libc::S_IFDIR))).0.changed[0].ino
    });
    assert!(leases.register(ONE, 1, stored.index, &inos(&[a])));
    (leases, stored, [a, b])
}

#[tokio::test(start_paused = true)]
async fn mutations_that_share_only_a_quota_do_not_wait_for_each_other() {
    let (leases, mut stored, [a, b]) = two_directories().await;
    let mut create = |parent| {
        let (reply, waits) = stored.apply(&leases, Kind::Make(make(parent, "f", libc::S_IFREG)));
        (reply.changed.first().map(|file| file.ino), waits)
    };
    let (Some(in_a), true) = create(a) else { panic!("the mount caches `a`") };
    let (Some(in_b), false) = create(b) else { panic!("the mount does not cache `b`") };
    assert_eq!([create(a), create(b)], [(None, true), (None, false)], "EEXIST reveals the file");
    let waits = [in_a, in_b].map(|ino| {
        let truncate = SetAttributes { ino, size: Some(1 << 20), ..SetAttributes::default() };
        stored.apply(&leases, Kind::SetAttributes(truncate)).1
    });
    assert_eq!(waits, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_remote_writes_of_an_intent_wait_for_the_invalidations_of_its_commit() {
    let (leases, mut stored, [a, _]) = two_directories().await;
    let remote = MakeFile { partition: Some(1), ..make(a, "d", libc::S_IFDIR) };
    // A directory leaves its parent's partition only if that has a quota or another maker.
    let quota = curve_api::proto::SetQuota { ino: a, ..Default::default() };
    stored.apply(&Leases::default(), Kind::SetQuota(quota));
    let mut mutation = Mutation::from(Kind::Make(remote));
    let mut reply = stored.apply(&leases, mutation.clone()).0;
    assert_ne!(reply.intent, 0, "{reply:?}");
    mutation.intent = reply.intent;
    while reply.intent != 0 {
        mutation.remote_records.append(&mut reply.needs);
        reply = stored.apply(&leases, mutation.clone()).0;
    }
    let (resolved, waits) = stored.apply(&leases, Kind::ResolveIntent(mutation.intent));
    assert!(!resolved.records.is_empty() && waits, "{reply:?}");

    // As a participant, the partition withholds the records that it locks.
    let records = vec![Key::Inode(Ino(a)).to_record(None)];
    let lock = IntentRecords { intent: Ino::new(1, 2).0, records };
    assert!(stored.apply(&leases, Kind::LockRecords(lock)).1);
}

#[derive(Clone, Debug)]
enum Step {
    Cache { mount: u64, ino: u64 },
    Acknowledge { mount: u64 },
    Mutate { read: Vec<u64>, written: Vec<u64> },
}

fn step() -> impl Strategy<Value = Step> {
    let some = || prop::collection::vec(0..8u64, 0..3);
    prop_oneof![
        (10..13u64, 0..8u64).prop_map(|(mount, ino)| Step::Cache { mount, ino }),
        (10..13u64).prop_map(|mount| Step::Acknowledge { mount }),
        (some(), some()).prop_map(|(read, written)| Step::Mutate { read, written }),
    ]
}

/// A mutation in the reference model.
struct Logged {
    read: Vec<u64>,
    written: Vec<u64>,
    reply: Item,
    /// The mounts that can still serve what it has overwritten.
    stale: BTreeSet<u64>,
}

/// Which mutations are unsettled, by the definition in `dependencies`.
fn unsettled(log: &[Logged]) -> Vec<bool> {
    let overwrites = |one: &Logged, other: &Logged| {
        other.read.iter().chain(&other.written).any(|ino| one.written.contains(ino))
    };
    let mut found: Vec<bool> = Vec::new();
    for later in log {
        let mut earlier = log.iter().zip(&found).filter(|(_, is_unsettled)| **is_unsettled);
        let depends = earlier.any(|(it, _)| overwrites(it, later) || overwrites(later, it));
        found.push(depends || !later.stale.is_empty());
    }
    found
}

fn check_against_the_model(steps: Vec<Step>) {
    let (leases, mut log) = (Leases::default(), Vec::<Logged>::new());
    let acknowledge = |mount| {
        let request =
            RenewLease { number: 1, is_new: true, acknowledged: u64::MAX, is_last: false };
        let until = Instant::now() + 3600 * LEASE;
        leases.state.lock().renew(VolumeId::default(), SessionId(mount), request, until);
    };
    (10..13).for_each(acknowledge);
    let mut cached = BTreeSet::new();
    for (index, step) in (1..).zip(steps) {
        match step {
            Step::Cache { mount, ino } => {
                assert!(leases.register(SessionId(mount), 1, index, &inos(&[ino])));
                cached.insert((mount, ino));
            }
            Step::Acknowledge { mount } => {
                acknowledge(mount);
                log.iter_mut().for_each(|logged| logged.stale.retain(|stale| *stale != mount));
            }
            Step::Mutate { read, written } => {
                let reply = mutate(&leases, OTHER, index, &read, &written);
                let stale = cached.extract_if(.., |(_, ino)| written.contains(ino));
                let stale = stale.map(|(mount, _)| mount).collect();
                log.push(Logged { read, written, reply, stale });
            }
        }
        let expected = unsettled(&log);
        assert_eq!(Vec::from_iter(log.iter().map(|it| is_delayed(&leases, it.reply))), expected);
        for ino in 0..8 {
            let writer = log.iter().rposition(|logged| logged.written.contains(&ino));
            let waits = writer.is_some_and(|writer| expected[writer]);
            assert_eq!(is_delayed(&leases, Item::Inode(Ino(ino))), waits, "a query of {ino}");
        }
    }
}

proptest! {
    #[test]
    fn replies_wait_if_and_only_if_the_model_says_so(steps in prop::collection::vec(step(), 0..60)) {
        check_against_the_model(steps);
    }
}
