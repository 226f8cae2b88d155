//! Snapshots and clones across partitions. `model` has the randomized test.

mod copies;
mod model;

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::file::SNAPSHOT_FREEZE_MAX;
use curve_api::proto::{
    CloneFiles, FileAttributes, FileName, FileSnapshot, LinkFile, PrepareSnapshot, ReserveBlocks,
    SetQuota, Slice, WriteFile, mutation::Kind,
};
use curve_metaserver::{
    Abort, Errno, Key, Records, SnapshotView, UNNAMED_TIMEOUT_NS, attributes, due_snapshots,
    garbage, list, shared, shared_blocks, slices, snapshot_bytes, xattr, xattr_names,
};
use curve_types::{CHUNK_SIZE, Ino};

use super::cluster::{Cluster, PARTITIONS, Task, placing};
use super::{ROOT, removing, renaming, resizing, spread};
use crate::tree::memory::making;

/// Everything that a mount can read of an inode.
#[derive(Clone, PartialEq, Debug)]
struct File {
    attributes: FileAttributes,
    slices: Vec<Slice>,
    xattrs: Vec<(Bytes, Bytes)>,
}

/// By path; the top is the empty one.
type Tree = BTreeMap<String, File>;

fn all_partitions() -> impl Iterator<Item = Ino> {
    (0..PARTITIONS).map(|partition| Ino::new(partition, 0))
}

fn preparing(id: u64, directory: Ino) -> Kind {
    Kind::PrepareSnapshot(PrepareSnapshot {
        id,
        directory: directory.0,
        tracks_changes: directory == ROOT,
    })
}

fn naming(id: u64, name: &str) -> Kind {
    Kind::NameSnapshot(FileSnapshot { id, name: name.to_owned(), ..FileSnapshot::default() })
}

fn writing(file: Ino, slice: Slice) -> Kind {
    Kind::Write(WriteFile { ino: file.0, slices: vec![slice], ..WriteFile::default() })
}

fn in_block(at: u64, len: u32, block: u64) -> Slice {
    Slice { at, len, block, ..Slice::default() }
}

fn with_quota(directory: Ino) -> Kind {
    Kind::SetQuota(SetQuota { ino: directory.0, ..SetQuota::default() })
}

/// A tree without what a clone does not keep. Hard links get the same inode number.
fn as_cloned(tree: &Tree) -> Tree {
    let mut numbers = BTreeMap::new();
    let mut tree = tree.clone();
    for (file, position) in tree.values_mut().zip(1..) {
        let ino = *numbers.entry(file.attributes.ino).or_insert(position);
        file.attributes =
            FileAttributes { ino, changed_ns: 0, quota: 0, has_quota: false, ..file.attributes };
    }
    tree
}

impl Cluster {
    fn read<T>(
        &self,
        snapshot: Option<u64>,
        at: Ino,
        read: impl FnOnce(&dyn Records) -> Result<T, Abort>,
    ) -> Result<T, Abort> {
        match snapshot {
            Some(id) => read(&SnapshotView::open(self.at(at), id)?),
            None => read(self.at(at)),
        }
    }

    /// The tree of a snapshot, or the current one.
    fn tree(&self, snapshot: Option<u64>, top: Ino) -> Result<Tree, Abort> {
        let (mut tree, mut waiting) = (Tree::new(), vec![(String::new(), top)]);
        while let Some((path, ino)) = waiting.pop() {
            let file = self.read(snapshot, ino, |records| {
                let attributes = attributes(records, ino)?;
                if attributes.mode & libc::S_IFMT == libc::S_IFDIR {
                    for entry in list(records, ino, 0, usize::MAX)? {
                        let name = String::from_utf8_lossy(&entry.name);
                        waiting.push((format!("{path}/{name}"), Ino(entry.ino)));
                    }
                }
                let pair = |name: Bytes| Ok((name.clone(), xattr(records, ino, &name)?));
                let xattrs = xattr_names(records, ino)?.into_iter().map(pair);
                let xattrs = xattrs.collect::<Result<_, Abort>>()?;
                Ok(File {
                    attributes,
                    slices: slices(records, ino, 0, u64::MAX, usize::MAX)?,
                    xattrs,
                })
            })?;
            tree.insert(path, file);
        }
        Ok(tree)
    }

    fn broadcast(&mut self, kind: &Kind) {
        all_partitions().for_each(|at| drop(self.change(at, kind.clone())));
    }

