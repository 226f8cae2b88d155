//! Namespace operations: link, unlink, rmdir and rename.
//!
//! The client's kernel has already checked most error cases, but another mount may have changed the
//! tree since. Everything is therefore checked again here, in the same order as in Linux.

use std::collections::BTreeSet;

use curve_api::file::DELETING;
use curve_api::file::IMMUTABLE;
use curve_api::proto::ExpectedFile;
use curve_api::proto::{LinkFile, RemoveFile, RenameFile};
use curve_types::Ino;

use crate::ops::transaction::Transaction;
use crate::ops::{orphans, quota};
use crate::record::access::Abort;
use crate::record::key::NameHash;
use crate::record::{Entries, Entry, Inode};
use crate::{Errno, Key};

pub const NAME_LEN_MAX: usize = 255;
const LINKS_MAX: u32 = i32::MAX as u32;
/// Most ancestors that a rename walks; it stalls the partition meanwhile.
const DEPTH_MAX: usize = 1 << 16;
/// Entries of a removed directory deleted per mutation; it stalls the partition meanwhile.
const UNLINK_BATCH: usize = 256;

pub fn check_name(name: &[u8]) -> Result<(), Errno> {
    match name {
        [] => Err(Errno::ENOENT),
        b"." | b".." => Err(Errno::EEXIST),
        _ if name.len() > NAME_LEN_MAX => Err(Errno::ENAMETOOLONG),
        _ if name.iter().any(|byte| matches!(byte, 0 | b'/')) => Err(Errno::EINVAL),
        _ => Ok(()),
    }
}

/// Adjusts a directory's entry and subdirectory counts and its times. Fails if it has been removed.
pub fn update_directory(
    t: &mut Transaction<'_>,
    now: i64,
    ino: Ino,
    entries: i64,
    directories: i32,
) -> Result<(), Abort> {
    let mut inode = t.directory(ino)?;
    if inode.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    t.check_flags(if entries < 0 { inode.flags } else { inode.flags & IMMUTABLE })?;
    inode.size = inode.size.saturating_add_signed(entries);
    inode.links = inode.links.saturating_add_signed(directories);
    (inode.modified_ns, inode.changed_ns) = (now, now);
    t.put_inode(ino, &inode)
}

fn existing(t: &Transaction<'_>, directory: Ino, name: &[u8]) -> Result<Entry, Abort> {
    t.directory(directory)?;
    t.entry(directory, name)?.ok_or(Abort::Refused(Errno::ENOENT))
}

pub fn unlink(t: &mut Transaction<'_>, now: i64, request: &RemoveFile) -> Result<(), Abort> {
    let directory = Ino(request.parent);
    let entry = existing(t, directory, &request.name)?;
    if entry.is_directory() {
        return Err(Errno::EISDIR.into());
    }
    check_removable(t, &entry)?;
    drop_link(t, now, &entry)?;
    t.remove_entry(directory, &request.name)?;
    update_directory(t, now, directory, -1, 0)
}

pub fn rmdir(t: &mut Transaction<'_>, now: i64, request: &RemoveFile) -> Result<(), Abort> {
    let entry = existing(t, Ino(request.parent), &request.name)?;
    if entry.is_directory() {
        check_removable(t, &entry)?;
    }
    remove_tree(t, now, request)
}

/// Unlinks a directory. Its contents are deleted incrementally by orphan collection.
pub fn remove_tree(t: &mut Transaction<'_>, now: i64, request: &RemoveFile) -> Result<(), Abort> {
    let directory = Ino(request.parent);
    let entry = existing(t, directory, &request.name)?;
    if !entry.is_directory() {
        return Err(Errno::ENOTDIR.into());
    }
    drop_link(t, now, &entry)?;
    t.remove_entry(directory, &request.name)?;
    update_directory(t, now, directory, -1, -1)
}

fn check_removable(t: &Transaction<'_>, entry: &Entry) -> Result<(), Abort> {
    t.check_flags(t.stored_inode(entry.ino())?.flags)?;
    match entry.is_directory() && t.inode(entry.ino())?.size > 0 {
        true => Err(Errno::ENOTEMPTY.into()),
        false => Ok(()),
    }
}

