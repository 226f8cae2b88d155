//! Stores file data. Each block is a chunk of a hidden volume, or an object in an S3 bucket.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_bucket::{Bucket, BucketError, BucketMetrics, DiskCache};
use curve_client::{AttachOptions, BlockDevice, BlockError, MdsClient, Session, Volume};
use curve_types::{CHUNK_SIZE, VolumeId};
use curve_wire::proto;
use parking_lot::RwLock;

use crate::error::FsError;
use crate::volume::{end_session, volume_id};

/// How long denied requests are retried. During a key rotation, the S3 server may get the new keys
/// before the MDS does.
const DENIED_MAX: Duration = Duration::from_secs(60);
const DENIED_PAUSE: Duration = Duration::from_secs(1);
/// How often a stalled request looks for new settings. A replaced CA or proxy causes connection
/// errors, which the bucket retries for minutes.
const STALLED_POLL: Duration = Duration::from_secs(10);
/// The largest block, and the size of a part of a file.
pub const BLOCK_LEN_MAX: u64 = CHUNK_SIZE;

pub enum BlockStore {
    Pool(Volume),
    Bucket(Box<OpenBucket>),
}

impl BlockStore {
    pub async fn attach(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        options: &AttachOptions,
    ) -> Result<Self, FsError> {
        let session = match file_system.bucket {
            Some(_) => None,
            None => Some(mds.attach(volume_id(&file_system.data_volume)?, options).await?),
        };
        let opened = Self::open(mds, file_system, session.clone()).await;
        if let (Err(_), Some(session)) = (&opened, &session) {
            end_session(mds, session).await;
        }
        opened
    }

    /// `session` is the data volume's, or `None` for a bucket.
    pub async fn open(
        mds: &MdsClient,
        file_system: &proto::FileSystem,
        session: Option<Session>,
    ) -> Result<Self, FsError> {
        if let Some(session) = session {
            return Ok(Self::Pool(Volume::open(mds.clone(), session).await?));
        }
        let (id, at) = (volume_id(&file_system.id)?, file_system.bucket.clone());
        let open = OpenBucket::new(mds.clone(), id, &at.unwrap_or_default())?;
        Ok(Self::Bucket(Box::new(open)))
    }

    /// Fails if this process cannot get credentials for the bucket. Without this check, a mount
    /// would buffer writes that it can never upload.
    pub async fn check_credentials(&self) -> Result<(), FsError> {
        let Self::Bucket(open) = self else { return Ok(()) };
        let bucket = open.current.read().1.clone();
        Ok(bucket.check_credentials().await?)
    }

    pub fn bucket_metrics(&self) -> Option<Arc<BucketMetrics>> {
        match self {
            Self::Pool(_) => None,
            Self::Bucket(open) => Some(open.metrics.clone()),
        }
    }

    pub fn is_pool(&self) -> bool {
        matches!(self, Self::Pool(_))
    }

    pub fn session(&self) -> Option<&Session> {
        match self {
            Self::Pool(volume) => Some(volume.session()),
            Self::Bucket(_) => None,
        }
    }

    /// Returns false, and caches nothing, if the blocks are not in a bucket or a cache is already
    /// set.
    pub fn use_cache(&self, cache: Arc<DiskCache>) -> bool {
        match self {
            Self::Pool(_) => false,
            Self::Bucket(open) => open.cache.set(cache).is_ok(),
        }
    }

    pub async fn detach(&self, mds: &MdsClient) {
        if let Self::Pool(volume) = self {
            end_session(mds, volume.session()).await;
        }
    }

    /// Whether the store has failed permanently.
    pub fn is_ended(&self) -> bool {
        matches!(self, Self::Pool(volume) if volume.is_ended())
    }

    /// Resolves with the cause once the store has failed permanently.
    pub async fn ended(&self) -> BlockError {
        match self {
            Self::Pool(volume) => volume.ended().await,
            Self::Bucket(_) => std::future::pending().await,
        }
    }

    /// Returns once the block is durable.
    pub async fn put(&self, block: u64, data: Bytes) -> Result<(), FsError> {
        match self {
            Self::Pool(volume) => Ok(volume.write(block * BLOCK_LEN_MAX, data).await?),
            Self::Bucket(open) => {
                let put = |bucket: Arc<Bucket>| {
                    let data = data.clone();
                    async move { bucket.put(block, data).await }
                };
                open.request(put).await
            }
        }
    }

