//! Normal operation: replication, reads, restarts and catch-up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_testbed::script::{self, until, until_true};
use curve_types::CopysetId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::{Cluster, GROUP, until_some};
use super::key_value::pairs;
use crate::state_machine::replica::APPLY_BYTES_MAX;
use crate::{GroupHandle, ProposeError, ReadError, ReadPolicy};

#[test]
fn all_replicas_converge_to_the_same_state() {
    script::run(async || {
        let cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let expected = pairs(0..50);
        cluster.put_pairs(0..50).await;
        cluster.agree(&[0, 1, 2], &expected).await;
        (0..3).for_each(|n| cluster.check_chunks(n, &expected));
        let leader = cluster.leader().await;
        let answer = cluster.group(leader).propose("key 3".into(), "again".into()).await;
        assert_eq!(answer, Ok(Bytes::from("value 3")), "the answer is the state machine's");
    });
}

#[test]
fn followers_refuse_and_name_the_leader() {
    script::run(async || {
        let cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let leader = cluster.leader().await;
        let named = Some(cluster.nodes[leader].device);
        for n in (0..3).filter(|n| *n != leader) {
            let group = cluster.group(n);
            until_true("the follower to know its leader", || group.leader() == named).await;
            let proposed = group.propose("k".into(), "v".into()).await;
            assert_eq!(proposed, Err(ProposeError::NotLeader { leader: named }));
            assert_eq!(group.read_barrier().await, Err(ReadError::NotLeader { leader: named }));
        }
    });
}

async fn read_by(policy: ReadPolicy) {
    let cluster = Cluster::with(3, 8 << 20, policy).await;
    cluster.form(3).await;
    for n in 0..20 {
        cluster.put("key", &n.to_string()).await;
        let leader = cluster.leader().await;
        cluster.group(leader).read_barrier().await.expect("read");
        assert_eq!(cluster.map(leader)[&b"key"[..]], n.to_string());
    }
    let leader = cluster.leader().await;
    let metrics = &cluster.group(leader).core.shared.metrics;
    let (lease, index) = (metrics.lease_reads.get(), metrics.index_reads.get());
    match policy {
        ReadPolicy::Lease => assert!(lease > 0, "no read was served by lease"),
        ReadPolicy::ReadIndex => assert_eq!((lease, index), (0, 20)),
    }
}

#[test]
fn a_leader_reads_by_lease() {
    script::run(async || {
        read_by(ReadPolicy::Lease).await;
    });
}

#[test]
fn a_leader_reads_by_asking_a_quorum() {
    script::run(async || {
        read_by(ReadPolicy::ReadIndex).await;
    });
}

#[test]
fn acknowledged_entries_survive_a_power_loss_of_all_replicas() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put_pairs(0..30).await;
        for n in 0..3 {
            cluster.kill(n).await;
        }
        for n in 0..3 {
            cluster.restart(n).await;
        }
        cluster.put("key 30", "value 30").await;
        let expected = pairs(0..31);
        cluster.agree(&[0, 1, 2], &expected).await;
        (0..3).for_each(|n| cluster.check_chunks(n, &expected));
    });
}

#[test]
fn a_follower_that_missed_purged_entries_gets_a_snapshot() {
    script::run(async || {
        let mut cluster = Cluster::with_wal(3, 1 << 20).await;
        cluster.form(3).await;
        cluster.put("key 0", "value 0").await;
        let leader = cluster.leader().await;
        let late = (leader + 1) % 3;
        cluster.kill(late).await;
        // Several times the length of the log: it must have been purged meanwhile.
        let filler = "f".repeat(16 << 10);
        for _ in 0..200 {
            cluster.put("filler", &filler).await;
        }
        cluster.put_pairs(1..20).await;
        let mut expected = pairs(0..20);
        expected.insert("filler".into(), filler.clone().into());
        cluster.restart(late).await;
        cluster.agree(&[0, 1, 2], &expected).await;
        cluster.check_chunks(late, &expected);
        // The counter is incremented just after the state becomes visible.
        let group = cluster.group(late);
        let installed = || group.core.shared.metrics.snapshots_installed.get();
        until_true("a snapshot to be installed", || installed() > 0).await;

        // The installed state is durable, and the log continues from it.
        cluster.put("key 20", "value 20").await;
        expected.extend(pairs(20..21));
        cluster.agree(&[late], &expected).await;
        cluster.kill(late).await;
        cluster.restart(late).await;
        cluster.put("key 21", "value 21").await;
        expected.extend(pairs(21..22));
        cluster.agree(&[0, 1, 2], &expected).await;
    });
}

#[test]
fn reports_include_the_leader_and_the_membership() {
    script::run(async || {
        let cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key", "value").await;
        let leader = cluster.leader().await;
        let all = cluster.devices(&[0, 1, 2]);
        let report = until_some("all members caught up", || {
            let report = cluster.host(leader).reports().pop()?;
            (report.caught_up == all && report.reachable == all).then_some(report)
        })
        .await;
        assert_eq!((report.id, report.voters, report.changing), (GROUP, all, false));
        assert!(report.is_leader && report.failure.is_none() && report.config_index.is_some());
        let follower = cluster.host((leader + 1) % 3).reports().pop().expect("report");
        assert!(!follower.is_leader && follower.caught_up.is_empty());
    });
}

