//! The hidden volume of a shared cache: where objects lie in it, and its attachment.
//!
//! Each object has a fixed slot, so a hit is a single read. Every 4 KiB page says what it holds,
//! so holes and half-written or half-discarded objects read as misses. See `bucket/FORMAT.md`.

use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use curve_api::file::MOVED_BLOCK;
use curve_api::proto::SharedCache;
use curve_client::{AttachOptions, BlockDevice, BlockError, MdsClient, Volume, VolumeOptions};
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::error::FsError;
use crate::volume::{end_session, volume_id};

/// Longer than an election. After this long, the bucket is faster.
pub const CACHE_TIMEOUT: Duration = Duration::from_secs(4);
const VERSION: u8 = 1;
const PAGE: usize = BLOCK_SIZE as usize;
const HEADER: usize = 12;
const PAYLOAD: usize = PAGE - HEADER;
/// The largest object needs a little more than one chunk. An odd stride uses all shards.
const SLOT_CHUNKS: u64 = 3;
const SLOTS: u64 = (1 << u32::BITS) / SLOT_CHUNKS;

/// The space that an object takes.
pub fn stored_len(object: &[u8]) -> u64 {
    (object.len().div_ceil(PAYLOAD) * PAGE) as u64
}

/// Without a pool, only imported blocks have `MOVED_BLOCK`, which would shift them into the slots of
/// other blocks.
fn slot(block: u64, has_pool: bool) -> u64 {
    let number = if has_pool { block } else { block & !MOVED_BLOCK };
    number % SLOTS * SLOT_CHUNKS * CHUNK_SIZE
}

fn encode(block: u64, object: &[u8]) -> Vec<u8> {
    let mut pages = Vec::with_capacity(stored_len(object) as usize);
    for payload in object.chunks(PAYLOAD) {
        pages.put_u8(VERSION);
        pages.put_uint_le(object.len() as u64, 3);
        pages.put_u64_le(block);
        pages.put_slice(payload);
    }
    pages.resize(stored_len(object) as usize, 0);
    pages
}

/// `pages` start with the one that has the first byte of `range`, which may exceed the object.
fn decode(block: u64, range: Range<usize>, pages: &[u8]) -> Option<Vec<u8>> {
    let header @ &[VERSION, a, b, c, ref owner @ ..] = pages.first_chunk::<HEADER>()? else {
        return None;
    };
    let end = range.end.min(u32::from_le_bytes([a, b, c, 0]) as usize);
    let len = end.checked_sub(range.start).filter(|_| *owner == block.to_le_bytes())?;
    let (mut bytes, mut pages, mut skipped) =
        (Vec::with_capacity(len), pages.chunks(PAGE), range.start % PAYLOAD);
    while bytes.len() < len {
        let payload = pages.next()?.strip_prefix(header)?.get(std::mem::take(&mut skipped)..)?;
        bytes.extend_from_slice(&payload[..payload.len().min(len - bytes.len())]);
    }
    Some(bytes)
}

#[derive(Clone)]
pub struct CacheVolume {
    volume: Volume,
    has_pool: bool,
}

impl CacheVolume {
    /// A range of an object, if it is all there.
    pub async fn read(&self, block: u64, range: Range<u64>) -> Result<Option<Bytes>, FsError> {
        let range = range.start as usize..range.end as usize;
        let pages = range.start / PAYLOAD..range.end.div_ceil(PAYLOAD);
        match self
            .volume
            .read(
                slot(block, self.has_pool) + (pages.start * PAGE) as u64,
                (pages.len() * PAGE) as u32,
            )
            .await
        {
            Err(BlockError::Damaged) => Ok(None),
            pages => Ok(decode(block, range, &pages?).map(Bytes::from)),
        }
    }

    pub async fn write(&self, block: u64, object: &[u8]) -> Result<(), FsError> {
        Ok(self.volume.write(slot(block, self.has_pool), encode(block, object).into()).await?)
    }

