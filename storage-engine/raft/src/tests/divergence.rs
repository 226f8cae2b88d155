//! A replica returns after the two others have lost writes that it has.

use std::sync::Arc;
use std::time::Duration;

use curve_store::{Group, Store, StoreOptions};
use curve_testbed::script::{self, until_true};
use curve_types::DeviceId;
use futures::FutureExt;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::pairs;
use super::reverted::send_forgotten_entry;
use crate::ProposeError;
use crate::codec::message::Refusal;
use crate::core::checkpoint;
use crate::peers::Lane;
use crate::revert::messages::Excerpt;
use crate::revert::{HistoryCheck, ReplyWait};
use crate::types::history::History;
use crate::types::{LogId, NodeId, Vote};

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
    checkpoint(cluster.store(number)).await.expect("checkpoint");
}

/// Returns a cluster whose two running replicas have gone on without the writes of the third, which
/// is down and comes first.
async fn lose_writes(evidence: Evidence) -> (Cluster, [usize; 3]) {
    let (mut cluster, [leader, current, other]) = Cluster::with_pairs().await;
    // The leader's first probe of the returning replica then ends before the lost writes.
    let group = cluster.group(leader);
    let fillers = (0..FILLERS).map(|_| group.propose("key 0".into(), "value 0".into()));
    try_join_all(fillers).await.expect("written");
    drop(group);
    cluster.put_pairs(0..5).await;
    cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
    write_checkpoint(&cluster, leader).await;
    write_checkpoint(&cluster, other).await;
    let copies = [leader, other].map(|n| (n, cluster.copy_disk(n)));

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
    for (number, copy) in copies {
        cluster.replace_disk(number, copy);
        cluster.restart(number).await;
    }
    cluster.put("key 5", "another value").await;
    (cluster, [current, leader, other])
}

/// The group as the node would find it after a power loss.
fn on_disk(cluster: &Cluster, number: usize) -> Group {
    let disk = Arc::new(cluster.copy_disk(number));
    let (store, _) = Store::open(disk, StoreOptions::default()).expect("open");
    store.group(GROUP).expect("the group")
}

async fn wait_for_commit_record(cluster: &Cluster, number: usize) {
    let last = cluster.group(number).core.group.log_state().last;
    let is_recorded = || on_disk(cluster, number).committed() == last;
    until_true("the commit record", is_recorded).await;
}

async fn hold_elections(cluster: &Cluster, voters: [usize; 2], count: usize) {
    for number in voters.into_iter().cycle().take(count + 1) {
        cluster.make_leader(number).await;
    }
}

/// Purges all entries, so that any other replica needs a snapshot.
async fn purge_logs(cluster: &Cluster, numbers: &[usize]) {
    let last = cluster.group(cluster.leader().await).core.group.log_state().last;
    for number in numbers {
        let core = cluster.group(*number).core;
        let is_applied = || core.replica.applied().filter(|applied| Some(*applied) >= last);
        let applied = until_some("the writes", is_applied).await;
        assert!(core.request_purge(applied.index).await);
        until_some("the purge", || core.group.log_state().last_purged).await;
        write_checkpoint(cluster, *number).await;
    }
}

/// The replica must fail at every start, and keep its committed entries.
async fn expect_failure(cluster: &mut Cluster, number: usize) {
    let before = on_disk(cluster, number);
    let committed = before.committed().or(before.log_state().last).expect("a log");
    for _ in 0..2 {
        cluster.restart(number).await;
        let why = cluster.failure(number).await;
        assert!(why.contains("the leader has another history"), "{why}");
        assert!(cluster.map(number).values().all(|value| value != "another value"));
        let after = cluster.group(number).core.group.clone();
        if before.log_state().last_purged == Some(committed) {
            assert_eq!(after.log_state().last_purged, Some(committed));
        } else {
            assert!(after.holds(committed));
        }
        cluster.kill(number).await;
    }
}

#[test]
fn a_replica_fails_rather_than_follow_a_leader_that_lacks_its_committed_entries() {
    script::run(async || {
        for evidence in [Evidence::Checkpoint, Evidence::Append, Evidence::Idle] {
            let (mut cluster, [current, ..]) = lose_writes(evidence).await;
            expect_failure(&mut cluster, current).await;
            if evidence == Evidence::Checkpoint {
                assert_eq!(cluster.map(current), pairs(0..30));
            }
        }
    });
}

