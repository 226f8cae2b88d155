//! Moves file data to and from the block store. A file is divided into *parts* of 4 MiB, and each
//! part is a list of *slices* that map byte ranges to immutable blocks. Nothing is buffered here.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use curve_types::Ino;
use curve_wire::file::{PARTITIONS_MAX, RESERVATION_TTL};
use curve_wire::proto::{CompactFile, QueryReply, ReadFile, ReserveBlocks, Slice, mutation, query};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;

use crate::blocks::BlockStore;
use crate::clock::now;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// Block numbers that a partition reserves at a time.
const RESERVATION_LEN: u64 = 64;
/// A reservation is used for only half its lifetime, so that no upload can outlast it.
const RESERVATION_USABLE_FOR: Duration = Duration::from_secs(RESERVATION_TTL.as_secs() / 2);
/// Concurrent reads for one part. It can have thousands of slices, and each read from a bucket
/// fetches at least 64 KiB.
const FETCH_CONCURRENCY: usize = 64;

pub struct DataPath {
    session: Arc<MetadataSession>,
    blocks: Arc<BlockStore>,
    /// Indexed by partition.
    reservations: Vec<Mutex<Option<Reservation>>>,
}

/// Unused block numbers for uploads.
struct Reservation {
    numbers: Range<u64>,
    since: Duration,
}

impl Reservation {
    fn next(&mut self) -> Option<u64> {
        let is_expired = now().saturating_sub(self.since) > RESERVATION_USABLE_FOR;
        if is_expired { None } else { self.numbers.next() }
    }
}

pub fn slice_end(slice: &Slice) -> u64 {
    slice.at + u64::from(slice.len)
}

impl DataPath {
    pub fn new(session: Arc<MetadataSession>, blocks: Arc<BlockStore>) -> Self {
        let reservations = (0..PARTITIONS_MAX).map(|_| Mutex::default()).collect();
        Self { session, blocks, reservations }
    }

    /// Queries a file's attributes and the slices of a range. The reply has whole parts, and may
    /// end before the range does.
    pub async fn slices(
        &self,
        request: Request,
        ino: Ino,
        from: u64,
        to: u64,
    ) -> Result<QueryReply, FsError> {
        let read = ReadFile { ino: ino.0, at: from, len: to - from };
        self.session.query(request, ino, query::Kind::Read(read)).await
    }

    /// Reads a range. Bytes that no slice covers are zeroes.
    pub async fn fetch(&self, slices: &[Slice], from: u64, to: u64) -> Result<Bytes, FsError> {
        let wanted = slices.iter().filter_map(|slice| clip(*slice, from, to));
        let wanted: Vec<Slice> = wanted.collect();
        if let [Slice { at, len, block, offset }] = wanted[..]
            && (at, at + u64::from(len)) == (from, to)
        {
            return self.blocks.get(block, offset, len).await;
        }
        let mut data = BytesMut::zeroed((to - from) as usize);
        let reads = wanted.into_iter().map(|Slice { at, len, block, offset }| async move {
            Ok::<_, FsError>((at, self.blocks.get(block, offset, len).await?))
        });
        let mut reads = stream::iter(reads).buffer_unordered(FETCH_CONCURRENCY);
        while let Some((at, read)) = reads.try_next().await? {
            data[(at - from) as usize..][..read.len()].copy_from_slice(&read);
        }
        Ok(data.freeze())
    }

    /// Stores `data` durably as a new block. Returns its slice at file offset `at`, which the
    /// caller has yet to commit to the file.
    pub async fn upload(
        &self,
        request: Request,
        partition: u16,
        at: u64,
        data: Bytes,
    ) -> Result<Slice, FsError> {
        let block = self.next_block(request, partition).await?;
        let len = data.len() as u32;
        self.blocks.put(block, data).await?;
        Ok(Slice { at, len, block, offset: 0 })
    }

    fn reservation(&self, partition: u16) -> &Mutex<Option<Reservation>> {
        &self.reservations[usize::from(partition % PARTITIONS_MAX)]
    }

    /// Makes the next upload reserve new block numbers.
    pub async fn discard_reservation(&self, partition: u16) {
        *self.reservation(partition).lock().await = None;
    }

    async fn next_block(&self, request: Request, partition: u16) -> Result<u64, FsError> {
        let mut reservation = self.reservation(partition).lock().await;
        if let Some(block) = reservation.as_mut().and_then(Reservation::next) {
            return Ok(block);
        }
        let since = now();
        let reserve = mutation::Kind::ReserveBlocks(ReserveBlocks {});
        let first =
            self.session.mutate(request, Ino::new(partition, 0), reserve).await?.first_block;
        *reservation = Some(Reservation { numbers: first + 1..first + RESERVATION_LEN, since });
        Ok(first)
    }

    /// Compacts the parts that contain these offsets. Failures are only logged.
    pub async fn compact_parts(&self, request: Request, ino: Ino, offsets: Vec<u64>) {
        for offset in offsets {
            if let Err(error) = self.compact_part(request, ino, offset).await {
                let span = self.session.tasks.span();
                tracing::warn!(parent: span, %error, %ino, offset, "failed to compact a file");
            }
        }
    }

    /// Rewrites a part as one block. The new slice replaces the old ones atomically and only if
    /// they are unchanged, so neither a concurrent write nor a crash loses data.
    async fn compact_part(&self, request: Request, ino: Ino, at: u64) -> Result<(), FsError> {
        let before = self.slices(request, ino, at, at + 1).await?.slices;
        // Another client may have compacted it already.
        let [first, .., last] = &before[..] else { return Ok(()) };
        let (at, end) = (first.at, slice_end(last));
        let data = self.fetch(&before, at, end).await?;
        let after = Some(self.upload(request, ino.partition(), at, data).await?);
        let updates_inode = self.session.placement.has_extended_inodes();
        let compact = CompactFile { ino: ino.0, before, after, updates_inode };
        match self.session.mutate(request, ino, mutation::Kind::Compact(compact)).await {
            // EAGAIN: another client changed the part, and saw the same fragmentation in doing so.
            Ok(_) | Err(FsError::Refused(libc::EAGAIN)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// The intersection of a slice with a range of the file.
fn clip(slice: Slice, from: u64, to: u64) -> Option<Slice> {
    let at = slice.at.max(from);
    let end = slice_end(&slice).min(to);
    (at < end).then(|| Slice {
        at,
        len: (end - at) as u32,
        offset: slice.offset + (at - slice.at) as u32,
        ..slice
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_is_read_from_where_the_range_begins() {
        let slice = Slice { at: 100, len: 50, block: 7, offset: 3 };
        assert_eq!(clip(slice, 120, 130), Some(Slice { at: 120, len: 10, block: 7, offset: 23 }));
        assert_eq!(clip(slice, 0, 1000), Some(slice));
        assert_eq!(clip(slice, 150, 1000), None);
    }
}
