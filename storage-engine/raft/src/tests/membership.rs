//! Membership changes.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_testbed::script::{self, until_true};
use curve_types::DeviceId;
use futures::FutureExt;
use openraft::EntryPayload;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::pairs;
use crate::types::{Membership, NodeId};
use crate::{ChangeError, GroupReport};

fn report(cluster: &Cluster, number: usize) -> GroupReport {
    cluster.group(number).core.report()
}

#[test]
fn a_dead_member_is_replaced_by_a_learner_that_caught_up() {
    script::run(async || {
        let mut cluster = Cluster::start(4).await;
        cluster.form(3).await;
        cluster.put_pairs(0..20).await;
        let dead = (cluster.leader().await + 1) % 3;
        cluster.kill(dead).await;
        let leader = cluster.leader().await;
        cluster.create_group(GROUP, 3).await;
        let old = cluster.devices(&[0, 1, 2]);
        let newcomer = cluster.nodes[3].device;
        let index = report(&cluster, leader).config_index.expect("configuration");
        let group = cluster.group(leader);
        let index = group
            .change_membership(index, old.clone(), BTreeSet::from([newcomer]))
            .await
            .expect("add a learner");
        until_true("the learner to catch up", || {
            report(&cluster, leader).caught_up.contains(&newcomer)
        })
        .await;
        let mut voters = old;
        voters.remove(&cluster.nodes[dead].device);
        voters.insert(newcomer);
        let index =
            group.change_membership(index, voters.clone(), BTreeSet::new()).await.expect("replace");
        let now = report(&cluster, leader);
        assert_eq!(
            (now.voters, now.learners, now.config_index),
            (voters, BTreeSet::new(), Some(index))
        );
        assert!(!now.changing);

        // The new voter counts towards the quorum, so another node may fail.
        let other = (0..3).find(|n| *n != dead && *n != leader).expect("three");
        cluster.kill(other).await;
        cluster.put("key 20", "value 20").await;
        cluster.agree(&[leader, 3], &pairs(0..21)).await;
        cluster.check_chunks(3, &pairs(0..21));
    });
}

#[test]
fn a_change_for_another_configuration_is_refused() {
    script::run(async || {
        let cluster = Cluster::start(4).await;
        cluster.form(3).await;
        cluster.put("key", "value").await;
        let leader = cluster.leader().await;
        let group = cluster.group(leader);
        let index = report(&cluster, leader).config_index.expect("configuration");
        let voters = cluster.devices(&[0, 1, 2]);
        let newcomer = BTreeSet::from([cluster.nodes[3].device]);
        let refused = group.change_membership(index + 1, voters.clone(), newcomer.clone()).await;
        assert_eq!(
            refused,
            Err(ChangeError::Unexpected { expected: index + 1, found: Some(index) })
        );
        group.change_membership(index, voters.clone(), newcomer.clone()).await.expect("add");
        let refused = group.change_membership(index, voters.clone(), BTreeSet::new()).await;
        assert!(matches!(refused, Err(ChangeError::Unexpected { .. })), "{refused:?}");
        // Not caught up: node 3 has no replica at all.
        let index = report(&cluster, leader).config_index.expect("configuration");
        let mut wanted = voters;
        wanted.extend(&newcomer);
        let refused = group.change_membership(index, wanted, BTreeSet::new()).await;
        assert_eq!(refused, Err(ChangeError::NotCaughtUp(cluster.nodes[3].device)));
        assert_eq!(report(&cluster, leader).learners, newcomer);
    });
}

