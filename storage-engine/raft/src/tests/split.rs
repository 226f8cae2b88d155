//! Group splits.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use curve_testbed::script::{self, until_true};
use curve_types::CopysetId;
use tokio::time::Instant;

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::{CHILD, Map, SPLIT, moves, pairs};
use crate::GroupHandle;

/// Partitions `pairs(0..count)` into the parent's and the child's keys.
fn parts(count: usize) -> (Map, Map) {
    pairs(0..count).into_iter().partition(|(key, _)| !moves(key))
}

/// Writes each pair to the group that owns its key after the split.
async fn put_to_owners(cluster: &Cluster, range: Range<usize>) {
    for n in range {
        let key = format!("key {n}");
        let owner = if moves(key.as_bytes()) { CHILD } else { GROUP };
        cluster.put_to(owner, &key, &format!("value {n}")).await;
    }
}

/// Appends `count` entries to a group's log.
async fn fill(group: &GroupHandle, count: usize, value: Bytes) {
    // The reservations of more entries at once would fill the WAL.
    const AT_ONCE: usize = 200;
    for first in (0..count).step_by(AT_ONCE) {
        let puts = first..count.min(first + AT_ONCE);
        let puts = puts.map(|_| group.propose("filler".into(), value.clone()));
        for put in futures::future::join_all(puts).await {
            put.expect("committed");
        }
    }
}

async fn check(cluster: &Cluster, count: usize) {
    let (rest, part) = parts(count);
    cluster.agree(&[0, 1, 2], &rest).await;
    cluster.agree_on(CHILD, &[0, 1, 2], &part).await;
    for n in 0..3 {
        cluster.check_chunks(n, &rest);
        cluster.check_chunks_of(CHILD, n, &part);
    }
}

#[test]
fn parent_and_child_work_on_all_replicas() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put_pairs(0..30).await;
        cluster.put(SPLIT, "").await;
        let began = Instant::now();
        cluster.leader_of(CHILD).await;
        // The parent's leader campaigns every 100 ms. The election timeout would be 600 ms or more.
        assert!(began.elapsed() < Duration::from_millis(400), "{:?}", began.elapsed());
        put_to_owners(&cluster, 30..60).await;
        check(&cluster, 60).await;
        // Both groups survive a power loss.
        for n in 0..3 {
            cluster.kill(n).await;
        }
        for n in 0..3 {
            cluster.restart(n).await;
        }
        put_to_owners(&cluster, 60..70).await;
        check(&cluster, 70).await;
    });
}

#[test]
fn a_replica_that_was_down_splits_when_it_catches_up() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let late = (cluster.leader().await + 1) % 3;
        cluster.kill(late).await;
        cluster.put_pairs(1..20).await;
        cluster.put(SPLIT, "").await;
        put_to_owners(&cluster, 20..40).await;
        cluster.restart(late).await;
        check(&cluster, 40).await;
    });
}

#[test]
fn the_log_is_kept_until_a_majority_has_the_child() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let leader = cluster.leader().await;
        let (late, third) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(late).await;
        // More than a leader keeps for members that lag a little, and more than `solo` will have: any
        // group with an entry of the split's term, leader and index counts as the parent.
        let group = cluster.group(leader);
        fill(&group, 3000, Bytes::from_static(b"f")).await;
        cluster.put("key 0", "value 0").await;
        // `third` is too slow to create the child before it dies, so the child cannot elect a leader.
        cluster.set_disk_latency(third, Duration::from_millis(200));
        cluster.put(SPLIT, "").await;
        cluster.kill(third).await;
        let solo = cluster.initialize(CopysetId(9), leader, &[leader]).await;
        until_true("it to lead", || solo.is_leader()).await;
        let purged = |group: &GroupHandle| group.core.group.log_state().last_purged;
        // Only until purging begins: a WAL that is much fuller is purged regardless of splits.
        let store = cluster.store(leader).clone();
        while store.usage().log_sixteenths() < 8 && purged(&solo).is_none() {
            fill(&solo, 40, vec![7; 2000].into()).await;
        }
        until_some("a purge", || purged(&solo)).await;
        assert_eq!(purged(&group), None);
        cluster.restart(late).await;
        cluster.leader_of(CHILD).await;
        put_to_owners(&cluster, 1..10).await;
        let (mut rest, mut part) = parts(10);
        let owner = if moves(b"filler") { &mut part } else { &mut rest };
        owner.insert("filler".into(), "f".into());
        cluster.agree(&[leader, late], &rest).await;
        cluster.agree_on(CHILD, &[leader, late], &part).await;
    });
}

#[test]
fn a_replica_that_skips_the_split_gets_the_child_from_its_peers() {
    script::run(async || {
        let mut cluster = Cluster::with_wal(3, 1 << 20).await;
        cluster.form(3).await;
        cluster.put_pairs(0..10).await;
        let late = (cluster.leader().await + 1) % 3;
        cluster.kill(late).await;
        cluster.put(SPLIT, "").await;
        let others = [(late + 1) % 3, (late + 2) % 3];
        let log = |number: usize| cluster.group(number).core.group.log_state();
        let divided =
            others.iter().filter_map(|number| log(*number).last).map(|last| last.index).max();
        // Write until the split entry is purged from every log.
        let filler = "f".repeat(16 << 10);
        while others
            .iter()
            .any(|number| log(*number).last_purged.map(|purged| purged.index) < divided)
        {
            cluster.put("filler", &filler).await;
        }
        cluster.restart(late).await;
        let (mut rest, part) = parts(10);
        rest.insert("filler".into(), filler.into());
        cluster.agree(&[0, 1, 2], &rest).await;
        // In production, the MDS orders this.
        cluster.create_group(CHILD, late).await;
        cluster.agree_on(CHILD, &[0, 1, 2], &part).await;
        cluster.check_chunks_of(CHILD, late, &part);
    });
}
