//! Measures the timeouts of file locks, block reservations and quota grants on the monotonic clock.
//!
//! Their records have the wall-clock time of a leader. A step of that clock, or a next leader whose
//! clock differs, would end them while a mount still relies on them. So the leader decides which
//! have expired, and logs that with the mutation.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::file::RESERVATION_TTL;
use curve_api::proto::RecordStamp;
use curve_types::{SessionId, VolumeId};
use tokio::time::Instant;

use crate::{ABANDONED_LOCK_TIMEOUT_NS, GRANT_TIMEOUT_NS};

const KEEPALIVES_KEPT_FOR: Duration =
    Duration::from_nanos(ABANDONED_LOCK_TIMEOUT_NS.unsigned_abs());

/// When this replica last received a sign that a session still holds its file locks.
#[derive(Default)]
pub struct LockKeepalives(HashMap<SessionId, Instant>);

impl LockKeepalives {
    pub fn on_keepalive(&mut self, now: Instant, session: SessionId) {
        if self.0.insert(session, now).is_none() {
            self.0.retain(|_, last| now < *last + KEEPALIVES_KEPT_FOR);
        }
    }

    pub fn on_end(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    /// No keep-alives arrive during an outage, so only the time since `serving_since` counts.
    pub fn silence(
        &self,
        now: Instant,
        serving_since: Option<Instant>,
        session: SessionId,
    ) -> Duration {
        let Some(serving_since) = serving_since else { return Duration::ZERO };
        now - self.0.get(&session).map_or(serving_since, |last| serving_since.max(*last))
    }
}

/// A kind of record that ends a fixed time after it was stamped.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Expiring {
    /// By the first block number.
    Reservation,
    /// By session.
    Grant,
}

impl Expiring {
    fn lifetime(self) -> Duration {
        match self {
            Self::Reservation => RESERVATION_TTL,
            Self::Grant => Duration::from_nanos(GRANT_TIMEOUT_NS.unsigned_abs()),
        }
    }
}

/// The records of one kind in one partition of a file system.
pub type RecordSet = (VolumeId, u16, Expiring);

/// When this replica first saw each record. Followers keep track too, so that a change of leader
/// delays nothing.
#[derive(Default)]
pub struct RecordAges {
    sets: HashMap<RecordSet, Ages>,
}

#[derive(Default)]
struct Ages {
    seen_at: HashMap<RecordStamp, Instant>,
    /// The expired records that no mutation has been given since the last scan.
    due: Vec<RecordStamp>,
}

impl RecordAges {
    /// `found` has all records that exist. `now` must be a time after they were read.
    pub fn on_scan(&mut self, now: Instant, found: Vec<(RecordSet, Vec<RecordStamp>)>) {
        let mut before = std::mem::take(&mut self.sets);
        for (set, mut stamps) in found {
            let known = before.remove(&set).unwrap_or_default().seen_at;
            let dated = |stamp: &RecordStamp| (*stamp, known.get(stamp).copied().unwrap_or(now));
            let seen_at: HashMap<RecordStamp, Instant> = stamps.iter().map(dated).collect();
            stamps.retain(|stamp| seen_at[stamp] + set.2.lifetime() <= now);
            self.sets.insert(set, Ages { seen_at, due: stamps });
        }
    }

    pub fn has_expired(&self, set: RecordSet) -> bool {
        self.sets.get(&set).is_some_and(|ages| !ages.due.is_empty())
    }

    /// If their mutation fails, the next scan lists them again.
    pub fn take_expired(&mut self, set: RecordSet, count_max: usize) -> Vec<RecordStamp> {
        let Some(Ages { due, .. }) = self.sets.get_mut(&set) else { return Vec::new() };
        due.split_off(due.len().saturating_sub(count_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_silent_only_while_the_leader_serves() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut keepalives = LockKeepalives::default();
        keepalives.on_keepalive(at(20), SessionId(1));
        let silence = |since, session| keepalives.silence(at(100), since, SessionId(session));
        assert_eq!(silence(Some(at(0)), 1).as_secs(), 80);
        assert_eq!(silence(Some(at(0)), 2).as_secs(), 100);
        assert_eq!(silence(Some(at(90)), 1).as_secs(), 10);
        assert_eq!(silence(None, 1).as_secs(), 0);
    }

    #[test]
    fn a_record_ages_from_its_first_scan_whatever_its_stamp_says() {
        let start = Instant::now();
        let set = (VolumeId::from_bytes([1; 16]), 0, Expiring::Reservation);
        let [ancient, future, renewed] = [(0, i64::MIN), (64, i64::MAX), (0, 5)]
            .map(|(number, since_ns)| RecordStamp { number, since_ns });
        let mut ages = RecordAges::default();
        let mut expired_after = |halves: u32, stamps: &[RecordStamp]| {
            ages.on_scan(start + RESERVATION_TTL / 2 * halves, vec![(set, stamps.to_vec())]);
            [ages.take_expired(set, 1), ages.take_expired(set, 1)].concat()
        };
        assert_eq!(expired_after(0, &[ancient, future]), []);
        assert_eq!(expired_after(1, &[ancient, future]), []);
        assert_eq!(expired_after(2, &[ancient, future]), [future, ancient]);
        assert_eq!(expired_after(2, &[renewed, future]), [future]);
    }
}
