//! Stores file blocks as immutable S3 objects under `PREFIX/FILE SYSTEM/`; see `FORMAT.md`.
//!
//! Servers, proxies and disks are not trusted: every 64 KiB of an object is followed by a CRC32C of
//! the data and its position. `plain` has the buckets of imports and exports.

mod cache;
mod check;
mod connection;
mod copies;
mod envelope;
mod error;
mod layout;
mod listing;
mod metrics;
mod objects;
mod ownership;
mod plain;
mod seal;
mod settings;
#[cfg(test)]
mod tests;
mod transport;
mod uploads;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use curve_api::proto;
use curve_types::{CHUNK_SIZE, VolumeId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::limit::LimitStore;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload};

pub use self::cache::{DiskCache, DiskCacheOptions};
use self::connection::{Connector, Environment};
pub use self::copies::{Copies, find_copies};
pub use self::error::BucketError;
use self::error::{is_absent, is_misdirected_listing};
pub use self::layout::Layout;
pub use self::metrics::{BucketMetrics, RequestMetrics};
pub use self::objects::{Object, Objects};
use self::ownership::{OWNER, Ownership};
pub use self::plain::{Destination, ImportedBlock, Listed, Listing, Mark, Page, Prefix};
use self::seal::{Part, Seal, UNIT};
use self::settings::{Settings, bad_certificates};
pub use self::settings::{trim_access, trim_location};
pub use self::transport::simulate;
use self::uploads::Uploader;

/// A whole chunk, and room for the overhead of its encryption.
const BLOCK_LEN_MAX: usize = CHUNK_SIZE as usize + UNIT;
/// Concurrent requests. Small files are bound by the server's latency, not by bandwidth.
const REQUESTS_MAX: usize = 32;
/// How long a failing or unresponsive server is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// Attempts after a checksum mismatch. Retries help with corruption in transit, not at rest.
const TRIES_MAX: usize = 3;

/// One file system's objects in a bucket.
pub struct Bucket {
    name: String,
    connector: Connector,
    metrics: Arc<BucketMetrics>,
    store: Arc<dyn ObjectStore>,
    uploader: Uploader,
    /// The common prefix of its objects.
    root: Path,
    layout: Layout,
    /// The id in the names and checksums of the objects. After a restore, it is that of the
    /// original file system.
    file_system: VolumeId,
    ownership: Ownership,
    /// The endpoint, if it may itself be the URL of a bucket. Version 0.1.0 accepted that, and then
    /// stored the objects in that bucket, with `name` as their first prefix.
    nested: Option<String>,
}

impl Bucket {
    /// Does not contact the server.
    pub fn open(at: &proto::Bucket, file_system: VolumeId) -> Result<Self, BucketError> {
        Self::open_with_metrics(at, file_system, Arc::default())
    }

    pub fn open_with_metrics(
        at: &proto::Bucket,
        file_system: VolumeId,
        metrics: Arc<BucketMetrics>,
    ) -> Result<Self, BucketError> {
        let settings = Settings::of_stored(at)?;
        let environment = Environment { metrics, ..Environment::of_process() };
        let origin = at.origin[..].try_into().map_or(file_system, VolumeId::from_bytes);
        let bucket =
            Self::connect(settings, &environment, &origin.to_string(), origin, RETRY_TIMEOUT)?;
        Ok(Self { ownership: Ownership::new(file_system, origin), ..bucket })
    }

    fn connect(
        settings: Settings,
        environment: &Environment,
        directory: &str,
        file_system: VolumeId,
        retry_timeout: Duration,
    ) -> Result<Self, BucketError> {
        let failed = |error| match settings.certificates.is_empty() {
            true => BucketError::Request { bucket: settings.name.clone(), error },
            // Their contents are first parsed when the client is built.
            false => bad_certificates(),
        };
        let connector = Connector::new(&settings, environment, retry_timeout).map_err(failed)?;
        let limit = |store| Arc::new(LimitStore::new(store, REQUESTS_MAX));
        let store = limit(connector.connect(&settings.url).map_err(failed)?);
        let checksumming = limit(connector.connect_with_checksums(&settings.url).map_err(failed)?);
        let Settings { name, endpoint, prefix, layout, .. } = settings;
        Ok(Self {
            name,
            connector,
            metrics: environment.metrics.clone(),
            uploader: Uploader::new(store.clone(), checksumming),
            store,
            root: prefix.join(directory),
            layout,
            file_system,
            ownership: Ownership::new(file_system, file_system),
            nested: (layout == Layout::Flat).then_some(endpoint),
        })
    }

