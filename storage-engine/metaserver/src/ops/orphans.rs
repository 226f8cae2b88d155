//! Orphans: inodes without links that a mount may still have open, stored as `Orphan` records.
//! Mounts send keep-alives for the orphans they have open; the others are deleted after a timeout,
//! or once `orphan_reports` shows that no keep-alive is outstanding.

use curve_api::file::{DELETING, ORPHAN_TIMEOUT};
use curve_api::proto::OrphanFile;
use curve_types::Ino;
use curve_types::planted::{self, Bug};

use crate::Key;
use crate::ops::data::content;
use crate::ops::transaction::Transaction;
use crate::ops::{namespace, quota};
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;
use crate::record::{Inode, Locks, Orphan, Xattrs};

pub const ORPHAN_TIMEOUT_NS: i64 = ORPHAN_TIMEOUT.as_nanos() as i64;
/// A mutation stops deleting after this many writes; it stalls the partition meanwhile.
const WRITTEN_MAX: usize = 1024;

pub fn key(ino: Ino) -> Key {
    Key::Orphan(of_partition(ino.partition()), ino.number())
}

fn is_due(now: i64, orphan: &Orphan) -> bool {
    orphan.kept_ns.saturating_add(ORPHAN_TIMEOUT_NS) <= now
}

/// Records that an inode has lost its last link, and when it was last known to be open.
pub fn add(t: &mut Transaction<'_>, kept_ns: i64, ino: Ino, size: u64) {
    t.put(key(ino), Some(&Orphan { kept_ns, size, is_new: false }));
}

/// Records a file created without a name (`O_TMPFILE`).
pub fn add_tmpfile(t: &mut Transaction<'_>, now: i64, ino: Ino) {
    t.put(key(ino), Some(&Orphan { kept_ns: now, size: 0, is_new: true }));
}

pub fn may_be_linked(t: &Transaction<'_>, ino: Ino) -> Result<bool, Abort> {
    Ok(t.get::<Orphan>(key(ino))?.is_some_and(|orphan| orphan.is_new))
}

pub fn is_orphan(t: &Transaction<'_>, ino: Ino) -> Result<bool, Abort> {
    Ok(t.get::<Orphan>(key(ino))?.is_some())
}

/// Removes the orphan record of an inode that has been linked or deleted.
pub fn remove(t: &mut Transaction<'_>, ino: Ino) {
    t.put::<Orphan>(key(ino), None);
}

/// Call at the end of a mutation. An inode that has lost its last link without an orphan record
/// would leak, and one that has gained its first link but keeps that record would be deleted.
/// Damage from before the mutation is left to fsck.
pub fn debug_assert_recorded(t: &Transaction<'_>) {
    if !cfg!(debug_assertions) {
        return;
    }
    let stored = Transaction::new(t.records());
    for &ino in t.changed() {
        let lacks_links = |t: &Transaction<'_>| Some(t.stored_inode(ino).ok()?.links == 0);
        if let (Some(is_unlinked), Ok(is_orphan)) = (lacks_links(t), is_orphan(t, ino))
            && lacks_links(&stored).unwrap_or(false) != is_unlinked
        {
            assert_eq!(
                is_unlinked, is_orphan,
                "inode {ino}: its links and its orphan record differ"
            );
        }
    }
}

/// Bytes by which a file has grown since it lost its last link.
pub fn growth(t: &Transaction<'_>, ino: Ino, size: u64) -> Result<u64, Abort> {
    let orphan = t.get::<Orphan>(key(ino))?;
    Ok(orphan.map_or(0, |orphan| size.saturating_sub(orphan.size)))
}

/// Records a keep-alive for orphans that a mount has open.
pub fn keep_alive(t: &mut Transaction<'_>, now: i64, inos: &[u64]) -> Result<(), Abort> {
    for ino in inos.iter().copied().map(Ino) {
        let orphan = t.get::<Orphan>(key(ino))?.filter(|orphan| orphan.kept_ns != DELETING);
        if let Some(orphan) = orphan {
            t.put(key(ino), Some(&Orphan { kept_ns: now, ..orphan }));
        }
    }
    Ok(())
}

/// Deletes the expired orphans among `inos`. A large one is deleted only partly and stays due.
pub fn delete(t: &mut Transaction<'_>, now: i64, inos: &[u64]) -> Result<(), Abort> {
    for ino in inos.iter().copied().map(Ino) {
        let due = t.get::<Orphan>(key(ino))?.filter(|orphan| is_due(now, orphan));
        let Some(orphan) = due else { continue };
        let is_directory = t.inode(ino)?.is_directory();
        let is_gone = match is_directory {
            true => namespace::unlink_batch(t, now, ino)?,
            false => content::delete(t, now, ino)?,
        };
        if !is_gone {
            let deleting = Orphan { kept_ns: DELETING, is_new: false, ..orphan };
            t.put(key(ino), Some(&deleting));
            break;
        }
        if !planted::has(Bug::KeepOrphanQuota) {
            quota::forget(t, ino)?;
        }
        t.put::<Inode>(Key::Inode(ino), None);
        t.put::<Xattrs>(Key::Xattrs(ino), None);
        t.put::<Locks>(Key::Locks(ino), None);
        remove(t, ino);
        // The next orphan might need more remote records while these are still locked.
        if t.len() > WRITTEN_MAX || (is_directory && t.writes_remote()) {
            break;
        }
    }
    Ok(())
}

/// Like `delete`, for orphans that have had no keep-alive since they were listed.
pub fn delete_closed(t: &mut Transaction<'_>, now: i64, files: &[OrphanFile]) -> Result<(), Abort> {
    for file in files {
        let key = key(Ino(file.ino));
        if let Some(orphan) = t.get::<Orphan>(key)?.filter(|orphan| orphan.kept_ns == file.kept_ns)
        {
            t.put(key, Some(&Orphan { kept_ns: DELETING, is_new: false, ..orphan }));
        }
    }
    delete(t, now, &Vec::from_iter(files.iter().map(|file| file.ino)))
}

/// Returns the orphans among `inos`.
pub fn orphans_among(
    records: &dyn Records,
    now: i64,
    inos: &[u64],
) -> Result<Vec<OrphanFile>, Abort> {
    let t = Transaction::new(records);
    let mut found = Vec::new();
    for ino in inos.iter().copied() {
        let orphan = t.get::<Orphan>(key(Ino(ino)))?;
        found.extend(orphan.map(|orphan| OrphanFile {
            ino,
            is_due: is_due(now, &orphan),
            kept_ns: orphan.kept_ns,
        }));
    }
    Ok(found)
}

/// Iterates over a partition's orphans, starting at inode number `from`.
pub fn orphans(
    records: &dyn Records,
    partition: u16,
    from: u64,
    now: i64,
) -> impl Iterator<Item = Result<OrphanFile, Abort>> {
    let first = Key::Orphan(of_partition(partition), from);
    Transaction::new(records).range::<Orphan>(first).map(move |found| {
        let (number, orphan) = found?;
        let ino = Ino::new(partition, number).0;
        Ok(OrphanFile { ino, is_due: is_due(now, &orphan), kept_ns: orphan.kept_ns })
    })
}
