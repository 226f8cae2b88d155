//! Inconsistent records are repaired without undoing concurrent mutations.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::proto::{
    FileName, Inos, MutationReply, RemoveFile, RenameFile, RepairInode, SetAttributes, SetQuota,
    mutation::Kind,
};
use curve_metaserver::{Errno, Key, NameHash, ORPHAN_TIMEOUT_NS, attributes, orphans};
use curve_types::Ino;

use crate::tree::memory::{Memory, refusal};

/// A directory `team` with a quota, and in it a file `file` of 100 bytes and a directory `below`.
struct Tree {
    memory: Memory,
    team: Ino,
    file: Ino,
    below: Ino,
}

impl Tree {
    fn new() -> Self {
        let mut memory = Memory::new();
        let team = memory.make(Ino::ROOT, "team", libc::S_IFDIR).expect("make");
        let quota = SetQuota { ino: team.0, bytes_max: 1000, inodes_max: 10 };
        memory.change(Kind::SetQuota(quota)).expect("it is empty");
        let file = memory.make(team, "file", libc::S_IFREG).expect("make");
        let resized = SetAttributes { ino: file.0, size: Some(100), ..SetAttributes::default() };
        memory.change(Kind::SetAttributes(resized)).expect("it fits");
        let below = memory.make(team, "below", libc::S_IFDIR).expect("make");
        memory.make(below, "deep", libc::S_IFIFO).expect("make");
        Self { memory, team, file, below }
    }

    fn lose_name(&mut self, directory: Ino, name: &str) {
        let key = Key::Entries(directory, NameHash::of(name.as_bytes()));
        self.memory.records.remove(&key).expect("it is there");
    }

    /// The repair request that a scan would produce now.
    fn found(&self, ino: Ino, names: u32, entries: u64, directories: u32) -> RepairInode {
        let changed_ns = attributes(&self.memory, ino).expect("it is there").changed_ns;
        RepairInode { ino: ino.0, changed_ns, names, entries, directories, parent: 0 }
    }

    fn repair(&mut self, ino: Ino, names: u32, entries: u64, directories: u32) {
        let request = self.found(ino, names, entries, directories);
        self.memory.change(Kind::RepairInode(request)).expect("it is as it was found");
    }

    fn repair_entry(&mut self, directory: Ino, name: &'static str) -> Result<MutationReply, Errno> {
        let request = FileName { ino: directory.0, name: name.into() };
        self.memory.change(Kind::RepairEntry(request))
    }

    fn rename(&mut self, (from, name): (Ino, String), (to, new_name): (Ino, &str)) {
        let (new_parent, new_name) = (to.0, Bytes::copy_from_slice(new_name.as_bytes()));
        let (parent, name) = (from.0, name.into());
        let request = RenameFile { parent, name, new_parent, new_name, ..RenameFile::default() };
        self.memory.change(Kind::Rename(request)).expect("rename");
    }

    /// Bytes and inodes that count towards the quota.
    fn counted(&self) -> (u64, u64) {
        let quota = self.memory.quota(self.team);
        (quota.bytes, quota.inodes)
    }

    /// Verifies consistency and returns all paths.
    fn paths(&self) -> Vec<String> {
        let mut found = BTreeMap::new();
        self.memory.walk(Ino::ROOT, "", &mut found);
        found.into_keys().collect()
    }
}

#[test]
fn a_lost_inode_goes_to_lost_and_found_and_can_be_moved_back() {
    let mut tree = Tree::new();
    let (before, team) = (tree.paths(), tree.team);
    tree.lose_name(team, "file");
    tree.lose_name(team, "below");
    tree.repair(team, 1, 0, 0);
    let (file, below) = (tree.file, tree.below);
    tree.repair(file, 0, 0, 0);
    tree.repair(below, 0, 1, 0);
    let name = |ino: Ino| format!("inode-{ino}");
    let [one, other] = [file, below].map(|ino| format!("/lost+found/{}", name(ino)));
    assert_eq!(tree.paths(), ["/lost+found", &one, &other, &format!("{other}/deep"), "/team"]);
    assert_eq!(tree.counted(), (100, 3));

    let lost = tree.memory.look_up(Ino::ROOT, "lost+found").expect("it was made");
    tree.rename((lost, name(file)), (team, "file"));
    tree.rename((lost, name(below)), (team, "below"));
    let removed = RemoveFile { parent: Ino::ROOT.0, name: "lost+found".into() };
    tree.memory.change(Kind::Rmdir(removed)).expect("it is empty");
    assert_eq!((tree.paths(), tree.counted()), (before, (100, 3)));
}

