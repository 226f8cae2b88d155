//! Replicas that have forgotten votes and entries, while another replica still has them.
//!
//! A process cannot be reverted together with its memory here. The tests reach the same state from
//! the other side: they send the peers what the process would have sent before its revert.

use std::time::Duration;

use bytes::Bytes;
use curve_testbed::network;
use curve_testbed::script::{self, until_true};
use futures::FutureExt;
use openraft::EntryPayload;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::pairs;
use crate::codec::entry::from_log;
use crate::codec::message::{self, decode_append_reply, encode_append, read_reply};
use crate::peers::{BACKOFF_MAX, Lane};
use crate::types::{AppendRequest, Entry, LogId, Membership, NodeId, Proposal, Vote};
use crate::{ProposeError, Timing};

/// Replicas that did not wait for a missing voter would go on within this time. A voter that starts
/// afterwards announces its log within another 1.5 s, before their wait of 3.4 s ends.
const HEAD_START: Duration = Duration::from_millis(1500);

fn log_end(cluster: &Cluster, number: usize) -> LogId {
    cluster.group(number).core.log_end().expect("a log")
}

/// Appends `pairs(5..6)` to the log of `to`, in the name of the leader of `vote`.
pub async fn send_forgotten_entry(cluster: &Cluster, vote: Vote, to: usize) {
    let last = log_end(cluster, to);
    let proposal = Proposal { header: "key 5".into(), payload: Bytes::from("value 5").into() };
    let entry = Entry {
        log_id: LogId { leader_id: vote.leader_id, index: last.index + 1 },
        payload: EntryPayload::Normal(proposal),
        nonce: None,
    };
    send_append(cluster, vote, Some(last), vec![entry], to).await;
}

async fn send_append(
    cluster: &Cluster,
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    to: usize,
) {
    let connection = cluster.connect_as(vote.leader_id.node_id.0, to).await;
    let request = AppendRequest { vote, prev_log_id, entries, leader_commit: None };
    let (head, payload) = encode_append(request);
    let reply = connection.call(message::APPEND, GROUP.0, head, payload).await.expect("answer");
    let reader = read_reply(reply.body).expect("reply").expect("accepted");
    assert_eq!(decode_append_reply(reader), Ok(message::AppendReply::Success));
}

/// Proposes a write that is not in `pairs`, and returns once the leader's own log has it on disk.
async fn begin_write(cluster: &Cluster, leader: usize) -> JoinHandle<Result<Bytes, ProposeError>> {
    let (group, before) = (cluster.group(leader), log_end(cluster, leader));
    let store = group.core.shared.store.clone();
    let write = tokio::spawn(async move { group.propose("key 5".into(), "fork".into()).await });
    until_true("the entry", || log_end(cluster, leader) > before).await;
    crate::core::checkpoint(&store).await.expect("checkpoint");
    write
}

async fn expect_revert_report(cluster: &Cluster, number: usize) {
    let why = cluster.failure(number).await;
    assert!(why.contains("it was reverted to an older copy"), "{why}");
}

/// Restarts all three, while only the first has `pairs(5..10)` and cannot campaign yet.
async fn outvote_current_replica(lagging_reaches_it: bool) {
    let (mut cluster, [current, reverted, lagging]) = Cluster::with_pairs().await;
    let copy = cluster.copy_disk(reverted);
    cluster.kill(lagging).await;
    cluster.put_pairs(5..10).await;
    cluster.kill(reverted).await;
    cluster.kill(current).await;

    cluster.replace_disk(reverted, copy);
    cluster.block_dials(current, &[reverted, lagging]);
    if !lagging_reaches_it {
        cluster.block_dials(lagging, &[current]);
    }
    for number in [current, reverted, lagging] {
        cluster.restart(number).await;
    }
    // By then the wait for a missing voter has ended, and the wait for a later log has not.
    sleep(Timing::default().election_max * 2).await;
    assert!(!cluster.group(reverted).is_leader() && !cluster.group(lagging).is_leader());
    cluster.block_dials(current, &[]);
    cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
}

#[test]
fn a_reverted_and_a_lagging_replica_wait_for_the_current_one() {
    script::run(async || {
        outvote_current_replica(true).await;
        outvote_current_replica(false).await;
    });
}

