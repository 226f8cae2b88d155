//! Backups of a file system in memory, to a bucket in memory.

mod model;
mod update;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use curve_api::file::IMMUTABLE;
use curve_bucket::Objects;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::model::{Files, Snapshots, TOP};
use super::base::Landmarks;
use super::catalog::Catalog;
use super::format::{Chunk, Node, Page, PageList, Record, StoredRecord};
use super::*;
use crate::Tree;
use crate::format::{Key, seal, sha256};
use crate::tests::prune;

const MIB: u64 = 1 << 20;
const DIRECTORY: u32 = libc::S_IFDIR | 0o755;

struct World {
    bucket: Objects,
    series: Series,
    files: Files,
    snapshots: Arc<Snapshots>,
    warnings: Arc<Mutex<Vec<String>>>,
    is_full: bool,
    is_compressed: bool,
    checkpoint_len: u64,
}

/// Bytes that differ from block to block, and from seed to seed.
fn data(seed: u8, len: u64) -> Vec<u8> {
    let mut data = vec![seed; len as usize];
    data.chunks_mut(4096).zip(0_u32..).for_each(|(block, n)| block[0] ^= (n % 251) as u8);
    data
}

impl World {
    fn new() -> Self {
        let (bucket, warnings) = (Objects::new(Arc::new(InMemory::new())), Arc::default());
        let log: Arc<Mutex<Vec<String>>> = Arc::clone(&warnings);
        let series = Series::new(&bucket, "files".parse().expect("a name"))
            .with_warnings(move |text| log.lock().push(text));
        let (files, snapshots) = (Files::new(), Arc::default());
        Self {
            bucket,
            series,
            files,
            snapshots,
            warnings,
            is_full: false,
            is_compressed: false,
            checkpoint_len: u64::MAX,
        }
    }

    /// Takes a snapshot, and backs it up under its id.
    async fn try_back_up(&self) -> Result<Backup, BackupError> {
        self.snapshots.bytes_read.store(0, Ordering::Relaxed);
        self.snapshots.all.lock().push(Some(self.files.clone()));
        let exist = Vec::from_iter(self.snapshots.all.lock().iter().map(Option::is_some));
        let ids = (0..exist.len() as u64).filter(|id| exist[*id as usize]);
        let snapshots = Vec::from_iter(ids.map(|id| (Bytes::from(id.to_string()), id)));
        let (snapshot_id, id) = snapshots[snapshots.len() - 1].clone();
        let tree = Some(Tree { version: 1, ..Tree::default() });
        let Self { is_full, is_compressed, checkpoint_len, .. } = *self;
        let manifest = Manifest {
            snapshot_id,
            created_unix_ms: id,
            tree,
            is_compressed,
            ..Manifest::default()
        };
        let options = UploadOptions {
            snapshots: &snapshots,
            is_full,
            age_max: None,
            checkpoint_len,
            first_unreadable: Some(&OnceLock::new()),
        };
        let snapshot = Snapshot { source: self.snapshots.clone(), id, top: Ino(TOP) };
        upload(&self.series, snapshot, Backup { name: id.to_string(), manifest }, options).await
    }

    /// Returns the bytes that the backup has read and uploaded, after checking that it restores.
    async fn back_up(&self) -> (u64, u64) {
        let backup = self.try_back_up().await.expect("backed up");
        assert_eq!(self.restore(&backup).await.expect("restored"), self.files.describe());
        (self.snapshots.bytes_read.load(Ordering::Relaxed), backup.manifest.uploaded)
    }

    async fn extract(
        &self,
        backup: &Backup,
    ) -> (Result<(), BackupError>, BTreeMap<String, String>) {
        let target = Arc::new(Mutex::new(Files::new()));
        let result = extract::run(&self.series, &backup.manifest, target.clone(), Ino(TOP)).await;
        (result.map(drop), target.lock().describe())
    }

    async fn restore(&self, backup: &Backup) -> Result<BTreeMap<String, String>, BackupError> {
        let (result, files) = self.extract(backup).await;
        result.map(|()| files)
    }

