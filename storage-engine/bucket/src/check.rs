//! Tests that a bucket allows every request that Curve makes, before a file system depends on it.

use std::time::Duration;

use bytes::Bytes;
use curve_api::proto;
use curve_types::VolumeId;
use futures::TryStreamExt;
use tokio::time::{Instant, timeout_at};

use crate::connection::Environment;
use crate::error::{is_misdirected_listing, lacks_permission, reason};
use crate::settings::Settings;
use crate::{Bucket, BucketError};

/// A user waits for the check.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// For all steps but the last. With `DELETE_TIMEOUT`, it stays below the 10 s after which a client
/// gives up on the MDS.
const TIMEOUT: Duration = Duration::from_secs(5);
const DELETE_TIMEOUT: Duration = Duration::from_secs(3);
/// No file has this block number.
const PROBE_BLOCK: u64 = u64::MAX;
const PROBE_DATA: &[u8] = b"curve";

/// What a step does, and the permission that it needs.
struct Step(&'static str, &'static str);

const WRITE: Step = Step("write", "s3:PutObject");
const READ: Step = Step("read", "s3:GetObject");
const LIST: Step = Step("list", "s3:ListBucket");
const DELETE: Step = Step("delete", "s3:DeleteObject");

impl Bucket {
    /// Checks that the bucket can hold a new file system `name`: validates the settings, then
    /// writes, reads, lists and deletes a block.
    pub async fn check(at: &proto::Bucket, name: &str) -> Result<(), BucketError> {
        Probe::of_new(at, name, &Environment::of_process())?.run().await
    }

    /// Like `check`, for a file system that exists and whose location cannot be corrected.
    pub async fn check_existing(at: &proto::Bucket, name: &str) -> Result<(), BucketError> {
        Probe::new(Settings::of_stored(at)?, name, &Environment::of_process())?.run().await
    }

    /// Checks that this process can get credentials, without a request to the bucket.
    pub async fn check_credentials(&self) -> Result<(), BucketError> {
        let credentials = self.connector.credentials.get_credential();
        let found = async { credentials.await.map(drop).map_err(|error| self.failed(error)) };
        self.within(TIMEOUT, found).await
    }
}

pub struct Probe {
    bucket: Bucket,
    /// For messages: the bucket's URL, and the proxy without its password.
    url: String,
}

impl Probe {
    pub fn of_new(
        at: &proto::Bucket,
        name: &str,
        environment: &Environment,
    ) -> Result<Self, BucketError> {
        let mut probe = Self::new(Settings::of_new(at)?, name, environment)?;
        probe.bucket.nested = None;
        Ok(probe)
    }

    /// The block is stored under the name, so that repeated checks leave at most one object behind.
    fn new(settings: Settings, name: &str, environment: &Environment) -> Result<Self, BucketError> {
        let url = match &settings.proxy {
            Some(proxy) => {
                format!("{} through proxy {}", settings.url, proxy.origin().ascii_serialization())
            }
            None => settings.url.clone(),
        };
        let id = VolumeId::default();
        Ok(Self { bucket: Bucket::connect(settings, environment, name, id, RETRY_TIMEOUT)?, url })
    }

    pub async fn run(&self) -> Result<(), BucketError> {
        let (bucket, deadline) = (&self.bucket, Instant::now() + TIMEOUT);
        self.step(WRITE, deadline, bucket.put(PROBE_BLOCK, Bytes::from_static(PROBE_DATA))).await?;
        let found = self.read_and_list(deadline).await;
        let deadline = Instant::now() + DELETE_TIMEOUT;
        found.and(self.step(DELETE, deadline, bucket.remove(&bucket.object(PROBE_BLOCK))).await)
    }

    async fn read_and_list(&self, deadline: Instant) -> Result<(), BucketError> {
        let bucket = &self.bucket;
        self.step(READ, deadline, bucket.get(PROBE_BLOCK, 0, PROBE_DATA.len() as u32, None))
            .await?;
        let object = &bucket.object(PROBE_BLOCK);
        let list = async {
            bucket.list().await?.try_any(|found| async move { found.location == *object }).await
        };
        if !self.step(LIST, deadline, list).await? {
            let cause = "a new object is missing from the listing; expected an endpoint without \
                         the name of a bucket";
            return Err(self.failed(&LIST, cause, false));
        }
        Ok(())
    }

    async fn step<T>(
        &self,
        step: Step,
        deadline: Instant,
        request: impl Future<Output = Result<T, BucketError>>,
    ) -> Result<T, BucketError> {
        let failure = match timeout_at(deadline, request).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(failure)) => failure,
            Err(_) => return Err(self.failed(&step, "the request timed out", false)),
        };
        let cause = match &failure {
            BucketError::Request { error, .. } if lacks_permission(error) => {
                format!("{}; grant the permission {}", reason(error), step.1)
            }
            BucketError::Request { error, .. }
                if step.0 == LIST.0 && is_misdirected_listing(error) =>
            {
                format!("{}; expected an endpoint without the name of a bucket", reason(error))
            }
            BucketError::Request { error, .. } => reason(error),
            other => other.to_string(),
        };
        Err(self.failed(&step, &cause, failure.is_denied()))
    }

    fn failed(&self, Step(action, _): &Step, cause: &str, is_denied: bool) -> BucketError {
        let Bucket { name, root, .. } = &self.bucket;
        let problem = format!("cannot {action} objects under prefix \"{root}/\": {cause}");
        BucketError::Check { bucket: name.clone(), url: self.url.clone(), problem, is_denied }
    }
}
