//! A read cache of objects on a local disk. Each object has a sparse file with the same layout, and
//! holes where nothing has been read yet. The disk is not trusted: holes and corruption both fail
//! the checksum, and the range is then read from the server.

#[cfg(test)]
pub(crate) mod faults;

use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::{TokenBucket, VolumeId};
use lru::LruCache;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::seal::toggle_hashes;

/// Pending cache writes. Each has at most 1 MiB, the size of a kernel read request.
const WRITES_MAX: usize = 16;
/// How long a read waits for a write slot before it skips caching.
const WRITE_WAIT: Duration = Duration::from_millis(100);
/// After this long, reading from the server is faster.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The cache is bypassed for this long after a disk error.
const BYPASS_FOR: Duration = Duration::from_secs(60);
/// A full disk makes the cache evict this fraction of its files, so that it keeps turning over.
const FULL_DISK_DIVISOR: u64 = 8;
/// Writes pause for this long after the disk was full.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);
/// A hanging disk must not keep the process from exiting.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The burst size of the write rate limit, as time at that rate.
const BURST: Duration = Duration::from_secs(1);
/// Minimum size charged per file, since each costs memory and an inode.
const FILE_COST: u64 = 64 << 10;
/// Unit of `MetadataExt::blocks`.
const SECTOR: u64 = 512;

/// The id of a `Seal`, and a block number.
pub(crate) type ObjectId = (VolumeId, u64);

#[derive(Clone, Debug)]
pub struct DiskCacheOptions {
    /// Locked by one process at a time.
    pub directory: PathBuf,
    pub bytes_max: u64,
    /// Write rate limit, to reduce disk wear; 0 for no limit.
    pub bytes_per_second: u64,
}

/// Shared by all buckets of a process.
pub struct DiskCache {
    options: DiskCacheOptions,
    /// Keeps the directory locked. Until it is set, reads miss and nothing is cached.
    lock: OnceLock<File>,
    files: Mutex<Files>,
    throttle: Mutex<Throttle>,
    writes: Arc<Semaphore>,
    size: Gauge,
    hits: Counter,
    misses: Counter,
    #[cfg(test)]
    pub(crate) faults: faults::Faults,
}

/// The sizes of the cached files, in LRU order.
struct Files {
    sizes: LruCache<ObjectId, u64>,
    bytes: u64,
}

impl Files {
    fn insert(&mut self, id: ObjectId, metadata: &Metadata) {
        self.set_size(id, metadata.blocks() * SECTOR);
    }

    fn set_size(&mut self, id: ObjectId, bytes: u64) {
        let bytes = bytes.max(FILE_COST);
        self.bytes += bytes;
        self.bytes -= self.sizes.put(id, bytes).unwrap_or_default();
    }

    /// Removes and returns the least recently used files until the rest fit into `bytes_max`.
    fn evict(&mut self, bytes_max: u64) -> Vec<(ObjectId, u64)> {
        let mut evicted = Vec::new();
        while self.bytes > bytes_max
            && let Some((id, bytes)) = self.sizes.pop_lru()
        {
            self.bytes -= bytes;
            evicted.push((id, bytes));
        }
        evicted
    }
}

struct Throttle {
    /// The earliest times at which the disk may be read and written again.
    read: Instant,
    write: Instant,
    /// `None` if the write rate is unlimited.
    write_rate: Option<TokenBucket<Instant>>,
}

impl Throttle {
    /// Allows reads and writes from `from` on.
    fn new(bytes_per_second: u64, from: Instant) -> Self {
        let bucket = || TokenBucket::empty(bytes_per_second, BURST, from);
        Self { read: from, write: from, write_rate: (bytes_per_second > 0).then(bucket) }
    }

    fn admit_write(&mut self, len: usize, now: Instant) -> bool {
        if now < self.write {
            return false;
        }
        let Some(bucket) = &mut self.write_rate else { return true };
        let is_paid = bucket.time_until_paid(now).is_zero();
        if is_paid {
            bucket.take(len as u64, now);
        }
        is_paid
    }
}

