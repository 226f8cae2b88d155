//! Conversions between FUSE structures and metaserver messages.

use bytes::Bytes;
use curve_api::file::now_ns;
use curve_api::proto::{AllocateFile, DirectoryEntry, FileAttributes, LockFile, SetAttributes};
use curve_fs::{FsError, Space};
use curve_types::BLOCK_SIZE;
use fuse_abi::linux::{
    FATTR_ATIME, FATTR_ATIME_NOW, FATTR_GID, FATTR_MODE, FATTR_MTIME, FATTR_MTIME_NOW, FATTR_SIZE,
    FATTR_UID, FUSE_LK_FLOCK, fuse_fallocate_in, fuse_lk_in, fuse_setattr_in, fuse_statx,
    fuse_sx_time,
};

use crate::fuse::{
    DirEntry, Listing, Reply, Ttl, UNKNOWN_ID, fuse_attr, fuse_file_lock, fuse_kstatfs,
};

pub const PERMISSIONS: u32 = 0o7777;

/// Splits a timestamp into seconds and nanoseconds.
fn time(ns: i64) -> (u64, u32) {
    const SECOND: i64 = 1_000_000_000;
    (ns.div_euclid(SECOND) as u64, ns.rem_euclid(SECOND) as u32)
}

fn nanoseconds(seconds: u64, rest: u32) -> i64 {
    (seconds as i64).saturating_mul(1_000_000_000).saturating_add(i64::from(rest))
}

/// Holes count in the files that were created below feature level 1.
fn allocated(inode: &FileAttributes) -> u64 {
    let is_known = inode.born_ns != 0 && inode.mode & libc::S_IFMT == libc::S_IFREG;
    if is_known { inode.data_len } else { inode.size }
}

pub fn to_statx(from: &FileAttributes) -> fuse_statx {
    let fuse_attr { ino, size, blocks, nlink, uid, gid, blksize, .. } = to_attr(from);
    let times = [from.accessed_ns, from.born_ns, from.changed_ns, from.modified_ns].map(time);
    let [atime, btime, ctime, mtime] = times.map(|(seconds, tv_nsec)| fuse_sx_time {
        tv_sec: seconds as i64,
        tv_nsec,
        ..Default::default()
    });
    fuse_statx {
        mask: libc::STATX_BASIC_STATS | if from.born_ns == 0 { 0 } else { libc::STATX_BTIME },
        mode: from.mode as u16,
        rdev_major: libc::major(from.device),
        rdev_minor: libc::minor(from.device),
        ino,
        size,
        blocks,
        nlink,
        uid,
        gid,
        blksize,
        atime,
        btime,
        ctime,
        mtime,
        ..Default::default()
    }
}

pub fn to_attr(from: &FileAttributes) -> fuse_attr {
    let (atime, atimensec) = time(from.accessed_ns);
    let (mtime, mtimensec) = time(from.modified_ns);
    let (ctime, ctimensec) = time(from.changed_ns);
    fuse_attr {
        ino: from.ino,
        size: from.size,
        blocks: allocated(from).div_ceil(512),
        atime,
        mtime,
        ctime,
        atimensec,
        mtimensec,
        ctimensec,
        mode: from.mode,
        nlink: from.links,
        uid: from.uid,
        gid: from.gid,
        rdev: from.device as u32,
        blksize: BLOCK_SIZE as u32,
        flags: 0,
    }
}

/// `caller` is the requesting user's ID, or `UNKNOWN_ID`.
pub fn set_attributes(ino: u64, caller: u32, args: &fuse_setattr_in) -> SetAttributes {
    let is_set = |flag: u32| args.valid & flag != 0;
    let time = |given, now_instead, seconds, rest| match () {
        () if is_set(now_instead) => Some(now_ns()),
        () => is_set(given).then(|| nanoseconds(seconds, rest)),
    };
    let [permissions, uid, gid] =
        [(FATTR_MODE, args.mode & PERMISSIONS), (FATTR_UID, args.uid), (FATTR_GID, args.gid)]
            .map(|(flag, value)| is_set(flag).then_some(value));
    let size = is_set(FATTR_SIZE).then_some(args.size);
    SetAttributes {
        ino,
        permissions,
        uid,
        gid,
        size,
        flags: None,
        accessed_ns: time(FATTR_ATIME, FATTR_ATIME_NOW, args.atime, args.atimensec),
        modified_ns: time(FATTR_MTIME, FATTR_MTIME_NOW, args.mtime, args.mtimensec),
        // The kernel clears set-user-ID and set-group-ID only if it has seen them, but another
        // mount may have just set them. An unknown caller may be root, so it is left to the kernel.
        drop_privileges: permissions.is_none()
            && (uid.is_some()
                || gid.is_some()
                || (size.is_some() && ![0, UNKNOWN_ID].contains(&caller))),
    }
}

