//! A replica returns after the two others have lost writes that it knows to be committed.

use std::sync::Arc;

use curve_store::{Group, Store, StoreOptions};
use curve_wire::feature_level::SUPPORTED;
use futures::future::try_join_all;
use tokio::time::timeout;

use super::cluster::{Cluster, GROUP, QUICK, TIMEOUT, pairs, wait_for};
use super::failure::SLOW_ELECTIONS;
use crate::host::checkpoint;
use crate::types::LogId;

/// More than twice the entries of one append.
const FILLERS: u64 = 700;

/// How the returning replica knows that its entries are committed.
#[derive(Clone, Copy, PartialEq)]
enum Evidence {
    Checkpoint,
    /// The record that an append has taken along.
    Append,
    /// The record of a group that was idle after its last write.
    Idle,
}

async fn write_checkpoint(cluster: &Cluster, number: usize) {
    checkpoint(&cluster.group(number).core.shared.store).await.expect("checkpoint");
}

/// Returns a cluster whose two running replicas have gone on without the writes of the third, which
/// is down and comes first.
async fn lose_writes(evidence: Evidence) -> (Cluster, [usize; 3]) {
    // No election may follow the copies, or the returning replica could have the later term.
    let mut cluster = Cluster::with(3, SLOW_ELECTIONS, 8 << 20).await;
    if evidence != Evidence::Checkpoint {
        // No host is told the level again after its restart.
        (0..3).for_each(|number| cluster.host(number).set_feature_level(SUPPORTED));
    }
    cluster.form(3).await;
    cluster.elect_first_leader().await;
    // The leader's first probe of the returning replica then ends before the lost writes.
    let group = cluster.group(cluster.leader().await);
    let fillers = (0..FILLERS).map(|_| group.propose("key 0".into(), "value 0".into()));
    try_join_all(fillers).await.expect("written");
    drop(group);
    cluster.put_pairs(0..5).await;
    cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
    let leader = cluster.leader().await;
    let [current, other] = [1, 2].map(|offset| (leader + offset) % 3);
    write_checkpoint(&cluster, leader).await;
    write_checkpoint(&cluster, other).await;
    let copies = [leader, other].map(|n| (n, cluster.nodes[n].disk.after_crash(|| false)));

    let written = if evidence == Evidence::Idle { 6 } else { 30 };
    // A lagging follower would receive all writes in one append, and none after their commit.
    for number in 5..written {
        cluster.put_pairs(number..number + 1).await;
        cluster.agree(&[current], &pairs(0..number + 1)).await;
    }
    cluster.agree(&[0, 1, 2], &pairs(0..written)).await;
    match evidence {
        Evidence::Checkpoint => write_checkpoint(&cluster, current).await,
        Evidence::Append => {}
        Evidence::Idle => wait_for_commit_record(&cluster, current).await,
    }
    // The leader stops last, so that no election begins.
    for number in [current, other, leader] {
        cluster.kill(number).await;
    }
    cluster.timing = QUICK;
    for (number, copy) in copies {
        cluster.nodes[number].disk = Arc::new(copy);
        cluster.restart(number).await;
    }
    cluster.put("key 5", "another value").await;
    (cluster, [current, leader, other])
}

/// The group as the node would find it after a power loss.
fn on_disk(cluster: &Cluster, number: usize) -> Group {
    let disk = Arc::new(cluster.nodes[number].disk.after_crash(|| false));
    let (store, _) = Store::open(disk, StoreOptions::default()).expect("open");
    store.group(GROUP).expect("the group")
}

async fn wait_for_commit_record(cluster: &Cluster, number: usize) {
    let last = cluster.group(number).core.group.log_state().last;
    let is_recorded = || (on_disk(cluster, number).committed() == last).then_some(());
    wait_for("the commit record", is_recorded).await;
}

/// The replica must fail at every start, and keep its committed entries.
async fn expect_failure(cluster: &mut Cluster, number: usize) {
    let before = on_disk(cluster, number);
    let committed = before.committed().or(before.log_state().last).expect("a log");
    for _ in 0..2 {
        cluster.restart(number).await;
        let (_, why) = timeout(TIMEOUT, cluster.host(number).failure()).await.expect("it fails");
        assert!(why.contains("the leader has another history"), "{why}");
        assert!(cluster.map(number).values().all(|value| value != "another value"));
        assert!(cluster.group(number).core.group.holds(committed));
        cluster.kill(number).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_fails_rather_than_follow_a_leader_that_lacks_its_committed_entries() {
    let run = async |evidence| {
        let (mut cluster, [current, ..]) = lose_writes(evidence).await;
        expect_failure(&mut cluster, current).await;
        if evidence == Evidence::Checkpoint {
            assert_eq!(cluster.map(current), pairs(0..30));
        }
    };
    tokio::join!(run(Evidence::Checkpoint), run(Evidence::Append), run(Evidence::Idle));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_refuses_a_snapshot_that_lacks_its_committed_entries() {
    let (mut cluster, [current, one, other]) = lose_writes(Evidence::Append).await;
    // The snapshot's own position is then later in both term and index, which proves nothing.
    cluster.put_pairs(6..60).await;
    for number in [one, other] {
        let core = cluster.group(number).core;
        let is_applied = || core.replica.applied().filter(|applied| applied.index >= FILLERS + 60);
        let applied = wait_for("the writes", is_applied).await;
        assert!(core.request_purge(applied.index).await);
        wait_for("the purge", || core.group.log_state().last_purged).await;
        write_checkpoint(&cluster, number).await;
    }
    for number in [one, other] {
        cluster.kill(number).await;
        cluster.restart(number).await;
    }
    cluster.put_pairs(60..61).await;
    expect_failure(&mut cluster, current).await;
}

/// A lagging leader can have entries of an earlier term in place of the lost ones. Raft would
/// truncate this replica's log there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_term_in_place_of_a_committed_entry_is_another_history() {
    let cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put_pairs(0..5).await;
    cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
    let core = cluster.group((cluster.leader().await + 1) % 3).core;
    let last = core.log_end().expect("a log");
    let mut entry = LogId { index: last.index - 2, ..last };
    assert!(core.check_history(&core.vote(), [entry].into_iter()).is_ok());
    entry.leader_id.term -= 1;
    assert!(core.check_history(&core.vote(), [entry].into_iter()).is_err());
}