    /// The keys and lengths of the objects whose key has this text.
    async fn objects(&self, text: &str) -> Vec<(String, u64)> {
        let all = self.bucket.list().await.expect("list").into_iter();
        all.filter(|object| object.key.contains(text)).map(|it| (it.key, it.len)).collect()
    }

    async fn edit(&self, key: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut data = self.bucket.get(key, |_| true).await.expect("get").expect("there").to_vec();
        change(&mut data);
        self.bucket.put(key, data.into()).await.expect("put");
    }

    fn delete_snapshots(&self) {
        self.snapshots.all.lock().fill(None);
    }

    /// Directories of 100 small files each.
    fn add_small_files(&mut self, directories: u32) {
        for number in 0..directories {
            let directory = self.files.make(TOP, format!("d{number}"), DIRECTORY);
            for file in 0..100 {
                self.files.file(
                    directory,
                    format!("f{file}"),
                    format!("{number}/{file}").as_bytes(),
                );
            }
        }
    }
}

/// One of everything. The fixture is a backup of it.
fn sample() -> Files {
    let mut files = Files::new();
    let shared = files.make(TOP, "shared", libc::S_IFDIR | 0o2775);
    let text = files.file(shared, b"not \xff UTF-8", b"text");
    files.link(TOP, "link", text);
    files.link(shared, "another", text);
    let sparse = files.file(TOP, "sparse", b"start");
    files.write(sparse, 4 * MIB - 2, b"across");
    files.write(sparse, 1 << 40, b"far");
    files.touch(sparse).attributes.size = 1 << 41;
    files.file(TOP, "empty", b"");
    files.make(shared, "fifo", libc::S_IFIFO | 0o600);
    let device = files.make(shared, "device", libc::S_IFCHR | 0o666);
    files.touch(device).attributes.device = 0x103;
    let symlink = files.make(TOP, "symlink", libc::S_IFLNK | 0o777);
    files.touch(symlink).target = Bytes::from_static(b"shared/\xff");
    for (ino, name) in [(TOP, "user.top"), (shared, "system.posix_acl_default"), (text, "user.a")] {
        let inode = files.touch(ino);
        inode.xattrs.insert(name.into(), Bytes::from_static(b"\0value"));
        (inode.attributes.uid, inode.attributes.gid) = (1000, 2000);
        inode.attributes.modified_ns = -5;
        inode.attributes.flags = if ino == TOP { 0 } else { IMMUTABLE };
    }
    files
}

#[tokio::test]
async fn every_kind_of_file_is_restored_and_an_unchanged_tree_costs_nothing() {
    let world = World { files: sample(), ..World::new() };
    assert_eq!(world.back_up().await.0, 18, "holes and further links are not read");
    world.delete_snapshots();
    assert_eq!(world.back_up().await, (0, 0));
    let manifest = world.series.find(None).await.expect("latest").manifest;
    let tree = Tree { files: 8, linked_files: 1, data_len: 18, version: 1, ..Tree::default() };
    assert_eq!((manifest.size, manifest.tree), ((1 << 41) + 4, Some(tree)));
    world.series.verify(&manifest).await.expect("intact");
}

#[tokio::test]
async fn format_3_restores_and_has_no_garbage() {
    let world = World::new();
    crate::tests::load(&world.bucket, include_str!("../tests/format_3.txt")).await;
    let backup = world.series.find(None).await.expect("latest");
    assert_eq!(world.restore(&backup).await.expect("restored"), sample().describe());
    let before = world.objects("").await;
    assert!(world.series.collect_garbage().await.expect("collected"));
    assert_eq!(world.objects("").await, before);
    // Earlier versions neither restore nor collect a series with a manifest of a later format.
    let sealed = world.series.manifests.get(&backup.name, |_| true).await.expect("get");
    assert_eq!(sealed.expect("there")[8..12], [3, 0, 0, 0]);
}

