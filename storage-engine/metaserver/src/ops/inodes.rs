//! Creates inodes, and changes their attributes and extended attributes.

use curve_api::file::{APPEND_ONLY, IMMUTABLE, IMPORTED, PARTITIONS_MAX};
use curve_api::proto::{
    AllocateFile, FileName, MakeFile, NoteAccess, RenameFile, SetAttributes, SetQuota, SetXattr,
};
use curve_types::Ino;

use crate::Errno;
use crate::ops::data::content;
use crate::ops::namespace::{self, check_name, update_directory};
use crate::ops::transaction::Transaction;
use crate::ops::{acl, orphans, quota, trash};
use crate::record::access::Abort;
use crate::record::{Inode, PERMISSIONS, TYPE, Xattr, Xattrs};

/// Longest symbolic link target: Linux's `PATH_MAX` without the NUL.
const TARGET_LEN_MAX: usize = 4095;
/// Total size of an inode's xattrs: the most that Linux can list in one call.
const XATTRS_BYTES_MAX: usize = 64 << 10;

pub fn place_and_make(
    t: &mut Transaction<'_>,
    now: i64,
    request: MakeFile,
    next_ino: Ino,
) -> Result<(), Abort> {
    t.inode_slack = trash::inode_slack(&request);
    let ino = place(t, &request, next_ino)?;
    make(t, now, request, ino)
}

pub fn rename(
    t: &mut Transaction<'_>,
    now: i64,
    request: RenameFile,
    next_ino: Ino,
) -> Result<(), Abort> {
    let (parent, name, whiteout) = (request.parent, request.name.clone(), request.whiteout);
    namespace::rename(t, now, request)?;
    let Some(owner) = whiteout else { return Ok(()) };
    let (mode, uid, gid) = (libc::S_IFCHR, owner.uid, owner.gid);
    make(t, now, MakeFile { parent, name, mode, uid, gid, ..MakeFile::default() }, next_ino)
}

