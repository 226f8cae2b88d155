//! The data pass of fsck: every block that a file refers to must exist.

use std::collections::BTreeSet;
use std::future::ready;

use curve_types::Ino;
use curve_wire::file::query;
use curve_wire::proto::{FileAttributes, Slice};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;

use super::gc_scan::{add_blocks, blocks_of_file, slices_of_file};
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::inode::is_regular;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// Files in progress, and requests for blocks across all of them. The requests are tiny, so the
/// rate depends on their latency alone.
const CONCURRENCY: usize = 128;

struct Check<'a> {
    session: &'a MetadataSession,
    store: &'a BlockStore,
    requests: Semaphore,
}

/// Returns one line for each file that has lost data.
pub async fn check(session: &MetadataSession, store: &BlockStore) -> Result<Vec<String>, FsError> {
    let check = Check { session, store, requests: Semaphore::new(CONCURRENCY) };
    let partitions = stream::iter(0..session.placement.partition_count());
    let files = partitions
        .flat_map(|partition| inodes(session, partition))
        .try_filter(|inode| ready(is_regular(inode.mode) && inode.size > 0 && inode.links > 0));
    // Unordered, so that one large file does not hold up the others.
    let results = files.map_ok(|file| check.file(file)).try_buffer_unordered(CONCURRENCY);
    let mut lost: Vec<_> = results.try_filter_map(|line| ready(Ok(line))).try_collect().await?;
    lost.sort_unstable();
    Ok(lost.into_iter().map(|(_, line)| line).collect())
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
        let mut blocks = Default::default();
        add_blocks(&mut blocks, slices);
        let checks = stream::iter(blocks).map(|(block, len)| async move {
            let _permit = self.requests.acquire().await;
            // Boxed, so that a check that waits for its permit takes little memory.
            let exists = Box::pin(self.store.has(block, len)).await?;
            Ok((!exists).then_some(block))
        });
        let results = checks.buffer_unordered(CONCURRENCY);
        results.try_filter_map(|block| ready(Ok(block))).try_collect().await
    }
}
