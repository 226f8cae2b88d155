//! File locks: `fcntl` byte-range locks and `flock` whole-file locks.
//!
//! Sessions with locks send keep-alives. A conflicting request breaks the lock of a session whose
//! keep-alives have stopped. That session is then barred from all mutations, because it may not
//! know that it lost the lock.
//!
//! No keep-alives arrive during an outage. So for `LOCK_TIMEOUT_NS` after it starts to serve, a
//! leader refuses conflicting requests itself instead of logging them. It does the same while the
//! holder is in `lock_keepalives`.

use curve_types::{Ino, SessionId};
use curve_wire::file::{PARTITIONS_MAX, REMOTE_LOCKS_MAX};
use curve_wire::proto::LockFile;

use crate::key::of_partition;
use crate::record::{Lock, Locker, Locks};
use crate::transaction::{Abort, Records, Transaction};
use crate::{Errno, Key};

/// Time without a keep-alive after which a lock can be broken: several keep-alive intervals.
pub const LOCK_TIMEOUT_NS: i64 = 60_000_000_000;
/// Time after which even non-conflicting locks are dropped to make room. Much longer, because the
/// metaservers themselves may have been down.
pub const ABANDONED_LOCK_TIMEOUT_NS: i64 = 3_600_000_000_000;
/// A time at which no session has timed out.
pub const BEFORE_ANY_TIMEOUT_NS: i64 = i64::MIN;
/// Locks per file; they share one record.
const LOCKS_MAX: usize = 1024;

fn locker(partition: u16, session: u64) -> Key {
    Key::Locker(of_partition(partition), session)
}

/// Rejects a session that has lost a lock.
pub fn check_session(t: &Transaction<'_>, partition: u16, session: u64) -> Result<(), Abort> {
    match t.get::<Locker>(locker(partition, session))? {
        Some(Locker { is_over: true, .. }) => Err(Errno::ESTALE.into()),
        _ => Ok(()),
    }
}

/// Records a keep-alive.
pub fn keep_alive(
    t: &mut Transaction<'_>,
    now: i64,
    partition: u16,
    session: u64,
) -> Result<(), Abort> {
    t.put(locker(partition, session), Some(&Locker { seen_ns: now, is_over: false }));
    Ok(())
}

/// Ends a session, so that its remaining locks can be broken immediately.
pub fn end(t: &mut Transaction<'_>, partition: u16, session: u64) {
    t.put::<Locker>(locker(partition, session), None);
}

/// Whether the session has ended, lost a lock, or sent no keep-alive for `for_ns`.
fn is_unresponsive(
    t: &Transaction<'_>,
    now: i64,
    ino: Ino,
    session: u64,
    for_ns: i64,
) -> Result<bool, Abort> {
    let seen = t.get::<Locker>(locker(ino.partition(), session))?;
    Ok(seen.is_none_or(|seen| seen.is_over || seen.seen_ns.saturating_add(for_ns) <= now))
}

/// Whether the lock belongs to another session and may be broken.
fn is_breakable(
    t: &Transaction<'_>,
    now: i64,
    ino: Ino,
    lock: &Lock,
    requester: u64,
) -> Result<bool, Abort> {
    Ok(lock.session != requester && is_unresponsive(t, now, ino, lock.session, LOCK_TIMEOUT_NS)?)
}

impl Lock {
    fn new(session: u64, request: &LockFile) -> Self {
        let LockFile { owner, first, last, whole, exclusive, pid, .. } = *request;
        Self { session, owner, first, last, whole, exclusive, pid }
    }

