//! A WAL that filled up in a crash loop in which no checkpoint completed, and the purges that
//! such a crash interrupts.

use std::sync::Arc;

use curve_store::{Group, LogEntry, SimDisk, Store, StoreError, StoreOptions};
use curve_testbed::script::{self, until, until_true};
use curve_types::CopysetId;
use futures::future::join_all;

use super::cluster::{Cluster, until_some};
use super::corruption::{Fixture, corrupt_value_3, fixture, log_end};
use super::key_value::{Map, UnreadPayloads, pairs};
use crate::HostError;
use crate::core::durable;

const OTHER: CopysetId = CopysetId(8);
/// A payload that is not whole blocks is stored in the WAL.
const FILLER_LEN: usize = 64_001;

/// Opens a store that relocates nothing, and returns it with its first group.
fn open_without_relocation(disk: Arc<SimDisk>) -> (Store, Group) {
    let options = StoreOptions { log_relocate_from: 16, ..StoreOptions::default() };
    let (store, found) = Store::open(disk, options).expect("open");
    (store, found[0].group.clone())
}

async fn save_vote_again(group: &Group) -> Result<(), HostError> {
    durable(|done| {
        group.save_vote(group.vote().expect("a vote"), done);
        Ok(())
    })
    .await
}

/// Saves the group's vote again and again until the WAL refuses it.
async fn fill_with_votes(disk: Arc<SimDisk>) {
    let (_store, group) = open_without_relocation(disk);
    for _ in 0..10_000 {
        match save_vote_again(&group).await {
            Err(HostError::Store(StoreError::WalFull { .. })) => return,
            saved => saved.expect("vote"),
        }
    }
    panic!("the WAL does not fill");
}

/// Writes a long backlog, but less than starts a checkpoint.
async fn write_long_log(cluster: &Cluster, running: &[usize]) -> Map {
    let value = "v".repeat(3_000);
    for _ in 0..10 {
        join_all((0..40).map(|_| cluster.put("key", &value))).await;
    }
    cluster.put("last", "value").await;
    let expected = Map::from([("key".into(), value.into()), ("last".into(), "value".into())]);
    cluster.agree(running, &expected).await;
    expected
}

/// Writes twice the length of the WAL to `OTHER`.
async fn fill_two_laps(cluster: &Cluster, value_len: usize) {
    let filler = "x".repeat(value_len);
    for _ in 0..2 * cluster.wal_len / value_len as u64 {
        cluster.put_to(OTHER, "filler", &filler).await;
    }
}

/// Kills a node right after it has purged all applied entries of `GROUP`.
async fn purge_and_kill(cluster: &mut Cluster, number: usize) {
    let core = cluster.group(number).core;
    core.stop().await;
    let applied = core.replica.applied().expect("applied");
    durable(|done| core.group.purge(applied, done)).await.expect("purge");
    cluster.kill(number).await;
}

#[test]
fn replicas_whose_wal_has_no_room_for_a_vote_start_and_elect_a_leader() {
    script::run(async || {
        const UNPURGED: CopysetId = CopysetId(8);
        let mut cluster = Cluster::start(3).await;
        cluster.form_group(UNPURGED, 3).await;
        cluster.put_to(UNPURGED, "key 0", "value 0").await;
        cluster.form(3).await;
        let mut expected = write_long_log(&cluster, &[0, 1, 2]).await;
        for number in 0..3 {
            purge_and_kill(&mut cluster, number).await;
            fill_with_votes(cluster.disk(number)).await;
        }

        for number in 0..3 {
            cluster.restart(number).await;
        }
        cluster.put("after", "value").await;
        expected.insert("after".into(), "value".into());
        cluster.agree(&[0, 1, 2], &expected).await;
        cluster.agree_on(UNPURGED, &[0, 1, 2], &pairs(0..1)).await;
        cluster.check_chunks(0, &expected);
    });
}

