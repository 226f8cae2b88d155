//! The lock owners whose unlock is probably on its way.
//!
//! The kernel ends a `flock` or `F_OFD_SETLK` lock with a request that `close` does not wait for.
//! `close` does wait for an earlier request, which does not say whether other descriptors remain.
//! So the mount announces every `close`, and the leader delays conflicting requests for a moment.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::LockFile;
use curve_types::SessionId;
use tokio::time::Instant;

/// Time from the announcement until the unlock arrives, on a busy node. If another descriptor keeps
/// the lock, a conflicting request is refused this much later.
const ARRIVES_WITHIN: Duration = Duration::from_millis(500);
/// Time from its arrival until it is applied, on a busy disk.
pub const APPLIED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct ClosingLocks {
    /// By inode, session and owner.
    deadlines: BTreeMap<(u64, u64, u64), Instant>,
    /// The size of `deadlines` at which expired entries are removed next.
    sweep_at: usize,
}

impl ClosingLocks {
    pub fn on_close(&mut self, now: Instant, session: SessionId, lock: &LockFile) {
        self.insert(now, session, lock, ARRIVES_WITHIN);
    }

    /// Call before a lock request is logged.
    pub fn on_request(&mut self, now: Instant, session: SessionId, lock: &LockFile) {
        if !lock.release {
            // The owner is still in use, or the kernel has given its id to another.
            self.deadlines.remove(&(lock.ino, session.0, lock.owner));
        } else if lock.first == 0 && lock.last >= i64::MAX as u64 {
            self.insert(now, session, lock, APPLIED_WITHIN);
        }
    }

    fn insert(&mut self, now: Instant, session: SessionId, lock: &LockFile, wait: Duration) {
        if self.deadlines.len() >= self.sweep_at {
            self.deadlines.retain(|_, deadline| now < *deadline);
            self.sweep_at = 2 * self.deadlines.len();
        }
        self.deadlines.insert((lock.ino, session.0, lock.owner), now + wait);
    }

    /// Whether any owner of the file may be closing.
    pub fn has_file(&self, ino: u64) -> bool {
        self.deadlines.range((ino, 0, 0)..=(ino, u64::MAX, u64::MAX)).next().is_some()
    }

    pub fn is_closing(&self, now: Instant, session: SessionId, lock: &LockFile) -> bool {
        let deadline = self.deadlines.get(&(lock.ino, session.0, lock.owner));
        deadline.is_some_and(|deadline| now < *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_closing_until_its_unlock_is_overdue_or_it_locks_again() {
        let (start, session, mut closing) = (Instant::now(), SessionId(1), ClosingLocks::default());
        let lock = LockFile { ino: 2, owner: 3, last: i64::MAX as u64, ..LockFile::default() };
        let overdue = start + ARRIVES_WITHIN;
        closing.on_close(start, session, &lock);
        assert!(closing.is_closing(start, session, &lock));
        assert!(!closing.is_closing(start, SessionId(2), &lock));
        closing.on_request(start, session, &LockFile { release: true, last: 9, ..lock });
        assert!(!closing.is_closing(overdue, session, &lock), "it may keep other ranges");
        closing.on_request(start, session, &LockFile { release: true, ..lock });
        assert!(closing.is_closing(overdue, session, &lock));
        closing.on_request(start, session, &lock);
        assert!(!closing.has_file(lock.ino));
    }
}
