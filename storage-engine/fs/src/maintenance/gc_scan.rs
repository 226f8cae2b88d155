//! Scans a whole file system for garbage. The metaservers track most of it and collect it in the
//! background. The exception is an object whose upload completed after its block reservation had
//! expired: no record refers to it, so only this scan finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;

use curve_api::file::MOVED_BLOCK;
use curve_api::file::RESERVATION_TTL;
use curve_api::file::query::{self, Query};
use curve_api::proto::{OrphanFile, ReadFile, Slice};
use curve_types::Ino;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::copies;
use crate::blocks::{BLOCK_LEN_MAX, BlockStore};
use crate::error::FsError;
use crate::inode::is_directory;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// Files whose slices are queried concurrently.
const SCAN_CONCURRENCY: usize = 8;

/// The result of a scan.
#[derive(Debug)]
pub struct Garbage {
    /// Inodes without a directory entry, and whether each is due for deletion.
    pub orphans: BTreeMap<u64, bool>,
    /// Blocks that files no longer reference or never did. All are due at the scan.
    pub blocks: BTreeMap<u64, bool>,
    /// Objects in the bucket that no record refers to: block number and size. All are due.
    pub leaked: BTreeMap<u64, u64>,
}

pub async fn find_garbage(
    session: &MetadataSession,
    store: &BlockStore,
) -> Result<Garbage, FsError> {
    let orphans = list_orphans(session).await?.into_iter().map(|file| (file.ino, file.is_due));
    let mut blocks = BTreeMap::new();
    for partition in 0..session.placement.partition_count() {
        let all = list_blocks(session, partition, query::AllGarbage, |page| page.blocks).await?;
        blocks.extend(all.into_iter().map(|block| (block, true)));
    }
    Ok(Garbage { orphans: orphans.collect(), blocks, leaked: find_leaked(session, store).await? })
}

/// Marks as due exactly those orphans and blocks of an earlier scan that no longer exist.
pub async fn mark_deleted(session: &MetadataSession, found: &Garbage) -> Result<Garbage, FsError> {
    let orphans: BTreeSet<u64> = list_orphans(session).await?.iter().map(|file| file.ino).collect();
    let mut blocks = BTreeSet::new();
    for partition in 0..session.placement.partition_count() {
        blocks
            .extend(list_blocks(session, partition, query::AllGarbage, |page| page.blocks).await?);
    }
    let mark = |found: &BTreeMap<u64, bool>, left: &BTreeSet<u64>| {
        found.keys().map(|number| (*number, !left.contains(number))).collect()
    };
    Ok(Garbage {
        orphans: mark(&found.orphans, &orphans),
        blocks: mark(&found.blocks, &blocks),
        leaked: found.leaked.clone(),
    })
}

async fn list_orphans(session: &MetadataSession) -> Result<Vec<OrphanFile>, FsError> {
    let mut orphans = Vec::new();
    for partition in 0..session.placement.partition_count() {
        let (target, mut from) = (Ino::new(partition, 0), 0);
        loop {
            let page =
                session.query(Request::INTERNAL, target, query::Orphans(from)).await?.orphans;
            let Some(last) = page.last() else { break };
            from = Ino(last.ino).number() + 1;
            orphans.extend(page);
        }
    }
    Ok(orphans)
}

