//! A WAL that filled up in a crash loop in which no checkpoint completed, and the purges that
//! such a crash interrupts.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use curve_store::{LogEntry, SimDisk, Store, StoreError, StoreOptions};
use curve_types::CopysetId;
use futures::future::join_all;

use super::cluster::{Cluster, GROUP, Map, TIMEOUT, UnreadPayloads, pairs, wait_for};
use super::corruption::{Fixture, fixture, log_end, value};
use crate::HostError;
use crate::core::durable;

const OTHER: CopysetId = CopysetId(8);
/// A payload that is not whole blocks is stored in the WAL.
const FILLER_LEN: usize = 64_001;

/// Saves the group's vote again and again until the WAL refuses it. Nothing is relocated.
fn fill_with_votes(disk: &Arc<SimDisk>) {
    let options = StoreOptions {
        wal_full_wait: Duration::ZERO,
        log_relocate_from: 16,
        ..StoreOptions::default()
    };
    let (_store, found) = Store::open(disk.clone(), options).expect("open");
    let vote = found[0].vote.expect("a vote");
    let save = |_| {
        let (done, saved) = mpsc::channel();
        found[0].group.save_vote(vote, Box::new(move |result| drop(done.send(result))));
        saved.recv().expect("a result").err()
    };
    let error = (0..10_000).find_map(save);
    assert!(matches!(error, Some(StoreError::WalFull { .. })), "{error:?}");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_whose_wal_has_no_room_for_a_vote_start_and_elect_a_leader() {
    const UNPURGED: CopysetId = CopysetId(8);
    let mut cluster = Cluster::start(3).await;
    cluster.form_group(UNPURGED, 3).await;
    cluster.put_to(UNPURGED, "key 0", "value 0").await;
    cluster.form(3).await;
    let mut expected = write_long_log(&cluster, &[0, 1, 2]).await;
    for number in 0..3 {
        purge_and_kill(&mut cluster, number).await;
        fill_with_votes(&cluster.nodes[number].disk);
    }

    for number in 0..3 {
        cluster.restart(number).await;
    }
    cluster.put("after", "value").await;
    expected.insert("after".into(), "value".into());
    cluster.agree(&[0, 1, 2], &expected).await;
    cluster.agree_on(UNPURGED, &[0, 1, 2], &pairs(0..1)).await;
    cluster.check_chunks(0, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_log_without_a_quorum_leaves_the_wal_to_other_groups_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    let mut expected = write_long_log(&cluster, &[0, 1, 2]).await;
    let group = cluster.group(0).core.group.clone();
    wait_for("the commit", || (group.committed() == group.log_state().last).then_some(())).await;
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
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_a_quorum_leaves_the_smallest_wal_to_the_largest_writes() {
    let cluster = short_log_without_a_quorum().await;
    // Each length stops the WAL at a different usage.
    for len in [(1 << 20) - 1, 1_500_001, 1_800_001, LogEntry::BYTES_MAX - 99] {
        fill_two_laps(&cluster, len).await;
    }
}

/// The log of a third group could otherwise be relocated only with free data blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_takes_no_room_from_relocations_while_they_can_free_space() {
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
    wait_for("the admission", admit).await;
}

/// As `short_log_without_a_quorum`, but the WAL record of "key" is corrupt.
async fn corrupt_record_without_a_quorum() -> Cluster {
    let cluster = short_log_without_a_quorum().await;
    cluster.nodes[0].disk.corrupt_text(b"keyvalue");
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_record_without_a_quorum_leaves_the_wal_to_others_and_is_replicated_again() {
    let mut cluster = corrupt_record_without_a_quorum().await;
    let (full, _) = log_end(&cluster, 0);
    fill_two_laps(&cluster, FILLER_LEN).await;
    assert_eq!(log_end(&cluster, 0).1, full);
    let crashed = Arc::new(cluster.nodes[0].disk.after_crash(|| false));
    let (_store, found) = Store::open(crashed, StoreOptions::default()).expect("open");
    assert_eq!(found[0].group.lost_tail(), full);

    cluster.restart(1).await;
    cluster.put("after", "value").await;
    let expected = [("key".into(), "value".into()), ("after".into(), "value".into())];
    cluster.agree(&[0, 1], &Map::from(expected)).await;
    assert_eq!(log_end(&cluster, 0).1, None);
}

/// A truncation after the recovery would drop the new configuration too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_recovery_first_truncates_the_log_at_a_corrupt_entry() {
    let cluster = corrupt_record_without_a_quorum().await;
    let config = cluster.group(0).core.report().newest_config.expect("a configuration");
    cluster.host(0).force_recover(GROUP, config).await.expect("recovered");
    cluster.put("after", "value").await;
    assert_eq!(cluster.map(0)["key".as_bytes()], "first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_recovery_whose_repair_drops_the_newest_configuration_can_be_repeated() {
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
    cluster.nodes[leader].disk.corrupt_text(b"keyvalue");

    let refused = cluster.host(leader).force_recover(GROUP, second).await;
    assert!(matches!(refused, Err(HostError::Outdated(_))), "{refused:?}");
    assert_eq!(newest_config(&cluster, leader), first);
    cluster.host(leader).force_recover(GROUP, first).await.expect("recovered");
    cluster.put("after", "value").await;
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
    let options = StoreOptions { log_relocate_from: 16, ..StoreOptions::default() };
    let (store, found) = Store::open(cluster.nodes[0].disk.clone(), options).expect("open");
    while store.usage().wal_bytes_used < cluster.wal_len / 32 * 29 {
        let vote = found[0].vote.expect("a vote");
        durable(|done| {
            found[0].group.save_vote(vote, done);
            Ok(())
        })
        .await
        .expect("vote");
    }
    drop((found, store));

    cluster.restart(0).await;
    cluster.form_group(OTHER, 1).await;
    fill_two_laps(&cluster, FILLER_LEN).await;
    (cluster, large)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_uncommitted_entry_leaves_a_wal_that_has_been_full_to_other_groups() {
    let (mut cluster, large) = spilled_entry_without_a_quorum().await;
    for len in [1_500_001, LogEntry::BYTES_MAX - 99] {
        fill_two_laps(&cluster, len).await;
    }
    cluster.restart(1).await;
    cluster.agree(&[0, 1], &Map::from([("large".into(), large.into())])).await;
}

/// If other entries could take that space, further spills would exhaust their reserve, and a stalled
/// group would lack the room for the entries of a new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wal_space_that_a_spill_has_freed_stays_free() {
    let (cluster, large) = spilled_entry_without_a_quorum().await;
    let core = cluster.host(0).group(OTHER).expect("a group").core;
    let (store, admission) = (&core.shared.store, &core.shared.wal_admission);
    assert!(store.usage().wal_bytes_spilled > 0);
    // Admissions in flight count too, so they can fill the ring without any write.
    let admit = || admission.admit_append(&core.group, 1, 0);
    let (admitted, used) = wait_for("admissions at a steady usage", || {
        let used = store.usage().wal_bytes_used;
        let admitted: Vec<_> = std::iter::from_fn(admit).collect();
        (store.usage().wal_bytes_used == used).then_some((admitted.len(), used))
    })
    .await;
    let filled = used as usize + admitted * LogEntry::WAL_OVERHEAD_MAX;
    assert!(filled + large.len() <= store.wal_bytes_admissible() as usize, "{filled}");
}

/// Appends the entries of `GROUP` that a stopped node lacks to its log, without their commit.
async fn copy_log(cluster: &Cluster, from: usize, to: usize) {
    let opened = Store::open(cluster.nodes[to].disk.clone(), StoreOptions::default());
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
        let voters = cluster.devices(&[0, writer]);
        cluster.host(number).initialize(OTHER, voters).await.expect("initialize");
    }
    let other = |number| cluster.host(number).group(OTHER).expect("a group");
    let (leader, follower) = (other(writer), other(0));
    let has_room = |len| {
        let core = &follower.core;
        core.shared.wal_admission.admit_append(&core.group, 1, len).is_some()
    };
    let deadline = Instant::now() + TIMEOUT;
    while has_room(SLACK) {
        assert!(Instant::now() < deadline, "the WAL does not fill");
        if follower.is_leader() {
            let _ = follower.transfer_leader(cluster.nodes[writer].device).await;
        }
        let filler = "x".repeat(if has_room(256 << 10) { FILLER_LEN } else { 1 });
        if leader.propose("filler".into(), filler.into()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    drop((leader, follower));
    assert!(cluster.host(0).is_wal_full());
    (cluster, expected)
}

/// Versions up to 0.3.0 can leave such a WAL, because they may relocate only short logs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_uncommitted_log_in_a_full_wal_leaves_it_to_other_groups() {
    let (mut cluster, mut expected) = uncommitted_log(20).await;
    fill_with_votes(&cluster.nodes[0].disk);
    cluster.restart(0).await;
    cluster.form_group(OTHER, 1).await;
    fill_two_laps(&cluster, FILLER_LEN).await;
    wait_for("WAL space", || (!cluster.host(0).is_wal_full()).then_some(())).await;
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
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_log_keeps_the_wal_full_accepts_the_entries_of_a_new_leader() {
    let (mut cluster, mut expected) = stalled_follower().await;
    cluster.restart(1).await;
    cluster.put("after", "value").await;
    expected.insert("after".into(), "value".into());
    cluster.agree(&[0, 1], &expected).await;
    cluster.put_to(OTHER, "after", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_room_for_any_entry_learns_the_commit_from_a_new_leader() {
    let (mut cluster, mut expected) = stalled_follower().await;
    // Another stalled group could take the space that is kept for this one.
    let core = cluster.group(0).core;
    let large = || core.shared.wal_admission.admit_append(&core.group, 1, 1 << 20);
    drop(wait_for("the space for a stalled group", large).await);
    let reserve = || core.shared.wal_admission.admit_append(&core.group, 1, 0);
    let reserved: Vec<_> = std::iter::from_fn(reserve).collect();
    assert!(!reserved.is_empty());

    cluster.restart(1).await;
    cluster.restart(2).await;
    cluster.put("after", "value").await;
    expected.insert("after".into(), "value".into());
    cluster.agree(&[0, 1, 2], &expected).await;
    cluster.put_to(OTHER, "after", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_recovery_frees_the_wal_that_a_group_without_a_quorum_keeps_full() {
    let (cluster, _) = stalled_follower().await;
    let config = cluster.group(0).core.report().newest_config.expect("a configuration");
    cluster.host(0).force_recover(GROUP, config).await.expect("recovered");
    cluster.put("after", "value").await;
    cluster.put_to(OTHER, "after", "value").await;
    assert!(cluster.map(0).contains_key("key".as_bytes()));
    wait_for("WAL space", || (!cluster.host(0).is_wal_full()).then_some(())).await;
}

/// The follower is down, and an entry of its interrupted purge is corrupt.
async fn corrupt_purge() -> Fixture {
    let mut fixture = fixture().await;
    purge_and_kill(&mut fixture.cluster, fixture.follower).await;
    let disk = &fixture.cluster.nodes[fixture.follower].disk;
    let copies = disk.find(value(3).as_bytes());
    assert!(!copies.is_empty());
    copies.iter().for_each(|at| disk.flip_bit(at + 100, 1));
    fixture
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_entry_of_an_interrupted_purge_is_replicated_again() {
    let Fixture { mut cluster, leader, follower, expected, .. } = corrupt_purge().await;
    cluster.restart(follower).await;
    cluster.agree(&[leader, follower], &expected).await;
    cluster.check_chunks(follower, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_entry_that_only_its_apply_detects_is_removed_for_the_next_start() {
    let Fixture { mut cluster, leader, follower, expected, .. } = corrupt_purge().await;
    cluster.nodes[follower].unread_payloads = Some(UnreadPayloads::Fail);
    let started = cluster.try_run(follower).await;
    assert!(matches!(started, Err(HostError::StateMachine { .. })), "{started:?}");
    let node = &mut cluster.nodes[follower];
    node.unread_payloads = None;
    node.disk = Arc::new(node.disk.after_crash(|| false));
    let (store, found) = Store::open(node.disk.clone(), StoreOptions::default()).expect("open");
    assert!(found[0].group.lost_tail().is_some());
    drop((found, store));

    cluster.restart(follower).await;
    cluster.agree(&[leader, follower], &expected).await;
    cluster.check_chunks(follower, &expected);
}