    async fn within<T>(
        &self,
        after: Duration,
        request: impl Future<Output = Result<T, BucketError>>,
    ) -> Result<T, BucketError> {
        let silent = |_| BucketError::Silent { bucket: self.name.clone(), after };
        tokio::time::timeout(after, request).await.map_err(silent)?
    }

    /// Returns once the server has the block.
    pub async fn put(&self, block: u64, data: Bytes) -> Result<(), BucketError> {
        let (object, sealed) =
            (self.object(block), self.seal().units(block, 0, &data).collect::<PutPayload>());
        self.uploader.put(&object, sealed, PutMode::Overwrite).await.map_err(|it| self.failed(it))
    }

    /// Reads a range of a block through `cache`. Times out before the grace period of garbage
    /// blocks ends.
    pub async fn get(
        &self,
        block: u64,
        offset: u32,
        len: u32,
        cache: Option<&Arc<DiskCache>>,
    ) -> Result<Bytes, BucketError> {
        self.get_via(block, (offset, len), cache, |_| async { None }).await
    }

    /// Like `get`, but asks `shared` for a byte range of the object before it asks the server. The
    /// answer is verified like any other.
    pub async fn get_via<F: Future<Output = Option<Bytes>>>(
        &self,
        block: u64,
        (offset, len): (u32, u32),
        cache: Option<&Arc<DiskCache>>,
        shared: impl FnOnce(Range<u64>) -> F,
    ) -> Result<Bytes, BucketError> {
        let part = Part::new(block, offset, len);
        let read =
            self.seal().read(&part, (cache, &self.metrics), shared, self.get_verified(&part));
        self.within(RETRY_TIMEOUT, read).await
    }

    fn seal(&self) -> Seal {
        Seal(self.file_system)
    }

    /// Reads and verifies a block's whole object, and returns it with its checksums.
    pub async fn get_object(&self, block: u64) -> Result<Bytes, BucketError> {
        let whole = Part { bytes: 0..1, ..Part::new(block, 0, BLOCK_LEN_MAX as u32) };
        Ok(self.within(RETRY_TIMEOUT, self.get_verified(&whole)).await?.1)
    }

    /// Whether a block exists and has at least `len` bytes. Verifies only the last of them.
    pub async fn has(&self, block: u64, len: u32) -> Result<bool, BucketError> {
        match self.get(block, len - 1, 1, None).await {
            Ok(_) => Ok(true),
            Err(
                BucketError::Damaged { .. }
                | BucketError::Request { error: object_store::Error::NotFound { .. }, .. },
            ) => Ok(false),
            // A range beyond the end has no error of its own.
            Err(error) => match self.store.head(&self.object(block)).await {
                Ok(found) if found.size <= Part::new(block, len - 1, 1).object_range().start => {
                    Ok(false)
                }
                _ => Err(error),
            },
        }
    }

    /// Reads and verifies a range. Returns the data, and the raw bytes with their checksums.
    async fn get_verified(&self, part: &Part) -> Result<(Bytes, Bytes), BucketError> {
        let object = self.object(part.block);
        for _ in 0..TRIES_MAX {
            let sealed = self.store.get_range(&object, part.object_range()).await;
            let sealed = sealed.map_err(|error| self.failed(error))?;
            match self.seal().open(part, &sealed) {
                Some(data) => return Ok((data, sealed)),
                None => tracing::warn!(bucket = %self.name, %object, "object checksum mismatch"),
            }
        }
        Err(BucketError::Damaged { object })
    }

    /// Succeeds if the block is absent. Leaves it alone if another file system owns the objects.
    pub async fn delete(&self, block: u64) -> Result<(), BucketError> {
        self.remove_if_owner(&self.object(block)).await
    }