#[test]
fn a_voter_that_joined_after_the_copy_is_waited_for() {
    script::run(async || {
        let (mut cluster, [reverted, lagging, replaced]) = Cluster::with_pairs().await;
        let copy = cluster.copy_disk(reverted);
        cluster.kill(lagging).await;
        let current = cluster.add().await;
        cluster.create_group(GROUP, current).await;
        let (group, device) = (cluster.group(reverted), cluster.nodes[current].device);
        let config = group.core.report().config_index.expect("a configuration");
        let (voters, learners) = (cluster.devices(&[0, 1, 2]), cluster.devices(&[current]));
        let config =
            group.change_membership(config, voters, learners).await.expect("add a learner");
        until_true("the learner", || group.core.report().caught_up.contains(&device)).await;
        let voters = cluster.devices(&[reverted, lagging, current]);
        group
            .change_membership(config, voters, cluster.devices(&[]))
            .await
            .expect("replace a voter");
        cluster.kill(replaced).await;
        cluster.put_pairs(5..10).await;
        cluster.kill(reverted).await;
        cluster.kill(current).await;

        cluster.replace_disk(reverted, copy);
        cluster.restart(reverted).await;
        cluster.restart(lagging).await;
        sleep(HEAD_START).await;
        cluster.restart(current).await;
        cluster.agree(&[reverted, lagging, current], &pairs(0..10)).await;
    });
}

#[test]
fn a_later_log_that_cannot_be_elected_only_delays_the_election() {
    script::run(async || {
        let (mut cluster, [leader, one, other]) = Cluster::with_pairs().await;
        cluster.kill(one).await;
        cluster.kill(other).await;
        begin_write(&cluster, leader).await.abort();
        cluster.kill(leader).await;

        cluster.block_dials(leader, &[one, other]);
        for number in [leader, one, other] {
            cluster.restart(number).await;
        }
        let restarted = Instant::now();
        cluster.put_pairs(5..10).await;
        // The deferral of 9.6 s begins with the first campaign, and ends with a later one.
        assert!(
            (10..15).contains(&restarted.elapsed().as_secs()),
            "took {:?}",
            restarted.elapsed()
        );
        cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
        assert_eq!(cluster.host(leader).failure().now_or_never(), None);
    });
}

#[test]
fn a_restarted_leader_with_the_latest_log_does_not_wait_for_its_timeout() {
    script::run(async || {
        let (mut cluster, [leader, one, other]) = Cluster::with_pairs().await;
        let Timing { vote_delay, election_max, .. } = Timing::default();
        cluster.put_pairs(5..6).await;
        cluster.agree(&[one, other], &pairs(0..6)).await;
        let term = cluster.group(leader).core.vote().leader_id;
        let followers = [one, other].map(|number| cluster.group(number).core);
        for follower in &followers {
            assert!(follower.vote_guard.depose(term, Instant::now() + vote_delay));
        }
        begin_write(&cluster, leader).await.abort();
        cluster.kill(leader).await;
        // The followers dial it once more before they would replace it.
        sleep(Duration::from_millis(300)).await;
        followers.iter().for_each(|follower| follower.vote_guard.reinstate(term));

        let restarted = Instant::now();
        cluster.restart(leader).await;
        assert_eq!(cluster.leader().await, leader);
        // Its first timeout is this long.
        assert!(restarted.elapsed() < election_max / 2, "took {:?}", restarted.elapsed());
    });
}

#[test]
fn a_deposed_leader_commits_nothing_with_a_replica_that_forgot_its_successor() {
    script::run(async || {
        let (mut cluster, [deposed, reverted, current]) = Cluster::with_pairs().await;
        let old = cluster.group(deposed).core.vote().leader_id;
        cluster.kill(reverted).await;
        // This refuses the heartbeats, whose replies would win the race in only some runs.
        let after_delay = Instant::now() + Timing::default().vote_delay;
        assert!(cluster.group(current).core.vote_guard.depose(old, after_delay));
        let vote = Vote::new_committed(old.term + 1, NodeId(cluster.nodes[reverted].device));
        send_forgotten_entry(&cluster, vote, current).await;

        let write = begin_write(&cluster, deposed).await;
        cluster.restart(reverted).await;
        let group = cluster.group(deposed);
        until_true("a result", || write.is_finished() || !group.is_leader()).await;
        assert!(!group.is_leader(), "it has committed a write in its old term");
        assert_eq!(cluster.map(deposed), pairs(0..5));
    });
}

#[test]
fn a_leader_that_forgot_its_own_entry_stops_and_gets_it_back() {
    script::run(async || {
        for reuses_index in [false, true] {
            let (mut cluster, [leader, current, lagging]) = Cluster::with_pairs().await;
            cluster.kill(lagging).await;
            send_forgotten_entry(&cluster, cluster.group(leader).core.vote(), current).await;
            cluster.kill(current).await;
            if reuses_index {
                begin_write(&cluster, leader).await.abort();
            }
            cluster.restart(current).await;
            expect_revert_report(&cluster, leader).await;
            assert_eq!(cluster.map(leader), pairs(0..5));

            for number in [leader, current] {
                cluster.kill(number).await;
                cluster.restart(number).await;
            }
            cluster.agree(&[leader, current], &pairs(0..6)).await;
        }
    });
}

