//! Reads objects through the cache that all nodes share, in a pool.
//!
//! On a miss, one reader of one node fetches the whole object and stores it, and the others wait.
//! Objects are immutable and verified after every read, so any failure here only costs a request to
//! the bucket.

mod pins;
mod store;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::FILL_TIMEOUT;
use curve_api::proto::{self, Slice};
use curve_bucket::ImportedBlock;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

pub use self::pins::{Pinned, Pins};
pub use self::store::CacheStore;
use crate::blocks::{BLOCK_LEN_MAX, BlockStore};
use crate::error::FsError;
use crate::metadata::MetadataSession;

/// Bytes in memory between their download and their write to the pool.
const FETCHED_MAX: u32 = 128 << 20;
/// The least that a download is charged, which bounds their number.
const FETCH_COST_MIN: u32 = 1 << 20;
/// The first pause while another node fetches the block. Later ones grow with the time waited.
const POLL: Duration = Duration::from_millis(10);
/// After a failure of the cache.
const BYPASS_FOR: Duration = Duration::from_secs(15);

/// Tells a reader that no cache has its data.
pub type OnMiss<'a> = &'a (dyn Fn() + Sync);

pub struct SharedCache {
    session: Arc<MetadataSession>,
    blocks: Arc<BlockStore>,
    store: CacheStore,
    /// An entry stays until the pool has the object.
    fetches: Mutex<HashMap<u64, watch::Receiver<Option<Fetch>>>>,
    slots: Semaphore,
    bypassed_until: Mutex<Instant>,
}

#[derive(Clone)]
enum Fetch {
    Object(Bytes),
    /// Another node is fetching it.
    Elsewhere,
}

impl SharedCache {
    pub fn new(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Arc<Self> {
        Arc::new(Self {
            store: CacheStore::new(session.clone(), blocks.clone()),
            session,
            blocks,
            fetches: Mutex::default(),
            slots: Semaphore::new(FETCHED_MAX as usize),
            bypassed_until: Mutex::new(Instant::now()),
        })
    }

    /// A range of the object of a slice's block, cut at its end. After `None` the caller reads the
    /// bucket. Calls `on_miss` before a download, also if the file system has no shared cache.
    pub async fn read(
        self: &Arc<Self>,
        slice: &Slice,
        range: Range<u64>,
        on_miss: OnMiss<'_>,
    ) -> Option<Bytes> {
        let Some(cache) = self.session.placement.shared_cache() else {
            on_miss();
            return None;
        };
        let found = self.read_or_fetch(&cache, slice, range.clone(), on_miss).await;
        let metrics = self.blocks.metrics();
        let is_hit = matches!(found, Some((_, true)));
        if is_hit { &metrics.shared_hit_bytes } else { &metrics.shared_miss_bytes }
            .inc_by(range.end - range.start);
        found.map(|(bytes, _)| bytes)
    }

    /// Also returns whether the bytes came from the pool.
    async fn read_or_fetch(
        self: &Arc<Self>,
        cache: &proto::SharedCache,
        slice: &Slice,
        range: Range<u64>,
        on_miss: OnMiss<'_>,
    ) -> Option<(Bytes, bool)> {
        let (began, block) = (Instant::now(), slice.block);
        while *self.bypassed_until.lock() <= began && began.elapsed() < 2 * FILL_TIMEOUT {
            let running = self.fetches.lock().get(&block).cloned();
            let mut fetch = match running {
                Some(fetch) => fetch,
                None => match self.or_bypass(self.store.read(cache, block, range.clone()).await)? {
                    Some(bytes) => return Some((bytes, true)),
                    None => {
                        let fetch = self.start_fetch(cache, slice);
                        on_miss();
                        fetch
                    }
                },
            };
            let fetched = fetch.wait_for(Option::is_some).await.ok()?.clone();
            if let Some(Fetch::Object(object)) = fetched {
                let [start, end] = [range.start, range.end].map(|at| object.len().min(at as usize));
                return Some((object.slice(start..end), false));
            }
            sleep(POLL + began.elapsed() / 4).await;
        }
        None
    }

    /// In a task, because the reader does not wait for the write and may be interrupted.
    fn start_fetch(
        self: &Arc<Self>,
        cache: &proto::SharedCache,
        slice: &Slice,
    ) -> watch::Receiver<Option<Fetch>> {
        let start = || {
            let (this, cache, (readers, fetch)) =
                (self.clone(), cache.clone(), watch::channel(None));
            let slice = slice.clone();
            self.session.tasks.spawn(async move {
                this.or_bypass(this.fetch(&cache, &slice, readers).await);
                this.fetches.lock().remove(&slice.block);
            });
            fetch
        };
        self.fetches.lock().entry(slice.block).or_insert_with(start).clone()
    }

    /// Readers that are sent nothing read their range from the bucket, and get its errors.
    async fn fetch(
        &self,
        cache: &proto::SharedCache,
        slice: &Slice,
        readers: watch::Sender<Option<Fetch>>,
    ) -> Result<(), FsError> {
        let block = slice.block;
        match self.store.claim(block, false).await {
            Err(FsError::Refused(errno)) => {
                readers.send_replace((errno == libc::EAGAIN).then_some(Fetch::Elsewhere));
                return Ok(());
            }
            claimed => claimed?,
        }
        // Only the length of an imported block is known.
        let len = ImportedBlock::of(slice).map_or(BLOCK_LEN_MAX as u32, |imported| imported.size());
        let _slot = self.slots.acquire_many(len.max(FETCH_COST_MIN)).await;
        let mut stored = Ok(false);
        if let Ok(object) = self.blocks.get_object_of(slice).await {
            readers.send_replace(Some(Fetch::Object(object.clone())));
            stored = self.store.insert(cache, block, &object, &[]).await;
        }
        if !matches!(stored, Ok(true)) {
            // Otherwise the claim times out.
            let _ = self.store.claim(block, true).await;
        }
        stored.map(drop)
    }

    fn or_bypass<T>(&self, result: Result<T, FsError>) -> Option<T> {
        let bypass = |error: &FsError| {
            let (span, now) = (self.session.tasks.span(), Instant::now());
            if std::mem::replace(&mut *self.bypassed_until.lock(), now + BYPASS_FOR) <= now {
                tracing::warn!(parent: span, %error, "the shared cache failed; reading from the bucket");
            }
        };
        result.inspect_err(bypass).ok()
    }

    /// Waits for the objects that are being stored.
    pub async fn flush(&self) {
        drop(self.slots.acquire_many(FETCHED_MAX).await);
    }
}