#[test]
fn a_replica_refuses_a_snapshot_that_lacks_its_committed_entries() {
    script::run(async || {
        let (mut cluster, [current, one, other]) = lose_writes(Evidence::Append).await;
        // The snapshot's own position is then later in both term and index, which proves nothing.
        cluster.put_pairs(6..60).await;
        // The term that follows the lost writes is then long past.
        hold_elections(&cluster, [one, other], 40).await;
        purge_logs(&cluster, &[one, other]).await;
        for number in [one, other] {
            cluster.kill(number).await;
            cluster.restart(number).await;
        }
        cluster.put_pairs(60..61).await;
        expect_failure(&mut cluster, current).await;

        // A replica that cannot ask for the leader's history finds it in the snapshot.
        cluster.block_dials(current, &[one, other]);
        expect_failure(&mut cluster, current).await;
    });
}

/// Like `lose_writes`, but the reverted leader wins the term of the lost writes for a second time.
/// Its log then has all the entry ids of the returning replica, whose last write is "value 7".
async fn reuse_a_term(last_value: &str) -> (Cluster, [usize; 3]) {
    let (mut cluster, [first, leader, current]) = Cluster::with_pairs().await;
    write_checkpoint(&cluster, first).await;
    write_checkpoint(&cluster, leader).await;
    let copies = [first, leader].map(|n| (n, cluster.copy_disk(n)));

    cluster.make_leader(leader).await;
    cluster.put_pairs(5..8).await;
    cluster.agree(&[0, 1, 2], &pairs(0..8)).await;
    let lost = cluster.group(current).core.log_end().expect("a log");
    for number in [current, first, leader] {
        cluster.kill(number).await;
    }
    // Only `leader` may campaign.
    cluster.block_dials(first, &[leader]);
    for (number, copy) in copies {
        cluster.replace_disk(number, copy);
        cluster.restart(number).await;
    }
    let core = cluster.group(leader).core;
    until_some("the election", || core.followed().filter(|id| id.node_id == core.node())).await;
    cluster.block_dials(first, &[]);
    cluster.put("key 5", "another value").await;
    cluster.put("key 6", "another value").await;
    // With a nonce, even logs that end with the same write differ.
    cluster.put("key 7", last_value).await;
    assert_eq!(core.log_end(), Some(lost));
    cluster.put_pairs(8..10).await;
    (cluster, [current, leader, first])
}

#[test]
fn a_replica_fails_if_its_leader_has_won_a_term_twice() {
    script::run(async || {
        for is_purged in [false, true] {
            let (mut cluster, [current, one, other]) = reuse_a_term("value 7").await;
            if is_purged {
                purge_logs(&cluster, &[one, other]).await;
            }
            expect_failure(&mut cluster, current).await;
        }
    });
}

#[test]
fn a_replica_that_could_not_dial_its_leader_compares_the_histories_later() {
    script::run(async || {
        for is_purged in [false, true] {
            let (mut cluster, [current, one, other]) = reuse_a_term("value 7").await;
            // The latest era and the last entry are the same on all replicas once it has caught up.
            hold_elections(&cluster, [one, other], 2).await;
            cluster.put_pairs(10..11).await;
            cluster.block_dials(current, &[one, other]);
            cluster.restart(current).await;
            cluster.agree(&[current], &pairs(0..11)).await;
            if is_purged {
                purge_logs(&cluster, &[current]).await;
            }

            cluster.block_dials(current, &[]);
            let why = cluster.failure(current).await;
            assert!(why.contains("the leader has another history"), "{why}");
            cluster.kill(current).await;
            expect_failure(&mut cluster, current).await;
        }
    });
}

