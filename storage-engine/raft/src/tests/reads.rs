//! Safety of lease and ReadIndex reads.

use std::time::Duration;

use bytes::Bytes;
use curve_testbed::network::{self, Link};
use curve_testbed::script::{self, until_true};
use curve_types::DeviceId;
use tokio::time::timeout;

use super::cluster::{Cluster, GROUP};
use super::corruption::log_end;
use crate::codec::message;
use crate::types::NodeId;
use crate::{GroupHandle, ReadPolicy, Timing};

/// Three idle replicas.
struct Led {
    cluster: Cluster,
    leader: GroupHandle,
    leader_number: usize,
    others: [usize; 2],
}

impl Led {
    async fn start(policy: ReadPolicy) -> Self {
        let cluster = Cluster::with(3, 8 << 20, policy).await;
        let [leader_number, others @ ..] = cluster.form_with_pairs().await;
        Self { leader: cluster.group(leader_number), cluster, leader_number, others }
    }

    /// Waits until the leader has the follower's acknowledgement of its last entry.
    async fn wait_for_answer(&self, follower: usize) {
        let (core, id) = (&self.leader.core, NodeId(self.cluster.nodes[follower].device));
        let answered = core.await_metrics(|m| {
            let matched = m.replication.as_ref().and_then(|all| *all.get(&id)?);
            matched.map(|matched| matched.index) == m.last_log_index
        });
        answered.await.expect("Raft runs");
    }

    /// Holds back or releases the leader's messages to its followers.
    fn cut(&self, on: bool) {
        let name = |number: usize| self.cluster.nodes[number].name;
        let link = if on { Link::Held } else { Link::Open };
        for follower in self.others {
            network::set_link(name(self.leader_number), name(follower), link);
        }
    }

    /// Whether the leader serves a read within many round trips, but before any election.
    async fn reads(&self) -> bool {
        let read = timeout(Duration::from_millis(100), self.leader.read_barrier()).await;
        matches!(read, Ok(Ok(())))
    }
}

/// The new leader may accept writes long before the old lease expires.
#[test]
fn a_leadership_transfer_ends_lease_reads() {
    script::run(async || {
        let led = Led::start(ReadPolicy::Lease).await;
        led.cut(true);
        assert!(led.reads().await, "it has a lease");
        let to = led.cluster.nodes[led.others[0]].device;
        tokio::select! {
            biased;
            done = led.leader.hand_over(to) => panic!("the order cannot have arrived: {done:?}"),
            reads = led.reads() => assert!(!reads, "read by a lease that it gave up"),
        }
    });
}

/// `hand_over` repeats its offer, which can then reach Raft in a later term.
#[test]
fn an_offer_ends_lease_reads_in_the_term_that_it_is_sent_in() {
    script::run(async || {
        let led = Led::start(ReadPolicy::Lease).await;
        led.cut(true);
        let (core, term) = (&led.leader.core, led.leader.term());
        let to = NodeId(led.cluster.nodes[led.others[0]].device);
        assert!(core.transfer_term.allows_lease(term));
        core.raft.trigger().transfer_leader(to).await.expect("Raft runs");
        until_true("the lease to end", || !core.transfer_term.allows_lease(term)).await;
        assert!(!led.reads().await, "read by a lease that it gave up");
    });
}

/// The clients of a machine that was reverted with its memory reconnect, and its clock stood still.
#[test]
fn a_new_connection_ends_the_lease() {
    script::run(async || {
        let led = Led::start(ReadPolicy::Lease).await;
        led.cut(true);
        assert!(led.reads().await, "it has a lease");
        let connection = led.cluster.connect_as(DeviceId::random(), led.leader_number).await;
        connection.call(message::PROBE, GROUP.0, Bytes::new(), Bytes::new()).await.expect("answer");
        assert!(!led.reads().await, "read by a lease from before the connection");
        led.cut(false);
        assert_eq!(led.leader.read_barrier().await, Ok(()));
    });
}

#[test]
fn read_index_needs_a_quorum_for_every_read() {
    script::run(async || {
        let led = Led::start(ReadPolicy::ReadIndex).await;
        assert_eq!(led.leader.read_barrier().await, Ok(()));
        led.cut(true);
        assert!(!led.reads().await, "no quorum has confirmed the leader");
        led.cut(false);
        assert_eq!(led.leader.read_barrier().await, Ok(()));
    });
}

#[test]
fn followers_serve_reads_only_where_leases_are_trusted() {
    script::run(async || {
        for policy in [ReadPolicy::Lease, ReadPolicy::ReadIndex] {
            let led = Led::start(policy).await;
            let follower = led.cluster.group(led.others[0]);
            assert_eq!(follower.follows_at(follower.applied()), policy == ReadPolicy::Lease);
        }
    });
}

/// Slow disks delay the peers' replies to an append. Meanwhile the message with the new commit
/// index is lost. The late replies must not count as acknowledgements of that message.
#[test]
fn a_late_answer_does_not_renew_the_lease() {
    script::run(async || {
        let led = Led::start(ReadPolicy::Lease).await;
        let Led { cluster, leader, others: [quick, slow], .. } = &led;
        let late = Timing::default().lease * 3 / 2;
        cluster.set_disk_latency(*quick, late);
        cluster.set_disk_latency(*slow, late + Duration::from_millis(100));
        let before = log_end(cluster, *quick).0;
        let written = leader.propose("key 5".into(), "value 5".into());
        let loss = async {
            let has_entry = |follower: &usize| log_end(cluster, *follower).0 > before;
            until_true("the entry to arrive", || led.others.iter().all(has_entry)).await;
            led.cut(true);
        };
        tokio::join!(written, loss).0.expect("a quorum has it");
        led.wait_for_answer(*slow).await;

        assert!(!led.reads().await, "read by a lease that no quorum granted");
        led.cut(false);
        leader.read_barrier().await.expect("the peers hear it again");
    });
}