    pub async fn discard(&self, block: u64, stored_len: u64) -> Result<(), FsError> {
        Ok(self
            .volume
            .discard(slot(block, self.has_pool), stored_len.next_multiple_of(CHUNK_SIZE))
            .await?)
    }
}

type Attaching = Shared<BoxFuture<'static, Result<CacheVolume, String>>>;

/// Attaches on first use, and again if the volume is fenced or replaced. The file system's own
/// attachment does not depend on it.
pub struct CacheAttachment {
    mds: MdsClient,
    /// Of the file system.
    has_pool: bool,
    /// With the cache's generation.
    current: Mutex<Option<(u64, Attaching)>>,
}

impl CacheAttachment {
    pub fn new(mds: MdsClient, has_pool: bool) -> Self {
        Self { mds, has_pool, current: Mutex::default() }
    }

    pub async fn volume(&self, cache: &SharedCache, node: &str) -> Result<CacheVolume, FsError> {
        let attaching = {
            let mut current = self.current.lock();
            let is_over = |done: &Result<CacheVolume, _>| {
                !done.as_ref().is_ok_and(|it| !it.volume.is_ended())
            };
            current.take_if(|(generation, it)| {
                *generation != cache.generation || it.peek().is_some_and(is_over)
            });
            current.get_or_insert_with(|| (cache.generation, self.attach(cache, node))).1.clone()
        };
        let attached = timeout(CACHE_TIMEOUT, attaching).await;
        let attached =
            attached.unwrap_or_else(|_| Err("the cache volume is not attached yet".to_owned()));
        attached.map_err(|last| BlockError::Unavailable { last }.into())
    }

    /// Continues in a task: with copysets of the pool down, it takes most of a minute to fail.
    fn attach(&self, cache: &SharedCache, node: &str) -> Attaching {
        let (mds, id, has_pool) = (self.mds.clone(), cache.volume.clone(), self.has_pool);
        let options =
            AttachOptions { node: node.to_owned(), shared: true, ..AttachOptions::default() };
        let attach = async move {
            let session = mds.attach(volume_id(&id)?, &options).await?;
            let options = VolumeOptions { io_deadline: CACHE_TIMEOUT, ..VolumeOptions::default() };
            Ok(CacheVolume { volume: Volume::open_with(mds, session, options).await?, has_pool })
        };
        let attaching = attach
            .map(|done: Result<_, FsError>| done.map_err(|error| error.to_string()))
            .boxed()
            .shared();
        tokio::spawn(attaching.clone());
        attaching
    }

    pub async fn detach(&self) {
        let attached = self.current.lock().take().and_then(|(_, it)| it.peek().cloned());
        if let Some(Ok(CacheVolume { volume, .. })) = attached {
            end_session(&self.mds, volume.session()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_blocks_do_not_take_the_slots_of_other_blocks() {
        assert_ne!(slot(MOVED_BLOCK | 7, false), slot(7 + MOVED_BLOCK % SLOTS, false));
    }

    #[test]
    fn pages_of_version_1_keep_their_layout() {
        let mut page = [1, 2, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, b'h', b'i'].to_vec();
        page.resize(PAGE, 0);
        assert_eq!(decode(7, 0..100, &page).as_deref(), Some(&b"hi"[..]));
        assert_eq!(encode(7, b"hi"), page);
    }

    #[test]
    fn only_complete_ranges_of_the_same_block_are_hits() {
        let object = Vec::from_iter((0..20_000).map(|n| (n % 251) as u8));
        let mut pages = encode(0, &object);
        assert_eq!(decode(0, 5000..90_000, &pages[PAGE..]).as_deref(), Some(&object[5000..]));
        assert_eq!(decode(SLOTS, 0..10, &pages), None);
        pages[2 * PAGE..3 * PAGE].fill(0);
        assert_eq!(decode(0, 0..2 * PAYLOAD, &pages).as_deref(), Some(&object[..2 * PAYLOAD]));
        assert_eq!(decode(0, 0..2 * PAYLOAD + 1, &pages), None);
        assert_eq!(decode(0, 2 * PAYLOAD..9000, &pages[2 * PAGE..]), None);
    }
}
