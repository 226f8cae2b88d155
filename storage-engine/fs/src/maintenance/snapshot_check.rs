//! The part of fsck for snapshots. Their versions cannot be repaired, so it only reports.

use std::collections::BTreeSet;

use curve_api::file::query;
use curve_api::proto::SharedBlock;
use curve_types::Ino;
use futures::{StreamExt, TryStreamExt, stream};

use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::{MetadataSession, snapshots};
use crate::request::Request;

/// Requests for blocks. They are tiny, so the rate depends on their latency alone.
const CONCURRENCY: usize = 128;

/// Returns one line for each snapshot that a partition has lost.
pub async fn check_partitions(session: &MetadataSession) -> Result<Vec<String>, FsError> {
    let (all, mut lines) = (snapshots::list(session).await?, Vec::new());
    let count = all.iter().map(|snapshot| snapshot.partitions as u16).max().unwrap_or(0);
    for partition in 0..count {
        let known = snapshots::ids(session, partition).await?;
        let expected = all.iter().filter(|snapshot| u32::from(partition) < snapshot.partitions);
        for snapshot in expected.filter(|snapshot| known.binary_search(&snapshot.id).is_err()) {
            // It may have been deleted meanwhile.
            let found = snapshots::find(session, &snapshot.name).await?;
            if found.is_some_and(|found| found.id == snapshot.id) {
                let name = &snapshot.name;
                let remedy = match snapshots::check_not_reserved(name) {
                    Ok(()) => "delete it",
                    Err(_) => "restore that metadata copy, or turn copies off",
                };
                lines.push(format!("partition {partition} has lost snapshot {name}: {remedy}"));
            }
        }
    }
    Ok(lines)
}

/// Returns a line if blocks are missing that snapshots need for files that have changed since. Each
/// is checked once, however many snapshots there are.
pub async fn check_blocks(
    session: &MetadataSession,
    store: &BlockStore,
) -> Result<Option<String>, FsError> {
    if snapshots::list(session).await?.is_empty() {
        return Ok(None);
    }
    let mut missing = BTreeSet::new();
    for partition in 0..session.placement.partition_count() {
        let page = |from| {
            session.query(Request::INTERNAL, Ino::new(partition, 0), query::SharedBlocks(from))
        };
        let mut next = Some(0);
        while let Some(from) = next {
            let blocks = page(from).await?;
            next = blocks.last().map(|last| last.block + 1);
            let suspects = missing_among(store, blocks).await?;
            let Some(first) = suspects.first() else { continue };
            // Their snapshots may have been deleted meanwhile.
            let needed = page(*first).await?.into_iter().filter(|it| it.snapshot_len > 0);
            missing.extend(needed.map(|it| it.block).filter(|block| suspects.contains(block)));
        }
    }
    Ok(missing.first().map(|first| {
        let count = missing.len();
        format!(
            "snapshots have {count} missing or corrupt blocks, first block {first}: reading their \
             files shows which are affected"
        )
    }))
}

async fn missing_among(
    store: &BlockStore,
    blocks: Vec<SharedBlock>,
) -> Result<BTreeSet<u64>, FsError> {
    let needed = stream::iter(blocks.into_iter().filter(|shared| shared.snapshot_len > 0));
    let checks = needed.map(|SharedBlock { block, snapshot_len, .. }| async move {
        Ok::<_, FsError>((!store.has(block, snapshot_len).await?).then_some(block))
    });
    let results: Vec<_> = checks.buffer_unordered(CONCURRENCY).try_collect().await?;
    Ok(results.into_iter().flatten().collect())
}
