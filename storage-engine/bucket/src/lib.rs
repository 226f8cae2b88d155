//! Stores file blocks as immutable S3 objects named `PREFIX/FILE SYSTEM/BLOCK`.
//!
//! Servers, proxies and disks are not trusted: every 64 KiB of an object is followed by a CRC32C of
//! the data and its position.

mod cache;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use curve_types::{VolumeId, crc32c};
use curve_wire::proto;
use futures::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::limit::LimitStore;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, Error, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload,
    RetryConfig,
};
use thiserror::Error;

pub use self::cache::{DiskCache, DiskCacheOptions};

/// Bytes per checksum, and therefore the granularity of reads.
const UNIT: usize = 64 << 10;
const CHECKSUM: usize = size_of::<u32>();
/// Concurrent requests. Small files are bound by the server's latency, not by bandwidth.
const REQUESTS_MAX: usize = 32;
/// Enough for one block at full concurrency over 10 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a failing or unresponsive server is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Shorter limits for `check`, which a user waits for.
const CHECK_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// Attempts after a checksum mismatch. Retries help with corruption in transit, not at rest.
const TRIES_MAX: usize = 3;
const DEFAULT_REGION: &str = "us-east-1";
/// Some servers return whole HTML pages as errors.
const REASON_LEN_MAX: usize = 300;
/// The block number that `check` uses. No file has it.
const PROBE_BLOCK: u64 = u64::MAX;

/// Why a bucket is misconfigured or a request failed.
#[derive(Debug, Error)]
pub enum BucketError {
    #[error("{field} is {value:?}: expected {expected}")]
    Setting { field: &'static str, value: String, expected: &'static str },
    #[error("bucket {bucket:?}: {}", reason(.error))]
    Request { bucket: String, error: Error },
    #[error("bucket {bucket:?}: request timed out after {} s", .after.as_secs())]
    Silent { bucket: String, after: Duration },
    #[error("object {object} is corrupt: checksum mismatch or truncated")]
    Damaged { object: Path },
}

impl BucketError {
    /// Whether the server rejected the credentials.
    pub fn is_denied(&self) -> bool {
        let denied = |error: &Error| {
            matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
        };
        matches!(self, Self::Request { error, .. } if denied(error))
    }
}

/// One file system's objects in a bucket.
pub struct Bucket {
    name: String,
    store: Arc<dyn ObjectStore>,
    /// The common prefix of its objects.
    root: Path,
    file_system: VolumeId,
}

impl Bucket {
    /// Does not contact the server.
    pub fn open(at: &proto::Bucket, file_system: VolumeId) -> Result<Self, BucketError> {
        Self::with_retry_timeout(at, &file_system.to_string(), file_system, RETRY_TIMEOUT)
    }

