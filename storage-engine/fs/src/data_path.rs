//! Moves file data to and from the block store. A file is divided into *parts* of 4 MiB, and each
//! part is a list of *slices* that map byte ranges to immutable blocks or hold the data inline.
//! Nothing is buffered here.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_api::file::mutation::{self, Kind, Rewrites};
use curve_api::file::query::{self, FileMap};
use curve_api::file::{PARTITIONS_MAX, RESERVATION_TTL};
use curve_api::proto::{CompactFile, FileSlices, PackFiles, ReadFile, ReserveBlocks, Slice};
use curve_client::BlockError;
use curve_client::clock::now;
use curve_types::Ino;
use curve_types::planted::{self, Bug};
use futures::FutureExt;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::blocks::BLOCK_LEN_MAX;
use crate::blocks::{BlockStore, Encryption};
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::outage::{Retry, is_full, is_outage, unless_ended};
use crate::request::Request;
use crate::shared_cache::{OnMiss, Pinned, Pins, SharedCache};

/// A reservation is used for only half its lifetime, so that no upload can outlast it.
pub const RESERVATION_USABLE_FOR: Duration = Duration::from_secs(RESERVATION_TTL.as_secs() / 2);
/// One attempt to upload ends well within the other half.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(RESERVATION_TTL.as_secs() / 4);
/// The store counts as full for this long after it has refused an upload that is being retried.
const FULL_FOR: Duration = Duration::from_secs(5);
/// Concurrent reads for one part. It can have thousands of slices, and each read from a bucket
/// fetches at least 64 KiB.
const FETCH_CONCURRENCY: usize = 64;

/// A block is kept for twice this long after the last reader can have got its slice.
/// A slower read must check that the file still has the slice.
pub const SLICES_VALID_FOR: Duration = Duration::from_secs(5);

/// Why data gets a new block.
#[derive(Clone, Copy, PartialEq)]
pub enum Urgency {
    /// The rewrite can be left out. It fails if pinned data would leave the shared cache.
    Optional,
    /// Writes depend on the rewrite.
    Required,
}

impl Urgency {
    /// The shortest hole that compaction keeps. It fills shorter ones with zeroes.
    fn hole_len_min(self) -> u64 {
        match self {
            // A page: no local file system has shorter holes.
            Self::Optional => 4 << 10,
            // Leaves at most 64 slices in a part, well below the number that requires compaction.
            Self::Required => 64 << 10,
        }
    }

    /// Splits the slices of a part into the groups that compaction turns into one slice each.
    pub fn extents(self, slices: &[Slice]) -> impl Iterator<Item = &[Slice]> {
        slices.chunk_by(move |a, b| b.at - a.end() < self.hole_len_min())
    }
}

pub struct DataPath {
    session: Arc<MetadataSession>,
    blocks: Arc<BlockStore>,
    pub shared_cache: Arc<SharedCache>,
    pub pins: Pins,
    /// Uploads go to the bucket of a file system that also has a pool.
    is_for_moves: bool,
    /// Indexed by partition.
    reservations: Vec<Mutex<Option<Reservation>>>,
    /// In seconds of `now`; see `FULL_FOR`.
    full_until_s: AtomicU64,
}

/// Unused block numbers for uploads.
struct Reservation {
    first: u64,
    /// Bit n stands for `first + n`.
    unused: u64,
    since: Duration,
}

/// A block number, and when it was reserved.
#[derive(Clone, Copy)]
struct Reserved {
    block: u64,
    since: Duration,
}

/// An upload to an expired number could land after the number was collected, and even reused.
fn is_usable(since: Duration) -> bool {
    now().saturating_sub(since) <= RESERVATION_USABLE_FOR
}

impl Reservation {
    fn next(&mut self) -> Option<Reserved> {
        if !is_usable(self.since) || self.unused == 0 {
            return None;
        }
        let lowest = self.unused.trailing_zeros();
        self.unused &= self.unused - 1;
        Some(Reserved { block: self.first + u64::from(lowest), since: self.since })
    }
}