#[test]
fn a_long_log_without_a_quorum_leaves_the_wal_to_other_groups_after_a_restart() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let mut expected = write_long_log(&cluster, &[0, 1, 2]).await;
        let group = cluster.group(0).core.group.clone();
        until_true("the commit", || group.committed() == group.log_state().last).await;
        group.flush_committed();
        drop(group);
        cluster.form_group(OTHER, 1).await;
        // This makes the new group durable, and the commit record before it.
        cluster.put_to(OTHER, "filler", "value").await;
        for number in 0..3 {
            cluster.kill(number).await;
        }

        cluster.restart(0).await;
        fill_two_laps(&cluster, FILLER_LEN).await;
        cluster.restart(1).await;
        cluster.put("after", "value").await;
        expected.insert("after".into(), "value".into());
        cluster.agree(&[0, 1], &expected).await;
    });
}

/// Returns a cluster in which only node 0 runs. It has a short log of `GROUP` that it does not know
/// to be committed, and is the only member of `OTHER`.
async fn short_log_without_a_quorum() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put("key", "first").await;
    cluster.agree(&[0], &Map::from([("key".into(), "first".into())])).await;
    cluster.form_group(OTHER, 1).await;
    cluster.put_to(OTHER, "filler", "value").await;
    cluster.kill(0).await;
    cluster.put("key", "value").await;
    copy_log(&cluster, cluster.leader().await, 0).await;
    cluster.kill(1).await;
    cluster.kill(2).await;

    cluster.restart(0).await;
    cluster
}

/// The write does not fit long before the usage at which old entries are relocated.
#[test]
fn a_group_without_a_quorum_leaves_the_smallest_wal_to_the_largest_writes() {
    script::run(async || {
        let cluster = short_log_without_a_quorum().await;
        // Each length stops the WAL at a different usage.
        for len in [(1 << 20) - 1, 1_500_001, 1_800_001, LogEntry::BYTES_MAX - 99] {
            fill_two_laps(&cluster, len).await;
        }
    });
}

/// The log of a third group could otherwise be relocated only with free data blocks.
#[test]
fn a_new_leader_takes_no_room_from_relocations_while_they_can_free_space() {
    script::run(async || {
        let cluster = short_log_without_a_quorum().await;
        let core = cluster.group(0).core;
        let store = &core.shared.store;
        let has_room = || store.usage().wal_bytes_used + (1 << 20) <= store.wal_bytes_admissible();
        while has_room() {
            cluster.put_to(OTHER, "filler", &"x".repeat(FILLER_LEN)).await;
        }
        assert!(core.group.has_old_uncommitted_entry());
        let admit = || core.shared.wal_admission.admit_append(&core.group, 1, 1 << 20);
        assert!(admit().is_none());
        until_some("the admission", admit).await;
    });
}

/// As `short_log_without_a_quorum`, but the WAL record of "key" is corrupt.
async fn corrupt_record_without_a_quorum() -> Cluster {
    let cluster = short_log_without_a_quorum().await;
    cluster.disk(0).corrupt_text(b"keyvalue");
    cluster
}

#[test]
fn a_corrupt_record_without_a_quorum_leaves_the_wal_to_others_and_is_replicated_again() {
    script::run(async || {
        let mut cluster = corrupt_record_without_a_quorum().await;
        let (full, _) = log_end(&cluster, 0);
        fill_two_laps(&cluster, FILLER_LEN).await;
        assert_eq!(log_end(&cluster, 0).1, full);
        let crashed = Arc::new(cluster.copy_disk(0));
        let (_store, found) = Store::open(crashed, StoreOptions::default()).expect("open");
        assert_eq!(found[0].group.lost_tail(), full);

        cluster.restart(1).await;
        cluster.put("after", "value").await;
        let expected = [("key".into(), "value".into()), ("after".into(), "value".into())];
        cluster.agree(&[0, 1], &Map::from(expected)).await;
        assert_eq!(log_end(&cluster, 0).1, None);
    });
}

