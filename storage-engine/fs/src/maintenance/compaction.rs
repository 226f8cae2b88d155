//! Background compaction of fragmented files that are no longer being written.
//!
//! A mount compacts only the parts that it has itself split into hundreds of slices, which also
//! throttles a writer that outpaces this task.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use curve_api::file::{FRAGMENTED, mutation, query};
use curve_api::proto::{FileSlices, Slice};
use curve_types::Ino;
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::blocks::BLOCK_LEN_MAX;
use crate::data_path::{DataPath, Urgency, total_len};
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// The pause after each part, which limits a partition's rewrites to 8 MiB/s.
const PAUSE: Duration = Duration::from_millis(500);
/// Time limit of one round, during which the partition's garbage is not collected.
const ROUND: Duration = Duration::from_secs(25);

/// Takes the slices of one part. Compaction keeps holes, so a slice after one does not count. It
/// fills gaps of less than a page with zeroes, so those must not be larger than the data.
fn is_worth_compacting(slices: &[Slice]) -> bool {
    let extents: Vec<&[Slice]> = Urgency::Optional.extents(slices).collect();
    let span: u64 = extents.iter().map(|all| all[all.len() - 1].end() - all[0].at).sum();
    slices.len() - extents.len() >= FRAGMENTED
        && !slices.iter().all(Slice::is_moved)
        && span <= 2 * total_len(slices)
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
    for file in session.query(Request::INTERNAL, target, query::Fragmented).await? {
        match compact_file(data, Ino(file.ino), deadline).await {
            Ok(ControlFlow::Break(())) => break,
            Ok(ControlFlow::Continue(())) | Err(FsError::Refused(libc::ESTALE)) => {
                let forget = mutation::ForgetFragmented(file);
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
    while Instant::now() < deadline {
        let files = session.query(Request::INTERNAL, target, query::Packable).await?;
        if files.is_empty() {
            break;
        }
        // A block is pinned as a whole, so only files with the same pins share one.
        let pinned = data.pins.of_files(files.iter().map(|file| file.ino).collect()).await?;
        let mut groups: BTreeMap<Option<&[u64]>, Vec<FileSlices>> = BTreeMap::new();
        for file in files {
            let pins = pinned.iter().find(|it| it.ino == file.ino).map(|it| &it.pins[..]);
            groups.entry(pins).or_default().push(file);
        }
        for files in groups.into_values() {
            data.pack(Request::INTERNAL, files).await?;
        }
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
            data.compact_parts(Request::INTERNAL, ino, vec![part_at], Urgency::Optional).await;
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

    #[test]
    fn compaction_keeps_holes() {
        let slices = |hole: u64| {
            let slice =
                |n: u64| Slice { at: n * 8192 + n / 20 * hole, len: 8192, ..Slice::default() };
            Vec::from_iter((0..40).map(slice))
        };
        let extents = |urgency: Urgency, hole| urgency.extents(&slices(hole)).count();
        assert_eq!([4095, 4096].map(|hole| extents(Urgency::Optional, hole)), [1, 2]);
        assert_eq!([4096, 65536].map(|hole| extents(Urgency::Required, hole)), [1, 2]);
        assert!(is_worth_compacting(&slices(3 << 20)), "both sides of the hole are fragmented");
        let apart = |n: u64| Slice { at: n * 8192, len: 4096, ..Slice::default() };
        assert!(!is_worth_compacting(&Vec::from_iter((0..100).map(apart))));
    }
}