/// The bytes in these slices.
pub fn total_len(slices: &[Slice]) -> u64 {
    slices.iter().map(|slice| u64::from(slice.len)).sum()
}

impl DataPath {
    pub fn new(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Self {
        let reservations = (0..PARTITIONS_MAX).map(|_| Mutex::default()).collect();
        let shared_cache = SharedCache::new(session.clone(), blocks.clone());
        let pins = Pins::new(session.clone(), blocks.clone());
        let full_until_s = AtomicU64::new(0);
        Self {
            session,
            blocks,
            shared_cache,
            pins,
            is_for_moves: false,
            reservations,
            full_until_s,
        }
    }

    pub fn for_moves(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Self {
        Self { is_for_moves: true, ..Self::new(session, blocks) }
    }

    /// Queries a file's attributes and the slices of a range. The reply has whole parts, and may
    /// end before the range does.
    pub async fn slices(
        &self,
        request: Request,
        ino: Ino,
        from: u64,
        to: u64,
    ) -> Result<FileMap, FsError> {
        let read = ReadFile { ino: ino.0, at: from, len: to - from };
        self.session.query(request, ino, query::Read(read)).await
    }

    /// All slices of a file, in pages of whole parts.
    pub fn slice_pages(&self, ino: Ino) -> BoxStream<'_, Result<Vec<Slice>, FsError>> {
        let page = move |at| async move {
            let slices = self.slices(Request::INTERNAL, ino, at, u64::MAX).await?.slices;
            let next = slices.last().map(|last| last.end().next_multiple_of(BLOCK_LEN_MAX));
            Ok(next.map(|next| (slices, next)))
        };
        stream::try_unfold(0, page).boxed()
    }

    /// Reads a range. Bytes that no slice covers are zeroes.
    pub async fn fetch(&self, slices: &[Slice], from: u64, to: u64) -> Result<Bytes, FsError> {
        self.fetch_noting(slices, from..to, &|| ()).await
    }

    async fn fetch_noting(
        &self,
        slices: &[Slice],
        Range { start: from, end: to }: Range<u64>,
        on_miss: OnMiss<'_>,
    ) -> Result<Bytes, FsError> {
        let wanted = slices.iter().filter_map(|slice| slice.clip(from..to));
        let wanted: Vec<Slice> = wanted.collect();
        if let [slice] = &wanted[..]
            && (slice.at, slice.end()) == (from, to)
        {
            return self.get(slice, on_miss).await;
        }
        let mut data = BytesMut::zeroed((to - from) as usize);
        let reads = wanted.into_iter().map(|slice| async move {
            Ok::<_, FsError>((slice.at, self.get(&slice, on_miss).await?))
        });
        let mut reads = stream::iter(reads).buffer_unordered(FETCH_CONCURRENCY);
        while let Some((at, read)) = reads.try_next().await? {
            data[(at - from) as usize..][..read.len()].copy_from_slice(&read);
        }
        Ok(data.freeze())
    }

    /// Like [`Self::fetch`], but waits out an outage. The slices may be stale by then.
    pub async fn fetch_until_done(
        &self,
        slices: &[Slice],
        range: Range<u64>,
        on_miss: OnMiss<'_>,
    ) -> Result<Bytes, FsError> {
        let fetch = Retry::new("read").run(|| self.fetch_noting(slices, range.clone(), on_miss));
        unless_ended(self.session.files.watch_block_io(), fetch).await
    }

    pub async fn get(&self, slice: &Slice, on_miss: OnMiss<'_>) -> Result<Bytes, FsError> {
        if slice.is_inline() {
            return self.encryption().inline_data(slice).await;
        }
        let shared = |range| self.shared_cache.read(slice, range, on_miss).boxed();
        self.blocks.get(slice, shared).await
    }

    /// The size of the larger one of the shared cache and the disk cache; 0 without either.
    pub fn cache_size(&self) -> u64 {
        let shared = self.session.placement.shared_cache().map(|cache| cache.size);
        shared.max(self.blocks.disk_cache_size()).unwrap_or(0)
    }

    pub fn encryption(&self) -> &Encryption {
        &self.blocks.encryption
    }

    /// In a pool a deleted block reads as zeroes; in a bucket the read fails.
    pub fn is_in_pool(&self) -> bool {
        self.blocks.has_pool()
    }

    /// Stores `data` durably as a new block. Returns its slice at file offset `at`, which the
    /// caller has yet to commit to the file. Waits out an outage, and for space while
    /// `waits_for_space`.
    pub async fn upload_until_done(
        &self,
        request: Request,
        partition: u16,
        (at, data): (u64, Bytes),
        waits_for_space: impl Fn() -> bool,
    ) -> Result<Slice, FsError> {
        let should_retry = |error: &FsError| {
            let waits = is_full(error) && waits_for_space();
            if waits {
                self.full_until_s.store((now() + FULL_FOR).as_secs(), Ordering::Relaxed);
            }
            if planted::has(Bug::DiscardWritesInOutage) {
                return waits;
            }
            // No answer to an upload is a verdict on its data.
            waits || is_outage(error) || matches!(error, FsError::Bucket(_))
        };
        let reserve = || self.next_block(request, partition);
        let upload =
            put_until_done(reserve, |block| self.blocks.put(block, data.clone()), should_retry);
        let block = unless_ended(self.session.files.watch_block_io(), upload).await?;
        Ok(Slice { at, len: data.len() as u32, block, ..Slice::default() })
    }

    /// Whether an upload is waiting for space.
    pub fn is_full(&self) -> bool {
        now().as_secs() < self.full_until_s.load(Ordering::Relaxed)
    }

    fn reservation(&self, partition: u16) -> &Mutex<Option<Reservation>> {
        &self.reservations[usize::from(partition % PARTITIONS_MAX)]
    }

    /// Makes the next upload reserve new block numbers.
    pub async fn discard_reservation(&self, partition: u16) {
        *self.reservation(partition).lock().await = None;
    }

    async fn next_block(&self, request: Request, partition: u16) -> Result<Reserved, FsError> {
        let mut reservation = self.reservation(partition).lock().await;
        loop {
            if let Some(block) = reservation.as_mut().and_then(Reservation::next) {
                return Ok(block);
            }
            let since = now();
            let reserve = mutation::ReserveBlocks(ReserveBlocks { for_move: self.is_for_moves });
            let blocks = self.session.mutate(request, Ino::new(partition, 0), reserve).await?;
            *reservation =
                Some(Reservation { first: blocks.first, unused: blocks.reserved, since });
        }
    }

    /// Moves inline slices of one partition's files into a new block.
    pub async fn pack(&self, request: Request, files: Vec<FileSlices>) -> Result<(), FsError> {
        let mut data = Vec::new();
        for file in &files {
            for slice in &file.slices {
                data.push(self.encryption().inline_data(slice).await?);
            }
        }
        let Some(ino) = files.first().map(|file| Ino(file.ino)).filter(|_| !data.is_empty()) else {
            return Ok(());
        };
        let pack = |block| Kind::Pack(PackFiles { block, files: files.clone() });
        self.replace(request, ino, (&files, data.concat().into()), Urgency::Required, pack).await
    }

    /// Compacts and packs the parts that the reply to a write lists. Failures are only logged.
    pub async fn tidy(&self, request: Request, ino: Ino, rewrites: Rewrites) {
        self.compact_parts(request, ino, rewrites.to_compact, Urgency::Required).await;
        for at in rewrites.to_pack {
            let packed = async {
                let mut slices = self.slices(request, ino, at, at + 1).await?.slices;
                slices.retain(Slice::is_inline);
                self.pack(request, vec![FileSlices { ino: ino.0, slices }]).await
            };
            if let Err(error) = packed.await {
                let span = self.session.tasks.span();
                tracing::warn!(parent: span, %error, %ino, at, "failed to pack inline data");
            }
        }
    }

    /// Compacts the parts that contain these offsets. Failures are only logged.
    pub async fn compact_parts(
        &self,
        request: Request,
        ino: Ino,
        offsets: Vec<u64>,
        urgency: Urgency,
    ) {
        for offset in offsets {
            if let Err(error) = self.compact_part(request, ino, offset, urgency).await {
                let span = self.session.tasks.span();
                tracing::warn!(parent: span, %error, %ino, offset, "failed to compact a file");
            }
        }
    }

    pub async fn compact_part(
        &self,
        request: Request,
        ino: Ino,
        at: u64,
        urgency: Urgency,
    ) -> Result<(), FsError> {
        let slices = self.slices(request, ino, at, at + 1).await?.slices;
        // Another client may have compacted it already. If one changes it meanwhile, that client
        // sees the same fragmentation.
        for extent in urgency.extents(&slices).filter(|extent| extent.len() > 1) {
            self.rewrite(request, ino, extent.to_vec(), urgency).await?;
        }
        Ok(())
    }

    /// Rewrites consecutive slices of a part as one block. The new slice replaces the old ones
    /// atomically and only if they are unchanged, so neither a concurrent write nor a crash loses
    /// data. Returns whether it did.
    pub async fn rewrite(
        &self,
        request: Request,
        ino: Ino,
        before: Vec<Slice>,
        urgency: Urgency,
    ) -> Result<bool, FsError> {
        let (Some(first), Some(last)) = (before.first(), before.last()) else { return Ok(false) };
        let (at, end) = (first.at, last.end());
        let data = self.fetch(&before, at, end).await?;
        let len = data.len() as u32;
        let sources = [FileSlices { ino: ino.0, slices: before.clone() }];
        let compact = |block| {
            let after = Some(Slice { at, len, block, ..Slice::default() });
            Kind::Compact(CompactFile { ino: ino.0, before, after, updates_inode: true })
        };
        match self.replace(request, ino, (&sources, data), urgency, compact).await {
            Err(FsError::Refused(libc::EAGAIN)) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Uploads the data of `sources` as a new block with their pins, and commits it by `mutation`.
    async fn replace(
        &self,
        request: Request,
        ino: Ino,
        (sources, data): (&[FileSlices], Bytes),
        urgency: Urgency,
        mutation: impl FnOnce(u64) -> Kind,
    ) -> Result<(), FsError> {
        let block = self.next_block(request, ino.partition()).await?.block;
        let pinned = match urgency {
            Urgency::Optional => self.pins.inherited(block, sources).await?,
            // If the shared cache fails, the attempt after the commit reports it.
            Urgency::Required => self.pins.inherited(block, sources).await.unwrap_or(None),
        };
        let committed = async {
            let is_loaded = self.put_pinned(block, data, pinned.as_ref(), urgency).await?;
            self.session.mutate(request, ino, mutation(block)).await?;
            Ok(is_loaded)
        };
        let loaded = match (committed.await, pinned) {
            (Ok(is_loaded), pinned) => pinned.filter(|_| is_loaded),
            // After other errors, the commit may have succeeded.
            (Err(error @ (FsError::Refused(_) | FsError::NoRoomForPins)), pinned) => {
                if let Some(pinned) = pinned {
                    self.pins.release(&pinned, block).await;
                }
                self.abandon(request, ino, block).await;
                return Err(error);
            }
            (Err(error), _) => return Err(error),
        };
        // A warm-up may have pinned the old data meanwhile. One that does so later sees the commit.
        let caught_up = async {
            match self.pins.inherited(block, sources).await? {
                Some(pinned) if Some(&pinned) != loaded.as_ref() => {
                    self.pins.load(&pinned, block).await
                }
                _ => Ok(()),
            }
        };
        if let Err(error) = caught_up.await {
            let span = self.session.tasks.span();
            tracing::warn!(parent: span, %error, %ino, block, "failed to pin rewritten data");
        }
        Ok(())
    }

    /// Makes garbage of a block that was not committed, by a pack of no files. It would otherwise take
    /// space until its reservation expires, and a random writer can defeat a compaction every second.
    async fn abandon(&self, request: Request, ino: Ino, block: u64) {
        // That format has no packs, and its garbage is not collected.
        if self.session.placement.has_format_0() {
            return;
        }
        let empty = Kind::Pack(PackFiles { block, files: Vec::new() });
        let is_freed = self.session.mutate(request, ino, empty).await.is_ok();
        tracing::debug!(parent: self.session.tasks.span(), %ino, block, is_freed, "abandoned a rewritten block");
    }

    /// Uploads a block. Returns whether it is pinned in the shared cache too.
    async fn put_pinned(
        &self,
        block: u64,
        data: Bytes,
        pinned: Option<&Pinned>,
        urgency: Urgency,
    ) -> Result<bool, FsError> {
        if let Some(pinned) = pinned.filter(|_| urgency == Urgency::Optional) {
            self.pins.reserve(pinned, block, data.len() as u64).await?;
        }
        self.blocks.put(block, data).await?;
        let Some(pinned) = pinned else { return Ok(false) };
        match self.pins.load(pinned, block).await {
            Err(error) if urgency == Urgency::Optional => Err(error),
            loaded => Ok(loaded.is_ok()),
        }
    }
}

/// Stores a block and returns its number. Retries keep the number while it is usable: a failed
/// attempt may have stored a part of the block, whose space is freed only when the number expires.
async fn put_until_done<R, P>(
    reserve: impl Fn() -> R,
    put: impl Fn(u64) -> P,
    should_retry: impl Fn(&FsError) -> bool,
) -> Result<u64, FsError>
where
    R: Future<Output = Result<Reserved, FsError>>,
    P: Future<Output = Result<(), FsError>>,
{
    let (mut retry, mut reserved) = (Retry::new("upload"), None::<Reserved>);
    loop {
        let attempt = async {
            let block = match reserved.filter(|reserved| is_usable(reserved.since)) {
                Some(reserved) => reserved.block,
                None => reserved.insert(reserve().await?).block,
            };
            let late = |_| BlockError::Unavailable { last: "the upload timed out".to_owned() };
            timeout(UPLOAD_TIMEOUT, put(block)).await.map_err(late)?.map(|()| block)
        };
        match attempt.await {
            Err(error) if should_retry(&error) => retry.pause(&error).await,
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::pending;

    use super::*;

    /// The blocks of three attempts: one hangs, one finds the pool full, and one succeeds.
    async fn attempts(reserved_at: Duration) -> Vec<u64> {
        let (tried, next) = (RefCell::new(Vec::new()), AtomicU64::new(0));
        let reserve = || async {
            Ok(Reserved { block: next.fetch_add(1, Ordering::Relaxed), since: reserved_at })
        };
        let put = |block| {
            tried.borrow_mut().push(block);
            let count = tried.borrow().len();
            async move {
                match count {
                    1 => pending().await,
                    2 => Err(BlockError::NoSpace.into()),
                    _ => Ok(()),
                }
            }
        };
        let stored = put_until_done(reserve, put, |error| is_outage(error) || is_full(error)).await;
        assert_eq!(stored.ok(), tried.borrow().last().copied());
        tried.take()
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_keeps_its_block_number_until_the_reservation_is_old() {
        assert_eq!(attempts(now()).await, [0, 0, 0]);
        // The clock starts at boot.
        if let Some(long_ago) = now().checked_sub(RESERVATION_USABLE_FOR + FULL_FOR) {
            assert_eq!(attempts(long_ago).await, [0, 1, 2]);
        }
    }
}