pub fn allocation(ino: u64, args: &fuse_fallocate_in) -> Result<AllocateFile, FsError> {
    let fuse_fallocate_in { offset: at, length: len, mode, .. } = *args;
    let mode = mode as i32;
    let clear = mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0;
    let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
    let known = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
    match mode & !known {
        0 => Ok(AllocateFile { ino, at, len, keep_size, clear }),
        _ => Err(FsError::Refused(libc::EOPNOTSUPP)),
    }
}

pub fn lock(ino: u64, args: &fuse_lk_in) -> LockFile {
    let fuse_lk_in { owner, lk: fuse_file_lock { start, end, type_, pid }, lk_flags, .. } = *args;
    LockFile {
        ino,
        owner,
        first: start,
        last: end,
        whole: lk_flags & FUSE_LK_FLOCK != 0,
        exclusive: type_ as i32 == libc::F_WRLCK,
        release: type_ as i32 == libc::F_UNLCK,
        pid,
    }
}

pub fn to_lock(found: Option<LockFile>) -> fuse_file_lock {
    let Some(LockFile { first, last, exclusive, pid, .. }) = found else {
        return fuse_file_lock { type_: libc::F_UNLCK as u32, ..fuse_file_lock::default() };
    };
    let type_ = if exclusive { libc::F_WRLCK } else { libc::F_RDLCK } as u32;
    fuse_file_lock { start: first, end: last, type_, pid }
}

/// Replies to an xattr request: with the length if `size` is 0, otherwise with the value.
pub fn value(value: Bytes, size: u32) -> Result<Reply, FsError> {
    match size {
        0 => Ok(Reply::Size(value.len() as u32)),
        _ if value.len() > size as usize => Err(FsError::Refused(libc::ERANGE)),
        _ => Ok(Reply::Data(value)),
    }
}

/// Like `value`, for the names of all extended attributes.
pub fn names_value(names: &[Bytes], size: u32) -> Result<Reply, FsError> {
    value(names.iter().flat_map(|name| [name, &b"\0"[..]].concat()).collect(), size)
}

pub fn listing(
    entries: &[DirectoryEntry],
    size: u32,
    with_attributes: bool,
    ttl: impl Fn(u32) -> Ttl,
) -> Listing {
    let mut listing = Listing::new(size, with_attributes);
    for DirectoryEntry { cookie, name, ino, mode, attributes, .. } in entries {
        let attributes = attributes.as_ref().map(|known| (to_attr(known), ttl(known.mode)));
        let entry = DirEntry { inode: *ino, cookie: *cookie, mode: *mode, name, attributes };
        if !listing.add(&entry) {
            break;
        }
    }
    listing
}

pub fn to_statfs(space: Space) -> fuse_kstatfs {
    let free = space.free_bytes / BLOCK_SIZE;
    fuse_kstatfs {
        blocks: space.bytes / BLOCK_SIZE,
        bfree: free,
        bavail: free,
        files: space.inodes,
        ffree: space.free_inodes,
        bsize: BLOCK_SIZE as u32,
        frsize: BLOCK_SIZE as u32,
        namelen: 255,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_truncation_by_a_known_user_drops_privileges() {
        let truncate = fuse_setattr_in { valid: FATTR_SIZE, ..Default::default() };
        for (caller, drops) in [(0, false), (1000, true), (UNKNOWN_ID, false)] {
            assert_eq!(set_attributes(2, caller, &truncate).drop_privileges, drops, "{caller}");
        }
    }
}
