//! Directories, names, attributes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use bytes::Bytes;
use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::proto::{LinkFile, RemoveFile, RenameFile, SetAttributes, SetXattr, mutation::Kind};
use curve_types::Ino;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use proptest::prelude::*;

use curve_metaserver::{Errno, attributes, list, xattr};

use crate::tree::memory::{Memory, making, refusal};

impl Memory {
    /// Collects the path, type and link count of everything below a directory.
    pub fn walk(&self, directory: Ino, path: &str, found: &mut BTreeMap<String, (u32, u64)>) {
        let own = attributes(self, directory).expect("it is there");
        let (mut listed, mut directories) = (0, 0);
        let mut cookie = 0;
        loop {
            let some = list(self, directory, cookie, 2).expect("it can be listed");
            let Some(last) = some.last() else { break };
            cookie = last.cookie;
            for entry in some {
                let name = std::str::from_utf8(&entry.name).expect("ours are text");
                let inode = attributes(self, Ino(entry.ino)).expect("no entry dangles");
                assert_eq!(inode.mode & libc::S_IFMT, entry.mode);
                let path = format!("{path}/{name}");
                let is_directory = entry.mode == libc::S_IFDIR;
                let links = if is_directory { 0 } else { u64::from(inode.links) };
                assert!(found.insert(path.clone(), (entry.mode, links)).is_none(), "twice: {path}");
                if is_directory {
                    self.walk(Ino(entry.ino), &path, found);
                    directories += 1;
                }
                listed += 1;
            }
        }
        assert_eq!((own.size, own.links), (listed, 2 + directories), "{path}");
    }
}

/// Directories of a path and a name in the last of them.
type Place = (Vec<&'static str>, &'static str);

#[derive(Clone, Debug)]
enum Step {
    Make(Place, u32),
    Unlink(Place),
    Rmdir(Place),
    Link(Place, Place),
    Rename(Place, Place, RenameFlags),
}

fn place() -> impl Strategy<Value = Place> {
    let name = || prop::sample::select(vec!["a", "b", "c"]);
    (prop::collection::vec(name(), 0..3), name())
}

fn step() -> impl Strategy<Value = Step> {
    let kinds = vec![libc::S_IFDIR, libc::S_IFDIR, libc::S_IFREG, libc::S_IFLNK];
    let flags = [RenameFlags::empty(), RenameFlags::RENAME_EXCHANGE, RenameFlags::RENAME_NOREPLACE];
    prop_oneof![
        4 => (place(), prop::sample::select(kinds)).prop_map(|(at, kind)| Step::Make(at, kind)),
        1 => place().prop_map(Step::Unlink),
        1 => place().prop_map(Step::Rmdir),
        1 => (place(), place()).prop_map(|(from, to)| Step::Link(from, to)),
        4 => (place(), place(), prop::sample::select(flags.to_vec()))
            .prop_map(|(from, to, flags)| Step::Rename(from, to, flags)),
    ]
}

/// The mutation that a mount sends for a step.
fn request(memory: &Memory, step: &Step) -> Result<Kind, Errno> {
    let bytes = |name: &str| Bytes::copy_from_slice(name.as_bytes());
    Ok(match step {
        Step::Make((path, name), kind) => making(memory.resolve(path)?, name, kind | 0o755),
        Step::Unlink((path, name)) => {
            Kind::Unlink(RemoveFile { parent: memory.resolve(path)?.0, name: bytes(name) })
        }
        Step::Rmdir((path, name)) => {
            Kind::Rmdir(RemoveFile { parent: memory.resolve(path)?.0, name: bytes(name) })
        }
        Step::Link((path, name), (to, new_name)) => {
            let ino = memory.look_up(memory.resolve(path)?, name)?.0;
            let new_parent = memory.resolve(to)?.0;
            Kind::Link(LinkFile { ino, new_parent, new_name: bytes(new_name) })
        }
        Step::Rename((path, name), (to, new_name), flags) => Kind::Rename(RenameFile {
            expected: None,
            parent: memory.resolve(path)?.0,
            name: bytes(name),
            new_parent: memory.resolve(to)?.0,
            new_name: bytes(new_name),
            exchange: flags.contains(RenameFlags::RENAME_EXCHANGE),
            no_replace: flags.contains(RenameFlags::RENAME_NOREPLACE),
            whiteout: None,
        }),
    })
}

fn do_ours(memory: &mut Memory, step: &Step) -> Result<(), Errno> {
    let request = request(memory, step)?;
    memory.change(request).map(|_| ())
}