    fn freeze(&mut self, directory: Ino) -> u64 {
        let id = self.change(ROOT, Kind::BeginSnapshot(true)).numbers[0];
        self.broadcast(&preparing(id, directory));
        self.broadcast(&Kind::FreezeSnapshot(id));
        id
    }

    fn snapshot(&mut self, directory: Ino, name: &str) -> u64 {
        let id = self.freeze(directory);
        self.broadcast(&Kind::CutSnapshot(id));
        self.change(ROOT, naming(id, name));
        id
    }

    /// Does the collector's work on snapshots, and returns the number of purge steps.
    fn purge(&mut self) -> usize {
        let mut steps = 0;
        for at in all_partitions() {
            for id in due_snapshots(self.at(at), self.at(at).now_ns).expect("read") {
                self.broadcast(&Kind::DropSnapshot(id));
                while self.change_as(1, at, Kind::PurgeSnapshot(id)).is_ok() {
                    steps += 1;
                }
            }
        }
        steps
    }

    fn delete_snapshot(&mut self, name: &str) -> usize {
        self.change(ROOT, Kind::DeleteSnapshot(name.to_owned()));
        self.purge()
    }

    fn snapshot_bytes(&self) -> u64 {
        self.0.iter().map(|memory| snapshot_bytes(memory).expect("read")).sum()
    }

    fn garbage(&self, at: Ino) -> Vec<u64> {
        garbage(self.at(at), at.partition(), 0, i64::MAX, usize::MAX).expect("read")
    }

    /// The records that must be gone with the last snapshot.
    fn snapshot_records(&self) -> usize {
        self.count(|key| {
            matches!(key, Key::Snapshot(..) | Key::SnapshotDue(..) | Key::SnapshotName(..))
                || matches!(key, Key::Scope(..) | Key::Version(..) | Key::Retained(..))
        })
    }

    fn reserve(&mut self, at: Ino) -> u64 {
        self.change(at, Kind::ReserveBlocks(ReserveBlocks::default())).first_block
    }

    /// Clones an entry with everything below it, and returns its copy. Can be repeated.
    fn clone_tree(&mut self, snapshot: u64, parent: Ino, entry: FileName, is_top: bool) -> Ino {
        let from = Ino(entry.ino);
        let copy = loop {
            let first_inode = self.change(from, Kind::ReserveInodes(true)).first_inode;
            let entries = vec![entry.clone()];
            let request = CloneFiles { snapshot, parent: parent.0, entries, first_inode, is_top };
            if let Some(copy) = self.change(from, Kind::CloneFiles(request)).numbers.first() {
                break Ino(*copy);
            }
        };
        let listed = self.read(Some(snapshot), from, |records| list(records, from, 0, usize::MAX));
        for entry in listed.unwrap_or_default() {
            self.clone_tree(snapshot, copy, FileName { ino: entry.ino, name: entry.name }, false);
        }
        copy
    }

    /// A quota directory in the root, with a file that has one block.
    fn volume(&mut self, name: &str, partition: u16) -> (Ino, Ino, u64) {
        let directory = self.make(ROOT, placing(ROOT, name, partition));
        self.change(directory, with_quota(directory));
        let file = self.make(directory, making(directory, "file", libc::S_IFREG));
        let block = self.reserve(file);
        self.change(file, writing(file, in_block(0, 1000, block)));
        (directory, file, block)
    }

    fn is_blocked(&mut self, at: Ino, kind: Kind) -> bool {
        Task::new(1, at, kind).finish(self).is_none()
    }
}

#[test]
fn a_block_lasts_until_its_last_snapshot_is_deleted_and_every_collector_sees_it_in_use() {
    let mut cluster = Cluster::new();
    let (directory, file, block) = cluster.volume("v", 1);
    cluster.snapshot(directory, "old");
    cluster.snapshot(ROOT, "new");
    cluster.change(file, writing(file, in_block(0, 10, block + 1)));
    assert_eq!(cluster.snapshot_bytes(), 0, "the file still uses the block");
    cluster.change(file, writing(file, in_block(0, 1000, block + 2)));
    assert_eq!((cluster.snapshot_bytes(), cluster.garbage(file)), (1000, vec![block + 1]));
    assert_eq!(shared(cluster.at(file), 1, 0, 9).expect("read"), [block]);
    cluster.delete_snapshot("new");
    assert_eq!((cluster.snapshot_bytes(), cluster.garbage(file)), (1000, vec![block + 1]));
    cluster.delete_snapshot("old");
    assert_eq!((cluster.snapshot_bytes(), cluster.garbage(file)), (0, vec![block, block + 1]));
    assert_eq!(cluster.snapshot_records(), 0);
}

