//! Copies the blocks of one round from its snapshot to the target. It works on chunks as they are
//! stored, so it needs neither the stripe unit's layout nor a data key.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkIndex, ChunkKey, Epoch, SHARDS_PER_VOLUME, SessionId,
    VolumeId,
};
use curve_wire::chunk::{
    ChangedChunks, Changes, ChunkRange, Command, KIND_CHANGED_CHUNKS, KIND_CHANGES, KIND_PROPOSE,
    KIND_READ, Read, Writer,
};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;

use super::Attempt;
use crate::leader::commit_status;
use crate::log::{Empty, move_step::Kind};
use crate::node::chunkservers::{CommitError, Frame};
use crate::state::{Move, Volume};
use curve_wire::chunk::ChunkError;

/// The session of the copied writes, whose epoch is the round. The ids of clients start at 1.
pub const COPIER: SessionId = SessionId(0);
const RUN_BLOCKS_MAX: u32 = 64;
/// Bounds the memory of a move to 16 MiB.
const RUNS_IN_FLIGHT: usize = 64;
/// Enough to fill `RUNS_IN_FLIGHT` with scattered small changes.
const CHUNKS_IN_FLIGHT: usize = 32;
/// The work that a new attempt repeats.
const CURSOR_INTERVAL: Duration = Duration::from_secs(10);

/// Consecutive changed blocks that all have data, or are all holes.
#[derive(PartialEq, Eq, Debug)]
struct Run {
    blocks: Range<u32>,
    has_data: bool,
}

/// The arguments are replies to `Changes`.
fn runs(changed: &[u8], allocated: &[u8]) -> Vec<Run> {
    let has = |bitmap: &[u8], block: u32| bitmap[block as usize / 8] >> (block % 8) & 1 != 0;
    let mut runs = Vec::<Run>::new();
    for block in (0..BLOCKS_PER_CHUNK as u32).filter(|block| has(changed, *block)) {
        let has_data = has(allocated, block);
        let continues = |last: &&mut Run| {
            let has_room = !has_data || block - last.blocks.start < RUN_BLOCKS_MAX;
            last.blocks.end == block && last.has_data == has_data && has_room
        };
        match runs.last_mut().filter(continues) {
            Some(last) => last.blocks.end += 1,
            None => runs.push(Run { blocks: block..block + 1, has_data }),
        }
    }
    runs
}

pub struct Copier<'a> {
    attempt: &'a Attempt<'a>,
    moving: Move,
    snapshot: VolumeId,
    in_flight: Semaphore,
}

impl<'a> Copier<'a> {
    pub fn new(attempt: &'a Attempt<'a>, moving: Move) -> Result<Self, Status> {
        let snapshot = moving.snapshot.ok_or_else(|| Status::aborted("the round has ended"))?;
        Ok(Self { attempt, moving, snapshot, in_flight: Semaphore::new(RUNS_IN_FLIGHT) })
    }

    /// Copies the chunks from the recorded position on, and returns the bytes.
    pub async fn copy(&self, volume: &Volume) -> Result<u64, Status> {
        let end = volume.stripe_unit.chunks_around(&(0..volume.size)).end;
        let (mut bytes, mut logged_at) = (0, Instant::now());
        for start in (self.moving.next_chunk..end).step_by(ChangedChunks::SPAN_MAX as usize) {
            let chunks =
                self.changed_chunks(start..end.min(start + ChangedChunks::SPAN_MAX)).await?;
            let copies = stream::iter(chunks).map(|index| self.copy_chunk(index));
            let mut copies = copies.buffered(CHUNKS_IN_FLIGHT).boxed();
            while let Some((ChunkIndex(index), copied)) = copies.try_next().await? {
                bytes += copied;
                let percent = (u64::from(index) * 100 / u64::from(end)) as u32;
                // An attempt repeats chunks before it gets to where the last one has failed.
                self.attempt.report(|progress| {
                    if percent > progress.percent {
                        progress.percent = percent;
                        progress.problem.clear();
                    }
                });
                if logged_at.elapsed() >= CURSOR_INTERVAL {
                    self.attempt.log(Kind::NextChunk(index + 1)).await?;
                    logged_at = Instant::now();
                }
            }
        }
        Ok(bytes)
    }

