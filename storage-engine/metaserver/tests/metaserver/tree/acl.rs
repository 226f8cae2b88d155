//! POSIX ACLs. All expected results match ext4.

use bytes::Bytes;
use curve_api::proto::{FileName, MakeFile, SetAttributes, SetXattr, mutation::Kind};
use curve_metaserver::{Errno, attributes, xattr, xattr_names};
use curve_types::Ino;

use crate::tree::memory::{Memory, refusal};

const ACCESS: Bytes = Bytes::from_static(b"system.posix_acl_access");
const DEFAULT: Bytes = Bytes::from_static(b"system.posix_acl_default");
const EMPTY: Bytes = Bytes::from_static(&[2, 0, 0, 0]);
/// The id of an unnamed entry.
const NONE: u32 = u32::MAX;

/// Encodes (tag, permissions, id) entries.
fn list(entries: &[(u8, u8, u32)]) -> Bytes {
    let mut value = EMPTY.to_vec();
    for (tag, permissions, id) in entries {
        value.extend([*tag, 0, *permissions, 0]);
        value.extend(id.to_le_bytes());
    }
    value.into()
}

/// A minimal ACL.
fn plain([owner, group, others]: [u8; 3]) -> Bytes {
    list(&[(1, owner, NONE), (4, group, NONE), (32, others, NONE)])
}

/// An ACL with a mask and an entry for user 1000.
fn named([owner, user, group, mask, others]: [u8; 5]) -> Bytes {
    let (owner, user, group) = ((1, owner, NONE), (2, user, 1000), (4, group, NONE));
    list(&[owner, user, group, (16, mask, NONE), (32, others, NONE)])
}

/// Sets an xattr and returns the new mode.
fn set(memory: &mut Memory, ino: Ino, name: Bytes, value: Bytes) -> Result<u32, Errno> {
    let request = SetXattr { ino: ino.0, name, value, ..SetXattr::default() };
    memory.change(Kind::SetXattr(request)).map(|reply| reply.changed[0].mode)
}

fn remove(memory: &mut Memory, ino: Ino, name: Bytes) -> Result<(), Errno> {
    memory.change(Kind::RemoveXattr(FileName { ino: ino.0, name })).map(drop)
}

/// Permissions, and all extended attributes.
fn state(memory: &Memory, ino: Ino) -> (u32, Vec<(Bytes, Bytes)>) {
    let found = refusal(attributes(memory, ino)).expect("it is there");
    let names = refusal(xattr_names(memory, ino)).expect("it is there");
    assert_eq!(found.has_xattrs, !names.is_empty());
    let with_value = |name: Bytes| {
        let value = refusal(xattr(memory, ino, &name)).expect("it is listed");
        (name, value)
    };
    (found.mode & !libc::S_IFMT, names.into_iter().map(with_value).collect())
}

#[test]
fn new_inodes_use_the_default_acl_or_else_the_umask() {
    let (file, directory, link) = (libc::S_IFREG, libc::S_IFDIR, libc::S_IFLNK);
    let (short, long) = (plain([7, 5, 1]), named([7, 5, 5, 7, 4]));
    let of_file = named([6, 5, 5, 6, 4]);
    let of_directory = vec![(ACCESS, long.clone()), (DEFAULT, long.clone())];
    for (default, name, mode, expected) in [
        (&EMPTY, "made", file | 0o666, (0o600, vec![])),
        (&EMPTY, "", file | 0o666, (0o600, vec![])),
        (&EMPTY, "made", directory | 0o1777, (0o1700, vec![])),
        (&EMPTY, "made", link | 0o777, (0o777, vec![])),
        (&short, "made", file | 0o666, (0o640, vec![])),
        (&short, "", file | 0o666, (0o640, vec![])),
        (&short, "made", directory | 0o777, (0o751, vec![(DEFAULT, short.clone())])),
        (&long, "made", file | 0o666, (0o664, vec![(ACCESS, of_file)])),
        (&long, "made", directory | 0o777, (0o774, of_directory)),
        (&long, "made", link | 0o777, (0o777, vec![])),
    ] {
        let mut memory = Memory::new();
        set(&mut memory, Ino::ROOT, DEFAULT, default.clone()).expect("set");
        let target = if mode & libc::S_IFMT == link { "nowhere" } else { "" };
        let (parent, name, target) = (Ino::ROOT.0, name.into(), target.into());
        let request = MakeFile { parent, name, mode, target, umask: 0o077, ..MakeFile::default() };
        let made = memory.change(Kind::Make(request)).expect("make").changed[0];
        assert_eq!(state(&memory, Ino(made.ino)), expected, "{mode:o} in {default:?}");
    }
}

#[test]
fn mode_and_acl_change_together() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o2640).expect("make");
    let long = named([7, 4, 1, 6, 0]);
    assert_eq!(set(&mut memory, ino, ACCESS, long.clone()), Ok(libc::S_IFREG | 0o2760));
    assert_eq!(state(&memory, ino), (0o2760, vec![(ACCESS, long)]));

    let permissions = Some(0o604);
    let request = SetAttributes { ino: ino.0, permissions, ..SetAttributes::default() };
    memory.change(Kind::SetAttributes(request)).expect("chmod");
    let changed = named([6, 4, 1, 0, 4]);
    assert_eq!(state(&memory, ino), (0o604, vec![(ACCESS, changed.clone())]));

    set(&mut memory, ino, ACCESS, plain([6, 4, 4])).expect("set");
    assert_eq!(state(&memory, ino), (0o644, vec![]), "the mode says it all");

    set(&mut memory, ino, ACCESS, changed).expect("set");
    remove(&mut memory, ino, ACCESS).expect("remove");
    assert_eq!(state(&memory, ino), (0o604, vec![]));
}

#[test]
fn only_an_access_acl_drops_set_group_id() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "directory", libc::S_IFDIR | 0o2755).expect("make");
    for (name, mode) in [(DEFAULT, 0o2755), (ACCESS, 0o755)] {
        let request = SetXattr {
            ino: ino.0,
            name,
            value: plain([7, 5, 5]),
            drop_set_group_id: true,
            ..SetXattr::default()
        };
        memory.change(Kind::SetXattr(request)).expect("set");
        assert_eq!(state(&memory, ino).0, mode);
    }
}

#[test]
fn invalid_acls_are_rejected_and_removing_absent_ones_succeeds() {
    let mut memory = Memory::new();
    let file = memory.make(Ino::ROOT, "file", libc::S_IFREG | 0o600).expect("make");
    let link = memory.make(Ino::ROOT, "link", libc::S_IFLNK | 0o777).expect("make");
    let long = list(&[(2, 7, 1000); 600]);
    for (ino, name, value, errno) in [
        (file, DEFAULT, plain([7, 5, 5]), Errno::EACCES),
        (link, ACCESS, plain([7, 5, 5]), Errno::EOPNOTSUPP),
        (file, ACCESS, list(&[(1, 7, 0)]), Errno::EINVAL),
        (file, ACCESS, long, Errno::ENOSPC),
    ] {
        assert_eq!(set(&mut memory, ino, name, value), Err(errno));
    }
    for name in [ACCESS, DEFAULT] {
        assert_eq!(remove(&mut memory, file, name), Ok(()));
    }
    assert_eq!(state(&memory, file), (0o600, vec![]));
    assert_eq!(remove(&mut memory, file, "user.a".into()), Err(Errno::ENODATA));
}