/// A truncation after the recovery would drop the new configuration too.
#[test]
fn a_forced_recovery_first_truncates_the_log_at_a_corrupt_entry() {
    script::run(async || {
        let cluster = corrupt_record_without_a_quorum().await;
        let config = cluster.group(0).core.report().newest_config.expect("a configuration");
        cluster.force_recover(0, config).await.expect("recovered");
        cluster.put("after", "value").await;
        assert_eq!(cluster.map(0)["key".as_bytes()], "first");
    });
}

#[test]
fn a_forced_recovery_whose_repair_drops_the_newest_configuration_can_be_repeated() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let newest_config = |cluster: &Cluster, number: usize| {
            cluster.group(number).core.report().newest_config.expect("a configuration")
        };
        cluster.put("key", "value").await;
        let leader = cluster.leader().await;
        let (first, other) = (newest_config(&cluster, leader), (leader + 1) % 3);
        let voters = cluster.devices(&[leader, other]);
        let changed = cluster.group(leader).change_membership(first, voters, [].into()).await;
        let second = changed.expect("the change");
        for number in 0..3 {
            cluster.kill(number).await;
        }
        cluster.restart(leader).await;
        cluster.disk(leader).corrupt_text(b"keyvalue");

        let refused = cluster.force_recover(leader, second).await;
        assert!(matches!(refused, Err(HostError::Outdated(_))), "{refused:?}");
        assert_eq!(newest_config(&cluster, leader), first);
        cluster.force_recover(leader, first).await.expect("recovered");
        cluster.put("after", "value").await;
    });
}

/// Returns a cluster in which only node 0 runs, and the value of its uncommitted entry of `GROUP`.
/// That large entry was the oldest of a ring without room for a copy, and has been spilled.
async fn spilled_entry_without_a_quorum() -> (Cluster, String) {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put("large", "small").await;
    cluster.agree(&[0], &Map::from([("large".into(), "small".into())])).await;
    cluster.kill(0).await;
    let large = "l".repeat(2_000_001);
    cluster.put("large", &large).await;
    copy_log(&cluster, cluster.leader().await, 0).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let (store, group) = open_without_relocation(cluster.disk(0));
    while store.usage().wal_bytes_used < cluster.wal_len / 32 * 29 {
        save_vote_again(&group).await.expect("vote");
    }
    drop((group, store));

    cluster.restart(0).await;
    cluster.form_group(OTHER, 1).await;
    fill_two_laps(&cluster, FILLER_LEN).await;
    (cluster, large)
}

#[test]
fn a_large_uncommitted_entry_leaves_a_wal_that_has_been_full_to_other_groups() {
    script::run(async || {
        let (mut cluster, large) = spilled_entry_without_a_quorum().await;
        for len in [1_500_001, LogEntry::BYTES_MAX - 99] {
            fill_two_laps(&cluster, len).await;
        }
        cluster.restart(1).await;
        cluster.agree(&[0, 1], &Map::from([("large".into(), large.into())])).await;
    });
}

/// If other entries could take that space, further spills would exhaust their reserve, and a stalled
/// group would lack the room for the entries of a new leader.
#[test]
fn the_wal_space_that_a_spill_has_freed_stays_free() {
    script::run(async || {
        let (cluster, large) = spilled_entry_without_a_quorum().await;
        let core = cluster.host(0).group(OTHER).expect("a group").core;
        let (store, admission) = (&core.shared.store, &core.shared.wal_admission);
        assert!(store.usage().wal_bytes_spilled > 0);
        // Admissions in flight count too, so they can fill the ring without any write.
        let admit = || admission.admit_append(&core.group, 1, 0);
        let used = store.usage().wal_bytes_used;
        let admitted: Vec<_> = std::iter::from_fn(admit).collect();
        let filled = used as usize + admitted.len() * LogEntry::WAL_OVERHEAD_MAX;
        assert!(filled + large.len() <= store.wal_bytes_admissible() as usize, "{filled}");
    });
}

