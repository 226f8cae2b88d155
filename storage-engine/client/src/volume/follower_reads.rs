//! Reads from a follower that is nearer than the leader.
//!
//! An exclusive session is the only writer. A follower is therefore current for it once it has
//! applied what the leader had when the session first asked, and the session's own writes. The
//! session asks again after each `LEASE`, and so learns of a fence that the follower has missed.
//! In every other case, and after any failure, the leader serves the read.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use curve_types::planted::{self, Bug};
use curve_types::{CopysetId, DeviceId};
use curve_wire::follower_read::{
    KIND_FOLLOWER_READ, KIND_READ_INDEX, LEASE, decode_index, with_index,
};
use curve_wire::proto::NearDevices;
use tokio::time::{Instant, timeout};

use super::Shared;
use super::submit::Outgoing;
use super::write_tracker::WriteTracker;

/// Longer than a chunkserver holds back a request for fairness.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);
/// After a follower did not answer.
const AVOID_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct FollowerReads {
    pub near: NearDevices,
    pub writes: WriteTracker,
    leases: BTreeMap<CopysetId, Lease>,
    failed_at: BTreeMap<DeviceId, Instant>,
}

#[derive(Clone, Copy)]
struct Lease {
    /// Includes all writes of earlier sessions.
    first_index: u64,
    asked_at: Instant,
}

impl FollowerReads {
    /// The nearest voter, unless the leader is as near.
    fn choose(&self, voters: &[DeviceId], leader: DeviceId) -> Option<DeviceId> {
        let distance = |device: &DeviceId| {
            let has = |ids: &&Vec<Bytes>| ids.iter().any(|id| id[..] == device.to_bytes());
            [&self.near.same_host, &self.near.same_zone].iter().position(has).unwrap_or(usize::MAX)
        };
        let is_usable = |device: &DeviceId| {
            self.failed_at.get(device).is_none_or(|at| at.elapsed() > AVOID_FOR)
        };
        let nearest = voters.iter().copied().filter(is_usable).min_by_key(distance)?;
        (distance(&nearest) < distance(&leader)).then_some(nearest)
    }
}

impl Shared {
    /// `read` is the request for the leader, which the caller sends after `None`.
    pub(super) async fn read_from_follower(
        &self,
        read: &Outgoing,
        deadline: Instant,
    ) -> Option<Bytes> {
        let ((route, leader), chunk) = (self.submitter.target(read.key)?, read.key.index);
        let (device, written, lease) = {
            let state = self.followers.lock();
            (
                state.choose(&route.voters, leader)?,
                state.writes.required(chunk)?,
                state.leases.get(&route.copyset).copied(),
            )
        };
        let lease = match lease {
            Some(lease)
                if lease.asked_at.elapsed() < LEASE || planted::has(Bug::EndlessFollowerReads) =>
            {
                lease
            }
            // Boxed, because it would enlarge the future of every read.
            _ => Box::pin(self.renew_read_lease(route.copyset, read, deadline)).await?,
        };
        let head = with_index(&read.head, written.max(lease.first_index));
        let request = Outgoing { kind: KIND_FOLLOWER_READ, head, ..read.clone() };
        let reply = timeout(FOLLOWER_TIMEOUT, self.submitter.ask(&request, &route, device)).await;
        let mut state = self.followers.lock();
        let Ok(Ok(reply)) = reply else {
            state.failed_at.insert(device, Instant::now());
            return None;
        };
        // The follower may have applied a write in flight before the leader has.
        state.writes.required(chunk)?;
        reply.ok().inspect(|data| _ = self.metrics.follower_read_bytes.inc_by(data.len() as u64))
    }

    async fn renew_read_lease(
        &self,
        copyset: CopysetId,
        read: &Outgoing,
        deadline: Instant,
    ) -> Option<Lease> {
        let (asked_at, request) =
            (Instant::now(), Outgoing { kind: KIND_READ_INDEX, ..read.clone() });
        let reply =
            self.submitter.submit(&request, deadline, &self.termination).await.answer.ok()?;
        // After a split, the index may be of another log.
        self.submitter.target(read.key).filter(|(route, _)| route.copyset == copyset)?;
        let (first_index, mut state) = (decode_index(&reply)?, self.followers.lock());
        let lease = state.leases.entry(copyset).or_insert(Lease { first_index, asked_at });
        lease.asked_at = asked_at;
        Some(*lease)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_comes_before_the_zone_and_the_leader_wins_a_tie() {
        let [host, zone, zone_too, far] = [1, 2, 3, 4].map(|n| DeviceId::from_bytes([n; 16]));
        let ids = |all: &[u8]| all.iter().map(|n| vec![*n; 16].into()).collect();
        let near = NearDevices { same_host: ids(&[1]), same_zone: ids(&[2, 3]) };
        let mut reads = FollowerReads { near, ..FollowerReads::default() };
        assert_eq!(reads.choose(&[far, zone, host], far), Some(host));
        assert_eq!(reads.choose(&[far, zone, zone_too], zone_too), None);
        reads.failed_at.insert(host, Instant::now());
        assert_eq!(reads.choose(&[far, zone, host], far), Some(zone));
    }
}