    fn with_retry_timeout(
        at: &proto::Bucket,
        directory: &str,
        file_system: VolumeId,
        retry_timeout: Duration,
    ) -> Result<Self, BucketError> {
        validate(at)?;
        curve_wire::tls::install_crypto_provider();
        let failed = |error| BucketError::Request { bucket: at.name.clone(), error };
        let root = Path::parse(&at.prefix).map_err(|error| failed(error.into()))?;
        let region = if at.region.is_empty() { DEFAULT_REGION } else { &at.region };
        let backoff = BackoffConfig { max_backoff: BACKOFF_MAX, ..BackoffConfig::default() };
        let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout };
        let mut server = AmazonS3Builder::new()
            .with_bucket_name(&at.name)
            .with_region(region)
            .with_access_key_id(&at.access_key)
            .with_secret_access_key(&at.secret_key)
            .with_client_options(ClientOptions::new().with_timeout(REQUEST_TIMEOUT))
            // Not every server supports bulk deletes.
            .with_disable_bulk_delete(true)
            .with_retry(retry);
        if !at.endpoint.is_empty() {
            let is_plain = at.endpoint.starts_with("http://");
            server = server.with_endpoint(&at.endpoint).with_allow_http(is_plain);
        }
        let store = LimitStore::new(server.build().map_err(failed)?, REQUESTS_MAX);
        let root = root.join(directory);
        Ok(Self { name: at.name.clone(), store: Arc::new(store), root, file_system })
    }

    /// Checks that the bucket can hold a file system `name`, by writing, reading and deleting a
    /// block.
    pub async fn check(at: &proto::Bucket, name: &str) -> Result<(), BucketError> {
        let bucket = Self::with_retry_timeout(at, name, VolumeId::default(), CHECK_RETRY_TIMEOUT)?;
        let tried = async {
            let data = Bytes::from_static(b"curve");
            bucket.put(PROBE_BLOCK, data.clone()).await?;
            bucket.get(PROBE_BLOCK, 0, data.len() as u32, None).await?;
            bucket.delete(PROBE_BLOCK).await
        };
        bucket.within(CHECK_TIMEOUT, tried).await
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
        let (object, sealed) = (self.object(block), self.seal(block, &data));
        let mut more = 1..TRIES_MAX;
        loop {
            match self.store.put(&object, sealed.clone()).await {
                Err(error) if is_transient(&error) && more.next().is_some() => {
                    let (bucket, reason) = (&self.name, reason(&error));
                    tracing::warn!(%bucket, %object, %reason, "upload failed in transit, retrying");
                }
                done => return done.map(drop).map_err(|error| self.failed(error)),
            }
        }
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
        let part = Part::new(block, offset, len);
        let got = async {
            let Some(cache) = cache else { return Ok(self.get_verified(&part).await?.0) };
            let id = (self.file_system, block);
            let found = cache.read(id, part.object_range()).await;
            let found = found.and_then(|sealed| self.unseal(&part, sealed));
            cache.record_lookup(found.is_some(), len);
            if let Some(data) = found {
                return Ok(data);
            }
            let (data, sealed) = self.get_verified(&part).await?;
            cache.insert(id, part.object_range().start, sealed).await;
            Ok(data)
        };
        self.within(RETRY_TIMEOUT, got).await
    }

    /// Reads and verifies a range. Returns the data, and the raw bytes with their checksums.
    async fn get_verified(&self, part: &Part) -> Result<(Bytes, Bytes), BucketError> {
        let object = self.object(part.block);
        for _ in 0..TRIES_MAX {
            let sealed = self.store.get_range(&object, part.object_range()).await;
            let sealed = sealed.map_err(|error| self.failed(error))?;
            match self.unseal(part, sealed.to_vec()) {
                Some(data) => return Ok((data, sealed)),
                None => tracing::warn!(bucket = %self.name, %object, "object checksum mismatch"),
            }
        }
        Err(BucketError::Damaged { object })
    }

    /// Succeeds if the block is absent.
    pub async fn delete(&self, block: u64) -> Result<(), BucketError> {
        self.ignore_absent(self.store.delete(&self.object(block)).await)
    }

    /// Deletes all objects of the file system.
    pub async fn delete_all(&self) -> Result<(), BucketError> {
        let found = self.store.list(Some(&self.root)).map_err(|error| self.failed(error));
        // Not `delete_stream`: it preserves order, so one slow response would stall the rest.
        let delete = |object: ObjectMeta| async move {
            self.ignore_absent(self.store.delete(&object.location).await)
        };
        found.try_for_each_concurrent(REQUESTS_MAX, delete).await
    }

    /// Lists leaked blocks, which are unneeded and at least `age` old, with their object sizes.
    pub async fn list_leaked(
        &self,
        age: Duration,
        is_needed: impl Fn(u64) -> bool,
    ) -> Result<BTreeMap<u64, u64>, BucketError> {
        let (mut objects, mut left) = (self.store.list(Some(&self.root)), BTreeMap::new());
        while let Some(object) = objects.try_next().await.map_err(|error| self.failed(error))? {
            let since = SystemTime::from(object.last_modified).elapsed();
            let block = object.location.filename().and_then(|name| name.parse().ok());
            let block = block.filter(|block| since.is_ok_and(|s| s >= age) && !is_needed(*block));
            left.extend(block.map(|block| (block, object.size)));
        }
        Ok(left)
    }

    /// Includes the position, so that data of another block or file system is detected. Never 0, so
    /// that a hole in a cached object does not verify.
    fn checksum(&self, block: u64, unit: usize, data: &[u8]) -> [u8; CHECKSUM] {
        let place = [block.to_le_bytes(), (unit as u64).to_le_bytes()].concat();
        crc32c(&[&self.file_system.to_bytes(), &place, data]).max(1).to_le_bytes()
    }

    /// Encodes a block as an object, with a checksum after each unit.
    fn seal(&self, block: u64, data: &Bytes) -> PutPayload {
        let units = (0..data.len()).step_by(UNIT);
        let units = units.map(|at| data.slice(at..data.len().min(at + UNIT)));
        let sealed = units.enumerate().flat_map(|(number, unit)| {
            let checksum = Bytes::copy_from_slice(&self.checksum(block, number, &unit));
            [unit, checksum]
        });
        sealed.collect()
    }

    /// Verifies whole units and extracts the requested range. `None` if it is truncated or corrupt.
    fn unseal(&self, part: &Part, mut sealed: Vec<u8>) -> Option<Bytes> {
        // Strip the checksums in place.
        let mut len = 0;
        for (number, at) in (0..sealed.len()).step_by(UNIT + CHECKSUM).enumerate() {
            let end = sealed.len().min(at + UNIT + CHECKSUM);
            let (unit, found) = sealed[at..end].split_last_chunk::<CHECKSUM>()?;
            if *found != self.checksum(part.block, part.units.start + number, unit) {
                return None;
            }
            sealed.copy_within(at..end - CHECKSUM, len);
            len += end - CHECKSUM - at;
        }
        let begins = part.units.start * UNIT;
        let wanted = part.bytes.start - begins..part.bytes.end - begins;
        (wanted.end <= len).then(|| Bytes::from(sealed).slice(wanted))
    }

    fn object(&self, block: u64) -> Path {
        self.root.clone().join(block.to_string())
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

/// A byte range of a block, and the checksum units that cover it.
struct Part {
    block: u64,
    bytes: Range<usize>,
    units: Range<usize>,
}

impl Part {
    fn new(block: u64, offset: u32, len: u32) -> Self {
        let bytes = offset as usize..(offset + len) as usize;
        let units = bytes.start / UNIT..bytes.end.div_ceil(UNIT);
        Self { block, bytes, units }
    }

    /// The byte range of those units in the object.
    fn object_range(&self) -> Range<u64> {
        let place = |unit: usize| (unit * (UNIT + CHECKSUM)) as u64;
        place(self.units.start)..place(self.units.end)
    }
}

fn validate(at: &proto::Bucket) -> Result<(), BucketError> {
    let refused = |field, value: &str, expected| {
        Err(BucketError::Setting { field, value: value.to_owned(), expected })
    };
    let is_url = ["http://", "https://"].iter().any(|scheme| at.endpoint.starts_with(scheme));
    if !at.endpoint.is_empty() && !is_url {
        return refused("endpoint", &at.endpoint, "http(s)://HOST[:PORT]");
    }
    if at.name.is_empty() || at.name.contains('/') {
        return refused("bucket", &at.name, "the name of a bucket");
    }
    if at.access_key.is_empty() || at.secret_key.is_empty() {
        return refused("access key", &at.access_key, "both an access key and a secret key");
    }
    Ok(())
}

/// Whether the object or the whole bucket is missing.
fn is_absent(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. }) || reason(error).contains("NoSuchBucket")
}

