//! Quota usage matches the directory tree after any sequence of operations.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::proto::{
    FileName, FileQuota, Inos, LinkFile, Mutation, Mutations, QuotaCeiling, RemoveFile, RenameFile,
    ReserveQuota, SetAttributes, SetQuota, SetXattr, WriteFile, mutation::Kind,
};
use curve_metaserver::{
    Errno, GRANT_TIMEOUT_NS, ORPHAN_TIMEOUT_NS, attributes, list, mark_for_level, orphans, xattr,
};
use curve_types::Ino;
use proptest::prelude::*;

use crate::tree::memory::{Memory, done, refusal};

fn set(memory: &mut Memory, ino: Ino, bytes_max: u64, inodes_max: u64) -> Result<(), Errno> {
    memory.change(Kind::SetQuota(SetQuota { ino: ino.0, bytes_max, inodes_max })).map(drop)
}

fn resize(memory: &mut Memory, ino: Ino, size: u64) -> Result<(), Errno> {
    let request = SetAttributes { ino: ino.0, size: Some(size), ..SetAttributes::default() };
    memory.change(Kind::SetAttributes(request)).map(drop)
}

/// Sets an xattr in a batch, as a leader at this feature level has logged it.
fn set_xattr(
    memory: &mut Memory,
    level: u32,
    ino: Ino,
    name: &'static str,
    len: usize,
) -> Result<(), Errno> {
    let (name, value) = (name.into(), vec![1; len].into());
    let request = SetXattr { ino: ino.0, name, value, ..SetXattr::default() };
    let batch = Kind::Batch(Mutations { mutations: vec![Kind::SetXattr(request).into()] });
    let mut batch = Mutation::from(batch).into();
    if level >= 2 {
        mark_for_level(&mut batch, level);
    }
    done(memory.execute(batch.into()).replies.remove(0)).map(drop)
}

fn remove_xattr(memory: &mut Memory, ino: Ino, name: &'static str) -> Result<(), Errno> {
    memory.change(Kind::RemoveXattr(FileName { ino: ino.0, name: name.into() })).map(drop)
}

fn quota(memory: &Memory, ino: Ino) -> FileQuota {
    memory.quota(ino)
}

#[test]
fn a_grant_keeps_room_for_its_session_until_it_expires() {
    let mut memory = Memory::new();
    set(&mut memory, Ino::ROOT, 1000, 0).expect("it is empty");
    let inner = memory.make(Ino::ROOT, "inner", libc::S_IFDIR).expect("make");
    set(&mut memory, inner, 0, 0).expect("it is empty");
    let [own, other] =
        [inner, Ino::ROOT].map(|at| memory.make(at, "file", libc::S_IFREG).expect("make"));
    let mut reserve = |session, needed| {
        memory.session = session;
        let args = ReserveQuota { quota: inner.0, needed, wanted: 999, released: 0 };
        let reply = memory.execute(Kind::ReserveQuota(args).into());
        (reply.granted, reply.is_reserved)
    };
    assert_eq!(
        [reserve(1, 600), reserve(1, 301), reserve(2, 301)],
        [(700, false), (0, false), (0, true)]
    );
    assert_eq!(
        [301, 300].map(|size| resize(&mut memory, other, size)),
        [Err(Errno::EDQUOT), Ok(())]
    );

    memory.session = 1;
    let write = WriteFile {
        ino: own.0,
        appended: vec![1; 600].into(),
        reserved: Some(600),
        ..WriteFile::default()
    };
    memory.change(Kind::Write(write)).expect("it is reserved");
    assert_eq!(quota(&memory, other).bytes, 900);
    for expected in [Err(Errno::EDQUOT), Ok(())] {
        memory.change(Kind::ExpireGrants(true)).expect("expire");
        assert_eq!(resize(&mut memory, other, 400), expected);
        memory.now_ns += GRANT_TIMEOUT_NS;
    }
}

