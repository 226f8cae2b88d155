//! Executes one mutation against a partition's records, and implements create, setattr and xattrs.

use curve_types::Ino;
use curve_wire::file::PARTITIONS_MAX;
use curve_wire::proto::{
    AllocateFile, FileName, MakeFile, Mutation, MutationReply, NoteAccess, SetAttributes, SetQuota,
    SetXattr, mutation::Kind,
};

use crate::names::{self, check_name, update_directory};
use crate::record::{Inode, PERMISSIONS, TYPE, Xattr, Xattrs};
use crate::transaction::{Records, Stop, Transaction, Written};
use crate::{
    Errno, acl, blocks, content, delegation, fragmented, intents, locks, quota, repair, unnamed,
};

/// Longest symbolic link target: Linux's `PATH_MAX` without the NUL.
const TARGET_LEN_MAX: usize = 4095;
/// Total size of an inode's xattrs: the most that Linux can list in one call.
const XATTRS_BYTES_MAX: usize = 64 << 10;

/// Computes a mutation's reply and write set without storing anything. `next_ino` is the number for
/// a new inode. Must be deterministic across replicas: no clock, no randomness.
pub fn carry_out(
    records: &dyn Records,
    change: Mutation,
    fresh: Ino,
) -> Result<(MutationReply, Written), Stop> {
    let mut all = Transaction::new(records);
    let (t, now) = (&mut all, change.now_ns);
    let (partition, mut first_block, mut crowded) = (fresh.partition(), 0, Vec::new());
    let (mut copied, mut first_inode) = (0, 0);
    locks::check_session(t, partition, change.session)?;
    let kind = change.kind.ok_or(Errno::EINVAL)?;
    let is_deletion = matches!(kind, Kind::DeleteUnnamed(_));
    match kind {
        Kind::Make(asked) => place(t, &asked, fresh).and_then(|ino| make(t, now, asked, ino)),
        Kind::Unlink(asked) => names::unlink(t, now, &asked),
        Kind::Rmdir(asked) => names::rmdir(t, now, &asked),
        Kind::Rename(asked) => names::rename(t, now, asked),
        Kind::Link(asked) => names::link(t, now, asked),
        Kind::SetAttributes(asked) => set_attributes(t, now, &asked),
        Kind::NoteAccess(asked) => note_access(t, now, &asked),
        Kind::SetXattr(asked) => set_xattr(t, now, asked),
        Kind::RemoveXattr(asked) => remove_xattr(t, now, &asked),
        Kind::MakeRoot(permissions) => make_root(t, now, permissions),
        Kind::ReserveBlocks(_) => {
            first_block = blocks::reserve(t, now, partition, change.session)?;
            Ok(())
        }
        Kind::Write(asked) => {
            crowded = content::write(t, now, change.session, asked)?;
            Ok(())
        }
        Kind::Compact(asked) => content::compact(t, now, change.session, &asked),
        Kind::ForgetFragmented(file) => fragmented::forget(t, &file),
        Kind::CopyRange(asked) => {
            (copied, crowded) = content::copy(t, now, &asked)?;
            Ok(())
        }
        Kind::ForgetBlocks(asked) => blocks::forget(t, now, &asked.blocks),
        Kind::Allocate(asked) => allocate(t, now, &asked),
        Kind::Lock(asked) => locks::set(t, now, change.partitions, &asked),
        Kind::KeepLocks(_) => locks::keep(t, now, partition, change.session),
        Kind::EndSession(_) => {
            locks::end(t, partition, change.session);
            delegation::forget(t, partition, change.session);
            Ok(())
        }
        Kind::KeepUnnamed(asked) => unnamed::keep(t, now, &asked.inos),
        Kind::DeleteUnnamed(asked) => unnamed::delete(t, now, &asked.inos),
        Kind::SetQuota(asked) => quota::set(t, now, &asked),
        Kind::RemoveTree(asked) => names::remove_tree(t, now, &asked),
        Kind::RepairInode(asked) => repair::inode(t, now, &asked, fresh),
        Kind::RepairEntry(asked) => repair::entry(t, now, asked),
        Kind::Delegate(directory) => {
            first_inode = fresh.0;
            delegation::begin(t, Ino(directory))
        }
        Kind::GiveBack(directory) => delegation::end(t, Ino(directory), change.silent),
        // Recalls normally bypass the log. Only a leader that was just elected may log one.
        Kind::Want(_) => Ok(()),
        Kind::All(_)
        | Kind::Hold(_)
        | Kind::Release(_)
        | Kind::Settle(_)
        | Kind::ForgetIntent(_) => Err(Errno::EINVAL.into()),
    }?;
    let attributes = |ino: &Ino| Ok(all.inode(*ino)?.attributes(*ino));
    // No mount needs the attributes of a deleted tree's inodes, and there may be many.
    let changed = if is_deletion { &[] } else { all.changed() };
    let changed = changed.iter().map(attributes).collect::<Result<_, Stop>>()?;
    let numbers = MutationReply { first_block, first_inode, copied, ..MutationReply::default() };
    let answer = MutationReply { changed, crowded, ..numbers };
    Ok((answer, all.into_written()))
}