#[test]
fn a_snapshot_keeps_its_removed_tree_but_no_other_tree_and_no_orphan() {
    let mut cluster = Cluster::new();
    let (kept, _, _) = cluster.volume("kept", 1);
    let (_, other_file, other_block) = cluster.volume("other", 2);
    let nested = cluster.make(kept, making(kept, "nested", libc::S_IFDIR));
    cluster.change(nested, with_quota(nested));
    let [file, orphan] =
        ["file", "orphan"].map(|it| cluster.make(nested, making(nested, it, libc::S_IFREG)));
    let block = cluster.reserve(file);
    cluster.change(file, writing(file, in_block(0, 5, block)));
    cluster.change(orphan, writing(orphan, in_block(0, 5, block + 1)));
    cluster.change(nested, Kind::Unlink(removing(nested, "orphan")));
    let (id, before) = (cluster.snapshot(kept, "s"), cluster.tree(None, kept).expect("read"));
    for name in ["kept", "other"] {
        cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, name)));
    }
    cluster.delete_orphans();
    assert_eq!(cluster.tree(Some(id), kept).expect("read"), before);
    assert_eq!(
        (cluster.garbage(file), cluster.garbage(other_file)),
        (vec![block + 1], vec![other_block])
    );
    assert_eq!(cluster.snapshot_bytes(), 1005);
}

#[test]
fn a_clone_waits_for_the_cut_of_its_own_partition_after_that_of_its_parent() {
    let mut cluster = Cluster::new();
    let (volume, ..) = cluster.volume("volume", 1);
    let snapshot = cluster.snapshot(volume, "source");
    let first_inode = cluster.change(volume, Kind::ReserveInodes(true)).first_inode;
    let id = cluster.freeze(ROOT);
    cluster.change(ROOT, Kind::CutSnapshot(id));
    let entries = vec![FileName { ino: volume.0, name: "clone".into() }];
    let request = CloneFiles { snapshot, parent: ROOT.0, entries, first_inode, is_top: true };
    assert!(cluster.is_blocked(volume, Kind::CloneFiles(request)));
}

#[test]
fn a_freeze_blocks_only_its_tree_and_a_late_write_fails_the_cut() {
    let mut cluster = Cluster::new();
    let [(frozen, file, _), (_, other, _)] = ["a", "b"].map(|name| cluster.volume(name, 1));
    let id = cluster.freeze(frozen);
    assert!(cluster.is_blocked(file, resizing(file, 1)));
    assert!(!cluster.is_blocked(other, resizing(other, 1)));
    assert_eq!(cluster.change_as(2, frozen, Kind::Delegate(frozen.0)), Err(Errno::EAGAIN));
    cluster.pass(SNAPSHOT_FREEZE_MAX.as_nanos() as i64);
    assert!(!cluster.is_blocked(file, resizing(file, 1)), "its creator may be dead");
    cluster.change(ROOT, Kind::CutSnapshot(id));
    assert_eq!(cluster.change_as(1, file, Kind::CutSnapshot(id)), Err(Errno::EAGAIN));

    assert_eq!(cluster.purge(), 0, "its creator may be alive");
    cluster.pass(UNNAMED_TIMEOUT_NS);
    cluster.purge();
    assert_eq!(cluster.snapshot_records(), 0);
    assert_eq!(cluster.change_as(1, ROOT, naming(id, "late")), Err(Errno::ESTALE));
    cluster.change(frozen, Kind::Delegate(frozen.0));
}

#[test]
fn a_snapshot_has_all_or_nothing_of_a_rename_wherever_its_mount_dies() {
    let (start, [a, b, _], _) = spread();
    let mut outcomes = [0; 2];
    for steps in 0..8 {
        let mut cluster = start.clone();
        let mut task = Task::new(1, a, Kind::Rename(renaming(a, "a", b, "moved")));
        let is_committed = (0..steps).filter_map(|_| task.step(&mut cluster)).count() > 0;
        let id = cluster.freeze(ROOT);
        let has_locks = cluster.count(|key| matches!(key, Key::RecordLocks(_))) > 0;
        assert_eq!(cluster.clone().change_as(1, b, Kind::CutSnapshot(id)).is_err(), has_locks);
        cluster.resolve_all();
        cluster.broadcast(&Kind::CutSnapshot(id));
        let tree = cluster.tree(Some(id), ROOT).expect("read");
        let found = ["/a/a", "/b/moved"].map(|path| tree.contains_key(path));
        assert_eq!(found, [!is_committed, is_committed], "after {steps} steps");
        outcomes[usize::from(is_committed)] += 1;
    }
    assert!(outcomes[0] > 1 && outcomes[1] > 1, "{outcomes:?}");
}

