//! Acquires and returns delegations, which let a mount change a directory or a file locally and
//! write it back later. It is returned when it is unused or another mount recalls it.

use std::sync::Arc;
use std::time::Duration;

use curve_api::file::mutation::{Kind, Mutation};
use curve_api::file::{BATCH_MUTATIONS_MAX, Conflict};
use curve_api::proto::ListDirectory;
use curve_types::Ino;
use curve_types::planted::{self, Bug};
use tokio::time::timeout;

use super::session::{MetadataSession, Partition};
use super::tree;
use super::uploads::Upload;
use crate::error::FsError;
use crate::request::Request;

/// Several times as long as it takes to acquire a delegation and list the directory.
const ACQUIRE_WAIT: Duration = Duration::from_millis(100);
/// A third of the time after which a leader revokes a delegation that it has recalled.
const KEEP_PERIOD: Duration = Duration::from_secs(10);

/// Call after a synchronous change. Requests a delegation if this mount appears to be the only
/// one that changes the inode.
pub async fn acquire_if_useful(session: &Arc<MetadataSession>, request: Request, directory: Ino) {
    if session.cache(directory).should_request_delegation(directory) {
        acquire(session, request, vec![directory]).await;
    }
}

/// Requests delegations in one partition, and lists the first directory if that saves queries.
///
/// While the caller waits, the kernel starts no other mutation in the directory, which would make
/// the reply stale. The wait is short: the caller's own mutation may have committed, and the
/// partition keeps that reply for a successor only for a limited time.
pub async fn acquire(session: &Arc<MetadataSession>, request: Request, directories: Vec<Ino>) {
    let Some(&directory) = directories.first() else { return };
    let this = session.clone();
    let acquiring = session.tasks.spawn(async move {
        if this.are_leases_stopped() {
            return;
        }
        // If it is denied, mutations simply stay synchronous.
        let _ = transfer(&this, request, &directories, Transfer::Acquire).await;
        if this.cache(directory).lacks_names(directory) {
            // A local rename or removal needs the entry's attributes.
            let (ino, count_max, with_attributes) = (directory.0, u32::MAX, request.is_write_back);
            let all = ListDirectory { ino, count_max, with_attributes, ..ListDirectory::default() };
            let _ = tree::list(&this, request, all).await;
        }
    });
    let _ = timeout(ACQUIRE_WAIT, acquiring).await;
}

fn has_uploads(session: &MetadataSession, directory: Ino) -> bool {
    session.uploads.any(|upload| upload.is_under(directory))
}

pub async fn return_unused(session: &MetadataSession, partition: u16) -> Result<(), FsError> {
    loop {
        let mut unused = session.partition(partition).cache.unused_delegations(BATCH_MUTATIONS_MAX);
        unused.retain(|directory| !has_uploads(session, *directory));
        if unused.is_empty() {
            return Ok(());
        }
        return_all(session, &unused).await?;
    }
}

/// Returns recalled delegations in the background. One with uploads must not hold up the others.
pub fn return_recalled(session: &Arc<MetadataSession>, recalled: Vec<Ino>) {
    let (slow, quick): (Vec<Ino>, Vec<Ino>) =
        recalled.into_iter().partition(|directory| has_uploads(session, *directory));
    let groups = slow.into_iter().map(|directory| vec![directory]).chain([quick]);
    for directories in groups.filter(|directories| !directories.is_empty()) {
        let this = session.clone();
        session.tasks.spawn(async move { return_all(&this, &directories).await });
    }
}

/// Waits for the uploads under these delegations, however long the data's storage is unavailable.
async fn wait_for_uploads(session: &MetadataSession, partition: u16, directories: &[Ino]) {
    let is_awaited = |upload: Upload| directories.iter().any(|ino| upload.is_under(*ino));
    while timeout(KEEP_PERIOD, session.uploads.wait_for(is_awaited)).await.is_err() {
        for ino in directories.iter().filter(|ino| has_uploads(session, **ino)) {
            // The request restarts the timeout of a recall, whatever its result. If it acquires a
            // revoked delegation again, the cache does not use that, and the caller returns it.
            let keep = Mutation::new(Kind::Delegate(*ino));
            if let Err(error) = session.files.send_mutation(partition, keep).await {
                tracing::debug!(%error, %ino, "failed to keep a delegation during an upload");
            }
        }
    }
}

/// Returns the delegations of directories, which must all be in one partition.
pub async fn return_all(session: &MetadataSession, directories: &[Ino]) -> Result<(), FsError> {
    for chunk in directories.chunks(BATCH_MUTATIONS_MAX) {
        transfer(session, Request::INTERNAL, chunk, Transfer::Return).await.inspect_err(
            |error| {
                let (partition, count) = (chunk[0].partition(), chunk.len());
                tracing::warn!(%error, partition, count, "failed to return directory delegations");
            },
        )?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transfer {
    Acquire,
    Return,
}

async fn transfer(
    session: &MetadataSession,
    request: Request,
    directories: &[Ino],
    transfer: Transfer,
) -> Result<(), FsError> {
    let is_return = transfer == Transfer::Return;
    let kind: fn(Ino) -> Kind = if is_return { Kind::ReturnDelegation } else { Kind::Delegate };
    directories.iter().try_for_each(|directory| session.check_writable(&kind(*directory)))?;
    let partition = directories.first().map_or(0, |directory| directory.partition());
    let Partition { writeback, cache, .. } = session.partition(partition);
    let begin = |directory: &Ino| cache.begin_mutation(*directory, &kind(*directory));
    let guards: Vec<_> = directories.iter().map(begin).collect();
    // The guards keep further uploads and mutations in these directories from being queued.
    if is_return && !planted::has(Bug::ReturnBeforeUpload) {
        wait_for_uploads(session, partition, directories).await;
    }
    writeback.flush(directories).await?;
    let lease = cache.lease();
    let mutations = directories.iter().map(|directory| Mutation::new(kind(*directory))).collect();
    let replies = session.files.send_batch(partition, lease, mutations).await?;
    for (guard, reply) in guards.into_iter().zip(&replies) {
        guard.complete(lease, reply);
    }
    for (directory, reply) in directories.iter().zip(replies) {
        // A recall is delivered only once, so retry a return that an intent has blocked.
        if is_return && matches!(reply.conflict(), Some(Conflict::Locked(_))) {
            session.mutate(request, *directory, kind(*directory)).await?;
        }
    }
    Ok(())
}