/// The returning replica can be elected before any leader has sent it an append.
#[test]
fn a_follower_checks_a_leader_that_has_returned() {
    script::run(async || {
        // It has not applied the entry with the nonce yet, so only the last write shows the difference.
        let (mut cluster, [current, _, follower]) = reuse_a_term("another value").await;
        let (core, device) = (cluster.group(follower).core, cluster.nodes[current].device);
        let guard = cluster.host(follower).revert_guard(GROUP).expect("group");
        let vote = core.vote();
        let later = Vote::new_committed(vote.leader_id.term + 1, NodeId(device));
        let follow = script::on(cluster.nodes[follower].name, async move {
            let (mut check, mut wait) = (HistoryCheck::default(), ReplyWait::default());
            assert_eq!(check.admit(&guard, vote, &mut wait).await, Ok(()));
            while core.shared.peers.reach(device, Lane::Control).await.is_none() {
                sleep(Duration::from_millis(10)).await;
                assert_eq!(check.admit(&guard, vote, &mut wait).await, Ok(()));
            }
            check.admit(&guard, later, &mut wait).await
        });
        let restart = async {
            sleep(Duration::from_millis(100)).await;
            cluster.restart(current).await;
        };
        assert_eq!(tokio::join!(follow, restart).0, Err(Refusal::Stopped));
    });
}

/// A frozen leader's heartbeats may still be queued when its successor's appends arrive.
#[test]
fn a_deposed_leader_is_not_waited_for() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put_pairs(0..1).await;
        let core = cluster.group(0).core;
        let guard = cluster.host(0).revert_guard(GROUP).expect("group");
        let deposed =
            Vote::new_committed(core.vote().leader_id.term - 1, NodeId(DeviceId::random()));
        let later = Vote::new_committed(core.vote().leader_id.term + 1, deposed.leader_id.node_id);
        let admitted = cluster.on(0, async move |_| {
            let (mut check, mut wait) = (HistoryCheck::default(), ReplyWait::default());
            [
                check.admit(&guard, deposed, &mut wait).await,
                check.admit(&guard, later, &mut wait).await,
            ]
        });
        assert_eq!(admitted.await, [Ok(()), Err(Refusal::Busy)]);
    });
}

#[test]
fn each_wait_for_a_leaders_reply_has_its_full_length() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.create_group(GROUP, 0).await;
        let guard = cluster.host(0).revert_guard(GROUP).expect("group");
        let (mut wait, leader) = (ReplyWait::default(), DeviceId::random());
        for pause in [Duration::ZERO, guard.deferral_max()] {
            sleep(pause).await;
            let began = Instant::now();
            until_some("the end of the wait", || wait.on_silence(&guard, leader).ok()).await;
            assert!(began.elapsed() >= guard.deferral_max());
            // A flapping leader is not waited for again and again.
            assert_eq!(wait.on_silence(&guard, leader), Ok(()));
        }
    });
}

/// The replica has purged the first entry of that term, so only its history has the nonce.
#[test]
fn a_nonce_outlasts_its_entry() {
    script::run(async || {
        let (cluster, [_, leader, _]) = reuse_a_term("value 7").await;
        purge_logs(&cluster, &[leader]).await;
        let core = cluster.group(leader).core;
        let guard = cluster.host(leader).revert_guard(GROUP).expect("group");
        let (end, history) = core.replica.history();
        let mut eras = history.eras().to_vec();
        assert!(guard.compare_excerpt(Excerpt { history, end, checksum: None }).await.is_none());
        let nonce = eras.last_mut().and_then(|era| era.nonce.as_mut()).expect("a nonce");
        nonce.0 ^= 1;
        let history = History::new(eras).expect("ordered");
        assert!(guard.compare_excerpt(Excerpt { history, end, checksum: None }).await.is_some());
    });
}

/// The entries of older versions have no nonces.
#[test]
fn other_content_under_the_same_entry_id_is_another_history() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put_pairs(0..1).await;
        let guard = cluster.host(0).revert_guard(GROUP).expect("group");
        let (end, history) = cluster.group(0).core.replica.history();
        let checksum = end.map(|end| (end, 0));
        assert!(guard.compare_excerpt(Excerpt { history, end, checksum }).await.is_some());
    });
}

