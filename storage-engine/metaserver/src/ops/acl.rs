//! POSIX ACLs in Linux's xattr encoding, kept consistent with the mode: the mode bits mirror the
//! owner, mask (or group) and other entries. Permission checks are left to the client's kernel.

use bytes::Bytes;

use crate::Errno;
use crate::record::{TYPE, Xattr};

/// The access ACL of any inode except a symbolic link. Stored only if the mode cannot express it.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The default ACL of a directory, inherited by new children.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The mode bits that an ACL mirrors.
pub const RWX: u32 = 0o777;

/// Every encoded ACL starts with its version, 2.
const HEADER: [u8; 4] = [2, 0, 0, 0];
/// Kernels with 4 KiB pages cannot read a longer ACL, and then deny all access to the file.
const LEN_MAX: usize = 4096;
/// Entries of a minimal ACL: no named users or groups, and no mask.
const ENTRIES_MIN: usize = 3;

// Entry tags, in their required order.
const USER_OBJ: u16 = 1;
const USER: u16 = 2;
const GROUP_OBJ: u16 = 4;
const GROUP: u16 = 8;
const MASK: u16 = 16;
const OTHER: u16 = 32;

pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// Returns the inode's mode after setting an xattr, and the value to store, if any.
pub fn set(mode: u32, name: &[u8], value: Bytes) -> Result<(u32, Option<Bytes>), Errno> {
    match mode & TYPE {
        _ if !is_acl(name) => return Ok((mode, Some(value))),
        libc::S_IFLNK => return Err(Errno::EOPNOTSUPP),
        _ if value[..] == HEADER => return Ok((mode, None)),
        _ if value.len() > LEN_MAX => return Err(Errno::ENOSPC),
        kind if name == DEFAULT && kind != libc::S_IFDIR => return Err(Errno::EACCES),
        _ => {}
    }
    let acl = Acl::parse(&value)?;
    match name == DEFAULT {
        true => Ok((mode, Some(value))),
        false => Ok((mode & !RWX | acl.mode(), acl.is_extended().then_some(value))),
    }
}

/// Returns the mode and ACLs of an inode created in a directory with a default ACL.
pub fn inherit(default: &Xattr, mode: u32) -> Result<(u32, Vec<Xattr>), Errno> {
    let mut acl = Acl::parse(&default.value)?;
    let mode = mode & (!RWX | acl.mode());
    acl.set_mode(mode);
    let access = Xattr { name: Bytes::from_static(ACCESS), value: acl.encode(), is_charged: false };
    let access = acl.is_extended().then_some(access);
    let default = (mode & TYPE == libc::S_IFDIR).then(|| default.clone());
    Ok((mode, access.into_iter().chain(default).collect()))
}

/// Rewrites an ACL to match a new mode.
pub fn with_mode(value: &[u8], mode: u32) -> Result<Bytes, Errno> {
    let mut acl = Acl::parse(value)?;
    acl.set_mode(mode);
    Ok(acl.encode())
}

struct Entry {
    tag: u16,
    permissions: u16,
    /// The uid or gid of a named entry.
    id: u32,
}

impl Entry {
    fn decode(raw: [u8; 8]) -> Self {
        let raw = u64::from_le_bytes(raw);
        Self { tag: raw as u16, permissions: (raw >> 16) as u16, id: (raw >> 32) as u32 }
    }

    fn encode(&self) -> [u8; 8] {
        let Self { tag, permissions, id } = *self;
        (u64::from(id) << 32 | u64::from(permissions) << 16 | u64::from(tag)).to_le_bytes()
    }

    fn is_named(&self) -> bool {
        matches!(self.tag, USER | GROUP)
    }
}

/// A validated ACL.
struct Acl(Vec<Entry>);

impl Acl {
    fn parse(value: &[u8]) -> Result<Self, Errno> {
        let entries = value.strip_prefix(&HEADER).ok_or(Errno::EINVAL)?;
        let (entries, rest) = entries.as_chunks::<8>();
        let acl = Self(entries.iter().copied().map(Entry::decode).collect());
        match rest.is_empty() && acl.is_valid() {
            true => Ok(acl),
            false => Err(Errno::EINVAL),
        }
    }

