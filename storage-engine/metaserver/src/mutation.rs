//! Executes one mutation against a partition's records, and implements create, setattr and xattrs.

use curve_types::Ino;
use curve_wire::file::mutation::{
    Granted, InodeNumbers, Kind, Mutation, Numbers, Output, Response,
};
use curve_wire::file::{APPEND_ONLY, IMMUTABLE, PARTITIONS_MAX};
use curve_wire::proto::{
    AllocateFile, FileName, MakeFile, NoteAccess, RenameFile, SetAttributes, SetQuota, SetXattr,
};

use crate::clone::clone_files;
use crate::namespace::{self, check_name, update_directory};
use crate::record::{Inode, PERMISSIONS, TYPE, Xattr, Xattrs};
use crate::snapshots::{self, catalog, purge};
use crate::transaction::{Abort, Records, Transaction, WriteSet};
use crate::{
    Errno, acl, blocks, content, delegation, file_locks, fragmented, grants, inline, orphans,
    quota, repair, two_phase,
};
use crate::{cache_index, import, trash};

/// Longest symbolic link target: Linux's `PATH_MAX` without the NUL.
const TARGET_LEN_MAX: usize = 4095;
/// Total size of an inode's xattrs: the most that Linux can list in one call.
const XATTRS_BYTES_MAX: usize = 64 << 10;

/// Computes a mutation's reply and write set without storing anything. `next_ino` is the number for
/// a new inode. Must be deterministic across replicas: no clock, no randomness.
pub fn execute(
    records: &dyn Records,
    mutation: Mutation,
    next_ino: Ino,
) -> Result<(Response, WriteSet), Abort> {
    let mut t = Transaction::new(records);
    file_locks::check_session(&t, next_ino.partition(), mutation.session)?;
    let is_bulk = matches!(
        mutation.kind,
        Kind::DeleteOrphans(_)
            | Kind::DeleteClosed(_)
            | Kind::CloneFiles(_)
            | Kind::ImportRecords(_)
    );
    let output = dispatch(&mut t, mutation, next_ino)?;
    orphans::debug_assert_recorded(&t);
    // No mount needs the attributes of a deleted or cloned tree's inodes, and there may be many.
    let changed = if is_bulk { &[] } else { t.changed() };
    let attributes = |ino: &Ino| Ok(t.inode(*ino)?.attributes(*ino));
    let changed = changed.iter().map(attributes).collect::<Result<_, Abort>>()?;
    Ok((Response::applied(changed, output), t.into_write_set()))
}

fn dispatch(t: &mut Transaction<'_>, mutation: Mutation, next_ino: Ino) -> Result<Output, Abort> {
    let Mutation { kind, now_ns: now, session, partitions, expired, allows_inode_quota, .. } =
        mutation;
    let expired = expired.as_ref();
    let partition = next_ino.partition();
    Ok(match kind {
        Kind::MakeRoot(permissions) => make_root(t, now, permissions)?.into(),
        Kind::Make(request) => place_and_make(t, now, request, next_ino)?.into(),
        Kind::Link(request) => namespace::link(t, now, request)?.into(),
        Kind::Unlink(request) => namespace::unlink(t, now, &request)?.into(),
        Kind::Rmdir(request) => namespace::rmdir(t, now, &request)?.into(),
        Kind::RemoveTree(request) => namespace::remove_tree(t, now, &request)?.into(),
        Kind::Rename(request) => rename(t, now, request, next_ino)?.into(),
        Kind::SetAttributes(request) => set_attributes(t, now, &request)?.into(),
        Kind::NoteAccess(request) => note_access(t, now, &request)?.into(),
        Kind::SetXattr(request) => set_xattr(t, now, request)?.into(),
        Kind::RemoveXattr(request) => remove_xattr(t, now, &request)?.into(),
        Kind::ReserveBlocks(request) => {
            match expired {
                Some(_) => blocks::expire(t, now, expired)?,
                None => blocks::expire_by_clock(t, now, request.for_move)?,
            }
            blocks::reserve(t, now, session, request.for_move)?.into()
        }
        Kind::ExpireReservations => blocks::expire(t, now, expired)?.into(),
        Kind::Write(request) => content::write(t, now, session, request)?.into(),
        Kind::Allocate(request) => allocate(t, now, &request)?.into(),
        Kind::CopyRange(request) => content::copy(t, now, &request)?.into(),
        Kind::Compact(request) => content::compact(t, now, session, &request)?.into(),
        Kind::Pack(request) => inline::pack(t, now, request)?.into(),
        Kind::ForgetFragmented(file) => fragmented::unmark(t, &file)?.into(),
        Kind::ForgetBlocks(request) => blocks::forget(t, now, &request)?.into(),
        Kind::KeepOrphans(inos) => orphans::keep_alive(t, now, &inos)?.into(),
        Kind::DeleteOrphans(inos) => orphans::delete(t, now, &inos)?.into(),
        Kind::DeleteClosed(files) => orphans::delete_closed(t, now, &files)?.into(),
        Kind::Lock(request) => {
            t.inode(Ino(request.ino))?;
            file_locks::set(t, now, expired, partitions, &request)?.into()
        }
        Kind::KeepLocks => file_locks::keep_alive(t, now, partition, session)?.into(),
        Kind::EndSession => {
            file_locks::end(t, partition, session);
            delegation::forget(t, partition, session);
            Output::default()
        }
        Kind::SetQuota(request) => quota::set(t, now, &request)?.into(),
        Kind::SetCeiling(ceiling) => quota::set_ceiling(t, ceiling)?.into(),
        Kind::ReserveQuota(request) => Granted(grants::reserve(t, now, request)?).into(),
        Kind::ExpireGrants => grants::expire(t, now, expired)?.into(),
        Kind::Delegate(ino) => {
            delegation::begin(t, ino, allows_inode_quota)?;
            InodeNumbers { first: next_ino }.into()
        }
        Kind::ReturnDelegation(ino) => delegation::end(t, ino, t.records().session())?.into(),
        Kind::RevokeDelegation(ino, owner) => delegation::end(t, ino, owner.0)?.into(),
        // Recalls normally bypass the log. Only a leader that was just elected may log one.
        Kind::Recall(_) => Output::default(),
        Kind::RepairInode(request) => repair::inode(t, now, &request, next_ino)?.into(),
        Kind::RepairEntry(request) => repair::entry(t, now, request)?.into(),
        Kind::AdmitCached(request) => cache_index::admit(t, now, request)?.into(),
        Kind::ForgetCached(blocks) => cache_index::forget(t, &blocks)?.into(),
        Kind::PinFile(request) => cache_index::pin_file(t, request)?.into(),
        Kind::RegisterTrash(request) => trash::register(t, request)?.into(),
        kind => return dispatch_snapshots(t, now, kind, next_ino),
    })
}

