//! Leader failure, leadership transfer and voting rules.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use curve_testbed::script::{self, until_true};
use curve_types::CopysetId;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::{Map, POISON, SLOW, pairs};
use crate::codec::message::{self, Candidacy, decode_vote_reply, encode_vote, read_reply};
use crate::types::{NodeId, Vote};
use crate::{Timing, TransferError};

/// A transfer takes a few round trips and syncs. An election would take at least the vote delay.
const TRANSFER_MAX: Duration = Duration::from_millis(100);

#[test]
fn nothing_acknowledged_is_lost_with_the_leader() {
    script::run(async || {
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
    });
}

/// No write follows the revert, so only heartbeats can show the leader what is missing.
#[test]
fn a_replica_whose_disk_was_reverted_gets_the_later_entries_again() {
    script::run(async || {
        for (was_leader, is_purged) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut cluster = Cluster::start(3).await;
            cluster.form(3).await;
            cluster.put_pairs(0..5).await;
            cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
            let reverted = (cluster.leader().await + usize::from(!was_leader)) % 3;
            let copy = cluster.copy_disk(reverted);
            cluster.put_pairs(5..10).await;
            cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
            cluster.kill(reverted).await;
            cluster.leader().await;
            for other in (0..3).filter(|number| is_purged && *number != reverted) {
                let core = cluster.group(other).core;
                assert!(core.request_purge(core.replica.applied().expect("applied").index).await);
                until_some("the purge", || core.group.log_state().last_purged).await;
            }
            cluster.replace_disk(reverted, copy);
            cluster.restart(reverted).await;
            cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
            cluster.check_chunks(reverted, &pairs(0..10));
        }
    });
}

#[test]
fn a_closed_connection_replaces_the_leader_at_once() {
    script::run(async || {
        let (mut cluster, [leader, follower, _]) = Cluster::with_pairs().await;
        cluster.put_pairs(5..6).await;
        let killed = Instant::now();
        cluster.kill(leader).await;
        let mut leadership = cluster.group(follower).watch();
        let dead = Some(cluster.nodes[leader].device);
        leadership
            .wait_for(|now| now.leader.is_some() && now.leader != dead)
            .await
            .expect("running");
        // The vote delay and 50 ms to notice the loss; the election timeout is 1.8 s or more.
        let took = killed.elapsed();
        assert!((800..900).contains(&took.as_millis()), "took {took:?}");
        cluster.put_pairs(6..7).await;
    });
}

#[test]
fn leadership_moves_on_request_and_before_a_shutdown() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let leader = cluster.leader().await;
        let successor = (leader + 1) % 3;
        let to = cluster.nodes[successor].device;
        let group = cluster.group(leader);
        until_true("the heir to catch up", || group.core.report().caught_up.contains(&to)).await;
        cluster.transfer_leader(leader, successor).await.expect("transfer");
        until_true("the heir to lead", || cluster.group(successor).is_leader()).await;
        cluster.put("key 1", "value 1").await;

        // The stopped replica waits until it has heard of the next leader.
        assert!(cluster.shut_down(successor).await.is_some());
        cluster.put("key 2", "value 2").await;
    });
}

#[test]
fn another_voter_leads_when_the_transfer_target_dies() {
    script::run(async || {
        let (mut cluster, [leader, successor, _]) = Cluster::with_pairs().await;
        cluster.kill(successor).await;
        let began = Instant::now();
        cluster.hand_over(leader, successor).await.expect("another takes over");
        assert!(began.elapsed() < TRANSFER_MAX, "took {:?}", began.elapsed());
        cluster.put("key 1", "value 1").await;
    });
}

#[test]
fn a_host_that_is_shutting_down_takes_no_leadership() {
    script::run(async || {
        let (cluster, [leader, closing, other]) = Cluster::with_pairs().await;
        cluster.group(closing).core.shared.closing.store(true, Ordering::Release);
        let refused = cluster.transfer_leader(leader, closing).await;
        assert_eq!(refused, Err(TransferError::NotApplied(cluster.nodes[closing].device)));
        // The shutdown may also begin after its reply.
        let began = Instant::now();
        cluster.hand_over(leader, closing).await.expect("another takes over");
        assert!(began.elapsed() < TRANSFER_MAX, "took {:?}", began.elapsed());
        assert_eq!(cluster.leader().await, other);
    });
}

