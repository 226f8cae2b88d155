//! Stores file data. Each block is a chunk of a hidden volume, or an object in an S3 bucket. In a
//! file system with both, the block's number tells which. Blocks are encrypted here, so the pool,
//! the bucket and both caches see only ciphertext. Imported blocks are read from their own buckets.

mod cache_volume;
mod encryption;
mod open_bucket;
mod pool_layout;
mod pool_volume;
mod sources;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use curve_api::file::MOVED_BLOCK;
use curve_api::proto::{self, Slice, SourceObject};
use curve_bucket::{Bucket, BucketMetrics, DiskCache, ImportedBlock};
use curve_client::{AttachOptions, BlockDevice, BlockError, MdsClient, Session};
use curve_crypto::Context;
use curve_types::{CHUNK_SIZE, VolumeId, ciphertext};
use futures::future::{join_all, try_join_all};

pub use self::cache_volume::{CACHE_TIMEOUT, CacheAttachment, CacheVolume, stored_len};
pub use self::encryption::Encryption;
pub use self::open_bucket::OpenBucket;
use self::pool_volume::PoolVolume;
use self::sources::Sources;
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
    sources: Sources,
    /// Set once it has a bucket, or has read an imported block.
    pub bucket_metrics: Arc<OnceLock<Arc<BucketMetrics>>>,
    disk_cache: OnceLock<Arc<DiskCache>>,
    pub shared_cache: CacheAttachment,
    pub encryption: Encryption,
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
            shared_cache: CacheAttachment::new(mds.clone(), pool.is_some()),
            sources: Sources::new(mds.clone(), file_system.id.clone()),
            mds: mds.clone(),
            id: volume_id(&file_system.id)?,
            pool,
            bucket: OnceLock::new(),
            bucket_metrics: Arc::default(),
            disk_cache: OnceLock::new(),
            encryption: Encryption::new(mds.clone(), !file_system.master_key.is_empty()),
        };
        if let Some(at) = &file_system.bucket {
            store.open_bucket(at)?;
        }
        Ok(store)
    }

    fn open_bucket(&self, at: &proto::Bucket) -> Result<&OpenBucket, FsError> {
        let new = OpenBucket::new(self.mds.clone(), self.id, at, self.metrics().clone())?;
        Ok(self.bucket.get_or_init(|| new))
    }

    pub fn metrics(&self) -> &Arc<BucketMetrics> {
        self.bucket_metrics.get_or_init(Arc::default)
    }

    pub async fn bucket(&self) -> Result<&OpenBucket, FsError> {
        if let Some(open) = self.bucket.get() {
            return Ok(open);
        }
        let info = Box::pin(self.mds.get_file_system(self.id)).await?;
        self.open_bucket(&info.bucket.ok_or_else(malformed)?)
    }

    /// Fails if this process cannot get the data key, or credentials for the bucket. Without this
    /// check, a mount would buffer writes that it can never upload.
    pub async fn check_credentials(&self) -> Result<(), FsError> {
        self.encryption.cipher().await?;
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

    /// Whether a part of the block may be in one of these chunks of the data volume, which are sorted.
    pub fn is_in_chunks(&self, block: u64, chunks: &[u32]) -> bool {
        let has = |at: Range<u64>| chunks.binary_search(&((at.start / CHUNK_SIZE) as u32)).is_ok();
        let len = if self.encryption.is_on() { 2 * CHUNK_SIZE } else { CHUNK_SIZE };
        !self.is_in_bucket(block) && self.extents(block, 0..len).is_ok_and(|mut all| all.any(has))
    }

    fn volume_of(&self, block: u64) -> Option<&PoolVolume> {
        self.pool.as_ref().filter(|_| block & MOVED_BLOCK == 0)
    }

    pub fn session(&self) -> Option<&Session> {
        self.pool.as_ref().map(|pool| &pool.session)
    }

    /// Only the first call has an effect.
    pub fn use_cache(&self, cache: Arc<DiskCache>) {
        self.disk_cache.get_or_init(|| cache);
    }

    pub fn disk_cache_size(&self) -> Option<u64> {
        self.disk_cache.get().map(|cache| cache.bytes_max())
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
        let data = match self.encryption.cipher().await? {
            Some(cipher) => cipher.encrypt_padded(Context::Block(block), &data).into(),
            None => data,
        };
        if let Some(pool) = self.volume_of(block) {
            let (volume, mut rest) = (pool.volume().await?, data);
            let extents = self.extents(block, 0..rest.len() as u64)?;
            let write =
                |at: Range<u64>| volume.write(at.start, rest.split_to(len_of(&at) as usize));
            // No write is abandoned, or it could land after a retry.
            let written = join_all(extents.map(write)).await;
            return Ok(written.into_iter().collect::<Result<(), _>>()?);
        }
        let data = &data;
        self.bucket()
            .await?
            .request(|bucket| async move { bucket.put(block, data.clone()).await })
            .await
    }

    /// The data of a slice that is not inline. `shared` reads a range of its block's object from the
    /// shared cache.
    pub async fn get<F: Future<Output = Option<Bytes>>>(
        &self,
        slice: &Slice,
        shared: impl Fn(Range<u64>) -> F + Copy,
    ) -> Result<Bytes, FsError> {
        let Slice { block, offset, len, .. } = *slice;
        if slice.is_imported() {
            let imported = ImportedBlock::of(slice).ok_or_else(malformed)?;
            let caches = (self.disk_cache.get(), &**self.metrics());
            let download = |range| self.download(&imported.source, range);
            return Box::pin(imported.read((offset, len), caches, shared, download)).await;
        }
        let cipher = self.encryption.cipher().await?;
        let range = offset as usize..offset as usize + len as usize;
        let stored = self.stored_range(&range);
        let stored =
            self.get_stored(block, (stored.start as u32, stored.len() as u32), shared).await?;
        match cipher {
            Some(cipher) => encryption::decrypt(cipher, Context::Block(block), &range, &stored),
            None => Ok(stored),
        }
    }

    /// The stored bytes that are needed to read a range of a block.
    fn stored_range(&self, range: &Range<usize>) -> Range<usize> {
        if self.encryption.is_on() { ciphertext::span(range) } else { range.clone() }
    }

    fn extents(
        &self,
        block: u64,
        range: Range<u64>,
    ) -> Result<impl Iterator<Item = Range<u64>> + use<>, BlockError> {
        pool_layout::extents(block, range, self.encryption.is_on())
    }

    async fn get_stored<F: Future<Output = Option<Bytes>>>(
        &self,
        block: u64,
        (offset, len): (u32, u32),
        shared: impl Fn(Range<u64>) -> F + Copy,
    ) -> Result<Bytes, FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            let extents = self.extents(block, offset.into()..u64::from(offset) + u64::from(len))?;
            let read = try_join_all(extents.map(|at| volume.read(at.start, len_of(&at) as u32)));
            return Ok(concat(read.await?));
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

    /// Like `get_object`, for the block of a slice, which may be imported.
    pub async fn get_object_of(&self, slice: &Slice) -> Result<Bytes, FsError> {
        if !slice.is_imported() {
            return self.get_object(slice.block).await;
        }
        let imported = ImportedBlock::of(slice).ok_or_else(malformed)?;
        imported.fetch(|range| self.download(&imported.source, range)).await
    }

    /// Reads a range of an imported object from its bucket.
    pub async fn download(
        &self,
        object: &SourceObject,
        range: Range<u64>,
    ) -> Result<Bytes, FsError> {
        self.sources.read(object, range, self.metrics()).await
    }

    /// Whether a block exists and has at least `len` bytes.
    pub async fn has(&self, block: u64, len: u32) -> Result<bool, FsError> {
        let len = self.stored_range(&(0..len as usize)).end as u32;
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            for Range { end, .. } in self.extents(block, 0..len.into())? {
                if volume.changes_in(end - 1..end, None).await?.is_empty() {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        self.bucket().await?.request(|bucket| async move { bucket.has(block, len).await }).await
    }

    pub async fn delete(&self, block: u64) -> Result<(), FsError> {
        if let Some(pool) = self.volume_of(block) {
            let volume = pool.volume().await?;
            let chunks = if self.encryption.is_on() { 2 } else { 1 };
            // A block whose number is too high was never stored.
            for chunk in self.extents(block, 0..chunks * CHUNK_SIZE).into_iter().flatten() {
                volume.discard(chunk.start, CHUNK_SIZE).await?;
            }
            return Ok(());
        }
        self.bucket().await?.request(|bucket| async move { bucket.delete(block).await }).await
    }
}

fn len_of(range: &Range<u64>) -> u64 {
    range.end - range.start
}

/// Does not copy a single piece.
pub fn concat(pieces: Vec<Bytes>) -> Bytes {
    if let [whole] = &pieces[..] { whole.clone() } else { pieces.concat().into() }
}
