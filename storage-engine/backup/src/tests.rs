//! Backups of snapshots in memory, to a bucket in memory.

mod groups;
mod large;
mod packed;
mod resume;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use curve_bucket::Objects;
use curve_client::BlockError;
use curve_types::ChunkIndex;
use futures::TryStreamExt;
use object_store::memory::InMemory;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::format::{Format, Key, SEGMENT, WINDOW, Window, seal, sha256};
use crate::index::Index;
use crate::intent::INTENT_LIFETIME;
use crate::layer::Extent;
use crate::markers::RestoreMarker;
use crate::upload::{Source, UploadOptions, upload};
use crate::*;

const BLOCK: u64 = 4096;
/// The last block is partial.
const SIZE: u64 = 2 * SEGMENT + BLOCK + 512;

/// The byte that fills each written block.
type Image = BTreeMap<u64, u8>;

/// A snapshot's ID is its position. The last one is open.
struct World {
    bucket: Objects,
    series: Series,
    snapshots: Vec<Image>,
    /// Reads from this offset on never return.
    hangs_at: u64,
    age_max: Option<Duration>,
    size: u64,
    is_full: bool,
    is_compressed: bool,
    /// Counts the reads of the snapshot.
    reads: AtomicU64,
}

/// The position in an ID, which has it in its first two bytes.
fn position(id: &[u8]) -> usize {
    if let [low, high] = id { u16::from_le_bytes([*low, *high]).into() } else { id[0].into() }
}

#[async_trait]
impl Source for World {
    async fn changed_chunks(&self, base: Option<&[u8]>) -> Result<Vec<ChunkIndex>, BlockError> {
        let changes = self.changes(0..self.size, None, base).await?;
        let chunks = changes.iter().map(|range| ChunkIndex((range.start / SEGMENT) as u32));
        Ok(Vec::from_iter(BTreeSet::from_iter(chunks)))
    }

    async fn changes(
        &self,
        within: Range<u64>,
        _: Option<&[ChunkIndex]>,
        base: Option<&[u8]>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        let old = &self.snapshots[base.map_or(0, position)];
        let within = within.start / BLOCK..within.end.div_ceil(BLOCK);
        let written = old.range(within.clone()).chain(self.open().range(within));
        let blocks = BTreeSet::from_iter(written.map(|(block, _)| *block)).into_iter();
        let changed = blocks.filter(|block| self.open().get(block) != old.get(block));
        Ok(changed.map(|block| block * BLOCK..self.size.min((block + 1) * BLOCK)).collect())
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError> {
        if range.start >= self.hangs_at {
            std::future::pending::<()>().await;
        }
        self.reads.fetch_add(1, Ordering::Relaxed);
        let mut data = vec![0; (range.end - range.start) as usize];
        for (number, block) in (range.start / BLOCK..).zip(data.chunks_mut(BLOCK as usize)) {
            block.fill(self.open().get(&number).copied().unwrap_or(0));
        }
        Ok(data.into())
    }
}

/// Stores the objects of a fixture.
pub async fn load(bucket: &Objects, fixture: &str) {
    for line in fixture.lines() {
        let (key, words) = line.split_once(' ').expect("a key");
        let data = words.split(' ').flat_map(|word| {
            let (hex, count) = word.split_once('*').unwrap_or((word, "1"));
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
            Vec::from_iter((0..hex.len()).step_by(2).map(byte))
                .repeat(count.parse().expect("count"))
        });
        bucket.put(key, data.collect()).await.expect("put");
    }
}

/// Keeps only `current`, of it and the backups before it.
pub async fn prune(series: &Series, current: &Backup) -> Result<(), BackupError> {
    let all = series.list().await?.backups;
    series.prune(current, &all, &Keep::default(), &HashSet::new()).await
}

impl World {
    fn new() -> Self {
        let bucket = Objects::new(Arc::new(InMemory::new()));
        let series = Series::new(&bucket, "db/data".parse().expect("name"));
        Self {
            bucket,
            series,
            snapshots: vec![Image::new()],
            hangs_at: u64::MAX,
            age_max: None,
            size: SIZE,
            is_full: false,
            is_compressed: false,
            reads: AtomicU64::new(0),
        }
    }

    fn open(&self) -> &Image {
        self.snapshots.last().expect("a snapshot")
    }

    /// Fills blocks, or discards them with 0, and takes a snapshot.
    fn write(&mut self, writes: &[(u64, u8)]) {
        let mut image = self.open().clone();
        image.extend(writes.iter().copied());
        image.retain(|_, byte| *byte != 0);
        self.snapshots.push(image);
    }

