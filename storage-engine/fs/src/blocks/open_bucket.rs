//! A file system's bucket, with the settings that the MDS currently has for it.

use std::sync::Arc;
use std::time::Duration;

use curve_api::proto;
use curve_bucket::{Bucket, BucketError, BucketMetrics};
use curve_client::MdsClient;
use curve_types::VolumeId;
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::error::FsError;

/// How long denied requests are retried. During a key rotation, the S3 server may get the new keys
/// before the MDS does.
const DENIED_MAX: Duration = Duration::from_secs(60);
const DENIED_PAUSE: Duration = Duration::from_secs(1);
/// How often a stalled request looks for new settings. A replaced CA or proxy causes connection
/// errors, which the bucket retries for minutes.
const STALLED_POLL: Duration = Duration::from_secs(10);

/// A bucket whose credentials and options can change while it is in use.
pub struct OpenBucket {
    mds: MdsClient,
    id: VolumeId,
    /// The client, and the configuration from the MDS that it was opened with.
    current: RwLock<(proto::Bucket, Arc<Bucket>)>,
    /// When the keys were last fetched from the MDS.
    refreshed_at: tokio::sync::Mutex<Option<Instant>>,
    metrics: Arc<BucketMetrics>,
}

impl OpenBucket {
    pub fn new(
        mds: MdsClient,
        id: VolumeId,
        at: &proto::Bucket,
        metrics: Arc<BucketMetrics>,
    ) -> Result<Self, BucketError> {
        let current = RwLock::new((
            at.clone(),
            Arc::new(Bucket::open_with_metrics(at, id, metrics.clone())?),
        ));
        Ok(Self { mds, id, current, refreshed_at: tokio::sync::Mutex::default(), metrics })
    }

    pub fn current(&self) -> Arc<Bucket> {
        self.current.read().1.clone()
    }

    /// Runs a request. While it is denied or stalls, retries it with the MDS's current settings.
    pub async fn request<T, R>(&self, request: impl Fn(Arc<Bucket>) -> R) -> Result<T, FsError>
    where
        R: Future<Output = Result<T, BucketError>>,
    {
        let mut denied_since = None;
        loop {
            let bucket = self.current();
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