/// A leader that is reverted with its memory continues its term, once it has reconnected to the
/// lagging replica.
#[test]
fn a_replica_fails_if_its_leader_has_reused_entry_ids_within_a_term() {
    script::run(async || {
        let (mut cluster, [leader, lagging, current]) = Cluster::with_pairs().await;
        let core = cluster.group(leader).core;
        let vote = core.vote();
        cluster.kill(lagging).await;
        send_forgotten_entry(&cluster, vote, current).await;
        cluster.kill(current).await;
        // Its clients reconnect too. No nonce would precede this write.
        cluster.host(leader).on_connection();
        let refused = cluster.group(leader).propose("key 5".into(), "fork".into()).await;
        assert!(matches!(refused, Err(ProposeError::Busy { .. })), "{refused:?}");

        // No election may end the term.
        cluster.block_dials(lagging, &[leader]);
        cluster.restart(lagging).await;
        cluster.put("key 5", "another value").await;
        cluster.put_pairs(6..10).await;
        assert_eq!(core.vote(), vote);
        purge_logs(&cluster, &[leader]).await;
        expect_failure(&mut cluster, current).await;
    });
}

async fn is_expendable(cluster: &Cluster, number: usize, leader: DeviceId) -> bool {
    cluster.on(number, async move |host| host.is_expendable(GROUP, leader).await).await
}

#[test]
fn a_replaced_replica_is_not_expendable_if_it_has_the_lost_writes() {
    script::run(async || {
        let (mut cluster, [current, one, other]) = lose_writes(Evidence::Append).await;
        let (leader, follower) =
            if cluster.leader().await == one { (one, other) } else { (other, one) };
        let group = cluster.group(leader);
        let config = group.core.report().config_index.expect("a configuration");
        let voters = cluster.devices(&[one, other]);
        group
            .change_membership(config, voters, cluster.devices(&[]))
            .await
            .expect("remove a voter");
        let device = cluster.nodes[leader].device;
        assert!(is_expendable(&cluster, follower, device).await);

        cluster.block_dials(current, &[leader, follower]);
        cluster.restart(current).await;
        assert!(!is_expendable(&cluster, current, device).await, "it has not asked");
        assert_eq!(cluster.host(current).failure().now_or_never(), None);
        cluster.kill(current).await;

        cluster.block_dials(current, &[]);
        cluster.restart(current).await;
        assert!(!is_expendable(&cluster, current, device).await);
        let (_, why) = cluster.host(current).failure().now_or_never().expect("it has failed");
        assert!(why.contains("the leader has another history"), "{why}");

        // The administrator accepts the loss.
        cluster.kill(follower).await;
        let config = group.core.report().newest_config.expect("a configuration");
        cluster.force_recover(leader, config).await.expect("recover");
        cluster.put_pairs(6..7).await;
        assert!(is_expendable(&cluster, current, device).await);
    });
}

#[test]
fn an_uncommitted_entry_that_was_replaced_is_not_another_history() {
    script::run(async || {
        let (mut cluster, [leader, returning, other]) = Cluster::with_pairs().await;
        let vote = cluster.group(leader).core.vote();
        cluster.kill(other).await;
        send_forgotten_entry(&cluster, vote, returning).await;
        cluster.kill(returning).await;
        cluster.kill(leader).await;
        cluster.restart(leader).await;
        cluster.restart(other).await;
        cluster.put_pairs(6..10).await;
        hold_elections(&cluster, [leader, other], 3).await;

        cluster.restart(returning).await;
        let device = cluster.nodes[cluster.leader().await].device;
        assert!(is_expendable(&cluster, returning, device).await);
        let expected = pairs(0..5).into_iter().chain(pairs(6..10)).collect();
        cluster.agree(&[0, 1, 2], &expected).await;
        assert_eq!(cluster.host(returning).failure().now_or_never(), None);
    });
}

/// A lagging leader can have entries of an earlier term in place of the lost ones. Raft would
/// truncate this replica's log there.
#[test]
fn an_earlier_term_in_place_of_a_committed_entry_is_another_history() {
    script::run(async || {
        let (cluster, [_, follower, _]) = Cluster::with_pairs().await;
        let core = cluster.group(follower).core;
        let guard = cluster.host(follower).revert_guard(GROUP).expect("group");
        let last = core.log_end().expect("a log");
        let mut entry = LogId { index: last.index - 2, ..last };
        assert!(guard.check_history(&core.vote(), [entry].into_iter()).is_ok());
        entry.leader_id.term -= 1;
        assert!(guard.check_history(&core.vote(), [entry].into_iter()).is_err());
    });
}