    pub async fn get(&self, block: u64, offset: u32, len: u32) -> Result<Bytes, FsError> {
        match self {
            Self::Pool(volume) => {
                Ok(volume.read(block * BLOCK_LEN_MAX + u64::from(offset), len).await?)
            }
            Self::Bucket(open) => {
                let cache = open.cache.get();
                let get = |bucket: Arc<Bucket>| async move {
                    bucket.get(block, offset, len, cache).await
                };
                open.request(get).await
            }
        }
    }

    /// Whether a block exists and has at least `len` bytes.
    pub async fn has(&self, block: u64, len: u32) -> Result<bool, FsError> {
        let end = block * BLOCK_LEN_MAX + u64::from(len);
        match self {
            Self::Pool(volume) => Ok(!volume.changes_in(end - 1..end, None).await?.is_empty()),
            Self::Bucket(open) => {
                open.request(|bucket| async move { bucket.has(block, len).await }).await
            }
        }
    }

    pub async fn delete(&self, block: u64) -> Result<(), FsError> {
        match self {
            Self::Pool(volume) => Ok(volume.discard(block * BLOCK_LEN_MAX, BLOCK_LEN_MAX).await?),
            Self::Bucket(open) => {
                open.request(|bucket| async move { bucket.delete(block).await }).await
            }
        }
    }
}

/// A bucket whose credentials and options can change while it is in use.
pub struct OpenBucket {
    mds: MdsClient,
    id: VolumeId,
    /// The client, and the configuration from the MDS that it was opened with.
    current: RwLock<(proto::Bucket, Arc<Bucket>)>,
    /// When the keys were last fetched from the MDS.
    refreshed_at: tokio::sync::Mutex<Option<Instant>>,
    cache: OnceLock<Arc<DiskCache>>,
    metrics: Arc<BucketMetrics>,
}

impl OpenBucket {
    fn new(mds: MdsClient, id: VolumeId, at: &proto::Bucket) -> Result<Self, BucketError> {
        let metrics = Arc::<BucketMetrics>::default();
        let current = RwLock::new((
            at.clone(),
            Arc::new(Bucket::open_with_metrics(at, id, metrics.clone())?),
        ));
        Ok(Self {
            mds,
            id,
            current,
            refreshed_at: tokio::sync::Mutex::default(),
            cache: OnceLock::new(),
            metrics,
        })
    }

    /// Runs a request. While it is denied or stalls, retries it with the MDS's current settings.
    pub async fn request<T, R>(&self, request: impl Fn(Arc<Bucket>) -> R) -> Result<T, FsError>
    where
        R: Future<Output = Result<T, BucketError>>,
    {
        let mut denied_since = None;
        loop {
            let bucket = self.current.read().1.clone();
            let done = tokio::select! {
                biased;
                done = request(bucket.clone()) => done,
                () = self.replaced(&bucket) => continue,
            };
            match done {
                Err(error) if error.is_denied() => {
                    if denied_since.get_or_insert_with(Instant::now).elapsed() > DENIED_MAX {
                        return Err(error.into());
                    }
                    tracing::warn!(
                        %error, file_system = %self.id,
                        "bucket access denied; retrying with the current keys from the MDS"
                    );
                }
                done => return Ok(done?),
            }
            tokio::time::sleep(DENIED_PAUSE).await;
            self.refresh_keys().await?;
        }
    }

    /// Resolves once `bucket` is no longer the current client.
    async fn replaced(&self, bucket: &Arc<Bucket>) {
        loop {
            tokio::time::sleep(STALLED_POLL).await;
            if let Err(error) = self.refresh_keys().await {
                tracing::debug!(%error, file_system = %self.id, "failed to fetch bucket settings");
            }
            if !Arc::ptr_eq(&self.current.read().1, bucket) {
                return;
            }
        }
    }

    /// Fetches the keys and options, once for all concurrent callers.
    async fn refresh_keys(&self) -> Result<(), FsError> {
        let mut refreshed_at = self.refreshed_at.lock().await;
        if refreshed_at.is_some_and(|refreshed_at| refreshed_at.elapsed() < DENIED_PAUSE) {
            return Ok(());
        }
        *refreshed_at = Some(Instant::now());
        let found = self.mds.get_file_system(self.id).await?.bucket.unwrap_or_default();
        let mut current = self.current.write();
        if current.0 != found {
            let bucket =
                Arc::new(Bucket::open_with_metrics(&found, self.id, self.metrics.clone())?);
            *current = (found, bucket);
        }
        Ok(())
    }
}
