//! Inserts into the shared cache and evicts from it, keeping its index and its volume in step.
//!
//! Eviction is random. Epochs over a data set 10 % larger than the cache then hit about 80 %, where
//! LRU hits nothing, and a hit need not be reported to the index.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation::{self, Operation};
use curve_api::file::query::{self, CachePage, Query};
use curve_api::proto::{AdmitCached, CachedBlock, ClaimFetch, DataPolicy, ListCached, SharedCache};
use curve_client::BlockError;
use curve_types::Ino;
use futures::future::try_join_all;
use tokio::time::{error::Elapsed, timeout};

use crate::blocks::{BlockStore, CACHE_TIMEOUT, CacheVolume, stored_len};
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

const INDEX: Ino = Ino::new(Ino::ROOT.partition(), 0);
/// Candidates per eviction.
const SAMPLE: u32 = 128;
/// An eviction frees up to this fraction of the cache in advance, to share its round trips.
const HEADROOM_DIVISOR: u64 = 128;
/// Other nodes may take the freed space first, and a sample may have only pinned blocks.
const ATTEMPTS_MAX: usize = 8;

pub struct CacheStore {
    session: Arc<MetadataSession>,
    blocks: Arc<BlockStore>,
    evicting: tokio::sync::Mutex<()>,
}

fn timed_out(_: Elapsed) -> FsError {
    BlockError::Unavailable { last: "the shared cache did not answer".to_owned() }.into()
}

/// A warm-up also pins its blocks while it runs, so that it does not evict its own. One that
/// failed half-way pins nothing: it may have filled the cache.
pub(super) fn is_active(policy: &DataPolicy, pin: u64) -> bool {
    let warmup = policy.warmups.iter().find(|warmup| warmup.id == pin);
    warmup.is_some_and(|it| match &it.progress {
        Some(done) if done.has_ended => {
            it.pin && (done.error.is_empty() || done.files >= done.total_files)
        }
        _ => true,
    })
}