impl DiskCache {
    /// The cache is inactive until `open` succeeds.
    pub fn new(options: DiskCacheOptions) -> Self {
        let throttle = Throttle::new(options.bytes_per_second, Instant::now());
        Self {
            options,
            lock: OnceLock::new(),
            files: Mutex::new(Files { sizes: LruCache::unbounded(), bytes: 0 }),
            throttle: Mutex::new(throttle),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            size: Gauge::default(),
            hits: Counter::default(),
            misses: Counter::default(),
            #[cfg(test)]
            faults: faults::Faults::default(),
        }
    }

    /// Runs a system call on the cache's disk. Tests make each of them fail in turn.
    fn on_disk<T>(&self, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        #[cfg(test)]
        self.faults.check()?;
        call()
    }

    /// Locks the directory and adopts the files of an earlier process. Does blocking I/O.
    pub fn open(&self) -> io::Result<()> {
        let directory = &self.options.directory;
        self.on_disk(|| DirBuilder::new().recursive(true).mode(0o700).create(directory))?;
        let lock = self.on_disk(|| File::create(directory.join("lock")))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                io::Error::other("the cache directory is locked by another process")
            }
            TryLockError::Error(error) => error,
        })?;
        let mut found = Vec::new();
        for file in self.on_disk(|| fs::read_dir(directory))? {
            let file = file?;
            if let Some(id) = file.file_name().to_str().and_then(parse) {
                let metadata = self.on_disk(|| file.metadata())?;
                let written = (metadata.mtime(), metadata.mtime_nsec());
                let used = written.max((metadata.atime(), metadata.atime_nsec()));
                found.push((used, id, metadata));
            }
        }
        found.sort_unstable_by_key(|(used, id, _)| (*used, *id));
        let mut files = self.files.lock();
        found.iter().for_each(|(_, id, metadata)| files.insert(*id, metadata));
        drop(files);
        self.evict(self.options.bytes_max)?;
        // This activates the cache.
        let _ = self.lock.set(lock);
        Ok(())
    }

    pub fn bytes_max(&self) -> u64 {
        self.options.bytes_max
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("curve_file_cache");
        registry.register("bytes", "Disk space used by the cache", self.size.clone());
        registry.register("hit_bytes", "File bytes served from the cache", self.hits.clone());
        registry.register("miss_bytes", "File bytes that missed the cache", self.misses.clone());
    }

    /// Waits for all pending cache writes, unless the disk hangs.
    pub async fn flush(&self) {
        drop(timeout(FLUSH_TIMEOUT, self.writes.acquire_many(WRITES_MAX as u32)).await);
    }

    fn path(&self, (file_system, block): ObjectId) -> PathBuf {
        self.options.directory.join(format!("{file_system}.{block}"))
    }

    /// Reads a range of whole units, possibly short. The caller must verify the bytes.
    pub(crate) async fn read(self: &Arc<Self>, id: ObjectId, range: Range<u64>) -> Option<Vec<u8>> {
        self.lock.get()?;
        self.files.lock().sizes.get(&id)?;
        if Instant::now() < self.throttle.lock().read {
            return None;
        }
        let cache = self.clone();
        let read = spawn_blocking(move || cache.on_disk(|| read_range(&cache.path(id), range)));
        let read = timeout(READ_TIMEOUT, read).await;
        match read.map_err(io::Error::from).and_then(|read| read?) {
            Ok(bytes) => Some(bytes),
            // It was evicted just now.
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                self.bypass(&error);
                None
            }
        }
    }

    /// Counts `len` bytes as a hit or a miss.
    pub(crate) fn record_lookup(&self, is_hit: bool, len: u32) {
        if is_hit { &self.hits } else { &self.misses }.inc_by(len.into());
    }

    /// Caches whole units of an object in the background, unless writes are throttled or backed up.
    pub(crate) async fn insert(self: &Arc<Self>, id: ObjectId, at: u64, bytes: Bytes) {
        let now = Instant::now();
        if self.lock.get().is_none() || !self.throttle.lock().admit_write(bytes.len(), now) {
            return;
        }
        let permit = timeout(WRITE_WAIT, self.writes.clone().acquire_owned()).await;
        let Ok(permit) = permit else { return };
        let cache = self.clone();
        spawn_blocking(move || {
            let mut bytes = Vec::from(bytes);
            toggle_hashes(&mut bytes);
            if let Err(error) = cache.write(id, at, &bytes) {
                cache.on_failed_write(&error);
            }
            // Drop the cache first, so that after `flush` the caller's drop unlocks the directory.
            drop(cache);
            drop(permit);
        });
    }

    fn write(&self, id: ObjectId, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = self.on_disk(|| options.open(self.path(id)))?;
        let written = self.on_disk(|| file.write_all_at(bytes, at));
        // Stat under the lock, so that the later of two concurrent writes records the total size.
        let mut files = self.files.lock();
        let metadata = self.on_disk(|| file.metadata());
        match &metadata {
            Ok(metadata) => files.insert(id, metadata),
            // An upper bound, so that the file is still evicted.
            Err(_) => files.set_size(id, at + bytes.len() as u64),
        }
        drop(files);
        written.and(metadata.map(drop)).and(self.evict(self.options.bytes_max))
    }

    /// A full disk still serves reads, which matters most while the bucket is down too.
    fn on_failed_write(&self, error: &io::Error) {
        if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return self.bypass(error);
        }
        let now = Instant::now();
        let paused_until =
            std::mem::replace(&mut self.throttle.lock().write, now + FULL_DISK_PAUSE);
        // Concurrent writes fail together, and one eviction is enough for them.
        if paused_until > now + FULL_DISK_PAUSE / 2 {
            return;
        }
        let (directory, bytes) = (self.options.directory.display(), self.files.lock().bytes);
        tracing::warn!(%directory, %error, bytes, "the cache's disk is full; evicting early");
        if let Err(error) = self.evict(bytes - bytes / FULL_DISK_DIVISOR) {
            self.bypass(&error);
        }
    }

    fn evict(&self, bytes_max: u64) -> io::Result<()> {
        let evicted = self.files.lock().evict(bytes_max);
        let mut removed = Ok(());
        for (id, bytes) in evicted {
            match self.on_disk(|| fs::remove_file(self.path(id))) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    // It still takes its space, so a later eviction tries again.
                    self.files.lock().set_size(id, bytes);
                    removed = Err(error);
                }
                _ => {}
            }
        }
        self.size.set(self.files.lock().bytes as i64);
        removed
    }

    fn bypass(&self, error: &io::Error) {
        let directory = self.options.directory.display();
        tracing::warn!(%directory, %error, "disk cache I/O failed, bypassing it for a minute");
        let until = Instant::now() + BYPASS_FOR;
        *self.throttle.lock() = Throttle::new(self.options.bytes_per_second, until);
    }
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    let len = range.end - range.start;
    let mut bytes = Vec::with_capacity(len as usize);
    file.take(len).read_to_end(&mut bytes)?;
    toggle_hashes(&mut bytes);
    Ok(bytes)
}

fn parse(name: &str) -> Option<ObjectId> {
    let (file_system, block) = name.split_once('.')?;
    Some((file_system.parse().ok()?, block.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_gets_no_more_than_its_rate() {
        const RATE: u64 = 1000;
        let start = Instant::now();
        let mut throttle = Throttle::new(RATE, start);
        let steps = (0..10_000).map(|step| start + Duration::from_millis(step));
        let written = steps.filter(|now| throttle.admit_write(100, *now)).count() * 100;
        assert!((10_000..=11_100).contains(&written), "{written} bytes in 10 s");
    }
}
