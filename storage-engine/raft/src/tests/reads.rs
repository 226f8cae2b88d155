//! Safety of lease and ReadIndex reads.

use std::time::Duration;

use bytes::Bytes;
use curve_types::DeviceId;

use super::cluster::{Cluster, GROUP, Proxy, pairs, wait_for};
use super::corruption::log_end;
use crate::codec::message;
use crate::types::NodeId;
use crate::{GroupHandle, ReadPolicy, Timing};

/// Election timeouts do not expire during a test.
const QUIET: Timing = Timing {
    heartbeat: Duration::from_millis(150),
    election_min: Duration::from_secs(31),
    election_max: Duration::from_secs(60),
    lease: Duration::from_millis(700),
    vote_delay: Duration::from_millis(735),
};

/// Three replicas with one entry, and proxies between the leader and its followers.
struct Led {
    cluster: Cluster,
    leader: GroupHandle,
    others: [usize; 2],
    proxies: [Proxy; 2],
}

impl Led {
    async fn start(policy: ReadPolicy) -> Self {
        let mut cluster = Cluster::with(0, QUIET, 8 << 20).await;
        cluster.read_policy = policy;
        for _ in 0..3 {
            cluster.add().await;
        }
        let first = cluster.first_leader();
        let others = [(first + 1) % 3, (first + 2) % 3];
        let proxies =
            [cluster.proxy(first, others[0]).await, cluster.proxy(first, others[1]).await];
        cluster.form(3).await;
        cluster.elect_first_leader().await;
        cluster.put("key 0", "value 0").await;
        cluster.agree(&[0, 1, 2], &pairs(0..1)).await;
        let leader = cluster.group(first);
        let led = Self { cluster, leader, others, proxies };
        for follower in others {
            led.wait_for_answer(follower).await;
        }
        led
    }

    /// Waits until the leader has the follower's acknowledgement of its last entry.
    async fn wait_for_answer(&self, follower: usize) {
        let (core, id) = (&self.leader.core, NodeId(self.cluster.nodes[follower].device));
        wait_for("the follower's answer", || {
            core.with_metrics(|m| {
                let matched = (*m.replication.as_ref()?.get(&id)?)?;
                (Some(matched.index) == m.last_log_index).then_some(())
            })
        })
        .await;
    }

    /// Blocks or unblocks the leader's messages to its followers.
    fn cut(&self, on: bool) {
        self.proxies.iter().for_each(|proxy| proxy.cut.send_modify(|cut| *cut = on));
    }

    /// Whether the leader serves a read within one lease period.
    async fn reads(&self) -> bool {
        let read = tokio::time::timeout(QUIET.lease, self.leader.read_barrier()).await;
        matches!(read, Ok(Ok(())))
    }
}

/// The new leader may accept writes long before the old lease expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_transfer_ends_lease_reads() {
    let led = Led::start(ReadPolicy::Lease).await;
    led.cut(true);
    let to = led.cluster.nodes[led.others[0]].device;
    tokio::select! {
        biased;
        done = led.leader.hand_over(to) => panic!("the order cannot have arrived: {done:?}"),
        reads = led.reads() => assert!(!reads, "read by a lease that it gave up"),
    }
}

/// `hand_over` repeats its offer, which can then reach Raft in a later term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offer_ends_lease_reads_in_the_term_that_it_is_sent_in() {
    let led = Led::start(ReadPolicy::Lease).await;
    led.cut(true);
    let (core, term) = (&led.leader.core, led.leader.term());
    let to = NodeId(led.cluster.nodes[led.others[0]].device);
    assert!(core.transfer_term.allows_lease(term));
    core.raft.trigger().transfer_leader(to).await.expect("Raft runs");
    wait_for("the lease to end", || (!core.transfer_term.allows_lease(term)).then_some(())).await;
    assert!(!led.reads().await, "read by a lease that it gave up");
}

/// The clients of a machine that was reverted with its memory reconnect, and its clock stood still.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_connection_ends_the_lease() {
    let led = Led::start(ReadPolicy::Lease).await;
    led.cut(true);
    let connection = led.cluster.connect_as(DeviceId::random(), led.cluster.first_leader()).await;
    connection.call(message::PROBE, GROUP.0, Bytes::new(), Bytes::new()).await.expect("answer");
    assert!(!led.reads().await, "read by a lease from before the connection");
    led.cut(false);
    assert_eq!(led.leader.read_barrier().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_index_needs_a_quorum_for_every_read() {
    let led = Led::start(ReadPolicy::ReadIndex).await;
    assert_eq!(led.leader.read_barrier().await, Ok(()));
    led.cut(true);
    assert!(!led.reads().await, "no quorum has confirmed the leader");
    led.cut(false);
    assert_eq!(led.leader.read_barrier().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_serve_reads_only_where_leases_are_trusted() {
    for policy in [ReadPolicy::Lease, ReadPolicy::ReadIndex] {
        let led = Led::start(policy).await;
        let follower = led.cluster.group(led.others[0]);
        assert_eq!(follower.follows_at(follower.applied()), policy == ReadPolicy::Lease);
    }
}

/// Slow disks delay the peers' replies to an append. Meanwhile the message with the new commit
/// index is lost. The late replies must not count as acknowledgements of that message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_answer_does_not_renew_the_lease() {
    let led = Led::start(ReadPolicy::Lease).await;
    let Led { cluster, leader, others: [quick, slow], .. } = &led;
    // Two syncs must fit in the timeout of an append, which may queue behind an idle WAL's mark.
    let late = QUIET.lease * 3 / 2;
    cluster.nodes[*quick].disk.set_sync_time(late);
    cluster.nodes[*slow].disk.set_sync_time(late + Duration::from_millis(100));
    let before = log_end(cluster, *quick).0;
    let written = leader.propose("key 1".into(), "value 1".into());
    let loss = async {
        let has_entry = |follower: &usize| log_end(cluster, *follower).0 > before;
        wait_for("the entry to arrive", || led.others.iter().all(has_entry).then_some(())).await;
        led.cut(true);
    };
    tokio::join!(written, loss).0.expect("a quorum has it");
    led.wait_for_answer(*slow).await;

    assert!(!led.reads().await, "read by a lease that no quorum granted");
    led.cut(false);
    leader.read_barrier().await.expect("the peers hear it again");
}
