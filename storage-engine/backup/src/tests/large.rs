//! The memory for a volume of 2 TiB with eight layers in every segment. The bucket generates that
//! backup's objects on demand, and every layer has one block.

use std::fmt;

use futures::stream::{self, BoxStream, StreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use prost::Message;

use super::*;
use crate::format::{Layer, Part, SEGMENTS_PER_WINDOW, Segment, StoredIndex, WindowRef};

const WINDOWS: u64 = 2048;
const RUNS: Range<u64> = 1..9;
const DATA: &str = "db/data/_data";

/// Keeps everything but windows and layers.
#[derive(Debug)]
struct Generated(InMemory);

fn layer() -> Bytes {
    layer::encode(&[(0, vec![1; BLOCK as usize].into())])
}

fn window(number: u64) -> Bytes {
    let (len, sha256) = (layer().len() as u32, sha256(&layer()));
    let layers = Vec::from_iter(RUNS.map(|run| Layer { run, len, sha256: sha256.clone() }));
    let numbers = number * SEGMENTS_PER_WINDOW..(number + 1) * SEGMENTS_PER_WINDOW;
    let segments = numbers.map(|number| Segment { number, layers: layers.clone() }).collect();
    seal(Format::Windowed, &Window { segments })
}

fn part(path: &Path) -> Option<Part> {
    Some(Key::parse(path.as_ref().strip_prefix(DATA)?.trim_start_matches('/'))?.part)
}

impl fmt::Display for Generated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("generated")
    }
}

#[async_trait]
impl ObjectStore for Generated {
    async fn put_opts(&self, path: &Path, data: PutPayload, how: PutOptions) -> Result<PutResult> {
        let is_kept = part(path).is_none_or(|part| part == Part::Index);
        self.0.put_opts(path, if is_kept { data } else { PutPayload::new() }, how).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.0.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let data = match part(path) {
            Some(Part::Layer(_)) => layer(),
            Some(Part::Window(number)) => window(number),
            _ => return self.0.get_opts(path, options).await,
        };
        let temporary = InMemory::new();
        temporary.put(path, data.into()).await?;
        temporary.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.0.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        if prefix.map(Path::as_ref) != Some(DATA) {
            return self.0.list(prefix);
        }
        let segments = 0..WINDOWS * SEGMENTS_PER_WINDOW;
        let keys = RUNS.flat_map(move |run| segments.clone().map(move |at| Key::layer(run, at)));
        let describe = |key: Key| ObjectMeta {
            location: Path::parse(format!("{DATA}/{key}")).expect("a path"),
            last_modified: SystemTime::now().into(),
            size: 0,
            e_tag: None,
            version: None,
        };
        stream::iter(keys.map(describe).map(Ok)).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.0.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.0.copy_opts(from, to, options).await
    }
}

fn peak_memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("status");
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).expect("the peak");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("KiB") >> 10
}

#[tokio::test]
#[ignore = "long: 4 million layers, and it measures the whole process"]
async fn the_index_of_a_2_tib_volume_needs_little_memory() {
    let bucket = Objects::new(Arc::new(Generated(InMemory::new())));
    let series = Series::new(&bucket, "db/data".parse().expect("name"));
    let mut world = World { bucket, series, size: WINDOWS * WINDOW, ..World::new() };
    let (run, segment_count) = (RUNS.end - 1, SEGMENTS_PER_WINDOW as u32);
    let reference =
        |number| WindowRef { number, run, sha256: sha256(&window(number)), segment_count };
    let windows = (0..WINDOWS).map(reference).collect();
    let index = Bytes::from(StoredIndex { segments: Vec::new(), windows }.encode_to_vec());
    let (index_sha256, snapshot_id, size) = (sha256(&index), vec![0].into(), world.size);
    let manifest = Manifest { run, index_sha256, snapshot_id, size, ..Manifest::default() };
    world.series.data.put(&Key::index(run).to_string(), index).await.expect("put");
    world.series.manifests.put("0", seal(Format::Windowed, &manifest)).await.expect("put");

    assert!(world.series.collect_garbage().await.expect("collect"));
    // A restore reads all windows before it downloads. The test stops the download after 4 GiB.
    world.series.check_present(&manifest).await.expect("complete");
    let index = Index::read(&world.series, &manifest).await.expect("index");
    let extents = world.series.read(&index, size).take(1024);
    extents.try_for_each(async |_| Ok(())).await.expect("read");
    let writes = Vec::from_iter((0..WINDOWS).map(|window| (window * WINDOW / BLOCK, 2)));
    assert_eq!(world.back_up(&writes).await.manifest.uploaded, WINDOWS * (256 + BLOCK));
    let peak = peak_memory_mib();
    println!("peak memory: {peak} MiB");
    assert!(peak < 64, "{peak} MiB");
}
