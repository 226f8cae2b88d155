//! Forced recovery of groups that have permanently lost their quorum.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use curve_testbed::script::{self, until_true};
use curve_wire::auth::{Credentials, Principal};
use curve_wire::rpc::Connection;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, GROUP, PORT, serve};
use super::corruption::{Fixture, corrupt_value_3, fixture, log_end, value};
use super::key_value::{CHILD, Map, RECOVERED, pairs};
use crate::codec::message::{self, Content, PartHead, Refusal, SnapshotHead, read_reply};
use crate::types::SnapshotMeta;
use crate::{GroupReport, HostError, Timing};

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
    let outdated = cluster.force_recover(node, expected + 1).await;
    assert!(matches!(outdated, Err(HostError::Outdated(_))), "{outdated:?}");
    assert!(report(cluster, node).has_other_voters);
    cluster.force_recover(node, expected).await.expect("recovered");
    assert!(!report(cluster, node).has_other_voters);
    let alone = cluster.devices(&[node]);
    let leads = || report(cluster, node).is_leader && report(cluster, node).voters == alone;
    until_true("it to lead alone", leads).await;
    // Recovery is idempotent.
    cluster.force_recover(node, expected).await.expect("it is alone");
    assert!(leads());
    for other in others {
        cluster.create_group(GROUP, *other).await;
    }
    let added = cluster.devices(others);
    let group = cluster.group(node);
    let config = report(cluster, node).config_index.expect("committed");
    let config = group.change_membership(config, alone.clone(), added.clone()).await;
    until_true("them to catch up", || added.is_subset(&report(cluster, node).caught_up)).await;
    let all = alone.union(&added).copied().collect();
    group.change_membership(config.expect("learners"), all, [].into()).await.expect("voters");
}

#[test]
fn one_replica_of_three_is_recovered_and_rebuilds_others() {
    script::run(async || {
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
        assert!(timeout(Duration::from_millis(300), late).await.is_err());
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
    });
}

/// A metaserver stores a snapshot in a table that its next start prefers to the recovered one.
#[test]
fn a_recovery_waits_for_the_snapshot_part_that_is_being_stored() {
    script::run(async || {
        let (cluster, [leader, late, _]) = Cluster::with_pairs().await;
        let (sender, device) = (cluster.group(leader).core, cluster.nodes[late].device);
        let (last_log_id, history) = sender.replica.history();
        let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
        let head = SnapshotHead { transfer: 1, vote: sender.vote(), meta, state_len: 1, history };
        // The transfer runs on a simulated host of its own, which stands for a thread in a slow write.
        script::start("thread", serve(cluster.host(late).clone(), device, cluster.key.clone()))
            .await;
        let credentials =
            Credentials::peer(Principal::Peer { device: sender.device() }, &cluster.key);
        let opened = Connection::open(&format!("thread:{PORT}"), &credentials, device).await;
        let thread = opened.expect("open");
        let begun =
            thread.call(message::SNAPSHOT_BEGIN, GROUP.0, head.encode(), Bytes::new()).await;
        assert!(read_reply(begun.expect("answer").body).expect("reply").is_ok());
        script::pause("thread").await;
        let connection = cluster.connect_as(sender.device(), late).await;
        let part = PartHead { transfer: 1, seq: 0, content: Content::State }.encode();
        let queued = connection.send(message::SNAPSHOT_PART, GROUP.0, part, Bytes::from("x")).await;
        sleep(Duration::from_millis(10)).await;

        let expected = report(&cluster, late).newest_config.expect("a configuration");
        let mut recovery = pin!(cluster.force_recover(late, expected));
        let early = timeout(Duration::from_secs(1), &mut recovery).await;
        assert!(early.is_err(), "the recovery has ended while a part was being stored");
        script::resume("thread").await;
        recovery.await.expect("recovered");
        cluster.agree(&[late], &recovered(pairs(0..5))).await;
        cluster.check_chunks(late, &pairs(0..5));
        let reply = read_reply(queued.expect("sent").await.expect("answer").body).expect("reply");
        assert_eq!(reply.err(), Some(Refusal::Stopped), "a queued part was stored after the stop");
    });
}

/// The removed members are running and do not know about the recovery.
#[test]
fn a_recovered_replica_ignores_its_former_peers() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put_pairs(0..5).await;
        let left = cluster.leader().await;
        let given_up: Vec<usize> = (0..3).filter(|n| *n != left).collect();
        for node in &given_up {
            cluster.kill(*node).await;
        }
        let expected = report(&cluster, left).newest_config.expect("a configuration");
        cluster.force_recover(left, expected).await.expect("recovered");
        until_true("it to lead alone", || report(&cluster, left).is_leader).await;
        for node in &given_up {
            cluster.restart(*node).await;
        }
        let elected = || given_up.iter().any(|node| report(&cluster, *node).is_leader);
        until_true("them to elect one of them", elected).await;
        for n in 5..15 {
            let (key, value) = (format!("key {n}"), format!("value {n}"));
            cluster.group(left).propose(key.into(), value.into()).await.expect("it still leads");
            sleep(Duration::from_millis(50)).await;
        }
        cluster.agree(&[left], &recovered(pairs(0..15))).await;
    });
}

