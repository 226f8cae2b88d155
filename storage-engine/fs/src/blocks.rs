//! Stores file data. Each block is a chunk of a hidden volume, or an object in an S3 bucket. In a
//! file system with both, the block's number tells which.

mod cache_volume;
mod open_bucket;
mod pool_volume;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use curve_bucket::{Bucket, BucketMetrics, DiskCache};
use curve_client::{AttachOptions, BlockDevice, BlockError, MdsClient, Session};
use curve_types::{CHUNK_SIZE, VolumeId};
use curve_wire::file::MOVED_BLOCK;
use curve_wire::proto;

pub use self::cache_volume::{CACHE_TIMEOUT, CacheAttachment, CacheVolume, stored_len};
pub use self::open_bucket::OpenBucket;
use self::pool_volume::PoolVolume;
use crate::error::{FsError, malformed};
use crate::volume::{end_session, volume_id};

/// The largest block, and the size of a part of a file.
pub const BLOCK_LEN_MAX: u64 = CHUNK_SIZE;

pub struct BlockStore {
    mds: MdsClient,
    id: VolumeId,
    pool: Option<PoolVolume>,
    /// A bucket can be added while the file system is mounted.
    bucket: OnceLock<OpenBucket>,
    pub bucket_metrics: Arc<OnceLock<Arc<BucketMetrics>>>,
    disk_cache: OnceLock<Arc<DiskCache>>,
    pub shared_cache: CacheAttachment,
}

impl BlockStore {
    pub async fn attach(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        options: &AttachOptions,
    ) -> Result<Self, FsError> {
        let session = match &file_system.data_volume[..] {
            [] => None,
            id => Some(mds.attach(volume_id(id)?, options).await?),
        };
        let opened = Self::open(mds, file_system, session.clone()).await;
        if let (Err(_), Some(session)) = (&opened, &session) {
            end_session(mds, session).await;
        }
        opened
    }

    /// `session` is the data volume's, if there is one.
    async fn open(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        session: Option<Session>,
    ) -> Result<Self, FsError> {
        let pool = match session {
            Some(session) => Some(PoolVolume::open(mds, session).await?),
            None => None,
        };
        Self::new(mds, file_system, pool)
    }

    /// Like `open`, with the session of a previous process. Does not wait for the pool.
    pub fn resume(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        session: Option<Session>,
    ) -> Result<Self, FsError> {
        Self::new(mds, file_system, session.map(|session| PoolVolume::resume(mds, session)))
    }

    fn new(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        pool: Option<PoolVolume>,
    ) -> Result<Self, FsError> {
        let store = Self {
            mds: mds.clone(),
            id: volume_id(&file_system.id)?,
            pool,
            bucket: OnceLock::new(),
            bucket_metrics: Arc::default(),
            disk_cache: OnceLock::new(),
            shared_cache: CacheAttachment::new(mds.clone()),
        };
        if let Some(at) = &file_system.bucket {
            store.open_bucket(at)?;
        }
        Ok(store)
    }

    fn open_bucket(&self, at: &proto::Bucket) -> Result<&OpenBucket, FsError> {
        let new = OpenBucket::new(self.mds.clone(), self.id, at)?;
        let open = self.bucket.get_or_init(|| new);
        self.bucket_metrics.get_or_init(|| open.metrics.clone());
        Ok(open)
    }

    pub async fn bucket(&self) -> Result<&OpenBucket, FsError> {
        if let Some(open) = self.bucket.get() {
            return Ok(open);
        }
        let info = Box::pin(self.mds.get_file_system(self.id)).await?;
        self.open_bucket(&info.bucket.ok_or_else(malformed)?)
    }

    /// Fails if this process cannot get credentials for the bucket. Without this check, a mount
    /// would buffer writes that it can never upload.
    pub async fn check_credentials(&self) -> Result<(), FsError> {
        let Some(open) = self.bucket.get() else { return Ok(()) };
        Ok(open.current().check_credentials().await?)
    }

    pub fn has_pool(&self) -> bool {
        self.pool.is_some()
    }

    pub fn has_bucket(&self) -> bool {
        self.bucket.get().is_some()
    }

    pub fn is_in_bucket(&self, block: u64) -> bool {
        self.volume_of(block).is_none()
    }

    fn volume_of(&self, block: u64) -> Option<&PoolVolume> {
        self.pool.as_ref().filter(|_| block & MOVED_BLOCK == 0)
    }

    pub fn session(&self) -> Option<&Session> {
        self.pool.as_ref().map(|pool| &pool.session)
    }

    /// Returns false if there is no bucket to cache yet, or a cache is already set.
    pub fn use_cache(&self, cache: Arc<DiskCache>) -> bool {
        self.disk_cache.set(cache).is_ok() && self.has_bucket()
    }

    pub async fn detach(&self) {
        self.shared_cache.detach().await;
        if let Some(session) = self.session() {
            end_session(&self.mds, session).await;
        }
    }

    /// Whether the store has failed permanently.
    pub fn is_ended(&self) -> bool {
        self.pool.as_ref().is_some_and(PoolVolume::is_ended)
    }

    /// Resolves with the cause once the store has failed permanently.
    pub async fn ended(&self) -> BlockError {
        match &self.pool {
            Some(volume) => volume.ended().await,
            None => std::future::pending().await,
        }
    }

    /// Returns once the block is durable.
    pub async fn put(&self, block: u64, data: Bytes) -> Result<(), FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            return Ok(volume.write(block * BLOCK_LEN_MAX, data).await?);
        }
        let data = &data;
        self.bucket()
            .await?
            .request(|bucket| async move { bucket.put(block, data.clone()).await })
            .await
    }

    /// `shared` reads a range of the block's object from the shared cache.
    pub async fn get<F: Future<Output = Option<Bytes>>>(
        &self,
        block: u64,
        (offset, len): (u32, u32),
        shared: impl Fn(Range<u64>) -> F + Copy,
    ) -> Result<Bytes, FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            return Ok(volume.read(block * BLOCK_LEN_MAX + u64::from(offset), len).await?);
        }
        let cache = self.disk_cache.get();
        let get = |bucket: Arc<Bucket>| async move {
            bucket.get_via(block, (offset, len), cache, shared).await
        };
        Box::pin(self.bucket().await?.request(get)).await
    }

    /// A block's whole object, with its checksums.
    pub async fn get_object(&self, block: u64) -> Result<Bytes, FsError> {
        self.bucket().await?.request(|bucket| async move { bucket.get_object(block).await }).await
    }

    /// Whether a block exists and has at least `len` bytes.
    pub async fn has(&self, block: u64, len: u32) -> Result<bool, FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            let end = block * BLOCK_LEN_MAX + u64::from(len);
            return Ok(!volume.changes_in(end - 1..end, None).await?.is_empty());
        }
        self.bucket().await?.request(|bucket| async move { bucket.has(block, len).await }).await
    }

    pub async fn delete(&self, block: u64) -> Result<(), FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            return Ok(volume.discard(block * BLOCK_LEN_MAX, BLOCK_LEN_MAX).await?);
        }
        self.bucket().await?.request(|bucket| async move { bucket.delete(block).await }).await
    }
}