#[test]
fn a_tree_at_its_quota_can_be_repaired() {
    let mut tree = Tree::new();
    let (team, file) = (tree.team, tree.file);
    let removed = RemoveFile { parent: team.0, name: "file".into() };
    tree.memory.change(Kind::Unlink(removed)).expect("remove");
    let quota = SetQuota { ino: team.0, bytes_max: 1, inodes_max: 2 };
    tree.memory.change(Kind::SetQuota(quota)).expect("there is no more");
    tree.repair(file, 1, 0, 0);
    assert_eq!(tree.counted(), (100, 3));
}

#[test]
fn dangling_entries_are_removed_and_wrong_types_corrected() {
    let mut tree = Tree::new();
    let (team, file, below) = (tree.team, tree.file, tree.below);
    assert_eq!(tree.repair_entry(team, "file"), Err(Errno::EAGAIN), "nothing is wrong with it");
    assert_eq!(tree.repair_entry(team, "none"), Err(Errno::EAGAIN));
    let fifo = tree.memory.look_up(below, "deep").expect("it is there");
    let record = tree.memory.records[&Key::Inode(fifo)].clone();
    tree.memory.records.insert(Key::Inode(file), record);
    tree.memory.records.remove(&Key::Inode(below));
    for name in ["file", "below"] {
        let changed = tree.repair_entry(team, name).expect("it is wrong").changed;
        assert_eq!(changed.iter().map(|inode| inode.ino).collect::<Vec<_>>(), [team.0]);
    }
    assert_eq!(tree.paths(), ["/team", "/team/file"]);
}

#[test]
fn a_removed_directory_is_deleted_despite_dangling_entries() {
    let mut tree = Tree::new();
    let (team, below) = (tree.team, tree.below);
    let fifo = tree.memory.look_up(below, "deep").expect("it is there");
    tree.memory.records.remove(&Key::Inode(fifo));
    let removed = RemoveFile { parent: team.0, name: "below".into() };
    tree.memory.change(Kind::RemoveTree(removed)).expect("remove");
    let delete = Kind::DeleteOrphans(Inos { inos: vec![below.0] });
    tree.memory.change(delete).expect("delete");
    assert_eq!(refusal(attributes(&tree.memory, below)), Err(Errno::ESTALE));
}

#[test]
fn repair_keeps_orphan_records_only_for_unlinked_inodes() {
    let mut tree = Tree::new();
    let (team, file) = (tree.team, tree.file);
    let note = Key::Orphan(Ino::new(0, 0), file.number());
    tree.memory.records.insert(note, Bytes::new());
    tree.repair(file, 1, 0, 0);
    tree.memory.now_ns += ORPHAN_TIMEOUT_NS;
    assert_eq!(orphans(&tree.memory, 0, 0, tree.memory.now_ns).count(), 0);
    assert_eq!(tree.counted(), (100, 3));

    let removed = RemoveFile { parent: team.0, name: "file".into() };
    tree.memory.change(Kind::Unlink(removed)).expect("remove");
    // A wrong link count is corrected.
    let before = tree.counted();
    tree.repair(file, 3, 0, 0);
    tree.memory.records.insert(note, Bytes::from_static(&[0x10, 100]));
    tree.repair(file, 0, 0, 0);
    assert_eq!(tree.counted(), before);
    assert_eq!(attributes(&tree.memory, file).expect("it is there").links, 0);
}

#[test]
fn inodes_changed_since_the_scan_are_not_repaired() {
    let mut tree = Tree::new();
    let (team, file) = (tree.team, tree.file);
    // A scan that reads `below` before this rename and `team` after it misses the file.
    let (request, directory) = (tree.found(file, 0, 0, 0), tree.found(team, 1, 2, 1));
    tree.rename((team, "file".to_owned()), (tree.below, "moved"));
    for late in [request, directory] {
        assert_eq!(tree.memory.change(Kind::RepairInode(late)), Err(Errno::EAGAIN));
    }
    assert_eq!(tree.paths(), ["/team", "/team/below", "/team/below/deep", "/team/below/moved"]);
}
