//! Several partitions behave like one, under any message interleaving and any mount crash.

mod cluster;
mod recovery;
mod snapshots;

use curve_api::proto::{
    CopyRange, EndSession, FileRecord, ForgetBlocks, IntentRecords, LinkFile, LockFile, RemoveFile,
    RenameFile, ReserveBlocks, SetAttributes, SetQuota, Slice, WriteFile, mutation::Kind,
};
use curve_metaserver::{
    Abort, Errno, Key, LOCK_TIMEOUT_NS, RecordView, attributes, borrowed, garbage, look_up,
    reserved, slices,
};
use curve_types::Ino;
use proptest::prelude::*;

use self::cluster::{Cluster, PARTITIONS, Task, placing};
use crate::tree::memory::{Memory, making, refusal};

const ROOT: Ino = Ino::ROOT;
const NAMES: [&str; 3] = ["a", "b", "c"];

fn renaming(from: Ino, name: &'static str, to: Ino, new_name: &'static str) -> RenameFile {
    let (name, new_name) = (name.into(), new_name.into());
    RenameFile { parent: from.0, name, new_parent: to.0, new_name, ..RenameFile::default() }
}

fn removing(parent: Ino, name: &'static str) -> RemoveFile {
    RemoveFile { parent: parent.0, name: name.into() }
}

fn resizing(ino: Ino, size: u64) -> Kind {
    Kind::SetAttributes(SetAttributes { ino: ino.0, size: Some(size), ..SetAttributes::default() })
}

/// `/a`, `/b` and `/c`, each in the next partition and with a file `a`.
fn spread() -> (Cluster, [Ino; 3], [Ino; 3]) {
    let mut cluster = Cluster::new();
    let directories = [0, 1, 2].map(|n| cluster.make(ROOT, placing(ROOT, NAMES[n], n as u16)));
    let files = directories.map(|at| cluster.make(at, making(at, "a", libc::S_IFREG)));
    assert_eq!(files.map(Ino::partition), [0, 1, 2]);
    (cluster, directories, files)
}

/// All inodes ever created, in creation order.
#[derive(Clone)]
struct Made {
    directories: Vec<Ino>,
    files: Vec<Ino>,
}

impl Made {
    /// Maps random numbers to a mutation and an inode of its coordinating partition.
    fn change(&self, [kind, first, second, name, new_name, amount]: [usize; 6]) -> (Ino, Kind) {
        let [at, to] = [first, second].map(|n| self.directories[n % self.directories.len()]);
        let [name, new_name] = [name, new_name].map(|n| NAMES[n % NAMES.len()]);
        let (file, amount) = (self.files[second % self.files.len()], amount as u64);
        let kind = match kind % 16 {
            0..=2 => placing(at, name, amount as u16 % PARTITIONS),
            3 => making(at, name, libc::S_IFREG),
            4 => Kind::Unlink(removing(at, name)),
            5 => Kind::Rmdir(removing(at, name)),
            6 if at != ROOT => Kind::RemoveTree(removing(at, name)),
            7 => Kind::Link(LinkFile { ino: file.0, new_parent: at.0, new_name: name.into() }),
            8 => Kind::SetQuota(SetQuota { ino: at.0, bytes_max: amount, inodes_max: amount % 20 }),
            9 | 10 => return (file, resizing(file, amount / 2)),
            kind => Kind::Rename(RenameFile {
                exchange: kind == 11,
                ..renaming(at, name, to, new_name)
            }),
        };
        (at, kind)
    }

    fn all(&self) -> impl Iterator<Item = Ino> {
        self.directories.iter().chain(&self.files).copied()
    }
}

/// A cluster, and a single-partition model that applies each mutation at its commit point.
struct Compared {
    cluster: Cluster,
    made: Made,
    model: Memory,
    made_in_model: Made,
}

impl Compared {
    fn new() -> Self {
        let (cluster, directories, files) = spread();
        let made = Made { directories: [&directories[..], &[ROOT]].concat(), files: files.into() };
        let mut model = Memory::new();
        let directories = NAMES.map(|name| model.make(ROOT, name, libc::S_IFDIR).expect("make"));
        let files = directories.map(|at| model.make(at, "a", libc::S_IFREG).expect("make")).into();
        let made_in_model = Made { directories: [&directories[..], &[ROOT]].concat(), files };
        Self { cluster, made, model, made_in_model }
    }