impl CacheStore {
    pub fn new(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Self {
        Self { session, blocks, evicting: tokio::sync::Mutex::default() }
    }

    async fn volume(&self, cache: &SharedCache) -> Result<CacheVolume, FsError> {
        self.blocks.shared_cache.volume(cache, &self.session.files.session().node).await
    }

    async fn query<Q: Query>(&self, query: Q) -> Result<Q::Reply, FsError> {
        timeout(CACHE_TIMEOUT, self.session.query(Request::INTERNAL, INDEX, query))
            .await
            .map_err(timed_out)?
    }

    /// The timeout keeps the write after an admission within `FILL_TIMEOUT` of it.
    async fn mutate(&self, operation: impl Operation<Reply = ()>) -> Result<(), FsError> {
        timeout(CACHE_TIMEOUT, self.session.mutate(Request::INTERNAL, INDEX, operation))
            .await
            .map_err(timed_out)?
    }

    async fn list(
        &self,
        cache: &SharedCache,
        blocks: &[u64],
        count_max: u32,
    ) -> Result<CachePage, FsError> {
        let (generation, blocks) = (cache.generation, blocks.to_vec());
        self.query(query::Cached(ListCached {
            generation,
            blocks,
            position: rand::random(),
            count_max,
        }))
        .await
    }

    pub async fn claim(&self, block: u64, give_up: bool) -> Result<(), FsError> {
        self.query(query::ClaimFetch(ClaimFetch { block, give_up })).await
    }

    pub async fn read(
        &self,
        cache: &SharedCache,
        block: u64,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, FsError> {
        self.volume(cache).await?.read(block, range).await
    }

    pub async fn used_bytes(&self, cache: &SharedCache) -> Result<u64, FsError> {
        Ok(self.list(cache, &[], 0).await?.total_bytes)
    }

    pub(super) async fn current_policy(&self) -> Result<DataPolicy, FsError> {
        let info = timeout(CACHE_TIMEOUT, self.session.fetch_info()).await.map_err(timed_out)??;
        Ok(info.policy.unwrap_or_default())
    }

    /// The pins of these blocks, active or not. A mount may not know of a new cache yet, so this
    /// accepts every generation.
    pub(super) async fn pins_of(&self, blocks: &[u64]) -> Result<BTreeSet<u64>, FsError> {
        let (any, mut pins) =
            (SharedCache { generation: u64::MAX, ..SharedCache::default() }, BTreeSet::new());
        for blocks in blocks.chunks(SAMPLE as usize) {
            let entries = self.list(&any, blocks, 0).await?.blocks;
            pins.extend(entries.into_iter().flat_map(|entry| entry.pins));
        }
        Ok(pins)
    }

    /// Evicts a block that no other client can be inserting.
    pub(super) async fn remove(&self, cache: &SharedCache, block: u64) -> Result<(), FsError> {
        self.evict(cache, self.list(cache, &[block], 0).await?.blocks).await.map(drop)
    }

    /// Returns false if there is no room.
    pub async fn insert(
        &self,
        cache: &SharedCache,
        block: u64,
        object: &[u8],
        pins: &[u64],
    ) -> Result<bool, FsError> {
        let volume = self.volume(cache).await?;
        if !self.admit(cache, block, stored_len(object), pins).await? {
            return Ok(false);
        }
        match timeout(CACHE_TIMEOUT, volume.write(block, object)).await.map_err(timed_out)? {
            Err(FsError::Block(BlockError::NoSpace)) => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Pins a block if it is cached. Otherwise returns the pins to insert it with.
    pub async fn pin(
        &self,
        cache: &SharedCache,
        policy: &DataPolicy,
        block: u64,
        pin: u64,
    ) -> Result<Option<Vec<u64>>, FsError> {
        let CachedBlock { bytes, mut pins, .. } =
            self.list(cache, &[block], 0).await?.blocks.pop().unwrap_or_default();
        pins.retain(|other| *other != pin && is_active(policy, *other));
        pins.push(pin);
        let is_cached = bytes > 0
            && self.admit(cache, block, bytes, &pins).await?
            && self.read(cache, block, 0..bytes).await?.is_some();
        Ok((!is_cached).then_some(pins))
    }

    pub(super) async fn admit(
        &self,
        cache: &SharedCache,
        block: u64,
        bytes: u64,
        pins: &[u64],
    ) -> Result<bool, FsError> {
        let admit = AdmitCached {
            generation: cache.generation,
            block,
            bytes,
            bytes_max: cache.size,
            pins: pins.to_vec(),
        };
        for _ in 0..ATTEMPTS_MAX {
            match self.mutate(mutation::AdmitCached(admit.clone())).await {
                Err(FsError::Refused(libc::ENOSPC)) if self.make_room(cache, bytes).await? => {}
                Err(FsError::Refused(libc::ENOSPC)) => break,
                admitted => return admitted.map(|()| true),
            }
        }
        Ok(false)
    }

    /// Evicts towards room for `bytes`. Returns false if nothing in its sample could be evicted.
    pub async fn make_room(&self, cache: &SharedCache, bytes: u64) -> Result<bool, FsError> {
        let _one_at_a_time = self.evicting.lock().await;
        let CachePage { blocks: mut victims, total_bytes } = self.list(cache, &[], SAMPLE).await?;
        let mut excess = match (total_bytes + bytes).saturating_sub(cache.size) {
            0 => return Ok(true),
            excess => excess + cache.size / HEADROOM_DIVISOR,
        };
        victims.retain(|victim| !victim.is_new);
        if victims.iter().any(|victim| !victim.pins.is_empty()) {
            // Fetched after the sample, so it has every warm-up that can have pinned them.
            let Ok(policy) = self.current_policy().await else { return Ok(false) };
            victims.retain(|victim| !victim.pins.iter().any(|pin| is_active(&policy, *pin)));
        }
        victims.retain(|victim| {
            let left = excess.saturating_sub(victim.bytes);
            std::mem::replace(&mut excess, left) > 0
        });
        self.evict(cache, victims).await
    }

    /// Evicts blocks that were deleted from the bucket, even if they are pinned.
    pub async fn forget(&self, blocks: &[u64]) -> Result<(), FsError> {
        let Some(cache) = self.session.placement.shared_cache() else { return Ok(()) };
        let blocks =
            Vec::from_iter(blocks.iter().copied().filter(|block| self.blocks.is_in_bucket(*block)));
        for blocks in blocks.chunks(SAMPLE as usize) {
            let mut victims = self.list(&cache, blocks, 0).await?.blocks;
            victims.retain(|victim| !victim.is_new);
            self.evict(&cache, victims).await?;
        }
        Ok(())
    }

    async fn evict(&self, cache: &SharedCache, blocks: Vec<CachedBlock>) -> Result<bool, FsError> {
        if blocks.is_empty() {
            return Ok(false);
        }
        let volume = self.volume(cache).await?;
        let discards = try_join_all(blocks.iter().map(|it| volume.discard(it.block, it.bytes)));
        timeout(CACHE_TIMEOUT, discards).await.map_err(timed_out)??;
        self.mutate(mutation::ForgetCached(blocks)).await.map(|()| true)
    }
}
