//! Forced recovery of groups that have permanently lost their quorum.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::cluster::{CHILD, Cluster, GROUP, Map, QUICK, RECOVERED, SLOW, pairs, wait_for};
use super::corruption::{Fixture, fixture, log_end, value};
use crate::core::checkpoint;
use crate::{GroupReport, HostError};

fn report(cluster: &Cluster, node: usize) -> GroupReport {
    let reports = cluster.host(node).reports();
    reports.into_iter().find(|report| report.id == GROUP).expect("its group")
}

/// Expected contents of a group after one forced recovery.
fn recovered(mut pairs: Map) -> Map {
    pairs.insert(RECOVERED.into(), Default::default());
    pairs
}

/// Recovers the group from `node`, then adds `others`, which have no replica yet, as voters.
async fn recover(cluster: &Cluster, node: usize, others: &[usize]) {
    let expected = report(cluster, node).newest_config.expect("a configuration");
    let host = cluster.host(node);
    let outdated = host.force_recover(GROUP, expected + 1).await;
    assert!(matches!(outdated, Err(HostError::Outdated(_))), "{outdated:?}");
    assert!(report(cluster, node).has_other_voters);
    host.force_recover(GROUP, expected).await.expect("recovered");
    assert!(!report(cluster, node).has_other_voters);
    let alone = cluster.devices(&[node]);
    let leads = || report(cluster, node).is_leader && report(cluster, node).voters == alone;
    wait_for("it to lead alone", || leads().then_some(())).await;
    // Recovery is idempotent.
    host.force_recover(GROUP, expected).await.expect("it is alone");
    assert!(leads());
    for other in others {
        cluster.host(*other).create_group(GROUP).await.expect("created");
    }
    let added = cluster.devices(others);
    let group = cluster.group(node);
    let config = report(cluster, node).config_index.expect("committed");
    let config = group.change_membership(config, alone.clone(), added.clone()).await;
    wait_for("them to catch up", || {
        added.is_subset(&report(cluster, node).caught_up).then_some(())
    })
    .await;
    let all = alone.union(&added).copied().collect();
    group.change_membership(config.expect("learners"), all, [].into()).await.expect("voters");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_replica_of_three_is_recovered_and_rebuilds_others() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put_pairs(0..20).await;
    let left = cluster.leader().await;
    for lost in (0..3).filter(|n| *n != left) {
        cluster.kill(lost).await;
    }
    // This write is unacknowledged, but recovery commits it.
    let group = cluster.group(left);
    let late = group.propose("key 20".into(), "value 20".into());
    assert!(tokio::time::timeout(Duration::from_millis(300), late).await.is_err());
    let others = [cluster.add().await, cluster.add().await];
    recover(&cluster, left, &others).await;
    cluster.put_pairs(21..30).await;
    let all = [left, others[0], others[1]];
    cluster.agree(&all, &recovered(pairs(0..30))).await;
    all.iter().for_each(|node| cluster.check_chunks(*node, &pairs(0..30)));
    // The group now survives without the recovered node too.
    cluster.kill(left).await;
    cluster.put_pairs(30..31).await;
    cluster.restart(left).await;
    cluster.agree(&all, &recovered(pairs(0..31))).await;
}

/// A metaserver stores a snapshot in a table that its next start prefers to the recovered one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_waits_for_the_snapshot_part_that_is_being_stored() {
    let mut cluster = Cluster::with(3, QUICK, 1 << 20).await;
    cluster.form(3).await;
    let filler = "f".repeat(16 << 10);
    cluster.put("filler", &filler).await;
    cluster.put_pairs(0..20).await;
    let mut contents = pairs(0..20);
    contents.insert("filler".into(), filler.clone().into());
    cluster.agree(&[0, 1, 2], &contents).await;
    let late = (cluster.leader().await + 1) % 3;
    let store = &cluster.nodes[late].running.as_ref().expect("running").store;
    checkpoint(store).await.expect("a checkpoint");
    cluster.kill(late).await;
    // These writes exceed the log, and change no value.
    for _ in 0..200 {
        cluster.put("filler", &filler).await;
    }
    let gate = cluster.nodes[late].part_gate.clone();
    let arrivals = || gate.arrivals.load(Ordering::Relaxed);
    let closed = gate.lock.lock().await;
    cluster.restart(late).await;
    wait_for("the first part", || (arrivals() > 0).then_some(())).await;

    let expected = report(&cluster, late).newest_config.expect("a configuration");
    let mut recovery = pin!(cluster.host(late).force_recover(GROUP, expected));
    let early = tokio::time::timeout(Duration::from_secs(1), &mut recovery).await;
    assert!(early.is_err(), "the recovery has ended while a part was being stored");
    drop(closed);
    recovery.await.expect("recovered");
    cluster.agree(&[late], &recovered(contents.clone())).await;
    cluster.check_chunks(late, &contents);
    assert_eq!(arrivals(), 1, "queued parts were stored after the stop");
}