#[test]
fn suspended_replicas_keep_their_data_but_form_no_quorum_until_they_are_resumed() {
    script::run(async || {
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
            sleep(Timing::default().election_max * 4).await;
            assert!(all.iter().all(|node| !report(&cluster, *node).is_leader));
            assert_eq!(logs(), before);
            assert!(cluster.host(suspended.start).group(GROUP).is_none());
            let created =
                cluster.on(suspended.start, async |host| host.create_group(GROUP).await).await;
            assert!(matches!(created, Err(HostError::Exists(_))));

            for node in suspended {
                cluster.host(node).resume([GROUP]);
            }
            cluster.put_pairs(5..6).await;
            cluster.agree(&all, &pairs(0..6)).await;
        }
    });
}

#[test]
fn a_suspended_replica_leaves_the_wal_to_other_groups_and_can_be_dropped() {
    script::run(async || {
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
    });
}

#[test]
fn a_replica_with_unrecoverable_entries_leads_after_forced_recovery() {
    script::run(async || {
        let Fixture { mut cluster, leader, follower, behind, .. } = fixture().await;
        cluster.kill(follower).await;
        cluster.kill(leader).await;
        corrupt_value_3(&cluster, follower);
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
    });
}

#[test]
fn the_only_voter_leads_again_after_it_gives_up_its_corrupt_entries() {
    script::run(async || {
        let mut cluster = Cluster::start(1).await;
        cluster.form(1).await;
        for n in 0..6 {
            cluster.put(&format!("key {n}"), &value(n)).await;
        }
        // Before the idle WAL is marked, corruption looks like a torn write.
        sleep(Duration::from_millis(400)).await;
        cluster.kill(0).await;
        corrupt_value_3(&cluster, 0);
        cluster.restart(0).await;
        assert!(report(&cluster, 0).incomplete);
        let expected = report(&cluster, 0).newest_config.expect("a configuration");
        cluster.force_recover(0, expected).await.expect("recovered");
        until_true("it to lead", || report(&cluster, 0).is_leader).await;
        cluster.put("last", "value").await;
    });
}

#[test]
fn a_replica_reports_its_configuration_as_soon_as_its_host_has_started() {
    script::run(async || {
        let mut cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put_pairs(0..3).await;
        let before = report(&cluster, 0).newest_config;
        cluster.kill(0).await;
        let reports = cluster.try_restart(0).await.expect("start");
        assert_eq!(reports[0].newest_config, before);
    });
}

#[test]
fn the_state_machine_of_the_only_voter_learns_of_every_recovery() {
    script::run(async || {
        let mut cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put_pairs(0..3).await;
        for _ in 0..2 {
            cluster.put(RECOVERED, "not yet").await;
            let expected = report(&cluster, 0).newest_config.expect("a configuration");
            cluster.force_recover(0, expected).await.expect("recovered");
            cluster.agree(&[0], &recovered(pairs(0..3))).await;
            cluster.kill(0).await;
            cluster.restart(0).await;
            cluster.agree(&[0], &recovered(pairs(0..3))).await;
        }
        // Adding a learner keeps the voters too, but is no recovery.
        cluster.put(RECOVERED, "not again").await;
        let learner = cluster.add().await;
        cluster.create_group(GROUP, learner).await;
        let config = report(&cluster, 0).config_index.expect("committed");
        let (voters, learners) = (cluster.devices(&[0]), cluster.devices(&[learner]));
        cluster.group(0).change_membership(config, voters, learners).await.expect("added");
        let mut expected = pairs(0..3);
        expected.insert(RECOVERED.into(), "not again".into());
        cluster.agree(&[0, learner], &expected).await;
    });
}

/// A recovery starts a second state machine on the same chunks, and a removal deletes them.
#[test]
fn a_stopped_replica_leaves_its_backlog_to_the_recovered_one() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put_pairs(0..1).await;
        let group = cluster.group(0);
        cluster.set_stalled(0, true);
        let proposals = pairs(1..10).into_iter().map(|(key, value)| group.propose(key, value));
        let backlog = timeout(Duration::from_millis(100), futures::future::join_all(proposals));
        assert!(backlog.await.is_err());
        assert_eq!(group.core.group.committed(), group.core.group.log_state().last);

        group.core.stop().await;
        cluster.set_stalled(0, false);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.map(0), pairs(0..1), "commands were applied after the stop");

        let config = report(&cluster, 0).newest_config.expect("a configuration");
        cluster.force_recover(0, config).await.expect("recovered");
        cluster.agree(&[0], &recovered(pairs(0..10))).await;
    });
}