fn make_root(t: &mut Transaction<'_>, now: i64, permissions: u32) -> Result<(), Stop> {
    match t.inode(Ino::ROOT) {
        Err(Stop::Refused(Errno::ESTALE)) => {}
        found => return found.and(Err(Errno::EEXIST.into())),
    }
    let root = Inode {
        mode: libc::S_IFDIR | permissions & PERMISSIONS,
        links: 2,
        accessed_ns: now,
        modified_ns: now,
        changed_ns: now,
        parent: Ino::ROOT.0,
        ..Inode::default()
    };
    t.put_inode(Ino::ROOT, &root)?;
    // Track usage from the start, so that a limit can be set at any time.
    quota::set(t, now, &SetQuota { ino: Ino::ROOT.0, ..SetQuota::default() })
}

/// Chooses a new inode's number, and thereby its partition. Cross-partition mutations are slow, so
/// related inodes stay together. As in ext4's Orlov allocator, a directory moves to another
/// partition only where unrelated trees begin: directly below the root, a quota directory, or a
/// directory created by another mount.
fn place(t: &Transaction<'_>, asked: &MakeFile, fresh: Ino) -> Result<Ino, Stop> {
    let partition = match asked.partition {
        Some(partition) if partition >= PARTITIONS_MAX.into() => return Err(Errno::EINVAL.into()),
        Some(partition) if asked.mode & TYPE == libc::S_IFDIR => partition as u16,
        _ => return Ok(fresh),
    };
    let parent = t.directory(Ino(asked.parent))?;
    let begins_tree = parent.quota == asked.parent || parent.maker != t.records().session();
    let elsewhere = intents::ino_in(partition, fresh);
    Ok(elsewhere.filter(|_| begins_tree && partition != t.here()).unwrap_or(fresh))
}

