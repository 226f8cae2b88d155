//! The memory for a volume of 2 TiB with eight layers in every segment. The bucket generates that
//! backup's objects on demand, and every layer has one block.

use futures::StreamExt;
use prost::Message;

use super::store::{RUNS, Store, WINDOWS, window};
use super::*;
use crate::format::{SEGMENTS_PER_WINDOW, StoredIndex, WindowRef};

fn peak_memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("status");
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).expect("the peak");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("KiB") >> 10
}

#[tokio::test]
#[ignore = "long: 4 million layers, and it measures the whole process"]
async fn the_index_of_a_2_tib_volume_needs_little_memory() {
    let bucket = Objects::new(Arc::new(Store { generates: true, ..Store::default() }));
    let series = Series::new(&bucket, "db/data".parse().expect("name"));
    let mut world = World { bucket, series, size: WINDOWS * WINDOW, ..World::new() };
    let (run, segment_count) = (RUNS.end - 1, SEGMENTS_PER_WINDOW as u32);
    let reference =
        |number| WindowRef { number, run, sha256: sha256(&window(number)), segment_count };
    let windows = (0..WINDOWS).map(reference).collect();
    let index = Bytes::from(StoredIndex { segments: Vec::new(), windows }.encode_to_vec());
    let (index_sha256, snapshot_id, size) = (sha256(&index), vec![0, 0].into(), world.size);
    let manifest = Manifest { run, index_sha256, snapshot_id, size, ..Manifest::default() };
    world.series.data.put(&Key::index(run).to_string(), index).await.expect("put");
    world.series.manifests.put("0", seal(Format::Windowed, &manifest)).await.expect("put");

    assert!(world.series.collect_garbage().await.expect("collect"));
    // A restore reads all windows before it downloads. The test stops the download after 4 GiB.
    world.series.check_present(&manifest).await.expect("complete");
    let index = Index::read(&world.series, &manifest).await.expect("index");
    let extents = world.series.read(None, &index).take(1024);
    extents.try_for_each(async |_| Ok(())).await.expect("read");
    let writes = Vec::from_iter((0..WINDOWS).map(|window| (window * WINDOW / BLOCK, 2)));
    assert_eq!(world.back_up(&writes).await.manifest.uploaded, WINDOWS * (256 + BLOCK));
    let peak = peak_memory_mib();
    println!("peak memory: {peak} MiB");
    assert!(peak < 64, "{peak} MiB");
}