/// Mark and sweep, using about 12 bytes of memory per block.
///
/// A block number goes through these states: reserved, referenced by one part of one file, shared
/// (also with snapshots) until its last reference is dropped, garbage, and forgotten.
/// It can skip states but never goes back; compaction uses a new number, and renames have no
/// effect. A scan of the states in this order therefore sees every number that is not forgotten,
/// despite concurrent writes, copies, compactions, removals and late commits.
///
/// All those states are recorded in the partition that reserved the number, which had previously
/// obtained it from the root's partition.
async fn find_leaked(
    session: &MetadataSession,
    store: &BlockStore,
) -> Result<BTreeMap<u64, u64>, FsError> {
    // A pool cannot leak: chunkservers reject late writes from a fenced client.
    // The objects of a read-only file system belong to another one.
    if !store.has_bucket() || session.placement.is_read_only() {
        return Ok(BTreeMap::new());
    }
    copies::check_not_lost(session, store).await?;
    // Numbers from here on may be reserved during the scan.
    let reserved = list_blocks(session, Ino::ROOT.partition(), query::Reserved, identity).await?;
    let end = reserved.into_iter().rfind(|block| *block < MOVED_BLOCK).unwrap_or(0);
    let mut live = BTreeSet::new();
    // Count the partitions after reading `end`: one that is added later has no number below it.
    for partition in 0..session.refresh_placement().await? {
        live.extend(list_blocks(session, partition, query::Reserved, identity).await?);
        mark_file_blocks(session, partition, &mut live).await?;
        live.extend(list_blocks(session, partition, query::Shared, identity).await?);
        live.extend(list_blocks(session, partition, query::AllGarbage, |page| page.blocks).await?);
    }
    let is_live = |block: u64| {
        // A number gets the bit only when it is reserved.
        let plain = block & !MOVED_BLOCK;
        plain >= end || live.contains(&plain) || live.contains(&block)
    };
    // A second safeguard, as deletion is irreversible: no upload that can still commit is this old.
    let age = RESERVATION_TTL * 2;
    // List the bucket last, because other collectors delete objects during the scan.
    store
        .bucket()
        .await?
        .request(|bucket| async move { bucket.list_leaked(age, is_live).await })
        .await
}

async fn mark_file_blocks(
    session: &MetadataSession,
    partition: u16,
    live: &mut BTreeSet<u64>,
) -> Result<(), FsError> {
    let (target, mut from) = (Ino::new(partition, 0), 0);
    loop {
        let page = session.query(Request::INTERNAL, target, query::Inodes(Ino(from))).await?;
        let Some(last) = page.last() else { return Ok(()) };
        from = last.ino + 1;
        let files = page.iter().filter(|inode| !is_directory(inode.mode));
        let scans = stream::iter(files.map(|inode| blocks_of_file(session, Ino(inode.ino))));
        let mut scans = scans.buffer_unordered(SCAN_CONCURRENCY);
        while let Some(blocks) = scans.try_next().await? {
            live.extend(blocks.into_values().filter(Slice::has_own_block).map(|it| it.block));
        }
    }
}

/// A file's slices in pages, which end early if it is deleted.
pub fn slices_of_file(
    session: &MetadataSession,
    ino: Ino,
) -> BoxStream<'_, Result<Vec<Slice>, FsError>> {
    let page = move |at| async move {
        let rest = query::Read(ReadFile { ino: ino.0, at, len: u64::MAX - at });
        let slices = match session.query(Request::INTERNAL, ino, rest).await {
            Err(FsError::Refused(libc::ESTALE)) => return Ok(None),
            reply => reply?.slices,
        };
        let next = slices.last().map(|last| last.end().next_multiple_of(BLOCK_LEN_MAX));
        Ok(next.map(|next| (slices, next)))
    };
    stream::try_unfold(0, page).boxed()
}

/// A file's blocks, each with the slice that reaches furthest into it.
pub async fn blocks_of_file(
    session: &MetadataSession,
    ino: Ino,
) -> Result<BTreeMap<u64, Slice>, FsError> {
    let (mut blocks, mut pages) = (BTreeMap::new(), slices_of_file(session, ino));
    while let Some(slices) = pages.try_next().await? {
        add_blocks(&mut blocks, &slices);
    }
    Ok(blocks)
}

/// Adds the blocks of `slices`, each with the slice that reaches furthest into it.
pub fn add_blocks(blocks: &mut BTreeMap<u64, Slice>, slices: &[Slice]) {
    for slice in slices.iter().filter(|slice| !slice.is_inline()) {
        let last = blocks.entry(slice.block).or_default();
        if last.source_range().end < slice.source_range().end {
            last.clone_from(slice);
        }
    }
}

/// All pages of a query for numbers. `query` takes the number to start from.
async fn list_blocks<Q: Query>(
    session: &MetadataSession,
    partition: u16,
    query: fn(u64) -> Q,
    blocks_of: fn(Q::Reply) -> Vec<u64>,
) -> Result<Vec<u64>, FsError> {
    let (mut blocks, mut from) = (Vec::new(), 0);
    loop {
        let page =
            blocks_of(session.query(Request::INTERNAL, Ino::new(partition, 0), query(from)).await?);
        let Some(last) = page.last() else { return Ok(blocks) };
        from = last + 1;
        blocks.extend(page);
    }
}