pub fn make(t: &mut Transaction<'_>, now: i64, asked: MakeFile, fresh: Ino) -> Result<(), Stop> {
    let MakeFile { parent, name, mode, uid, gid, device, target, umask, partition: _ } = asked;
    let (kind, parent) = (mode & TYPE, Ino(parent));
    let is_directory = kind == libc::S_IFDIR;
    let has_name = !name.is_empty() || kind != libc::S_IFREG;
    if has_name {
        check_name(&name)?;
    }
    match kind {
        libc::S_IFLNK if target.is_empty() => return Err(Errno::ENOENT.into()),
        libc::S_IFLNK if target.len() > TARGET_LEN_MAX => return Err(Errno::ENAMETOOLONG.into()),
        libc::S_IFLNK => {}
        _ if !target.is_empty() => return Err(Errno::EINVAL.into()),
        libc::S_IFREG | libc::S_IFDIR | libc::S_IFIFO | libc::S_IFSOCK => {}
        libc::S_IFCHR | libc::S_IFBLK => {}
        _ => return Err(Errno::EINVAL.into()),
    }
    let directory = t.directory(parent)?;
    if directory.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    if has_name && t.entry(parent, &name)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let (mode, xattrs) = inherited(t, parent, &directory, mode, umask)?;
    let mut inode = Inode {
        mode,
        uid,
        gid,
        links: if is_directory { 2 } else { u32::from(has_name) },
        size: target.len() as u64,
        accessed_ns: now,
        modified_ns: now,
        changed_ns: now,
        device,
        parent: if is_directory { parent.0 } else { 0 },
        target,
        has_xattrs: !xattrs.is_empty(),
        quota: directory.quota,
        // Only write-back inherits the delegation: a mount that creates a directory synchronously
        // may never use it again.
        delegated: if is_directory && t.ignores_quotas { directory.delegated } else { 0 },
        maker: if is_directory { t.records().session() } else { 0 },
    };
    if directory.mode & libc::S_ISGID != 0 {
        inode.gid = directory.gid;
        inode.mode |= if is_directory { libc::S_ISGID } else { 0 };
    }
    t.put_inode(fresh, &inode)?;
    if inode.has_xattrs {
        t.put_xattrs(fresh, &Xattrs { xattrs });
    }
    if has_name {
        t.add_entry(parent, name, fresh, kind)?;
        return update_directory(t, now, parent, 1, i32::from(is_directory));
    }
    unnamed::note_new(t, now, fresh);
    Ok(())
}

/// Returns a new inode's mode and initial xattrs, from the parent's default ACL or the umask.
fn inherited(
    t: &Transaction<'_>,
    ino: Ino,
    directory: &Inode,
    mode: u32,
    umask: u32,
) -> Result<(u32, Vec<Xattr>), Stop> {
    if mode & TYPE == libc::S_IFLNK {
        return Ok((mode, Vec::new()));
    }
    let all = if directory.has_xattrs { t.xattrs(ino)?.xattrs } else { Vec::new() };
    match all.iter().find(|xattr| xattr.name == acl::DEFAULT) {
        Some(default) => Ok(acl::inherit(default, mode)?),
        None => Ok((mode & !(umask & acl::RWX), Vec::new())),
    }
}