    fn has_same_owner(&self, other: &Self) -> bool {
        (self.session, self.owner, self.whole) == (other.session, other.owner, other.whole)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    fn blocks(&self, other: &Self) -> bool {
        self.whole == other.whole
            && !self.has_same_owner(other)
            && self.overlaps(other)
            && (self.exclusive || other.exclusive)
    }
}

/// Removes the `lost` sessions' locks on a file and bars those sessions in every partition: they
/// may not have noticed, and a lock may protect data anywhere.
fn break_locks(
    t: &mut Transaction<'_>,
    now: i64,
    partitions: u32,
    lost: &[u64],
    locks: &mut Vec<Lock>,
) -> Result<(), Abort> {
    locks.retain(|lock| !lost.contains(&lock.session));
    // Skip sessions that have ended or are already barred.
    let mut alive = Vec::new();
    for session in lost {
        let seen = t.get::<Locker>(locker(t.partition(), *session))?;
        alive.extend(seen.is_some_and(|seen| !seen.is_over).then_some(*session));
    }
    let over = Locker { seen_ns: now, is_over: true };
    for partition in (0..PARTITIONS_MAX).take(partitions as usize).chain([t.partition()]) {
        // A mutation can lock only so many remote records. With hundreds of sessions, bar the last
        // ones.
        let count = if partition == t.partition() {
            alive.len()
        } else {
            REMOTE_LOCKS_MAX / partitions as usize
        };
        for session in alive.iter().rev().take(count) {
            t.put(locker(partition, *session), Some(&over));
        }
    }
    Ok(())
}

/// Takes or releases a lock, replacing the owner's existing locks on the range.
pub fn set(
    t: &mut Transaction<'_>,
    now: i64,
    partitions: u32,
    request: &LockFile,
) -> Result<(), Abort> {
    let (ino, session) = (Ino(request.ino), t.records().session());
    t.inode(ino)?;
    if request.first > request.last {
        return Err(Errno::EINVAL.into());
    }
    let mut new = Lock::new(session, request);
    let Locks { mut locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    if !request.release {
        let mut lost = Vec::new();
        for lock in locks.iter().filter(|lock| lock.blocks(&new)) {
            if !is_breakable(t, now, ino, lock, session)? {
                return Err(Errno::EAGAIN.into());
            }
            lost.push(lock.session);
        }
        break_locks(t, now, partitions, &lost, &mut locks)?;
        keep_alive(t, now, ino.partition(), session)?;
    }
    let mut left = Vec::with_capacity(locks.len() + 2);
    for lock in locks {
        if !lock.has_same_owner(&new) || !lock.overlaps(&new) {
            left.push(lock);
            continue;
        }
        if lock.first < new.first {
            left.push(Lock { last: new.first - 1, ..lock });
        }
        if lock.last > new.last {
            left.push(Lock { first: new.last + 1, ..lock });
        }
    }
    if !request.release {
        // As in Linux, adjacent ranges are merged.
        left.retain(|lock| {
            let touches = lock.has_same_owner(&new)
                && lock.exclusive == new.exclusive
                && lock.first <= new.last.saturating_add(1)
                && new.first <= lock.last.saturating_add(1);
            if touches {
                (new.first, new.last) = (new.first.min(lock.first), new.last.max(lock.last));
            }
            !touches
        });
        left.push(new);
    }
    if left.len() > LOCKS_MAX {
        // Shared locks may never conflict, so those of long-dead mounts can accumulate.
        let mut lost = Vec::new();
        for lock in &left {
            let is_known = lock.session == session || lost.contains(&lock.session);
            if !is_known && is_unresponsive(t, now, ino, lock.session, ABANDONED_LOCK_TIMEOUT_NS)? {
                lost.push(lock.session);
            }
        }
        break_locks(t, now, partitions, &lost, &mut left)?;
    }
    if left.len() > LOCKS_MAX {
        return Err(Errno::ENOLCK.into());
    }
    t.put(Key::Locks(ino), (!left.is_empty()).then_some(&Locks { locks: left }));
    Ok(())
}

/// The sessions whose locks would make `set` fail with `EAGAIN` if no session had timed out.
pub fn holders(records: &dyn Records, request: &LockFile) -> Result<Vec<SessionId>, Abort> {
    let t = Transaction::new(records);
    let (ino, session) = (Ino(request.ino), records.session());
    check_session(&t, records.partition(), session)?;
    let new = Lock::new(session, request);
    let Locks { locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    let mut found = Vec::new();
    for lock in locks.iter().filter(|lock| lock.blocks(&new)) {
        if !is_breakable(&t, BEFORE_ANY_TIMEOUT_NS, ino, lock, session)? {
            found.push(SessionId(lock.session));
        }
    }
    Ok(found)
}

/// Finds a lock that conflicts with the request, as `F_GETLK` does, and its session.
pub fn conflicting_lock(
    records: &dyn Records,
    now: i64,
    session: u64,
    request: &LockFile,
) -> Result<Option<(LockFile, u64)>, Abort> {
    let (t, ino) = (Transaction::new(records), Ino(request.ino));
    let new = Lock::new(session, request);
    let Locks { locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    for lock in locks.into_iter().filter(|lock| lock.blocks(&new)) {
        if !is_breakable(&t, now, ino, &lock, session)? {
            let Lock { owner, first, last, whole, exclusive, pid, .. } = lock;
            let (ino, release) = (ino.0, false);
            return Ok(Some((
                LockFile { ino, owner, first, last, whole, exclusive, release, pid },
                lock.session,
            )));
        }
    }
    Ok(None)
}
