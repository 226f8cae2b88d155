//! A bucket in memory that counts its requests. It can also generate the windows and layers of a large
//! backup on demand, instead of keeping them.

use std::fmt;

use futures::stream::{self, BoxStream, StreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::*;
use crate::format::{Layer, Part, SEGMENTS_PER_WINDOW, Segment};

pub const WINDOWS: u64 = 2048;
pub const RUNS: Range<u64> = 1..9;
const DATA: &str = "db/data/_data";

#[derive(Debug, Default)]
pub struct Store {
    pub kept: InMemory,
    pub generates: bool,
    pub requests: Arc<AtomicU64>,
}

fn layer() -> Bytes {
    layer::encode(&[(0, vec![1; BLOCK as usize].into())])
}

pub fn window(number: u64) -> Bytes {
    let (len, sha256) = (layer().len() as u32, sha256(&layer()));
    let layers = Vec::from_iter(RUNS.map(|run| Layer {
        run,
        len,
        sha256: sha256.clone(),
        ..Layer::default()
    }));
    let numbers = number * SEGMENTS_PER_WINDOW..(number + 1) * SEGMENTS_PER_WINDOW;
    let segments = numbers.map(|number| Segment { number, layers: layers.clone() }).collect();
    seal(Format::Windowed, &Window { segments })
}

impl Store {
    /// Counts a request for an object, and returns its part if that may be generated.
    fn on_request(&self, path: &Path) -> Option<Part> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let key = path.as_ref().strip_prefix(DATA).filter(|_| self.generates)?;
        Some(Key::parse(key.trim_start_matches('/'))?.part)
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}

#[async_trait]
impl ObjectStore for Store {
    async fn put_opts(&self, path: &Path, data: PutPayload, how: PutOptions) -> Result<PutResult> {
        let is_kept = self.on_request(path).is_none_or(|part| part == Part::Index);
        self.kept.put_opts(path, if is_kept { data } else { PutPayload::new() }, how).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.kept.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let data = match self.on_request(path) {
            Some(Part::Layer(_)) => layer(),
            Some(Part::Window(number)) => window(number),
            _ => return self.kept.get_opts(path, options).await,
        };
        let temporary = InMemory::new();
        temporary.put(path, data.into()).await?;
        temporary.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let requests = self.requests.clone();
        let count = move |_: &Result<Path>| _ = requests.fetch_add(1, Ordering::Relaxed);
        self.kept.delete_stream(paths.inspect(count).boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if !self.generates || prefix.map(Path::as_ref) != Some(DATA) {
            return self.kept.list(prefix);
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
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.kept.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.kept.copy_opts(from, to, options).await
    }
}