#[test]
fn a_tree_grows_as_far_as_its_quota_and_no_further() {
    let mut memory = Memory::new();
    let outer = memory.make(Ino::ROOT, "outer", libc::S_IFDIR).expect("make");
    set(&mut memory, outer, 1000, 4).expect("it is empty");
    let inner = memory.make(outer, "inner", libc::S_IFDIR).expect("make");
    set(&mut memory, inner, 0, 0).expect("it is empty");
    let file = memory.make(inner, "file", libc::S_IFREG).expect("make");
    resize(&mut memory, file, 1000).expect("it fits");
    assert_eq!(resize(&mut memory, file, 1001), Err(Errno::EDQUOT));
    let rest = FileQuota { ino: inner.0, bytes: 1000, inodes: 1, ..FileQuota::default() };
    assert_eq!(quota(&memory, file), rest);
    for name in ["a", "b"] {
        memory.make(outer, name, libc::S_IFIFO).expect("make");
    }
    assert_eq!(memory.make(inner, "c", libc::S_IFREG), Err(Errno::EDQUOT));

    assert_eq!(set(&mut memory, outer, 999, 0), Err(Errno::EDQUOT), "there is more");
    let plain = memory.make(Ino::ROOT, "plain", libc::S_IFDIR).expect("make");
    memory.make(plain, "file", libc::S_IFREG).expect("make");
    assert_eq!(set(&mut memory, plain, 0, 0), Err(Errno::ENOTEMPTY), "its usage is unknown");
    assert_eq!((quota(&memory, plain).ino, quota(&memory, plain).bytes), (Ino::ROOT.0, 1000));
    let request = LinkFile { ino: file.0, new_parent: outer.0, new_name: "link".into() };
    assert_eq!(memory.change(Kind::Link(request)), Err(Errno::EXDEV));

    let tree = |parent: Ino, name: &'static str| {
        Kind::RemoveTree(RemoveFile { parent: parent.0, name: name.into() })
    };
    memory.change(tree(outer, "inner")).expect("remove");
    assert_eq!((quota(&memory, outer).bytes, quota(&memory, outer).inodes), (0, 2));
    assert_eq!(memory.change(tree(outer, "a")), Err(Errno::ENOTDIR));
}

#[test]
fn growth_of_an_orphan_counts_until_it_is_deleted() {
    let mut memory = Memory::new();
    let directory = memory.make(Ino::ROOT, "directory", libc::S_IFDIR).expect("make");
    set(&mut memory, directory, 1000, 0).expect("it is empty");
    let file = memory.make(directory, "file", libc::S_IFREG).expect("make");
    resize(&mut memory, file, 600).expect("it fits");
    let removed = RemoveFile { parent: directory.0, name: "file".into() };
    memory.change(Kind::Unlink(removed)).expect("remove");
    assert_eq!((quota(&memory, directory).bytes, quota(&memory, directory).inodes), (0, 0));

    resize(&mut memory, file, 1600).expect("it fits");
    assert_eq!(resize(&mut memory, file, 1601), Err(Errno::EDQUOT));
    resize(&mut memory, file, 100).expect("less");
    assert_eq!(quota(&memory, directory).bytes, 0);
    resize(&mut memory, file, 900).expect("it fits");
    assert_eq!(quota(&memory, directory).bytes, 300);
    memory.now_ns += ORPHAN_TIMEOUT_NS;
    assert!(collect(&mut memory) && !collect(&mut memory));
    assert_eq!(quota(&memory, directory).bytes, 0);
}

#[test]
fn xattrs_count_from_level_2_and_older_ones_stay_free_until_they_grow() {
    let mut memory = Memory::new();
    set(&mut memory, Ino::ROOT, 1000, 0).expect("it is empty");
    let file = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    resize(&mut memory, file, 100).expect("it fits");
    for name in ["a", "b"] {
        set_xattr(&mut memory, 1, file, name, 5000).expect("it is free");
    }
    let record = &memory.records[&curve_metaserver::Key::Xattrs(file)];
    assert_eq!(record.len(), 2 * 5009, "level 1 stores no new field");
    let used = |memory: &Memory| (quota(memory, file).bytes, quota(memory, file).xattr_bytes);
    assert_eq!(used(&memory), (100, 0));

    assert_eq!(set_xattr(&mut memory, 2, file, "c", 900), Err(Errno::EDQUOT));
    set_xattr(&mut memory, 2, file, "c", 899).expect("it fits");
    assert_eq!(resize(&mut memory, file, 101), Err(Errno::EDQUOT));
    set_xattr(&mut memory, 2, file, "a", 10).expect("it shrinks");
    remove_xattr(&mut memory, file, "b").expect("remove");
    assert_eq!(used(&memory), (1000, 900));
    assert_eq!(set_xattr(&mut memory, 2, file, "a", 11), Err(Errno::EDQUOT));
    remove_xattr(&mut memory, file, "c").expect("remove");
    set_xattr(&mut memory, 2, file, "a", 11).expect("it fits");
    assert_eq!(used(&memory), (112, 12));
}

