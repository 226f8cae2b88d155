//! Mounts, creators of snapshots and collectors take turns at random, one message at a time, and
//! any of them may die. A snapshot must equal the current tree at its first cut, for ever.

use std::collections::{BTreeSet, VecDeque};

use curve_api::proto::{
    ClosedFiles, CompactFile, CopyRange, FileSlices, ForgetBlocks, PackFiles, SetXattr,
};
use curve_metaserver::{borrowed, orphans};
use proptest::prelude::*;

use super::*;
use crate::tree::partitions::Made;

const MILLISECOND_NS: i64 = 1_000_000;
/// Clones double the tree.
const CLONES_MAX: usize = 2;

/// A snapshot in progress.
struct Creator {
    id: u64,
    directory: Ino,
    /// The remaining messages, and the intents that must be resolved before the next cut.
    steps: VecDeque<(Ino, Kind)>,
    intents: Vec<(u64, u16)>,
    expected: Option<Result<Tree, Abort>>,
}

struct World {
    cluster: Cluster,
    made: Made,
    mounts: [Option<(Task, Kind)>; 3],
    creators: [Option<Creator>; 2],
    /// Each snapshot's id, directory and tree.
    named: Vec<(u64, Ino, Tree)>,
    /// The unused block numbers of each partition.
    reserved: Vec<Vec<u64>>,
    committed: BTreeSet<u64>,
    deleted: BTreeSet<u64>,
    clones: usize,
}

impl World {
    /// Has two quota directories, one inside the other, besides those of `spread`.
    fn new() -> Self {
        let (mut cluster, directories, files) = spread();
        let (outer, file, block) = cluster.volume("outer", 1);
        let inner = cluster.make(outer, placing(outer, "a", 2));
        cluster.change(inner, with_quota(inner));
        let far = cluster.make(inner, placing(inner, "a", 0));
        let nested = cluster.make(inner, making(inner, "b", libc::S_IFREG));
        let directories = [&directories[..], &[ROOT, outer, outer, inner, far]].concat();
        let made = Made { directories, files: [&files[..], &[file, nested]].concat() };
        let reserved = all_partitions().map(|at| {
            let firsts = [cluster.reserve(at), cluster.reserve(at)];
            firsts.into_iter().flat_map(|first| first..first + 64).collect()
        });
        let (reserved, committed) = (reserved.collect(), [block].into());
        let (mounts, creators, named, deleted) = Default::default();
        Self { cluster, made, mounts, creators, named, reserved, committed, deleted, clones: 0 }
    }

    /// A change of a file's data or xattrs. Returns `None` if the numbers select another change.
    fn change_of_file(
        &mut self,
        [kind, first, second, at, len, _]: [usize; 6],
    ) -> Option<(Ino, Kind)> {
        let [file, other] = [first, second].map(|n| self.made.files[n % self.made.files.len()]);
        let (at, len) = (at as u64 % 2 * CHUNK_SIZE + at as u64 % 3 * 40, len as u32 % 120 + 1);
        let stored = slices(self.cluster.at(file), file, 0, 1, 99).unwrap_or_default();
        let unused = &mut self.reserved[usize::from(file.partition())];
        let kind = match kind / 16 {
            0..=2 => writing(file, in_block(at, len, unused.pop()?)),
            3 => writing(file, Slice::inline(at, vec![first as u8; len as usize].into())),
            4 => Kind::CopyRange(CopyRange {
                ino: other.0,
                at: 0,
                new_ino: file.0,
                new_at: at,
                len: 200,
            }),
            5 if stored.iter().any(Slice::is_inline) => {
                let slices = stored.into_iter().filter(Slice::is_inline).collect();
                Kind::Pack(PackFiles {
                    block: unused.pop()?,
                    files: vec![FileSlices { ino: file.0, slices }],
                })
            }
            5 => {
                let (start, end) = (stored.first()?.at, stored.last()?.end());
                let after = Some(in_block(start, (end - start) as u32, unused.pop()?));
                Kind::Compact(CompactFile {
                    ino: file.0,
                    before: stored,
                    after,
                    updates_inode: true,
                })
            }
            6 => {
                let (name, value) = ("user.a".into(), vec![len as u8].into());
                Kind::SetXattr(SetXattr { ino: file.0, name, value, ..SetXattr::default() })
            }
            _ => return None,
        };
        Some((file, kind))
    }

