//! Loads a metadata copy into a new file system, and takes its objects over. Every step can be
//! repeated, so another metaserver resumes from the progress that the MDS has.

use curve_types::Ino;
use curve_wire::file::{REMOTE_LOCKS_MAX, mutation};
use curve_wire::proto::{
    CopyIndex, CopySegment, DataPolicy, FileRecord, MetadataCopy, RecordBatch, RegisterTrash,
    RestoreProgress, SegmentEntry, UnusedNumbers,
};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::store::CopyStore;
use super::{Copies, take_snapshot};
use crate::error::{FsError, malformed};
use crate::metadata::snapshots::SnapshotError;
use crate::metadata::trash::REGISTRY;
use crate::metadata::{MetadataClient, MetadataSession};
use crate::request::Request;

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
    copy: &MetadataCopy,
    progress: &Mutex<RestoreProgress>,
) -> Result<(), FsError> {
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
    let loaded = progress.lock().segments as usize;
    let loads = stream::iter(segments.into_iter().skip(loaded));
    let loads = loads.map(|(at, entry)| load_segment(session, store, at, entry));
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

async fn load_segment(
    session: &MetadataSession,
    store: CopyStore<'_>,
    at: Ino,
    entry: SegmentEntry,
) -> Result<(), FsError> {
    let segment: CopySegment = store.get(&entry.object.ok_or_else(malformed)?).await?;
    for RecordBatch { records, borrowed } in segment.batches {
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
    copy: &MetadataCopy,
    policy: &DataPolicy,
) -> Result<(), SnapshotError> {
    let (session, store) = (client.session(), CopyStore::of(client.blocks()).await?);
    store.require(copy).await?;
    let index = read_index(store, copy).await?;
    let unused = index.partitions.first().and_then(|it| it.unused).ok_or_else(malformed)?;
    // Before anything else, so that a failure here leaves the previous owner alone.
    take_snapshot(session, copy.number).await?;
    let block = store.take_over(unused.block).await?;
    // The previous owner deletes a copy before its blocks, and no more of either from now on.
    store.require(copy).await?;
    skip(session, UnusedNumbers { block, ..unused }).await?;
    Ok(Copies::list(session, client.blocks(), policy).await?.keep(usize::MAX).await?)
}
