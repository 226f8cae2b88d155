//! Backups of snapshots in memory, to a bucket in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_bucket::Objects;
use curve_client::BlockError;
use futures::{FutureExt, TryStreamExt};
use object_store::memory::InMemory;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::format::{SEGMENT, layer_key, sha256};
use crate::retention::RestoreMarker;
use crate::upload::{Source, upload};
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
}

#[async_trait]
impl Source for World {
    async fn changes(
        &self,
        within: Range<u64>,
        base: Option<&[u8]>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        let old = |block: &u64| self.snapshots[base?[0] as usize].get(block);
        let blocks = within.start / BLOCK..within.end.div_ceil(BLOCK);
        let changed = blocks.filter(|block| self.open().get(block) != old(block));
        Ok(changed.map(|block| block * BLOCK..SIZE.min((block + 1) * BLOCK)).collect())
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError> {
        if range.start >= self.hangs_at {
            std::future::pending::<()>().await;
        }
        let byte = self.open().get(&(range.start / BLOCK)).copied().unwrap_or(0);
        Ok(vec![byte; (range.end - range.start) as usize].into())
    }
}

impl World {
    fn new() -> Self {
        let bucket = Objects::new(Arc::new(InMemory::new()));
        let series = Series::new(&bucket, "db/data".parse().expect("name"));
        Self { bucket, series, snapshots: vec![Image::new()], hangs_at: u64::MAX, age_max: None }
    }

    fn open(&self) -> &Image {
        self.snapshots.last().expect("a snapshot")
    }

    /// Fills blocks, or discards them with 0, and backs up the result.
    async fn back_up(&mut self, writes: &[(u64, u8)]) -> Backup {
        let (id, mut image) = (self.snapshots.len() as u8, self.open().clone());
        image.extend(writes.iter().copied());
        image.retain(|_, byte| *byte != 0);
        self.snapshots.push(image);
        let (snapshot_id, created_unix_ms) = (vec![id].into(), id.into());
        let manifest = Manifest { snapshot_id, size: SIZE, created_unix_ms, ..Manifest::default() };
        let bases: Vec<Bytes> = (0..id).map(|id| vec![id].into()).collect();
        let backup = Backup { name: id.to_string(), manifest };
        upload(&self.series, self, backup, &bases, self.age_max).await.expect("uploaded")
    }

    async fn restore(&self, name: Option<&str>) -> Result<Image, BackupError> {
        let manifest = self.series.find(name).await?.manifest;
        let extents: Vec<_> = self.series.read(&manifest).await?.try_collect().await?;
        let mut image = Image::new();
        for (offset, data) in extents {
            for (number, block) in (offset / BLOCK..).zip(data.chunks(BLOCK as usize)) {
                assert_eq!(block, vec![block[0]; BLOCK.min(SIZE - number * BLOCK) as usize]);
                image.insert(number, block[0]);
            }
        }
        Ok(image)
    }