#[test]
fn a_dropped_replica_leaves_nothing_and_can_be_recreated() {
    script::run(async || {
        let cluster = Cluster::start(4).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let leader = cluster.leader().await;
        let group = cluster.group(leader);
        let newcomer = BTreeSet::from([cluster.nodes[3].device]);
        let voters = cluster.devices(&[0, 1, 2]);
        // The leader's maintenance may still be checking whether the last change needs completing, and
        // its report may be stale.
        let change = async |learners: BTreeSet<_>| loop {
            let index = report(&cluster, leader).config_index.expect("configuration");
            match group.change_membership(index, voters.clone(), learners.clone()).await {
                Err(ChangeError::InProgress | ChangeError::Unexpected { .. }) => {
                    sleep(Duration::from_millis(20)).await;
                }
                changed => break changed,
            }
        };
        for round in 0..2 {
            cluster.create_group(GROUP, 3).await;
            change(newcomer.clone()).await.expect("add");
            cluster.agree(&[3], &pairs(0..1)).await;
            change(BTreeSet::new()).await.expect("remove");
            cluster.host(3).drop_group(GROUP).await.expect("drop");
            assert!(cluster.host(3).group(GROUP).is_none(), "round {round}");
        }
    });
}

#[test]
fn the_next_leader_finishes_an_interrupted_membership_change() {
    script::run(async || {
        let mut cluster = Cluster::start(4).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let leader = cluster.leader().await;
        let (old, newcomer) = (cluster.devices(&[0, 1, 2]), cluster.devices(&[3]));
        cluster.create_group(GROUP, 3).await;
        let index = report(&cluster, leader).config_index.expect("configuration");
        let group = cluster.group(leader);
        group.change_membership(index, old.clone(), newcomer).await.expect("add a learner");
        cluster.agree(&[3], &pairs(0..1)).await;

        let stays = (leader + 1) % 3;
        let wanted = cluster.devices(&[leader, stays, 3]);
        let ids =
            |set: &BTreeSet<DeviceId>| set.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let joint = Membership::new_with_defaults(vec![ids(&old), ids(&wanted)], []);
        // Take the lock as a running change would, so that this leader does not complete the change.
        let in_flight = group.core.changing.lock().await;
        let first_step = group.core.raft.append_membership(joint, EntryPayload::Blank, []);
        first_step.await.expect("first step");
        assert!(report(&cluster, leader).changing);
        cluster.kill(leader).await;
        drop(in_flight);

        let next = until_some("the change to be finished", || {
            [stays, 3].into_iter().find(|number| {
                let now = report(&cluster, *number);
                now.is_leader && !now.changing && now.voters == wanted
            })
        });
        let next = next.await;
        let index = report(&cluster, next).config_index.expect("configuration");
        let left = cluster.devices(&[stays, 3]);
        let changed = cluster.group(next).change_membership(index, left, BTreeSet::new()).await;
        changed.expect("remove the dead leader");
    });
}

#[test]
fn a_replica_whose_drop_was_cancelled_is_recreated_blank() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put("key", "value").await;
        // Polled once: gone from the host, still in the store.
        assert!(cluster.host(0).drop_group(GROUP).now_or_never().is_none());
        let group = cluster.create_group(GROUP, 0).await;
        assert!(group.core.is_blank(), "{:?}", group.core.report());
        assert!(cluster.map(0).is_empty());
    });
}

/// Makes `to`, which has no replica, the only voter in place of `from`.
async fn move_only_voter(cluster: &Cluster, from: usize, to: usize) {
    cluster.create_group(GROUP, to).await;
    let [old, new] = [from, to].map(|node| cluster.devices(&[node]));
    let (group, index) = (cluster.group(from), report(cluster, from).config_index);
    let added = group.change_membership(index.expect("a configuration"), old, new.clone()).await;
    until_true("it to catch up", || new.is_subset(&report(cluster, from).caught_up)).await;
    assert!(!report(cluster, to).is_leader);
    group.change_membership(added.expect("a learner"), new, BTreeSet::new()).await.expect("moved");
    until_true("it to lead", || report(cluster, to).is_leader).await;
    cluster.host(from).drop_group(GROUP).await.expect("dropped");
}

