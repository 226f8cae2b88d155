//! Leader failure, leadership transfer and voting rules.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use curve_types::CopysetId;
use tokio::time::Instant;

use super::cluster::{Cluster, GROUP, Map, POISON, QUICK, SLOW, TIMEOUT, pairs, wait_for};
use crate::codec::message::{self, decode_vote_reply, encode_vote, read_reply};
use crate::types::{NodeId, Vote, VoteRequest};
use crate::{Timing, TransferError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_with_the_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    let mut expected = Map::new();
    for round in 0..3 {
        for n in round * 10..round * 10 + 10 {
            cluster.put(&format!("key {n}"), &format!("value {n}")).await;
        }
        expected.extend(pairs(round * 10..round * 10 + 10));
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        let next = cluster.leader().await;
        assert_ne!(leader, next);
        cluster.group(next).read_barrier().await.expect("read");
        assert_eq!(cluster.map(next), expected);
        cluster.restart(leader).await;
    }
    cluster.agree(&[0, 1, 2], &expected).await;
}

/// No write follows the revert, so only heartbeats can show the leader what is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_disk_was_reverted_gets_the_later_entries_again() {
    for (was_leader, is_purged) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put_pairs(0..5).await;
        cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
        let reverted = (cluster.leader().await + usize::from(!was_leader)) % 3;
        let copy = cluster.nodes[reverted].disk.after_crash(|| false);
        cluster.put_pairs(5..10).await;
        cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
        cluster.kill(reverted).await;
        cluster.leader().await;
        for other in (0..3).filter(|number| is_purged && *number != reverted) {
            let core = cluster.group(other).core;
            assert!(core.request_purge(core.replica.applied().expect("applied").index).await);
            wait_for("the purge", || core.group.log_state().last_purged).await;
        }
        cluster.nodes[reverted].disk = Arc::new(copy);
        cluster.restart(reverted).await;
        cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
        cluster.check_chunks(reverted, &pairs(0..10));
    }
}

