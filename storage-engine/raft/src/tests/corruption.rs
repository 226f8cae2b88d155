//! Recovery from log entries that are corrupt on disk.

use std::time::Duration;

use bytes::Bytes;
use curve_store::LogPosition;
use tokio::time::Instant;

use super::cluster::{Cluster, GROUP, Map, QUICK, UnreadPayloads, wait_for};
use super::unauthorized::refusal;
use crate::HostError;
use crate::codec::message::{self, Refusal};

/// A unique value of exactly one block, so that it is stored apart from its WAL record.
pub fn value(n: usize) -> String {
    format!("{n:8}").repeat(512)
}

/// A leader and a follower that have acknowledged entries which `behind` has not seen.
pub struct Fixture {
    pub cluster: Cluster,
    pub leader: usize,
    pub follower: usize,
    pub behind: usize,
    pub expected: Map,
}

pub async fn fixture() -> Fixture {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put("first", "value").await;
    let leader = cluster.leader().await;
    let [follower, behind] = [(leader + 1) % 3, (leader + 2) % 3];
    let mut expected = Map::from([("first".into(), "value".into())]);
    cluster.agree(&[0, 1, 2], &expected).await;
    cluster.kill(behind).await;
    for n in 0..6 {
        cluster.put(&format!("key {n}"), &value(n)).await;
        expected.insert(format!("key {n}").into(), value(n).into());
    }
    cluster.agree(&[leader, follower], &expected).await;
    // Wait until the idle WALs are marked; before that, corruption looks like a torn write.
    tokio::time::sleep(Duration::from_millis(400)).await;
    Fixture { cluster, leader, follower, behind, expected }
}

