//! Recovery from log entries that are corrupt on disk.

use std::time::Duration;

use bytes::Bytes;
use curve_store::LogPosition;
use curve_testbed::script::{self, until_true};
use futures::FutureExt;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, GROUP};
use super::key_value::{Map, UnreadPayloads};
use super::unauthorized::refusal;
use crate::codec::message::{self, Refusal};
use crate::core::checkpoint;
use crate::{HostError, Timing};

/// A unique value of exactly one block, so that it is stored apart from its WAL record.
pub fn value(n: usize) -> String {
    format!("{n:8}").repeat(512)
}

/// Flips a bit in every copy of `value(3)` on the node's disk.
pub fn corrupt_value_3(cluster: &Cluster, node: usize) {
    let disk = cluster.disk(node);
    let copies = disk.find(value(3).as_bytes());
    assert!(!copies.is_empty());
    copies.iter().for_each(|at| disk.flip_bit(at + 100, 1));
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
    sleep(Duration::from_millis(400)).await;
    Fixture { cluster, leader, follower, behind, expected }
}

pub fn log_end(cluster: &Cluster, node: usize) -> (Option<LogPosition>, Option<LogPosition>) {
    let store = cluster.store(node);
    let group = store.group(GROUP).expect("group");
    (group.log_state().last, group.lost_tail())
}

#[test]
fn a_replica_that_lost_entries_elects_no_leader_without_them() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
        let (full, _) = log_end(&cluster, follower);
        cluster.kill(follower).await;
        cluster.kill(leader).await;
        corrupt_value_3(&cluster, follower);

        // The lost entries may be committed, and neither of these nodes has them.
        cluster.restart(follower).await;
        cluster.restart(behind).await;
        let (last, lost_upto) = log_end(&cluster, follower);
        assert!(last < full && lost_upto == full, "{last:?}, {lost_upto:?}, {full:?}");
        // This outlasts every wait for a missing voter or a later log.
        sleep(Timing::default().election_max * 8).await;
        for node in [follower, behind] {
            assert!(!cluster.group(node).is_leader(), "node {node}");
        }

        cluster.restart(leader).await;
        cluster.agree(&[0, 1, 2], &expected).await;
        assert_eq!(log_end(&cluster, follower).1, None);
        cluster.kill(leader).await;
        cluster.put("last", "value").await;
    });
}

#[test]
fn a_replica_that_lost_entries_votes_for_a_complete_log() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
        cluster.restart(behind).await;
        cluster.agree(&[behind], &expected).await;
        cluster.kill(follower).await;
        cluster.kill(leader).await;
        corrupt_value_3(&cluster, follower);
        cluster.restart(follower).await;
        assert_eq!(cluster.leader().await, behind);
        cluster.agree(&[follower], &expected).await;
    });
}

#[test]
fn a_forced_recovery_keeps_the_entries_after_a_corrupt_payload_that_is_not_read() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, expected, .. } = fixture().await;
        cluster.kill(follower).await;
        cluster.kill(leader).await;
        corrupt_value_3(&cluster, follower);
        cluster.nodes[follower].unread_payloads = Some(UnreadPayloads::Store);
        cluster.restart(follower).await;
        let config = cluster.group(follower).core.report().newest_config.expect("a configuration");
        cluster.force_recover(follower, config).await.expect("recovered");
        cluster.put("last", "value").await;
        let map = cluster.map(follower);
        assert!(expected.keys().all(|key| map.contains_key(key)), "{:?}", map.keys());
    });
}

#[test]
fn a_leader_or_follower_is_restarted_in_its_process_to_purge_a_corrupt_record() {
    script::run(async || {
        for is_leader in [false, true] {
            let mut cluster = Cluster::start(3).await;
            cluster.form(3).await;
            cluster.put("key", "value").await;
            let mut expected = Map::from([("key".into(), "value".into())]);
            let node = usize::from(!is_leader);
            cluster.agree(&[0, 1, 2], &expected).await;
            // This empties the cache of the log.
            cluster.kill(node).await;
            cluster.restart(node).await;
            cluster.make_leader(0).await;
            cluster.put("second", "value").await;
            expected.insert("second".into(), "value".into());
            cluster.agree(&[0, 1, 2], &expected).await;
            cluster.disk(node).corrupt_text(b"keyvalue");

            let (stopped, began) = (cluster.group(node), Instant::now());
            // A forced recovery repairs the log even if it is then refused.
            let recovered = cluster.force_recover(node, u64::MAX).await;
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
            checkpoint(&core.shared.store).await.expect("checkpoint");
            cluster.check_chunks(node, &expected);
        }
    });
}

#[test]
fn a_replica_that_is_being_restarted_refuses_snapshots() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        let connection = cluster.connect_as(cluster.nodes[0].device, 0).await;
        let begin = || refusal(&connection, message::SNAPSHOT_BEGIN, GROUP, Bytes::new());
        assert_eq!(begin().await, Refusal::Snapshot);
        let core = cluster.group(0).core;
        until_true("the end of the transfer", || core.snapshots.close_if_idle()).await;
        assert_eq!(begin().await, Refusal::Stopped);
    });
}

#[test]
fn a_corrupt_applied_entry_only_purges_the_log() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, behind, expected } = fixture().await;
        for node in [leader, follower] {
            checkpoint(cluster.store(node)).await.expect("checkpoint");
            cluster.kill(node).await;
            let disk = cluster.disk(node);
            // The entry's payload was placed before the chunk's copy of it.
            let at = *disk.find(value(3).as_bytes()).first().expect("the payload");
            disk.flip_bit(at + 100, 1);
        }
        for node in 0..3 {
            cluster.restart(node).await;
        }
        // The leader cannot read the entries that `behind` lacks, so it fails and must be restarted.
        let purged = |cluster: &Cluster, node: usize| {
            let store = cluster.store(node);
            store.group(GROUP).expect("group").log_state().last_purged.is_some()
        };
        let has_failed =
            |cluster: &Cluster, node: usize| cluster.host(node).failure().now_or_never().is_some();
        while cluster.map(behind) != expected {
            let failed = || [leader, follower].into_iter().find(|node| has_failed(&cluster, *node));
            until_true("progress", || failed().is_some() || cluster.map(behind) == expected).await;
            if let Some(node) = failed() {
                assert!(purged(&cluster, node));
                cluster.kill(node).await;
                cluster.restart(node).await;
            }
        }
        assert!(purged(&cluster, leader) || purged(&cluster, follower));
        cluster.put("last", "value").await;
        until_true("the last value", || cluster.map(behind).contains_key(&b"last"[..])).await;
    });
}
