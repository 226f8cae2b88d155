//! Repairs inconsistencies between inodes and directory entries, as found by `fs check`.
//!
//! The client's scan is not atomic. A repair of anything that changed since the scan fails with
//! `EAGAIN`, so that it cannot undo a concurrent mutation.

use bytes::Bytes;
use curve_api::proto::{FileName, MakeFile, RepairInode};
use curve_types::Ino;

use crate::ops::inodes::make;
use crate::ops::namespace::put_entry;
use crate::ops::transaction::Transaction;
use crate::ops::{orphans, quota};
use crate::record::access::Abort;
use crate::record::{Entry, Inode, TYPE};
use crate::{Errno, Key};

/// The directory under the root that receives inodes without an entry.
const LOST_AND_FOUND: Bytes = Bytes::from_static(b"lost+found");

/// Sets an inode's counts to the scanned values. `next_ino` is used if `lost+found` must be
/// created.
pub fn inode(
    t: &mut Transaction<'_>,
    now: i64,
    request: &RepairInode,
    next_ino: Ino,
) -> Result<(), Abort> {
    t.ignores_quotas = true;
    let RepairInode { ino, changed_ns, names, entries, directories, parent } = *request;
    let ino = Ino(ino);
    let mut inode = t.inode(ino)?;
    // Every change to its links or entries updates the ctime.
    if inode.changed_ns != changed_ns {
        return Err(Errno::EAGAIN.into());
    }
    let is_removed = names == 0 && orphans::is_orphan(t, ino)?;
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
    // Only after `put_inode`, whose quota accounting reads the orphan record.
    orphans::remove(t, ino);
    if names == 0 { link_into_lost_and_found(t, now, ino, &inode, next_ino) } else { Ok(()) }
}

/// Links an inode into `lost+found`. It stays charged to its old quota, so it can be moved back.
fn link_into_lost_and_found(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    inode: &Inode,
    next_ino: Ino,
) -> Result<(), Abort> {
    let directory = match t.entry(Ino::ROOT, &LOST_AND_FOUND)? {
        Some(entry) => entry.ino(),
        None => {
            let (parent, mode) = (Ino::ROOT.0, libc::S_IFDIR | 0o700);
            let request = MakeFile { parent, name: LOST_AND_FOUND, mode, ..MakeFile::default() };
            make(t, now, request, next_ino)?;
            next_ino
        }
    };
    let name = Bytes::from(format!("inode-{ino}"));
    if t.entry(directory, &name)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let entry = Entry { ino: ino.0, mode: inode.mode & TYPE, ..Entry::default() };
    put_entry(t, now, &entry, directory, name)
}

/// Removes an entry whose inode is missing or is a directory with another parent, or corrects the
/// entry's file type.
pub fn entry(t: &mut Transaction<'_>, now: i64, request: FileName) -> Result<(), Abort> {
    t.ignores_quotas = true;
    let FileName { ino, name } = request;
    let directory = Ino(ino);
    let entry = t.entry(directory, &name)?.ok_or(Errno::EAGAIN)?;
    let found: Option<Inode> = t.get(Key::Inode(entry.ino()))?;
    let found = found.filter(|inode| !inode.is_directory() || inode.parent == ino);
    let kind = found.map(|inode| inode.mode & TYPE);
    if kind == Some(entry.mode) {
        return Err(Errno::EAGAIN.into());
    }
    // Unlike `update_directory`, accept a removed directory: its entries must be deletable too.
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