pub fn log_end(cluster: &Cluster, node: usize) -> (Option<LogPosition>, Option<LogPosition>) {
    let store = &cluster.nodes[node].running.as_ref().expect("running").store;
    let group = store.group(GROUP).expect("group");
    (group.log_state().last, group.lost_tail())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lost_entries_elects_no_leader_without_them() {
    let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
    let (full, _) = log_end(&cluster, follower);
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    let disk = &cluster.nodes[follower].disk;
    let copies = disk.find(value(3).as_bytes());
    assert!(!copies.is_empty());
    copies.iter().for_each(|at| disk.flip_bit(at + 100, 1));

    // The lost entries may be committed, and neither of these nodes has them.
    cluster.restart(follower).await;
    cluster.restart(behind).await;
    let (last, lost_upto) = log_end(&cluster, follower);
    assert!(last < full && lost_upto == full, "{last:?}, {lost_upto:?}, {full:?}");
    tokio::time::sleep(QUICK.election_max * 3).await;
    for node in [follower, behind] {
        assert!(!cluster.group(node).is_leader(), "node {node}");
    }

    cluster.restart(leader).await;
    cluster.agree(&[0, 1, 2], &expected).await;
    assert_eq!(log_end(&cluster, follower).1, None);
    cluster.kill(leader).await;
    cluster.put("last", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lost_entries_votes_for_a_complete_log() {
    let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
    cluster.restart(behind).await;
    cluster.agree(&[behind], &expected).await;
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    let disk = &cluster.nodes[follower].disk;
    disk.find(value(3).as_bytes()).iter().for_each(|at| disk.flip_bit(at + 100, 1));
    cluster.restart(follower).await;
    assert_eq!(cluster.leader().await, behind);
    cluster.agree(&[follower], &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_recovery_keeps_the_entries_after_a_corrupt_payload_that_is_not_read() {
    let Fixture { mut cluster, leader, follower, expected, .. } = fixture().await;
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    let node = &mut cluster.nodes[follower];
    node.disk.find(value(3).as_bytes()).iter().for_each(|at| node.disk.flip_bit(at + 100, 1));
    node.unread_payloads = Some(UnreadPayloads::Store);
    cluster.restart(follower).await;
    let config = cluster.group(follower).core.report().newest_config.expect("a configuration");
    cluster.host(follower).force_recover(GROUP, config).await.expect("recovered");
    cluster.put("last", "value").await;
    let map = cluster.map(follower);
    assert!(expected.keys().all(|key| map.contains_key(key)), "{:?}", map.keys());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_or_follower_is_restarted_in_its_process_to_purge_a_corrupt_record() {
    for is_leader in [false, true] {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key", "value").await;
        let mut expected = Map::from([("key".into(), "value".into())]);
        let node = (cluster.first_leader() + usize::from(!is_leader)) % 3;
        cluster.agree(&[0, 1, 2], &expected).await;
        // This empties the cache of the log.
        cluster.kill(node).await;
        cluster.restart(node).await;
        cluster.elect_first_leader().await;
        cluster.put("second", "value").await;
        expected.insert("second".into(), "value".into());
        cluster.agree(&[0, 1, 2], &expected).await;
        cluster.nodes[node].disk.corrupt_text(b"keyvalue");

        let (stopped, began) = (cluster.group(node), Instant::now());
        // A forced recovery repairs the log even if it is then refused.
        let recovered = cluster.host(node).force_recover(GROUP, u64::MAX).await;
        assert!(matches!(recovered, Err(HostError::Outdated(_))), "{recovered:?}");
        let core = cluster.group(node).core;
        assert!(core.group.log_state().last_purged.is_some());
        assert_eq!(core.group.lost_tail(), None);
        assert!(core.vote_guard.started() > began, "it could vote during a lease");
        assert!(stopped.read_barrier().await.is_err());
        drop(stopped);
        cluster.put("last", "value").await;
        expected.insert("last".into(), "value".into());
        cluster.agree(&[0, 1, 2], &expected).await;
        crate::core::checkpoint(&core.shared.store).await.expect("checkpoint");
        cluster.check_chunks(node, &expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_being_restarted_refuses_snapshots() {
    let cluster = Cluster::start(1).await;
    cluster.form(1).await;
    let connection = cluster.connect_as(cluster.nodes[0].device, 0).await;
    let begin = || refusal(&connection, message::SNAPSHOT_BEGIN, GROUP, Bytes::new());
    assert_eq!(begin().await, Refusal::Snapshot);
    let core = cluster.group(0).core;
    wait_for("the end of the transfer", || core.snapshots.close_if_idle().then_some(())).await;
    assert_eq!(begin().await, Refusal::Stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_applied_entry_only_purges_the_log() {
    let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
    for node in [leader, follower] {
        let store = &cluster.nodes[node].running.as_ref().expect("running").store;
        let (done, durable) = tokio::sync::oneshot::channel();
        store.checkpoint(Box::new(|result| drop(done.send(result))));
        durable.await.expect("an answer").expect("checkpoint");
        cluster.kill(node).await;
        let disk = &cluster.nodes[node].disk;
        // The entry's payload was placed before the chunk's copy of it.
        let at = *disk.find(value(3).as_bytes()).first().expect("the payload");
        disk.flip_bit(at + 100, 1);
    }
    for node in 0..3 {
        cluster.restart(node).await;
    }
    // The leader cannot read the entries that `behind` lacks, so it fails and must be restarted.
    let purged = |cluster: &Cluster, node: usize| {
        let store = &cluster.nodes[node].running.as_ref().expect("running").store;
        store.group(GROUP).expect("group").log_state().last_purged.is_some()
    };
    let caught_up = async |cluster: &mut Cluster| loop {
        for node in [leader, follower] {
            let failure = cluster.host(node).failure();
            if tokio::time::timeout(Duration::from_millis(50), failure).await.is_ok() {
                assert!(purged(cluster, node));
                cluster.kill(node).await;
                cluster.restart(node).await;
            }
        }
        if cluster.map(behind) == expected {
            return;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), caught_up(&mut cluster)).await.expect("in time");
    assert!(purged(&cluster, leader) || purged(&cluster, follower));
    cluster.put("last", "value").await;
    wait_for("the last value", || cluster.map(behind).contains_key(&b"last"[..]).then_some(()))
        .await;
}
