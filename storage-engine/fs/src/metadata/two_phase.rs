//! Two-phase commit for mutations that span partitions, and retries after a conflict.
//!
//! The partition that receives such a mutation logs an *intent* and decides its outcome. The client
//! only locks the records in the other partitions and relays them. If it dies, any client that runs
//! into those locks resolves the intent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_api::file::mutation::{self, Failure, Intent, Mutation, Response};
use curve_api::file::{Conflict, IntentId, REMOTE_LOCKS_MAX, now_ns, query};
use curve_api::proto::FileRecord;
use curve_client::Files;
use curve_types::{Backoff, Ino};
use futures::TryFutureExt;
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use crate::error::FsError;
use crate::request::Request;

/// An intent that blocks an operation for this long is resolved. Longer than a live intent may
/// have to wait for a lease to expire.
const RESOLVE_AFTER: Duration = Duration::from_secs(2);
/// Range of the back-off after a lock conflict. It starts at about the duration of an intent.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(32);
/// Range of the interval at which a recalled delegation is polled.
const RECALL_POLL_MIN: Duration = Duration::from_millis(2);
const RECALL_POLL_MAX: Duration = Duration::from_millis(50);
/// How long the caller waits for the second phase. Must not outlast the partition's record of its
/// reply, which a successor of this process would need.
const RELEASE_WAIT: Duration = Duration::from_millis(100);

/// Retry state of an operation that hit a locked record or another mount's delegation.
pub struct ConflictRetry {
    /// Intents that blocked the operation recently, and when each first did.
    blockers: BTreeMap<IntentId, Instant>,
    backoff: Backoff,
}

impl Default for ConflictRetry {
    fn default() -> Self {
        Self { blockers: BTreeMap::new(), backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX) }
    }
}

impl ConflictRetry {
    /// Waits until a retry is worthwhile. `partition` has reported the conflict.
    pub async fn wait(
        &mut self,
        files: &Files,
        partition: u16,
        conflict: Conflict,
    ) -> Result<(), FsError> {
        let intent = match conflict {
            Conflict::Delegated(ino) => return recall_delegation(files, ino).await,
            Conflict::Locked(intent) => intent,
        };
        let since = *self.blockers.entry(intent).or_insert_with(Instant::now);
        self.blockers.retain(|_, since| since.elapsed() < 2 * RESOLVE_AFTER);
        if since.elapsed() >= RESOLVE_AFTER {
            self.blockers.remove(&intent);
            let writes = resolve(files, intent).await?;
            finish(files, intent, [partition].into(), writes).await;
            return Ok(());
        }
        // Jitter from the clock, so that two conflicting clients do not retry in lockstep.
        let thousandths = (now_ns() / 1000).rem_euclid(1000) as u32;
        sleep(self.backoff.next_delay() * thousandths / 1000).await;
        Ok(())
    }
}

/// Recalls a directory's delegation from another mount and waits until it has been returned.
pub async fn recall_delegation(files: &Files, directory: Ino) -> Result<(), FsError> {
    let mut backoff = Backoff::new(RECALL_POLL_MIN, RECALL_POLL_MAX);
    loop {
        match files.mutate(directory.partition(), mutation::Recall(directory)).await? {
            Err(Failure::Conflict(Conflict::Delegated(_))) => sleep(backoff.next_delay()).await,
            // The caller's retry will run into that intent and handle it.
            Err(Failure::Conflict(Conflict::Locked(_))) => return Ok(()),
            recalled => return Ok(recalled?),
        }
    }
}

fn by_partition(records: Vec<FileRecord>) -> BTreeMap<u16, Vec<FileRecord>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in records {
        all.entry(Ino(record.ino).partition()).or_default().push(record);
    }
    all
}

async fn forget(files: &Files, intent: IntentId) -> Result<(), FsError> {
    Ok(files.mutate(intent.coordinator(), mutation::ForgetIntent(intent)).await??)
}

/// Applies an intent's writes and releases its locks in all participants.
async fn release(
    files: &Files,
    intent: IntentId,
    participants: BTreeSet<u16>,
    writes: Vec<FileRecord>,
) -> Result<(), FsError> {
    let mut all = by_partition(writes);
    for participant in participants {
        all.entry(participant).or_default();
    }
    let released = all.into_iter().map(|(partition, records)| {
        files.mutate(partition, mutation::ReleaseRecords(intent, records))
    });
    join_all(released).await.into_iter().try_for_each(|released| Ok(released??))
}