#[test]
fn a_former_only_voter_returns_without_replaying_its_own_configuration() {
    script::run(async || {
        let cluster = Cluster::start(2).await;
        cluster.form(1).await;
        cluster.put_pairs(0..200).await;
        move_only_voter(&cluster, 0, 1).await;
        let moved = report(&cluster, 1).config_index;
        move_only_voter(&cluster, 1, 0).await;
        let purged = cluster.group(0).core.group.log_state().last_purged;
        assert!(purged.map(|purged| purged.index) >= moved, "{purged:?}, {moved:?}");
        cluster.agree(&[0], &pairs(0..200)).await;
    });
}

#[test]
fn a_sender_pins_nothing_while_the_receiver_installs_its_snapshot() {
    script::run(async || {
        let cluster = Cluster::start(2).await;
        cluster.form(1).await;
        cluster.put_pairs(0..20).await;
        // A group that has moved sends a snapshot to its next learner.
        move_only_voter(&cluster, 0, 1).await;
        let references = || std::sync::Arc::strong_count(&cluster.nodes[1].maps.lock()[&GROUP]);
        let idle = references();
        let receiver = cluster.create_group(GROUP, 0).await;
        let stalled = receiver.core.installs.exclusive().await;
        let [learner, voter] = [0, 1].map(|node| cluster.devices(&[node]));
        let index = report(&cluster, 1).config_index.expect("a configuration");
        cluster.group(1).change_membership(index, voter, learner).await.expect("a learner");
        until_true("the install to begin", || !receiver.core.installs.is_idle()).await;
        assert_eq!(references(), idle);
        drop(stalled);
        cluster.agree(&[0], &pairs(0..20)).await;
    });
}

#[test]
fn a_restart_does_not_bring_back_the_configuration_of_a_former_only_voter() {
    script::run(async || {
        let mut cluster = Cluster::start(2).await;
        cluster.form(1).await;
        cluster.put_pairs(0..20).await;
        move_only_voter(&cluster, 0, 1).await;
        let moved = report(&cluster, 1).config_index;
        let [former, voter] = [0, 1].map(|node| cluster.devices(&[node]));
        let index = moved.expect("a configuration");
        cluster.group(1).change_membership(index, voter, former).await.expect("a learner");
        cluster.kill(1).await;
        cluster.restart(1).await;
        let purged = cluster.group(1).core.group.log_state().last_purged;
        assert!(purged.map(|purged| purged.index) >= moved, "{purged:?}, {moved:?}");
    });
}

#[test]
fn the_only_voter_has_no_quorum_once_its_successor_dies_in_the_change() {
    script::run(async || {
        let mut cluster = Cluster::start(2).await;
        cluster.form(1).await;
        cluster.put_pairs(0..5).await;
        cluster.create_group(GROUP, 1).await;
        let [old, new] = [0, 1].map(|node| cluster.devices(&[node]));
        let (group, index) = (cluster.group(0), report(&cluster, 0).config_index);
        let added =
            group.change_membership(index.expect("a configuration"), old, new.clone()).await;
        until_true("it to catch up", || new.is_subset(&report(&cluster, 0).caught_up)).await;
        cluster.kill(1).await;
        let change = group.change_membership(added.expect("a learner"), new, BTreeSet::new());
        assert!(timeout(Duration::from_millis(300), change).await.is_err());
        until_true("it to lose its quorum", || !report(&cluster, 0).has_quorum()).await;
    });
}

/// The majorities of both sets intersect, so Raft itself would need no joint configuration.
#[test]
fn a_change_from_two_voters_to_one_is_not_applied_as_a_forced_recovery() {
    script::run(async || {
        let cluster = Cluster::start(2).await;
        cluster.form(2).await;
        cluster.put_pairs(0..1).await;
        let leader = cluster.leader().await;
        let index = report(&cluster, leader).config_index.expect("configuration");
        let (group, alone) = (cluster.group(leader), cluster.devices(&[leader]));
        group.change_membership(index, alone, BTreeSet::new()).await.expect("changed");
        assert_eq!(cluster.map(leader), pairs(0..1));
    });
}
