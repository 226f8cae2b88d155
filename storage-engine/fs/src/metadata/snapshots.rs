//! Takes, lists and deletes snapshots. The client only relays the steps to the partitions, which
//! decide; `snapshots.rs` of the metaserver explains them. It may die or be cancelled at any time.

use std::time::Duration;

use curve_api::file::mutation::{self, Operation};
use curve_api::file::{
    COPY_SNAPSHOT_PREFIX, IntentId, SNAPSHOT_FREEZE_MAX, SNAPSHOT_NAME_RULE, SNAPSHOTS_MAX,
    is_snapshot_name, now_ns, query,
};
use curve_api::proto::{FileSnapshot, PrepareSnapshot, SnapshotPosition};
use curve_types::{Backoff, Ino};
use futures::future::{join_all, try_join_all};
use futures::{TryStreamExt, stream};
use thiserror::Error;
use tokio::time::{sleep, timeout};

use super::session::MetadataSession;
use super::{quota, two_phase};
use crate::error::{FsError, if_exists};
use crate::request::Request;

/// Addresses the partition that has the names.
const CATALOG: Ino = Ino::new(Ino::ROOT.partition(), 0);
/// Attempts at one snapshot. One fails if a step is slow, as it is during an election.
const ATTEMPTS: u32 = 8;
/// Range of the pause between attempts, in which writers catch up.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Less than partitions deny new delegations for, and more than a revocation takes.
const RECALL_TIMEOUT: Duration = Duration::from_secs(50);
const RECALL_CONCURRENCY: usize = 64;
/// Range of the interval at which a partition is asked for its delegations.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(200);
/// How long a failed attempt tries to clean up. The collector does the rest.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a snapshot cannot be taken, found or cloned.
#[derive(Debug, Error)]
pub enum SnapshotError {
    #[error("snapshot name is {0:?}: expected {SNAPSHOT_NAME_RULE}")]
    Name(String),
    #[error("directory {0:?} does not exist")]
    NoDirectory(String),
    #[error("directory {0:?} has no quota: expected the root or a directory with a quota")]
    NoQuota(String),
    #[error("snapshot {0:?} does not exist")]
    Missing(String),
    #[error("snapshot {name:?} exists already, of directory {path:?}")]
    Exists { name: String, path: String },
    #[error("{0:?} exists already")]
    TargetExists(String),
    #[error("the file system has {SNAPSHOTS_MAX} snapshots, which is the limit: delete some")]
    TooMany,
    #[error(
        "the files and snapshots exceed the tenant's quota of bytes: delete some, or raise the quota"
    )]
    OverQuota,
    #[error("the tenant's quota of snapshots is used up: delete some, or raise the quota")]
    OverCount,
    #[error(
        "snapshot name is {0:?}: those that start with {COPY_SNAPSHOT_PREFIX:?} belong to metadata \
         copies; see `curve fs metadata-copies`"
    )]
    Reserved(String),
    #[error(
        "in {ATTEMPTS} attempts, not all partitions answered within a pause of \
         {SNAPSHOT_FREEZE_MAX:?}: check the metaservers with `curve status`"
    )]
    Unsettled,
    #[error(transparent)]
    Failed(#[from] FsError),
}

async fn send<O: Operation>(
    session: &MetadataSession,
    partition: u16,
    operation: O,
) -> Result<O::Reply, FsError> {
    session.mutate(Request::INTERNAL, Ino::new(partition, 0), operation).await
}

/// Sends an operation to several partitions at once, and waits for all of them.
async fn broadcast<O: Operation + Clone>(
    session: &MetadataSession,
    partitions: impl Iterator<Item = u16>,
    operation: O,
) -> Result<Vec<O::Reply>, FsError> {
    let replies = join_all(partitions.map(|partition| send(session, partition, operation.clone())));
    replies.await.into_iter().collect()
}

/// Checks that a new snapshot or name is possible at all.
pub fn check_new(name: &str) -> Result<(), SnapshotError> {
    if !is_snapshot_name(name) {
        return Err(SnapshotError::Name(name.to_owned()));
    }
    check_not_reserved(name)
}

/// Refuses the name of a snapshot that keeps the blocks of a metadata copy.
pub fn check_not_reserved(name: &str) -> Result<(), SnapshotError> {
    if is_of_copy(name) { Err(SnapshotError::Reserved(name.to_owned())) } else { Ok(()) }
}

fn is_of_copy(name: &str) -> bool {
    name.starts_with(COPY_SNAPSHOT_PREFIX)
}

/// Whether a name counts towards the tenant's quota of snapshots.
fn is_charged(snapshot: &FileSnapshot) -> bool {
    snapshot.volume.is_empty() && !is_of_copy(&snapshot.name)
}

/// Whether a name is a point to restore from, and does not only serve a volume, a copy or an export.
pub fn is_for_users(snapshot: &FileSnapshot) -> bool {
    is_charged(snapshot) && !curve_api::file::is_export_name(&snapshot.name)
}

