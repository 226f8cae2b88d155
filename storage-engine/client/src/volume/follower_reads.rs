//! Reads from a follower that is nearer than the leader.
//!
//! An exclusive session is the only writer. A follower is therefore current for it once it has
//! applied what the leader had when the session first asked, and the session's own writes. The
//! session reads from a leader once per `LEASE`, to learn of a fence that the follower missed.
//! In every other case, and after any failure, the leader serves the read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::NearDevices;
use curve_types::planted::{self, Bug};
use curve_types::{ChunkKey, CopysetId, DeviceId};
use curve_wire::follower_read::{KIND_FOLLOWER_READ, KIND_READ_INDEX, LEASE, Position};
use tokio::time::{Instant, timeout};

use super::Shared;
use super::site::Site;
use super::submit::Outgoing;
use super::write_tracker::WriteTracker;
use crate::mds::Route;
use crate::{BlockError, clock};

/// Longer than a chunkserver holds back a request for fairness.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);
/// After a follower did not answer.
const AVOID_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct FollowerReads {
    pub near: NearDevices,
    pub writes: WriteTracker,
    /// Positions that include all writes of earlier sessions.
    first: BTreeMap<CopysetId, Position>,
    /// When a read was sent that a leader accepted. Any leader will do, because a fence is complete
    /// only once all have it. On `clock`, so that the lease also expires during a suspend.
    confirmed_at: Option<Duration>,
    failed_at: BTreeMap<DeviceId, Instant>,
}

impl FollowerReads {
    fn has_lease(&self) -> bool {
        self.confirmed_at
            .is_some_and(|at| clock::now() < at + LEASE || planted::has(Bug::EndlessFollowerReads))
    }

    fn has_near_devices(&self) -> bool {
        !self.near.same_host.is_empty() || !self.near.same_zone.is_empty()
    }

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
    /// `read` is the request for the leader.
    pub(super) async fn read_from_nearest(
        &self,
        site: &Site,
        read: &Outgoing,
        deadline: Instant,
    ) -> Result<Bytes, BlockError> {
        if let Some((route, device)) = nearer_follower(site, read.key)
            && let Some(data) = self.read_from_follower(site, read, &route, device, deadline).await
        {
            self.metrics.follower_read_bytes.inc_by(data.len() as u64);
            return self.termination.check().map(|()| data);
        }
        let asked_at = clock::now();
        let data = site.submitter.submit(read, deadline, &self.termination).await.answer?;
        site.followers.lock().confirmed_at = Some(asked_at);
        Ok(data)
    }

    async fn read_from_follower(
        &self,
        site: &Site,
        read: &Outgoing,
        route: &Route,
        device: DeviceId,
        deadline: Instant,
    ) -> Option<Bytes> {
        let (written, first) = {
            let state = Some(site.followers.lock()).filter(|state| state.has_lease())?;
            (state.writes.required(read.key.index)?, state.first.get(&route.copyset).copied())
        };
        let first = match first {
            Some(first) => first,
            // Boxed, because it would enlarge the future of every read.
            None => Box::pin(self.first_position(site, route.copyset, read, deadline)).await?,
        };
        let head = written.max(first).appended_to(&read.head);
        let request = Outgoing { kind: KIND_FOLLOWER_READ, head, ..read.clone() };
        let reply = timeout(FOLLOWER_TIMEOUT, site.submitter.ask(&request, route, device)).await;
        let mut state = site.followers.lock();
        let Ok(Ok(reply)) = reply else {
            state.failed_at.insert(device, Instant::now());
            return None;
        };
        // The follower may have applied a write in flight before the leader has.
        state.writes.required(read.key.index)?;
        reply.ok().filter(|_| state.has_lease())
    }

    async fn first_position(
        &self,
        site: &Site,
        copyset: CopysetId,
        read: &Outgoing,
        deadline: Instant,
    ) -> Option<Position> {
        let request = Outgoing { kind: KIND_READ_INDEX, ..read.clone() };
        let reply =
            site.submitter.submit(&request, deadline, &self.termination).await.answer.ok()?;
        // After a split, the position may be in another log.
        site.submitter.target(read.key).filter(|(route, _)| route.copyset == copyset)?;
        Some(*site.followers.lock().first.entry(copyset).or_insert(Position::decode(&reply)?))
    }
}

fn nearer_follower(site: &Site, key: ChunkKey) -> Option<(Arc<Route>, DeviceId)> {
    if !site.followers.lock().has_near_devices() {
        return None;
    }
    let (route, leader) = site.submitter.target(key)?;
    let device = site.followers.lock().choose(&route.voters, leader)?;
    Some((route, device))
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
