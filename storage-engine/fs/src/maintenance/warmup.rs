//! Loads files into the shared cache. A repeated run downloads only what is missing.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::future::ready;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::FILL_TIMEOUT;
use curve_api::proto::{DataPolicy, SharedCache, Slice, Warmup, WarmupProgress};
use curve_types::ByteSize;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::gc_scan::{blocks_of_file, slices_of_file};
use super::rate_limit::RateLimit;
use super::rules::data_len;
use crate::data_path::DataPath;
use crate::error::{FsError, if_exists};
use crate::inode::is_regular;
use crate::metadata::MetadataClient;
use crate::metadata::paths::{Entry, follow, walk};
use crate::metadata::trash::is_in_trash;
use crate::shared_cache::{CacheStore, Pins};

/// Files in progress, and objects in memory.
const CONCURRENCY: usize = 16;
/// Some two million paths. The list is kept in memory.
const FILE_LIST_LEN_MAX: u64 = 128 << 20;
/// Over the blocks of a file that keeps changing. One pass follows each rewrite of its data.
const PASSES_MAX: usize = 4;
const ROOM_POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Error)]
pub enum WarmupError {
    /// A retry would not help.
    #[error("{0}")]
    Final(String),
    #[error(transparent)]
    Transient(#[from] FsError),
}

/// The paths of a list with one per line. Also accepts CRLF, empty lines, and byte order marks, of
/// which concatenated lists have several.
pub fn listed_paths(list: &[u8]) -> impl Iterator<Item = PathBuf> {
    list.split(|byte| b"\r\n".contains(byte))
        .map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line))
        .filter(|line| !line.trim_ascii().is_empty())
        .map(|line| OsStr::from_bytes(line).into())
}

struct Run<'a> {
    client: &'a MetadataClient,
    policy: &'a DataPolicy,
    cache: &'a SharedCache,
    warmup: &'a Warmup,
    progress: &'a Mutex<WarmupProgress>,
    store: CacheStore,
    pins: Pins,
    rate: RateLimit,
    slots: Semaphore,
    /// The number of paths that do not exist, and one of them.
    missing: Mutex<(u64, PathBuf)>,
    /// The number of files that cannot be read, and one of them with its error.
    unreadable: Mutex<(u64, String)>,
}

pub async fn run(
    client: &MetadataClient,
    policy: &DataPolicy,
    warmup: &Warmup,
    progress: &Mutex<WarmupProgress>,
) -> Result<(), WarmupError> {
    let Some(cache) = &policy.cache else { return Ok(()) };
    let store = CacheStore::new(client.session().clone(), client.blocks().clone());
    let (rate, slots) = (RateLimit::new(warmup.bytes_per_second), Semaphore::new(CONCURRENCY));
    let run = Run {
        client,
        policy,
        cache,
        warmup,
        progress,
        store,
        pins: Pins::new(client.session().clone(), client.blocks().clone()),
        rate,
        slots,
        missing: Mutex::default(),
        unreadable: Mutex::default(),
    };
    let list = run.read_list().await?;
    let mut files = run.files(&list);
    while let Some(file) = files.try_next().await? {
        let mut progress = progress.lock();
        progress.total_files += 1;
        progress.total_bytes = progress.total_bytes.saturating_add(run.bucket_len(&file));
    }
    let ((count, example), total) = (run.missing.lock().clone(), progress.lock().total_bytes);
    let total = if total > cache.size { run.distinct_len(&list).await? } else { total };
    if total > cache.size {
        let (total, size) = (ByteSize(total), ByteSize(cache.size));
        return Err(WarmupError::Final(format!(
            "the files have {total}, but the cache has only {size}"
        )));
    }
    if total + run.store.used_bytes(cache).await? > cache.size {
        run.files(&list).try_for_each_concurrent(CONCURRENCY, |file| run.pin_cached(file)).await?;
    }
    run.files(&list)
        .err_into()
        .try_for_each_concurrent(CONCURRENCY, |file| run.load_if_readable(file))
        .await?;
    let (unreadable, first) = run.unreadable.lock().clone();
    let problems = [
        (count, format!("of the paths do not exist in the file system, such as {example:?}")),
        (unreadable, format!("of the files cannot be read, such as {first}")),
    ];
    let problems = problems.iter().filter(|(count, _)| *count > 0);
    let text = Vec::from_iter(problems.map(|(count, text)| format!("{count} {text}"))).join("; ");
    if text.is_empty() { Ok(()) } else { Err(WarmupError::Final(text)) }
}

