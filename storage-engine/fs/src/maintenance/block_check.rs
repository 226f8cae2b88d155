//! The data pass of fsck: every block that a file refers to must exist, and be readable where the
//! chunkservers have reported a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use curve_api::file::query;
use curve_api::proto::{FileAttributes, FileSystem, Slice, SourceObject};
use curve_types::Ino;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::Semaphore;

use super::gc_scan::{add_blocks, blocks_of_file, slices_of_file};
use crate::blocks::BlockStore;
use crate::error::{FsError, malformed};
use crate::inode::is_regular;
use crate::metadata::paths::{Entry, resolve, walk};
use crate::metadata::{MetadataClient, MetadataSession};
use crate::request::Request;

/// Files in progress, and requests for blocks across all of them. The requests are tiny, so the
/// rate depends on their latency alone.
const CONCURRENCY: usize = 128;
/// For the search in the background, which must not disturb the mounts.
const SEARCH_CONCURRENCY: usize = 8;

struct Check<'a> {
    session: &'a MetadataSession,
    store: &'a BlockStore,
    requests: Semaphore,
    damaged_chunks: Vec<u32>,
}

/// Returns one line for each file that has lost data.
pub async fn check(
    session: &Arc<MetadataSession>,
    store: &BlockStore,
) -> Result<Vec<String>, FsError> {
    let FileSystem { damaged_chunks, policy, .. } = session.fetch_info().await?;
    let check = Check { session, store, requests: Semaphore::new(CONCURRENCY), damaged_chunks };
    let partitions = stream::iter(0..session.placement.partition_count());
    let files = partitions
        .flat_map(|partition| inodes(session, partition))
        .try_filter(|inode| ready(is_regular(inode.mode) && inode.size > 0 && inode.links > 0));
    // Unordered, so that one large file does not hold up the others.
    let results = files.map_ok(|file| check.file(file)).try_buffer_unordered(CONCURRENCY);
    let mut lost: Vec<_> = results.try_filter_map(|line| ready(Ok(line))).try_collect().await?;
    lost.sort_unstable();
    let mut lines = Vec::from_iter(lost.into_iter().map(|(_, line)| line));
    if policy.is_some_and(|policy| !policy.imports.is_empty()) {
        lines.extend(Box::pin(check_objects(session, store)).await?);
    }
    Ok(lines)
}

/// One line for each file whose imported object cannot be read. It walks the tree, because the objects
/// of a directory that a pass has removed are gone before its files are.
async fn check_objects(
    session: &Arc<MetadataSession>,
    store: &BlockStore,
) -> Result<Vec<String>, FsError> {
    let (root, _) = resolve(session, Request::INTERNAL, Path::new("/")).await?;
    let files = walk(session, root, |_| true).try_filter(|it| ready(it.attributes.moved_len > 0));
    let check = |file: Entry| async move {
        let mut pages = slices_of_file(session, file.ino());
        while let Some(slices) = pages.try_next().await? {
            // All imported slices of a file have the same object.
            let Some(slice) = slices.into_iter().find(Slice::is_imported) else { continue };
            let object = SourceObject::decode(slice.source).map_err(|_| malformed())?;
            let remedy = "refresh the import, or replace the file if it is in a clone";
            return match Box::pin(store.download(&object, 0..1)).await {
                Err(FsError::Bucket(error)) if !error.is_outage() => {
                    Ok(Some(format!("{:?}: {error}; {remedy}", file.path)))
                }
                read => read.map(|_| None),
            };
        }
        Ok(None)
    };
    let results = files.map_ok(check).try_buffered(CONCURRENCY);
    results.try_filter_map(|line| ready(Ok(line))).try_collect().await
}