    fn step(&mut self, task: &mut Task, in_model: &Option<Kind>) {
        let (Some(reply), Some(mut kind)) = (task.step(&mut self.cluster), in_model.clone()) else {
            return;
        };
        if let Kind::Make(request) = &mut kind {
            request.partition = None;
        }
        let expected = self.model.execute(kind.clone().into());
        assert_eq!(reply.errno, expected.errno, "{kind:?}");
        if let (Kind::Make(request), 0) = (kind, reply.errno) {
            for (made, reply) in [(&mut self.made, reply), (&mut self.made_in_model, expected)] {
                let is_file = request.mode == libc::S_IFREG;
                let all = if is_file { &mut made.files } else { &mut made.directories };
                all.push(Ino(reply.changed[0].ino));
            }
        }
    }

    /// Every read matches the model or is blocked: no partial mutation is visible.
    fn look(&self) {
        for (ino, in_model) in self.made.all().zip(self.made_in_model.all()) {
            let view = RecordView::new(self.cluster.at(ino), Vec::new()).expect("read");
            let found = match attributes(&view, ino) {
                Err(Abort::Locked(_)) => continue,
                found => found.expect("nothing is deleted"),
            };
            let expected = attributes(&self.model, in_model).expect("nothing is deleted");
            assert_eq!((found.links, found.size), (expected.links, expected.size));
            let place = |made: &Made, ino| made.all().position(|other| other == ino);
            for name in NAMES {
                let found = refusal(look_up(&view, ino, name.as_bytes()));
                let expected = self.model.look_up(in_model, name);
                let expected = expected.map(|ino| place(&self.made_in_model, ino));
                assert_eq!(found.map(|ino| place(&self.made, ino)), expected);
            }
        }
    }
}

proptest! {
    #[test]
    fn concurrent_crashing_mounts_match_a_single_partition(
        events in prop::collection::vec((0..3usize, 0..40usize, prop::array::uniform6(0..240usize)), 1..400),
    ) {
        let mut both = Compared::new();
        let mut mounts: [Option<(Task, Option<Kind>)>; 3] = [None, None, None];
        for (session, luck, numbers) in events {
            let (mount, unfinished) = (&mut mounts[session], both.cluster.unfinished());
            match mount {
                Some((task, in_model)) if !task.is_over() && luck > 0 => both.step(task, in_model),
                // Resolve intents of live mounts too.
                _ if luck < 6 && !unfinished.is_empty() => {
                    let (intent, found_in) = unfinished[numbers[0] % unfinished.len()];
                    *mount = Some((Task::resolving(intent, found_in), None));
                }
                _ => {
                    let (at, kind) = both.made.change(numbers);
                    let in_model = Some(both.made_in_model.change(numbers).1);
                    *mount = Some((Task::new(session as u64 + 1, at, kind), in_model));
                }
            }
            both.look();
        }
        both.cluster.resolve_all();
        both.look();
        let (mut cluster, model) = (both.cluster, Cluster(vec![both.model]));
        prop_assert_eq!(cluster.paths(), model.paths());
        for (ino, in_model) in both.made.all().zip(both.made_in_model.all()) {
            prop_assert_eq!(cluster.used(ino), model.used(in_model));
        }
        for (name, kind) in NAMES.iter().flat_map(|name| [Kind::RemoveTree, Kind::Unlink].map(|kind| (name, kind))) {
            let _ = cluster.change_as(1, ROOT, kind(removing(ROOT, name)));
        }
        cluster.delete_orphans();
        prop_assert_eq!(cluster.count(|key| matches!(key, Key::Inode(_) | Key::Entries(..))), 1);
        prop_assert_eq!(cluster.used(ROOT), (0, 0));
    }
}

