//! Garbage collection in one partition: deletes orphans (inodes without a directory entry) that no
//! mount has open, and blocks that no file references. Concurrent collectors are harmless.
//!
//! Each round lists its candidates, waits until no mount can be using them, and deletes them.
//! `readiness` decides how long that takes. No clocks of different machines are compared.

mod readiness;

use std::sync::Arc;
use std::time::Duration;

use curve_api::file::query::{self, GarbagePage};
use curve_api::file::{ABANDONED_AFTER_S, MOVED_BLOCK, REMOTE_LOCKS_MAX, mutation};
use curve_api::proto::{ForgetBlocks, OrphanFile};
use curve_client::clock::now;
use curve_types::Ino;
use futures::StreamExt;
use tokio::time::sleep;

use self::readiness::{OrphanRule, READS_WITHIN, without_keep_alive};
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::{MetadataSession, snapshots, two_phase};
use crate::request::Request;
use crate::shared_cache::CacheStore;

/// Pages of candidates per round: 65,536 orphans, or a million blocks.
const PAGES_MAX: usize = 256;
/// A day after another collector has deleted a block, its number may be in use again.
const LIST_USABLE_FOR: Duration = Duration::from_secs(3600);
/// Low enough not to disturb foreground I/O.
const DELETE_CONCURRENCY: usize = 8;
/// Undeletable blocks after which a round ends. A denied request takes a minute, and with wrong keys
/// all are denied.
const UNDELETABLE_MAX: usize = 32;

/// Resolves the intents and ends the reservations of dead mounts, purges deleted snapshots, and
/// then deletes the orphans and blocks that are ready.
pub async fn collect(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    partition: u16,
) -> Result<(), FsError> {
    let target = Ino::new(partition, 0);
    // Continue after errors: a step can depend on another partition that is unavailable.
    let mut result = two_phase::resolve_all(&session.files, partition, ABANDONED_AFTER_S).await;
    let expired = session.mutate(Request::INTERNAL, target, mutation::ExpireReservations).await;
    result = result.and(expired.map(drop));
    result = result.and(snapshots::collect(session, partition).await);
    if session.placement.has_format_0() {
        return result;
    }
    let mut next_orphan = Some(0);
    loop {
        if let Some(from) = next_orphan.take() {
            let round = collect_orphans(session, target, from).await;
            result = result.and(round.map(|next| next_orphan = next));
        }
        // After each round of orphans, so that the space of a large tree returns as it is deleted.
        let mut next_block = Some(0);
        while let Some(from) = next_block.take() {
            let round = collect_blocks(session, store, target, from).await;
            result = round.map(|next| next_block = next).and(result);
        }
        if next_orphan.is_none() {
            return result;
        }
    }
}

/// One round, from an inode number on. Returns where the next must start, unless this was the last.
async fn collect_orphans(
    session: &MetadataSession,
    target: Ino,
    mut from: u64,
) -> Result<Option<u64>, FsError> {
    let mut pages = Vec::new();
    while pages.len() < PAGES_MAX {
        let page = session.query(Request::INTERNAL, target, query::Orphans(from)).await?.orphans;
        let Some(last) = page.last() else { break };
        from = Ino(last.ino).number() + 1;
        pages.push(page);
    }
    let next = (pages.len() == PAGES_MAX).then_some(from);
    let report_age = || session.query(Request::INTERNAL, target, query::OrphanReportAge);
    if let Some(rule) = OrphanRule::wait(&pages, report_age).await? {
        for page in pages {
            delete_orphans(session, target, rule, page).await?;
        }
    }
    Ok(next)
}

async fn delete_orphans(
    session: &MetadataSession,
    target: Ino,
    rule: OrphanRule,
    mut orphans: Vec<OrphanFile>,
) -> Result<(), FsError> {
    orphans.retain(|orphan| rule.admits(orphan));
    if !orphans.is_empty() {
        let inos = orphans.iter().map(|orphan| orphan.ino).collect();
        let current = session.query(Request::INTERNAL, target, query::OrphansAmong(inos)).await?;
        orphans = without_keep_alive(&orphans, current);
    }
    // Large files are deleted in several steps.
    while !orphans.is_empty() {
        let inos = orphans.iter().map(|orphan| orphan.ino).collect();
        session.mutate(Request::INTERNAL, target, rule.deletion(orphans.clone())).await?;
        let current = session.query(Request::INTERNAL, target, query::OrphansAmong(inos)).await?;
        orphans = without_keep_alive(&orphans, current);
        orphans.retain(|orphan| rule.is_unfinished(orphan));
    }
    Ok(())
}