/// The election timeout is at least 31 s, so any faster election was triggered another way.
pub const SLOW_ELECTIONS: Timing = Timing {
    election_min: Duration::from_secs(31),
    election_max: Duration::from_secs(60),
    ..QUICK
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_connection_replaces_the_leader_at_once() {
    let mut cluster = Cluster::with(3, SLOW_ELECTIONS, 8 << 20).await;
    cluster.form(3).await;
    cluster.elect_first_leader().await;
    let first = cluster.first_leader();
    cluster.put("key 0", "value 0").await;
    cluster.agree(&[0, 1, 2], &pairs(0..1)).await;
    // Followers must have a connection whose loss they can notice.
    for n in (0..3).filter(|n| *n != first) {
        let core = cluster.group(n).core;
        let link = core.shared.peers.link(cluster.nodes[first].device, crate::peers::Lane::Control);
        assert!(link.connection(Duration::from_secs(5)).await.is_some());
    }
    let killed = Instant::now();
    cluster.kill(first).await;
    cluster.leader().await;
    let took = killed.elapsed();
    assert!(took < Duration::from_secs(10), "took {took:?}");
    println!("new leader after {took:?}");
    cluster.put("key 1", "value 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_on_request_and_before_a_shutdown() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put("key 0", "value 0").await;
    let leader = cluster.leader().await;
    let successor = (leader + 1) % 3;
    let to = cluster.nodes[successor].device;
    let group = cluster.group(leader);
    wait_for("the heir to catch up", || group.core.report().caught_up.contains(&to).then_some(()))
        .await;
    group.transfer_leader(to).await.expect("transfer");
    wait_for("the heir to lead", || cluster.group(successor).is_leader().then_some(())).await;
    cluster.put("key 1", "value 1").await;

    let next = cluster.leader().await;
    let stopped = cluster.group(next);
    cluster.host(next).shutdown().await;
    cluster.nodes[next].running = None;
    // The third replica may not have heard of the successor yet, but the stopped one waits for it.
    let last_known = stopped.core.report().leader.expect("a successor");
    assert_ne!(last_known, cluster.nodes[next].device);
    cluster.put("key 2", "value 2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_voter_leads_when_the_transfer_target_dies() {
    let (mut cluster, [leader, successor, _]) = start_without_elections().await;
    cluster.kill(successor).await;
    let began = Instant::now();
    let to = cluster.nodes[successor].device;
    cluster.group(leader).hand_over(to).await.expect("another takes over");
    assert!(began.elapsed() < Duration::from_secs(10), "took {:?}", began.elapsed());
    cluster.put("key 1", "value 1").await;
}

/// Returns the leader first.
async fn start_without_elections() -> (Cluster, [usize; 3]) {
    let cluster = Cluster::with(3, SLOW_ELECTIONS, 8 << 20).await;
    cluster.form(3).await;
    cluster.elect_first_leader().await;
    cluster.put("key 0", "value 0").await;
    cluster.agree(&[0, 1, 2], &pairs(0..1)).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let is_caught_up = || (group.core.report().caught_up.len() == 3).then_some(());
    wait_for("the followers to catch up", is_caught_up).await;
    (cluster, [0, 1, 2].map(|offset| (leader + offset) % 3))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_shutting_down_takes_no_leadership() {
    let (cluster, [leader, closing, other]) = start_without_elections().await;
    cluster.group(closing).core.shared.closing.store(true, Ordering::Release);
    let (group, to) = (cluster.group(leader), cluster.nodes[closing].device);
    assert_eq!(group.transfer_leader(to).await, Err(TransferError::NotApplied(to)));
    // The shutdown may also begin after its reply.
    group.hand_over(to).await.expect("another takes over");
    assert_eq!(cluster.leader().await, other);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_ends_when_all_hosts_are_shutting_down() {
    let (cluster, all @ [leader, successor, _]) = start_without_elections().await;
    for number in all {
        cluster.group(number).core.shared.closing.store(true, Ordering::Release);
    }
    let to = cluster.nodes[successor].device;
    assert_eq!(cluster.group(leader).hand_over(to).await, Err(TransferError::Stopped));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_hands_over_a_leadership_that_is_just_being_won() {
    let (cluster, [leader, successor, _]) = start_without_elections().await;
    let (group, to) = (cluster.group(successor), cluster.nodes[successor].device);
    let term = group.term();
    let shutdown = async {
        group.core.await_metrics(|m| m.current_term > term).await.expect("Raft runs");
        cluster.host(successor).shutdown().await;
    };
    let previous = cluster.group(leader);
    let _ = tokio::join!(previous.hand_over(to), shutdown);
    assert!(group.core.report().leader.is_some_and(|leader| leader != to));
}

async fn ask_for_vote(cluster: &Cluster, voter: usize, group: CopysetId) -> bool {
    let candidate = cluster.nodes[0].device;
    let connection = cluster.connect_as(candidate, voter).await;
    let request = VoteRequest::new(Vote::new(99, NodeId(candidate)), None);
    let mut granted = false;
    for kind in [message::PRE_VOTE, message::VOTE] {
        let body = encode_vote(&message::Candidacy::of(&request));
        let reply = connection.call(kind, group.0, body, Bytes::new()).await.expect("answer");
        let reader = read_reply(reply.body).expect("reply").expect("accepted");
        granted |= decode_vote_reply(reader).expect("vote").vote_granted;
    }
    granted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_ends_only_the_lease_of_the_preceding_term() {
    let cluster = Cluster::with(3, Timing::default(), 32 << 20).await;
    cluster.form(3).await;
    cluster.put_pairs(0..1).await;
    cluster.agree(&[0, 1, 2], &pairs(0..1)).await;
    let leader = cluster.leader().await;
    let (candidate, voter) = (cluster.nodes[(leader + 1) % 3].device, (leader + 2) % 3);
    let connection = cluster.connect_as(candidate, voter).await;
    let (term, last) = (cluster.group(voter).term(), cluster.group(voter).core.log_end());
    for (term, is_granted) in [(term + 2, false), (term + 1, true)] {
        let vote = Vote::new(term, NodeId(candidate));
        let body = encode_vote(&message::Candidacy { vote, last, is_transfer: true });
        let reply = connection.call(message::VOTE, GROUP.0, body, Bytes::new()).await;
        let reader = read_reply(reply.expect("answer").body).expect("reply").expect("accepted");
        assert_eq!(decode_vote_reply(reader).expect("vote").vote_granted, is_granted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blank_replica_does_not_vote() {
    let cluster = Cluster::start(2).await;
    cluster.host(1).create_group(GROUP).await.expect("create");
    // Wait out the vote delay after startup.
    tokio::time::sleep(QUICK.vote_delay * 2).await;
    assert!(!ask_for_vote(&cluster, 1, GROUP).await);
    assert_eq!(cluster.group(1).term(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blank_replica_votes_when_it_is_known_to_be_new() {
    let mut cluster = Cluster::start(3).await;
    let voters = cluster.devices(&[0, 1, 2]);
    for number in [0, 1] {
        cluster.host(number).initialize(GROUP, voters.clone()).await.expect("initialize");
    }
    cluster.put("key 1", "value 1").await;
    cluster.kill(0).await;
    cluster.kill(1).await;
    let new = cluster.host(2).create_group(GROUP).await.expect("create");
    cluster.restart(0).await;
    tokio::time::sleep(QUICK.election_max * 2).await;
    assert!(!cluster.group(0).is_leader(), "elected by a replica that may have forgotten all");
    new.allow_blank_vote();
    cluster.put("key 2", "value 2").await;
    cluster.agree(&[0, 2], &pairs(1..3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_just_started_does_not_vote() {
    let slow = Timing {
        lease: Duration::from_secs(20),
        vote_delay: Duration::from_secs(21),
        election_min: Duration::from_secs(31),
        election_max: Duration::from_secs(60),
        ..QUICK
    };
    let cluster = Cluster::with(2, slow, 8 << 20).await;
    let voters = cluster.devices(&[0, 1]);
    cluster.host(1).initialize(GROUP, voters).await.expect("initialize");
    assert!(!ask_for_vote(&cluster, 1, GROUP).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_replica_is_reported_and_a_dropped_one_is_not() {
    let cluster = Cluster::start(1).await;
    let dropped = CopysetId(GROUP.0 + 1);
    cluster.form_group(dropped, 1).await;
    cluster.form(1).await;
    cluster.leader_of(dropped).await;
    cluster.leader().await;
    cluster.host(0).drop_group(dropped).await.expect("drop");
    let group = cluster.group(0);
    let poisoned = group.propose("key".into(), POISON.into());
    let told = tokio::time::timeout(TIMEOUT, cluster.host(0).failure());
    let (answer, told) = tokio::join!(poisoned, told);
    answer.expect_err("it cannot be applied");
    let (id, why) = told.expect("told in time");
    assert_eq!(id, GROUP);
    assert!(why.contains("the value is poisoned"), "{why}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_a_quorum_does_not_block_other_groups() {
    let mut cluster = Cluster::with(3, QUICK, 256 << 20).await;
    cluster.form(3).await;
    cluster.put("key", "value").await;
    let leader = cluster.leader().await;
    let alone = CopysetId(GROUP.0 + 1);
    let voters = cluster.devices(&[leader]);
    let alone = cluster.host(leader).initialize(alone, voters).await.expect("a group of one");
    wait_for("it to lead", || alone.is_leader().then_some(())).await;
    let stuck = cluster.group(leader);
    for other in (0..3).filter(|other| *other != leader) {
        cluster.kill(other).await;
    }
    let large = Bytes::from(vec![1; 1 << 20]);
    let stuck = (0..64).map(|_| stuck.propose("large".into(), large.clone()));
    let stuck = futures::future::join_all(stuck);
    let healthy = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        tokio::time::timeout(Duration::from_secs(2), alone.propose("key".into(), "value".into()))
            .await
    };
    let written = tokio::select! {
        written = healthy => written,
        _ = stuck => panic!("there is no quorum"),
    };
    written.expect("in time").expect("committed");
}

/// A server with two cores has one worker, which also answers the heartbeats of all its groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backlog_of_slow_commands_does_not_block_other_tasks() {
    const COMMANDS: usize = 50;
    let cluster = Cluster::start(1).await;
    cluster.form(1).await;
    cluster.leader().await;
    let group = cluster.group(0);
    let map = cluster.nodes[0].maps.lock()[&GROUP].clone();
    let observer = tokio::spawn(async move {
        let (mut seen, mut longest_run) = (0, 0);
        while seen < COMMANDS {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let now = map.lock().len();
            longest_run = longest_run.max(now - seen);
            seen = now;
        }
        longest_run
    });
    let proposals = (0..COMMANDS).map(|n| group.propose(format!("key {n}").into(), SLOW.into()));
    futures::future::try_join_all(proposals).await.expect("committed");
    let longest_run = observer.await.expect("no panic");
    assert!(longest_run <= 3, "{longest_run} commands were applied while no other task ran");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_does_not_name_a_leader_that_it_no_longer_hears() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put("key 0", "value 0").await;
    let leader = cluster.leader().await;
    let follower = cluster.group((leader + 1) % 3);
    wait_for("a known leader", || follower.leader()).await;
    // Without a quorum, no election replaces the leader.
    cluster.kill((leader + 2) % 3).await;
    cluster.kill(leader).await;
    wait_for("no known leader", || follower.leader().is_none().then_some(())).await;
    let refused = follower.read_barrier().await;
    assert!(matches!(refused, Err(crate::ReadError::NotLeader { leader: None })), "{refused:?}");
}
