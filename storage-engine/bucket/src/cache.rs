//! A read cache of objects on a local disk. Each object has a sparse file with the same layout, and
//! holes where nothing has been read yet. The disk is not trusted: holes and corruption both fail
//! the checksum, and the range is then read from the server.

use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use curve_types::VolumeId;
use lru::LruCache;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Pending cache writes. Each has at most 1 MiB, the size of a kernel read request.
const WRITES_MAX: usize = 16;
/// How long a read waits for a write slot before it skips caching.
const WRITE_WAIT: Duration = Duration::from_millis(100);
/// After this long, reading from the server is faster.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The cache is bypassed for this long after a disk error.
const BYPASS_FOR: Duration = Duration::from_secs(60);
/// The burst size of the write rate limit, as time at that rate.
const BURST: Duration = Duration::from_secs(1);
/// Minimum size charged per file, since each costs memory and an inode.
const FILE_COST: u64 = 64 << 10;
/// Unit of `MetadataExt::blocks`.
const SECTOR: u64 = 512;

/// File system and block number.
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
}

/// The sizes of the cached files, in LRU order.
struct Files {
    sizes: LruCache<ObjectId, u64>,
    bytes: u64,
}

impl Files {
    fn insert(&mut self, id: ObjectId, metadata: &Metadata) {
        let bytes = (metadata.blocks() * SECTOR).max(FILE_COST);
        self.bytes += bytes;
        self.bytes -= self.sizes.put(id, bytes).unwrap_or_default();
    }

    /// Removes and returns the least recently used files until the rest fit into `bytes_max`.
    fn evict(&mut self, bytes_max: u64) -> Vec<ObjectId> {
        let mut evicted = Vec::new();
        while self.bytes > bytes_max
            && let Some((id, bytes)) = self.sizes.pop_lru()
        {
            self.bytes -= bytes;
            evicted.push(id);
        }
        evicted
    }
}

/// The earliest times at which the disk may be read and written again.
struct Throttle {
    read: Instant,
    write: Instant,
}

impl Throttle {
    fn admit_write(&mut self, len: usize, bytes_per_second: u64, now: Instant) -> bool {
        if now < self.write {
            return false;
        }
        if bytes_per_second > 0 {
            let lasts = Duration::from_secs_f64(len as f64 / bytes_per_second as f64);
            self.write = self.write.max(now.checked_sub(BURST).unwrap_or(now)) + lasts;
        }
        true
    }
}

impl DiskCache {
    /// The cache is inactive until `open` succeeds.
    pub fn new(options: DiskCacheOptions) -> Self {
        let now = Instant::now();
        Self {
            options,
            lock: OnceLock::new(),
            files: Mutex::new(Files { sizes: LruCache::unbounded(), bytes: 0 }),
            throttle: Mutex::new(Throttle { read: now, write: now }),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            size: Gauge::default(),
            hits: Counter::default(),
            misses: Counter::default(),
        }
    }

    /// Locks the directory and adopts the files of an earlier process. Does blocking I/O.
    pub fn open(&self) -> io::Result<()> {
        let directory = &self.options.directory;
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let lock = File::create(directory.join("lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                io::Error::other("the cache directory is locked by another process")
            }
            TryLockError::Error(error) => error,
        })?;
        let mut found = Vec::new();
        for file in fs::read_dir(directory)? {
            let file = file?;
            if let Some(id) = file.file_name().to_str().and_then(parse) {
                let metadata = file.metadata()?;
                let written = (metadata.mtime(), metadata.mtime_nsec());
                let used = written.max((metadata.atime(), metadata.atime_nsec()));
                found.push((used, id, metadata));
            }
        }
        found.sort_unstable_by_key(|(used, id, _)| (*used, *id));
        let mut files = self.files.lock();
        found.iter().for_each(|(_, id, metadata)| files.insert(*id, metadata));
        drop(files);
        self.evict()?;
        // This activates the cache.
        let _ = self.lock.set(lock);
        Ok(())
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("curve_file_cache");
        registry.register("bytes", "Disk space used by the cache", self.size.clone());
        registry.register("hit_bytes", "File bytes served from the cache", self.hits.clone());
        registry.register("miss_bytes", "File bytes that missed the cache", self.misses.clone());
    }

    /// Waits for all pending cache writes.
    pub async fn flush(&self) {
        drop(self.writes.acquire_many(WRITES_MAX as u32).await);
    }

    fn path(&self, (file_system, block): ObjectId) -> PathBuf {
        self.options.directory.join(format!("{file_system}.{block}"))
    }

    /// Reads a range, possibly short. The caller must verify the bytes.
    pub(crate) async fn read(&self, id: ObjectId, range: Range<u64>) -> Option<Vec<u8>> {
        self.lock.get()?;
        self.files.lock().sizes.get(&id)?;
        if Instant::now() < self.throttle.lock().read {
            return None;
        }
        let path = self.path(id);
        let read = timeout(READ_TIMEOUT, spawn_blocking(move || read_range(&path, range))).await;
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

    /// Caches part of an object in the background, unless writes are throttled or backed up.
    pub(crate) async fn insert(self: &Arc<Self>, id: ObjectId, at: u64, bytes: Bytes) {
        let rate = self.options.bytes_per_second;
        let now = Instant::now();
        if self.lock.get().is_none() || !self.throttle.lock().admit_write(bytes.len(), rate, now) {
            return;
        }
        let permit = timeout(WRITE_WAIT, self.writes.clone().acquire_owned()).await;
        let Ok(permit) = permit else { return };
        let cache = self.clone();
        spawn_blocking(move || {
            if let Err(error) = cache.write(id, at, &bytes) {
                cache.bypass(&error);
            }
            // Drop the cache first, so that after `flush` the caller's drop unlocks the directory.
            drop(cache);
            drop(permit);
        });
    }

    fn write(&self, id: ObjectId, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut file = File::options();
        let file = file.write(true).create(true).truncate(false).mode(0o600).open(self.path(id))?;
        let written = file.write_all_at(bytes, at);
        {
            // Stat under the lock, so that the later of two concurrent writes records the total
            // size.
            let mut files = self.files.lock();
            files.insert(id, &file.metadata()?);
        }
        self.evict()?;
        written
    }

    fn evict(&self) -> io::Result<()> {
        let evicted = {
            let mut files = self.files.lock();
            let evicted = files.evict(self.options.bytes_max);
            self.size.set(files.bytes as i64);
            evicted
        };
        let mut removed = Ok(());
        for id in evicted {
            match fs::remove_file(self.path(id)) {
                Err(error) if error.kind() != ErrorKind::NotFound => removed = Err(error),
                _ => {}
            }
        }
        removed
    }

    fn bypass(&self, error: &io::Error) {
        let directory = self.options.directory.display();
        tracing::warn!(%directory, %error, "disk cache I/O failed, bypassing it for a minute");
        let until = Instant::now() + BYPASS_FOR;
        *self.throttle.lock() = Throttle { read: until, write: until };
    }
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    let len = range.end - range.start;
    let mut bytes = Vec::with_capacity(len as usize);
    file.take(len).read_to_end(&mut bytes)?;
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
        let mut throttle = Throttle { read: start, write: start };
        let steps = (0..10_000).map(|step| start + Duration::from_millis(step));
        let written = steps.filter(|now| throttle.admit_write(100, RATE, *now)).count() * 100;
        assert!((10_000..=11_100).contains(&written), "{written} bytes in 10 s");
    }
}
