//! What no name points to any more, but a mount may still have open. Each says again and again which of
//! these it has; what none has named for a while is deleted.

use curve_types::Ino;
use curve_wire::proto::UnnamedFile;

use crate::key::of_partition;
use crate::record::{Inode, Locks, Unnamed, Xattrs};
use crate::transaction::{Records, Stop, Transaction};
use crate::{Key, content, names, quota};

/// Several times as long as a mount takes to say anew what it has open, also if its agent is replaced.
pub const KEPT_FOR_NS: i64 = 120_000_000_000;
/// Records from which on a change deletes nothing further: all others wait for it.
const WRITTEN_MAX: usize = 1024;

/// When what is being deleted was last known to be open: some of it may be gone.
pub const GOING: i64 = i64::MIN;

pub fn key(ino: Ino) -> Key {
    Key::Unnamed(of_partition(ino.partition()), ino.number())
}

fn is_due(now: i64, unnamed: &Unnamed) -> bool {
    unnamed.kept_ns.saturating_add(KEPT_FOR_NS) <= now
}

/// Notes that the last name of an inode is gone, and when it was last known to be open.
pub fn note(t: &mut Transaction<'_>, kept_ns: i64, ino: Ino, size: u64) {
    t.put(key(ino), Some(&Unnamed { kept_ns, size, is_new: false }));
}

/// The same of a file that begins without a name.
pub fn note_new(t: &mut Transaction<'_>, now: i64, ino: Ino) {
    t.put(key(ino), Some(&Unnamed { kept_ns: now, size: 0, is_new: true }));
}

pub fn may_be_named(t: &Transaction<'_>, ino: Ino) -> Result<bool, Stop> {
    Ok(t.get::<Unnamed>(key(ino))?.is_some_and(|unnamed| unnamed.is_new))
}

pub fn is_noted(t: &Transaction<'_>, ino: Ino) -> Result<bool, Stop> {
    Ok(t.get::<Unnamed>(key(ino))?.is_some())
}

/// The inode has a name, or is gone.
pub fn forget(t: &mut Transaction<'_>, ino: Ino) {
    t.put::<Unnamed>(key(ino), None);
}

/// Bytes by which a file has grown since it lost its last name.
pub fn growth(t: &Transaction<'_>, ino: Ino, size: u64) -> Result<u64, Stop> {
    let unnamed = t.get::<Unnamed>(key(ino))?;
    Ok(unnamed.map_or(0, |unnamed| size.saturating_sub(unnamed.size)))
}

/// A mount has these open.
pub fn keep(t: &mut Transaction<'_>, now: i64, inos: &[u64]) -> Result<(), Stop> {
    for ino in inos.iter().copied().map(Ino) {
        let unnamed = t.get::<Unnamed>(key(ino))?.filter(|unnamed| unnamed.kept_ns != GOING);
        if let Some(unnamed) = unnamed {
            t.put(key(ino), Some(&Unnamed { kept_ns: now, ..unnamed }));
        }
    }
    Ok(())
}

/// Deletes what nobody has open. Of much something is left, which stays due.
pub fn delete(t: &mut Transaction<'_>, now: i64, inos: &[u64]) -> Result<(), Stop> {
    for ino in inos.iter().copied().map(Ino) {
        let due = t.get::<Unnamed>(key(ino))?.filter(|unnamed| is_due(now, unnamed));
        let Some(unnamed) = due else { continue };
        let is_directory = t.inode(ino)?.is_directory();
        let is_gone = match is_directory {
            true => names::empty(t, now, ino)?,
            false => content::delete(t, now, ino)?,
        };
        if !is_gone {
            let going = Unnamed { kept_ns: GOING, is_new: false, ..unnamed };
            t.put(key(ino), Some(&going));
            break;
        }
        quota::forget(t, ino)?;
        t.put::<Inode>(Key::Inode(ino), None);
        t.put::<Xattrs>(Key::Xattrs(ino), None);
        t.put::<Locks>(Key::Locks(ino), None);
        forget(t, ino);
        // The next might need yet other records, while those are held.
        if t.len() > WRITTEN_MAX || (is_directory && t.crosses()) {
            break;
        }
    }
    Ok(())
}

/// Those of some inodes that no name points to.
pub fn unnamed_of(records: &dyn Records, now: i64, inos: &[u64]) -> Result<Vec<UnnamedFile>, Stop> {
    let t = Transaction::new(records);
    let mut found = Vec::new();
    for ino in inos.iter().copied() {
        let unnamed = t.get::<Unnamed>(key(Ino(ino)))?;
        found.extend(unnamed.map(|unnamed| UnnamedFile { ino, is_due: is_due(now, &unnamed) }));
    }
    Ok(found)
}

/// What no name of a partition points to, from a number on.
pub fn unnamed(
    records: &dyn Records,
    partition: u16,
    from: u64,
    now: i64,
) -> impl Iterator<Item = Result<UnnamedFile, Stop>> {
    let first = Key::Unnamed(of_partition(partition), from);
    Transaction::new(records).range::<Unnamed>(first).map(move |found| {
        let (number, unnamed) = found?;
        let ino = Ino::new(partition, number).0;
        Ok(UnnamedFile { ino, is_due: is_due(now, &unnamed) })
    })
}
