//! Expiry by the mutation's time, for log entries without the leader's `expired` list. Release 0.3.0
//! was the last to log those, below feature level 2. A follower may apply one long after an upgrade,
//! and scrubs compare the results, so these rules must not change.
//!
//! Other rules for old entries are single branches in their operations: `updates_inode` in
//! `content`, and `is_charged` and `is_extended` in `inodes`.

use curve_api::file::{MOVED_BLOCK, RESERVATION_TTL};
use curve_api::proto::RecordStamp;

use crate::ops::data::blocks::{self, EXPIRE_BATCH};
use crate::ops::grants::GRANT_TIMEOUT_NS;
use crate::ops::transaction::Transaction;
use crate::record::Reservation;
use crate::record::access::Abort;
use crate::record::key::{Key, of_partition};

/// Ends the oldest block reservations that have expired at `now`.
pub fn expire_reservations(t: &mut Transaction<'_>, now: i64, for_move: bool) -> Result<(), Abort> {
    let tier = if for_move { MOVED_BLOCK } else { 0 };
    let oldest = t.range::<Reservation>(Key::Reservation(of_partition(t.partition()), tier));
    let mut expired = Vec::new();
    for found in oldest.take(EXPIRE_BATCH) {
        let (first, reservation) = found?;
        if now < reservation.since_ns.saturating_add(RESERVATION_TTL.as_nanos() as i64) {
            break;
        }
        expired.push((first, reservation));
    }
    expired.iter().try_for_each(|(first, reservation)| blocks::end(t, now, *first, reservation))
}

pub fn has_grant_expired(stamp: &RecordStamp, now: i64) -> bool {
    stamp.since_ns.saturating_add(GRANT_TIMEOUT_NS) <= now
}

/// Whether the last keep-alive of a lock's session is at least `timeout_ns` old.
pub fn has_lock_expired(seen_ns: i64, timeout_ns: i64, now: i64) -> bool {
    seen_ns.saturating_add(timeout_ns) <= now
}