/// The paths of the files that cannot be read because of these chunks of the data volume.
pub async fn damaged_files(
    client: &MetadataClient,
    chunks: &[u32],
) -> Result<Vec<PathBuf>, FsError> {
    if chunks.is_empty() {
        return Ok(Vec::new());
    }
    let (session, store) = (client.session(), client.blocks());
    let (root, _) = resolve(session, Request::INTERNAL, Path::new("/")).await?;
    let files =
        walk(session, root, |_| true).try_filter(|it| ready(is_regular(it.attributes.mode)));
    let check = |file: Entry| async move {
        let mut pages = slices_of_file(session, file.ino());
        while let Some(slices) = pages.try_next().await? {
            if !unreadable_blocks(store, &slices, chunks).await?.is_empty() {
                return Ok(Some(file.path));
            }
        }
        Ok::<_, FsError>(None)
    };
    let results = files.map_ok(check).try_buffered(SEARCH_CONCURRENCY);
    results.try_filter_map(|path| ready(Ok(path))).try_collect().await
}

/// Reads the slices that may be in `chunks`, since the intact rest of a block can belong to other files.
async fn unreadable_blocks(
    store: &BlockStore,
    slices: &[Slice],
    chunks: &[u32],
) -> Result<Vec<u64>, FsError> {
    let mut blocks = Vec::new();
    for slice in slices {
        if slice.is_inline() || !store.is_in_chunks(slice.block, chunks) {
            continue;
        }
        let read = store.get(slice, |_| ready(None));
        match Box::pin(read).await {
            Err(error) if error.is_unreadable_data() => blocks.push(slice.block),
            read => drop(read?),
        }
    }
    Ok(blocks)
}

fn inodes(
    session: &MetadataSession,
    partition: u16,
) -> impl Stream<Item = Result<FileAttributes, FsError>> {
    let page = move |from| async move {
        let target = Ino::new(partition, 0);
        let page = session.query(Request::INTERNAL, target, query::Inodes(Ino(from))).await?;
        let next = page.last().map(|last| last.ino + 1);
        Ok::<_, FsError>(next.map(|next| (stream::iter(page).map(Ok), next)))
    };
    stream::try_unfold(0, page).try_flatten()
}

impl Check<'_> {
    async fn file(&self, file: FileAttributes) -> Result<Option<(Ino, String)>, FsError> {
        let ino = Ino(file.ino);
        let (mut missing, mut pages) = (BTreeSet::new(), slices_of_file(self.session, ino));
        while let Some(slices) = pages.try_next().await? {
            missing.extend(self.missing_blocks(&slices).await?);
            missing.extend(unreadable_blocks(self.store, &slices, &self.damaged_chunks).await?);
            // Saves most files a second query.
            if slices.last().is_some_and(|last| last.end() >= file.size) {
                break;
            }
        }
        if !missing.is_empty() {
            // The file may have been overwritten or deleted meanwhile.
            let blocks = blocks_of_file(self.session, ino).await?;
            missing.retain(|block| blocks.contains_key(block));
        }
        let Some(first) = missing.first() else { return Ok(None) };
        let (number, count) = (ino.0, missing.len());
        let line = format!(
            "inode {number} has {count} missing or corrupt blocks, first block {first}: find the \
             file with `find -inum {number}`, and restore or remove it"
        );
        Ok(Some((ino, line)))
    }

    async fn missing_blocks(&self, slices: &[Slice]) -> Result<Vec<u64>, FsError> {
        let mut blocks = BTreeMap::new();
        add_blocks(&mut blocks, slices);
        blocks.retain(|_, slice| slice.has_own_block());
        let checks = stream::iter(blocks).map(|(block, slice)| async move {
            let len = slice.source_range().end as u32;
            let _permit = self.requests.acquire().await;
            // Boxed, so that a check that waits for its permit takes little memory.
            let exists = Box::pin(self.store.has(block, len)).await?;
            Ok((!exists).then_some(block))
        });
        let results = checks.buffer_unordered(CONCURRENCY);
        results.try_filter_map(|block| ready(Ok(block))).try_collect().await
    }
}