#[test]
fn a_mutation_is_atomic_wherever_its_mount_and_its_resolver_crash() {
    let (mut start, [a, b, c], files) = spread();
    start.change(c, Kind::Rename(renaming(c, "a", a, "far")));
    for (at, kind) in [
        (ROOT, placing(ROOT, "new", 1)),
        (ROOT, Kind::Rmdir(removing(ROOT, "c"))),
        (a, Kind::Unlink(removing(a, "far"))),
        (c, Kind::Link(LinkFile { ino: files[1].0, new_parent: c.0, new_name: "link".into() })),
        (a, Kind::Rename(renaming(a, "far", b, "a"))),
        (ROOT, Kind::Rename(renaming(ROOT, "b", c, "b"))),
        (ROOT, Kind::Rename(RenameFile { exchange: true, ..renaming(ROOT, "c", b, "a") })),
    ] {
        let (mut whole, mut task, mut steps) = (start.clone(), Task::new(1, at, kind.clone()), 0);
        while !task.is_over() {
            task.step(&mut whole);
            steps += 1;
        }
        assert!(steps >= 5 && whole.paths() != start.paths(), "{kind:?}");
        for (first, second) in
            (0..steps).flat_map(|first| (0..steps).map(move |second| (first, second)))
        {
            let (mut cluster, mut task) = (start.clone(), Task::new(1, at, kind.clone()));
            let is_decided = (0..first).filter_map(|_| task.step(&mut cluster)).count() > 0;
            if let Some((intent, found_in)) = cluster.unfinished().pop() {
                let mut resolving = Task::resolving(intent, found_in);
                (0..second).for_each(|_| drop(resolving.step(&mut cluster)));
            }
            cluster.resolve_all();
            let expected = if is_decided { &whole } else { &start };
            assert_eq!(
                (cluster.paths(), cluster.used(ROOT)),
                (expected.paths(), expected.used(ROOT))
            );
            if first > 0 {
                // The mount had only stalled, and now continues.
                assert_eq!(task.finish(&mut cluster), None);
                assert_eq!((cluster.paths(), cluster.unfinished()), (expected.paths(), Vec::new()));
            }
        }
    }
}

#[test]
fn two_directories_never_move_into_each_other() {
    let (mut start, [_, b, c], _) = spread();
    let [one, other] = [b, c].map(|at| start.make(at, making(at, "moves", libc::S_IFDIR)));
    // So that the two renames change no record in common.
    let below = [other, one].map(|at| start.make(at, making(at, "below", libc::S_IFDIR)));
    let mut outcomes = [0; 3];
    for order in 0..1 << 12 {
        let mut cluster = start.clone();
        let mut tasks = [(b, below[0]), (c, below[1])].map(|(from, to)| {
            Task::new(1, from, Kind::Rename(renaming(from, "moves", to, "moved")))
        });
        let turns = (0..12).map(|bit| order >> bit & 1).chain([0, 1].repeat(12));
        let replies = turns.filter_map(|turn: usize| tasks[turn].step(&mut cluster));
        outcomes[replies.filter(|reply| reply.errno == 0).count()] += 1;
        assert_eq!(cluster.paths().len(), start.paths().len(), "all can be reached");
    }
    assert!(outcomes[1] > 0 && outcomes[2] == 0, "{outcomes:?}");
}

#[test]
fn a_tree_that_one_mount_makes_stays_together() {
    let (mut cluster, [_, b, _], _) = spread();
    assert_eq!(cluster.make(b, placing(b, "own", 2)).partition(), 1);
    let made = cluster.change_as(2, b, placing(b, "of another", 2)).expect("make");
    assert_eq!(Ino(made.changed[0].ino).partition(), 2);
    assert_eq!(cluster.change_as(1, b, placing(b, "nowhere", 64)), Err(Errno::EINVAL));
}

