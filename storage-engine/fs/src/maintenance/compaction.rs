//! Background compaction of fragmented files that are no longer being written.
//!
//! A mount compacts only the parts that it has itself split into hundreds of slices, which also
//! throttles a writer that outpaces this task.

use std::ops::ControlFlow;
use std::time::Duration;

use curve_types::Ino;
use curve_wire::file::FRAGMENTED;
use curve_wire::proto::{Slice, mutation, query};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// The pause after each part, which limits a partition's rewrites to 8 MiB/s.
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit of one round, during which the partition's garbage is not collected.
const ROUND: Duration = Duration::from_secs(25);

/// Takes the slices of one part. Compaction fills the holes between them with zeroes, so those
/// must not be larger than the data.
fn is_worth_compacting(slices: &[Slice]) -> bool {
    let data: u64 = slices.iter().map(|slice| u64::from(slice.len)).sum();
    slices.len() > FRAGMENTED
        && !slices.iter().all(Slice::is_moved)
        && slices[slices.len() - 1].end() - slices[0].at <= 2 * data
}

/// Runs one round. Files that it does not finish stay due. A part whose compaction fails is not
/// retried until its file is written again.
pub async fn compact_partition(
    session: &MetadataSession,
    data: &DataPath,
    partition: u16,
) -> Result<(), FsError> {
    if !session.placement.has_spare_capacity() {
        return Ok(());
    }
    let (target, deadline) = (Ino::new(partition, 0), Instant::now() + ROUND);
    let reply = session.query(Request::INTERNAL, target, query::Kind::Fragmented(true)).await?;
    for file in reply.fragmented {
        match compact_file(data, Ino(file.ino), deadline).await {
            Ok(ControlFlow::Break(())) => break,
            Ok(ControlFlow::Continue(())) | Err(FsError::Refused(libc::ESTALE)) => {
                let forget = mutation::Kind::ForgetFragmented(file);
                session.mutate(Request::INTERNAL, target, forget).await?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Packs the inline data of cold files into shared blocks while the partition has too much of it.
pub async fn pack_partition(
    session: &MetadataSession,
    data: &DataPath,
    partition: u16,
) -> Result<(), FsError> {
    let (target, deadline) = (Ino::new(partition, 0), Instant::now() + ROUND);
    while session.placement.has_format_1() && Instant::now() < deadline {
        let files =
            session.query(Request::INTERNAL, target, query::Kind::Packable(true)).await?.packable;
        if files.is_empty() {
            break;
        }
        data.pack(Request::INTERNAL, files).await?;
    }
    Ok(())
}

/// Returns `Break` if the deadline has passed.
async fn compact_file(
    data: &DataPath,
    ino: Ino,
    deadline: Instant,
) -> Result<ControlFlow<()>, FsError> {
    let mut pages = data.slice_pages(ino);
    while let Some(slices) = pages.try_next().await? {
        let parts = slices.chunk_by(|a, b| a.at / BLOCK_LEN_MAX == b.at / BLOCK_LEN_MAX);
        let fragmented = parts.filter(|part| is_worth_compacting(part));
        for part_at in fragmented.map(|part| part[0].at).collect::<Vec<_>>() {
            data.compact_parts(Request::INTERNAL, ino, vec![part_at]).await;
            sleep(PAUSE).await;
            if Instant::now() >= deadline {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_with_few_or_sparse_slices_are_not_compacted() {
        let is_worth = |count: usize, step: u64| {
            let slice = |n| Slice { at: n * step, len: 100, block: n, ..Slice::default() };
            is_worth_compacting(&(0..count as u64).map(slice).collect::<Vec<_>>())
        };
        assert!(is_worth(FRAGMENTED + 1, 100) && is_worth(FRAGMENTED + 1, 200));
        assert!(!is_worth(FRAGMENTED, 100) && !is_worth(FRAGMENTED + 1, 300));
    }
}