/// Runs the second phase of a committed or aborted intent. It continues in the background if it is
/// slow, and the metaservers complete it if it fails. The records stay locked until then.
async fn finish(
    files: &Files,
    intent: IntentId,
    participants: BTreeSet<u16>,
    writes: Vec<FileRecord>,
) {
    let (files, (releasing, released)) = (files.clone(), oneshot::channel::<()>());
    let steps = async move {
        release(&files, intent, participants, writes).await?;
        drop(releasing);
        forget(&files, intent).await
    };
    let steps = steps.inspect_err(move |error| {
        let IntentId(intent) = intent;
        tracing::warn!(%error, intent, "two-phase commit left for a metaserver to resolve");
    });
    tokio::spawn(steps.in_current_span());
    let _ = timeout(RELEASE_WAIT, released).await;
}

/// Returns the writes of an intent that has committed, and aborts one that is undecided.
async fn resolve(files: &Files, intent: IntentId) -> Result<Vec<FileRecord>, FsError> {
    let writes = files.mutate(intent.coordinator(), mutation::ResolveIntent(intent)).await??.0;
    tracing::info!(
        intent = intent.0,
        written = writes.len(),
        "resolving a stalled two-phase commit"
    );
    Ok(writes)
}

/// Resolves a partition's intents that are at least `age_s` seconds old. A live mount whose intent
/// is aborted retries its mutation.
pub async fn resolve_all(files: &Files, partition: u16, age_s: u32) -> Result<(), FsError> {
    for intent in files.query(partition, query::Intents(age_s)).await?.unwrap_or_default() {
        resolve_one(files, partition, intent).await?;
    }
    Ok(())
}

/// Completes or aborts an intent that a partition has reported.
pub async fn resolve_one(files: &Files, partition: u16, intent: IntentId) -> Result<(), FsError> {
    release(files, intent, [partition].into(), resolve(files, intent).await?).await?;
    forget(files, intent).await
}

/// Completes a mutation after the partition of `ino` replied that it needs records of others for
/// the intent `id`. `send` sends one mutation to the partition of an inode.
///
/// Returns the last reply and the partition that gave it. After an error the intent may remain,
/// for the next client that runs into it to resolve.
pub async fn run<F: Future<Output = Result<Response, FsError>>>(
    files: &Files,
    request: Request,
    ino: Ino,
    mutation: Mutation,
    id: IntentId,
    mut response: Response,
    send: impl Fn(Request, Ino, Mutation) -> F,
) -> Result<(u16, Response), FsError> {
    let mut intent = Intent { id, remote_records: Vec::new() };
    let mut participants = BTreeSet::new();
    let mut from = ino.partition();
    'locking: while let Err(Failure::NeedsRemote { keys, .. }) = &mut response.result {
        let mut keys = std::mem::take(keys);
        keys.retain(|needed| intent.remote_records.iter().all(|locked| locked.key != needed.key));
        if keys.is_empty() || intent.remote_records.len() + keys.len() > REMOTE_LOCKS_MAX {
            // The failure becomes EXDEV, which makes programs fall back to copying.
            let IntentId(intent) = id;
            tracing::warn!(%ino, intent, "two-phase commit aborted: cannot lock its records");
            break;
        }
        for (partition, keys) in by_partition(keys) {
            let lock = Mutation::new(mutation::LockRecords(id, keys));
            // Sent without a lease, which evicts the locked inodes from this mount's cache.
            let locked = match send(Request::INTERNAL, Ino::new(partition, 0), lock).await {
                Ok(locked) => locked.into_reply::<mutation::LockRecords>(),
                Err(error) => {
                    // Abort, so that the other participants need not wait for this partition.
                    finish(files, id, participants, Vec::new()).await;
                    return Err(error);
                }
            };
            match locked {
                Ok(records) => intent.remote_records.extend(records.0),
                Err(failure) => {
                    from = partition;
                    response = Response::failed(failure);
                    break 'locking;
                }
            }
            participants.insert(partition);
        }
        let mutation = Mutation { intent: Some(intent.clone()), ..mutation.clone() };
        response = send(request, ino, mutation).await?;
    }
    let writes = response.result.as_mut().map(|output| std::mem::take(&mut output.records));
    finish(files, id, participants, writes.unwrap_or_default()).await;
    Ok((from, response))
}