/// The removed members are running and do not know about the recovery.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_replica_ignores_its_former_peers() {
    let mut cluster = Cluster::start(3).await;
    cluster.form(3).await;
    cluster.put_pairs(0..5).await;
    let left = cluster.leader().await;
    let given_up: Vec<usize> = (0..3).filter(|n| *n != left).collect();
    for node in &given_up {
        cluster.kill(*node).await;
    }
    let expected = report(&cluster, left).newest_config.expect("a configuration");
    cluster.host(left).force_recover(GROUP, expected).await.expect("recovered");
    wait_for("it to lead alone", || report(&cluster, left).is_leader.then_some(())).await;
    for node in &given_up {
        cluster.restart(*node).await;
    }
    let elected = || given_up.iter().any(|node| report(&cluster, *node).is_leader);
    wait_for("them to elect one of them", || elected().then_some(())).await;
    for n in 5..15 {
        let (key, value) = (format!("key {n}"), format!("value {n}"));
        cluster.group(left).propose(key.into(), value.into()).await.expect("it still leads");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.agree(&[left], &recovered(pairs(0..15))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_replicas_keep_their_data_but_form_no_quorum_until_they_are_resumed() {
    // The only voter needs no peer to elect itself.
    for (voters, suspended) in [(3, 1..3), (1, 0..1)] {
        let mut cluster = Cluster::start(voters).await;
        cluster.form(voters).await;
        cluster.put_pairs(0..5).await;
        let all = Vec::from_iter(0..voters);
        cluster.agree(&all, &pairs(0..5)).await;
        for node in &all {
            cluster.kill(*node).await;
        }
        for node in suspended.clone() {
            cluster.nodes[node].suspended.insert(GROUP);
        }
        for node in &all {
            cluster.restart(*node).await;
        }
        let logs = || Vec::from_iter(all.iter().map(|node| report(&cluster, *node).last));
        let before = logs();
        assert!(before.iter().all(Option::is_some));
        tokio::time::sleep(4 * cluster.timing.election_max).await;
        assert!(all.iter().all(|node| !report(&cluster, *node).is_leader));
        assert_eq!(logs(), before);
        assert!(cluster.host(suspended.start).group(GROUP).is_none());
        let created = cluster.host(suspended.start).create_group(GROUP).await;
        assert!(matches!(created, Err(HostError::Exists(_))));

        for node in suspended {
            cluster.host(node).resume([GROUP]);
        }
        cluster.put_pairs(5..6).await;
        cluster.agree(&all, &pairs(0..6)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_replica_leaves_the_wal_to_other_groups_and_can_be_dropped() {
    let mut cluster = Cluster::start(1).await;
    cluster.form(1).await;
    cluster.put_pairs(0..5).await;
    cluster.kill(0).await;
    cluster.nodes[0].suspended.insert(GROUP);
    cluster.restart(0).await;
    cluster.form_group(CHILD, 1).await;
    let filler = "x".repeat(64 << 10);
    for _ in 0..3 * cluster.wal_len / filler.len() as u64 {
        cluster.put_to(CHILD, "filler", &filler).await;
    }
    cluster.kill(0).await;
    cluster.restart(0).await;
    cluster.host(0).resume([GROUP]);
    cluster.agree(&[0], &pairs(0..5)).await;

    cluster.kill(0).await;
    cluster.restart(0).await;
    cluster.host(0).drop_group(GROUP).await.expect("dropped");
    assert!(cluster.host(0).reports().iter().all(|report| report.id != GROUP));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_unrecoverable_entries_leads_after_forced_recovery() {
    let Fixture { mut cluster, leader, follower, behind, .. } = fixture().await;
    cluster.kill(follower).await;
    cluster.kill(leader).await;
    let disk = &cluster.nodes[follower].disk;
    disk.find(value(3).as_bytes()).iter().for_each(|at| disk.flip_bit(at + 100, 1));
    cluster.restart(follower).await;
    cluster.restart(behind).await;
    assert!(report(&cluster, follower).incomplete);
    cluster.host(behind).drop_group(GROUP).await.expect("dropped");
    let blank = cluster.add().await;
    recover(&cluster, follower, &[behind, blank]).await;
    assert_eq!(log_end(&cluster, follower).1, None);
    cluster.put("last", "value").await;
    let mut expected = Map::from([("first".into(), "value".into())]);
    expected.extend((0..3).map(|n| (format!("key {n}").into(), value(n).into())));
    expected.insert("last".into(), "value".into());
    cluster.agree(&[follower, behind, blank], &recovered(expected)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_leads_again_after_it_gives_up_its_corrupt_entries() {
    let mut cluster = Cluster::start(1).await;
    cluster.form(1).await;
    for n in 0..6 {
        cluster.put(&format!("key {n}"), &value(n)).await;
    }
    // Before the idle WAL is marked, corruption looks like a torn write.
    tokio::time::sleep(Duration::from_millis(400)).await;
    cluster.kill(0).await;
    let disk = &cluster.nodes[0].disk;
    disk.find(value(3).as_bytes()).iter().for_each(|at| disk.flip_bit(at + 100, 1));
    cluster.restart(0).await;
    assert!(report(&cluster, 0).incomplete);
    let expected = report(&cluster, 0).newest_config.expect("a configuration");
    cluster.host(0).force_recover(GROUP, expected).await.expect("recovered");
    wait_for("it to lead", || report(&cluster, 0).is_leader.then_some(())).await;
    cluster.put("last", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_replica_reports_its_configuration_as_soon_as_its_host_has_started() {
    let mut cluster = Cluster::start(1).await;
    cluster.form(1).await;
    cluster.put_pairs(0..3).await;
    let before = report(&cluster, 0).newest_config;
    for _ in 0..20 {
        cluster.kill(0).await;
        cluster.restart(0).await;
        assert_eq!(report(&cluster, 0).newest_config, before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_machine_of_the_only_voter_learns_of_every_recovery() {
    let mut cluster = Cluster::start(1).await;
    cluster.form(1).await;
    cluster.put_pairs(0..3).await;
    for _ in 0..2 {
        cluster.put(RECOVERED, "not yet").await;
        let expected = report(&cluster, 0).newest_config.expect("a configuration");
        cluster.host(0).force_recover(GROUP, expected).await.expect("recovered");
        cluster.agree(&[0], &recovered(pairs(0..3))).await;
        cluster.kill(0).await;
        cluster.restart(0).await;
        cluster.agree(&[0], &recovered(pairs(0..3))).await;
    }
    // Adding a learner keeps the voters too, but is no recovery.
    cluster.put(RECOVERED, "not again").await;
    let learner = cluster.add().await;
    cluster.host(learner).create_group(GROUP).await.expect("created");
    let config = report(&cluster, 0).config_index.expect("committed");
    let (voters, learners) = (cluster.devices(&[0]), cluster.devices(&[learner]));
    cluster.group(0).change_membership(config, voters, learners).await.expect("added");
    let mut expected = pairs(0..3);
    expected.insert(RECOVERED.into(), "not again".into());
    cluster.agree(&[0, learner], &expected).await;
}

/// A recovery starts a second state machine on the same chunks, and a removal deletes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_replica_leaves_its_backlog_to_the_recovered_one() {
    const COMMANDS: u64 = 50;
    let cluster = Cluster::start(1).await;
    cluster.form(1).await;
    cluster.put_pairs(0..1).await;
    let group = cluster.group(0);
    let last_index = || group.core.group.log_state().last.expect("an entry").index;
    let end = last_index() + COMMANDS;
    let mut expected = pairs(0..1);
    for n in 0..COMMANDS {
        let (group, key) = (group.clone(), format!("slow {n}"));
        expected.insert(key.clone().into(), SLOW.into());
        tokio::spawn(async move { group.propose(key.into(), SLOW.into()).await });
    }
    let is_applying = || last_index() == end && cluster.map(0).len() > 1;
    wait_for("a backlog", || is_applying().then_some(())).await;

    group.core.stop().await;
    let at_stop = cluster.map(0).len();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.map(0).len(), at_stop, "commands were applied after the stop");

    let config = report(&cluster, 0).newest_config.expect("a configuration");
    cluster.host(0).force_recover(GROUP, config).await.expect("recovered");
    cluster.agree(&[0], &recovered(expected)).await;
}