#[test]
fn a_block_is_deleted_once_by_its_own_partition_when_no_copy_needs_it() {
    let (mut cluster, _, files) = spread();
    let firsts = files
        .map(|at| cluster.change(at, Kind::ReserveBlocks(ReserveBlocks::default())).first_block);
    let may_come =
        [1, 2].map(|at| reserved(&cluster.0[at], at as u16, 0, usize::MAX).expect("read"));
    assert!(firsts[0] + 64 <= may_come[0][0] && may_come[0].last() < may_come[1].first());
    let slice = Slice { at: 0, len: 100, block: firsts[1], offset: 0, ..Slice::default() };
    let write = WriteFile { ino: files[1].0, slices: vec![slice.clone()], ..WriteFile::default() };
    cluster.change(files[1], Kind::Write(write));
    let copy = |cluster: &mut Cluster, from: usize, to: usize| {
        let (ino, new_ino) = (files[from].0, files[to].0);
        cluster.change(
            files[to],
            Kind::CopyRange(CopyRange { ino, new_ino, len: 100, at: 0, new_at: 0 }),
        );
        assert_eq!(
            slices(&cluster.0[to], files[to], 0, 100, 9).expect("read"),
            std::slice::from_ref(&slice)
        );
    };
    let empty =
        |cluster: &mut Cluster, at: usize| drop(cluster.change(files[at], resizing(files[at], 0)));
    let collect = |cluster: &mut Cluster| {
        let mut deleted = Vec::new();
        for at in [0, 1, 2].repeat(3) {
            let blocks = garbage(&cluster.0[at], at as u16, 0, i64::MAX, 9).expect("read");
            if borrowed(&cluster.0[at], &blocks).expect("read").is_empty() {
                deleted.extend(blocks.iter().map(|block| (at, *block)));
            }
            cluster
                .change(files[at], Kind::ForgetBlocks(ForgetBlocks { may_reuse: false, blocks }));
        }
        deleted
    };
    // Copy in a circle. Each partition drops the block before it gets it again, with or without
    // having returned it.
    for (round, from) in [1, 2, 0].repeat(3).into_iter().enumerate() {
        copy(&mut cluster, from, (from + 1) % 3);
        empty(&mut cluster, from);
        assert!(round < 5 || collect(&mut cluster).is_empty());
    }
    copy(&mut cluster, 1, 0);
    [1, 0].into_iter().for_each(|at| empty(&mut cluster, at));
    assert_eq!(collect(&mut cluster), [(1, slice.block)]);
    assert_eq!(cluster.count(|key| matches!(key, Key::Shared(..) | Key::Garbage(..))), 0);
}

#[test]
fn a_session_that_lost_a_lock_is_barred_in_every_partition() {
    let (mut cluster, _, files) = spread();
    let lock = Kind::Lock(LockFile { ino: files[1].0, exclusive: true, ..LockFile::default() });
    cluster.change(files[1], lock.clone());
    cluster.pass(LOCK_TIMEOUT_NS);
    cluster.change_as(2, files[1], lock).expect("its owner is unresponsive");
    for file in files {
        assert_eq!(cluster.change_as(1, file, resizing(file, 1)), Err(Errno::ESTALE));
    }
}

#[test]
fn the_lock_of_a_session_that_has_ended_is_taken_in_one_partition() {
    let (mut cluster, _, files) = spread();
    let lock = Kind::Lock(LockFile { ino: files[1].0, exclusive: true, ..LockFile::default() });
    cluster.change(files[1], lock.clone());
    cluster.change(files[1], Kind::EndSession(EndSession {}));
    cluster.change_as(2, files[1], lock).expect("its owner is gone");
    assert_eq!(cluster.count(|key| matches!(key, Key::Locker(..))), 1);
}

#[test]
fn records_that_cannot_be_read_are_refused() {
    let (mut memory, key) = (Memory::new(), Key::Inode(ROOT).encode());
    let carried = |key: &[u8], value: &'static [u8]| {
        let record =
            FileRecord { ino: ROOT.0, key: key.to_vec().into(), value: Some(value.into()) };
        IntentRecords { intent: Ino::new(1, 5).0, records: vec![record] }
    };
    assert_eq!(memory.change(Kind::LockRecords(carried(b"short", b""))), Err(Errno::EINVAL));
    memory.change(Kind::LockRecords(carried(&key, b""))).expect("it is free");
    assert_eq!(memory.change(Kind::ReleaseRecords(carried(&key, b"\xff"))), Err(Errno::EINVAL));
}

#[test]
fn a_rename_within_a_subtree_needs_no_remote_ancestors() {
    let (mut cluster, [_, b, _], _) = spread();
    let tree = Ino(cluster.change_as(2, b, placing(b, "tree", 2)).expect("make").changed[0].ino);
    let [_, to] = ["a", "b"].map(|name| cluster.make(tree, making(tree, name, libc::S_IFDIR)));
    cluster.0[2].change(Kind::Rename(renaming(tree, "a", to, "a"))).expect("one command does it");
}