#[test]
fn a_transfer_ends_when_all_hosts_are_shutting_down() {
    script::run(async || {
        let (cluster, all @ [leader, successor, _]) = Cluster::with_pairs().await;
        for number in all {
            cluster.group(number).core.shared.closing.store(true, Ordering::Release);
        }
        assert_eq!(cluster.hand_over(leader, successor).await, Err(TransferError::Stopped));
    });
}

#[test]
fn a_shutdown_hands_over_a_leadership_that_is_just_being_won() {
    script::run(async || {
        let (cluster, [leader, successor, _]) = Cluster::with_pairs().await;
        let (group, to) = (cluster.group(successor), cluster.nodes[successor].device);
        let term = group.term();
        let shutdown = cluster.on(successor, async move |host| {
            group.core.await_metrics(|m| m.current_term > term).await.expect("Raft runs");
            host.shutdown().await;
            group.core.report().leader
        });
        let (_, last_known) = tokio::join!(cluster.hand_over(leader, successor), shutdown);
        assert!(last_known.is_some_and(|leader| leader != to));
    });
}

/// Asks in the name of node 0, with a log that is as long as the voter's.
async fn ask_for_vote(cluster: &Cluster, voter: usize) -> bool {
    let candidate = cluster.nodes[0].device;
    let connection = cluster.connect_as(candidate, voter).await;
    let (vote, last) = (Vote::new(99, NodeId(candidate)), cluster.group(voter).core.log_end());
    let mut granted = false;
    for kind in [message::PRE_VOTE, message::VOTE] {
        let body = encode_vote(&Candidacy { vote, last, is_transfer: false });
        let reply = connection.call(kind, GROUP.0, body, Bytes::new()).await.expect("answer");
        let reader = read_reply(reply.body).expect("reply").expect("accepted");
        granted |= decode_vote_reply(reader).expect("vote").vote_granted;
    }
    granted
}

#[test]
fn a_transfer_ends_only_the_lease_of_the_preceding_term() {
    script::run(async || {
        let (cluster, [_, candidate, voter]) = Cluster::with_pairs().await;
        let candidate = cluster.nodes[candidate].device;
        let connection = cluster.connect_as(candidate, voter).await;
        let (term, last) = (cluster.group(voter).term(), cluster.group(voter).core.log_end());
        for (term, is_granted) in [(term + 2, false), (term + 1, true)] {
            let vote = Vote::new(term, NodeId(candidate));
            let body = encode_vote(&Candidacy { vote, last, is_transfer: true });
            let reply = connection.call(message::VOTE, GROUP.0, body, Bytes::new()).await;
            let reader = read_reply(reply.expect("answer").body).expect("reply").expect("accepted");
            assert_eq!(decode_vote_reply(reader).expect("vote").vote_granted, is_granted);
        }
    });
}

#[test]
fn a_blank_replica_does_not_vote() {
    script::run(async || {
        let cluster = Cluster::start(2).await;
        cluster.create_group(GROUP, 1).await;
        // Wait out the vote delay after startup.
        sleep(Timing::default().vote_delay * 2).await;
        assert!(!ask_for_vote(&cluster, 1).await);
        assert_eq!(cluster.group(1).term(), 0);
    });
}

#[test]
fn a_blank_replica_votes_when_it_is_known_to_be_new() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        for number in [0, 1] {
            cluster.initialize(GROUP, number, &[0, 1, 2]).await;
        }
        cluster.put("key 1", "value 1").await;
        cluster.kill(0).await;
        cluster.kill(1).await;
        let new = cluster.create_group(GROUP, 2).await;
        cluster.restart(0).await;
        // This outlasts the wait for the missing voter.
        sleep(Timing::default().election_max * 4).await;
        assert!(!cluster.group(0).is_leader(), "elected by a replica that may have forgotten all");
        new.allow_blank_vote();
        cluster.put("key 2", "value 2").await;
        cluster.agree(&[0, 2], &pairs(1..3)).await;
    });
}

