//! Prometheus metrics of the file systems that a process has attached.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::sync::{Arc, Weak};

use curve_bucket::{BucketMetrics, RequestMetrics};
use curve_types::VolumeId;
use curve_wire::telemetry::{Exposition, Labels, Registry, on_scrape};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// A class of kernel requests.
#[derive(Clone, Copy)]
pub enum Op {
    Lookup,
    Getattr,
    Setattr,
    Create,
    Remove,
    Rename,
    Readdir,
    Open,
    Close,
    Read,
    Write,
    Fsync,
    Lock,
    Xattr,
    Other,
}

/// In the order of `Op`.
const OP_NAMES: [&str; Op::Other as usize + 1] = [
    "lookup", "getattr", "setattr", "create", "remove", "rename", "readdir", "open", "close",
    "read", "write", "fsync", "lock", "xattr", "other",
];

/// The time series of one attachment, which end with it.
#[derive(Default)]
pub struct AttachmentMetrics {
    id: VolumeId,
    name: String,
    /// Set once the file system is known to have a bucket.
    bucket: Arc<OnceLock<Arc<BucketMetrics>>>,
    operations: [RequestMetrics; OP_NAMES.len()],
    pub read_bytes: Counter,
    pub written_bytes: Counter,
    cache_hits: Counter,
    cache_misses: Counter,
}

impl AttachmentMetrics {
    pub(crate) fn new(
        id: VolumeId,
        name: &str,
        bucket: Arc<OnceLock<Arc<BucketMetrics>>>,
    ) -> Arc<Self> {
        Arc::new(Self { id, name: name.to_owned(), bucket, ..Self::default() })
    }

    pub fn of(&self, op: Op) -> &RequestMetrics {
        &self.operations[op as usize]
    }

    /// Counts the result of a lookup in the metadata cache, and returns it.
    pub(crate) fn count_lookup<T>(&self, cached: Option<T>) -> Option<T> {
        let counter = if cached.is_some() { &self.cache_hits } else { &self.cache_misses };
        counter.inc();
        cached
    }

    fn labels(&self, key: &'static str, value: &str) -> Labels {
        vec![
            ("file_system", self.name.clone()),
            ("id", self.id.to_string()),
            (key, value.to_owned()),
        ]
    }
}

/// Register once, and add each attachment.
#[derive(Clone, Default)]
pub struct FileSystemMetrics(Arc<Mutex<Attachments>>);

/// By id and name, which differs for a snapshot.
type Attachments = BTreeMap<(VolumeId, String), Weak<AttachmentMetrics>>;

impl FileSystemMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let all = Self::default();
        let own = all.clone();
        on_scrape(registry, move |out| {
            let attached = Vec::from_iter(own.0.lock().values().filter_map(Weak::upgrade));
            write_operations(out, &attached)?;
            write_buckets(out, &attached)
        });
        all
    }

    pub fn add(&self, attachment: &Arc<AttachmentMetrics>) {
        let mut all = self.0.lock();
        all.retain(|_, old| old.strong_count() > 0);
        all.insert((attachment.id, attachment.name.clone()), Arc::downgrade(attachment));
    }
}

fn write_operations(out: &mut Exposition<'_>, all: &[Arc<AttachmentMetrics>]) -> fmt::Result {
    let ops = || {
        all.iter().flat_map(|fs| OP_NAMES.iter().map(|op| fs.labels("op", op)).zip(&fs.operations))
    };
    out.family(
        "curve_fs_operations",
        "Requests from the kernel.",
        ops().map(|(labels, op)| (labels, op.count.clone())),
    )?;
    out.family(
        "curve_fs_errors",
        "Requests that failed with EIO, ENOSPC or EDQUOT.",
        ops().map(|(labels, op)| (labels, op.errors.clone())),
    )?;
    out.family(
        "curve_fs_latency_seconds",
        "Latency of requests from the kernel.",
        ops().map(|(labels, op)| (labels, op.latency.clone())),
    )?;
    let bytes = all.iter().flat_map(|fs| {
        [("read", &fs.read_bytes), ("write", &fs.written_bytes)]
            .map(|(op, bytes)| (fs.labels("op", op), bytes.clone()))
    });
    out.family(
        "curve_fs_transferred_bytes",
        "Bytes written, and read past the page cache.",
        bytes,
    )?;
    let lookups = all.iter().flat_map(|fs| results(fs, &fs.cache_hits, &fs.cache_misses));
    out.family(
        "curve_fs_metadata_cache_lookups",
        "Lookups of names, attributes and directory pages in the metadata cache.",
        lookups,
    )
}

fn write_buckets(out: &mut Exposition<'_>, all: &[Arc<AttachmentMetrics>]) -> fmt::Result {
    let buckets = || all.iter().filter_map(|fs| Some((fs, fs.bucket.get()?)));
    let ops = || {
        buckets().flat_map(|(fs, it)| {
            [("get", &it.get), ("put", &it.put), ("other", &it.other)]
                .map(|(op, metrics)| (fs.labels("op", op), metrics))
        })
    };
    out.family(
        "curve_fs_s3_requests",
        "S3 requests, including retries.",
        ops().map(|(labels, op)| (labels, op.count.clone())),
    )?;
    out.family(
        "curve_fs_s3_errors",
        "S3 requests that got an error or no response.",
        ops().map(|(labels, op)| (labels, op.errors.clone())),
    )?;
    out.family(
        "curve_fs_s3_latency_seconds",
        "Time until the headers of an S3 response.",
        ops().map(|(labels, op)| (labels, op.latency.clone())),
    )?;
    let bytes =
        buckets().flat_map(|(fs, it)| results(fs, &it.cache_hit_bytes, &it.cache_miss_bytes));
    out.family("curve_fs_disk_cache_bytes", "Bytes requested from the disk cache.", bytes)?;
    let bytes =
        buckets().flat_map(|(fs, it)| results(fs, &it.shared_hit_bytes, &it.shared_miss_bytes));
    out.family("curve_fs_shared_cache_bytes", "Bytes requested from the shared cache.", bytes)
}

fn results(fs: &AttachmentMetrics, hits: &Counter, misses: &Counter) -> [(Labels, Counter); 2] {
    [(fs.labels("result", "hit"), hits.clone()), (fs.labels("result", "miss"), misses.clone())]
}