    fn step_mount(&mut self, mount: usize, is_dead: bool, numbers: [usize; 6]) {
        if is_dead || self.mounts[mount].as_ref().is_none_or(|(task, _)| task.is_over()) {
            let (at, kind) =
                match self.change_of_file(numbers).unwrap_or_else(|| self.made.change(numbers)) {
                    // Limits would keep files from changing.
                    (at, Kind::SetQuota(_)) => (at, with_quota(at)),
                    other => other,
                };
            self.mounts[mount] = Some((Task::new(1, at, kind.clone()), kind));
        }
        let (task, kind) = self.mounts[mount].as_mut().expect("it was just set");
        let Some(reply) = task.step(&mut self.cluster).filter(|reply| reply.errno == 0) else {
            return;
        };
        match kind {
            Kind::Make(request) if request.mode == libc::S_IFREG => {
                self.made.files.push(Ino(reply.changed[0].ino));
            }
            Kind::Make(_) => self.made.directories.push(Ino(reply.changed[0].ino)),
            Kind::Write(request) if !request.slices[0].is_inline() => {
                self.committed.insert(request.slices[0].block);
            }
            Kind::Pack(request) => self.committed.extend([request.block]),
            Kind::Compact(request) => {
                self.committed.extend(request.after.as_ref().map(|it| it.block))
            }
            _ => {}
        }
    }

    fn begin_snapshot(&mut self, choice: usize) -> Creator {
        let has_quota =
            |ino: &Ino| attributes(self.cluster.at(*ino), *ino).is_ok_and(|it| it.has_quota);
        let directories = Vec::from_iter(self.made.directories.iter().copied().filter(has_quota));
        let directory = directories[choice % directories.len()];
        let id = self.cluster.change(ROOT, Kind::BeginSnapshot(true)).numbers[0];
        let kinds = [preparing(id, directory), Kind::FreezeSnapshot(id), Kind::CutSnapshot(id)];
        let steps =
            kinds.into_iter().flat_map(|kind| all_partitions().map(move |at| (at, kind.clone())));
        let steps = steps.chain([(ROOT, naming(id, &id.to_string()))]).collect();
        Creator { id, directory, steps, intents: Vec::new(), expected: None }
    }

    fn step_creator(&mut self, number: usize, choice: usize) {
        let mut creator =
            self.creators[number].take().unwrap_or_else(|| self.begin_snapshot(choice));
        let (at, kind) = creator.steps.pop_front().expect("it ends with its last step");
        if matches!(kind, Kind::CutSnapshot(_)) && creator.expected.is_none() {
            for (intent, found_in) in creator.intents.drain(..) {
                Task::resolving(intent, found_in).finish(&mut self.cluster);
            }
            creator.expected = Some(self.cluster.tree(None, creator.directory));
        }
        let Ok(reply) = self.cluster.change_as(1, at, kind) else { return };
        creator.intents.extend(reply.numbers.iter().map(|intent| (*intent, at.partition())));
        if creator.steps.is_empty() {
            let expected = creator.expected.expect("it is cut").expect("the tree was consistent");
            self.named.push((creator.id, creator.directory, expected));
        } else {
            self.creators[number] = Some(creator);
        }
    }