/// Decrements the link count of an entry's inode. The inode stays, as a mount may have it open.
pub fn drop_link(t: &mut Transaction<'_>, now: i64, entry: &Entry) -> Result<(), Abort> {
    let ino = entry.ino();
    let mut inode = match t.stored_inode(ino)? {
        // The contents of a removed directory no longer matter, so its delegation just ends.
        inode if inode.is_directory() => Inode { links: 0, delegated: 0, ..inode },
        Inode { links: ..=1, .. } => Inode { links: 0, delegated: 0, ..t.inode(ino)? },
        inode => Inode { links: inode.links - 1, ..t.inode(ino)? },
    };
    inode.changed_ns = now;
    t.put_inode(ino, &inode)?;
    if inode.links > 0 {
        return Ok(());
    }
    if inode.quota == ino.0 {
        quota::remove(t, ino)?;
    }
    // A removed tree's contents can be deleted without waiting for the directory to be closed.
    let has_entries = inode.is_directory() && inode.size > 0;
    orphans::add(t, if has_entries { DELETING } else { now }, ino, inode.size);
    Ok(())
}

/// Unlinks a batch of a removed directory's entries. Returns whether it is now empty.
pub fn unlink_batch(t: &mut Transaction<'_>, now: i64, directory: Ino) -> Result<bool, Abort> {
    let first = Key::Entries(directory, NameHash::from_number(0));
    let found = t.range::<Entries>(first).take(UNLINK_BATCH).collect::<Result<Vec<_>, _>>()?;
    let is_all = found.len() < UNLINK_BATCH;
    let entries = found.iter().flat_map(|(_, entries)| &entries.entries);
    t.require(entries.map(|entry| Key::Inode(entry.ino())))?;
    for (hash, Entries { entries }) in found {
        let mut had_quota = false;
        for entry in &entries {
            // A recovery of another partition may have lost the inode, or its move out of here.
            let inode = t.get::<Inode>(Key::Inode(entry.ino()))?;
            let is_here = |inode: &Inode| !inode.is_directory() || inode.parent == directory.0;
            let Some(inode) = inode.filter(is_here) else { continue };
            had_quota |= inode.quota == entry.ino;
            drop_link(t, now, entry)?;
        }
        t.put::<Entries>(Key::Entries(directory, NameHash::from_number(hash)), None);
        // One quota per mutation: each may have shares in all partitions.
        if had_quota {
            return Ok(false);
        }
    }
    Ok(is_all)
}

/// Rejects a move between quotas with `EXDEV`, which makes applications copy instead.
fn check_quota(t: &Transaction<'_>, ino: Ino, to: Ino) -> Result<(), Abort> {
    match quota::charged_to(t, ino, &t.inode(ino)?)? == t.inode(to)?.quota {
        true => Ok(()),
        false => Err(Errno::EXDEV.into()),
    }
}

pub fn link(t: &mut Transaction<'_>, now: i64, request: LinkFile) -> Result<(), Abort> {
    let LinkFile { ino, new_parent, new_name } = request;
    let (ino, directory) = (Ino(ino), Ino(new_parent));
    check_name(&new_name)?;
    t.directory(directory)?;
    if t.entry(directory, &new_name)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let mut inode = t.inode(ino)?;
    match inode.links {
        _ if inode.is_directory() => return Err(Errno::EPERM.into()),
        0 if !orphans::may_be_linked(t, ino)? => return Err(Errno::ENOENT.into()),
        LINKS_MAX.. => return Err(Errno::EMLINK.into()),
        _ => {}
    }
    check_quota(t, ino, directory)?;
    t.check_flags(inode.flags)?;
    inode.links += 1;
    inode.changed_ns = now;
    t.put_inode(ino, &inode)?;
    if inode.links == 1 {
        orphans::remove(t, ino);
    }
    t.add_entry(directory, new_name, ino, inode.mode & libc::S_IFMT)?;
    update_directory(t, now, directory, 1, 0)
}

