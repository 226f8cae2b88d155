//! Replicas that have forgotten votes and entries, while another replica still has them.
//!
//! A process cannot be reverted together with its memory here. The tests reach the same state from
//! the other side: they send the peers what the process would have sent before its revert.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use openraft::EntryPayload;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, GROUP, Proxy, QUICK, TIMEOUT, pairs, wait_for};
use super::failure::SLOW_ELECTIONS;
use crate::codec::entry::from_log;
use crate::codec::message::{self, decode_append_reply, encode_append, read_reply};
use crate::peers::{BACKOFF_MAX, Lane};
use crate::types::{AppendRequest, Entry, LogId, Membership, NodeId, Proposal, Vote};
use crate::{ProposeError, Timing};

/// Three replicas that have `pairs(0..5)`. Returns the leader first.
async fn start(timing: Timing) -> (Cluster, [usize; 3]) {
    let cluster = Cluster::with(3, timing, 8 << 20).await;
    let numbers = form(&cluster).await;
    (cluster, numbers)
}

async fn form(cluster: &Cluster) -> [usize; 3] {
    cluster.form(3).await;
    cluster.elect_first_leader().await;
    cluster.put_pairs(0..5).await;
    cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
    let leader = cluster.leader().await;
    [0, 1, 2].map(|offset| (leader + offset) % 3)
}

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
    wait_for("the entry", || (log_end(cluster, leader) > before).then_some(())).await;
    crate::core::checkpoint(&store).await.expect("checkpoint");
    write
}

async fn expect_revert_report(cluster: &Cluster, number: usize) {
    let (_, why) = timeout(TIMEOUT, cluster.host(number).failure()).await.expect("it fails");
    assert!(why.contains("it was reverted to an older copy"), "{why}");
}