/// Short enough for a report.
fn shortened(path: &Path) -> PathBuf {
    String::from_iter(path.to_string_lossy().chars().take(256)).into()
}

fn if_resolved(found: Result<Entry, FsError>) -> Result<Option<Entry>, FsError> {
    match found {
        Err(FsError::Refused(libc::ENAMETOOLONG | libc::EINVAL | libc::ELOOP)) => Ok(None),
        found => if_exists(found),
    }
}

impl Run<'_> {
    fn bucket_len(&self, file: &Entry) -> u64 {
        if self.client.blocks().has_pool() {
            file.attributes.moved_len
        } else {
            data_len(&file.attributes)
        }
    }

    async fn find(&self, path: PathBuf) -> Result<Option<Entry>, FsError> {
        let session = self.client.session();
        let mut found = if_resolved(follow(session, &path).await)?;
        // Trailing blanks are an accident, unless a file has them in its name.
        let trimmed = OsStr::from_bytes(path.as_os_str().as_bytes().trim_ascii_end());
        if found.is_none() && trimmed != path.as_os_str() {
            found = if_resolved(follow(session, Path::new(trimmed)).await)?;
        }
        if found.is_none() {
            let mut missing = self.missing.lock();
            *missing = (missing.0 + 1, shortened(&path));
        }
        Ok(found)
    }

    async fn read_list(&self) -> Result<Bytes, WarmupError> {
        let path = &self.warmup.file_list;
        if path.is_empty() {
            return Ok(Bytes::new());
        }
        let found = self.find(path.into()).await?;
        let Some(file) = found
            .filter(|it| is_regular(it.attributes.mode) && it.attributes.size <= FILE_LIST_LEN_MAX)
        else {
            let max = ByteSize(FILE_LIST_LEN_MAX);
            return Err(WarmupError::Final(format!(
                "file list is {path:?}: expected a file of at most {max} in the file system"
            )));
        };
        let data = DataPath::new(self.client.session().clone(), self.client.blocks().clone());
        let slices = data.slice_pages(file.ino()).try_concat().await?;
        data.fetch(&slices, 0, file.attributes.size).await.map_err(|error| match error {
            error if error.is_unreadable_data() => {
                WarmupError::Final(format!("file list {path:?} cannot be read: {error}"))
            }
            error => error.into(),
        })
    }

    /// Relative paths in the list start at its directory. A file with several names comes once.
    fn files<'a>(&'a self, list: &'a [u8]) -> BoxStream<'a, Result<Entry, FsError>> {
        let base = Path::new(&self.warmup.file_list).parent().unwrap_or(Path::new("/"));
        let given = self.warmup.paths.iter().map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let paths = given.chain(listed_paths(list).map(|path| base.join(path)));
        let tops = stream::iter(paths)
            .map(|path| self.find(path))
            .buffered(CONCURRENCY)
            .try_filter_map(|top| ready(Ok(top)));
        let all = tops
            .map_ok(|top| walk(self.client.session(), top, |it| !is_in_trash(&it.path)))
            .try_flatten();
        let all = all.try_filter_map(move |entry| async move {
            match entry.is_symlink() {
                true => if_resolved(follow(self.client.session(), &entry.path).await),
                false => Ok(Some(entry)),
            }
        });
        let mut seen = HashSet::new();
        all.try_filter(move |it| ready(is_regular(it.attributes.mode) && seen.insert(it.ino())))
            .boxed()
    }

    /// The room that the files need. Their attributes count shared blocks several times, and the
    /// holes of a file from version 0.1.0. It takes a query per file.
    async fn distinct_len(&self, list: &[u8]) -> Result<u64, FsError> {
        let (session, has_pool) = (self.client.session(), self.client.blocks().has_pool());
        let pages = self.files(list).map_ok(|file| slices_of_file(session, file.ino()));
        let mut pages = pages.try_flatten_unordered(CONCURRENCY);
        let (mut blocks, mut inline_len) = (HashMap::<u64, u32>::new(), 0);
        while let Some(slices) = pages.try_next().await? {
            for slice in slices {
                if self.pins.is_in_bucket(&slice) {
                    let len = blocks.entry(slice.block).or_default();
                    *len = (slice.offset + slice.len).max(*len);
                } else if !has_pool {
                    inline_len += u64::from(slice.len);
                }
            }
        }
        Ok(inline_len + blocks.into_values().map(u64::from).sum::<u64>())
    }

    /// Comes before any load, whose eviction could otherwise race with the pin.
    async fn pin_cached(&self, file: Entry) -> Result<(), FsError> {
        for block in blocks_of_file(self.client.session(), file.ino()).await?.into_keys() {
            self.store.pin(self.cache, self.policy, block, self.warmup.id).await?;
        }
        Ok(())
    }

    /// Counts a file whose data is lost instead of failing, so that all others are loaded.
    async fn load_if_readable(&self, file: Entry) -> Result<(), WarmupError> {
        match self.load_file(&file).await {
            Err(WarmupError::Transient(error)) if error.is_unreadable_data() => {
                let mut unreadable = self.unreadable.lock();
                *unreadable = (unreadable.0 + 1, format!("{:?}: {error}", shortened(&file.path)));
                Ok(())
            }
            loaded => loaded,
        }
    }

    async fn load_file(&self, file: &Entry) -> Result<(), WarmupError> {
        let (session, ino) = (self.client.session(), file.ino());
        if self.warmup.pin {
            self.pin_other_data(file).await?;
        }
        let (mut uncounted, mut done) = (self.bucket_len(file), BTreeSet::new());
        // A rewrite that commits before its old blocks are pinned does not pin the new one.
        for _ in 0..if self.warmup.pin { PASSES_MAX } else { 1 } {
            let mut blocks = blocks_of_file(session, ino).await?;
            blocks.retain(|block, _| {
                self.client.blocks().is_in_bucket(*block) && done.insert(*block)
            });
            if blocks.is_empty() {
                break;
            }
            let loads = stream::iter(blocks).map(|(block, slice)| async move {
                match self.load_block(&slice).await {
                    // The file was overwritten or deleted meanwhile.
                    Err(_) if !blocks_of_file(session, ino).await?.contains_key(&block) => Ok(0),
                    loaded => loaded.map(|()| slice.source_range().end as u64),
                }
            });
            let mut loads = loads.buffer_unordered(CONCURRENCY);
            while let Some(len) = loads.try_next().await? {
                self.progress.lock().bytes += len.min(uncounted);
                uncounted = uncounted.saturating_sub(len);
            }
        }
        let mut progress = self.progress.lock();
        (progress.files, progress.bytes) = (progress.files + 1, progress.bytes + uncounted);
        Ok(())
    }

    /// Pins a file's inline data and its data in the pool, which may go to the bucket later.
    async fn pin_other_data(&self, file: &Entry) -> Result<(), FsError> {
        let is_in_bucket =
            |page: Vec<Slice>| ready(page.iter().all(|it| self.pins.is_in_bucket(it)));
        // Compaction can also bring moved data back to the pool.
        if self.client.blocks().has_pool()
            || !slices_of_file(self.client.session(), file.ino()).try_all(is_in_bucket).await?
        {
            let range = (file.ino(), file.attributes.size);
            if_exists(self.pins.pin_file(self.policy, range, self.warmup.id).await)?;
        }
        Ok(())
    }

    async fn load_block(&self, slice: &Slice) -> Result<(), WarmupError> {
        let (block, len) = (slice.block, slice.source_range().end as u64);
        let (_slot, cache) = (self.slots.acquire().await, self.cache);
        let Some(pins) = self.store.pin(cache, self.policy, block, self.warmup.id).await? else {
            return Ok(());
        };
        self.rate.admit(len).await;
        // Makes mounts wait for this download. One that was first only causes a duplicate.
        let _ = self.store.claim(block, false).await;
        let object = self.client.blocks().get_object_of(slice).await?;
        // By then, the blocks that were too new to be evicted no longer are.
        let deadline = Instant::now() + FILL_TIMEOUT * 3 / 2;
        while !self.store.insert(cache, block, &object, &pins).await? {
            if Instant::now() > deadline {
                return Err(WarmupError::Final(format!(
                    "the cache of {} or its pool is full: enlarge it, or remove a pinned warm-up",
                    ByteSize(cache.size)
                )));
            }
            sleep(ROOM_POLL).await;
        }
        Ok(())
    }
}