pub fn rename(t: &mut Transaction<'_>, now: i64, request: RenameFile) -> Result<(), Abort> {
    let RenameFile { parent, name, new_parent, new_name, exchange, no_replace, expected, .. } =
        request;
    let (from, to) = (Ino(parent), Ino(new_parent));
    check_name(&name)?;
    check_name(&new_name)?;
    if exchange && no_replace {
        return Err(Errno::EINVAL.into());
    }
    let source = existing(t, from, &name)?;
    t.require([
        Key::Inode(to),
        Key::Entries(to, NameHash::of(&new_name)),
        Key::Inode(source.ino()),
    ])?;
    t.directory(to)?;
    expected.map_or(Ok(()), |expected| check_unchanged(t, source.ino(), expected))?;
    let target = t.entry(to, &new_name)?;
    match &target {
        Some(_) if no_replace => return Err(Errno::EEXIST.into()),
        None if exchange => return Err(Errno::ENOENT.into()),
        _ => {}
    }
    // A rename within one directory cannot create a cycle.
    let moves = from != to;
    if moves && source.is_directory() && is_within(t, to, source.ino(), from)? {
        return Err(Errno::EINVAL.into());
    }
    if let Some(target) = target.as_ref().filter(|target| moves && target.is_directory())
        && is_within(t, from, target.ino(), to)?
    {
        return Err(if exchange { Errno::EINVAL } else { Errno::ENOTEMPTY }.into());
    }
    if let Some(target) = target {
        if target.ino == source.ino {
            // Two links to the same file: POSIX keeps both.
            return Ok(());
        }
        if exchange {
            check_quota(t, target.ino(), from)?;
            check_quota(t, source.ino(), to)?;
            take_entry(t, now, &target, to, &new_name)?;
            take_entry(t, now, &source, from, &name)?;
            put_entry(t, now, &target, from, name)?;
            return put_entry(t, now, &source, to, new_name);
        }
        match (source.is_directory(), target.is_directory()) {
            (true, false) => return Err(Errno::ENOTDIR.into()),
            (false, true) => return Err(Errno::EISDIR.into()),
            _ => {}
        }
        check_removable(t, &target)?;
        drop_link(t, now, &target)?;
        take_entry(t, now, &target, to, &new_name)?;
    }
    if moves {
        check_quota(t, source.ino(), to)?;
    }
    take_entry(t, now, &source, from, &name)?;
    put_entry(t, now, &source, to, new_name)
}

fn check_unchanged(t: &Transaction<'_>, ino: Ino, expected: ExpectedFile) -> Result<(), Abort> {
    let Inode { changed_ns, accessed_ns, .. } = t.inode(ino)?;
    let found = ExpectedFile { ino: ino.0, changed_ns, accessed_ns };
    if found == expected { Ok(()) } else { Err(Errno::EAGAIN.into()) }
}

/// Whether `directory` is `ancestor` or a descendant of it. `parent` is the parent of `ancestor`.
fn is_within(
    t: &Transaction<'_>,
    directory: Ino,
    ancestor: Ino,
    parent: Ino,
) -> Result<bool, Abort> {
    // Collect the available ancestors of `parent`. The walk below stops at any of them, which
    // avoids locking busy directories near the root.
    let (mut above, mut at) = (BTreeSet::from([Ino::ROOT]), parent);
    while above.len() < DEPTH_MAX && above.insert(at) {
        match t.stored_inode(at) {
            Ok(inode) => at = Ino(inode.parent),
            Err(error @ Abort::Read(_)) => return Err(error),
            Err(_) => break,
        }
    }
    let mut at = directory;
    for _ in 0..DEPTH_MAX {
        match at {
            _ if at == ancestor => return Ok(true),
            _ if above.contains(&at) => return Ok(false),
            _ => at = Ino(t.inode(at)?.parent),
        }
    }
    Err(Errno::ELOOP.into())
}

/// Removes an entry from its directory.
fn take_entry(
    t: &mut Transaction<'_>,
    now: i64,
    entry: &Entry,
    directory: Ino,
    name: &[u8],
) -> Result<(), Abort> {
    t.remove_entry(directory, name)?;
    update_directory(t, now, directory, -1, -i32::from(entry.is_directory()))
}

/// Links a detached inode into a directory under an unused name.
pub fn put_entry(
    t: &mut Transaction<'_>,
    now: i64,
    entry: &Entry,
    directory: Ino,
    name: bytes::Bytes,
) -> Result<(), Abort> {
    let mut inode = t.inode(entry.ino())?;
    t.check_flags(inode.flags)?;
    if inode.is_directory() {
        inode.parent = directory.0;
    }
    inode.changed_ns = now;
    t.put_inode(entry.ino(), &inode)?;
    t.add_entry(directory, name, entry.ino(), entry.mode)?;
    update_directory(t, now, directory, 1, i32::from(entry.is_directory()))
}