fn do_theirs(root: &Path, step: &Step) -> io::Result<()> {
    let at =
        |(path, name): &Place| path.iter().fold(root.to_owned(), |at, dir| at.join(dir)).join(name);
    match step {
        Step::Make(place, libc::S_IFDIR) => fs::create_dir(at(place)),
        Step::Make(place, libc::S_IFREG) => File::create_new(at(place)).map(|_| ()),
        Step::Make(place, _) => symlink("nowhere", at(place)),
        Step::Unlink(place) => fs::remove_file(at(place)),
        Step::Rmdir(place) => fs::remove_dir(at(place)),
        Step::Link(from, to) => fs::hard_link(at(from), at(to)),
        Step::Rename(from, to, flags) => {
            Ok(renameat2(AT_FDCWD, &at(from), AT_FDCWD, &at(to), *flags)?)
        }
    }
}

fn walk_theirs(root: &Path, path: &str, found: &mut BTreeMap<String, (u32, u64)>) {
    for entry in fs::read_dir(root).expect("a directory") {
        let entry = entry.expect("an entry");
        let path = format!("{path}/{}", entry.file_name().display());
        let stat = entry.metadata().expect("stat");
        let links = if stat.is_dir() { 0 } else { stat.nlink() };
        if stat.is_dir() {
            walk_theirs(&entry.path(), &path, found);
        }
        found.insert(path, (stat.mode() & libc::S_IFMT, links));
    }
}

proptest! {
    #[test]
    fn names_change_as_in_the_kernels_own_file_systems(
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let directory = tempfile::tempdir().expect("a directory");
        let mut memory = Memory::new();
        for step in steps {
            let theirs = do_theirs(directory.path(), &step);
            let theirs = theirs.map_err(|error| Errno(error.raw_os_error().expect("a number")));
            prop_assert_eq!(do_ours(&mut memory, &step), theirs, "{:?}", step);
        }
        let (mut ours, mut theirs) = (BTreeMap::new(), BTreeMap::new());
        memory.walk(Ino::ROOT, "", &mut ours);
        walk_theirs(directory.path(), "", &mut theirs);
        prop_assert_eq!(ours, theirs);
    }

    #[test]
    fn a_batch_is_equivalent_to_its_mutations_in_sequence(
        steps in prop::collection::vec(step(), 1..80),
    ) {
        let (mut one_by_one, mut together) = (Memory::new(), Memory::new());
        for steps in steps.chunks(BATCH_MUTATIONS_MAX) {
            let kinds = steps.iter().filter_map(|step| request(&one_by_one, step).ok());
            let kinds: Vec<Kind> = kinds.collect();
            let replies = together.change_all(kinds.clone());
            let expected: Vec<_> = kinds.into_iter().map(|kind| one_by_one.change(kind)).collect();
            prop_assert_eq!(replies, expected);
            prop_assert_eq!(&together.records, &one_by_one.records);
        }
    }
}

#[test]
fn a_batch_reads_each_stored_record_once() {
    let mut memory = Memory::new();
    let make = |number| making(Ino::ROOT, &format!("file-{number}"), libc::S_IFREG);
    let replies = memory.change_all((0..BATCH_MUTATIONS_MAX).map(make).collect());
    assert!(replies.iter().all(Result::is_ok));
    let reads = memory.reads.take();
    assert!(reads.len() >= BATCH_MUTATIONS_MAX, "each name is looked up");
    assert_eq!(BTreeSet::from_iter(&reads).len(), reads.len());
}

#[test]
fn a_listing_returns_stable_entries_despite_concurrent_changes() {
    let mut memory = Memory::new();
    for number in 0..100 {
        memory.make(Ino::ROOT, &format!("stays-{number}"), libc::S_IFREG).expect("make");
        memory.make(Ino::ROOT, &format!("goes-{number}"), libc::S_IFREG).expect("make");
    }
    let (mut cookie, mut stay) = (0, Vec::new());
    for round in 0.. {
        let some = list(&memory, Ino::ROOT, cookie, 7).expect("list");
        let Some(last) = some.last() else { break };
        cookie = last.cookie;
        stay.extend(some.into_iter().map(|entry| entry.name).filter(|name| name[0] == b's'));
        let gone = RemoveFile { parent: 1, name: format!("goes-{round}").into() };
        memory.change(Kind::Unlink(gone)).expect("unlink");
        memory.make(Ino::ROOT, &format!("comes-{round}"), libc::S_IFREG).expect("make");
    }
    stay.sort();
    stay.dedup();
    assert_eq!(stay.len(), 100);
}