/// Whether a retry may succeed. Servers return 400 for an upload that is corrupted or stalls in
/// transit, and `object_store` does not retry client errors.
fn is_transient(error: &Error) -> bool {
    let reason = reason(error);
    ["XAmzContentSHA256Mismatch", "RequestTimeout"].iter().any(|code| reason.contains(code))
}

/// Extracts the S3 error message and code from the XML in the error, or else the innermost cause.
fn reason(error: &Error) -> String {
    let text = curve_wire::with_causes(error);
    let value = |tag: &str| {
        let (_, rest) = text.split_once(&format!("<{tag}>"))?;
        rest.split_once("</").map(|(value, _)| value.to_owned())
    };
    let mut reason = match (value("Code"), value("Message")) {
        (Some(code), Some(message)) => format!("{message} ({code})"),
        _ => {
            let first: &dyn std::error::Error = error;
            let causes = std::iter::successors(Some(first), |error| error.source());
            causes.last().map(ToString::to_string).unwrap_or_default()
        }
    };
    reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
    reason
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use object_store::memory::InMemory;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// The bucket of the file system with this root.
    fn bucket(store: &Arc<InMemory>, root: &str) -> Bucket {
        let file_system = VolumeId::from_bytes([root.len() as u8; 16]);
        Bucket { name: "files".into(), store: store.clone(), root: root.into(), file_system }
    }

    /// Not a multiple of a unit.
    fn data() -> Bytes {
        (0..UNIT * 3 + 100).map(|n| (n / 7) as u8).collect()
    }

    #[tokio::test]
    async fn any_range_of_a_block_is_read_as_it_was_written() {
        let (bucket, data) = (bucket(&Arc::default(), "a/1"), data());
        bucket.put(7, data.clone()).await.expect("put");
        let ends = [0, 1, 5, UNIT - 1, UNIT, UNIT + 1, 3 * UNIT, data.len() - 1, data.len()];
        for (from, to) in ends.iter().flat_map(|from| ends.iter().map(move |to| (*from, *to))) {
            if from < to {
                let got = bucket.get(7, from as u32, (to - from) as u32, None).await.expect("get");
                assert!(got == data[from..to], "{from} to {to}");
            }
        }
        let longer = bucket.get(7, 0, data.len() as u32 + 1, None).await;
        assert!(longer.is_err(), "it is not so long");
    }

    #[tokio::test]
    async fn an_upload_that_did_not_arrive_intact_is_sent_again() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let at = proto::Bucket {
            name: "files".into(),
            endpoint: format!("http://{}", listener.local_addr().expect("address")),
            access_key: "a".into(),
            secret_key: "b".into(),
            ..Default::default()
        };
        let data = Bytes::from_static(b"curve");
        let sealed_len = data.len() + CHECKSUM;
        let refusal = "<Code>XAmzContentSHA256Mismatch</Code><Message>It differs</Message>";
        let answers = [("400 Bad Request", refusal), ("200 OK", "")];
        tokio::spawn(async move {
            for (status, body) in answers {
                let (mut stream, _) = listener.accept().await.expect("accept");
                let mut request = Vec::new();
                let is_whole = |request: &[u8]| {
                    let head = request.windows(4).position(|bytes| bytes == b"\r\n\r\n");
                    head.is_some_and(|at| request.len() == at + 4 + sealed_len)
                };
                while !is_whole(&request) {
                    assert!(stream.read_buf(&mut request).await.expect("read") > 0);
                }
                let head =
                    format!("ETag: 1\r\nConnection: close\r\nContent-Length: {}", body.len());
                let answer = format!("HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}");
                stream.write_all(answer.as_bytes()).await.expect("answer");
            }
        });
        let bucket = Bucket::open(&at, VolumeId::random()).expect("open");
        bucket.put(7, data).await.expect("the second time");
    }

    #[tokio::test]
    async fn corrupt_or_misplaced_objects_are_never_returned() {
        let store = Arc::default();
        let (other, bucket, data) = (bucket(&store, "a/12"), bucket(&store, "a/1"), data());
        bucket.put(7, data.clone()).await.expect("put");
        let whole = bucket.store.get(&bucket.object(7)).await.expect("get").bytes().await;
        let whole = whole.expect("its bytes");
        let len = data.len() as u32;
        for bit in (0..whole.len() * 8).step_by(99_991) {
            let mut flipped = whole.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            bucket.store.put(&bucket.object(7), flipped.into()).await.expect("put");
            let damaged = bucket.get(7, 0, len, None).await;
            assert!(matches!(damaged, Err(BucketError::Damaged { .. })), "bit {bit}");
        }
        // Truncated at a unit boundary, the remaining units still verify.
        for len_left in [0, 1, UNIT + CHECKSUM, whole.len() - 1] {
            let cut = whole.slice(..len_left);
            bucket.store.put(&bucket.object(7), cut.into()).await.expect("put");
            assert!(bucket.get(7, 0, len, None).await.is_err(), "{len_left} bytes");
        }
        for wrong in [bucket.object(8), other.object(7)] {
            store.put(&wrong, whole.clone().into()).await.expect("put");
        }
        assert!(bucket.get(8, 0, len, None).await.is_err(), "it is another block's");
        assert!(other.get(7, 0, len, None).await.is_err(), "it is another file system's");
    }

    fn cache(directory: &TempDir, bytes_max: u64) -> Arc<DiskCache> {
        let directory = directory.path().join("cache");
        let options = DiskCacheOptions { directory, bytes_max, bytes_per_second: 0 };
        let cache = DiskCache::new(options);
        cache.open().expect("open");
        Arc::new(cache)
    }

    #[tokio::test]
    async fn cached_ranges_need_no_server() {
        let (store, directory) = (Arc::default(), TempDir::new().expect("directory"));
        let (bucket, data) = (bucket(&store, "a/1"), data());
        let first = cache(&directory, u64::MAX);
        let get = async |cache: &Arc<DiskCache>, range: Range<usize>| {
            let got = bucket.get(7, range.start as u32, range.len() as u32, Some(cache)).await;
            assert!(got.is_err() || got.as_ref().is_ok_and(|got| *got == data[range]));
            got.is_ok()
        };
        bucket.put(7, data.clone()).await.expect("put");
        // All but the second unit.
        assert!(get(&first, 5..9).await && get(&first, UNIT * 2..data.len()).await);
        first.flush().await;
        bucket.delete(7).await.expect("delete");
        let files = std::fs::read_dir(directory.path().join("cache")).expect("list");
        let files: Vec<_> = files.map(|file| file.expect("file").path()).collect();
        drop(first);

        let next = cache(&directory, u64::MAX);
        assert!(get(&next, 0..UNIT).await && get(&next, UNIT * 2 + 1..data.len()).await);
        assert!(!get(&next, UNIT - 1..UNIT + 1).await, "it was never read");
        for file in files.iter().filter(|file| !file.ends_with("lock")) {
            let file = std::fs::File::options().write(true).open(file).expect("open");
            file.write_all_at(&[data[100] ^ 1], 100).expect("damage");
        }
        assert!(!get(&next, 0..UNIT).await && get(&next, UNIT * 3..data.len()).await);
        bucket.put(7, data.clone()).await.expect("put");
        assert!(get(&next, 0..UNIT).await, "the server has it");
        next.flush().await;
        bucket.delete(7).await.expect("delete");
        assert!(get(&next, 0..UNIT).await, "the cache was repaired");
    }

    #[tokio::test]
    async fn the_least_recently_used_objects_are_evicted() {
        let (store, directory) = (Arc::default(), TempDir::new().expect("directory"));
        let (bucket, data) = (bucket(&store, "a/1"), data());
        let len = data.len() as u64;
        let limited = cache(&directory, len * 5 / 2);
        let get = async |block| bucket.get(block, 0, len as u32, Some(&limited)).await.is_ok();
        for block in [1, 2, 1, 3] {
            bucket.put(block, data.clone()).await.expect("put");
            assert!(get(block).await);
            limited.flush().await;
            // A reopened cache orders by file times, whose granularity is the kernel's tick.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        bucket.delete_all().await.expect("delete");
        assert_eq!((get(1).await, get(2).await, get(3).await), (true, false, true));
        let options = DiskCacheOptions {
            directory: directory.path().join("cache"),
            bytes_max: 1,
            bytes_per_second: 0,
        };
        let refused = DiskCache::new(options).open().expect_err("it is in use").to_string();
        assert!(refused.contains("another process"), "{refused}");
        drop(limited);
        let smaller = cache(&directory, len * 3 / 2);
        let left = async |block| bucket.get(block, 0, 1, Some(&smaller)).await.is_ok();
        assert_eq!((left(1).await, left(3).await), (false, true));
    }

    #[tokio::test]
    async fn only_one_file_systems_objects_are_deleted() {
        let store = Arc::default();
        let (bucket, other) = (bucket(&store, "a/1"), bucket(&store, "a/12"));
        for block in [1, 2, 1 << 40] {
            bucket.put(block, data()).await.expect("put");
            other.put(block, data()).await.expect("put");
        }
        bucket.delete(1).await.expect("delete");
        bucket.delete(1).await.expect("done if absent");
        bucket.delete_all().await.expect("delete all");
        let left = store.list(None).map_ok(|object| object.location.to_string());
        let mut left: Vec<String> = left.try_collect().await.expect("list");
        left.sort_unstable();
        assert_eq!(left, ["a/12/1", "a/12/1099511627776", "a/12/2"]);
    }

    #[tokio::test]
    async fn only_old_unneeded_blocks_are_left_over() {
        let store = Arc::default();
        let (bucket, other) = (bucket(&store, "a/1"), bucket(&store, "a/12"));
        for block in [1, 2, 3] {
            bucket.put(block, data()).await.expect("put");
            other.put(block + 3, data()).await.expect("put");
        }
        let left = async |age| bucket.list_leaked(age, |block| block == 2).await.expect("list");
        let len = (data().len() + 4 * CHECKSUM) as u64;
        assert_eq!(left(Duration::ZERO).await, [(1, len), (3, len)].into());
        assert_eq!(left(Duration::from_secs(3600)).await, [].into());
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        let good = proto::Bucket {
            name: "files".into(),
            access_key: "a".into(),
            secret_key: "b".into(),
            ..Default::default()
        };
        type Change = fn(&mut proto::Bucket);
        let message = |change: Change| {
            let mut at = good.clone();
            change(&mut at);
            let opened = Bucket::open(&at, VolumeId::random());
            opened.err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(message(|_| ()), "");
        let cases: [(Change, &str); 4] = [
            (|at| at.name.clear(), "bucket is \"\""),
            (|at| at.endpoint = "minio:9000".into(), "endpoint is \"minio:9000\": expected http"),
            (|at| at.secret_key.clear(), "a secret key"),
            (|at| at.prefix = "a//b".into(), "bucket \"files\": "),
        ];
        for (change, words) in cases {
            assert!(message(change).contains(words), "{words}: {}", message(change));
        }
    }

    #[test]
    fn the_server_error_is_extracted_from_its_xml() {
        let body = "403: <Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>";
        let error = Error::Generic { store: "S3", source: body.into() };
        assert_eq!(reason(&error), "Access Denied. (AccessDenied)");
        let page = Error::Generic { store: "S3", source: "ä".repeat(1000).into() };
        assert_eq!(reason(&page).len(), REASON_LEN_MAX);
    }
}