/// The bytes of file data that only this snapshot holds.
pub async fn exclusive_bytes(
    session: &MetadataSession,
    snapshot: &FileSnapshot,
) -> Result<u64, FsError> {
    let in_partition = async |partition| {
        let (mut total, mut next) = (0, Some(0));
        while let Some(position) = next {
            let from = query::ExclusiveBytes(SnapshotPosition { snapshot: snapshot.id, position });
            let (bytes, rest) =
                session.query(Request::INTERNAL, Ino::new(partition, 0), from).await?;
            total += bytes;
            next = rest;
        }
        Ok::<u64, FsError>(total)
    };
    Ok(try_join_all((0..snapshot.partitions as u16).map(in_partition)).await?.into_iter().sum())
}

/// The number of snapshots that count towards the tenant's quota.
pub async fn count_charged(session: &MetadataSession) -> Result<u64, FsError> {
    Ok(list(session).await?.into_iter().filter(is_charged).count() as u64)
}

/// Takes the snapshot that `wanted` describes by its name, directory, path and volume. If that name
/// is a snapshot of the same directory already, returns it.
pub async fn create(
    session: &MetadataSession,
    wanted: FileSnapshot,
) -> Result<FileSnapshot, SnapshotError> {
    let mut pause = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    for _ in 0..ATTEMPTS {
        match find(session, &wanted.name).await? {
            Some(found) if found.directory == wanted.directory => return Ok(found),
            Some(FileSnapshot { name, path, .. }) => {
                return Err(SnapshotError::Exists { name, path });
            }
            None => {}
        }
        if !is_of_copy(&wanted.name) {
            check_tenant(session, &wanted).await?;
        }
        match attempt(session, wanted.clone()).await {
            Err(FsError::Refused(libc::EAGAIN | libc::ESTALE | libc::EEXIST)) => {
                sleep(pause.next_delay()).await;
            }
            Err(FsError::Refused(libc::EMLINK)) => return Err(SnapshotError::TooMany),
            Err(FsError::Refused(libc::ENOENT)) => {
                return Err(SnapshotError::NoDirectory(wanted.path));
            }
            taken => return Ok(taken?),
        }
    }
    Err(SnapshotError::Unsettled)
}

/// No quota limits overwrites, so each further snapshot could keep another copy of all files.
async fn check_tenant(session: &MetadataSession, new: &FileSnapshot) -> Result<(), SnapshotError> {
    if let Some(max) = session.placement.snapshots_max().filter(|_| is_charged(new))
        && count_charged(session).await? >= max
    {
        return Err(SnapshotError::OverCount);
    }
    let root = quota::get(session, Request::INTERNAL, Ino::ROOT).await?.unwrap_or_default();
    // The ceiling is already less by what only snapshots hold.
    let bytes_max = root.ceiling.unwrap_or_default().bytes_max;
    if bytes_max != 0 && root.bytes > bytes_max { Err(SnapshotError::OverQuota) } else { Ok(()) }
}

async fn attempt(session: &MetadataSession, wanted: FileSnapshot) -> Result<FileSnapshot, FsError> {
    let begun = send(session, CATALOG.partition(), mutation::BeginSnapshot).await?;
    let id = *begun.0.first().ok_or_else(crate::error::malformed)?;
    let taken = take(session, FileSnapshot { id, ..wanted }).await;
    if let Err(error) = &taken {
        tracing::debug!(%error, id, "an attempt at a snapshot failed");
        let _ = timeout(ABORT_TIMEOUT, drop_everywhere(session, id)).await;
    }
    taken
}

async fn take(session: &MetadataSession, wanted: FileSnapshot) -> Result<FileSnapshot, FsError> {
    let FileSnapshot { id, directory, .. } = wanted;
    let count = session.refresh_placement().await?;
    let prepare = PrepareSnapshot { id, directory, tracks_changes: is_of_copy(&wanted.name) };
    broadcast(session, 0..count, mutation::PrepareSnapshot(prepare)).await?;
    let recalls = (0..count).map(|partition| recall_all(session, partition, Ino(directory)));
    let recalled = timeout(RECALL_TIMEOUT, try_join_all(recalls)).await;
    recalled.map_err(|_| FsError::Refused(libc::EAGAIN))??;
    let quota = quota::get(session, Request::INTERNAL, Ino(directory)).await?;

    let intents = broadcast(session, 0..count, mutation::FreezeSnapshot(id)).await?;
    let created_ns = now_ns();
    let resolutions = intents.into_iter().zip(0..).flat_map(|(ids, partition)| {
        let resolve = move |id| two_phase::resolve_one(&session.files, partition, IntentId(id));
        ids.0.into_iter().map(resolve)
    });
    let resolutions = try_join_all(Vec::from_iter(resolutions));
    // A partition that was added meanwhile may have a directory of the tree already.
    if tokio::try_join!(session.refresh_placement(), resolutions)?.0 != count {
        return Err(FsError::Refused(libc::EAGAIN));
    }
    send(session, CATALOG.partition(), mutation::CutSnapshot(id)).await?;
    broadcast(session, 1..count, mutation::CutSnapshot(id)).await?;

    let taken = FileSnapshot { created_ns, quota, partitions: count.into(), ..wanted };
    add_name(session, taken.clone()).await?;
    Ok(taken)
}