#[tokio::test]
async fn a_change_of_a_large_file_costs_one_chunk_and_a_move_costs_none() {
    let mut world = World::new();
    let [old, new] = ["old", "new"].map(|name| world.files.make(TOP, name, DIRECTORY));
    let large = world.files.file(old, "large", &data(1, 9 * MIB));
    world.files.file(old, "small", b"beside it");
    world.back_up().await;
    let is_chunks =
        |uploaded: u64, count: u64| (count * MIB..count * MIB + 4096).contains(&uploaded);

    world.files.write(large, 5 * MIB + 1, b"change");
    let (read, uploaded) = world.back_up().await;
    assert!(read == MIB && is_chunks(uploaded, 1), "{read} {uploaded}");

    // Without the base's snapshot, only checksums tell what has changed.
    world.delete_snapshots();
    world.files.write(large, 0, b"change");
    let (read, uploaded) = world.back_up().await;
    assert!(read == 9 * MIB && is_chunks(uploaded, 1), "{read} {uploaded}");

    world.files.unlink(TOP, "old");
    world.files.link(new, "moved", old);
    let (read, uploaded) = world.back_up().await;
    assert!(read == 0 && is_chunks(uploaded, 0), "{read} {uploaded}");

    world.files.unlink(old, "large");
    world.files.link(TOP, "renamed", large);
    let (read, uploaded) = world.back_up().await;
    assert!(read == 0 && is_chunks(uploaded, 0), "{read} {uploaded}");

    // Another inode with the same name and mostly the same data.
    world.files.unlink(TOP, "renamed");
    world.files.file(TOP, "renamed", &data(1, 9 * MIB));
    assert!(is_chunks(world.back_up().await.1, 2));
}

#[tokio::test]
async fn small_files_share_objects_and_a_change_rewrites_few_pages() {
    let mut world = World::new();
    world.add_small_files(40);
    world.back_up().await;
    let pages = world.objects("/page.").await.len();
    assert!((4..20).contains(&pages) && world.objects("/pack.").await.len() == 1, "{pages}");
    world.files.write(100, 0, b"changed");
    assert_eq!(world.back_up().await.0, 7);
    assert!(world.objects("/page.").await.len() <= pages + 2);
}

#[tokio::test]
async fn every_backup_restores_whichever_others_are_deleted() {
    let (mut world, mut rng) = (World::new(), StdRng::seed_from_u64(1));
    let (mut directories, mut names, mut kept) = (vec![TOP], Vec::new(), Vec::new());
    for round in 0..25 {
        for step in 0..6 {
            let (files, name) = (&mut world.files, format!("{round}-{step}"));
            let parent = directories[rng.random_range(0..directories.len())];
            let old = (!names.is_empty()).then(|| rng.random_range(0..names.len()));
            let bytes = data(rng.random(), [1, 5000, 600_000][rng.random_range(0..3)]);
            match (rng.random_range(0..6), old) {
                (0, _) => directories.push(files.make(parent, name, DIRECTORY)),
                (1, _) | (_, None) => names.push((files.file(parent, &name, &bytes), parent, name)),
                (2, Some(old)) => files.write(names[old].0, rng.random_range(0..9 * MIB), &bytes),
                (kind, Some(old)) => {
                    let (ino, old_parent, old_name) = names[old].clone();
                    if kind != 3 {
                        files.link(parent, &name, ino);
                        names.push((ino, parent, name));
                    }
                    if kind != 4 {
                        files.unlink(old_parent, old_name);
                        names.remove(old);
                    }
                }
            }
        }
        if rng.random_bool(0.3) {
            world.delete_snapshots();
        }
        kept.push((world.try_back_up().await.expect("backed up"), world.files.describe()));
        if kept.len() > 3 {
            let (backup, expected) = kept.remove(rng.random_range(0..4));
            assert_eq!(world.restore(&backup).await.expect("restored"), expected);
            world.series.delete(&backup.name).await.expect("deleted");
            assert!(world.series.collect_garbage().await.expect("collected"));
        }
    }
    for (backup, expected) in kept {
        assert_eq!(world.restore(&backup).await.expect("restored"), expected);
        world.series.delete(&backup.name).await.expect("deleted");
    }
    assert!(world.series.collect_garbage().await.expect("collected"));
    assert_eq!(world.objects("").await, []);
}