    fn is_valid(&self) -> bool {
        let Self(entries) = self;
        let count = |tag: u16| entries.iter().filter(|entry| entry.tag == tag).count();
        let named = entries.iter().filter(|entry| entry.is_named()).count();
        entries.is_sorted_by_key(|entry| entry.tag)
            && [USER_OBJ, GROUP_OBJ, OTHER].into_iter().all(|tag| count(tag) == 1)
            && matches!((named, count(MASK)), (0, 0) | (_, 1))
            && entries.len() == ENTRIES_MIN + named + count(MASK)
            && entries.iter().all(|entry| entry.permissions <= 7)
            && entries.iter().all(|entry| !entry.is_named() || entry.id != u32::MAX)
    }

    fn encode(&self) -> Bytes {
        HEADER.into_iter().chain(self.0.iter().flat_map(Entry::encode)).collect()
    }

    fn is_extended(&self) -> bool {
        self.0.len() > ENTRIES_MIN
    }

    /// The entries that the mode mirrors, as (index, bit shift): owner, mask (or the owning group
    /// if there is no mask), and other.
    fn mode_entries(&self) -> [(usize, u32); 3] {
        let last = self.0.len() - 1;
        [(0, 6), (last - 1, 3), (last, 0)]
    }

    fn mode(&self) -> u32 {
        self.mode_entries()
            .into_iter()
            .map(|(at, bit)| u32::from(self.0[at].permissions) << bit)
            .sum()
    }

    fn set_mode(&mut self, mode: u32) {
        for (at, bit) in self.mode_entries() {
            self.0[at].permissions = (mode >> bit & 7) as u16;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_ID: u32 = u32::MAX;
    const OWNER: (u16, u16, u32) = (USER_OBJ, 7, NO_ID);
    const ONE: (u16, u16, u32) = (USER, 4, 1000);
    const GROUPS: (u16, u16, u32) = (GROUP_OBJ, 5, NO_ID);
    const TEAM: (u16, u16, u32) = (GROUP, 2, 1000);
    const LIMIT: (u16, u16, u32) = (MASK, 6, NO_ID);
    const OTHERS: (u16, u16, u32) = (OTHER, 1, NO_ID);

    fn value(entries: &[(u16, u16, u32)]) -> Bytes {
        let entries = entries.iter();
        let entries = entries.map(|&(tag, permissions, id)| Entry { tag, permissions, id });
        Acl(entries.collect()).encode()
    }

    #[test]
    fn the_group_bits_of_a_mode_show_the_acl_mask() {
        for (entries, mode, is_extended) in [
            (&[OWNER, GROUPS, OTHERS][..], 0o751, false),
            (&[OWNER, GROUPS, LIMIT, OTHERS], 0o761, true),
            (&[OWNER, ONE, ONE, GROUPS, TEAM, LIMIT, OTHERS], 0o761, true),
        ] {
            let mut acl = Acl::parse(&value(entries)).expect("it is valid");
            assert_eq!((acl.mode(), acl.is_extended()), (mode, is_extended), "{entries:?}");
            acl.set_mode(0o640);
            assert_eq!(acl.mode(), 0o640);
            acl.set_mode(mode);
            assert_eq!(acl.encode(), value(entries));
        }
    }

    /// Linux rejects these too.
    #[test]
    fn invalid_acls_are_rejected() {
        for entries in [
            &[OWNER][..],
            &[OWNER, OTHERS, GROUPS],
            &[OWNER, OWNER, GROUPS, OTHERS],
            &[OWNER, ONE, GROUPS, OTHERS],
            &[OWNER, GROUPS, LIMIT, LIMIT, OTHERS],
            &[OWNER, (USER, 4, NO_ID), GROUPS, LIMIT, OTHERS],
            &[OWNER, (3, 4, 1000), GROUPS, LIMIT, OTHERS],
            &[OWNER, GROUPS, (OTHER, 8, NO_ID)],
        ] {
            assert!(Acl::parse(&value(entries)).is_err(), "{entries:?}");
        }
        let valid = value(&[OWNER, GROUPS, OTHERS]);
        for raw in [&b""[..], &HEADER, &valid[1..], &valid[..valid.len() - 1], &[1, 0, 0, 0]] {
            assert!(Acl::parse(raw).is_err(), "{raw:?}");
        }
    }
}
