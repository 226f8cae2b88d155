//! Reads: the committed slices of a file, overlaid with its buffered writes.

use std::sync::Arc;

use bytes::Bytes;
use curve_client::clock::now;
use curve_types::Ino;
use curve_wire::file::query::{self, FileMap};
use curve_wire::proto::Slice;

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
        &self,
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
                let fetched = self.data.fetch_until_done(&reply.slices, from, covered_to).await;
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
        // The answer is usually near, so the queries begin with one part.
        let (mut at, mut span) = (from, BLOCK_LEN_MAX);
        loop {
            let to = (at - at % BLOCK_LEN_MAX).saturating_add(span);
            span = span.saturating_mul(16);
            let reply = self.data.slices(request, ino, at, to).await?;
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
}