/// Appends the entries of `GROUP` that a stopped node lacks to its log, without their commit.
async fn copy_log(cluster: &Cluster, from: usize, to: usize) {
    let opened = Store::open(cluster.disk(to), StoreOptions::default());
    let (_store, found) = opened.expect("open");
    let next = found[0].log_state.last.expect("a log").index + 1;
    let entries = cluster.group(from).core.group.entries(next..u64::MAX, usize::MAX);
    let entries = entries.expect("read");
    durable(|done| found[0].group.append(entries, done)).await.expect("append");
}

/// The WAL of `stalled_follower` keeps up to this much room, so that no filler is refused.
const SLACK: usize = 32 << 10;

/// Returns a cluster whose nodes are down, and the contents of `GROUP`. Node 0 has a log of that many
/// fillers that lacks the last entry, and that it does not know to be committed.
async fn uncommitted_log(fillers: usize) -> (Cluster, Map) {
    let mut cluster = Cluster::start(1).await;
    // The others must not purge the entries before they are copied.
    cluster.wal_len *= 4;
    cluster.add().await;
    cluster.add().await;
    cluster.wal_len /= 4;
    cluster.form(3).await;
    cluster.put("key", "first value").await;
    cluster.agree(&[0], &Map::from([("key".into(), "first value".into())])).await;
    cluster.kill(0).await;
    let (filler, missed) = ("v".repeat(FILLER_LEN), "m".repeat(2 * SLACK + 1));
    for _ in 0..fillers {
        cluster.put("key", &filler).await;
    }
    copy_log(&cluster, cluster.leader().await, 0).await;
    cluster.put("missed", &missed).await;
    let expected = Map::from([("key".into(), filler.into()), ("missed".into(), missed.into())]);
    cluster.agree(&[1, 2], &expected).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    (cluster, expected)
}

/// As `uncommitted_log`, with a log so long that a relocation would free too little. Node 0 runs, and
/// node 3 has filled the rest of its WAL as the leader of `OTHER`.
async fn stalled_follower() -> (Cluster, Map) {
    let (mut cluster, expected) = uncommitted_log(85).await;
    cluster.restart(0).await;

    let writer = cluster.add().await;
    for number in [0, writer] {
        cluster.initialize(OTHER, number, &[0, writer]).await;
    }
    let follower = cluster.host(0).group(OTHER).expect("a group");
    let has_room = |len| {
        let core = &follower.core;
        core.shared.wal_admission.admit_append(&core.group, 1, len).is_some()
    };
    if cluster.leader_of(OTHER).await == 0 {
        let (group, to) = (follower.clone(), cluster.nodes[writer].device);
        let transfer = async move || group.transfer_leader(to).await;
        cluster.on(0, async |_| until("the transfer", transfer).await).await;
    }
    while has_room(SLACK) {
        let filler = "x".repeat(if has_room(256 << 10) { FILLER_LEN } else { 1 });
        cluster.put_to(OTHER, "filler", &filler).await;
    }
    assert!(cluster.host(0).is_wal_full());
    (cluster, expected)
}

/// Versions up to 0.3.0 can leave such a WAL, because they may relocate only short logs.
#[test]
fn a_long_uncommitted_log_in_a_full_wal_leaves_it_to_other_groups() {
    script::run(async || {
        let (mut cluster, mut expected) = uncommitted_log(20).await;
        fill_with_votes(cluster.disk(0)).await;
        cluster.restart(0).await;
        // Unlike a real store, a simulated one does not wait for WAL space.
        let has_room = || cluster.store(0).usage().wal_bytes_used < cluster.wal_len / 8 * 7;
        until_true("room for a new group", has_room).await;
        cluster.form_group(OTHER, 1).await;
        fill_two_laps(&cluster, FILLER_LEN).await;
        until_true("WAL space", || !cluster.host(0).is_wal_full()).await;
        let log = |cluster: &Cluster| cluster.group(0).core.group.entries(0..u64::MAX, usize::MAX);
        let before = log(&cluster).expect("read");
        cluster.kill(0).await;
        cluster.restart(0).await;
        fill_two_laps(&cluster, FILLER_LEN).await;
        assert!(log(&cluster).expect("read") == before, "the entries differ");

        cluster.restart(1).await;
        cluster.put("after", "value").await;
        expected.insert("after".into(), "value".into());
        cluster.agree(&[0, 1], &expected).await;
    });
}