fn set_attributes(t: &mut Transaction<'_>, now: i64, asked: &SetAttributes) -> Result<(), Stop> {
    let ino = Ino(asked.ino);
    let mut inode = t.inode(ino)?;
    if let Some(size) = asked.size {
        match inode.mode & TYPE {
            libc::S_IFREG if i64::try_from(size).is_err() => return Err(Errno::EFBIG.into()),
            libc::S_IFREG => {}
            libc::S_IFDIR => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        let end = content::cut(t, now, ino, size)?;
        inode.size = if end == size { size } else { inode.size.min(end) };
        inode.modified_ns = now;
    }
    if let Some(permissions) = asked.permissions {
        inode.mode = inode.mode & TYPE | permissions & PERMISSIONS;
        if inode.has_xattrs {
            update_acl(t, ino, inode.mode)?;
        }
    }
    if asked.drop_privileges && !inode.is_directory() {
        let is_for_group = inode.mode & libc::S_IXGRP != 0;
        inode.mode &= !(libc::S_ISUID | if is_for_group { libc::S_ISGID } else { 0 });
    }
    inode.uid = asked.uid.unwrap_or(inode.uid);
    inode.gid = asked.gid.unwrap_or(inode.gid);
    inode.accessed_ns = asked.accessed_ns.unwrap_or(inode.accessed_ns);
    inode.modified_ns = asked.modified_ns.unwrap_or(inode.modified_ns);
    inode.changed_ns = now;
    t.put_inode(ino, &inode)
}

fn note_access(t: &mut Transaction<'_>, now: i64, asked: &NoteAccess) -> Result<(), Stop> {
    let NoteAccess { ino, before_ns, accessed_ns } = *asked;
    let mut inode = match t.inode(Ino(ino)) {
        // An atime update is not worth a delegation recall.
        Err(Stop::Delegated(_)) => return Err(Errno::EAGAIN.into()),
        found => found?,
    };
    if inode.accessed_ns != before_ns {
        return Err(Errno::EAGAIN.into());
    }
    inode.accessed_ns = if content::is_near(now, accessed_ns) { accessed_ns } else { now };
    t.put_inode(Ino(ino), &inode)
}

/// Updates the inode's access ACL, if any, to match its new mode.
fn update_acl(t: &mut Transaction<'_>, ino: Ino, mode: u32) -> Result<(), Stop> {
    let mut all = t.xattrs(ino)?;
    let access = all.xattrs.iter_mut().find(|xattr| xattr.name == acl::ACCESS);
    let Some(access) = access else { return Ok(()) };
    access.value = acl::with_mode(&access.value, mode)?;
    t.put_xattrs(ino, &all);
    Ok(())
}

/// Most bytes that one mutation may zero. Mounts split longer ranges.
const CLEARED_AT_ONCE: u64 = 1 << 30;

fn allocate(t: &mut Transaction<'_>, now: i64, asked: &AllocateFile) -> Result<(), Stop> {
    let AllocateFile { at, len, keep_size, clear, .. } = *asked;
    let ino = Ino(asked.ino);
    let mut inode = t.inode(ino)?;
    if inode.mode & TYPE != libc::S_IFREG {
        return Err(Errno::ENODEV.into());
    }
    if len == 0 {
        return Err(Errno::EINVAL.into());
    }
    let end = at.checked_add(len).filter(|end| i64::try_from(*end).is_ok()).ok_or(Errno::EFBIG)?;
    if clear && len > CLEARED_AT_ONCE {
        return Err(Errno::EINVAL.into());
    }
    if clear {
        content::clear(t, now, ino, at..end)?;
    }
    if !keep_size {
        inode.size = inode.size.max(end);
    }
    (inode.modified_ns, inode.changed_ns) = (now, now);
    t.put_inode(ino, &inode)
}

fn set_xattr(t: &mut Transaction<'_>, now: i64, asked: SetXattr) -> Result<(), Stop> {
    let SetXattr { ino, name, value, must_exist, must_not_exist, drop_set_group_id } = asked;
    if name.is_empty() || name.len() > names::NAME_LEN_MAX {
        return Err(Errno::ERANGE.into());
    }
    let ino = Ino(ino);
    let mut inode = t.inode(ino)?;
    let (mode, value) = acl::set(inode.mode, &name, value)?;
    inode.mode = mode;
    if drop_set_group_id && name == acl::ACCESS {
        inode.mode &= !libc::S_ISGID;
    }
    let mut all = t.xattrs(ino)?;
    let place = all.xattrs.binary_search_by(|xattr| xattr.name.cmp(&name));
    match (place, value) {
        (Ok(_), _) if must_not_exist => return Err(Errno::EEXIST.into()),
        (Err(_), _) if must_exist => return Err(Errno::ENODATA.into()),
        (Ok(at), Some(value)) => all.xattrs[at].value = value,
        (Err(at), Some(value)) => all.xattrs.insert(at, Xattr { name, value }),
        (Ok(at), None) => drop(all.xattrs.remove(at)),
        (Err(_), None) => {}
    }
    let len: usize = all.xattrs.iter().map(|xattr| xattr.name.len() + xattr.value.len()).sum();
    if len > XATTRS_BYTES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    t.put_xattrs(ino, &all);
    inode.has_xattrs = !all.xattrs.is_empty();
    inode.changed_ns = now;
    t.put_inode(ino, &inode)
}

fn remove_xattr(t: &mut Transaction<'_>, now: i64, asked: &FileName) -> Result<(), Stop> {
    let ino = Ino(asked.ino);
    let mut inode = t.inode(ino)?;
    let mut all = t.xattrs(ino)?;
    match all.xattrs.binary_search_by(|xattr| xattr.name.cmp(&asked.name)) {
        Ok(at) => drop(all.xattrs.remove(at)),
        // Removing an absent ACL succeeds on Linux.
        Err(_) if acl::is_list(&asked.name) => return Ok(()),
        Err(_) => return Err(Errno::ENODATA.into()),
    }
    t.put_xattrs(ino, &all);
    inode.has_xattrs = !all.xattrs.is_empty();
    inode.changed_ns = now;
    t.put_inode(ino, &inode)
}