    /// One step of each kind of a partition's garbage collection. Any of them may hit a conflict.
    fn collect(&mut self, at: Ino) {
        let memory = self.cluster.at(at);
        let files = orphans(memory, at.partition(), 0, 0).map(|file| file.expect("read")).collect();
        let (blocks, due) = (self.cluster.garbage(at), due_snapshots(memory, memory.now_ns));
        let borrowed =
            Vec::from_iter(borrowed(memory, &blocks).expect("read").into_iter().map(|it| it.0));
        let own = Vec::from_iter(blocks.iter().copied().filter(|block| !borrowed.contains(block)));
        let forget = Kind::ForgetBlocks(ForgetBlocks { blocks, may_reuse: false });
        if Task::new(1, at, forget).finish(&mut self.cluster).is_some_and(|reply| reply.errno == 0)
        {
            own.into_iter().for_each(|block| assert!(self.deleted.insert(block), "{block} again"));
        }
        Task::new(1, at, Kind::DeleteClosed(ClosedFiles { files })).finish(&mut self.cluster);
        if let Some(id) = due.expect("read").first() {
            self.cluster.broadcast(&Kind::DropSnapshot(*id));
            Task::new(1, at, Kind::PurgeSnapshot(*id)).finish(&mut self.cluster);
        }
    }

    /// Ends all intents and freezes, as time does.
    fn settle(&mut self) {
        self.mounts = Default::default();
        self.cluster.resolve_all();
        self.cluster.pass(SNAPSHOT_FREEZE_MAX.as_nanos() as i64);
    }

    fn clone_snapshot(&mut self, choice: usize) {
        self.settle();
        self.clones += 1;
        let (id, directory, expected) = &self.named[choice % self.named.len()];
        let top = FileName { ino: directory.0, name: format!("clone {}", self.clones).into() };
        let copy = self.cluster.clone_tree(*id, ROOT, top, true);
        let tree = self.cluster.tree(None, copy).expect("read");
        // A clone lacks the links in removed trees.
        let mut cloned = expected.clone();
        for file in cloned.values_mut().filter(|file| file.attributes.mode == libc::S_IFREG) {
            let names = expected.values().filter(|it| it.attributes.ino == file.attributes.ino);
            file.attributes.links = names.count() as u32;
        }
        assert_eq!(as_cloned(&tree), as_cloned(&cloned));
        for File { attributes, .. } in tree.values() {
            let is_file = attributes.mode == libc::S_IFREG;
            let all = if is_file { &mut self.made.files } else { &mut self.made.directories };
            all.push(Ino(attributes.ino));
        }
    }

    fn on_event(&mut self, (actor, luck, numbers): (usize, usize, [usize; 6])) {
        self.cluster.pass(MILLISECOND_NS);
        match (actor, luck) {
            (0..=2, _) => {
                for turn in 0..=luck % 3 {
                    self.step_mount(actor, luck == 0 && turn == 0, numbers);
                }
            }
            (3 | 4, 0) => self.creators[actor - 3] = None,
            (3 | 4, _) => (0..=luck % 4).for_each(|_| self.step_creator(actor - 3, numbers[0])),
            (_, 0..=1) => self.cluster.pass(SNAPSHOT_FREEZE_MAX.as_nanos() as i64),
            (_, 2) => self.cluster.pass(UNNAMED_TIMEOUT_NS),
            (_, 3..=7) if !self.named.is_empty() => {
                let (id, ..) = self.named.remove(numbers[0] % self.named.len());
                self.cluster.change(ROOT, Kind::DeleteSnapshot(id.to_string()));
            }
            (_, 8) if !self.named.is_empty() && self.clones < CLONES_MAX => {
                self.clone_snapshot(numbers[0]);
            }
            (_, 9..=14) => {
                if let Some((intent, found_in)) = self.cluster.unfinished().pop() {
                    Task::resolving(intent, found_in).finish(&mut self.cluster);
                }
            }
            _ => self.collect(Ino::new(numbers[0] as u16 % PARTITIONS, 0)),
        }
    }

    fn check_blocks(&self, tree: &Tree) {
        for (path, file) in tree {
            let garbage = self.cluster.garbage(Ino(file.attributes.ino));
            for Slice { block, .. } in file.slices.iter().filter(|slice| !slice.is_inline()) {
                let is_freed = garbage.contains(block) || self.deleted.contains(block);
                assert!(!is_freed, "block {block} of {path} is freed");
            }
        }
    }