#[tokio::test]
async fn a_pack_that_is_mostly_dead_or_missing_is_replaced() {
    let mut world = World::new();
    world.files.file(TOP, "large", &data(1, MIB));
    world.files.file(TOP, "small", b"small");
    world.back_up().await;
    world.files.unlink(TOP, "large");
    assert_eq!(
        [world.back_up().await.0, world.back_up().await.0, world.back_up().await.0],
        [0, 5, 0]
    );
    let latest = world.series.find(None).await.expect("latest");
    prune(&world.series, &latest).await.expect("pruned");
    let [(pack, 5)] = &world.objects("/pack.").await[..] else { panic!("the old pack is kept") };

    world.bucket.delete(pack).await.expect("deleted");
    assert!(world.series.check_present(&latest.manifest).await.is_err());
    assert_eq!(world.back_up().await.0, 5);
    assert!(world.warnings.lock()[0].contains("1 objects of the previous backup"));
}

#[tokio::test]
async fn damaged_data_is_reported_by_name_and_left_out() {
    let mut world = World::new();
    let victim = world.files.file(TOP, "victim", &data(0xee, 5 * MIB));
    world.files.link(TOP, "link", victim);
    world.files.file(TOP, "intact", b"intact");
    let backup = world.try_back_up().await.expect("backed up");
    let pack = world.objects("/pack.").await.remove(0).0;
    world.edit(&pack, |data| data[(4 * MIB + MIB / 2) as usize] ^= 1).await;
    let (result, restored) = world.extract(&backup).await;
    assert!(matches!(result, Err(BackupError::Damaged { count: 2, .. })), "{result:?}");
    assert_eq!(Vec::from_iter(restored.keys()), ["", "/intact"]);
    assert_eq!(restored["/intact"], world.files.describe()["/intact"]);
    let said = world.warnings.lock().concat();
    for words in ["\"/victim\" is damaged", "\"/link\" is damaged", "/pack.0 is corrupt"] {
        assert!(said.contains(words), "{said}");
    }

    world.edit(&pack, Vec::clear).await;
    let result = world.series.verify(&backup.manifest).await;
    assert!(matches!(result, Err(BackupError::Damaged { count: 3, .. })), "{result:?}");
    world.is_full = true;
    world.back_up().await;
}

#[tokio::test]
async fn an_unreadable_file_is_reported_and_keeps_no_other_from_its_backup() {
    let mut world = World::new();
    world.files.file(TOP, "intact", b"intact");
    let complete = world.try_back_up().await.expect("backed up");
    world.files.file(TOP, "lost", &vec![0xee; 5 * MIB as usize]);
    world.files.file(TOP, "new", b"new");
    *world.snapshots.lost_byte.lock() = Some(0xee);
    for _ in 0..2 {
        let partial = world.try_back_up().await.expect("backed up");
        assert_eq!(partial.manifest.unreadable_files(), 1);
        let said = std::mem::take(&mut *world.warnings.lock());
        assert!(
            said.len() == 1 && said[0].starts_with("file \"/lost\" cannot be read"),
            "{said:?}"
        );
        prune(&world.series, &partial).await.expect("pruned");
        let (result, restored) = world.extract(&partial).await;
        assert!(matches!(result, Err(BackupError::Damaged { count: 1, .. })), "{result:?}");
        assert_eq!(Vec::from_iter(restored.keys()), ["", "/intact", "/new"]);
        assert_eq!(world.series.list().await.expect("list").backups, [complete.clone(), partial]);
        world.warnings.lock().clear();
    }

    *world.snapshots.lost_byte.lock() = None;
    assert_eq!(world.back_up().await.0, 5 * MIB);
    let latest = world.series.find(None).await.expect("latest");
    prune(&world.series, &latest).await.expect("pruned");
    assert_eq!(world.series.list().await.expect("list").backups, [latest]);
}

