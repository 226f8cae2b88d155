//! Followers that have the whole log, but apply it slowly.

use std::sync::atomic::Ordering;

use futures::future::join_all;

use super::cluster::{Cluster, pairs, wait_for};
use super::failure::SLOW_ELECTIONS;
use crate::TransferError;

/// A slow node needs 20 s for this many entries.
const BACKLOG: usize = 1000;

/// Starts three nodes, and returns their numbers: the leader, then the followers by device id.
async fn start() -> (Cluster, [usize; 3]) {
    let cluster = Cluster::with(3, SLOW_ELECTIONS, 64 << 20).await;
    cluster.form(3).await;
    cluster.elect_first_leader().await;
    let mut numbers = [0, 1, 2];
    numbers.sort_by_key(|n| (*n != cluster.first_leader(), cluster.nodes[*n].device));
    (cluster, numbers)
}

fn set_slow(cluster: &Cluster, number: usize, is_slow: bool) {
    cluster.nodes[number].is_slow.store(is_slow, Ordering::Relaxed);
}

/// Writes `pairs(0..BACKLOG)`, and waits until the log of every node has them.
async fn write_backlog(cluster: &Cluster, leader: usize) {
    join_all((0..BACKLOG).map(|n| cluster.put_pairs(n..n + 1))).await;
    let last = |number| cluster.group(number).core.report().last;
    wait_for("equal logs", || (0..3).all(|n| last(n) == last(leader)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leadership_does_not_move_to_a_voter_with_a_backlog() {
    let (cluster, [leader, slow, _]) = start().await;
    set_slow(&cluster, slow, true);
    write_backlog(&cluster, leader).await;
    let (group, to) = (cluster.group(leader), cluster.nodes[slow].device);
    assert_eq!(group.transfer_leader(to).await, Err(TransferError::NotApplied(to)));
    group.propose("key 0".into(), "value 0".into()).await.expect("the leader takes writes");
    let is_caught_up = || group.core.report().caught_up.contains(&to);
    assert!(!is_caught_up(), "the MDS would order the same transfer again");

    set_slow(&cluster, slow, false);
    cluster.agree(&[slow], &pairs(0..BACKLOG)).await;
    wait_for("the voter to count as caught up", || is_caught_up().then_some(())).await;
    group.transfer_leader(to).await.expect("transfer");
    assert_eq!(cluster.leader().await, slow);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_shutdown_prefers_a_voter_without_a_backlog() {
    let (mut cluster, [leader, slow, fast]) = start().await;
    set_slow(&cluster, slow, true);
    write_backlog(&cluster, leader).await;
    cluster.agree(&[fast], &pairs(0..BACKLOG)).await;
    cluster.host(leader).shutdown().await;
    cluster.nodes[leader].running = None;
    assert_eq!(cluster.leader().await, fast);
    set_slow(&cluster, slow, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_shutdown_hands_over_although_every_voter_has_a_backlog() {
    let (mut cluster, [leader, first, second]) = start().await;
    set_slow(&cluster, first, true);
    set_slow(&cluster, second, true);
    write_backlog(&cluster, leader).await;
    let term = cluster.group(leader).term();
    cluster.host(leader).shutdown().await;
    cluster.nodes[leader].running = None;
    wait_for("a new term", || (cluster.group(first).term() > term).then_some(())).await;
    set_slow(&cluster, first, false);
    set_slow(&cluster, second, false);
    cluster.put("key 0", "value 0").await;
}

/// openraft queues 1,024 batches for the state machine. Beyond that, it accepts entries only as
/// fast as they are applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_follower_with_a_full_apply_queue_lags_and_then_catches_up() {
    let (cluster, [leader, slow, _]) = start().await;
    let term = cluster.group(leader).term();
    set_slow(&cluster, slow, true);
    let last = |number| cluster.group(number).core.report().last.map_or(0, |last| last.index);
    let mut written = 0;
    while last(leader) < last(slow) + 500 {
        assert!(written < 50_000, "the follower's log keeps up with any backlog");
        cluster.put_pairs(written..written + 100).await;
        written += 100;
    }
    set_slow(&cluster, slow, false);
    cluster.agree(&[0, 1, 2], &pairs(0..written)).await;
    assert_eq!(cluster.group(slow).term(), term);
}