/// One round, from a block number on. Returns where the next must start, unless this was the last.
async fn collect_blocks(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    target: Ino,
    mut from: u64,
) -> Result<Option<u64>, FsError> {
    let listed_at = now();
    let mut pages = Vec::new();
    while pages.len() < PAGES_MAX {
        let page = session.query(Request::INTERNAL, target, query::AllGarbage(from)).await?;
        let Some(last) = page.blocks.last() else { break };
        from = last + 1;
        pages.push(page);
    }
    let next = (pages.len() == PAGES_MAX).then_some(from);
    if !pages.is_empty() {
        sleep(READS_WITHIN).await;
    }
    let mut deleter = Deleter::default();
    for page in pages {
        delete_page(session, store, target, (page, listed_at), &mut deleter).await?;
    }
    deleter.finish().map(|()| next)
}

/// Deletes the blocks in the reply to a query for garbage, and then their records.
async fn delete_page(
    session: &Arc<MetadataSession>,
    store: &Arc<BlockStore>,
    target: Ino,
    (page, listed_at): (GarbagePage, Duration),
    deleter: &mut Deleter,
) -> Result<(), FsError> {
    let may_reuse = store.has_pool();
    let is_fresh = || now() < listed_at + LIST_USABLE_FOR;
    // Releasing a block that another partition owns locks two records there.
    // Those in the pool come first and apart, so that they do not wait for the bucket.
    let (first, moved) =
        page.blocks.split_at(page.blocks.partition_point(|block| *block < MOVED_BLOCK));
    for blocks in first.chunks(REMOTE_LOCKS_MAX / 2).chain(moved.chunks(REMOTE_LOCKS_MAX / 2)) {
        let mut own = blocks.to_vec();
        // The objects of a read-only file system belong to another one.
        own.retain(|block| !page.borrowed.contains(block) && !session.placement.is_read_only());
        if let Err(error) = CacheStore::new(session.clone(), store.clone()).forget(&own).await {
            tracing::debug!(%error, "deleted blocks stay in the shared cache until their eviction");
        }
        let mut own = own.into_iter();
        let fresh = std::iter::from_fn(|| own.next().filter(|_| is_fresh()));
        deleter.delete(fresh, |block| store.delete(block)).await?;
        if !is_fresh() {
            break;
        }
        let blocks = Vec::from_iter(blocks.iter().copied().filter(|it| !deleter.left.contains(it)));
        if !blocks.is_empty() {
            let forget = mutation::ForgetBlocks(ForgetBlocks { blocks, may_reuse });
            session.mutate(Request::INTERNAL, target, forget).await?;
        }
    }
    Ok(())
}

/// Deletes blocks, and goes on after those that the bucket refuses to delete, as under a legal hold.
#[derive(Default)]
pub struct Deleter {
    left: Vec<u64>,
    first_error: Option<FsError>,
}

impl Deleter {
    /// Fails only if the other blocks would probably fail too.
    pub async fn delete<F: Future<Output = Result<(), FsError>>>(
        &mut self,
        blocks: impl Iterator<Item = u64>,
        delete: impl Fn(u64) -> F,
    ) -> Result<(), FsError> {
        let deletions = futures::stream::iter(blocks).map(|block| {
            let deletion = delete(block);
            async move { (block, deletion.await) }
        });
        let mut deletions = deletions.buffer_unordered(DELETE_CONCURRENCY);
        while let Some((block, deleted)) = deletions.next().await {
            match deleted {
                Err(FsError::Bucket(error))
                    if error.is_refusal() && self.left.len() < UNDELETABLE_MAX =>
                {
                    self.left.push(block);
                    self.first_error.get_or_insert(error.into());
                }
                deleted => deleted?,
            }
        }
        Ok(())
    }

    /// Fails if a block is left.
    pub fn finish(self) -> Result<(), FsError> {
        self.first_error.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use curve_bucket::BucketError;
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn an_undeletable_block_is_reported_and_keeps_no_other() {
        let (mut deleter, deleted) = (Deleter::default(), Mutex::new(Vec::new()));
        let delete = |block: u64| {
            let is_locked = block == 3 || block >= 100;
            deleted.lock().extend((!is_locked).then_some(block));
            let refusal = BucketError::Archived { object: "locked".into() };
            std::future::ready(if is_locked { Err(refusal.into()) } else { Ok(()) })
        };
        deleter.delete(0..100, delete).await.expect("it goes on");
        assert_eq!((deleted.lock().len(), &deleter.left[..]), (99, &[3][..]));
        deleter.delete(100..1000, delete).await.expect_err("it gives up");
        deleter.finish().expect_err("blocks are left");
    }
}