    fn check_snapshots(&self) {
        for (id, directory, expected) in &self.named {
            let tree = self.cluster.tree(Some(*id), *directory).expect("read");
            assert_eq!(&tree, expected, "snapshot {id} has changed");
            self.check_blocks(&tree);
            // A partial mutation would leave a wrong count.
            let links = self.count_links(*id, &tree);
            for (path, File { attributes, .. }) in &tree {
                let is_child =
                    |other: &&String| other.rsplit_once('/').is_some_and(|it| it.0 == path);
                match attributes.mode & libc::S_IFMT {
                    libc::S_IFDIR => {
                        assert_eq!(tree.keys().filter(is_child).count() as u64, attributes.size)
                    }
                    _ => assert_eq!(links[&attributes.ino], attributes.links, "{path}"),
                }
            }
        }
    }

    /// The number of names of each inode. Those in a removed tree count until it is collected.
    fn count_links(&self, snapshot: u64, tree: &Tree) -> BTreeMap<u64, u32> {
        let in_tree = tree.values().map(|file| Ino(file.attributes.ino));
        let mut links = BTreeMap::new();
        for ino in BTreeSet::from_iter(in_tree.chain(self.made.directories.iter().copied())) {
            let entries = self.cluster.read(Some(snapshot), ino, |it| list(it, ino, 0, usize::MAX));
            for entry in entries.unwrap_or_default() {
                *links.entry(entry.ino).or_default() += 1;
            }
        }
        links
    }

    /// Each snapshot of the root can be restored, and differs from the current state only where it
    /// has tracked changes.
    fn check_copies(&self) {
        let all = Vec::from_iter(self.named.iter().filter(|(_, top, _)| *top == ROOT));
        for (id, _, expected) in &all {
            Cluster::import(&self.cluster.export(*id)).check_restored(expected);
        }
        let tracked =
            all.iter().filter_map(|(id, ..)| Some((*id, self.cluster.changed(*id).ok()?)));
        for (id, changed) in tracked {
            let mut cluster = self.cluster.clone();
            let now = cluster.snapshot(ROOT, "now");
            assert_eq!(cluster.export_except(id, &changed), cluster.export_except(now, &changed));
        }
    }

    fn collect_all(&mut self) {
        while self
            .cluster
            .count(|key| matches!(key, Key::Orphan(..) | Key::Garbage(..) | Key::SnapshotDue(..)))
            > 0
        {
            all_partitions().for_each(|at| self.collect(at));
        }
    }

    fn remove_all_files(&mut self) {
        for entry in list(self.cluster.at(ROOT), ROOT, 0, usize::MAX).expect("read") {
            let remove = if entry.mode == libc::S_IFDIR { Kind::RemoveTree } else { Kind::Unlink };
            let name = curve_api::proto::RemoveFile { parent: ROOT.0, name: entry.name };
            self.cluster.change(ROOT, remove(name));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, ..ProptestConfig::default() })]

    #[test]
    fn snapshots_never_change_keep_their_blocks_and_leak_nothing(
        events in prop::collection::vec((0..6usize, 0..40usize, prop::array::uniform6(0..240usize)), 50..600),
    ) {
        let mut world = World::new();
        for some in events.chunks(25) {
            some.iter().for_each(|event| world.on_event(*event));
            world.check_snapshots();
        }
        world.settle();
        world.cluster.pass(UNNAMED_TIMEOUT_NS);
        world.check_copies();
        world.collect_all();
        world.cluster.paths();
        world.check_blocks(&world.cluster.tree(None, ROOT).expect("read"));
        world.remove_all_files();
        while !world.named.is_empty() {
            world.collect_all();
            world.check_snapshots();
            let (id, ..) = world.named.remove(events.len() % world.named.len());
            world.cluster.change(ROOT, Kind::DeleteSnapshot(id.to_string()));
        }
        world.collect_all();
        let cluster = &world.cluster;
        prop_assert_eq!((cluster.snapshot_records(), cluster.snapshot_bytes()), (0, 0));
        prop_assert_eq!(cluster.count(|key| matches!(key, Key::Shared(..) | Key::Part(..) | Key::Inline(..))), 0);
        prop_assert_eq!((cluster.used(ROOT), &world.deleted), ((0, 0), &world.committed));
    }
}