#[test]
fn a_follower_whose_log_keeps_the_wal_full_accepts_the_entries_of_a_new_leader() {
    script::run(async || {
        let (mut cluster, mut expected) = stalled_follower().await;
        cluster.restart(1).await;
        cluster.put("after", "value").await;
        expected.insert("after".into(), "value".into());
        cluster.agree(&[0, 1], &expected).await;
        cluster.put_to(OTHER, "after", "value").await;
    });
}

#[test]
fn a_follower_without_room_for_any_entry_learns_the_commit_from_a_new_leader() {
    script::run(async || {
        let (mut cluster, mut expected) = stalled_follower().await;
        // Another stalled group could take the space that is kept for this one.
        let core = cluster.group(0).core;
        let large = || core.shared.wal_admission.admit_append(&core.group, 1, 1 << 20);
        drop(until_some("the space for a stalled group", large).await);
        let reserve = || core.shared.wal_admission.admit_append(&core.group, 1, 0);
        let reserved: Vec<_> = std::iter::from_fn(reserve).collect();
        assert!(!reserved.is_empty());

        cluster.restart(1).await;
        cluster.restart(2).await;
        cluster.put("after", "value").await;
        expected.insert("after".into(), "value".into());
        cluster.agree(&[0, 1, 2], &expected).await;
        cluster.put_to(OTHER, "after", "value").await;
    });
}

#[test]
fn a_forced_recovery_frees_the_wal_that_a_group_without_a_quorum_keeps_full() {
    script::run(async || {
        let (cluster, _) = stalled_follower().await;
        let config = cluster.group(0).core.report().newest_config.expect("a configuration");
        cluster.force_recover(0, config).await.expect("recovered");
        cluster.put("after", "value").await;
        cluster.put_to(OTHER, "after", "value").await;
        assert!(cluster.map(0).contains_key("key".as_bytes()));
        until_true("WAL space", || !cluster.host(0).is_wal_full()).await;
    });
}

/// The follower is down, and an entry of its interrupted purge is corrupt.
async fn corrupt_purge() -> Fixture {
    let mut fixture = fixture().await;
    purge_and_kill(&mut fixture.cluster, fixture.follower).await;
    corrupt_value_3(&fixture.cluster, fixture.follower);
    fixture
}

#[test]
fn a_corrupt_entry_of_an_interrupted_purge_is_replicated_again() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, expected, .. } = corrupt_purge().await;
        cluster.restart(follower).await;
        cluster.agree(&[leader, follower], &expected).await;
        cluster.check_chunks(follower, &expected);
    });
}

#[test]
fn a_corrupt_entry_that_only_its_apply_detects_is_removed_for_the_next_start() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, expected, .. } = corrupt_purge().await;
        cluster.nodes[follower].unread_payloads = Some(UnreadPayloads::Fail);
        let started = cluster.try_restart(follower).await;
        assert!(matches!(started, Err(HostError::StateMachine { .. })), "{started:?}");
        cluster.kill(follower).await;
        cluster.nodes[follower].unread_payloads = None;
        let (store, found) =
            Store::open(cluster.disk(follower), StoreOptions::default()).expect("open");
        assert!(found[0].group.lost_tail().is_some());
        drop((found, store));

        cluster.restart(follower).await;
        cluster.agree(&[leader, follower], &expected).await;
        cluster.check_chunks(follower, &expected);
    });
}