#[tokio::test]
async fn retention_keeps_the_last_copy_of_a_file_that_is_lost_after_another() {
    let mut world = World { is_full: true, ..World::new() };
    let first = world.files.file(TOP, "first", &[0xee; 9]);
    *world.snapshots.lost_byte.lock() = Some(0xee);
    let second = world.files.file(TOP, "second", b"intact");
    world.try_back_up().await.expect("backed up");
    let last_copy = world.try_back_up().await.expect("backed up");
    world.files.write(second, 0, &[0xee; 9]);
    world.files.write(first, 0, b"rewritten");
    for _ in 0..2 {
        let latest = world.try_back_up().await.expect("backed up");
        assert_eq!(latest.manifest.unreadable_files(), 1);
        prune(&world.series, &latest).await.expect("pruned");
        assert_eq!(world.series.list().await.expect("list").backups, [last_copy.clone(), latest]);
    }
    assert!(world.extract(&last_copy).await.1.contains_key("/second"));
}

#[tokio::test]
async fn a_lost_page_costs_only_its_files() {
    let mut world = World::new();
    world.add_small_files(30);
    let (backup, expected) =
        (world.try_back_up().await.expect("backed up"), world.files.describe());
    let catalog = Catalog::read(&world.series, &backup.manifest).await.expect("read");
    assert!(catalog.pages.len() >= 3, "{}", catalog.pages.len());
    for position in [0, 1, catalog.pages.len() - 1] {
        let records = catalog.page(position).await.expect("intact").records;
        let is_file = |it: &&Record| matches!(it, Record::Node(node) if !node.is_directory());
        let lost = records.iter().filter(is_file).count();
        let key = world.series.path(catalog.pages[position].key());
        world.edit(&key, |data| data[20] ^= 1).await;
        let (result, mut restored) = world.extract(&backup).await;
        assert!(matches!(result, Err(BackupError::Damaged { .. })), "{result:?}");
        assert!(std::mem::take(&mut *world.warnings.lock()).concat().contains("are lost: object"));
        restored.retain(|path, _| path.contains("/f"));
        // The data of the file before the page can be in the page.
        assert!([lost, lost + 1].contains(&(3000 - restored.len())), "{lost} {}", restored.len());
        assert!(restored.iter().all(|(path, content)| expected[path] == *content));
        world.edit(&key, |data| data[20] ^= 1).await;
    }
    world.bucket.delete(&world.series.path(catalog.pages[1].key())).await.expect("deleted");
    world.back_up().await;
    assert!(world.warnings.lock()[0].contains("so this one is full"));
}

#[tokio::test]
async fn the_next_backup_reuses_what_an_interrupted_one_has_stored() {
    let mut world = World { checkpoint_len: 1, ..World::new() };
    // Its chunks fill several pages, so the interrupted catalog ends within it.
    let file = world.files.file(TOP, "file", b"");
    let slices = (0..6000).map(|number| Slice::inline(number * MIB, data(number as u8, 10).into()));
    let inode = world.files.touch(file);
    (inode.slices, inode.attributes.size) = (slices.collect(), 6000 * MIB);
    world.snapshots.fails_at.store(50_000, Ordering::Relaxed);
    let error = world.try_back_up().await.expect_err("a read fails");
    assert_eq!(error.to_string(), "file \"/file\"");
    assert!(world.series.find(None).await.is_err());
    assert!(world.series.collect_garbage().await.expect("collected"));

    world.snapshots.fails_at.store(0, Ordering::Relaxed);
    world.delete_snapshots();
    let backup = world.try_back_up().await.expect("backed up");
    let read = world.snapshots.bytes_read.load(Ordering::Relaxed);
    assert!((10_000..45_000).contains(&read), "{read}");
    assert_eq!(world.series.unfinished().await.expect("listed"), []);
    assert!(world.series.collect_garbage().await.expect("collected"));
    assert_eq!(backup.manifest.tree.map(|tree| tree.data_len), Some(60_000));
    world.series.verify(&backup.manifest).await.expect("intact");
}

#[tokio::test]
async fn a_running_backup_stops_garbage_collection_and_needs_its_snapshot_to_the_end() {
    let mut world = World::new();
    world.files.file(TOP, "file", b"shared");
    world.back_up().await;
    world.files.file(TOP, "new", b"new");
    let other = async {
        while world.snapshots.bytes_read.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        world.series.delete("0").await.expect("deleted");
        assert!(!world.series.collect_garbage().await.expect("refused"));
    };
    tokio::join!(biased; world.back_up(), other);

    world.files.file(TOP, "last", b"last");
    let other = async {
        while world.snapshots.bytes_read.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        world.delete_snapshots();
    };
    let (result, ()) = tokio::join!(biased; world.try_back_up(), other);
    assert!(matches!(result, Err(BackupError::SnapshotDeleted)), "{result:?}");
}

