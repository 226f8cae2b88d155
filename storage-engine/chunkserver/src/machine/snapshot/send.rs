//! Produces the parts of a snapshot.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use curve_raft::{RepairFuture, SnapshotSource};
use curve_store::{ChunkDelta, ChunkHead, ChunkView, PageKey, StoreError, Written};
use curve_types::{ChunkKey, DeviceId};
use curve_wire::chunk::PeerRead;

use super::progress::{NEEDS_SURVEY, Progress};
use super::records::{
    BLOCK, BLOCKS_HEAD_LEN, HEAD_LEN_MAX, UNCHANGED_LEN_MAX, put_blocks, put_head, put_lost,
    put_surveyed, put_unchanged,
};
use crate::repair::SnapshotRepairer;

const PART_LEN_MAX: usize = 1 << 20;
/// Each page may have to be read, and the receiver must not wait too long for a part.
const PART_PAGES_MAX: usize = 256;

/// Produces snapshot parts from a pinned view.
pub(crate) struct Sender {
    view: ChunkView,
    /// The receiver's applied index, for an incremental snapshot.
    since: Option<u64>,
    /// What the receiver has from interrupted transfers.
    progress: Progress,
    /// The first pass over the pages sends no blocks.
    is_surveying: bool,
    /// The pages that remain, once the first part is made.
    pages: Option<VecDeque<PageKey>>,
    /// The changed chunks that remain of the current page.
    chunks: VecDeque<ChunkKey>,
    /// Runs of blocks that remain to be sent.
    runs: VecDeque<(ChunkKey, Range<u32>)>,
    /// The part being built.
    part: BytesMut,
    repairer: SnapshotRepairer,
    /// The last unreadable block, and its data if a peer supplied it.
    repaired: Option<(PeerRead, Option<Bytes>)>,
}

impl Sender {
    pub fn new(view: ChunkView, repairer: SnapshotRepairer) -> Self {
        Self {
            view,
            since: None,
            progress: Progress::default(),
            is_surveying: false,
            pages: None,
            chunks: VecDeque::new(),
            runs: VecDeque::new(),
            part: BytesMut::new(),
            repairer,
            repaired: None,
        }
    }

    /// The log index as of which the receiver has the chunk, if it has it.
    fn since_of(&self, key: ChunkKey) -> Option<u64> {
        self.progress.log_index_of(key).or(self.since)
    }

    /// Lists the next page's unchanged chunks and queues the others. Returns false if there is no
    /// page.
    fn begin_page(&mut self) -> Result<bool, StoreError> {
        let pages = self.pages.get_or_insert_with(|| self.view.pages().into());
        let Some(page) = pages.pop_front() else {
            let has_surveyed = std::mem::take(&mut self.is_surveying);
            if has_surveyed {
                put_surveyed(&mut self.part);
                self.pages = None;
            }
            return Ok(has_surveyed);
        };
        let (unchanged, changed) = self.view.plan_transfer(page, |key| self.since_of(key))?;
        unchanged.iter().for_each(|run| put_unchanged(&mut self.part, run));
        self.chunks = changed.into();
        Ok(true)
    }

    fn has_room(&self, len: usize) -> bool {
        self.part.len() + len <= PART_LEN_MAX
    }

    /// Appends as many blocks of the next run as fit. Returns false if none fits. An error leaves the
    /// state unchanged.
    fn put_run(&mut self) -> Result<bool, StoreError> {
        let Some((key, run)) = self.runs.front().cloned() else { return Ok(true) };
        let room = PART_LEN_MAX.saturating_sub(self.part.len() + BLOCKS_HEAD_LEN);
        let end = run.end.min(run.start + (room / (BLOCK + 4)) as u32);
        if end == run.start {
            return Ok(false);
        }
        let end = self.put_bytes(key, run.start..end)?;
        self.runs.pop_front();
        if end < run.end {
            self.runs.push_front((key, end..run.end));
        }
        Ok(true)
    }