#[test]
fn a_replica_that_just_started_does_not_vote() {
    script::run(async || {
        let cluster = Cluster::start(2).await;
        cluster.initialize(GROUP, 1, &[0, 1]).await;
        sleep(Timing::default().vote_delay - Duration::from_millis(50)).await;
        assert!(!ask_for_vote(&cluster, 1).await);
        sleep(Duration::from_millis(50)).await;
        assert!(ask_for_vote(&cluster, 1).await);
    });
}

#[test]
fn a_failed_replica_is_reported_and_a_dropped_one_is_not() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        let dropped = CopysetId(GROUP.0 + 1);
        cluster.form_group(dropped, 1).await;
        cluster.form(1).await;
        cluster.leader_of(dropped).await;
        cluster.leader().await;
        cluster.host(0).drop_group(dropped).await.expect("drop");
        let group = cluster.group(0);
        group.propose("key".into(), POISON.into()).await.expect_err("it cannot be applied");
        let (id, why) = cluster.host(0).failure().await;
        assert_eq!(id, GROUP);
        assert!(why.contains("the value is poisoned"), "{why}");
    });
}

#[test]
fn a_group_without_a_quorum_does_not_block_other_groups() {
    script::run(async || {
        let mut cluster = Cluster::with_wal(3, 256 << 20).await;
        cluster.form(3).await;
        cluster.put("key", "value").await;
        let leader = cluster.leader().await;
        let alone = cluster.initialize(CopysetId(GROUP.0 + 1), leader, &[leader]).await;
        until_true("it to lead", || alone.is_leader()).await;
        let stuck = cluster.group(leader);
        for other in (0..3).filter(|other| *other != leader) {
            cluster.kill(other).await;
        }
        let large = Bytes::from(vec![1; 1 << 20]);
        let stuck = (0..64).map(|_| stuck.propose("large".into(), large.clone()));
        let stuck = futures::future::join_all(stuck);
        let began = Instant::now();
        let healthy = async {
            sleep(Duration::from_millis(50)).await;
            alone.propose("key".into(), "value".into()).await
        };
        let written = tokio::select! {
            written = healthy => written,
            _ = stuck => panic!("there is no quorum"),
        };
        written.expect("committed");
        // The stuck proposals keep their permits for half a second.
        assert!((500..520).contains(&began.elapsed().as_millis()), "took {:?}", began.elapsed());
    });
}

/// A server with two cores has one worker, which also answers the heartbeats of all its groups.
#[test]
fn a_backlog_of_slow_commands_does_not_block_other_tasks() {
    script::run(async || {
        const COMMANDS: usize = 50;
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.leader().await;
        let group = cluster.group(0);
        let map = cluster.nodes[0].maps.lock()[&GROUP].clone();
        let observer = cluster.on(0, async move |_| {
            let (mut seen, mut longest_run) = (0, 0);
            while seen < COMMANDS {
                sleep(Duration::from_millis(1)).await;
                let now = map.lock().len();
                longest_run = longest_run.max(now - seen);
                seen = now;
            }
            longest_run
        });
        let proposals =
            (0..COMMANDS).map(|n| group.propose(format!("key {n}").into(), SLOW.into()));
        let (longest_run, committed) =
            tokio::join!(observer, futures::future::try_join_all(proposals));
        committed.expect("committed");
        assert!(longest_run <= 2, "{longest_run} commands were applied while no other task ran");
    });
}

#[test]
fn a_follower_does_not_name_a_leader_that_it_no_longer_hears() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let leader = cluster.leader().await;
        let follower = cluster.group((leader + 1) % 3);
        until_some("a known leader", || follower.leader()).await;
        // Without a quorum, no election replaces the leader.
        cluster.kill((leader + 2) % 3).await;
        cluster.kill(leader).await;
        until_true("no known leader", || follower.leader().is_none()).await;
        let refused = follower.read_barrier().await;
        assert!(
            matches!(refused, Err(crate::ReadError::NotLeader { leader: None })),
            "{refused:?}"
        );
    });
}
