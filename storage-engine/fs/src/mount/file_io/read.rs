//! Reads: the committed slices of a file, overlaid with its buffered writes.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::file::SMALL_FILE_LEN_MAX;
use curve_api::file::query::{self, FileMap};
use curve_api::proto::Slice;
use curve_client::clock::now;
use curve_types::Ino;

use super::FileIo;
use crate::blocks::{BLOCK_LEN_MAX, concat};
use crate::data_path::SLICES_VALID_FOR;
use crate::error::FsError;
use crate::request::Request;

/// For files up to this size, the whole slice list is fetched and cached.
const SLICE_CACHE_FILE_SIZE_MAX: u64 = 4 << 30;

impl FileIo {
    pub async fn read(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        at: u64,
        len: u32,
    ) -> Result<Bytes, FsError> {
        let end = at.saturating_add(u64::from(len));
        // The buffer first: its data may be committed at any time.
        let (mut buffered, mut size_min) = (Vec::new(), 0);
        if let Some(file) = self.open_files.get(ino) {
            let mut buffer = file.settled_buffer().await;
            // An append has no offset until then.
            if buffer.has_appends() {
                let _ = self.submit(request, ino, &file, &mut buffer).await;
            }
            (buffered, size_min) = (buffer.read(&self.uncommitted.spool, at..end)?, buffer.end());
        }
        let covered: usize = buffered.iter().map(|(_, data)| data.len()).sum();
        let committed = match covered == len as usize {
            true => Bytes::new(),
            false => self.read_committed(request, ino, at, end).await?,
        };
        let len = committed.len().max(size_min.min(end).saturating_sub(at) as usize);
        if covered == 0 && len == committed.len() {
            return Ok(committed);
        }
        let mut data = Vec::from(committed);
        data.resize(len, 0);
        for (start, piece) in buffered {
            data[(start - at) as usize..][..piece.len()].copy_from_slice(&piece);
        }
        Ok(data.into())
    }

    async fn read_committed(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        at: u64,
        mut end: u64,
    ) -> Result<Bytes, FsError> {
        let (mut data, mut from) = (Vec::new(), at);
        while from < end {
            let valid_until = now() + SLICES_VALID_FOR;
            let reply = self.cached_slices(request, ino, from, end).await?;
            end = end.min(reply.attributes.size.max(at));
            // The reply covers whole parts.
            let last = reply.slices.last().map(Slice::end);
            let covered_to = last.map_or(end, |last| last.next_multiple_of(BLOCK_LEN_MAX)).min(end);
            if from < covered_to {
                let fetched = self.fetch(&reply, from..covered_to).await;
                if now() > valid_until && (fetched.is_err() || self.data.is_in_pool()) {
                    let clipped = |slices: Vec<Slice>| {
                        Vec::from_iter(
                            slices.iter().filter_map(|slice| slice.clip(from..covered_to)),
                        )
                    };
                    let current = self.data.slices(request, ino, from, covered_to).await?.slices;
                    if clipped(current) != clipped(reply.slices) {
                        continue;
                    }
                }
                data.push(fetched?);
            }
            from = covered_to.max(from + 1);
        }
        Ok(concat(data))
    }

    /// Reads a range, and starts the downloads of what is likely to be read next.
    async fn fetch(self: &Arc<Self>, file: &FileMap, range: Range<u64>) -> Result<Bytes, FsError> {
        let (ino, slices) = (Ino(file.attributes.ino), &file.slices[..]);
        let is_small = file.attributes.size <= SMALL_FILE_LEN_MAX;
        match slices {
            [only] if is_small && self.data.pins.is_in_bucket(only) => {
                let download = self.read_ahead.lock().on_small_read(now(), only.block);
                if let Some(mut download) = download {
                    // Ends when the sender is dropped.
                    let _ = download.changed().await;
                }
                self.data.fetch_until_done(slices, range, &|| self.fetch_neighbours(ino)).await
            }
            _ => {
                if slices.first().is_some_and(|first| self.data.pins.is_in_bucket(first)) {
                    self.fetch_next_parts(ino, range.start / BLOCK_LEN_MAX);
                }
                self.data.fetch_until_done(slices, range, &|| ()).await
            }
        }
    }

    fn fetch_neighbours(self: &Arc<Self>, ino: Ino) {
        let neighbours = self.read_ahead.lock().neighbours(ino, self.data.cache_size());
        for ino in neighbours {
            let Some(file) = self.session.cache(ino).slices(ino, 0, u64::MAX) else { continue };
            if let [only] = &file.slices[..]
                && file.attributes.size <= SMALL_FILE_LEN_MAX
                && self.data.pins.is_in_bucket(only)
            {
                self.prefetch(only.clone(), true);
            }
        }
    }