    /// Sends a request to the copyset of a chunk of the snapshot or of the target.
    async fn send(&self, key: ChunkKey, frame: Frame) -> Result<Bytes, Status> {
        let node = self.attempt.node;
        let copyset = {
            let state = node.state.read();
            state.volumes.get(&key.volume).and_then(|it| state.copysets.of_chunk(it, key))
        };
        let copyset = copyset.ok_or_else(|| Status::aborted("the move was cancelled"))?;
        match self.attempt.connections.transfer(node, copyset, frame).await {
            Err(CommitError::Refused { error: ChunkError::Damaged, .. }) => Err(Status::data_loss(
                "it has lost blocks: cancel the move, overwrite those that a scrub reports, and move it again",
            )),
            // The target and the snapshots hold space that the writes of volumes need.
            Err(CommitError::Refused { error: ChunkError::NoSpace, .. }) => {
                tracing::warn!(%copyset, "cancelling the move, because a disk of the new pool is full");
                self.attempt.log(Kind::Cancel(Empty {})).await?;
                Err(Status::aborted("the move was cancelled"))
            }
            sent => sent.map_err(commit_status),
        }
    }

    fn query(&self, index: ChunkIndex, base: Option<VolumeId>) -> Changes {
        let key = ChunkKey { volume: self.snapshot, index };
        Changes { key, base, session: COPIER, epoch: Epoch(0) }
    }

    /// In ascending order.
    async fn changed_chunks(&self, indexes: Range<u32>) -> Result<Vec<ChunkIndex>, Status> {
        let end = ChunkIndex(indexes.end);
        let in_shard = |first| async move {
            let first = self.query(ChunkIndex(first), self.moving.base);
            let frame = (KIND_CHANGED_CHUNKS, ChangedChunks { first, end }.encode(), Bytes::new());
            ChangedChunks::decode_reply(&self.send(first.key, frame).await?).ok_or_else(malformed)
        };
        let shards = Vec::from_iter(indexes.take(SHARDS_PER_VOLUME as usize).map(in_shard));
        let mut chunks = try_join_all(shards).await?.concat();
        chunks.sort_unstable();
        Ok(chunks)
    }

    async fn bitmap(&self, index: ChunkIndex, base: Option<VolumeId>) -> Result<Bytes, Status> {
        let query = self.query(index, base);
        let bitmap = self.send(query.key, (KIND_CHANGES, query.encode(), Bytes::new())).await?;
        Some(bitmap).filter(|bitmap| bitmap.len() == Changes::BITMAP_LEN).ok_or_else(malformed)
    }

    async fn copy_chunk(&self, index: ChunkIndex) -> Result<(ChunkIndex, u64), Status> {
        let (changed, allocated) =
            tokio::try_join!(self.bitmap(index, self.moving.base), self.bitmap(index, None))?;
        let copies = runs(&changed, &allocated).into_iter().map(|run| self.copy_run(index, run));
        Ok((index, try_join_all(Vec::from_iter(copies)).await?.into_iter().sum()))
    }

    async fn copy_run(&self, index: ChunkIndex, run: Run) -> Result<u64, Status> {
        let _permit = self.in_flight.acquire().await.expect("never closed");
        let offset = run.blocks.start * BLOCK_SIZE as u32;
        let len = run.blocks.len() as u32 * BLOCK_SIZE as u32;
        let [from, range] = [self.snapshot, self.moving.target].map(|volume| ChunkRange {
            key: ChunkKey { volume, index },
            offset,
            len,
        });
        let writer =
            Writer { session: COPIER, epoch: Epoch(self.moving.round), ..Writer::default() };
        let command = if run.has_data {
            let read = Read { range: from, session: COPIER, epoch: Epoch(0) };
            let data = self.send(from.key, (KIND_READ, read.encode(), Bytes::new())).await?;
            Command::Write { range, writer, data }
        } else {
            Command::Discard { range, writer }
        };
        let (head, payload) = command.encode();
        // A discard costs as much as a small write.
        let cost = BLOCK_SIZE.max(payload.len() as u64);
        self.send(range.key, (KIND_PROPOSE, head, payload)).await.map(|_| cost)
    }
}

fn malformed() -> Status {
    Status::internal("a chunkserver sent a malformed list of changes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_blocks_without_data_are_discarded_and_unchanged_ones_skipped() {
        let bitmap = |first: &[u8]| [first, &[0; Changes::BITMAP_LEN][first.len()..]].concat();
        let run = |blocks, has_data| Run { blocks, has_data };
        let found = runs(&bitmap(&[0b0101_1110]), &bitmap(&[0b1110_0111]));
        assert_eq!(found, [run(1..3, true), run(3..5, false), run(6..7, true)]);
        let nine_bytes = bitmap(&[0xff; 9]);
        assert_eq!(runs(&nine_bytes, &nine_bytes), [run(0..64, true), run(64..72, true)]);
        assert_eq!(runs(&nine_bytes, &bitmap(&[])), [run(0..72, false)]);
    }
}