#[test]
fn a_fork_is_discarded_although_a_commit_record_covers_it() {
    script::run(async || {
        let (mut cluster, [leader, current, lagging]) = Cluster::with_pairs().await;
        cluster.kill(lagging).await;
        send_forgotten_entry(&cluster, cluster.group(leader).core.vote(), current).await;
        cluster.kill(current).await;
        let (group, before) = (cluster.group(leader), log_end(&cluster, leader));
        let core = group.core.clone();
        let long = "f".repeat(600_001);
        let write = tokio::spawn(async move { group.propose("key 5".into(), long.into()).await });
        until_true("the entry", || log_end(&cluster, leader) > before).await;
        write.abort();
        // Followers acknowledge an entry if they have its id.
        let fork = core.group.log_state().last.expect("an entry");
        core.group.set_committed(fork);
        core.group.flush_committed();
        drop(core);
        // No peer has the id of this entry, so a later vote must not wait for it.
        begin_write(&cluster, leader).await.abort();
        cluster.restart(current).await;
        expect_revert_report(&cluster, leader).await;

        for number in [leader, current] {
            cluster.kill(number).await;
            cluster.restart(number).await;
        }
        cluster.agree(&[leader, current], &pairs(0..6)).await;
    });
}

#[test]
fn a_fork_is_discarded_before_its_replica_follows_or_campaigns() {
    script::run(async || {
        for has_successor in [true, false] {
            let (mut cluster, [forked, one, other]) = Cluster::with_pairs().await;
            for follower in [one, other] {
                send_forgotten_entry(&cluster, cluster.group(forked).core.vote(), follower).await;
            }
            cluster.kill(one).await;
            cluster.kill(other).await;
            for _ in 0..2 {
                begin_write(&cluster, forked).await.abort();
            }
            cluster.kill(forked).await;

            cluster.restart(one).await;
            if has_successor {
                cluster.restart(other).await;
                cluster.leader().await;
            }
            let restarted = Instant::now();
            cluster.restart(forked).await;
            expect_revert_report(&cluster, forked).await;
            let has_campaigned = restarted.elapsed() >= Timing::default().election_max / 2;
            assert!(!(has_successor && has_campaigned), "it must find the fork as a follower");

            cluster.kill(forked).await;
            cluster.restart(forked).await;
            cluster.agree(&[forked, one], &pairs(0..6)).await;
        }
    });
}

#[test]
fn a_leader_does_not_resume_a_later_term_that_it_forgot() {
    script::run(async || {
        let (cluster, [leader, one, other]) = Cluster::with_pairs().await;
        let forgotten = Vote::new_committed(
            cluster.group(leader).term() + 10,
            NodeId(cluster.nodes[leader].device),
        );
        let send = |follower| send_forgotten_entry(&cluster, forgotten, follower);
        tokio::join!(send(one), send(other));
        cluster.agree(&[0, 1, 2], &pairs(0..6)).await;
        assert!(cluster.group(cluster.leader().await).term() > forgotten.leader_id.term);
    });
}

/// Adds a node that is down. Its log continues that of `kept[0]` with entries of `vote`, which make
/// it a voter beside `kept` and write `pairs(5..6)`.
async fn add_forgotten_voter(cluster: &mut Cluster, vote: Vote, kept: [usize; 2]) -> usize {
    let new = cluster.add().await;
    cluster.block_dials(new, &[0, 1, 2]);
    cluster.create_group(GROUP, new).await;
    let log = cluster.group(kept[0]).core.group.entries(0..u64::MAX, usize::MAX).expect("the log");
    let mut entries: Vec<Entry> = log.into_iter().map(|it| from_log(it).expect("valid")).collect();
    let voters = cluster.devices(&[kept[0], kept[1], new]).into_iter().map(NodeId).collect();
    entries.push(Entry {
        log_id: LogId { leader_id: vote.leader_id, index: entries.len() as u64 },
        payload: EntryPayload::Membership(Membership::new_with_defaults(vec![voters], [])),
        nonce: None,
    });
    send_append(cluster, vote, None, entries, new).await;
    send_forgotten_entry(cluster, vote, new).await;
    cluster.kill(new).await;
    new
}