/// Restarts all three, while only the first has `pairs(5..10)` and cannot campaign yet.
async fn outvote_current_replica(lagging_reaches_it: bool) {
    let timing = Timing::default();
    let (mut cluster, [current, reverted, lagging]) = start(timing).await;
    let copy = cluster.nodes[reverted].disk.after_crash(|| false);
    cluster.kill(lagging).await;
    cluster.put_pairs(5..10).await;
    cluster.kill(reverted).await;
    cluster.kill(current).await;

    cluster.nodes[reverted].disk = Arc::new(copy);
    cluster.block_dials(current, &[reverted, lagging]);
    if !lagging_reaches_it {
        cluster.block_dials(lagging, &[current]);
    }
    for number in [current, reverted, lagging] {
        cluster.restart(number).await;
    }
    // By then the wait for a missing voter has ended, and the wait for a later log has not.
    sleep(timing.election_max * 2).await;
    assert!(!cluster.group(reverted).is_leader() && !cluster.group(lagging).is_leader());
    cluster.block_dials(current, &[]);
    cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reverted_and_a_lagging_replica_wait_for_the_current_one() {
    tokio::join!(outvote_current_replica(true), outvote_current_replica(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_joined_after_the_copy_is_waited_for() {
    let (mut cluster, [reverted, lagging, replaced]) = start(Timing::default()).await;
    let copy = cluster.nodes[reverted].disk.after_crash(|| false);
    cluster.kill(lagging).await;
    let current = cluster.add().await;
    cluster.host(current).create_group(GROUP).await.expect("create");
    let (group, device) = (cluster.group(reverted), cluster.nodes[current].device);
    let config = group.core.report().config_index.expect("a configuration");
    let (voters, learners) = (cluster.devices(&[0, 1, 2]), cluster.devices(&[current]));
    let config = group.change_membership(config, voters, learners).await.expect("add a learner");
    wait_for("the learner", || group.core.report().caught_up.contains(&device).then_some(())).await;
    let voters = cluster.devices(&[reverted, lagging, current]);
    group.change_membership(config, voters, cluster.devices(&[])).await.expect("replace a voter");
    cluster.kill(replaced).await;
    cluster.put_pairs(5..10).await;
    cluster.kill(reverted).await;

    cluster.nodes[reverted].disk = Arc::new(copy);
    cluster.block_dials(current, &[reverted, lagging]);
    // Their wait for the missing voter must outlast the time for which `current` is blocked.
    let (election_min, election_max) = (Duration::from_secs(5), Duration::from_secs(6));
    cluster.timing = Timing { election_min, election_max, ..cluster.timing };
    cluster.restart(reverted).await;
    cluster.restart(lagging).await;
    // Without the wait, these two campaign after the vote delay.
    sleep(cluster.timing.vote_delay + Duration::from_millis(400)).await;
    cluster.block_dials(current, &[]);
    cluster.agree(&[reverted, lagging, current], &pairs(0..10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_log_that_cannot_be_elected_only_delays_the_election() {
    let (mut cluster, [leader, one, other]) = start(SLOW_ELECTIONS).await;
    cluster.kill(one).await;
    cluster.kill(other).await;
    begin_write(&cluster, leader).await.abort();
    cluster.kill(leader).await;

    cluster.timing = QUICK;
    cluster.block_dials(leader, &[one, other]);
    for number in [leader, one, other] {
        cluster.restart(number).await;
    }
    cluster.put_pairs(5..10).await;
    cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
    assert_eq!(cluster.host(leader).failure().now_or_never(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_leader_with_the_latest_log_does_not_wait_for_its_timeout() {
    // The followers grant no pre-vote for half of `election_max`.
    let [vote_delay, election_min, election_max] = [2, 9, 10].map(Duration::from_secs);
    let timing = Timing { vote_delay, election_min, election_max, ..QUICK };
    let (mut cluster, [leader, one, other]) = start(timing).await;
    let term = cluster.group(leader).core.vote().leader_id;
    let followers = [one, other].map(|number| cluster.group(number).core);
    for follower in &followers {
        let link = follower.shared.peers.link(term.node_id.0, Lane::Control);
        assert!(link.connection(TIMEOUT).await.is_some());
        assert!(follower.vote_guard.depose(term, Instant::now() + TIMEOUT));
    }
    begin_write(&cluster, leader).await.abort();
    cluster.kill(leader).await;
    followers.iter().for_each(|follower| follower.vote_guard.reinstate(term));

    let killed = Instant::now();
    cluster.restart(leader).await;
    cluster.leader().await;
    assert!(killed.elapsed() < election_min, "took {:?}", killed.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_commits_nothing_with_a_replica_that_forgot_its_successor() {
    let (mut cluster, [deposed, reverted, current]) = start(SLOW_ELECTIONS).await;
    let old = cluster.group(deposed).core.vote().leader_id;
    cluster.kill(reverted).await;
    // This refuses the heartbeats, whose replies would win the race in only some runs.
    let after_delay = Instant::now() + TIMEOUT;
    assert!(cluster.group(current).core.vote_guard.depose(old, after_delay));
    let vote = Vote::new_committed(old.term + 1, NodeId(cluster.nodes[reverted].device));
    send_forgotten_entry(&cluster, vote, current).await;

    let write = begin_write(&cluster, deposed).await;
    cluster.restart(reverted).await;
    let group = cluster.group(deposed);
    wait_for("a result", || (write.is_finished() || !group.is_leader()).then_some(())).await;
    assert!(!group.is_leader(), "it has committed a write in its old term");
    assert_eq!(cluster.map(deposed), pairs(0..5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_forgot_its_own_entry_stops_and_gets_it_back() {
    for reuses_index in [false, true] {
        let (mut cluster, [leader, current, lagging]) = start(SLOW_ELECTIONS).await;
        cluster.kill(lagging).await;
        send_forgotten_entry(&cluster, cluster.group(leader).core.vote(), current).await;
        cluster.kill(current).await;
        if reuses_index {
            begin_write(&cluster, leader).await.abort();
        }
        cluster.restart(current).await;
        expect_revert_report(&cluster, leader).await;
        assert_eq!(cluster.map(leader), pairs(0..5));

        cluster.timing = QUICK;
        for number in [leader, current] {
            cluster.kill(number).await;
            cluster.restart(number).await;
        }
        cluster.agree(&[leader, current], &pairs(0..6)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_is_discarded_although_a_commit_record_covers_it() {
    let (mut cluster, [leader, current, lagging]) = start(SLOW_ELECTIONS).await;
    cluster.kill(lagging).await;
    send_forgotten_entry(&cluster, cluster.group(leader).core.vote(), current).await;
    cluster.kill(current).await;
    let (group, before) = (cluster.group(leader), log_end(&cluster, leader));
    let core = group.core.clone();
    let long = "f".repeat(600_001);
    let write = tokio::spawn(async move { group.propose("key 5".into(), long.into()).await });
    wait_for("the entry", || (log_end(&cluster, leader) > before).then_some(())).await;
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

    cluster.timing = QUICK;
    for number in [leader, current] {
        cluster.kill(number).await;
        cluster.restart(number).await;
    }
    cluster.agree(&[leader, current], &pairs(0..6)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_is_discarded_before_its_replica_follows_or_campaigns() {
    for has_successor in [true, false] {
        let (mut cluster, [forked, one, other]) = start(SLOW_ELECTIONS).await;
        for follower in [one, other] {
            send_forgotten_entry(&cluster, cluster.group(forked).core.vote(), follower).await;
        }
        cluster.kill(one).await;
        cluster.kill(other).await;
        for _ in 0..2 {
            begin_write(&cluster, forked).await.abort();
        }
        cluster.kill(forked).await;

        cluster.timing = QUICK;
        cluster.restart(one).await;
        if has_successor {
            cluster.restart(other).await;
            cluster.leader().await;
            // It must not find the fork as a candidate.
            cluster.timing = Timing { vote_delay: TIMEOUT, ..SLOW_ELECTIONS };
        }
        cluster.restart(forked).await;
        expect_revert_report(&cluster, forked).await;

        cluster.timing = QUICK;
        cluster.kill(forked).await;
        cluster.restart(forked).await;
        cluster.agree(&[forked, one], &pairs(0..6)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_does_not_resume_a_later_term_that_it_forgot() {
    let (cluster, [leader, one, other]) = start(QUICK).await;
    let forgotten = Vote::new_committed(
        cluster.group(leader).term() + 10,
        NodeId(cluster.nodes[leader].device),
    );
    let send = |follower| send_forgotten_entry(&cluster, forgotten, follower);
    tokio::join!(send(one), send(other));
    cluster.agree(&[0, 1, 2], &pairs(0..6)).await;
    assert!(cluster.group(cluster.leader().await).term() > forgotten.leader_id.term);
}

/// Slow enough that a test can act within the wait for a missing voter, which is 6 s.
const PATIENT: Timing =
    Timing { election_min: Duration::from_secs(4), election_max: Duration::from_secs(5), ..QUICK };

/// Adds a node that is down. Its log continues that of `kept[0]` with entries of `vote`, which make
/// it a voter beside `kept` and write `pairs(5..6)`.
async fn add_forgotten_voter(cluster: &mut Cluster, vote: Vote, kept: [usize; 2]) -> usize {
    let new = cluster.add().await;
    cluster.block_dials(new, &[0, 1, 2]);
    cluster.host(new).create_group(GROUP).await.expect("create");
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

/// Breaks the connections of `from` to `to`, which are not restored without a new proxy.
async fn disconnect(cluster: &Cluster, proxies: &mut Proxies, from: usize, to: usize) {
    proxies.remove(&(from, to));
    let link = cluster.group(from).core.shared.peers.link(cluster.nodes[to].device, Lane::Control);
    timeout(TIMEOUT, link.down()).await.expect("the connection breaks");
}

type Proxies = BTreeMap<(usize, usize), Proxy>;

/// Like `start`, with a proxy for each connection between the nodes.
async fn start_with_proxies(timing: Timing) -> (Cluster, [usize; 3], Proxies) {
    let cluster = Cluster::with(3, timing, 8 << 20).await;
    let mut proxies = Proxies::new();
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        proxies.insert((from, to), cluster.proxy(from, to).await);
    }
    let numbers = form(&cluster).await;
    for (from, to) in proxies.keys() {
        let peers = cluster.group(*from).core.shared.peers.clone();
        assert!(peers.reach(cluster.nodes[*to].device, Lane::Control).await.is_some());
    }
    (cluster, numbers, proxies)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_replicas_wait_for_a_forgotten_voter_after_a_reconnect() {
    let (mut cluster, [replaced, one, other], mut proxies) = start_with_proxies(PATIENT).await;
    let vote = cluster.group(replaced).core.vote();
    let current = add_forgotten_voter(&mut cluster, vote, [one, other]).await;
    for (from, to) in [(one, other), (other, one), (one, replaced), (other, replaced)] {
        disconnect(&cluster, &mut proxies, from, to).await;
    }
    cluster.kill(replaced).await;
    let _proxies = (cluster.proxy(one, other).await, cluster.proxy(other, one).await);

    // Without the wait, these two campaign as soon as they have reconnected.
    sleep(BACKOFF_MAX * 2).await;
    cluster.timing = QUICK;
    cluster.block_dials(current, &[]);
    cluster.restart(current).await;
    cluster.agree(&[one, other, current], &pairs(0..6)).await;
}

/// The leader has forgotten a voter with entries of its own term, or of a later term. That voter
/// reaches only the follower.
async fn lead_without_forgotten_voter(is_deposed: bool) {
    let (mut cluster, [leader, lagging, replaced], mut proxies) = start_with_proxies(PATIENT).await;
    let mut vote = cluster.group(leader).core.vote();
    vote.leader_id.term += u64::from(is_deposed);
    let current = add_forgotten_voter(&mut cluster, vote, [leader, lagging]).await;
    cluster.kill(replaced).await;
    disconnect(&cluster, &mut proxies, leader, lagging).await;
    let write = begin_write(&cluster, leader).await;
    let _proxy = cluster.proxy(leader, lagging).await;

    sleep(BACKOFF_MAX * 2).await;
    assert!(!write.is_finished(), "it has committed a write without the current replica");
    cluster.timing = QUICK;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_waits_for_a_forgotten_voter_after_a_reconnect() {
    tokio::join!(lead_without_forgotten_voter(false), lead_without_forgotten_voter(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flapping_follower_does_not_block_a_group_that_needs_it() {
    let (mut cluster, [leader, flapping, down], mut proxies) = start_with_proxies(QUICK).await;
    cluster.kill(down).await;
    // Its campaigns would end the term in which the leader waits.
    cluster.block_dials(flapping, &[leader]);
    disconnect(&cluster, &mut proxies, flapping, leader).await;
    disconnect(&cluster, &mut proxies, leader, flapping).await;
    let flap = async {
        loop {
            let _proxy = cluster.proxy(leader, flapping).await;
            sleep(BACKOFF_MAX * 3 / 2).await;
        }
    };
    tokio::select! {
        () = flap => {}
        () = cluster.put_pairs(5..10) => {}
    }
    assert_eq!(cluster.map(leader), pairs(0..10));
}

/// Breaks one lane of an idle leader to a follower, and later kills the other follower.
async fn lose_a_voter_after_a_reconnect(connection: usize) {
    let (mut cluster, [leader, kept, lost], proxies) = start_with_proxies(SLOW_ELECTIONS).await;
    let peers = cluster.group(leader).core.shared.peers.clone();
    let reconnected = || peers.reconnected(cluster.nodes[kept].device);
    let before = reconnected();
    proxies[&(leader, kept)].break_connection(connection);
    let mut seen =
        wait_for("the reconnect", || reconnected().filter(|at| Some(*at) > before)).await;
    // The first heartbeats to arrive may have been sent before the reconnect.
    let follower = cluster.group(kept).core;
    for _ in 0..4 {
        let heard = || follower.vote_guard.last_heard().filter(|at| *at > seen);
        seen = wait_for("a heartbeat", heard).await;
    }
    cluster.kill(lost).await;
    // With these timings, a wait for the missing voter takes twice as long.
    timeout(TIMEOUT, cluster.put_pairs(5..6)).await.expect("the write does not wait");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_reconnect_does_not_delay_writes_when_a_voter_fails() {
    tokio::join!(lose_a_voter_after_a_reconnect(0), lose_a_voter_after_a_reconnect(1));
}