    /// Appends the blocks before the unreadable one, or, if that comes first, only its repaired
    /// data or a `LOST` record. Returns the end of the appended range.
    fn put_bytes(&mut self, key: ChunkKey, blocks: Range<u32>) -> Result<u32, StoreError> {
        let is_among = |corrupt: &PeerRead| corrupt.key == key && blocks.contains(&corrupt.block);
        let repaired = self.repaired.as_ref().filter(|(corrupt, _)| is_among(corrupt));
        let (end, data) = match repaired {
            Some((corrupt, data)) if corrupt.block == blocks.start => {
                (corrupt.block + 1, data.clone())
            }
            repaired => {
                let end = repaired.map_or(blocks.end, |(corrupt, _)| corrupt.block);
                (end, Some(self.view.read(key, blocks.start..end)?))
            }
        };
        let blocks = blocks.start..end;
        match data {
            Some(data) => put_blocks(&mut self.part, &self.view, key, blocks, &data)?,
            None => {
                let written = self.view.written(key, blocks.clone())?.pop();
                put_lost(&mut self.part, key, blocks.start, written.unwrap_or(Written::UNKNOWN));
            }
        }
        Ok(end)
    }

    /// Appends a chunk's header and queues the runs of blocks that must follow it.
    fn begin_chunk(&mut self, key: ChunkKey) -> Result<(), StoreError> {
        let ChunkDelta { head, runs } = self.view.delta(key, self.since_of(key))?;
        if self.is_surveying {
            put_head(&mut self.part, key, ChunkHead { shared: None, ..head });
            return Ok(());
        }
        put_head(&mut self.part, key, head);
        self.runs = runs.into_iter().map(|run| (key, run)).collect();
        Ok(())
    }
}

impl SnapshotSource for Sender {
    fn begin(&mut self, since: Option<u64>, progress: Bytes) -> io::Result<()> {
        self.since = since;
        let applied = self.view.applied().map_or(0, |applied| applied.index);
        // After a full snapshot's survey, the receiver would drop blocks that nothing has replaced.
        self.is_surveying = progress == NEEDS_SURVEY && self.since.is_some();
        let progress = if progress == NEEDS_SURVEY { Bytes::new() } else { progress };
        self.progress = Progress::decode(progress, applied)?;
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut pages = 0;
        loop {
            if !self.runs.is_empty() {
                match self.put_run() {
                    Ok(true) => {}
                    Ok(false) => break,
                    // Send the part now; the error recurs in the next one. The receiver would time
                    // out if a part waited for several block repairs.
                    Err(_) if !self.part.is_empty() => break,
                    Err(error) => return Err(io::Error::other(error)),
                }
            } else if !self.has_room(HEAD_LEN_MAX) {
                break;
            } else if let Some(key) = self.chunks.pop_front() {
                self.begin_chunk(key).map_err(io::Error::other)?;
            } else {
                pages += 1;
                let has_room = self.has_room(UNCHANGED_LEN_MAX) && pages <= PART_PAGES_MAX;
                if !has_room || !self.begin_page().map_err(io::Error::other)? {
                    break;
                }
            }
        }
        let part = std::mem::take(&mut self.part).freeze();
        Ok((!part.is_empty()).then_some(part))
    }

    /// A corrupt block must not prevent a rebuild: it is fetched from a peer, or sent as lost if no
    /// peer has it.
    fn repair(&mut self, error: io::Error, receiver: DeviceId) -> RepairFuture<'_> {
        Box::pin(async move {
            let corrupt = error.get_ref().and_then(|error| error.downcast_ref::<StoreError>());
            let corrupt = corrupt.and_then(StoreError::unreadable_block);
            let Some((key, block)) = corrupt else { return Err(error) };
            let corrupt = PeerRead { key, block };
            let fetched = self.repairer.fetch(&self.view, corrupt, receiver).await;
            self.repaired = Some((corrupt, fetched.map_err(io::Error::other)?));
            Ok(())
        })
    }
}