#[test]
fn children_of_a_set_group_id_directory_inherit_its_group() {
    let mut memory = Memory::new();
    let shared = memory.make(Ino::ROOT, "shared", libc::S_IFDIR | 0o2775).expect("make");
    let request = SetAttributes { ino: shared.0, gid: Some(42), ..SetAttributes::default() };
    memory.change(Kind::SetAttributes(request)).expect("chgrp");
    let below = memory.make(shared, "below", libc::S_IFDIR | 0o755).expect("make");
    let below = attributes(&memory, below).expect("it is there");
    assert_eq!((below.gid, below.mode), (42, libc::S_IFDIR | 0o2755));
    let file = memory.make(shared, "file", libc::S_IFREG | 0o644).expect("make");
    let file = attributes(&memory, file).expect("it is there");
    assert_eq!((file.gid, file.mode), (42, libc::S_IFREG | 0o644));
}

#[test]
fn setattr_changes_only_the_requested_attributes() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "tool", libc::S_IFREG | 0o6755).expect("make");
    let before = attributes(&memory, ino).expect("it is there");
    let request = SetAttributes {
        ino: ino.0,
        uid: Some(7),
        size: Some(4096),
        drop_privileges: true,
        ..SetAttributes::default()
    };
    let now = memory.change(Kind::SetAttributes(request)).expect("change").changed.remove(0);
    let mode = libc::S_IFREG | 0o755;
    let (modified_ns, changed_ns) = (memory.now_ns, memory.now_ns);
    let expected = curve_api::proto::FileAttributes {
        mode,
        uid: 7,
        size: 4096,
        modified_ns,
        changed_ns,
        ..before
    };
    assert_eq!(now, expected);
    let resized = |ino: Ino, size| {
        Kind::SetAttributes(SetAttributes { ino: ino.0, size, ..SetAttributes::default() })
    };
    assert_eq!(memory.change(resized(Ino::ROOT, Some(1))).map(|_| ()), Err(Errno::EISDIR));
    assert_eq!(memory.change(resized(ino, Some(1 << 63))).map(|_| ()), Err(Errno::EFBIG));
    assert_eq!(memory.change(resized(Ino(99), None)).map(|_| ()), Err(Errno::ESTALE));
}

#[test]
fn extended_attributes_are_kept_up_to_their_limits() {
    let mut memory = Memory::new();
    let ino = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    let mut set = |name: &str, len: usize, must_exist, must_not_exist| {
        let (name, value) = (name.to_owned().into(), vec![7; len].into());
        let request =
            SetXattr { ino: ino.0, name, value, must_exist, must_not_exist, ..SetXattr::default() };
        memory.change(Kind::SetXattr(request)).map(|reply| reply.changed[0].has_xattrs)
    };
    assert_eq!(set("user.a", 10, true, false), Err(Errno::ENODATA));
    assert_eq!(set("user.a", 10, false, true), Ok(true));
    assert_eq!(set("user.a", 10, false, true), Err(Errno::EEXIST));
    assert_eq!(set("user.a", 20, true, false), Ok(true));
    assert_eq!(set("user.b", 64 << 10, false, false), Err(Errno::ENOSPC));
    assert_eq!(set("", 1, false, false), Err(Errno::ERANGE));
    assert_eq!(refusal(xattr(&memory, ino, b"user.a")).map(|value| value.len()), Ok(20));
    let removed = curve_api::proto::FileName { ino: ino.0, name: "user.a".into() };
    let reply = memory.change(Kind::RemoveXattr(removed)).expect("remove");
    assert!(!reply.changed[0].has_xattrs);
    assert_eq!(refusal(xattr(&memory, ino, b"user.a")), Err(Errno::ENODATA));
}

#[test]
fn invalid_names_and_types_are_rejected() {
    let mut memory = Memory::new();
    let long = "x".repeat(256);
    for (name, errno) in
        [("..", Errno::EEXIST), ("a/b", Errno::EINVAL), (&long, Errno::ENAMETOOLONG)]
    {
        assert_eq!(memory.make(Ino::ROOT, name, libc::S_IFREG), Err(errno), "{name:?}");
    }
    assert_eq!(memory.make(Ino::ROOT, "typeless", 0o644), Err(Errno::EINVAL));
    let file = memory.make(Ino::ROOT, &long[1..], libc::S_IFREG).expect("make");
    assert_eq!(memory.make(file, "below", libc::S_IFREG), Err(Errno::ENOTDIR));
    let directory = memory.make(Ino::ROOT, "gone", libc::S_IFDIR).expect("make");
    let gone = RemoveFile { parent: 1, name: "gone".into() };
    memory.change(Kind::Rmdir(gone)).expect("rmdir");
    assert_eq!(memory.make(directory, "below", libc::S_IFREG), Err(Errno::ENOENT));
}
