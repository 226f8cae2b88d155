//! Expiry by the mutation's time, for log entries without the leader's `expired` list. Clusters
//! below feature level 2 log those. A follower may apply one long after an upgrade, and scrubs
//! compare the results, so these rules must not change.
//!
//! Other rules for old entries are single branches in their operations: `is_breakable` in
//! `file_locks`, `updates_inode` in `content`, and `is_charged` and `is_extended` in `inodes`.

use curve_wire::file::{MOVED_BLOCK, RESERVATION_TTL};
use curve_wire::proto::RecordStamp;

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

/// The time closest to `now` that is before the deadline of every live record and, as far as that
/// allows, not before that of an expired one. Each deadline says whether its record has expired.
pub fn time_between(now: i64, deadlines: &[(i64, bool)]) -> i64 {
    let of = |expired: bool| deadlines.iter().filter(move |it| it.1 == expired).map(|it| it.0);
    let earliest = of(true).fold(now, i64::max);
    of(false).map(|deadline| deadline.saturating_sub(1)).fold(earliest, i64::min)
}