pub fn make_root(t: &mut Transaction<'_>, now: i64, permissions: u32) -> Result<(), Abort> {
    match t.inode(Ino::ROOT) {
        Err(Abort::Refused(Errno::ESTALE)) => {}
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
fn place(t: &Transaction<'_>, request: &MakeFile, next_ino: Ino) -> Result<Ino, Abort> {
    let partition = match request.partition {
        Some(partition) if partition >= PARTITIONS_MAX.into() => return Err(Errno::EINVAL.into()),
        Some(partition) if request.mode & TYPE == libc::S_IFDIR => partition as u16,
        _ => return Ok(next_ino),
    };
    let parent = t.directory(Ino(request.parent))?;
    let begins_tree = parent.quota == request.parent || parent.maker != t.records().session();
    let elsewhere = ino_in(partition, next_ino);
    Ok(elsewhere.filter(|_| begins_tree && partition != t.partition()).unwrap_or(next_ino))
}

/// Derives the number of an inode that this partition creates in `partition`, without consulting
/// it. Each partition allocates its own inodes from the lower half of its number space; the upper
/// half is divided among the creating partitions. `None` if `next_ino` exceeds that slice.
fn ino_in(partition: u16, next_ino: Ino) -> Option<Ino> {
    const HALF: u64 = Ino::NUMBER_MAX / 2 + 1;
    const EACH: u64 = HALF / PARTITIONS_MAX as u64;
    let number = HALF + u64::from(next_ino.partition()) * EACH + next_ino.number();
    (next_ino.number() < EACH).then(|| Ino::new(partition, number))
}

pub fn make(
    t: &mut Transaction<'_>,
    now: i64,
    request: MakeFile,
    next_ino: Ino,
) -> Result<(), Abort> {
    let MakeFile { parent, name, mode, uid, gid, device, target, umask, is_extended, .. } = request;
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
        born_ns: if is_extended { now } else { 0 },
        data_len: 0,
        moved_len: 0,
        flags: 0,
        xattr_len: 0,
        pins: Vec::new(),
        pinned_len: 0,
    };
    if directory.mode & libc::S_ISGID != 0 {
        inode.gid = directory.gid;
        inode.mode |= if is_directory { libc::S_ISGID } else { 0 };
    }
    t.put_inode(next_ino, &inode)?;
    if inode.has_xattrs {
        t.put_xattrs(next_ino, &Xattrs { xattrs });
    }
    if has_name {
        t.add_entry(parent, name, next_ino, kind)?;
        return update_directory(t, now, parent, 1, i32::from(is_directory));
    }
    orphans::add_tmpfile(t, now, next_ino);
    Ok(())
}

/// Returns a new inode's mode and initial xattrs, from the parent's default ACL or the umask.
fn inherited(
    t: &Transaction<'_>,
    ino: Ino,
    directory: &Inode,
    mode: u32,
    umask: u32,
) -> Result<(u32, Vec<Xattr>), Abort> {
    if mode & TYPE == libc::S_IFLNK {
        return Ok((mode, Vec::new()));
    }
    let all = if directory.has_xattrs { t.xattrs(ino)?.xattrs } else { Vec::new() };
    match all.iter().find(|xattr| xattr.name == acl::DEFAULT) {
        Some(default) => Ok(acl::inherit(default, mode)?),
        None => Ok((mode & !(umask & acl::RWX), Vec::new())),
    }
}

pub fn set_attributes(
    t: &mut Transaction<'_>,
    now: i64,
    request: &SetAttributes,
) -> Result<(), Abort> {
    let ino = Ino(request.ino);
    let mut inode = t.inode(ino)?;
    t.check_flags(inode.flags & IMPORTED)?;
    // `touch` works on an append-only file.
    let others = SetAttributes { ino: 0, flags: None, ..*request };
    let is_empty = |request| request == SetAttributes::default();
    if !is_empty(others) {
        let is_touch = is_empty(SetAttributes { accessed_ns: None, modified_ns: None, ..others });
        t.check_flags(inode.flags & if is_touch { IMMUTABLE } else { IMMUTABLE | APPEND_ONLY })?;
    }
    inode.flags = request.flags.unwrap_or(inode.flags);
    if inode.flags & !(IMMUTABLE | APPEND_ONLY) != 0 {
        return Err(Errno::EOPNOTSUPP.into());
    }
    if let Some(size) = request.size {
        match inode.mode & TYPE {
            libc::S_IFREG if i64::try_from(size).is_err() => return Err(Errno::EFBIG.into()),
            libc::S_IFREG => {}
            libc::S_IFDIR => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        let end = content::truncate(t, now, (ino, &mut inode), size)?;
        inode.size = if end == size { size } else { inode.size.min(end) };
        inode.modified_ns = now;
    }
    if let Some(permissions) = request.permissions {
        inode.mode = inode.mode & TYPE | permissions & PERMISSIONS;
        if inode.has_xattrs {
            update_acl(t, ino, inode.mode)?;
        }
    }
    if request.drop_privileges && !inode.is_directory() {
        let is_for_group = inode.mode & libc::S_IXGRP != 0;
        inode.mode &= !(libc::S_ISUID | if is_for_group { libc::S_ISGID } else { 0 });
    }
    inode.uid = request.uid.unwrap_or(inode.uid);
    inode.gid = request.gid.unwrap_or(inode.gid);
    inode.accessed_ns = request.accessed_ns.unwrap_or(inode.accessed_ns);
    inode.modified_ns = request.modified_ns.unwrap_or(inode.modified_ns);
    inode.changed_ns = now;
    t.put_inode(ino, &inode)
}

pub fn note_access(t: &mut Transaction<'_>, now: i64, request: &NoteAccess) -> Result<(), Abort> {
    let NoteAccess { ino, before_ns, accessed_ns } = *request;
    let mut inode = match t.inode(Ino(ino)) {
        // An atime update is not worth a delegation recall.
        Err(Abort::Delegated(_)) => return Err(Errno::EAGAIN.into()),
        found => found?,
    };
    if inode.accessed_ns != before_ns {
        return Err(Errno::EAGAIN.into());
    }
    inode.accessed_ns = if content::is_within_skew(now, accessed_ns) { accessed_ns } else { now };
    t.put_inode(Ino(ino), &inode)
}

/// Updates the inode's access ACL, if any, to match its new mode.
fn update_acl(t: &mut Transaction<'_>, ino: Ino, mode: u32) -> Result<(), Abort> {
    let mut all = t.xattrs(ino)?;
    let access = all.xattrs.iter_mut().find(|xattr| xattr.name == acl::ACCESS);
    let Some(access) = access else { return Ok(()) };
    access.value = acl::with_mode(&access.value, mode)?;
    t.put_xattrs(ino, &all);
    Ok(())
}

/// Most bytes that one mutation may zero. Mounts split longer ranges.
const HOLE_LEN_MAX: u64 = 1 << 30;

pub fn allocate(t: &mut Transaction<'_>, now: i64, request: &AllocateFile) -> Result<(), Abort> {
    let AllocateFile { at, len, keep_size, clear, .. } = *request;
    let ino = Ino(request.ino);
    let mut inode = t.inode(ino)?;
    if inode.mode & TYPE != libc::S_IFREG {
        return Err(Errno::ENODEV.into());
    }
    if len == 0 {
        return Err(Errno::EINVAL.into());
    }
    let end = at.checked_add(len).filter(|end| i64::try_from(*end).is_ok()).ok_or(Errno::EFBIG)?;
    if clear && len > HOLE_LEN_MAX {
        return Err(Errno::EINVAL.into());
    }
    t.check_flags(if clear { inode.flags } else { inode.flags & IMMUTABLE })?;
    if clear {
        content::punch_hole(t, now, (ino, &mut inode), at..end)?;
    }
    if !keep_size {
        inode.size = inode.size.max(end);
    }
    (inode.modified_ns, inode.changed_ns) = (now, now);
    t.put_inode(ino, &inode)
}

pub fn set_xattr(t: &mut Transaction<'_>, now: i64, request: SetXattr) -> Result<(), Abort> {
    let SetXattr { ino, name, value, must_exist, must_not_exist, drop_set_group_id, is_charged } =
        request;
    if name.is_empty() || name.len() > namespace::NAME_LEN_MAX {
        return Err(Errno::ERANGE.into());
    }
    let ino = Ino(ino);
    let mut inode = t.inode(ino)?;
    t.check_flags(inode.flags)?;
    let (mode, value) = acl::set(inode.mode, &name, value)?;
    inode.mode = mode;
    if drop_set_group_id && name == acl::ACCESS {
        inode.mode &= !libc::S_ISGID;
    }
    // ACLs are small and free, so that permissions and the trash work in a full tree.
    let is_charged = is_charged && !acl::is_acl(&name);
    let mut all = t.xattrs(ino)?;
    let place = all.xattrs.binary_search_by(|xattr| xattr.name.cmp(&name));
    match (place, value) {
        (Ok(_), _) if must_not_exist => return Err(Errno::EEXIST.into()),
        (Err(_), _) if must_exist => return Err(Errno::ENODATA.into()),
        (Ok(at), Some(value)) => {
            // An attribute that was stored without a charge stays free until it grows.
            let old = &mut all.xattrs[at];
            old.is_charged |= is_charged && value.len() > old.value.len();
            old.value = value;
        }
        (Err(at), Some(value)) => all.xattrs.insert(at, Xattr { name, value, is_charged }),
        (Ok(at), None) => drop(all.xattrs.remove(at)),
        (Err(_), None) => {}
    }
    if all.xattrs.iter().map(Xattr::size).sum::<usize>() > XATTRS_BYTES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    store_xattrs(t, now, (ino, inode), &all)
}

pub fn remove_xattr(t: &mut Transaction<'_>, now: i64, request: &FileName) -> Result<(), Abort> {
    let ino = Ino(request.ino);
    let inode = t.inode(ino)?;
    t.check_flags(inode.flags)?;
    let mut all = t.xattrs(ino)?;
    match all.xattrs.binary_search_by(|xattr| xattr.name.cmp(&request.name)) {
        Ok(at) => drop(all.xattrs.remove(at)),
        // Removing an absent ACL succeeds on Linux.
        Err(_) if acl::is_acl(&request.name) => return Ok(()),
        Err(_) => return Err(Errno::ENODATA.into()),
    }
    store_xattrs(t, now, (ino, inode), &all)
}

/// Replaces an inode's xattrs, and charges its quota for the difference.
fn store_xattrs(
    t: &mut Transaction<'_>,
    now: i64,
    (ino, mut inode): (Ino, Inode),
    all: &Xattrs,
) -> Result<(), Abort> {
    t.put_xattrs(ino, all);
    let charged = all.xattrs.iter().filter(|xattr| xattr.is_charged);
    inode.xattr_len = charged.map(Xattr::size).sum::<usize>() as u64;
    inode.has_xattrs = !all.xattrs.is_empty();
    inode.changed_ns = now;
    t.put_inode(ino, &inode)
}