    /// Backs up the open snapshot. Also returns the earlier backups.
    async fn upload_after(&self, resumes: bool) -> (Backup, Vec<Backup>) {
        let id = self.snapshots.len() as u16 - 1;
        let encode = |id: u16| Bytes::copy_from_slice(&id.to_le_bytes());
        let manifest = Manifest {
            snapshot_id: encode(id),
            size: self.size,
            created_unix_ms: id.into(),
            is_compressed: self.is_compressed,
            ..Manifest::default()
        };
        let bases = Vec::from_iter((0..id).filter(|_| !self.is_full).map(encode));
        let options = UploadOptions { bases: &bases, age_max: self.age_max, resumes };
        let backup = Backup { name: id.to_string(), manifest };
        upload(&self.series, self, backup, options).await.expect("uploaded")
    }

    async fn upload(&self) -> Backup {
        self.upload_after(true).await.0
    }

    async fn back_up(&mut self, writes: &[(u64, u8)]) -> Backup {
        self.write(writes);
        self.upload().await
    }

    async fn first_window(&self, backup: &Backup) -> Window {
        let index = Index::read(&self.series, &backup.manifest).await.expect("index");
        index.window(0).await.expect("window")
    }

    /// A fixture was encoded from `FORMAT.md`. A line is a key and words `HEX` or `HEX*COUNT`.
    async fn load(&self, fixture: &str) {
        load(&self.bucket, fixture).await;
    }

    async fn restore(&self, name: Option<&str>) -> Result<Image, BackupError> {
        let manifest = self.series.find(name).await?.manifest;
        let mut image = Image::new();
        self.update(&mut image, None, &manifest).await.map(|_| image)
    }

    /// Turns an image of the backup `old` into one of `new`. Returns the blocks that it has written.
    async fn update(
        &self,
        image: &mut Image,
        old: Option<&Manifest>,
        new: &Manifest,
    ) -> Result<u64, BackupError> {
        let series = self.series.unlock(new).await?;
        let old = match old {
            Some(old) => Some(Index::read(&series, old).await?),
            None => None,
        };
        let index = Index::read(&series, new).await?;
        let mut written = 0;
        for extent in series.read(old.as_ref(), &index).try_collect::<Vec<_>>().await? {
            match extent {
                Extent::Zeroes(range) => image.retain(|at, _| !range.contains(&(at * BLOCK))),
                Extent::Data(offset, data) => {
                    for (number, block) in (offset / BLOCK..).zip(data.chunks(BLOCK as usize)) {
                        let len = BLOCK.min(new.size - number * BLOCK) as usize;
                        assert_eq!(block, vec![block[0]; len]);
                        image.insert(number, block[0]);
                        written += 1;
                    }
                }
            }
        }
        Ok(written)
    }

    async fn check_all(&self) {
        for Backup { name, manifest } in self.series.list().await.expect("list").backups {
            let expected = &self.snapshots[position(&manifest.snapshot_id)];
            assert_eq!(self.restore(Some(&name)).await.expect("restored"), *expected, "{name}");
        }
    }

