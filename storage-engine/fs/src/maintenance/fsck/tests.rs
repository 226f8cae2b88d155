//! Whole checks of a simulated file system, with so little memory that the facts are spilled.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use curve_api::file::ENTRIES_MAX;
use curve_api::file::query::{self, OrphanPage, Page, Query, ReadOnly, Reply};
use curve_api::proto::{DirectoryEntry, FileAttributes, FileName, OrphanFile, RepairInode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::inode::is_directory;

const FILE: u32 = libc::S_IFREG;
const DIRECTORY: u32 = libc::S_IFDIR;
const PARTITIONS: u16 = 3;

#[derive(Default)]
struct Tree {
    inodes: BTreeMap<u64, FileAttributes>,
    /// By directory and cookie.
    entries: BTreeMap<(u64, u64), DirectoryEntry>,
    parents: BTreeMap<u64, u64>,
    orphans: BTreeSet<u64>,
    last_cookie: u64,
}

impl Tree {
    /// The root has `directory` (2) and `one` (3), which is also `directory/other`. 4 is an orphan.
    fn small() -> Self {
        let mut tree = Self::default();
        for (ino, mode, links) in [(1, DIRECTORY, 2), (2, DIRECTORY, 1), (3, FILE, 0), (4, FILE, 0)]
        {
            tree.add_inode(ino, mode, links);
        }
        tree.link(1, "directory", 2);
        tree.link(1, "one", 3);
        tree.link(2, "other", 3);
        tree.parents.insert(1, 1);
        tree.orphans.insert(4);
        tree.inodes.values_mut().for_each(|inode| inode.changed_ns = inode.ino as i64);
        tree
    }

    fn add_inode(&mut self, ino: u64, kind: u32, links: u32) {
        let mode = kind | 0o755;
        self.inodes.insert(ino, FileAttributes { ino, mode, links, ..FileAttributes::default() });
    }

    fn count_link(&mut self, directory: u64, ino: u64, change: i32) {
        let inode = self.inodes.get_mut(&ino).unwrap();
        inode.links = inode.links.strict_add_signed(change);
        inode.changed_ns += 1;
        let subdirectories = if is_directory(inode.mode) { change } else { 0 };
        let directory = self.inodes.get_mut(&directory).unwrap();
        directory.size = directory.size.strict_add_signed(change.into());
        directory.links = directory.links.strict_add_signed(subdirectories);
        directory.changed_ns += 1;
    }

    fn link(&mut self, directory: u64, name: &str, ino: u64) {
        self.last_cookie += 1;
        let (name, cookie) = (Bytes::from(name.to_owned()), self.last_cookie);
        let mode = self.inodes[&ino].mode & libc::S_IFMT;
        let entry = DirectoryEntry { name, ino, mode, cookie, ..DirectoryEntry::default() };
        self.entries.insert((directory, cookie), entry);
        self.parents.extend(is_directory(mode).then_some((ino, directory)));
        self.count_link(directory, ino, 1);
    }

    fn unlink(&mut self, key: (u64, u64)) -> u64 {
        let ino = self.entries.remove(&key).unwrap().ino;
        self.count_link(key.0, ino, -1);
        ino
    }

    fn create(&mut self, directory: u64, partition: u16, kind: u32) -> u64 {
        let ino = Ino::new(partition, 10 + self.last_cookie).0;
        self.add_inode(ino, kind, u32::from(is_directory(kind)));
        self.link(directory, &ino.to_string(), ino);
        ino
    }

    fn entry(&mut self, directory: u64, cookie: u64) -> &mut DirectoryEntry {
        self.entries.get_mut(&(directory, cookie)).unwrap()
    }

    /// A consistent create, rename, link or deletion that leaves the inodes of `small` their names.
    fn mutate(&mut self, random: &mut StdRng, makes_directories: bool) {
        let directory =
            *self.parents.keys().nth(random.random_range(0..self.parents.len())).unwrap();
        let (key, entry) =
            self.entries.iter().nth(random.random_range(0..self.entries.len())).unwrap();
        let (key, ino, is_file) = (*key, entry.ino, entry.mode == FILE && entry.ino > 4);
        let partition = random.random_range(0..PARTITIONS);
        match random.random_range(0..8) {
            0 if makes_directories => drop(self.create(directory, partition, DIRECTORY)),
            1 if is_file => self.link(directory, "link", ino),
            2 | 3 if is_file => {
                self.unlink(key);
                self.link(directory, "renamed", ino);
            }
            4 | 5 if is_file => {
                self.unlink(key);
                self.inodes.retain(|_, inode| inode.links > 0 || inode.ino != ino);
            }
            _ => drop(self.create(directory, partition, FILE)),
        }
    }

    fn reply(&self, partition: u16, query: ReadOnly) -> Result<Reply, FsError> {
        let end = Ino::new(partition, Ino::NUMBER_MAX).0;
        Ok(match query {
            ReadOnly::Inodes(from) => {
                let inodes = self.inodes.range(from.0.max(Ino::new(partition, 0).0)..=end);
                Reply::Inodes(inodes.map(|(_, inode)| *inode).take(16).collect())
            }
            ReadOnly::Orphans(from) => {
                let orphans = self.orphans.range(Ino::new(partition, from).0..=end).take(1);
                let orphan = |ino: &u64| OrphanFile { ino: *ino, ..OrphanFile::default() };
                Reply::Orphans(OrphanPage {
                    orphans: orphans.map(orphan).collect(),
                    report_age: None,
                })
            }
            ReadOnly::List(args) => {
                let parent = *self.parents.get(&args.ino).ok_or(FsError::Refused(libc::ESTALE))?;
                let entries = self.entries.range((args.ino, args.cookie + 1)..(args.ino + 1, 0));
                let entries = entries.map(|(_, entry)| entry.clone());
                let entries = entries.take(args.count_max as usize).collect();
                Reply::List(Page { parent: Ino(parent), directory: None, entries })
            }
            other => panic!("{other:?}"),
        })
    }
}

fn read_only(query: impl Query) -> ReadOnly {
    let query::Kind::ReadOnly(query) = query.into() else { panic!("fsck only reads") };
    query
}

/// Other clients, which get their turn before each query.
type Load = Box<dyn FnMut(&mut Tree, u16, &ReadOnly)>;

struct Simulated {
    tree: RefCell<Tree>,
    load: RefCell<Load>,
    has_scanned_twice: Cell<bool>,
}

impl Source for Simulated {
    async fn partition_count(&self) -> Result<u16, FsError> {
        Ok(PARTITIONS)
    }

    async fn read<Q: Query>(&self, ino: Ino, query: Q) -> Result<Q::Reply, FsError> {
        let kind = read_only(query);
        assert!(ino.partition() < PARTITIONS);
        tokio::task::yield_now().await;
        let tree = &mut self.tree.borrow_mut();
        self.load.borrow_mut()(tree, ino.partition(), &kind);
        Ok(Q::reply(tree.reply(ino.partition(), kind)?).unwrap())
    }

    async fn resolve_intents(&self, _partition: u16) -> Result<(), FsError> {
        self.has_scanned_twice.set(true);
        Ok(())
    }
}

impl Simulated {
    fn new(tree: Tree, load: impl FnMut(&mut Tree, u16, &ReadOnly) + 'static) -> Self {
        let load: Load = Box::new(load);
        Self { tree: tree.into(), load: load.into(), has_scanned_twice: false.into() }
    }

    async fn check(&self) -> (Vec<Fault>, usize) {
        check_within(self, &Limits { rows_max: 5, directory: std::env::temp_dir() }).await.unwrap()
    }
}

async fn faults_after(change: fn(&mut Tree)) -> Vec<Fault> {
    let mut tree = Tree::small();
    change(&mut tree);
    Simulated::new(tree, |_, _, _| {}).check().await.0
}

fn text(faults: &[Fault]) -> String {
    faults.iter().map(|fault| format!("{fault}\n")).collect()
}

#[tokio::test(start_paused = true)]
async fn inconsistencies_are_detected() {
    let after = async |change| text(&faults_after(change).await);
    assert_eq!(after(|_| {}).await, "");
    assert_eq!(
        after(|tree| tree.inodes.retain(|ino, _| *ino != 3)).await,
        "\"one\" in directory 1 refers to missing inode 3\n\
         \"other\" in directory 2 refers to missing inode 3\n"
    );
    assert_eq!(
        after(|tree| drop(tree.entries.pop_last())).await,
        "directory 2 has 0 entries, but its entry count is 1\n\
         inode 3 has link count 2, expected 1\n"
    );
    assert_eq!(
        after(|tree| tree.orphans.clear()).await,
        "inode 4 has 0 directory entries, but is not on the orphan list\n\
         inode 4 has link count 0, expected 1\n"
    );
    assert_eq!(
        after(|tree| tree.entry(1, 2).mode = libc::S_IFIFO).await,
        "\"one\" in directory 1 has a different file type than inode 3\n"
    );
    assert_eq!(
        after(|tree| tree.parents.extend([(2, 7)])).await,
        "directory 2 is in directory 1, but records a different parent\n"
    );
    let linked_twice = after(|tree| {
        let second = tree.create(1, 0, DIRECTORY);
        tree.link(second, "again", 2);
        tree.parents.insert(2, 1);
        tree.inodes.get_mut(&2).unwrap().links = 2;
    });
    assert_eq!(linked_twice.await, "\"again\" in directory 13 is an extra link to directory 2\n");
    let no_such_partition = after(|tree| tree.entry(1, 2).ino = u64::MAX).await;
    assert!(no_such_partition.contains("\"one\" in directory 1 refers to missing inode"));
}

#[tokio::test(start_paused = true)]
async fn each_fault_is_repaired_from_the_scan() {
    let repairs = async |change| {
        let faults = faults_after(change).await.into_iter();
        faults.map(|fault| fault.repair).collect::<Vec<_>>()
    };
    let entry =
        |ino, name: &'static str| mutation::Kind::RepairEntry(FileName { ino, name: name.into() });
    let inode = |ino, names, entries, directories| {
        let changed_ns = ino as i64;
        let args = RepairInode { ino, changed_ns, names, entries, directories, parent: 0 };
        mutation::Kind::RepairInode(args)
    };
    let gone = repairs(|tree| tree.inodes.retain(|ino, _| *ino != 3)).await;
    assert_eq!(gone, [entry(1, "one"), entry(2, "other")]);
    let wrong_type = repairs(|tree| tree.entry(1, 1).mode = FILE).await;
    assert_eq!(wrong_type, [entry(1, "directory")], "the directory's counts are correct");
    let miscounted_too = repairs(|tree| {
        tree.entry(1, 2).mode = DIRECTORY;
        tree.inodes.get_mut(&1).unwrap().links = 4;
    });
    assert_eq!(miscounted_too.await, [inode(1, 1, 2, 1), entry(1, "one")]);
    let lost = repairs(|tree| tree.entries.clear()).await;
    let (root, directory, file) = (inode(1, 1, 0, 0), inode(2, 0, 0, 0), inode(3, 0, 0, 0));
    assert_eq!(Vec::from_iter(&lost), [&root, &root, &directory, &directory, &file, &file]);
    let lost_before_miscounted = repairs(|tree| {
        tree.unlink((1, 1));
        tree.inodes.get_mut(&3).unwrap().links = 9;
    });
    assert_eq!(lost_before_miscounted.await[0], inode(3, 2, 0, 0));
    assert_eq!(repairs(|tree| tree.orphans.extend([3])).await, [inode(3, 2, 0, 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_sound_file_system_with_long_listings_is_scanned_once() {
    let mut tree = Tree::small();
    for (partition, count) in [(1, ENTRIES_MAX), (2, 2 * ENTRIES_MAX + 1)] {
        let directory = tree.create(1, partition, DIRECTORY);
        for _ in 0..count {
            tree.create(directory, partition, FILE);
        }
    }
    let count = tree.inodes.len();
    let simulated = Simulated::new(tree, |_, _, _| {});
    let (faults, inodes) = simulated.check().await;
    assert_eq!((text(&faults), inodes), (String::new(), count));
    assert!(!simulated.has_scanned_twice.get());
}

#[tokio::test(start_paused = true)]
async fn concurrent_mutations_neither_appear_as_faults_nor_hide_one() {
    for seed in 0..40 {
        let (mut tree, mut random) = (Tree::small(), StdRng::seed_from_u64(seed));
        (0..200).for_each(|_| tree.mutate(&mut random, true));
        let (is_damaged, makes_directories) = (seed % 2 == 0, seed < 20);
        tree.inodes.get_mut(&3).unwrap().links += u32::from(is_damaged);
        let mut mutations = 0..400;
        let simulated = Simulated::new(tree, move |tree, _, _| {
            mutations.by_ref().take(2).for_each(|_| tree.mutate(&mut random, makes_directories));
        });
        let expected = if is_damaged { "inode 3 has link count 3, expected 2\n" } else { "" };
        assert_eq!(text(&simulated.check().await.0), expected, "seed {seed}");
        if !makes_directories {
            assert_eq!(simulated.has_scanned_twice.get(), is_damaged, "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_moves_into_a_directory_that_the_scan_missed_is_not_lost() {
    let mut tree = Tree::small();
    let directory = tree.create(1, 2, DIRECTORY);
    for _ in 0..200 {
        tree.create(directory, 2, FILE);
    }
    let last = tree.create(1, 2, DIRECTORY);
    tree.create(last, 2, FILE);
    let mut key = Some((last, tree.last_cookie));
    // Partition 0 is done, and the scan has seen neither the file nor its old name.
    let simulated = Simulated::new(tree, move |tree, partition, kind| {
        if let Some(key) = key.take_if(|_| partition == 0 && matches!(kind, ReadOnly::Orphans(_))) {
            let (ino, new) = (tree.unlink(key), tree.create(1, 0, DIRECTORY));
            tree.link(new, "moved", ino);
        }
    });
    assert_eq!(text(&simulated.check().await.0), "");
    assert!(simulated.has_scanned_twice.get());
}

#[tokio::test(start_paused = true)]
async fn an_unusable_temporary_directory_is_named_but_only_if_it_is_needed() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("missing");
    let simulated = Simulated::new(Tree::small(), |_, _, _| {});
    let ample = Limits { rows_max: 100, directory };
    assert!(check_within(&simulated, &ample).await.is_ok());
    let error = check_within(&simulated, &Limits { rows_max: 2, ..ample }).await.err().unwrap();
    assert!(error.to_string().contains("missing\": set TMPDIR"), "{error}");
}

/// Files in directories of 1,000, computed on demand.
struct Generated {
    directories: u64,
}

impl Generated {
    const PER_DIRECTORY: u64 = 1000;

    /// The root is 1, the other directories follow, and then the files, round robin.
    fn inode(&self, ino: u64) -> FileAttributes {
        let (mode, links, size) = match ino {
            1 => (DIRECTORY, 2 + self.directories as u32, self.directories),
            _ if ino <= 1 + self.directories => (DIRECTORY, 2, Self::PER_DIRECTORY),
            _ => (FILE, 1, 0),
        };
        FileAttributes { ino, mode, links, size, ..FileAttributes::default() }
    }

    fn inode_count(&self) -> u64 {
        1 + self.directories * (1 + Self::PER_DIRECTORY)
    }
}

impl Source for Generated {
    async fn partition_count(&self) -> Result<u16, FsError> {
        Ok(1)
    }

    async fn read<Q: Query>(&self, _ino: Ino, query: Q) -> Result<Q::Reply, FsError> {
        let reply = match read_only(query) {
            ReadOnly::Inodes(from) => {
                let inos = (from.0.max(1)..=self.inode_count()).take(ENTRIES_MAX);
                Reply::Inodes(inos.map(|ino| self.inode(ino)).collect())
            }
            ReadOnly::List(args) => {
                let stride = if args.ino == 1 { 1 } else { self.directories };
                let entry = |cookie| {
                    let FileAttributes { ino, mode, .. } = self.inode(args.ino + cookie * stride);
                    DirectoryEntry { ino, mode, cookie, ..DirectoryEntry::default() }
                };
                let cookies = args.cookie + 1..=self.inode(args.ino).size;
                let entries = cookies.take(args.count_max as usize).map(entry).collect();
                Reply::List(Page { parent: Ino::ROOT, directory: None, entries })
            }
            _ => Reply::Orphans(OrphanPage { orphans: Vec::new(), report_age: None }),
        };
        Ok(Q::reply(reply).unwrap())
    }

    async fn resolve_intents(&self, _partition: u16) -> Result<(), FsError> {
        panic!("no fault is suspected")
    }
}

/// Must be the only test in its process. `CURVE_FILES` sets the size.
#[tokio::test]
#[ignore = "long: writes 64 bytes per file"]
async fn memory_does_not_grow_with_the_number_of_files() {
    let files = std::env::var("CURVE_FILES").map_or(4_000_000, |text| text.parse().unwrap());
    let generated = Generated { directories: files / Generated::PER_DIRECTORY };
    let limits = Limits { rows_max: FACTS_IN_MEMORY, directory: std::env::temp_dir() };
    let (faults, inodes) = check_within(&generated, &limits).await.unwrap();
    assert_eq!((faults.len(), inodes as u64), (0, generated.inode_count()));
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
    println!("{files} files took {} MiB", peak_kib >> 10);
    assert!(peak_kib < 160 << 10);
}
