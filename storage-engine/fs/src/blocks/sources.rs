//! The buckets of a file system's imports, with the keys that the MDS currently has for them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::{self, SourceObject};
use curve_bucket::{BucketError, BucketMetrics, Prefix};
use curve_client::{MdsClient, MdsErrorKind};
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::error::FsError;

/// After failing for this long, a request looks for new settings, such as another CA or proxy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Sources {
    mds: MdsClient,
    file_system: Bytes,
    /// By the id of the import.
    open: RwLock<HashMap<u64, Arc<Source>>>,
    fetching: tokio::sync::Mutex<()>,
}

struct Source {
    settings: proto::Bucket,
    client: Arc<Prefix>,
    /// When the request for the settings began.
    fetched_at: Instant,
}

impl Sources {
    pub fn new(mds: MdsClient, file_system: Bytes) -> Self {
        Self { mds, file_system, open: RwLock::default(), fetching: tokio::sync::Mutex::default() }
    }

    /// A denied request is repeated only if the MDS has other keys.
    pub async fn read(
        &self,
        object: &SourceObject,
        range: Range<u64>,
        metrics: &Arc<BucketMetrics>,
    ) -> Result<Bytes, FsError> {
        let known = self.open.read().get(&object.import).cloned();
        let mut source = match known {
            Some(source) => source,
            None => Box::pin(self.fetch(object, metrics)).await?,
        };
        loop {
            let error = match source.client.read(object, range.clone()).await {
                Err(error) if error.is_denied() || error.is_outage() => error,
                done => return Ok(done?),
            };
            let current = Box::pin(self.fetch(object, metrics)).await?;
            if current.settings == source.settings {
                return Err(error.into());
            }
            source = current;
        }
    }

    /// The settings as of this call. Concurrent callers share a request.
    async fn fetch(
        &self,
        object: &SourceObject,
        metrics: &Arc<BucketMetrics>,
    ) -> Result<Arc<Source>, FsError> {
        let called_at = Instant::now();
        let _one_at_a_time = self.fetching.lock().await;
        let old = self.open.read().get(&object.import).cloned();
        if let Some(old) = old.as_ref().filter(|old| old.fetched_at > called_at) {
            return Ok(old.clone());
        }
        let fetched_at = Instant::now();
        let settings = match self.mds.import_source(&self.file_system, object.import).await {
            Err(error) if error.kind == MdsErrorKind::NotFound => {
                let key = String::from_utf8_lossy(&object.key).into_owned();
                return Err(BucketError::NoSource { key, reason: error.message }.into());
            }
            found => found?,
        };
        let client = match old.filter(|old| old.settings == settings) {
            Some(old) => old.client.clone(),
            None => Arc::new(Prefix::open(&settings, RETRY_TIMEOUT, metrics.clone())?),
        };
        let source = Arc::new(Source { settings, client, fetched_at });
        self.open.write().insert(object.import, source.clone());
        Ok(source)
    }
}
