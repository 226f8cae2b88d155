//! Locks of files: of ranges, as `fcntl` has them, and of whole files, as `flock` has them.
//!
//! Sessions that have any say again and again that they are alive. Whoever finds a lock of one in its
//! way that has not for a while takes it, and that session changes nothing any more: it may not have
//! noticed.

use curve_types::Ino;
use curve_wire::file::{BORROWED_MAX, PARTITIONS_MAX};
use curve_wire::proto::LockFile;

use crate::key::of_partition;
use crate::record::{Lock, Locker, Locks};
use crate::transaction::{Records, Stop, Transaction};
use crate::{Errno, Key};

/// Several times as long as mounts take to say anew that they are alive.
pub const LOST_AFTER_NS: i64 = 60_000_000_000;
/// Nothing is in the way of those that go by this: metaservers may just have been away for some time.
pub const FORGOTTEN_AFTER_NS: i64 = 3_600_000_000_000;
/// Locks of one file: they are one record.
const LOCKS_MAX: usize = 1024;

fn locker(partition: u16, session: u64) -> Key {
    Key::Locker(of_partition(partition), session)
}

/// Refuses a session that a lock was taken from.
pub fn check_session(t: &Transaction<'_>, partition: u16, session: u64) -> Result<(), Stop> {
    match t.get::<Locker>(locker(partition, session))? {
        Some(Locker { is_over: true, .. }) => Err(Errno::ESTALE.into()),
        _ => Ok(()),
    }
}

/// Notes that a session is alive.
pub fn keep(t: &mut Transaction<'_>, now: i64, partition: u16, session: u64) -> Result<(), Stop> {
    t.put(locker(partition, session), Some(&Locker { seen_ns: now, is_over: false }));
    Ok(())
}

/// Notes that a session has ended: whoever finds a lock of it takes that at once.
pub fn end(t: &mut Transaction<'_>, partition: u16, session: u64) {
    t.put::<Locker>(locker(partition, session), None);
}

/// Whether nothing was heard of a session for so long.
fn is_silent(
    t: &Transaction<'_>,
    now: i64,
    ino: Ino,
    session: u64,
    for_ns: i64,
) -> Result<bool, Stop> {
    let seen = t.get::<Locker>(locker(ino.partition(), session))?;
    Ok(seen.is_none_or(|seen| seen.is_over || seen.seen_ns.saturating_add(for_ns) <= now))
}

/// Whether the lock is of another session than the one that asks, and may be taken from it.
fn is_lost(t: &Transaction<'_>, now: i64, ino: Ino, lock: &Lock, asks: u64) -> Result<bool, Stop> {
    Ok(lock.session != asks && is_silent(t, now, ino, lock.session, LOST_AFTER_NS)?)
}

impl Lock {
    fn new(session: u64, asked: &LockFile) -> Self {
        let LockFile { owner, first, last, whole, exclusive, pid, .. } = *asked;
        Self { session, owner, first, last, whole, exclusive, pid }
    }

    fn is_owned_as(&self, other: &Self) -> bool {
        (self.session, self.owner, self.whole) == (other.session, other.owner, other.whole)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    fn blocks(&self, other: &Self) -> bool {
        self.whole == other.whole
            && !self.is_owned_as(other)
            && self.overlaps(other)
            && (self.exclusive || other.exclusive)
    }
}

/// Takes all locks of a file from sessions that are lost. They are over in all partitions: none may have
/// noticed, and what a lock protects may lie anywhere.
fn take_from(
    t: &mut Transaction<'_>,
    now: i64,
    partitions: u32,
    lost: &[u64],
    locks: &mut Vec<Lock>,
) -> Result<(), Stop> {
    locks.retain(|lock| !lost.contains(&lock.session));
    // Others have ended, or are over already.
    let mut alive = Vec::new();
    for session in lost {
        let seen = t.get::<Locker>(locker(t.here(), *session))?;
        alive.extend(seen.is_some_and(|seen| !seen.is_over).then_some(*session));
    }
    let over = Locker { seen_ns: now, is_over: true };
    for partition in (0..PARTITIONS_MAX).take(partitions as usize).chain([t.here()]) {
        // Of hundreds, the last: a change cannot reach more.
        let count =
            if partition == t.here() { alive.len() } else { BORROWED_MAX / partitions as usize };
        for session in alive.iter().rev().take(count) {
            t.put(locker(partition, *session), Some(&over));
        }
    }
    Ok(())
}

/// Takes a lock or releases it. What the owner has of the range already is replaced.
pub fn set(
    t: &mut Transaction<'_>,
    now: i64,
    partitions: u32,
    asked: &LockFile,
) -> Result<(), Stop> {
    let (ino, session) = (Ino(asked.ino), t.records().session());
    t.inode(ino)?;
    if asked.first > asked.last {
        return Err(Errno::EINVAL.into());
    }
    let mut new = Lock::new(session, asked);
    let Locks { mut locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    if !asked.release {
        let mut lost = Vec::new();
        for lock in locks.iter().filter(|lock| lock.blocks(&new)) {
            if !is_lost(t, now, ino, lock, session)? {
                return Err(Errno::EAGAIN.into());
            }
            lost.push(lock.session);
        }
        take_from(t, now, partitions, &lost, &mut locks)?;
        keep(t, now, ino.partition(), session)?;
    }
    let mut left = Vec::with_capacity(locks.len() + 2);
    for lock in locks {
        if !lock.is_owned_as(&new) || !lock.overlaps(&new) {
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
    if !asked.release {
        // As in Linux, ranges that touch become one.
        left.retain(|lock| {
            let touches = lock.is_owned_as(&new)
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
        // Shared ones are in nobody's way, and may be of mounts that died long ago.
        let mut lost = Vec::new();
        for lock in &left {
            let is_known = lock.session == session || lost.contains(&lock.session);
            if !is_known && is_silent(t, now, ino, lock.session, FORGOTTEN_AFTER_NS)? {
                lost.push(lock.session);
            }
        }
        take_from(t, now, partitions, &lost, &mut left)?;
    }
    if left.len() > LOCKS_MAX {
        return Err(Errno::ENOLCK.into());
    }
    t.put(Key::Locks(ino), (!left.is_empty()).then_some(&Locks { locks: left }));
    Ok(())
}

/// A lock that keeps a session from the one that it asks for.
pub fn blocker(
    records: &dyn Records,
    now: i64,
    session: u64,
    asked: &LockFile,
) -> Result<Option<LockFile>, Stop> {
    let (t, ino) = (Transaction::new(records), Ino(asked.ino));
    let new = Lock::new(session, asked);
    let Locks { locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    for lock in locks.into_iter().filter(|lock| lock.blocks(&new)) {
        if !is_lost(&t, now, ino, &lock, session)? {
            let Lock { owner, first, last, whole, exclusive, pid, .. } = lock;
            let (ino, release) = (ino.0, false);
            return Ok(Some(LockFile { ino, owner, first, last, whole, exclusive, release, pid }));
        }
    }
    Ok(None)
}
