//! The write path: locks the range of a write, zeroing or discard, and proposes its pieces.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use curve_api::fill::ReserveAccess;
use curve_types::{BLOCK_SIZE, chunk_shard};
use curve_wire::chunk::{ChunkRange, Command, KIND_PROPOSE, Writer};
use curve_wire::follower_read::Position;
use futures::future::ready;
use futures::{StreamExt, stream};

use super::qos::Direction;
use super::range_lock::RangeGuard;
use super::site::Site;
use super::submit::Outgoing;
use super::{PIECES_IN_FLIGHT, Piece, Shared};
use crate::BlockError;

/// The effect of a modifying operation on its range.
pub(super) enum Change {
    Write(Bytes),
    Zero,
    Discard,
}

impl Change {
    fn data_len(&self) -> Option<u64> {
        match self {
            Self::Write(data) => Some(data.len() as u64),
            Self::Zero | Self::Discard => None,
        }
    }

    /// The command for `range`, whose first byte lies `at` bytes into the operation.
    fn command(&self, range: ChunkRange, at: usize, writer: Writer) -> Command {
        match self {
            Self::Write(data) => {
                let data = data.slice(at..at + range.len as usize);
                Command::Write { range, writer, data }
            }
            Self::Zero => Command::WriteZeroes { range, writer },
            Self::Discard => Command::Discard { range, writer },
        }
    }
}

/// Whole blocks: two writes to halves of one block are each a read-modify-write of it.
fn blocks_of(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK_SIZE * BLOCK_SIZE..range.end.next_multiple_of(BLOCK_SIZE)
}

impl Shared {
    /// Checks a change, waits for the IO limits and for the lock on its range, and applies it.
    pub(super) async fn change(
        &self,
        offset: u64,
        len: u64,
        change: Change,
    ) -> Result<(), BlockError> {
        let range = self.check_range(offset, len)?;
        if self.session.read_only {
            return Err(BlockError::ReadOnly);
        }
        if len == 0 {
            return Ok(());
        }
        let admission = self.admit(Direction::Write, change.data_len().unwrap_or(0)).await?;
        let locking = self.writes.lock(blocks_of(&range));
        // Admit the next write only after this one is queued for its range, to preserve order.
        drop(admission);
        match self
            .reserve_and_encrypt(&range, &change, locking.await, ReserveAccess::default())
            .await
        {
            Err(BlockError::NoSpace) if self.options.waits_for_space => {
                // Boxed, because it would enlarge the future of every write.
                Box::pin(self.retry_until_space(&range, &change)).await
            }
            outcome => outcome,
        }
    }

    /// Repeats a change until the pool takes it. Pieces that succeeded before are overwrites.
    async fn retry_until_space(
        &self,
        range: &Range<u64>,
        change: &Change,
    ) -> Result<(), BlockError> {
        let deadline = self.deadline();
        let mut waiter = self.space_wait.enter(change.data_len().unwrap_or(0));
        loop {
            let locked = self.writes.lock(blocks_of(range)).await;
            match self.reserve_and_encrypt(range, change, locked, waiter.access()).await {
                Err(BlockError::NoSpace) => {}
                outcome => return outcome.map(|()| waiter.succeeded()),
            }
            tokio::select! {
                biased;
                error = self.termination.ended() => return Err(error),
                () = tokio::time::sleep_until(deadline) => return Err(BlockError::NoSpace),
                () = waiter.pause() => {}
            }
        }
    }

    async fn reserve_and_encrypt(
        &self,
        range: &Range<u64>,
        change: &Change,
        locked: RangeGuard,
        access: ReserveAccess,
    ) -> Result<(), BlockError> {
        let locked = &Arc::new(locked);
        let _reservation = self.reserve(change.data_len().unwrap_or(BLOCK_SIZE)).await;
        let Some(cipher) = self.cipher()? else {
            return self.propose_pieces(range, change, locked, access).await;
        };
        for (range, change) in self.encrypt(cipher, range, change).await? {
            self.propose_pieces(&range, &change, locked, access).await?;
        }
        Ok(())
    }

    /// Splits a change of the stored bytes into pieces, and proposes them concurrently.
    async fn propose_pieces(
        &self,
        range: &Range<u64>,
        change: &Change,
        locked: &Arc<RangeGuard>,
        access: ReserveAccess,
    ) -> Result<(), BlockError> {
        let mut pieces = self.pieces(range, change.data_len().is_some());
        if change.data_len().is_none() && self.lists_chunks(range) {
            // Boxed, because it would enlarge the future of every write.
            let stored = Box::pin(self.changed_chunks(range, None)).await?;
            pieces.retain(|piece| stored.binary_search(&piece.index).is_ok());
        }
        if let [piece] = pieces[..] {
            return self.propose_piece(piece, change, locked, access).await;
        }
        let failed = &AtomicBool::new(false);
        let due = stream::iter(pieces).take_while(|_| ready(!failed.load(Ordering::Relaxed)));
        let sent = due.map(|piece| async move {
            let outcome = self.propose_piece(piece, change, locked, access).await;
            failed.fetch_or(outcome.is_err(), Ordering::Relaxed);
            outcome
        });
        // Wait for in-flight pieces even if one fails, so that the next writer of this range does
        // not race with them.
        let outcomes: Vec<_> = sent.buffer_unordered(PIECES_IN_FLIGHT).collect().await;
        outcomes.into_iter().collect()
    }

    async fn propose_piece(
        &self,
        piece: Piece,
        change: &Change,
        locked: &Arc<RangeGuard>,
        access: ReserveAccess,
    ) -> Result<(), BlockError> {
        let deadline = self.deadline();
        let propose = |site: Arc<Site>| async move {
            let range = piece.range(&site);
            let key = range.key;
            let shards = site.submitter.copyset_shards(key);
            let mut ticket = site.sequence.begin(chunk_shard(key), shards);
            ticket.keep_locked(locked.clone());
            let (head, payload) = change.command(range, piece.at, self.writer(&ticket)).encode();
            let request = Outgoing { kind: KIND_PROPOSE, key, head: access.mark(head), payload };
            site.followers.lock().writes.begin(key.index);
            let outcome = site.submitter.submit(&request, deadline, &self.termination).await;
            if outcome.is_settled {
                ticket.settled();
            }
            let position = Position::decode(&outcome.answer?);
            site.followers.lock().writes.acknowledge(key.index, position);
            Ok(())
        };
        self.at_site(propose).await
    }
}
