//! Mends records that do not fit each other: inodes, and the names that point to them.
//!
//! Whoever asks has looked at all of them, which took a while. What has changed meanwhile is refused with
//! `EAGAIN`, so that nobody's change is undone.

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::{FileName, MakeFile, RepairInode};

use crate::change::make;
use crate::names::put_entry;
use crate::record::{Entry, Inode, TYPE};
use crate::transaction::{Stop, Transaction};
use crate::{Errno, Key, quota, unnamed};

/// Where in the root all gets a name that has lost its own.
const LOST_AND_FOUND: Bytes = Bytes::from_static(b"lost+found");

/// Has an inode count what was found. `fresh` is the number of an inode that this may make.
pub fn inode(
    t: &mut Transaction<'_>,
    now: i64,
    asked: &RepairInode,
    fresh: Ino,
) -> Result<(), Stop> {
    t.ignores_quotas = true;
    let RepairInode { ino, changed_ns, names, entries, directories, parent } = *asked;
    let ino = Ino(ino);
    let mut inode = t.inode(ino)?;
    // Every change of its names or entries sets this, too.
    if inode.changed_ns != changed_ns {
        return Err(Errno::EAGAIN.into());
    }
    let is_removed = names == 0 && unnamed::is_noted(t, ino)?;
    inode.links = match inode.is_directory() {
        _ if is_removed => 0,
        true => directories.saturating_add(2),
        false => names.max(1),
    };
    if inode.is_directory() {
        inode.size = entries;
        inode.parent = if parent == 0 { inode.parent } else { parent };
    }
    inode.changed_ns = now;
    t.put_inode(ino, &inode)?;
    if is_removed {
        return quota::remove(t, ino);
    }
    // Not before the inode: what it has counted towards its quota depends on it.
    unnamed::forget(t, ino);
    if names == 0 { keep_lost(t, now, ino, &inode, fresh) } else { Ok(()) }
}

/// Gives an inode a name. It counts towards the same quota as before, so that it can be moved back to where
/// that is.
fn keep_lost(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    inode: &Inode,
    fresh: Ino,
) -> Result<(), Stop> {
    let directory = match t.entry(Ino::ROOT, &LOST_AND_FOUND)? {
        Some(entry) => entry.ino(),
        None => {
            let (parent, mode) = (Ino::ROOT.0, libc::S_IFDIR | 0o700);
            let asked = MakeFile { parent, name: LOST_AND_FOUND, mode, ..MakeFile::default() };
            make(t, now, asked, fresh)?;
            fresh
        }
    };
    let name = Bytes::from(format!("inode-{ino}"));
    if t.entry(directory, &name)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let entry = Entry { ino: ino.0, mode: inode.mode & TYPE, ..Entry::default() };
    put_entry(t, now, &entry, directory, name)
}

/// Removes a name whose inode is not there or is a directory that lies elsewhere, or has it say of which type that is.
pub fn entry(t: &mut Transaction<'_>, now: i64, asked: FileName) -> Result<(), Stop> {
    t.ignores_quotas = true;
    let FileName { ino, name } = asked;
    let directory = Ino(ino);
    let entry = t.entry(directory, &name)?.ok_or(Errno::EAGAIN)?;
    let found: Option<Inode> = t.get(Key::Inode(entry.ino()))?;
    let found = found.filter(|inode| !inode.is_directory() || inode.parent == ino);
    let kind = found.map(|inode| inode.mode & TYPE);
    if kind == Some(entry.mode) {
        return Err(Errno::EAGAIN.into());
    }
    // It may have been removed: what is in it has to go, too.
    let mut inode = t.directory(directory)?;
    t.remove_entry(directory, &name)?;
    match kind {
        Some(kind) => t.add_entry(directory, name, entry.ino(), kind)?,
        None => {
            inode.size = inode.size.saturating_sub(1);
            inode.links = inode.links.saturating_sub(entry.is_directory().into());
        }
    }
    (inode.modified_ns, inode.changed_ns) = (now, now);
    t.put_inode(directory, &inode)
}