    async fn check_all(&self) {
        for Backup { name, manifest } in self.series.list().await.expect("list").backups {
            let expected = &self.snapshots[manifest.snapshot_id[0] as usize];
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
        let index = world.series.index(&latest.manifest).await.expect("index");
        assert!(index.segments.iter().all(|segment| segment.layers.len() <= 8));
        let all = world.series.list().await.expect("list").backups;
        if all.len() > 3 {
            world.series.delete(&all[rng.random_range(0..4)].name).await.expect("delete");
            assert!(world.series.collect_garbage().await.expect("collect"));
        }
        world.check_all().await;
    }
    let latest = world.series.find(None).await.expect("latest");
    world.series.prune(&latest, 1).await.expect("prune");
    world.series.delete(&latest.name).await.expect("delete");
    world.series.collect_garbage().await.expect("collect");
    assert_eq!(world.objects().await.len(), 0);
}

#[tokio::test]
async fn retention_never_deletes_a_later_backup() {
    let mut world = World::new();
    let (first, second) = (world.back_up(&[(0, 1)]).await, world.back_up(&[(0, 2)]).await);
    for backup in [&first, &second] {
        world.series.prune(backup, 1).await.expect("prune");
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
    series.prune(&last, 1).await.expect("prune");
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

    world.series.data.delete(&layer_key(second.manifest.run, 1)).await.expect("delete");
    let error = world.series.check_present(&second.manifest).await.expect_err("incomplete");
    assert!(matches!(error, BackupError::Missing(_)), "{error}");
    assert_eq!(world.back_up(&[]).await.manifest.uploaded, 256 + BLOCK);
    assert!(warnings.try_recv().expect("a warning").contains("lifecycle rule"));

    let latest = world.series.find(None).await.expect("latest");
    for (key, _) in world.series.index(&latest.manifest).await.expect("index").layers() {
        world.series.data.put(&key, Bytes::new()).await.expect("put");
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
async fn an_unfinished_backup_is_invisible_and_its_data_is_not_collected() {
    let mut world = World::new();
    world.back_up(&[(0, 1), (1024, 1)]).await;
    let before = world.objects().await;
    world.hangs_at = SEGMENT;
    let timeout = Duration::from_millis(100);
    let killed = tokio::time::timeout(timeout, world.back_up(&[(0, 2), (1024, 2)]).boxed_local());
    assert!(killed.await.is_err());
    assert!(!world.series.collect_garbage().await.expect("collect"));
    assert_eq!(world.objects().await.len(), before.len() + 2, "its marker and one layer");
    assert_eq!(world.restore(None).await.expect("restored"), world.snapshots[1]);

    let marker = world.series.markers.list().await.expect("list").remove(0);
    world.series.markers.delete(&marker.key).await.expect("delete");
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert_eq!(world.objects().await, before);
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
            let error = world.restore(None).await.expect_err("damaged").to_string();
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
async fn a_corrupt_manifest_hides_the_latest_backup_only_if_it_may_be_newer() {
    let mut world = World::new();
    let old = world.back_up(&[(0, 1)]).await;
    world.series.manifests.put(&old.name, "corrupt".into()).await.expect("put");
    let mut new = world.back_up(&[(0, 2)]).await;
    assert!(world.series.find(None).await.is_err(), "its snapshot is older than the manifest");
    new.manifest.created_unix_ms = u64::from(u32::MAX) * 1000;
    world.series.manifests.put(&new.name, new.manifest.seal()).await.expect("put");
    assert_eq!(world.series.find(None).await.expect("the latest"), new);
    world.series.manifests.put("later", "corrupt".into()).await.expect("put");
    assert!(world.series.find(None).await.is_err());
}

#[tokio::test]
async fn retention_spares_other_volumes_and_the_data_of_a_newer_format() {
    let mut world = World::new();
    let old = world.back_up(&[(0, 1)]).await;
    let manifest =
        Manifest { volume_id: vec![9].into(), created_unix_ms: 9, ..Manifest::default() };
    world.series.prune(&Backup { name: "new".into(), manifest }, 1).await.expect("prune");
    assert_eq!(world.series.find(None).await.expect("kept"), old);

    let newer = [&b"CURVEBAK\x02\0\0\0"[..], &sha256(b"CURVEBAK\x02\0\0\0")].concat();
    world.series.manifests.put(&old.name, newer.into()).await.expect("put");
    let error = world.series.collect_garbage().await.expect_err("unreadable");
    assert!(matches!(error, BackupError::NewerFormat { format: 2, .. }), "{error}");
    assert_eq!(world.objects().await.len(), 3);
}

/// The fixture was encoded from `FORMAT.md`. A line is a key and words `HEX` or `HEX*COUNT`.
#[tokio::test]
async fn format_1_restores() {
    let world = World::new();
    for line in include_str!("tests/format_1.txt").lines() {
        let (key, words) = line.split_once(' ').expect("a key");
        let data = words.split(' ').flat_map(|word| {
            let (hex, count) = word.split_once('*').unwrap_or((word, "1"));
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
            Vec::from_iter((0..hex.len()).step_by(2).map(byte))
                .repeat(count.parse().expect("count"))
        });
        world.bucket.put(key, data.collect()).await.expect("put");
    }
    assert_eq!(Series::all(&world.bucket, None).await.expect("list")[0].name, world.series.name);
    let monday = world.restore(Some("monday")).await.expect("restored");
    assert_eq!(monday, Image::from([(0, 1), (9, 2), (1025, 3)]));
    assert_eq!(world.restore(None).await.expect("restored"), Image::from([(9, 4), (1025, 3)]));
}