#[tokio::test]
async fn a_catalog_that_is_no_tree_is_refused() {
    let node = |depth, name: &'static str, mode| {
        Record::Node(Node { depth, name: name.into(), mode, size: 9, ..Node::default() })
    };
    let chunk = |at, len| Record::Chunk(Chunk { at, len, ..Chunk::default() });
    let (top, file) = (node(0, "", DIRECTORY), node(1, "a", libc::S_IFREG));
    for records in [
        vec![file.clone()],
        vec![top.clone(), top.clone()],
        vec![top.clone(), node(1, "..", DIRECTORY)],
        vec![top.clone(), node(1, "", libc::S_IFREG)],
        vec![top.clone(), chunk(0, 1)],
        vec![top.clone(), file.clone(), node(2, "b", libc::S_IFREG)],
        vec![top.clone(), file.clone(), chunk(5, 5)],
        vec![top.clone(), file.clone(), chunk(u64::MAX, 1)],
        vec![top, file, chunk(0, 5), chunk(4, 1)],
    ] {
        let world = World::new();
        let stored = records.iter().map(|record| StoredRecord { record: Some(record.clone()) });
        let page = seal(Format::Files, &Page { ancestors: Vec::new(), records: stored.collect() });
        let pages = vec![PageRef { run: 0, number: 0, sha256: sha256(&page).to_vec() }];
        let index = Bytes::from(prost::Message::encode_to_vec(&PageList { pages }));
        let manifest = Manifest { index_sha256: sha256(&index), ..Manifest::default() };
        for (key, data) in [(Key::page(0, 0), page), (Key::index(0), index)] {
            world.series.data.put(&key.to_string(), data).await.expect("put");
        }
        let error = verify(&world.series, &manifest).await.expect_err("malformed");
        assert!(error.to_string().contains("is malformed"), "{error}");
    }
}

#[test]
fn landmarks_stay_few_and_keep_the_largest() {
    let mut landmarks = Landmarks::default();
    let node = |depth, ino| Record::Node(Node { depth, ino, ..Node::default() });
    landmarks.add(&node(0, 0), 0);
    for ino in 1..=400_100 {
        landmarks.add(&node(1, ino), 1);
        let len = if ino % 1000 == 0 { MIB } else { MIB / 2 };
        landmarks.add(&Record::Chunk(Chunk { len: len as u32, ..Chunk::default() }), 1);
    }
    assert_eq!([1000, 1001, 400_050].map(|ino| landmarks.page_of(ino)), [Some(1), None, None]);
}

#[tokio::test]
async fn inner_quotas_return_with_their_latest_limits() {
    let mut world = World::new();
    let outer = world.files.make(TOP, "outer", DIRECTORY);
    let inner = world.files.make(outer, "inner", DIRECTORY);
    world.files.file(inner, "file", b"data");
    for (ino, limits) in [(outer, (0, 0)), (inner, (MIB, 9)), (inner, (2 * MIB, 0))] {
        let directory = world.files.touch(ino);
        (directory.attributes.has_quota, directory.limits) = (true, limits);
        world.back_up().await;
    }
}

#[test]
fn the_fields_of_version_1_keep_their_bytes() {
    use prost::Message;
    let quota = Some(format::Limits { bytes_max: 5, inodes_max: 6 });
    assert_eq!(Node { quota, ..Node::default() }.encode_to_vec(), [0x92, 1, 4, 8, 5, 16, 6]);
    assert_eq!(Tree { version: 1, ..Tree::default() }.encode_to_vec(), [0x30, 1]);
    let partial = Tree { unreadable_files: 2, unreadable_hash: 3, ..Tree::default() };
    assert_eq!(partial.encode_to_vec(), [0x38, 2, 0x41, 3, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(Chunk::unreadable(5).encode_to_vec(), [8, 5, 16, 1]);
}
