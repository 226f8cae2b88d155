//! Followers that have the whole log, but have not applied it.

use std::time::Duration;

use curve_testbed::script::{self, until_true};
use futures::future::join_all;

use super::cluster::Cluster;
use super::key_value::pairs;
use crate::TransferError;

/// Writes `pairs(5..10)`, and waits until the log of every node has them.
async fn write_backlog(cluster: &Cluster, leader: usize) {
    cluster.put_pairs(5..10).await;
    let last = |number| cluster.group(number).core.report().last;
    until_true("equal logs", || (0..3).all(|n| last(n) == last(leader))).await;
}

#[test]
fn leadership_does_not_move_to_a_voter_with_a_backlog() {
    script::run(async || {
        let (cluster, [leader, slow, _]) = Cluster::with_pairs().await;
        cluster.set_stalled(slow, true);
        write_backlog(&cluster, leader).await;
        let (group, to) = (cluster.group(leader), cluster.nodes[slow].device);
        assert_eq!(cluster.transfer_leader(leader, slow).await, Err(TransferError::NotApplied(to)));
        group.propose("key 0".into(), "value 0".into()).await.expect("the leader takes writes");
        let is_caught_up = || group.core.report().caught_up.contains(&to);
        assert!(!is_caught_up(), "the MDS would order the same transfer again");

        cluster.set_stalled(slow, false);
        cluster.agree(&[slow], &pairs(0..10)).await;
        until_true("the voter to count as caught up", is_caught_up).await;
        cluster.transfer_leader(leader, slow).await.expect("transfer");
        assert_eq!(cluster.leader().await, slow);
    });
}

#[test]
fn a_shutdown_prefers_a_voter_without_a_backlog() {
    script::run(async || {
        let (mut cluster, [leader, mut followers @ ..]) = Cluster::with_pairs().await;
        // The voter with the lower id is asked first.
        followers.sort_by_key(|number| cluster.nodes[*number].device);
        let [slow, fast] = followers;
        cluster.set_stalled(slow, true);
        write_backlog(&cluster, leader).await;
        cluster.agree(&[fast], &pairs(0..10)).await;
        assert_eq!(cluster.shut_down(leader).await, Some(fast));
        assert_eq!(cluster.leader().await, fast);
    });
}

#[test]
fn a_shutdown_hands_over_although_every_voter_has_a_backlog() {
    script::run(async || {
        let (mut cluster, [leader, first, second]) = Cluster::with_pairs().await;
        cluster.set_stalled(first, true);
        cluster.set_stalled(second, true);
        write_backlog(&cluster, leader).await;
        assert!(cluster.shut_down(leader).await.is_some());
        cluster.set_stalled(first, false);
        cluster.set_stalled(second, false);
        cluster.put("key 0", "value 0").await;
    });
}

/// openraft reads 1,024 entries ahead of the state machine, and queues 1,024 further batches. Beyond
/// that, it accepts entries only as fast as they are applied.
#[test]
fn a_follower_with_a_full_apply_queue_lags_and_then_catches_up() {
    script::run(async || {
        let (cluster, [leader, slow, other]) = Cluster::with_pairs().await;
        let term = cluster.group(leader).term();
        // The quorum then has the stalled follower, which gets each write as a batch of its own.
        cluster.set_disk_latency(other, Duration::from_millis(20));
        cluster.set_stalled(slow, true);
        let last = |number| cluster.group(number).core.report().last.map_or(0, |last| last.index);
        let mut written = 1024;
        join_all((5..written).map(|n| cluster.put_pairs(n..n + 1))).await;
        while last(leader) < last(slow) + 100 {
            assert!(written < 5000, "the follower's log keeps up with any backlog");
            cluster.put_pairs(written..written + 1).await;
            written += 1;
        }
        cluster.set_stalled(slow, false);
        cluster.agree(&[0, 1, 2], &pairs(0..written)).await;
        assert_eq!(cluster.group(slow).term(), term);
    });
}