/// Waits until no mount has changes to the tree that only it knows of.
async fn recall_all(session: &MetadataSession, partition: u16, top: Ino) -> Result<(), FsError> {
    let (files, mut backoff) = (&session.files, Backoff::new(POLL_MIN, POLL_MAX));
    loop {
        match files.query(partition, query::Delegations(top)).await? {
            Ok(inos) if inos.is_empty() => return Ok(()),
            Err(query::Failure::Refused(libc::EAGAIN)) => {}
            inos => {
                let recall = |ino| two_phase::recall_delegation(files, ino);
                let inos = stream::iter(inos?.into_iter().map(Ok));
                inos.try_for_each_concurrent(RECALL_CONCURRENCY, recall).await?;
            }
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Fails with `EEXIST` if the name is in use, and with `ESTALE` if the snapshot is dropped.
pub async fn add_name(session: &MetadataSession, named: FileSnapshot) -> Result<(), FsError> {
    send(session, CATALOG.partition(), mutation::NameSnapshot(named)).await
}

/// The root's partition comes first, because it refuses if the snapshot has a name after all.
async fn drop_everywhere(session: &MetadataSession, id: u64) -> Result<(), FsError> {
    send(session, CATALOG.partition(), mutation::DropSnapshot(id)).await?;
    let count = session.refresh_placement().await?;
    broadcast(session, 1..count, mutation::DropSnapshot(id)).await.map(drop)
}

pub async fn find(session: &MetadataSession, name: &str) -> Result<Option<FileSnapshot>, FsError> {
    let named = query::SnapshotNamed(name.to_owned());
    if_exists(session.query(Request::INTERNAL, CATALOG, named).await)
}

/// All names, oldest snapshot first.
pub async fn list(session: &MetadataSession) -> Result<Vec<FileSnapshot>, FsError> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let page = session.query(Request::INTERNAL, CATALOG, query::Snapshots(from)).await?;
        next = page.last().map(|last| last.position + 1);
        all.extend(page);
    }
    all.sort_by(|one, other| (one.id, &one.name).cmp(&(other.id, &other.name)));
    Ok(all)
}

/// Removes a name, and returns whether it existed. The collector frees a snapshot without names.
pub async fn delete(session: &MetadataSession, name: &str) -> Result<bool, FsError> {
    let deleted = send(session, CATALOG.partition(), mutation::DeleteSnapshot(name.to_owned()));
    Ok(if_exists(deleted.await)?.is_some())
}

/// The ids of the snapshots that a partition knows, in ascending order.
pub async fn ids(session: &MetadataSession, partition: u16) -> Result<Vec<u64>, FsError> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let target = Ino::new(partition, 0);
        let page = session.query(Request::INTERNAL, target, query::SnapshotIds(from)).await?;
        next = page.last().map(|last| last.saturating_add(1));
        all.extend(page);
    }
    Ok(all)
}

/// Frees a partition's part of the snapshots that were deleted or never completed. The root's
/// partition forgets one only after all others have dropped it.
pub async fn collect(session: &MetadataSession, partition: u16) -> Result<(), FsError> {
    let mut result = Ok(());
    for id in session.query(Request::INTERNAL, Ino::new(partition, 0), query::DueSnapshots).await? {
        result = result.and(purge(session, partition, id).await);
    }
    result
}

async fn purge(session: &MetadataSession, partition: u16, id: u64) -> Result<(), FsError> {
    if partition == CATALOG.partition() {
        match drop_everywhere(session, id).await {
            // Its creator was only slow.
            Err(FsError::Refused(libc::EBUSY)) => return Ok(()),
            dropped => dropped?,
        }
    }
    while if_exists(send(session, partition, mutation::PurgeSnapshot(id)).await)?.is_some() {}
    Ok(())
}

/// Drops the snapshots of a partition that the root's partition does not know. Only a forced
/// recovery of either leaves those.
pub async fn drop_unknown(session: &MetadataSession, partition: u16) -> Result<(), FsError> {
    // In this order, because the root's partition is the first to learn an id.
    let found = ids(session, partition).await?;
    let known = ids(session, CATALOG.partition()).await?;
    for id in found.into_iter().filter(|id| known.binary_search(id).is_err()) {
        send(session, partition, mutation::DropSnapshot(id)).await?;
    }
    Ok(())
}
