//! Backups that are killed, and what resumes or collects them.

use curve_api::proto;

use super::*;
use crate::format::Intent;
use crate::volume::resumable;

const LAYER: u64 = 256 + BLOCK;

/// One block in each of two segments of each of four windows.
fn scattered(byte: u8) -> Vec<(u64, u8)> {
    let offsets = (0..4).flat_map(|window| [0, SEGMENT].map(|at| window * WINDOW + at));
    offsets.map(|offset| (offset / BLOCK, byte)).collect()
}

impl World {
    fn with_windows() -> Self {
        Self { size: 4 * WINDOW, ..Self::new() }
    }

    /// Kills a backup of the open snapshot between the two segments of a window.
    async fn interrupt(&mut self, window: u64) {
        self.hangs_at = window * WINDOW + SEGMENT;
        let killed = tokio::time::timeout(Duration::from_secs(1), self.upload()).await;
        assert!(killed.is_err());
        self.hangs_at = u64::MAX;
    }

    /// Finishes the backup, and returns the number of blocks that this has read.
    async fn finish(&self) -> u64 {
        self.reads.store(0, Ordering::Relaxed);
        self.upload().await;
        self.check_all().await;
        self.reads.load(Ordering::Relaxed)
    }

    /// As if an hour had passed since every kill.
    async fn collect_later(&self, now: SystemTime) {
        for marker in self.series.markers.list().await.expect("list") {
            self.series.markers.delete(&marker.key).await.expect("delete");
        }
        assert!(self.series.collect_garbage_at(now).await.expect("collect"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_resumes_after_its_finished_windows_however_often_it_is_killed() {
    let mut world = World::with_windows();
    // A full backup, then an incremental one.
    for byte in [1, 2] {
        world.write(&scattered(byte));
        for window in [1, 0, 3] {
            world.interrupt(window).await;
            world.collect_later(SystemTime::now()).await;
        }
        assert_eq!(world.series.list().await.expect("list").backups.len() as u8, byte - 1);
        assert_eq!(world.finish().await, 2);
        let latest = world.series.find(None).await.expect("latest");
        assert_eq!(latest.manifest.uploaded, 8 * LAYER);
        world.collect_later(SystemTime::now()).await;
        world.check_all().await;
    }
    assert_eq!(world.objects().await.len(), 2 * (2 + 8 + 4), "nothing else is left");
}

#[tokio::test(start_paused = true)]
async fn a_finished_run_that_left_its_intent_is_not_resumed() {
    let mut world = World { is_full: true, ..World::with_windows() };
    let Backup { name, manifest } = world.back_up(&scattered(1)).await;
    world
        .series
        .announce(&Intent { name, manifest, is_full: true, ..Intent::default() })
        .await
        .expect("put");
    assert_eq!(world.finish().await, 8);
}

#[tokio::test(start_paused = true)]
async fn a_window_with_unreadable_layers_is_uploaded_again() {
    let mut world = World::with_windows();
    world.write(&scattered(1));
    world.interrupt(3).await;
    let run = world.series.unfinished().await.expect("list")[0].manifest.run;
    for segment in [0, 1] {
        let key = Key::layer(run, segment).to_string();
        world.series.data.put(&key, "corrupt".into()).await.expect("put");
    }
    assert_eq!(world.finish().await, 4);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_backup_is_collected_once_it_expires_or_is_deleted() {
    let mut world = World::with_windows();
    world.back_up(&scattered(1)).await;
    let before = world.objects().await;
    world.write(&scattered(2));
    world.interrupt(1).await;
    let expired = SystemTime::now() + INTENT_LIFETIME + Duration::from_secs(60);
    assert!(!world.series.collect_garbage_at(expired).await.expect("collect"), "it has a marker");
    world.collect_later(expired).await;
    assert!(world.objects().await == before);

    world.interrupt(1).await;
    world.collect_later(SystemTime::now()).await;
    assert_eq!(world.objects().await.len(), before.len() + 5, "an intent, a window, 3 layers");
    world.series.delete("2").await.expect("delete");
    world.collect_later(SystemTime::now()).await;
    assert!(world.objects().await == before);
}

#[tokio::test(start_paused = true)]
async fn a_window_with_lost_or_corrupt_objects_is_uploaded_again() {
    let mut world = World::with_windows();
    world.write(&scattered(1));
    world.interrupt(3).await;
    let run = world.series.unfinished().await.expect("list")[0].manifest.run;
    let data = &world.series.data;
    data.delete(&Key::layer(run, 1).to_string()).await.expect("delete");
    data.put(&Key::window(run, 1).to_string(), "corrupt".into()).await.expect("put");
    assert_eq!(world.finish().await, 6);
}

#[tokio::test(start_paused = true)]
async fn a_window_is_not_reused_without_its_base_or_for_another_snapshot() {
    for case in ["full", "base deleted", "next snapshot"] {
        let mut world = World::with_windows();
        world.back_up(&scattered(1)).await;
        world.write(&scattered(2));
        world.interrupt(3).await;
        match case {
            "full" => world.is_full = true,
            // Its layers are still listed, but a collection may be deleting them.
            "base deleted" => world.series.delete("1").await.expect("delete"),
            _ => world.write(&[(0, 3)]),
        }
        assert_eq!(world.finish().await, 8, "{case}");
    }
}

#[test]
fn a_volume_resumes_only_a_newer_backup_with_its_own_snapshot() {
    let manifest = |id: u8| Manifest {
        snapshot_id: vec![id].into(),
        created_unix_ms: id.into(),
        ..Manifest::default()
    };
    let intent =
        |id: u8| Intent { name: id.to_string(), manifest: manifest(id), ..Intent::default() };
    let snapshot = |id: u8, name: &str| {
        let mut snapshot = proto::Volume { id: vec![id].into(), ..proto::Volume::default() };
        snapshot.snapshot.get_or_insert_default().name = name.to_owned();
        snapshot
    };
    // A user named snapshot 3, and snapshot 4 is gone.
    let snapshots = [snapshot(1, "own-1"), snapshot(2, "own-2"), snapshot(3, "3")];
    let intents = [1, 2, 3, 4].map(intent);
    for (latest, expected) in [(None, Some("2")), (Some(1), Some("2")), (Some(2), None)] {
        let latest = latest.map(|id| Backup { name: String::new(), manifest: manifest(id) });
        let found = resumable(&intents, &snapshots, latest.as_ref(), "own-");
        assert_eq!(found.map(|(intent, _)| &*intent.name), expected);
    }
}
