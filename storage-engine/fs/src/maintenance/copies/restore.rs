//! Loads a metadata copy into a new file system, and takes its objects over. Every step can be
//! repeated, so another metaserver resumes from the progress that the MDS has.

use std::collections::HashSet;

use curve_api::file::{REMOTE_LOCKS_MAX, mutation};
use curve_api::proto::{
    CopyIndex, CopySegment, DataPolicy, FileRecord, FileSystemRestore, MetadataCopy, RecordBatch,
    RegisterTrash, RestoreProgress, SegmentEntry, UnusedNumbers,
};
use curve_types::Ino;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::store::CopyStore;
use super::{Copies, take_snapshot};
use crate::error::{FsError, malformed};
use crate::metadata::snapshots::SnapshotError;
use crate::metadata::trash::REGISTRY;
use crate::metadata::{MetadataClient, MetadataSession};
use crate::request::Request;
use crate::volume::volume_id;

/// Segments in progress. Their mutations share the syncs of the log.
const CONCURRENCY: usize = 8;
/// Quotas or loans per mutation. Each loan locks a record of its lender.
const BATCH_LEN: usize = REMOTE_LOCKS_MAX / 4;

async fn read_index(store: CopyStore<'_>, copy: &MetadataCopy) -> Result<CopyIndex, FsError> {
    store.get(copy.index.as_ref().ok_or_else(malformed)?).await
}

async fn import(session: &MetadataSession, at: Ino, batch: RecordBatch) -> Result<(), FsError> {
    session.mutate(Request::INTERNAL, at, mutation::ImportRecords(batch)).await
}

async fn skip(session: &MetadataSession, unused: UnusedNumbers) -> Result<(), FsError> {
    let skip = mutation::SkipNumbers(unused);
    session.mutate(Request::INTERNAL, Ino(unused.inode), skip).await.map(drop)
}

/// Continues after the segments that `progress` counts, and updates it.
pub async fn load(
    client: &MetadataClient,
    restore: &FileSystemRestore,
    progress: &Mutex<RestoreProgress>,
) -> Result<(), FsError> {
    let copy = restore.copy.as_ref().ok_or_else(malformed)?;
    let (session, store) = (client.session(), CopyStore::of(client.blocks()).await?);
    let index = read_index(store, copy).await?;
    let mut segments = Vec::new();
    for (partition, number) in index.partitions.into_iter().zip(0..) {
        let at = Ino::new(number, 0);
        skip(session, partition.unused.ok_or_else(malformed)?).await?;
        let quotas = partition.segments.iter().flat_map(|entry| entry.quotas.clone());
        let quotas: Vec<FileRecord> = quotas.collect();
        for records in quotas.chunks(BATCH_LEN) {
            let batch = RecordBatch { records: records.to_vec(), borrowed: Vec::new() };
            import(session, at, batch).await?;
        }
        segments.extend(partition.segments.into_iter().map(|entry| (at, entry)));
    }
    progress.lock().total_segments = segments.len() as u64;
    let skipped_before = progress.lock().skipped_segments;
    let incomplete = &match restore.skips_damaged {
        true => remove_damaged(store, &mut segments).await?,
        false => HashSet::new(),
    };
    let skipped = segments.iter().filter(|(_, entry)| entry.object.is_none()).count() as u64;
    // An earlier attempt may have skipped one that is readable now.
    progress.lock().skipped_segments = skipped.max(skipped_before);
    let loaded = progress.lock().segments as usize;
    let loads = stream::iter(segments.into_iter().skip(loaded));
    let loads = loads.map(|(at, entry)| load_segment(session, store, at, entry, incomplete));
    let mut loads = loads.buffered(CONCURRENCY);
    while loads.try_next().await?.is_some() {
        progress.lock().segments += 1;
    }
    for ino in index.trashes {
        let register = mutation::RegisterTrash(RegisterTrash { ino, remove: false });
        session.mutate(Request::INTERNAL, REGISTRY, register).await?;
    }
    // Its owner may have deleted the copy, and with it some of its blocks, meanwhile.
    store.require(copy).await
}

/// Removes the objects that are missing or corrupt from their entries. Returns the inodes that may
/// have records before such a segment: the rest of their data would read as zeroes.
async fn remove_damaged(
    store: CopyStore<'_>,
    segments: &mut [(Ino, SegmentEntry)],
) -> Result<HashSet<u64>, FsError> {
    let mut incomplete = HashSet::new();
    for (_, entry) in segments {
        let object = entry.object.as_ref().ok_or_else(malformed)?;
        if store.get_if_intact::<CopySegment>(object).await?.is_none() {
            entry.object = None;
            incomplete.extend(entry.first.as_ref().map(|first| first.ino));
        }
    }
    Ok(incomplete)
}

async fn load_segment(
    session: &MetadataSession,
    store: CopyStore<'_>,
    at: Ino,
    entry: SegmentEntry,
    incomplete: &HashSet<u64>,
) -> Result<(), FsError> {
    let Some(object) = entry.object else { return Ok(()) };
    let segment: CopySegment = store.get(&object).await?;
    for RecordBatch { mut records, borrowed } in segment.batches {
        records.retain(|record| !incomplete.contains(&record.ino));
        for loans in borrowed.chunks(BATCH_LEN) {
            let batch = RecordBatch { records: Vec::new(), borrowed: loans.to_vec() };
            import(session, at, batch).await?;
        }
        import(session, at, RecordBatch { records, borrowed: Vec::new() }).await?;
    }
    Ok(())
}

/// Makes a loaded file system the owner of its objects. Deletes all copies but the restored one,
/// because no snapshot of this file system keeps their blocks.
pub async fn take_over(
    client: &MetadataClient,
    restore: &FileSystemRestore,
    policy: &DataPolicy,
) -> Result<(), SnapshotError> {
    let copy = restore.copy.as_ref().ok_or_else(malformed)?;
    let (session, store) = (client.session(), CopyStore::of(client.blocks()).await?);
    store.require(copy).await?;
    let index = read_index(store, copy).await?;
    let unused = index.partitions.first().and_then(|it| it.unused).ok_or_else(malformed)?;
    // Before anything else, so that a failure here leaves the previous owner alone.
    take_snapshot(session, copy.number).await?;
    let block = store.take_over(volume_id(&restore.previous_owner)?, unused.block).await?;
    // The previous owner deletes a copy before its blocks, and no more of either from now on.
    store.require(copy).await?;
    skip(session, UnusedNumbers { block, ..unused }).await?;
    Ok(Copies::list(session, client.blocks(), policy).await?.keep(usize::MAX).await?)
}