/// Breaks the connections that `from` has dialled to `to`, and blocks its dials to that node.
async fn disconnect(cluster: &Cluster, from: usize, to: usize) {
    cluster.block_dials(from, &[to]);
    network::time_out_dialled(cluster.nodes[from].name, cluster.nodes[to].name, ..);
    let link = cluster.group(from).core.shared.peers.link(cluster.nodes[to].device, Lane::Control);
    link.down().await;
}

#[test]
fn running_replicas_wait_for_a_forgotten_voter_after_a_reconnect() {
    script::run(async || {
        let (mut cluster, [replaced, one, other]) = Cluster::with_pairs().await;
        let vote = cluster.group(replaced).core.vote();
        let current = add_forgotten_voter(&mut cluster, vote, [one, other]).await;
        cluster.kill(replaced).await;
        for (from, to) in [(one, other), (other, one)] {
            disconnect(&cluster, from, to).await;
            cluster.block_dials(from, &[]);
        }

        sleep(HEAD_START).await;
        cluster.block_dials(current, &[]);
        cluster.restart(current).await;
        cluster.agree(&[one, other, current], &pairs(0..6)).await;
    });
}

/// The leader has forgotten a voter with entries of its own term, or of a later term. That voter
/// reaches only the follower.
async fn lead_without_forgotten_voter(is_deposed: bool) {
    let (mut cluster, [leader, lagging, replaced]) = Cluster::with_pairs().await;
    let mut vote = cluster.group(leader).core.vote();
    vote.leader_id.term += u64::from(is_deposed);
    let current = add_forgotten_voter(&mut cluster, vote, [leader, lagging]).await;
    cluster.kill(replaced).await;
    disconnect(&cluster, leader, lagging).await;
    let write = begin_write(&cluster, leader).await;
    cluster.block_dials(leader, &[]);

    sleep(HEAD_START).await;
    assert!(!write.is_finished(), "it has committed a write without the current replica");
    cluster.block_dials(current, &[leader]);
    if is_deposed {
        // The leader cannot dial it either.
        cluster.block_dials(leader, &[current]);
    }
    cluster.restart(current).await;
    if !is_deposed {
        expect_revert_report(&cluster, leader).await;
    }
    cluster.agree(&[lagging, current], &pairs(0..6)).await;
}

#[test]
fn a_leader_waits_for_a_forgotten_voter_after_a_reconnect() {
    script::run(async || {
        lead_without_forgotten_voter(false).await;
        lead_without_forgotten_voter(true).await;
    });
}

#[test]
fn a_flapping_follower_does_not_block_a_group_that_needs_it() {
    script::run(async || {
        let (mut cluster, [leader, flapping, down]) = Cluster::with_pairs().await;
        cluster.kill(down).await;
        // Its campaigns would end the term in which the leader waits.
        disconnect(&cluster, flapping, leader).await;
        let flap = async {
            loop {
                disconnect(&cluster, leader, flapping).await;
                cluster.block_dials(leader, &[]);
                sleep(BACKOFF_MAX * 3 / 2).await;
            }
        };
        let began = Instant::now();
        tokio::select! {
            biased;
            () = flap => {}
            () = cluster.put_pairs(5..10) => {}
        }
        // The leader waits 9.6 s for the missing voter, and the follower as long for its leader.
        assert!((19..23).contains(&began.elapsed().as_secs()), "took {:?}", began.elapsed());
        assert_eq!(cluster.map(leader), pairs(0..10));
    });
}

/// Breaks one lane of an idle leader to a follower, and later kills the other follower.
async fn lose_a_voter_after_a_reconnect(connection: usize) {
    let (mut cluster, [leader, kept, lost]) = Cluster::with_pairs().await;
    let peers = cluster.group(leader).core.shared.peers.clone();
    let reconnected = || peers.reconnected(cluster.nodes[kept].device);
    let (from, to) = (cluster.nodes[leader].name, cluster.nodes[kept].name);
    network::time_out_dialled(from, to, connection..=connection);
    until_some("the reconnect", reconnected).await;
    // The next heartbeat starts the comparison.
    sleep(Timing::default().heartbeat * 2).await;
    cluster.kill(lost).await;
    let killed = Instant::now();
    cluster.put_pairs(5..6).await;
    // A wait for the missing voter would last for another 2.4 s.
    assert!(killed.elapsed() < Duration::from_millis(20), "took {:?}", killed.elapsed());
}

#[test]
fn an_earlier_reconnect_does_not_delay_writes_when_a_voter_fails() {
    script::run(async || {
        lose_a_voter_after_a_reconnect(0).await;
        lose_a_voter_after_a_reconnect(1).await;
    });
}
