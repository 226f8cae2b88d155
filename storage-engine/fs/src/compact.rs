//! Makes one block of 4 MiB of a file that lie in many. The new block takes their place in one command, and only if they
//! are still the same: nothing is lost if somebody writes meanwhile, or if whoever compacts dies.
//!
//! Metaservers do it in the background, for files that have come to rest. A mount does it only for what it has itself
//! cut into hundreds of pieces, which slows down who writes faster than that.

use std::ops::ControlFlow;
use std::time::Duration;

use curve_types::Ino;
use curve_wire::file::FRAGMENTED;
use curve_wire::proto::{CompactFile, Slice, mutation, query};
use tokio::time::{Instant, sleep};

use crate::blocks::BLOCK_LEN_MAX;
use crate::{FileSystem, FsError};

/// After each block in the background: a partition rewrites 8 MiB a second at most.
const PAUSE: Duration = Duration::from_millis(500);
/// At a time. Garbage waits meanwhile.
const ROUND: Duration = Duration::from_secs(25);

fn end(slice: &Slice) -> u64 {
    slice.at + u64::from(slice.len)
}

/// Of the slices of 4 MiB. Holes between them become zeroes: they must not take more room than the data.
fn is_worth_compacting(slices: &[Slice]) -> bool {
    let data: u64 = slices.iter().map(|slice| u64::from(slice.len)).sum();
    slices.len() > FRAGMENTED && end(&slices[slices.len() - 1]) - slices[0].at <= 2 * data
}

impl FileSystem {
    /// Compacts files of a partition for a while; what is left stays due. What fails is left as it is until it is
    /// written again.
    pub async fn compact_fragmented(&self, partition: u16) -> Result<(), FsError> {
        if !self.shared.partitions.has_room_to_spare() {
            return Ok(());
        }
        let until = Instant::now() + ROUND;
        let asked = query::Kind::Fragmented(true);
        for file in self.ask(Ino::new(partition, 0), asked).await?.fragmented {
            match self.compact_file(Ino(file.ino), until).await {
                Ok(ControlFlow::Break(())) => break,
                Ok(ControlFlow::Continue(())) | Err(FsError::Refused(libc::ESTALE)) => {
                    let forget = mutation::Kind::ForgetFragmented(file);
                    self.change(Ino::new(partition, 0), forget).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Breaks off when the time is over.
    async fn compact_file(&self, ino: Ino, until: Instant) -> Result<ControlFlow<()>, FsError> {
        let mut at = 0;
        loop {
            let slices = self.slices(ino, at, u64::MAX).await?.slices;
            let Some(last) = slices.last() else { return Ok(ControlFlow::Continue(())) };
            at = end(last).next_multiple_of(BLOCK_LEN_MAX);
            let parts = slices.chunk_by(|a, b| a.at / BLOCK_LEN_MAX == b.at / BLOCK_LEN_MAX);
            let worth = parts.filter(|part| is_worth_compacting(part));
            for part_at in worth.map(|part| part[0].at).collect::<Vec<_>>() {
                self.compact_all(ino, vec![part_at]).await;
                sleep(PAUSE).await;
                if Instant::now() >= until {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
    }

    /// At once: those 4 MiB of a file that begin at these places.
    pub(crate) async fn compact_all(&self, ino: Ino, crowded: Vec<u64>) {
        for at in crowded {
            if let Err(error) = self.compact(ino, at).await {
                tracing::warn!(%error, %ino, "a file is left in many pieces");
            }
        }
    }

    /// The 4 MiB around a place.
    async fn compact(&self, ino: Ino, at: u64) -> Result<(), FsError> {
        let before = self.slices(ino, at, at + 1).await?.slices;
        // Somebody else may have done so.
        let [first, .., last] = &before[..] else { return Ok(()) };
        let (at, end) = (first.at, end(last));
        let data = self.fetch(&before, at, end).await?;
        let after = Some(self.upload(ino.partition(), at, data).await?);
        let compact = CompactFile { ino: ino.0, before, after };
        match self.change(ino, mutation::Kind::Compact(compact)).await {
            // Somebody has changed it meanwhile, and has found it the same.
            Ok(_) | Err(FsError::Refused(libc::EAGAIN)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_pieces_and_those_far_apart_are_left_alone() {
        let is_worth = |count: usize, step: u64| {
            let slice = |n| Slice { at: n * step, len: 100, block: n, offset: 0 };
            is_worth_compacting(&(0..count as u64).map(slice).collect::<Vec<_>>())
        };
        assert!(is_worth(FRAGMENTED + 1, 100) && is_worth(FRAGMENTED + 1, 200));
        assert!(!is_worth(FRAGMENTED, 100) && !is_worth(FRAGMENTED + 1, 300));
    }
}
