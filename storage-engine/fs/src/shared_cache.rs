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
use curve_wire::file::FILL_TIMEOUT;
use curve_wire::proto;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

pub use self::pins::{Pinned, Pins};
pub use self::store::CacheStore;
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::MetadataSession;

/// Objects in memory between their download and their write to the pool; up to 4 MiB each.
const FETCHES_MAX: usize = 32;
/// The first pause while another node fetches the block. Later ones grow with the time waited.
const POLL: Duration = Duration::from_millis(10);
/// After a failure of the cache.
const BYPASS_FOR: Duration = Duration::from_secs(15);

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
            slots: Semaphore::new(FETCHES_MAX),
            bypassed_until: Mutex::new(Instant::now()),
        })
    }

    /// A range of a block's object, cut at its end. After `None` the caller reads the bucket.
    pub async fn read(self: &Arc<Self>, block: u64, range: Range<u64>) -> Option<Bytes> {
        let cache = self.session.placement.shared_cache()?;
        let found = self.read_or_fetch(&cache, block, range.clone()).await;
        let metrics = self.blocks.bucket_metrics.get()?;
        let is_hit = matches!(found, Some((_, true)));
        if is_hit { &metrics.shared_hit_bytes } else { &metrics.shared_miss_bytes }
            .inc_by(range.end - range.start);
        found.map(|(bytes, _)| bytes)
    }

    /// Also returns whether the bytes came from the pool.
    async fn read_or_fetch(
        self: &Arc<Self>,
        cache: &proto::SharedCache,
        block: u64,
        range: Range<u64>,
    ) -> Option<(Bytes, bool)> {
        let began = Instant::now();
        while *self.bypassed_until.lock() <= began && began.elapsed() < 2 * FILL_TIMEOUT {
            let running = self.fetches.lock().get(&block).cloned();
            let mut fetch = match running {
                Some(fetch) => fetch,
                None => match self.or_bypass(self.store.read(cache, block, range.clone()).await)? {
                    Some(bytes) => return Some((bytes, true)),
                    None => self.start_fetch(cache, block),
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
        block: u64,
    ) -> watch::Receiver<Option<Fetch>> {
        let start = || {
            let (this, cache, (readers, fetch)) =
                (self.clone(), cache.clone(), watch::channel(None));
            self.session.tasks.spawn(async move {
                this.or_bypass(this.fetch(&cache, block, readers).await);
                this.fetches.lock().remove(&block);
            });
            fetch
        };
        self.fetches.lock().entry(block).or_insert_with(start).clone()
    }

    /// Readers that are sent nothing read their range from the bucket, and get its errors.
    async fn fetch(
        &self,
        cache: &proto::SharedCache,
        block: u64,
        readers: watch::Sender<Option<Fetch>>,
    ) -> Result<(), FsError> {
        match self.store.claim(block, false).await {
            Err(FsError::Refused(errno)) => {
                readers.send_replace((errno == libc::EAGAIN).then_some(Fetch::Elsewhere));
                return Ok(());
            }
            claimed => claimed?,
        }
        let (_slot, mut stored) = (self.slots.acquire().await, Ok(false));
        if let Ok(object) = self.blocks.get_object(block).await {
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
        drop(self.slots.acquire_many(FETCHES_MAX as u32).await);
    }
}
