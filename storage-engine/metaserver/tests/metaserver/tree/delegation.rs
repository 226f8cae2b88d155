//! Directories that are delegated to a session.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::file::DELEGATED_INODES;
use curve_api::proto::{
    FileName, Inos, Mutation, MutationReply, RemoveFile, RenameFile, SetQuota, SetXattr,
    WriteBackTag, mutation::Kind,
};
use curve_types::Ino;

use curve_metaserver::{Abort, Errno, ORPHAN_TIMEOUT_NS, attributes, list, stored_attributes};

use proptest::prelude::*;

use crate::tree::memory::{Memory, making};

const FILE: u32 = libc::S_IFREG | 0o644;
const DIRECTORY: u32 = libc::S_IFDIR | 0o755;
const OTHER: u64 = 2;

/// Creates a delegated directory. Also returns the first inode number granted with it.
fn delegated() -> (Memory, Ino, u64) {
    let mut memory = Memory::new();
    let directory = memory.make(Ino::ROOT, "directory", DIRECTORY).expect("a new name");
    let reply = memory.change(Kind::Delegate(directory.0)).expect("not delegated");
    (memory, directory, reply.first_inode)
}

/// A write-back with this sequence number.
fn done(number: u64, ino: u64, kind: Kind) -> Mutation {
    let done = Some(WriteBackTag {
        number,
        at_ns: 1_000_000 + number as i64,
        ino,
        ..WriteBackTag::default()
    });
    Mutation { write_back: done, ..kind.into() }
}

impl Memory {
    fn write_back(&mut self, number: u64, ino: u64, kind: Kind) -> Result<MutationReply, Errno> {
        self.change_all(vec![done(number, ino, kind)]).remove(0)
    }

    fn as_other<T>(&mut self, act: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut self.session, OTHER);
        let done = act(self);
        self.session = before;
        done
    }
}

fn removed(directory: Ino, name: &'static str) -> Kind {
    Kind::Unlink(RemoveFile { parent: directory.0, name: name.into() })
}

fn renamed(directory: Ino, name: &'static str, new_name: &'static str) -> Kind {
    let (parent, new_parent) = (directory.0, directory.0);
    let (name, new_name) = (name.into(), new_name.into());
    Kind::Rename(RenameFile { parent, name, new_parent, new_name, ..RenameFile::default() })
}

fn rmdir(directory: Ino, name: &'static str) -> Kind {
    Kind::Rmdir(RemoveFile { parent: directory.0, name: name.into() })
}

#[test]
fn creates_and_removals_are_written_back() {
    let (mut memory, directory, first) = delegated();
    let below = Ino(first + 1);
    let changes = [
        (first, making(directory, "file", FILE)),
        (below.0, making(directory, "below", DIRECTORY)),
        (first + 2, making(below, "gone", DIRECTORY)),
        (first + 2, rmdir(below, "gone")),
    ];
    for (number, (ino, kind)) in (1..).zip(changes) {
        let written_back = memory.write_back(number, ino, kind).expect("its directory").changed;
        assert!(written_back.len() == 1 && written_back[0].ino == ino, "{written_back:?}");
    }
    let mut found = BTreeMap::new();
    memory.walk(Ino::ROOT, "", &mut found);
    assert_eq!(
        found.keys().collect::<Vec<_>>(),
        ["/directory", "/directory/below", "/directory/file"]
    );
    let file = attributes(&memory, Ino(first)).expect("it is there");
    assert_eq!((file.links, file.modified_ns), (1, 1_000_001));
    // Synchronous creates do not use the granted range.
    let usual = memory.make(directory, "usual", FILE).expect("a new name");
    assert_eq!(usual.0, first + DELEGATED_INODES);

    let refused = [
        (usual.0 + 1, making(directory, "of an unallocated number", FILE)),
        (Ino::new(7, 1).0, making(directory, "of another partition", FILE)),
        (first, making(directory, "of a number that is used", FILE)),
        (first, Kind::ReturnDelegation(directory.0)),
    ];
    for (number, (ino, kind)) in (10..).zip(refused) {
        let reply = memory.write_back(number, ino, kind.clone()).map(|_| ());
        assert_eq!(reply, Err(Errno::EINVAL), "{kind:?}");
    }
}

/// Each of two sessions could otherwise wait for the other's queue, until a recall times out.
#[test]
fn a_queued_rename_or_removal_does_not_wait_for_the_delegation_of_its_file() {
    let (mut memory, directory, _) = delegated();
    let file = memory.make(directory, "a", FILE).expect("a new name");
    memory.as_other(|other| other.change(Kind::Delegate(file.0))).expect("not delegated");
    let mut write_back = |number, skips_recall, kind| {
        let mut mutation = done(number, file.0, kind);
        mutation.write_back = mutation.write_back.map(|done| WriteBackTag { skips_recall, ..done });
        let links = memory
            .change_all(vec![mutation])
            .remove(0)
            .map(|written_back| written_back.changed[0].links);
        (links, matches!(attributes(&memory, file), Err(Abort::Delegated(_))))
    };
    assert_eq!(write_back(1, false, renamed(directory, "a", "b")), (Err(Errno::EBUSY), true));
    assert_eq!(write_back(1, true, renamed(directory, "a", "b")), (Ok(1), true));
    assert_eq!(write_back(2, true, removed(directory, "b")), (Ok(0), false));
}

