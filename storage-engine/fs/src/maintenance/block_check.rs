//! The data pass of fsck: every block that a file refers to must exist.

use curve_types::Ino;
use curve_wire::proto::query::Kind;
use futures::{StreamExt, TryStreamExt, stream};

use super::gc_scan::blocks_of_file;
use crate::blocks::BlockStore;
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// Files that are checked concurrently, and blocks of each.
const CONCURRENCY: usize = 8;

/// Returns one line for each file that has lost data.
pub async fn check(session: &MetadataSession, store: &BlockStore) -> Result<Vec<String>, FsError> {
    let mut lines = Vec::new();
    for partition in 0..session.placement.partition_count() {
        let (target, mut from) = (Ino::new(partition, 0), 0);
        loop {
            let page = session.query(Request::INTERNAL, target, Kind::Inodes(from)).await?.inodes;
            let Some(last) = page.last() else { break };
            from = last.ino + 1;
            let files = page.iter().filter(|inode| {
                inode.mode & libc::S_IFMT == libc::S_IFREG && inode.size > 0 && inode.links > 0
            });
            let checks = stream::iter(files.map(|file| check_file(session, store, Ino(file.ino))));
            lines.extend(
                checks.buffered(CONCURRENCY).try_collect::<Vec<_>>().await?.into_iter().flatten(),
            );
        }
    }
    Ok(lines)
}

async fn check_file(
    session: &MetadataSession,
    store: &BlockStore,
    ino: Ino,
) -> Result<Option<String>, FsError> {
    let checks = stream::iter(blocks_of_file(session, ino).await?).map(|(block, len)| async move {
        store.has(block, len).await.map(|exists| (!exists).then_some(block))
    });
    let missing: Vec<_> = checks.buffered(CONCURRENCY).try_collect().await?;
    let mut missing: Vec<u64> = missing.into_iter().flatten().collect();
    if !missing.is_empty() {
        // The file may have been overwritten or deleted meanwhile.
        let blocks = blocks_of_file(session, ino).await?;
        missing.retain(|block| blocks.contains_key(block));
    }
    let (ino, count) = (ino.0, missing.len());
    Ok(missing.first().map(|first| {
        format!(
            "inode {ino} has {count} missing or corrupt blocks, first block {first}: find the \
             file with `find -inum {ino}`, and restore or remove it"
        )
    }))
}