    /// Deletes all objects of the file system, unless another one owns them.
    pub async fn delete_all(&self) -> Result<(), BucketError> {
        match self.is_owner().await {
            // An earlier attempt has deleted everything.
            Err(BucketError::Missing { .. }) if self.list().await?.next().await.is_none() => {
                return Ok(());
            }
            Ok(false) => return Ok(()),
            verdict => verdict?,
        };
        // No restore must find a copy whose blocks are gone. A nested bucket has no copies.
        let copies = self.copies();
        for number in copies.numbers().await.unwrap_or_default() {
            copies.delete(number).await?;
        }
        let (found, owner) = (self.list().await?, &self.objects().path(OWNER));
        // Not `delete_stream`: it preserves order, so one slow response would stall the rest.
        let delete = |object: ObjectMeta| async move {
            match object.location == *owner {
                true => Ok(()),
                false => self.remove_if_owner(&object.location).await,
            }
        };
        found.try_for_each_concurrent(REQUESTS_MAX, delete).await?;
        self.remove_if_owner(owner).await
    }

    async fn remove_if_owner(&self, object: &Path) -> Result<(), BucketError> {
        if self.is_owner().await? { self.remove(object).await } else { Ok(()) }
    }

    async fn remove(&self, object: &Path) -> Result<(), BucketError> {
        self.ignore_absent(self.store.delete(object).await)
    }

    /// Whether this file system may delete objects, as of a few seconds ago.
    pub async fn is_owner(&self) -> Result<bool, BucketError> {
        self.ownership.check(&self.objects()).await
    }

    /// The file system that may delete objects.
    pub async fn owner(&self) -> Result<VolumeId, BucketError> {
        self.ownership.owner(&self.objects()).await
    }

    /// Makes this file system the owner in place of `from`. Returns the first block number that it
    /// may use: far above `unused`, and above those of every earlier owner. Idempotent.
    pub async fn take_over(&self, from: VolumeId, unused: u64) -> Result<u64, BucketError> {
        let taken = self.ownership.take(&self.objects(), from, unused).await?;
        taken.ok_or_else(|| BucketError::Displaced { root: self.root.clone() })
    }

    pub fn copies(&self) -> Copies<'_> {
        Copies::new(self)
    }

    fn objects(&self) -> Objects {
        Objects::under(
            self.name.clone(),
            self.store.clone(),
            self.uploader.clone(),
            self.root.clone(),
        )
    }

    /// Lists leaked blocks, which are unneeded and at least `age` old, with their object sizes.
    pub async fn list_leaked(
        &self,
        age: Duration,
        is_needed: impl Fn(u64) -> bool,
    ) -> Result<BTreeMap<u64, u64>, BucketError> {
        let (mut objects, mut left) = (self.list().await?, BTreeMap::new());
        while let Some(object) = objects.try_next().await? {
            let since = SystemTime::from(object.last_modified).elapsed();
            let block = self.layout.block(&self.root, &object.location);
            let block = block.filter(|block| since.is_ok_and(|s| s >= age) && !is_needed(*block));
            left.extend(block.map(|block| (block, object.size)));
        }
        Ok(left)
    }

    /// All objects under the root.
    async fn list(&self) -> Result<BoxStream<'_, Result<ObjectMeta, BucketError>>, BucketError> {
        let mut objects = self.store.list(Some(&self.root));
        let objects = match (objects.next().await, &self.nested) {
            (Some(Err(error)), Some(url)) if is_misdirected_listing(&error) => {
                self.list_nested(url).map_err(|error| self.failed(error))?
            }
            (None, _) => stream::empty().boxed(),
            (first, _) => stream::iter(first).chain(objects).boxed(),
        };
        Ok(objects.map_err(|error| self.failed(error)).boxed())
    }

    /// Lists the bucket at `url`, and names the objects as `store` does.
    fn list_nested(
        &self,
        url: &str,
    ) -> Result<BoxStream<'static, Result<ObjectMeta, Error>>, Error> {
        let outer = format!("{}/", self.name);
        let root = Path::parse(format!("{outer}{}", self.root))?;
        let objects = self.connector.connect(url)?.list(Some(&root)).map(move |object| {
            let object = object?;
            let key = object.location.as_ref();
            let location = Path::parse(key.strip_prefix(&outer).unwrap_or(key))?;
            Ok(ObjectMeta { location, ..object })
        });
        Ok(objects.boxed())
    }

    fn object(&self, block: u64) -> Path {
        self.layout.object(&self.root, block)
    }

    fn ignore_absent(&self, done: Result<(), Error>) -> Result<(), BucketError> {
        match done {
            Err(error) if is_absent(&error) => Ok(()),
            done => done.map_err(|error| self.failed(error)),
        }
    }

    fn failed(&self, error: Error) -> BucketError {
        BucketError::Request { bucket: self.name.clone(), error }
    }
}