    async fn objects(&self) -> BTreeMap<String, Bytes> {
        let mut all = BTreeMap::new();
        for object in self.bucket.list().await.expect("list") {
            let data = self.bucket.get(&object.key, |_| true).await.expect("get");
            all.insert(object.key, data.expect("listed"));
        }
        all
    }
}

#[tokio::test]
async fn every_backup_restores_whichever_others_are_deleted() {
    let (mut world, mut rng) = (World::new(), StdRng::seed_from_u64(1));
    for _ in 0..30 {
        let blocks = [0, 1, 2, 1023, 1024, 2048, 2049];
        let writes = [(); 3].map(|()| (blocks[rng.random_range(0..7)], rng.random_range(0..4)));
        let latest = world.back_up(&writes).await;
        let window = world.first_window(&latest).await;
        assert!(window.segments.iter().all(|segment| segment.layers.len() <= 8));
        let all = world.series.list().await.expect("list").backups;
        if all.len() > 3 {
            world.series.delete(&all[rng.random_range(0..4)].name).await.expect("delete");
            assert!(world.series.collect_garbage().await.expect("collect"));
        }
        world.check_all().await;
    }
    let latest = world.series.find(None).await.expect("latest");
    prune(&world.series, &latest).await.expect("prune");
    world.series.delete(&latest.name).await.expect("delete");
    world.series.collect_garbage().await.expect("collect");
    assert_eq!(world.objects().await.len(), 0);
}

#[tokio::test]
async fn retention_never_deletes_a_later_backup() {
    let mut world = World::new();
    let (first, second) = (world.back_up(&[(0, 1)]).await, world.back_up(&[(0, 2)]).await);
    for backup in [&first, &second] {
        prune(&world.series, backup).await.expect("prune");
    }
    assert_eq!(world.series.list().await.expect("list").backups, [second]);
}

#[tokio::test]
async fn retention_spares_a_backup_until_its_restore_has_ended() {
    let mut world = World::new();
    let first = world.back_up(&[(0, 1)]).await;
    world.back_up(&[(1024, 2)]).await;
    let last = world.back_up(&[(0, 0), (1024, 0)]).await;
    let series = &world.series;
    let marker = RestoreMarker::write(series, first.manifest.run).await;
    prune(series, &last).await.expect("prune");
    assert_eq!(series.list().await.expect("list").backups, [first.clone(), last.clone()]);
    assert!(series.collect_garbage().await.expect("collect"));

    // As if retention had looked for restores just before this one began.
    series.delete(&first.name).await.expect("delete");
    assert!(!series.collect_garbage().await.expect("collect"));
    series.verify(&first.manifest).await.expect("its data was kept");
    marker.delete().await;
    assert!(series.collect_garbage().await.expect("collect"));
    assert!(series.verify(&first.manifest).await.is_err());
}

#[tokio::test]
async fn a_backup_warns_of_and_replaces_lost_or_unreadable_old_data() {
    let (mut world, (sender, warnings)) = (World::new(), mpsc::channel());
    world.series = world.series.with_warnings(move |text| sender.send(text).expect("send"));
    world.back_up(&[(0, 1)]).await;
    let second = world.back_up(&[(1024, 2)]).await;
    assert_eq!(warnings.try_recv().ok(), None);

    world
        .series
        .data
        .delete(&Key::layer(second.manifest.run, 1).to_string())
        .await
        .expect("delete");
    let error = world.series.check_present(&second.manifest).await.expect_err("incomplete");
    assert!(matches!(error, BackupError::Missing(_)), "{error}");
    assert_eq!(world.back_up(&[]).await.manifest.uploaded, 256 + BLOCK);
    assert!(warnings.try_recv().expect("a warning").contains("lifecycle rule"));

    let latest = world.series.find(None).await.expect("latest");
    for (key, _) in world.first_window(&latest).await.layers() {
        world.series.data.put(&key.to_string(), Bytes::new()).await.expect("put");
    }
    world.back_up(&[]).await;
    assert!(warnings.try_recv().expect("a warning").contains("this one is full"));
    assert_eq!(world.restore(None).await.expect("restored"), *world.open());
}

#[tokio::test]
async fn data_beyond_the_maximum_age_is_uploaded_again() {
    let mut world = World::new();
    let first = world.back_up(&[(0, 1), (1024, 2)]).await;
    world.age_max = Some(Duration::from_secs(3600));
    assert_eq!(world.back_up(&[]).await.manifest.uploaded, 0);
    world.age_max = Some(Duration::ZERO);
    assert_eq!(world.back_up(&[]).await.manifest.uploaded, first.manifest.uploaded);
    world.check_all().await;
}

#[tokio::test]
async fn only_changed_blocks_are_uploaded() {
    let mut world = World::new();
    world.back_up(&Vec::from_iter((0..2048).map(|block| (block, 1)))).await;
    assert_eq!(world.back_up(&[(7, 2), (8, 0)]).await.manifest.uploaded, 256 + BLOCK);
    assert_eq!(world.back_up(&[]).await.manifest.uploaded, 0);
    world.check_all().await;
}

#[tokio::test]
async fn damage_to_any_object_is_reported_and_the_next_backup_replaces_lost_ones() {
    let mut world = World::new();
    world.back_up(&[(0, 1), (1024, 2)]).await;
    for (key, intact) in world.objects().await {
        let mut flipped = intact.to_vec();
        flipped[intact.len() / 2] ^= 1;
        for damaged in [flipped.into(), intact.slice(1..), Bytes::new()] {
            world.bucket.put(&key, damaged).await.expect("put");
            let error = curve_wire::with_causes(&world.restore(None).await.expect_err("damaged"));
            assert!(error.contains(&key), "{error}");
        }
        world.bucket.delete(&key).await.expect("delete");
        let next = world.back_up(&[]).await;
        assert_eq!(world.restore(None).await.expect("restored"), *world.open());
        world.series.delete(&next.name).await.expect("delete");
        world.bucket.put(&key, intact).await.expect("put");
    }
}

#[tokio::test]
async fn a_series_with_a_corrupt_manifest_needs_a_name() {
    let mut world = World::new();
    let old = world.back_up(&[(0, 1)]).await;
    world.series.manifests.put(&old.name, "corrupt\0".into()).await.expect("put");
    let mut new = world.back_up(&[(0, 2)]).await;
    new.manifest.created_unix_ms = u64::from(u32::MAX) * 1000;
    let sealed = seal(Format::Windowed, &new.manifest);
    world.series.manifests.put(&new.name, sealed).await.expect("put");
    let error = world.series.find(None).await.expect_err("one manifest is unreadable");
    assert!(error.to_string().contains("SERIES@NAME"), "{error}");
    assert_eq!(world.series.find(Some(&new.name)).await.expect("readable"), new);
}

#[tokio::test]
async fn retention_spares_other_volumes_and_the_data_of_a_newer_format() {
    let mut world = World::new();
    let old = world.back_up(&[(0, 1)]).await;
    let manifest =
        Manifest { volume_id: vec![9].into(), created_unix_ms: 9, ..Manifest::default() };
    prune(&world.series, &Backup { name: "new".into(), manifest }).await.expect("prune");
    assert_eq!(world.series.find(None).await.expect("kept"), old);

    let newer = [&b"CURVEBAK\x06\0\0\0"[..], &sha256(b"CURVEBAK\x06\0\0\0")].concat();
    world.series.manifests.put(&old.name, newer.into()).await.expect("put");
    let error = world.series.collect_garbage().await.expect_err("unreadable");
    assert!(matches!(error, BackupError::NewerFormat { format: 6, .. }), "{error}");
    assert_eq!(world.objects().await.len(), 4);
}

#[tokio::test]
async fn the_fields_of_level_3_settle_the_latest_backup_and_keep_settings_and_keys() {
    let world = World::new();
    world.load(include_str!("tests/level_3.txt")).await;
    let settings =
        world.series.find(None).await.expect("the latest").manifest.settings.expect("settings");
    assert_eq!([settings.pool, settings.host, settings.tenant], ["fast", "node1", "team"]);
    assert_eq!(settings.limits.and_then(|limits| limits.iops), Some(500));
    assert_eq!(world.series.read_retired_keys().await.expect("keys")[0].master_key, "file:new");
    world.series.delete("restored").await.expect("delete");
    let error = world.series.find(None).await.expect_err("two sources").to_string();
    assert!(error.ends_with("db/data@lost, db/data@empty"), "{error}");
}

#[tokio::test]
async fn deleting_a_backup_spares_objects_that_curve_has_not_written() {
    let mut world = World::new();
    let backup = world.back_up(&[(0, 1)]).await;
    let foreign = ["db/data/_data/authors.yml", "db/data/_keys/id_rsa"];
    for key in foreign {
        world.bucket.put(key, "mine".into()).await.expect("put");
    }
    world.series.delete(&backup.name).await.expect("delete");
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert_eq!(Vec::from_iter(world.objects().await.into_keys()), foreign);
}

#[tokio::test]
async fn foreign_objects_among_the_manifests_stop_nothing() {
    let (mut world, (sender, warnings)) = (World::new(), mpsc::channel());
    world.series = world.series.with_warnings(move |text| sender.send(text).expect("send"));
    let old = world.back_up(&[(0, 1)]).await;
    let foreign = [
        (".DS_Store", "\0\0"),
        ("README.txt", "Keep out"),
        ("a/b", ""),
        ("README", ""),
        ("Thumbs.db", "\0\x01"),
        ("2026-notes.txt", "Notes"),
    ];
    for (name, data) in foreign {
        world.series.manifests.put(name, data.into()).await.expect("put");
    }
    world.series.list_quickly().await.expect("list");
    let new = world.back_up(&[(0, 0), (1024, 2)]).await;
    prune(&world.series, &new).await.expect("prune");
    assert_eq!(warnings.try_iter().filter(|text| text.contains("is not a backup")).count(), 6);
    assert!(world.series.verify(&old.manifest).await.is_err(), "its data is freed");
    assert_eq!(world.restore(None).await.expect("restored"), *world.open());
}

#[test]
fn a_corrupt_manifest_is_not_foreign() {
    use crate::format::is_foreign;
    let sealed = seal(Format::Windowed, &Manifest::default());
    for at in 0..sealed.len() {
        let mut flipped = sealed.to_vec();
        flipped[at] ^= 1;
        assert!(!is_foreign("monday", &flipped) && !is_foreign("README", &flipped), "{at}");
        assert!(!is_foreign("monday", &sealed[..at]), "truncated to {at}");
    }
    assert!(!is_foreign("monday", &[0; 99]) && !is_foreign("20260101-020000.000", b"text"));
}

#[tokio::test]
async fn a_corrupt_backup_keeps_its_data_and_stops_no_later_retention() {
    for is_manifest in [true, false] {
        let mut world = World::new();
        let first = world.back_up(&[(0, 1)]).await;
        let key = match is_manifest {
            true => format!("db/data/_backups/{}", first.name),
            false => world.series.path(Key::index(first.manifest.run)),
        };
        let intact = world.objects().await[&key].clone();
        world.bucket.put(&key, intact.slice(1..)).await.expect("put");
        // Garbage collection compares the times of objects.
        tokio::time::sleep(Duration::from_millis(2)).await;
        let expired = world.back_up(&[(0, 2)]).await;
        world.back_up(&[(0, 3)]).await;
        world.series.delete(&expired.name).await.expect("delete");
        let error = world.series.collect_garbage().await.expect_err("it is reported");
        assert!(error.to_string().contains(&key), "{error}");
        assert!(world.series.verify(&expired.manifest).await.is_err(), "its data is freed");
        world.bucket.put(&key, intact).await.expect("put");
        world.check_all().await;
    }
}

#[tokio::test]
async fn format_1_restores() {
    let world = World::new();
    world.load(include_str!("tests/format_1.txt")).await;
    assert_eq!(Series::all(&world.bucket, None).await.expect("list")[0].name, world.series.name);
    let monday = world.restore(Some("monday")).await.expect("restored");
    assert_eq!(monday, Image::from([(0, 1), (9, 2), (1025, 3)]));
    assert_eq!(world.restore(None).await.expect("restored"), Image::from([(9, 4), (1025, 3)]));
}

#[tokio::test]
async fn format_1_is_the_base_of_format_2() {
    let mut world = World::new();
    world.load(include_str!("tests/format_1.txt")).await;
    let tuesday = world.series.find(None).await.expect("latest").manifest;
    // Tuesday's snapshot comes next, at the position of its ID's first byte.
    world.snapshots = vec![Image::new(); 0xb2];
    world.write(&[(9, 4), (1025, 3)]);
    world.write(&[(10, 5)]);
    let options = UploadOptions { bases: &[vec![0xb2; 16].into()], age_max: None, resumes: true };
    let manifest = Manifest { snapshot_id: vec![0xb3].into(), ..tuesday };
    let backup = Backup { name: "wednesday".to_owned(), manifest };
    let (backup, _) = upload(&world.series, &world, backup, options).await.expect("uploaded");
    assert_eq!(backup.manifest.uploaded, 256 + BLOCK);
    for name in ["monday", "tuesday"] {
        world.series.delete(name).await.expect("delete");
    }
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert_eq!(world.restore(None).await.expect("restored"), *world.open());
}

#[tokio::test]
async fn format_4_restores_with_its_key_and_has_no_garbage() {
    let world = World::new();
    world.load(include_str!("tests/format_4.txt")).await;
    let before = world.objects().await;
    let error = world.restore(None).await.expect_err("no key");
    assert!(matches!(&error, BackupError::NeedsCluster(name) if name == "file:new"), "{error}");
    assert!(world.series.collect_garbage().await.is_err());
    let key = curve_crypto::SecretKey::from_slice(&[1; 32]).expect("a key");
    let cipher = Arc::new(curve_crypto::UnitCipher::new(&key));
    world.series.ciphers.lock().insert(key.id().to_vec().into(), cipher);
    assert_eq!(world.restore(None).await.expect("restored"), Image::from([(9, 4)]));
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert!(world.objects().await == before);
}

#[tokio::test]
async fn format_2_restores_and_has_no_garbage() {
    let world = World::new();
    world.load(include_str!("tests/format_2.txt")).await;
    let far = 2 * WINDOW / BLOCK + 1;
    let monday = world.restore(Some("monday")).await.expect("restored");
    assert_eq!(monday, Image::from([(0, 1), (9, 2), (far, 3)]));
    assert_eq!(world.restore(None).await.expect("restored"), Image::from([(9, 4), (far, 3)]));
    let unfinished = world.series.unfinished().await.expect("list");
    assert_eq!((&*unfinished[0].name, unfinished[0].is_full), ("wednesday", true));
    let before = world.objects().await;
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert!(world.objects().await == before);
}