fn dispatch_snapshots(
    t: &mut Transaction<'_>,
    now: i64,
    kind: Kind,
    next_ino: Ino,
) -> Result<Output, Abort> {
    Ok(match kind {
        Kind::BeginSnapshot => {
            snapshots::begin(t, now, next_ino)?;
            Numbers(vec![next_ino.0]).into()
        }
        Kind::PrepareSnapshot(request) => snapshots::prepare(t, now, request)?.into(),
        Kind::FreezeSnapshot(id) => Numbers(snapshots::freeze(t, now, id)?).into(),
        Kind::CutSnapshot(id) => snapshots::cut(t, id)?.into(),
        Kind::NameSnapshot(request) => catalog::add(t, request)?.into(),
        Kind::DeleteSnapshot(name) => catalog::remove(t, &name)?.into(),
        Kind::DropSnapshot(id) => snapshots::drop_snapshot(t, id)?.into(),
        Kind::PurgeSnapshot(id) => purge::purge(t, now, id)?.into(),
        Kind::ReserveInodes => InodeNumbers { first: next_ino }.into(),
        Kind::CloneFiles(request) => Numbers(clone_files(t, now, request, next_ino)?).into(),
        Kind::SkipNumbers(unused) => {
            InodeNumbers { first: import::skip_numbers(t, unused, next_ino)? }.into()
        }
        Kind::ImportRecords(batch) => import::import(t, now, batch)?.into(),
        // Earlier layers handle batches and the steps of intents, wherever they are valid.
        _ => return Err(Errno::EINVAL.into()),
    })
}

fn place_and_make(
    t: &mut Transaction<'_>,
    now: i64,
    request: MakeFile,
    next_ino: Ino,
) -> Result<(), Abort> {
    t.inode_slack = trash::inode_slack(&request);
    let ino = place(t, &request, next_ino)?;
    make(t, now, request, ino)
}

fn rename(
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

fn make_root(t: &mut Transaction<'_>, now: i64, permissions: u32) -> Result<(), Abort> {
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
    let elsewhere = two_phase::ino_in(partition, next_ino);
    Ok(elsewhere.filter(|_| begins_tree && partition != t.partition()).unwrap_or(next_ino))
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

fn note_access(t: &mut Transaction<'_>, now: i64, request: &NoteAccess) -> Result<(), Abort> {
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

fn allocate(t: &mut Transaction<'_>, now: i64, request: &AllocateFile) -> Result<(), Abort> {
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

fn set_xattr(t: &mut Transaction<'_>, now: i64, request: SetXattr) -> Result<(), Abort> {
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

fn remove_xattr(t: &mut Transaction<'_>, now: i64, request: &FileName) -> Result<(), Abort> {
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