/// Turns local operations in a delegated directory into write-backs.
fn write_backs(steps: &[(u8, u8, u8)], directory: Ino, first: u64) -> Vec<Mutation> {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let (mut names, mut next, mut changes) = (BTreeMap::new(), first, Vec::new());
    for (what, one, other) in steps {
        let [one, other] = [one, other].map(|name| NAMES[usize::from(*name)]);
        let (ino, kind) = match (what, names.get(one).copied()) {
            (0, None) => {
                next += 1;
                names.insert(one, next);
                (next, making(directory, one, FILE))
            }
            (1, Some(ino)) => {
                names.remove(one);
                (ino, removed(directory, one))
            }
            (2, Some(ino)) if !names.contains_key(other) => {
                names.remove(one);
                names.insert(other, ino);
                (ino, renamed(directory, one, other))
            }
            _ => continue,
        };
        changes.push(done(changes.len() as u64 + 1, ino, kind));
    }
    changes
}

proptest! {
    /// A mount resends unacknowledged write-backs, and a resumed mount resends those still spooled.
    #[test]
    fn resent_write_backs_are_applied_once(
        steps in prop::collection::vec((0..3u8, 0..3u8, 0..3u8), 1..40),
        resends in prop::collection::vec((0..40usize, 1..10usize), 0..20),
    ) {
        let (mut once, directory, first) = delegated();
        let mut often = once.clone();
        let changes = write_backs(&steps, directory, first);
        for reply in once.change_all(changes.clone()) {
            reply.expect("no conflict");
        }
        let mut known = 0;
        for (from, count) in resends.into_iter().chain([(0, changes.len())]) {
            // Resend from any point, but never skip ahead.
            let from = from.min(known);
            let to = (from + count).min(changes.len());
            if from < to {
                for reply in often.change_all(changes[from..to].to_vec()) {
                    reply.expect("no conflict");
                }
            }
            known = known.max(to);
        }
        let names = |memory: &Memory| list(memory, directory, 0, 9).expect("its directory");
        prop_assert_eq!(names(&once), names(&often));
        let links = |memory: &Memory| changes.iter().map(|change| {
            let ino = Ino(change.write_back.expect("it has one").ino);
            attributes(memory, ino).expect("it is there").links
        }).collect::<Vec<_>>();
        prop_assert_eq!(links(&once), links(&often));
    }
}

#[test]
fn blocked_write_backs_stay_in_order() {
    let (mut memory, directory, first) = delegated();
    let own = memory.make(Ino::ROOT, "own", DIRECTORY).expect("a new name");
    let changes = || {
        let makes = [(own, "a"), (directory, "b"), (own, "c")].into_iter().zip(0..);
        makes.map(|((at, name), n)| done(n + 1, first + n, making(at, name, FILE))).collect()
    };
    memory.change(Kind::ReturnDelegation(directory.0)).expect("it has it");
    memory.as_other(|memory| memory.change(Kind::Delegate(directory.0)).expect("not delegated"));
    let replies: Vec<_> = memory.change_all(changes()).into_iter().map(|a| a.map(|_| ())).collect();
    assert_eq!(replies, [Ok(()), Err(Errno::EBUSY), Err(Errno::EBUSY)]);
    memory
        .as_other(|memory| memory.change(Kind::ReturnDelegation(directory.0)).expect("it has it"));
    memory.change_all(changes()).into_iter().for_each(|reply| drop(reply.expect("it is free")));
    let count = |directory| list(&memory, directory, 0, 9).expect("not delegated").len();
    assert_eq!((count(own), count(directory)), (2, 1));
}

