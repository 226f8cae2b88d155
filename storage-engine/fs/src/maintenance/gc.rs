//! Garbage collection in one partition: deletes orphans (inodes without a directory entry) that no
//! mount has open, and blocks that no file references. Concurrent collectors are harmless.

use std::sync::Arc;
use std::time::Duration;

use curve_client::clock::now;
use curve_types::Ino;
use curve_wire::file::MOVED_BLOCK;
use curve_wire::file::mutation;
use curve_wire::file::query::{self, GarbagePage};
use curve_wire::file::{ABANDONED_AFTER_S, REMOTE_LOCKS_MAX};
use curve_wire::proto::ForgetBlocks;
use futures::TryStreamExt;

use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::{KEEPALIVE_PERIOD, MetadataSession, two_phase};
use crate::request::Request;
use crate::shared_cache::CacheStore;

/// Within this time every live mount has reported its open orphans.
const GRACE_PERIOD: Duration = Duration::from_secs(2 * KEEPALIVE_PERIOD.as_secs());
/// A day after another collector has deleted a block, its number may be in use again.
const LIST_USABLE_FOR: Duration = Duration::from_secs(3600);
/// Low enough not to disturb foreground I/O.
const DELETE_CONCURRENCY: usize = 8;

/// Resolves the intents of dead mounts, then deletes the orphans and blocks that are due.
pub async fn collect(
    session: &Arc<MetadataSession>,
    blocks: &Arc<BlockStore>,
    partition: u16,
) -> Result<(), FsError> {
    let resolved = two_phase::resolve_all(&session.files, partition, ABANDONED_AFTER_S).await;
    let deleted = collect_orphans(session, partition).await;
    // Continue after errors: the steps above can depend on another partition that is unavailable.
    collect_blocks(session, blocks, partition).await.and(resolved).and(deleted)
}

async fn collect_orphans(session: &MetadataSession, partition: u16) -> Result<(), FsError> {
    let target = Ino::new(partition, 0);
    let (mut from, mut has_waited) = (0, false);
    loop {
        let orphans = session.query(Request::INTERNAL, target, query::Orphans(from)).await?.orphans;
        let Some(last) = orphans.last().map(|last| Ino(last.ino)) else { return Ok(()) };
        let due: Vec<u64> =
            orphans.into_iter().filter(|file| file.is_due).map(|file| file.ino).collect();
        // Large files are deleted in several steps, so advance only when none on this page is due.
        if due.is_empty() {
            from = last.number() + 1;
        } else if !std::mem::replace(&mut has_waited, true) {
            // If the metaservers were down, mounts could not report their open orphans.
            tokio::time::sleep(GRACE_PERIOD).await;
        } else {
            let delete = mutation::DeleteOrphans(due);
            session.mutate(Request::INTERNAL, target, delete).await?;
        }
    }
}

async fn collect_blocks(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    partition: u16,
) -> Result<(), FsError> {
    let target = Ino::new(partition, 0);
    let mut from = 0;
    loop {
        let listed_at = now();
        let page = session.query(Request::INTERNAL, target, query::DueGarbage(from)).await?;
        let Some(last) = page.blocks.last() else { return Ok(()) };
        from = last + 1;
        delete_page(session, store, target, page, listed_at).await?;
    }
}

/// Deletes the blocks in the reply to a query for garbage, and then their records.
pub async fn delete_page(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    target: Ino,
    page: GarbagePage,
    listed_at: Duration,
) -> Result<(), FsError> {
    let may_reuse = store.has_pool() && session.placement.has_format_1();
    let is_fresh = || now() < listed_at + LIST_USABLE_FOR;
    // Releasing a block that another partition owns locks two records there.
    // Those in the pool come first and apart, so that they do not wait for the bucket.
    let (first, moved) =
        page.blocks.split_at(page.blocks.partition_point(|block| *block < MOVED_BLOCK));
    for blocks in first.chunks(REMOTE_LOCKS_MAX / 2).chain(moved.chunks(REMOTE_LOCKS_MAX / 2)) {
        let mut own = blocks.to_vec();
        own.retain(|block| !page.borrowed.contains(block));
        if let Err(error) = CacheStore::new(session.clone(), store.clone()).forget(&own).await {
            tracing::debug!(%error, "deleted blocks stay in the shared cache until their eviction");
        }
        let mut own = own.into_iter();
        delete_blocks(store, std::iter::from_fn(|| own.next().filter(|_| is_fresh()))).await?;
        if !is_fresh() {
            break;
        }
        let forget = mutation::ForgetBlocks(ForgetBlocks { blocks: blocks.to_vec(), may_reuse });
        session.mutate(Request::INTERNAL, target, forget).await?;
    }
    Ok(())
}

pub async fn delete_blocks(
    store: &BlockStore,
    blocks: impl Iterator<Item = u64>,
) -> Result<(), FsError> {
    let all = futures::stream::iter(blocks.map(Ok));
    all.try_for_each_concurrent(DELETE_CONCURRENCY, |block| store.delete(block)).await
}