#[test]
fn a_snapshot_lasts_until_its_last_name_is_deleted() {
    let mut cluster = Cluster::new();
    let id = cluster.snapshot(ROOT, "first");
    cluster.change(ROOT, naming(id, "second"));
    for (kind, errno) in [
        (naming(id, "first"), Errno::EEXIST),
        (naming(id, "a/b"), Errno::EINVAL),
        (naming(id + 99, "third"), Errno::ESTALE),
        (Kind::DeleteSnapshot("third".to_owned()), Errno::ENOENT),
        (Kind::DropSnapshot(id), Errno::EBUSY),
        (Kind::PurgeSnapshot(id), Errno::EBUSY),
        (preparing(id, ROOT), Errno::EAGAIN),
    ] {
        assert_eq!(cluster.change_as(1, ROOT, kind.clone()), Err(errno), "{kind:?}");
    }
    cluster.delete_snapshot("first");
    assert!(cluster.tree(Some(id), ROOT).is_ok());
    cluster.delete_snapshot("second");
    assert!(matches!(cluster.tree(Some(id), ROOT), Err(Abort::Refused(Errno::ESTALE))));
}

#[test]
fn a_large_file_is_cloned_and_purged_in_bounded_steps() {
    const PARTS: u64 = 1280;
    let mut cluster = Cluster::new();
    let (directory, file, _) = cluster.volume("v", 0);
    for first in (0..PARTS).step_by(64) {
        let block = cluster.reserve(file);
        let slices =
            (0..64).map(|n| in_block((1 + first + n) * CHUNK_SIZE, 1, block + n)).collect();
        cluster
            .change(file, Kind::Write(WriteFile { ino: file.0, slices, ..WriteFile::default() }));
    }
    let link = LinkFile { ino: file.0, new_parent: directory.0, new_name: "link".into() };
    cluster.change(directory, Kind::Link(link));
    let records = cluster.count(|_| true);
    let id = cluster.snapshot(directory, "s");
    assert!(cluster.count(|_| true) <= records + 5 * usize::from(PARTITIONS));
    let expected = as_cloned(&cluster.tree(Some(id), directory).expect("read"));
    cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, "v")));
    cluster.delete_orphans();

    let top = FileName { ino: directory.0, name: "copy".into() };
    let copy = cluster.clone_tree(id, ROOT, top.clone(), true);
    let records = cluster.0[0].records.len();
    assert_eq!(
        (cluster.clone_tree(id, ROOT, top, true), cluster.0[0].records.len()),
        (copy, records)
    );
    assert_eq!(as_cloned(&cluster.tree(None, copy).expect("read")), expected);
    assert_eq!((cluster.snapshot_bytes(), cluster.used(copy).1), (0, 1));
    assert!(cluster.delete_snapshot("s") > usize::from(PARTITIONS) + 1);
    assert_eq!((cluster.garbage(file).len(), cluster.snapshot_records()), (0, 0));
    cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, "copy")));
    cluster.delete_orphans();
    assert_eq!(cluster.garbage(file).len() as u64, PARTS + 1);
}

/// Stored bytes must stay readable, so these values never change.
#[test]
fn the_records_of_a_snapshot_keep_their_bytes() {
    let mut cluster = Cluster::new();
    let (directory, file, block) = cluster.volume("v", 0);
    cluster.snapshot(directory, "s");
    let before = cluster.0[0].records.clone();
    cluster.change(file, writing(file, in_block(0, 1000, block + 1)));
    let hex =
        |raw: &[u8]| raw.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let is_of_snapshots = |key: &Key| key.encode()[8] >= 22;
    let records = cluster.0[0].records.iter();
    let records = records.filter(|(key, raw)| is_of_snapshots(key) || before.get(key) != Some(raw));
    let lines = records.map(|(key, raw)| format!("{} {}\n", hex(&key.encode()), hex(raw)));
    assert_eq!(Vec::from_iter(lines).concat(), include_str!("snapshots/records.txt"));
}