#[test]
fn a_delegation_blocks_other_sessions_until_it_is_returned() {
    let (mut memory, directory, first) = delegated();
    memory.write_back(1, first, making(directory, "below", DIRECTORY)).expect("its directory");
    memory.as_other(|memory| {
        let is_refused =
            |ino| matches!(attributes(memory, ino), Err(Abort::Delegated(of)) if of == ino);
        assert!(is_refused(directory) && is_refused(Ino(first)));
        assert!(matches!(list(memory, directory, 0, 9), Err(Abort::Delegated(_))));
        assert_eq!(list(memory, Ino::ROOT, 0, 9).expect("the root is not delegated").len(), 1);
        assert_eq!(stored_attributes(memory, directory).expect("what is known").size, 1);
        assert_eq!(memory.make(directory, "other", FILE), Err(Errno::EBUSY));
        assert_eq!(memory.change(Kind::Delegate(directory.0)).map(|_| ()), Err(Errno::EBUSY));
        // Only the owner can return the delegation.
        memory.change(Kind::ReturnDelegation(directory.0)).expect("nothing to do");
        assert!(attributes(memory, directory).is_err());
    });
    memory.change(Kind::ReturnDelegation(directory.0)).expect("it has it");
    memory.as_other(|memory| {
        assert_eq!(memory.look_up(directory, "below"), Ok(Ino(first)));
        memory.make(directory, "other", FILE).expect("not delegated");
        assert!(attributes(memory, Ino(first)).is_err(), "the delegation was not returned");
    });
    // A former owner's late write-back succeeds if nothing conflicts with it.
    memory
        .write_back(2, first + 1, making(directory, "late", FILE))
        .expect("there is no such name");
    for refused in [Errno::EEXIST, Errno::ESTALE] {
        let taken = memory.write_back(3, first + 2, making(directory, "other", FILE));
        assert_eq!(taken.map(|_| ()), Err(refused), "a resent write-back fails again");
    }
    // The name that it removed or renamed now refers to another file.
    memory.as_other(|memory| {
        memory.make(directory, "new", FILE).expect("a new name");
        memory.change(renamed(directory, "new", "late")).expect("its file");
    });
    for (number, kind) in [(4, removed(directory, "late")), (5, renamed(directory, "late", "mine"))]
    {
        assert_eq!(memory.write_back(number, first + 1, kind).map(|_| ()), Err(Errno::ESTALE));
    }
    memory.look_up(directory, "late").expect("it was synced");
}

#[test]
fn a_revocation_applies_only_to_the_named_session() {
    let (mut memory, directory, _) = delegated();
    let return_delegation = |revoked_session| Mutation {
        revoked_session,
        ..Kind::ReturnDelegation(directory.0).into()
    };
    memory.as_other(|memory| {
        memory.change(return_delegation(3)).expect("nothing to do");
        assert!(attributes(memory, directory).is_err());
        memory.change(return_delegation(1)).expect("taken");
        memory.change(Kind::Delegate(directory.0)).expect("not delegated");
    });
    assert!(matches!(attributes(&memory, directory), Err(Abort::Delegated(_))));
}

#[test]
fn a_write_back_reports_exceeding_a_quota_set_later() {
    let (mut memory, directory, first) = delegated();
    let limit = SetQuota { ino: Ino::ROOT.0, inodes_max: 2, ..SetQuota::default() };
    memory.change(Kind::SetQuota(limit)).expect("there is less");
    for (number, exceeds) in [(1, false), (2, true)] {
        let name = if exceeds { "b" } else { "a" };
        let written_back = memory.write_back(number, first + number, making(directory, name, FILE));
        assert_eq!(written_back.expect("it is there").exceeds_quota, exceeds);
    }
    assert_eq!(memory.make(directory, "c", FILE), Err(Errno::EDQUOT));
}

#[test]
fn directories_with_xattrs_or_inode_quotas_are_not_delegated() {
    let mut memory = Memory::new();
    let [limited, listed] =
        ["limited", "listed"].map(|name| memory.make(Ino::ROOT, name, DIRECTORY).expect("made"));
    let limit = SetQuota { ino: limited.0, inodes_max: 10, ..SetQuota::default() };
    memory.change(Kind::SetQuota(limit)).expect("it is empty");
    let (name, value) = (Bytes::from_static(b"user.name"), Bytes::from_static(b"value"));
    let xattr = SetXattr { ino: listed.0, name: name.clone(), value, ..SetXattr::default() };
    memory.change(Kind::SetXattr(xattr)).expect("set");
    let file = memory.make(Ino::ROOT, "file", FILE).expect("made");
    let ask = |memory: &mut Memory, ino: Ino| memory.change(Kind::Delegate(ino.0)).map(|_| ());
    assert_eq!(ask(&mut memory, limited), Err(Errno::EOPNOTSUPP));
    assert_eq!(ask(&mut memory, listed), Err(Errno::EOPNOTSUPP));
    assert_eq!(ask(&mut memory, file), Ok(()));
    memory.change(Kind::RemoveXattr(FileName { ino: listed.0, name })).expect("removed");
    assert_eq!(ask(&mut memory, listed), Ok(()));
}

#[test]
fn a_removed_tree_is_deleted_without_recalls() {
    let (mut memory, directory, first) = delegated();
    memory.write_back(1, first, making(directory, "below", DIRECTORY)).expect("its directory");
    memory.change(Kind::ReturnDelegation(directory.0)).expect("it has it");
    memory.as_other(|memory| {
        let tree = RemoveFile { parent: Ino::ROOT.0, name: "directory".into() };
        memory.change(Kind::RemoveTree(tree)).expect("not delegated");
        for ino in [directory.0, first] {
            memory.now_ns += ORPHAN_TIMEOUT_NS;
            let due = Inos { inos: vec![ino] };
            memory.change(Kind::DeleteOrphans(due)).expect("they are not open");
            assert!(matches!(attributes(memory, Ino(ino)), Err(Abort::Refused(Errno::ESTALE))));
        }
    });
}