    /// The kernel's read-ahead spans two blocks, and stalls while the shared cache downloads both.
    fn fetch_next_parts(self: &Arc<Self>, ino: Ino, part: u64) {
        let parts = self.read_ahead.lock().next_parts(ino, part);
        if parts.is_empty() || self.session.placement.shared_cache().is_none() {
            return;
        }
        let [from, to] = [parts.start, parts.end].map(|part| part * BLOCK_LEN_MAX);
        let slices = self.session.cache(ino).slices(ino, from, to).map(|file| file.slices);
        for slice in slices.iter().flatten().filter(|slice| self.data.pins.is_in_bucket(slice)) {
            // A read of one byte makes that cache download the block.
            self.prefetch(Slice { len: 1, ..slice.clone() }, false);
        }
    }

    /// Reads a slice into the caches. Its reader will meet any error again.
    fn prefetch(self: &Arc<Self>, slice: Slice, is_small_file: bool) {
        let Some(download) = self.read_ahead.lock().begin(slice.block) else { return };
        let this = self.clone();
        self.session.tasks.spawn(async move {
            let on_miss = || {
                if is_small_file {
                    this.read_ahead.lock().on_download(slice.block, slice.len);
                }
            };
            let _ = this.data.get(&slice, &on_miss).await;
            this.read_ahead.lock().end(slice.block, download);
        });
    }

    /// The slices of a range, from the cache if possible.
    async fn cached_slices(
        &self,
        request: Request,
        ino: Ino,
        from: u64,
        to: u64,
    ) -> Result<FileMap, FsError> {
        let cache = self.session.cache(ino);
        if let Some(cached) = cache.slices(ino, from, to) {
            return Ok(cached);
        }
        if let Some(page) = cache.page_with_contents(ino)
            && self.session.query(request, Ino(page.ino), query::List(page)).await.is_ok()
            && let Some(cached) = cache.slices(ino, from, to)
        {
            return Ok(cached);
        }
        let reads_many = self.read_ahead.lock().reads_many(now());
        if reads_many
            && cache.lacks_slices(ino, SMALL_FILE_LEN_MAX)
            && self.session.placement.has_feature(Feature::Imports)
            && self.session.query(request, ino, query::SmallFiles(ino)).await.is_ok()
            && let Some(cached) = cache.slices(ino, from, to)
        {
            return Ok(cached);
        }
        if !cache.lacks_slices(ino, SLICE_CACHE_FILE_SIZE_MAX) {
            return self.data.slices(request, ino, from, to).await;
        }
        let all = self.data.slices(request, ino, 0, u64::MAX).await?;
        match cache.slices(ino, from, to) {
            Some(cached) => Ok(cached),
            // There are too many to cache, or they have just been invalidated.
            None if from == 0 => Ok(all),
            None => self.data.slices(request, ino, from, to).await,
        }
    }

    pub async fn seek(
        self: &Arc<Self>,
        request: Request,
        ino: Ino,
        from: u64,
        wants_data: bool,
    ) -> Result<u64, FsError> {
        self.write_back(request, ino).await;
        seek_in(|at, to| self.data.slices(request, ino, at, to), from, wants_data).await
    }
}

/// `SEEK_DATA` or `SEEK_HOLE` in the file whose ranges `slices` maps.
pub async fn seek_in<F>(
    slices: impl Fn(u64, u64) -> F,
    from: u64,
    wants_data: bool,
) -> Result<u64, FsError>
where
    F: Future<Output = Result<FileMap, FsError>>,
{
    // The answer is usually near, so the queries begin with one part.
    let (mut at, mut span) = (from, BLOCK_LEN_MAX);
    loop {
        let to = (at - at % BLOCK_LEN_MAX).saturating_add(span);
        span = span.saturating_mul(16);
        let reply = slices(at, to).await?;
        let size = reply.attributes.size;
        if wants_data && reply.slices.is_empty() {
            at = to;
        }
        if from >= size || (wants_data && at >= size) {
            return Err(FsError::Refused(libc::ENXIO));
        }
        if at >= size || (!wants_data && reply.slices.is_empty()) {
            return Ok(at.min(size));
        }
        for Slice { at: start, len, .. } in reply.slices {
            let end = start + u64::from(len);
            if end > at && (wants_data || start > at) {
                return Ok(if wants_data { at.max(start) } else { at });
            }
            at = at.max(end);
        }
        // No match among these slices. The rest of their last part is a hole, and later parts
        // need another query.
        if !at.is_multiple_of(BLOCK_LEN_MAX) {
            if !wants_data {
                return Ok(at.min(size));
            }
            at = at.next_multiple_of(BLOCK_LEN_MAX);
        }
    }
}