#[test]
fn a_charged_xattr_has_a_stable_encoding() {
    let mut memory = Memory::new();
    let file = memory.make(Ino::ROOT, "file", libc::S_IFREG).expect("make");
    set_xattr(&mut memory, 2, file, "a", 1).expect("set");
    let record = |key| &memory.records[&key][..];
    assert_eq!(
        record(curve_metaserver::Key::Xattrs(file)),
        b"\x0a\x09\x0a\x01a\x12\x01\x01\xb8\x08\x01"
    );
    for key in [curve_metaserver::Key::Inode(file), curve_metaserver::Key::Quota(Ino::ROOT)] {
        assert!(record(key).ends_with(b"\xb8\x08\x02"), "{key:?}");
    }
}

#[test]
fn xattrs_can_shrink_in_a_tree_that_is_over_its_quota() {
    let mut memory = Memory::new();
    let directory = memory.make(Ino::ROOT, "directory", libc::S_IFDIR).expect("make");
    for name in ["a", "b", "c"] {
        set_xattr(&mut memory, 2, directory, name, 999).expect("there is no limit");
    }
    let ceiling = QuotaCeiling { bytes_max: 100, inodes_max: 0 };
    memory.change(Kind::SetCeiling(ceiling)).expect("it may be below the usage");
    assert_eq!(set_xattr(&mut memory, 2, directory, "d", 0), Err(Errno::EDQUOT));
    set_xattr(&mut memory, 2, directory, "a", 999).expect("it does not grow");
    set_xattr(&mut memory, 2, directory, "b", 499).expect("it shrinks");
    remove_xattr(&mut memory, directory, "c").expect("remove");
    assert_eq!(quota(&memory, Ino::ROOT).bytes, 1500);
    let removed = RemoveFile { parent: Ino::ROOT.0, name: "directory".into() };
    memory.change(Kind::Rmdir(removed)).expect("remove");
    assert_eq!(quota(&memory, Ino::ROOT).bytes, 0);
}

#[derive(Clone, Debug)]
enum Step {
    Make(usize, u8, bool),
    Quota(usize),
    Resize(usize, u8, u64),
    /// Sets or removes the charged xattr, or the one from level 1.
    Xattr(usize, u8, bool, Option<usize>),
    Link(usize, u8, usize, u8),
    Rename(usize, u8, usize, u8, bool),
    Unlink(usize, u8),
    RemoveTree(usize, u8),
    Collect,
}

fn step() -> impl Strategy<Value = Step> {
    let (dir, name) = (0..6usize, 0..4u8);
    let place = (dir.clone(), name);
    prop_oneof![
        4 => (place.clone(), any::<bool>()).prop_map(|((d, n), is)| Step::Make(d, n, is)),
        1 => dir.prop_map(Step::Quota),
        3 => (place.clone(), 0..1000u64).prop_map(|((d, n), size)| Step::Resize(d, n, size)),
        3 => (place.clone(), any::<bool>(), prop::option::of(0..100usize))
            .prop_map(|((d, n), is_charged, len)| Step::Xattr(d, n, is_charged, len)),
        1 => (place.clone(), place.clone()).prop_map(|((d, n), (e, m))| Step::Link(d, n, e, m)),
        3 => (place.clone(), place.clone(), any::<bool>())
            .prop_map(|((d, n), (e, m), swap)| Step::Rename(d, n, e, m, swap)),
        1 => place.clone().prop_map(|(d, n)| Step::Unlink(d, n)),
        1 => place.prop_map(|(d, n)| Step::RemoveTree(d, n)),
        1 => Just(Step::Collect),
    ]
}

