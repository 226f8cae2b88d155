//! File locks: `fcntl` byte-range locks and `flock` whole-file locks.
//!
//! Sessions with locks send keep-alives. A conflicting request breaks the lock of a session whose
//! keep-alives have stopped. That session is then barred from all mutations, because it may not
//! know that it lost the lock.
//!
//! The leader decides which sessions have stopped (`timeouts`), and tries each request before it logs
//! it. An entry of an earlier release may lack that decision: see `replay`.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_api::file::{PARTITIONS_MAX, REMOTE_LOCKS_MAX};
use curve_api::proto::{Expired, LockFile};
use curve_types::Ino;

use crate::ops::replay;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;
use crate::record::{Lock, Locker, Locks};
use crate::{Errno, Key};

/// Time without a keep-alive after which a lock can be broken: several keep-alive intervals.
pub const LOCK_TIMEOUT_NS: i64 = 60_000_000_000;
/// Time after which even non-conflicting locks are dropped to make room. Much longer, because no
/// other mount is waiting for them.
pub const ABANDONED_LOCK_TIMEOUT_NS: i64 = 3_600_000_000_000;
/// Locks per file. They share one record, with up to 56 bytes each, which every request rewrites.
const LOCKS_MAX: u32 = 8192;
/// The limit of an entry that has none: below feature level 3, and in earlier releases.
const UNLOGGED_LOCKS_MAX: u32 = 1024;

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

/// When a session last sent a keep-alive. `None` if it has ended or lost a lock.
fn last_seen(t: &Transaction<'_>, ino: Ino, session: u64) -> Result<Option<i64>, Abort> {
    let seen = t.get::<Locker>(locker(ino.partition(), session))?;
    Ok(seen.filter(|seen| !seen.is_over).map(|seen| seen.seen_ns))
}

/// Whether the lock belongs to another session, which has ended or sent no keep-alive for `for_ns`.
fn is_breakable(
    t: &Transaction<'_>,
    (now, expired): (i64, Option<&Expired>),
    ino: Ino,
    lock: &Lock,
    for_ns: i64,
) -> Result<bool, Abort> {
    if lock.session == t.records().session() {
        return Ok(false);
    }
    Ok(last_seen(t, ino, lock.session)?.is_none_or(|seen_ns| match expired {
        Some(expired) => expired.sessions.contains(&lock.session),
        None => replay::has_lock_expired(seen_ns, for_ns, now),
    }))
}

/// The silence after which a lock gives way to a request.
fn timeout_ns(lock: &Lock, new: &Lock, request: &LockFile) -> i64 {
    if lock.blocks(new) && !request.release { LOCK_TIMEOUT_NS } else { ABANDONED_LOCK_TIMEOUT_NS }
}

fn has_timed_out(silence: Duration, after_ns: i64) -> bool {
    silence >= Duration::from_nanos(after_ns.unsigned_abs())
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
///
/// Does not check the inode: `dispatch` does that when the request is applied. The leader's dry run
/// (`try_set`) skips the check, because a delegation or record lock on the inode may end before then.
pub fn set(
    t: &mut Transaction<'_>,
    now: i64,
    expired: Option<&Expired>,
    partitions: u32,
    request: &LockFile,
) -> Result<(), Abort> {
    let ino = Ino(request.ino);
    let session = t.records().session();
    if request.first > request.last {
        return Err(Errno::EINVAL.into());
    }
    let new = Lock::new(session, request);
    let Locks { mut locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    if !request.release {
        let mut lost = Vec::new();
        for lock in locks.iter().filter(|lock| lock.blocks(&new)) {
            if !is_breakable(t, (now, expired), ino, lock, LOCK_TIMEOUT_NS)? {
                return Err(Errno::EAGAIN.into());
            }
            lost.push(lock.session);
        }
        break_locks(t, now, partitions, &lost, &mut locks)?;
        keep_alive(t, now, ino.partition(), session)?;
    }
    let mut left = replace_range(locks, new, request.release);
    let logged = expired.map(|expired| expired.locks_max).filter(|logged| *logged != 0);
    let locks_max = logged.unwrap_or(UNLOGGED_LOCKS_MAX) as usize;
    if left.len() > locks_max {
        // Shared locks may never conflict, so those of long-dead mounts can accumulate.
        let mut lost = Vec::new();
        for lock in &left {
            if !lost.contains(&lock.session)
                && is_breakable(t, (now, expired), ino, lock, ABANDONED_LOCK_TIMEOUT_NS)?
            {
                lost.push(lock.session);
            }
        }
        break_locks(t, now, partitions, &lost, &mut left)?;
    }
    if left.len() > locks_max {
        return Err(Errno::ENOLCK.into());
    }
    t.put(Key::Locks(ino), (!left.is_empty()).then_some(&Locks { locks: left }));
    Ok(())
}

/// Removes the locks that the owner of `new` has in its range, and adds `new` unless `is_release`.
fn replace_range(locks: Vec<Lock>, mut new: Lock, is_release: bool) -> Vec<Lock> {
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
    if !is_release {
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
    left
}

/// The leader's dry run of a request, given how long each session has been silent. Returns the
/// decision to log for `set`, and its error if it would have to break other sessions' locks.
pub fn try_set(
    records: &dyn Records,
    request: &LockFile,
    feature_level: u32,
    silence: impl Fn(u64) -> Duration,
) -> Result<(Expired, Option<Errno>), Abort> {
    let mut t = Transaction::new(records);
    check_session(&t, records.partition(), records.session())?;
    let new = Lock::new(records.session(), request);
    let Locks { locks } = t.get(Key::Locks(Ino(request.ino)))?.unwrap_or_default();
    let is_silent =
        |lock: &&Lock| has_timed_out(silence(lock.session), timeout_ns(lock, &new, request));
    let sessions = BTreeSet::from_iter(locks.iter().filter(is_silent).map(|lock| lock.session));
    // A longer record proves the level to a leader that has not heard of it yet.
    let has_level = Feature::MoreFileLocks.is_enabled_at(feature_level)
        || locks.len() > UNLOGGED_LOCKS_MAX as usize;
    let locks_max = if has_level { LOCKS_MAX } else { 0 };
    let expired = Expired { sessions: Vec::from_iter(sessions), records: Vec::new(), locks_max };
    let refusal = match set(&mut t, 0, Some(&expired), 0, request) {
        Err(Abort::Refused(errno @ (Errno::EAGAIN | Errno::ENOLCK))) => Some(errno),
        tried => tried.map(|()| None)?,
    };
    Ok((expired, refusal))
}

/// Finds a lock that conflicts with the request, as `F_GETLK` does, and its session.
pub fn conflicting_lock(
    records: &dyn Records,
    request: &LockFile,
    silence: impl Fn(u64) -> Duration,
) -> Result<Option<(LockFile, u64)>, Abort> {
    let t = Transaction::new(records);
    let ino = Ino(request.ino);
    let new = Lock::new(records.session(), request);
    let Locks { locks } = t.get(Key::Locks(ino))?.unwrap_or_default();
    for lock in locks.into_iter().filter(|lock| lock.blocks(&new)) {
        let Lock { session, owner, first, last, whole, exclusive, pid } = lock;
        let is_held = session == new.session
            || last_seen(&t, ino, session)?.is_some()
                && !has_timed_out(silence(session), LOCK_TIMEOUT_NS);
        if is_held {
            let held =
                LockFile { ino: ino.0, owner, first, last, whole, exclusive, release: false, pid };
            return Ok(Some((held, session)));
        }
    }
    Ok(None)
}
