//! Read-only queries on a partition's records.

use bytes::Bytes;
use curve_api::proto::{DirectoryEntry, FileAttributes};
use curve_types::Ino;

use crate::ops::namespace::NAME_LEN_MAX;
use crate::ops::transaction::Transaction;
use crate::record::Entries;
use crate::record::access::{Abort, Records};
use crate::record::key::NameHash;
use crate::{Errno, Key};

pub fn attributes(records: &dyn Records, ino: Ino) -> Result<FileAttributes, Abort> {
    Ok(Transaction::new(records).inode(ino)?.attributes(ino))
}

/// The stored attributes, even of a directory that is delegated to another session.
pub fn stored_attributes(records: &dyn Records, ino: Ino) -> Result<FileAttributes, Abort> {
    Ok(Transaction::new(records).stored_inode(ino)?.attributes(ino))
}

/// Looks up a name. The inode may be in another partition.
pub fn look_up(records: &dyn Records, directory: Ino, name: &[u8]) -> Result<Ino, Abort> {
    if name.len() > NAME_LEN_MAX {
        return Err(Errno::ENAMETOOLONG.into());
    }
    let t = Transaction::new(records);
    t.directory(directory)?;
    let entry = t.entry(directory, name)?.ok_or(Errno::ENOENT)?;
    Ok(entry.ino())
}

/// The target of a symbolic link.
pub fn target(records: &dyn Records, ino: Ino) -> Result<Bytes, Abort> {
    let inode = Transaction::new(records).inode(ino)?;
    match inode.target.is_empty() {
        true => Err(Errno::EINVAL.into()),
        false => Ok(inode.target),
    }
}

pub fn xattr(records: &dyn Records, ino: Ino, name: &[u8]) -> Result<Bytes, Abort> {
    let all = Transaction::new(records).xattrs(ino)?.xattrs;
    let found = all.into_iter().find(|xattr| xattr.name == name);
    Ok(found.ok_or(Errno::ENODATA)?.value)
}

pub fn xattr_names(records: &dyn Records, ino: Ino) -> Result<Vec<Bytes>, Abort> {
    let all = Transaction::new(records).xattrs(ino)?.xattrs;
    Ok(all.into_iter().map(|xattr| xattr.name).collect())
}

/// The parent of a directory; the root is its own parent.
pub fn parent(records: &dyn Records, directory: Ino) -> Result<Ino, Abort> {
    Ok(Ino(Transaction::new(records).directory(directory)?.parent))
}

/// Lists up to `count_max` entries after `cookie` (0: from the start). An entry that exists
/// throughout a listing is returned exactly once, despite concurrent changes.
pub fn list(
    records: &dyn Records,
    directory: Ino,
    cookie: u64,
    count_max: usize,
) -> Result<Vec<DirectoryEntry>, Abort> {
    let t = Transaction::new(records);
    t.directory(directory)?;
    let (first, slot) = NameHash::after(cookie);
    let mut listed = Vec::new();
    for found in t.range::<Entries>(Key::Entries(directory, first)) {
        let (hash, entries) = found?;
        let hash = NameHash::from_number(hash);
        for entry in entries.entries {
            if hash == first && entry.slot < slot {
                continue;
            }
            if listed.len() == count_max {
                return Ok(listed);
            }
            listed.push(DirectoryEntry {
                cookie: hash.cookie(entry.slot),
                name: entry.name,
                ino: entry.ino,
                mode: entry.mode,
                ..DirectoryEntry::default()
            });
        }
    }
    Ok(listed)
}