/// Errors are ignored, since a rejected mutation changes nothing.
fn take(memory: &mut Memory, directories: &mut Vec<Ino>, step: Step) {
    let at = |directory: usize| directories[directory % directories.len()];
    let name = |name: u8| Bytes::from(vec![b'a' + name]);
    let text = |name: u8| char::from(b'a' + name).to_string();
    let removed = |parent: usize, n: u8| RemoveFile { parent: at(parent).0, name: name(n) };
    match step {
        Step::Make(parent, n, is_directory) => {
            let mode = if is_directory { libc::S_IFDIR } else { libc::S_IFREG };
            let made = memory.make(at(parent), &text(n), mode);
            directories.extend(made.ok().filter(|_| is_directory));
        }
        Step::Quota(directory) => drop(set(memory, at(directory), 0, 0)),
        Step::Resize(parent, n, size) => {
            if let Ok(ino) = memory.look_up(at(parent), &text(n)) {
                let _ = resize(memory, ino, size);
            }
        }
        Step::Xattr(parent, n, is_charged, len) => {
            let (level, name) = if is_charged { (2, "new") } else { (1, "old") };
            let _ = memory.look_up(at(parent), &text(n)).and_then(|ino| match len {
                Some(len) => set_xattr(memory, level, ino, name, len),
                None => remove_xattr(memory, ino, name),
            });
        }
        Step::Link(parent, n, new_parent, new_name) => {
            if let Ok(Ino(ino)) = memory.look_up(at(parent), &text(n)) {
                let (new_parent, new_name) = (at(new_parent).0, name(new_name));
                let _ = memory.change(Kind::Link(LinkFile { ino, new_parent, new_name }));
            }
        }
        Step::Rename(parent, n, new_parent, new_name, exchange) => {
            let _ = memory.change(Kind::Rename(RenameFile {
                expected: None,
                parent: at(parent).0,
                name: name(n),
                new_parent: at(new_parent).0,
                new_name: name(new_name),
                exchange,
                no_replace: false,
                whiteout: None,
            }));
        }
        Step::Unlink(parent, n) => drop(memory.change(Kind::Unlink(removed(parent, n)))),
        Step::RemoveTree(parent, n) => drop(memory.change(Kind::RemoveTree(removed(parent, n)))),
        Step::Collect => drop(collect(memory)),
    }
}

/// Deletes a batch of expired orphans; returns whether there were any.
fn collect(memory: &mut Memory) -> bool {
    let found = refusal(orphans(memory, 0, 0, memory.now_ns).collect::<Result<Vec<_>, _>>());
    let found = found.expect("list");
    let inos: Vec<u64> = found.iter().filter(|file| file.is_due).map(|file| file.ino).collect();
    let is_due = !inos.is_empty();
    memory.change(Kind::DeleteOrphans(Inos { inos })).expect("delete");
    is_due
}

/// Collects the sizes of everything below a directory, by inode.
fn below(memory: &Memory, directory: Ino, found: &mut BTreeMap<u64, u64>) {
    for entry in refusal(list(memory, directory, 0, 100)).expect("list") {
        let attributes = refusal(attributes(memory, Ino(entry.ino))).expect("it is there");
        let is_directory = entry.mode == libc::S_IFDIR;
        let charged = refusal(xattr(memory, Ino(entry.ino), b"new"));
        let charged = charged.map_or(0, |value| ("new".len() + value.len()) as u64);
        found.insert(entry.ino, charged + if is_directory { 0 } else { attributes.size });
        if is_directory {
            below(memory, Ino(entry.ino), found);
        }
    }
}

proptest! {
    #[test]
    fn quota_usage_matches_the_tree(steps in prop::collection::vec(step(), 1..80)) {
        let mut memory = Memory::new();
        let mut directories = vec![Ino::ROOT];
        for step in steps {
            take(&mut memory, &mut directories, step);
        }
        // The contents of a removed directory count until they are deleted.
        while collect(&mut memory) {}
        for directory in directories {
            let links = refusal(attributes(&memory, directory)).map_or(0, |found| found.links);
            // Directories without their own quota are covered by the enclosing one.
            let own = memory.records.contains_key(&curve_metaserver::Key::Quota(directory));
            if links == 0 || !own {
                continue;
            }
            let mut found = BTreeMap::new();
            below(&memory, directory, &mut found);
            let counted = quota(&memory, directory);
            let there = (found.values().sum::<u64>(), found.len() as u64);
            prop_assert_eq!((counted.bytes, counted.inodes), there);
        }
    }
}
