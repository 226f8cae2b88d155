//! Format 5: compressed and packed layers, the cost of a backup, and updates between two backups.

use super::store::Store;
use super::*;

impl World {
    fn packed(size: u64) -> Self {
        Self { size, is_compressed: true, ..Self::new() }
    }

    /// Takes the steps of a run in a new process.
    async fn run(&mut self, writes: &[(u64, u8)], keep: usize) {
        self.write(writes);
        self.series = Series::new(&self.bucket, self.series.name.clone());
        self.series.list_quickly().await.expect("list");
        self.series.unfinished().await.expect("list");
        let (backup, earlier) = self.upload_after(false).await;
        let keep = Keep { last: keep, ..Keep::default() };
        self.series.prune(&backup, &earlier, &keep, &HashSet::new()).await.expect("prune");
        self.series.store_summary().await;
    }
}

#[tokio::test]
async fn a_small_change_takes_20_requests_at_1_tib_and_with_500_kept_backups() {
    let store = Arc::new(Store::default());
    let mut world = World { bucket: Objects::new(store.clone()), ..World::packed(1024 * WINDOW) };
    let spread = Vec::from_iter((0..1024).map(|window| (window * WINDOW / BLOCK, 1)));
    world.run(&spread, 500).await;
    for round in 0..510 {
        store.requests.store(0, Ordering::Relaxed);
        world.run(&[(round * 9973, 2)], 500).await;
        let requests = store.requests.load(Ordering::Relaxed);
        assert!((8..=20).contains(&requests), "round {round}: {requests} requests");
    }
    assert_eq!(world.series.list().await.expect("list").backups.len(), 500);
    assert_eq!(world.restore(None).await.expect("restored"), *world.open());
}

#[tokio::test]
async fn scattered_changes_share_one_object_and_an_update_writes_only_them() {
    let mut world = World::packed(WINDOW);
    let first = world.back_up(&Vec::from_iter((0..256).map(|at| (at * 1024, 1)))).await;
    let before = world.objects().await.len();
    let second = world.back_up(&Vec::from_iter((0..256).map(|at| (at * 1024 + 5, 2)))).await;
    assert_eq!(world.objects().await.len() - before, 4, "a pack, a window, an index, a manifest");
    assert!(second.manifest.uploaded < 256 * BLOCK / 10, "it is compressed");
    let mut image = world.snapshots[1].clone();
    let written = world.update(&mut image, Some(&first.manifest), &second.manifest).await;
    assert_eq!((written.expect("updated"), &image), (256, world.open()));
}

#[tokio::test]
async fn any_backup_updates_to_any_other_through_merges_growth_and_a_change_of_format() {
    let (mut world, mut rng) = (World::new(), StdRng::seed_from_u64(2));
    world.size = 2 * SEGMENT;
    let mut kept = Vec::new();
    for round in 0..150 {
        world.is_compressed = round >= 10;
        world.is_full = round % 60 == 59;
        world.size += if round == 100 { WINDOW } else { 0 };
        let blocks = [0, 1, 2, 3, 700, 1023, 1024, world.size / BLOCK - 1];
        let writes = [(); 2].map(|()| (blocks[rng.random_range(0..8)], rng.random_range(0..5)));
        let new = world.back_up(&writes).await;
        let window = world.first_window(&new).await;
        assert!(window.segments.iter().all(|segment| segment.layers.len() <= 40));
        for old in &kept {
            let Backup { manifest, name } = old;
            let mut image = world.snapshots[position(&manifest.snapshot_id)].clone();
            world.update(&mut image, Some(manifest), &new.manifest).await.expect("updated");
            assert_eq!(image, *world.open(), "from {name} to {}", new.name);
        }
        kept.push(new);
        if kept.len() > 3 {
            let expired = kept.remove(rng.random_range(0..3));
            world.series.delete(&expired.name).await.expect("delete");
            assert!(world.series.collect_garbage().await.expect("collect"));
        }
        world.check_all().await;
    }
}

#[tokio::test]
async fn damage_to_a_pack_is_reported_and_a_damaged_summary_is_ignored() {
    let mut world = World::packed(SIZE);
    world.run(&[(0, 1), (1024, 2)], 9).await;
    for (key, intact) in world.objects().await {
        let mut flipped = intact.to_vec();
        flipped[intact.len() / 2] ^= 1;
        for damaged in [flipped.into(), intact.slice(1..), Bytes::new()] {
            world.bucket.put(&key, damaged).await.expect("put");
            world.series = Series::new(&world.bucket, world.series.name.clone());
            if key.ends_with("_summary") {
                assert_eq!(world.series.list_quickly().await.expect("list").backups.len(), 1);
                continue;
            }
            let error = curve_wire::with_causes(&world.restore(None).await.expect_err("damaged"));
            assert!(error.contains(&key), "{error}");
        }
        world.bucket.put(&key, intact).await.expect("put");
    }
}

#[tokio::test]
async fn the_data_of_expired_backups_is_freed_in_a_long_series_too() {
    let mut world = World::packed(SIZE);
    let mut most = 0;
    for round in 0..200_u64 {
        world.run(&[(0, round as u8 + 1)], 40).await;
        most = most.max(world.objects().await.len());
    }
    // A backup has four objects, and a pack stays until its layer is merged.
    assert!(most < 2 * 40 * 4, "{most} objects");
    world.check_all().await;
}

#[tokio::test]
async fn format_5_restores_and_has_no_garbage() {
    let world = World::new();
    world.load(include_str!("format_5.txt")).await;
    let group = Group::new(&world.bucket, "db");
    let (key, point) = group.find_latest(None).await.expect("a point");
    assert_eq!((&*key.name, key.sequence, key.generation), ("20270102-030405.678", 7, 0xc3));
    let member = &point.members[0];
    assert_eq!(group.series(member).expect("a name").name, world.series.name);
    assert_eq!(member.claim, r#"{"kind":"PersistentVolumeClaim"}"#);
    let image = world.restore(Some(&member.backup)).await.expect("restored");
    assert_eq!(image, Image::from([(0, 1), (9, 4), (1025, 3)]));
    let before = world.objects().await;
    assert!(world.series.collect_garbage().await.expect("collect"));
    assert!(world.objects().await == before);

    let value = world.bucket.get("record", |_| true).await.expect("get").expect("a record");
    let record = curve_api::proto::StandbyRecord { key: "site/db".into(), value, version: 1 };
    let records = standby::Records::decode(&[record]).expect("valid");
    let state = &records.groups["db"].states[0];
    assert_eq!((&state.point, &state.copies[0].member), (&key.name, member));
    assert_eq!(state.copies[0].snapshot, "standby-1-2@state");
}