#[test]
fn a_leader_without_followers_reports_no_quorum() {
    script::run(async || {
        let mut cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put("key", "value").await;
        let leader = cluster.leader().await;
        let has_quorum = |cluster: &Cluster| {
            let report = cluster.host(leader).reports().pop().expect("a group");
            assert!(report.is_leader, "it cannot know better");
            report.has_quorum()
        };
        until_true("a leader with followers", || has_quorum(&cluster)).await;
        for other in (0..3).filter(|node| *node != leader) {
            cluster.kill(other).await;
        }
        until_true("one without", || !has_quorum(&cluster)).await;
    });
}

#[test]
fn a_burst_of_small_entries_is_admitted_only_as_far_as_the_wal_can_reserve_it() {
    script::run(async || {
        const BURST: usize = 5000;
        let cluster = Cluster::start(3).await;
        cluster.form(3).await;
        let group = cluster.group(cluster.leader().await);
        let blocks = cluster.wal_len as usize / 4096;
        let admission = &group.core.shared.wal_admission;
        let admitted: Vec<_> = (0..BURST).map_while(|_| admission.admit_proposal(1)).collect();
        assert!((blocks / 2..blocks).contains(&admitted.len()), "{}", admitted.len());
        drop(admitted);
        assert!(admission.admit_append(&group.core.group, blocks, blocks).is_none());

        let puts = (0..BURST).map(|_| group.propose("key 0".into(), "value 0".into()));
        for put in futures::future::join_all(puts).await {
            assert!(!matches!(put, Err(ProposeError::Stopped)));
        }
        cluster.put("key 0", "value 0").await;
        cluster.agree(&[0, 1, 2], &pairs(0..1)).await;
    });
}

#[test]
fn commands_that_commit_together_are_applied_whole_beyond_the_read_ahead() {
    script::run(async || {
        const LEN: usize = 4096;
        let cluster = Cluster::with_wal(1, 64 << 20).await;
        cluster.form(1).await;
        let group = cluster.group(cluster.leader().await);
        let value = |n: usize| Bytes::from(format!("{n:LEN$}"));
        let count = 2 * APPLY_BYTES_MAX / LEN;
        let proposals = (0..count).map(|n| group.propose("key 0".into(), value(n)));
        let all = tokio::task::unconstrained(futures::future::try_join_all(proposals));
        // Each answer is the value before, so every value but the last comes back once.
        let mut seen = all.await.expect("committed");
        seen.push(cluster.map(0)[&b"key 0"[..]].clone());
        seen.sort();
        assert!(seen[1..].iter().cloned().eq((0..count).map(value)));
    });
}

#[test]
fn requests_that_arrive_together_share_a_round_and_groups_share_a_sync() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        let mut groups = Vec::new();
        for id in (1..=4).map(CopysetId) {
            cluster.form_group(id, 1).await;
            cluster.leader_of(id).await;
            groups.push(cluster.host(0).group(id).expect("formed"));
        }
        let shared = groups[0].core.shared.clone();
        let counts = || (shared.metrics.rounds.get(), shared.store.usage().wal_batches_written);
        // The WAL gets its marks and commit records meanwhile.
        sleep(Duration::from_millis(1500)).await;
        let before = counts();
        // A task spawns the requests, as the reader of a connection does.
        let reader = cluster.on(0, async |_| {
            let propose = |it: GroupHandle| async move { it.propose("k".into(), "v".into()).await };
            let requests = groups.into_iter().cycle().take(16);
            requests.map(propose).collect::<JoinSet<_>>().join_all().await
        });
        assert!(reader.await.iter().all(Result::is_ok));
        assert_eq!(counts(), (before.0 + 4, before.1 + 1));
    });
}

#[test]
fn a_leader_keeps_a_payload_in_memory_only_until_every_member_has_it() {
    script::run(async || {
        let (mut cluster, [leader, absent, _]) = Cluster::with_pairs().await;
        let group = cluster.group(leader);
        cluster.kill(absent).await;
        let memory = Arc::<[u8]>::from([7; 4096]);
        group.propose("key".into(), Bytes::from_owner(memory.clone())).await.expect("committed");
        let index = group.applied().index;
        let other = "x".repeat(4096);
        for _ in 0..3 {
            cluster.put("key", &other).await;
        }
        assert!(Arc::strong_count(&memory) > 1, "the absent member still needs it");

        cluster.restart(absent).await;
        until("the release of the payload", async || {
            cluster.put("key", &other).await;
            (Arc::strong_count(&memory) == 1).then_some(()).ok_or("it is in memory")
        })
        .await;
        let entries = group.core.group.entries(index..index + 1, usize::MAX).expect("read");
        assert_eq!(entries[0].payload[..], memory[..], "it is read from the device");
    });
}
