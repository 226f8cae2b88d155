//! Two-phase commit for mutations that span partitions, and retries after a conflict.
//!
//! The partition that receives such a mutation logs an *intent* and decides its outcome. The client
//! only locks the records in the other partitions and relays them. If it dies, any client that runs
//! into those locks resolves the intent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_client::Files;
use curve_types::{Backoff, Ino};
use curve_wire::file::{REMOTE_LOCKS_MAX, now_ns};
use curve_wire::proto::{
    FileRecord, IntentRecords, Mutation, MutationReply, mutation::Kind, query,
};
use futures::TryFutureExt;
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use crate::error::{FsError, check_errno};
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
    blockers: BTreeMap<u64, Instant>,
    backoff: Backoff,
}

impl Default for ConflictRetry {
    fn default() -> Self {
        Self { blockers: BTreeMap::new(), backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX) }
    }
}

impl ConflictRetry {
    /// Waits until a retry is worthwhile. `delegated` and `held_by` are from the partition's reply.
    pub async fn wait(
        &mut self,
        files: &Files,
        partition: u16,
        delegated: u64,
        held_by: u64,
    ) -> Result<(), FsError> {
        if delegated != 0 {
            return recall_delegation(files, Ino(delegated)).await;
        }
        let since = *self.blockers.entry(held_by).or_insert_with(Instant::now);
        self.blockers.retain(|_, since| since.elapsed() < 2 * RESOLVE_AFTER);
        if since.elapsed() >= RESOLVE_AFTER {
            self.blockers.remove(&held_by);
            let writes = resolve(files, held_by).await?;
            finish(files, held_by, [partition].into(), writes).await;
            return Ok(());
        }
        // Jitter from the clock, so that two conflicting clients do not retry in lockstep.
        let thousandths = (now_ns() / 1000).rem_euclid(1000) as u32;
        sleep(self.backoff.next_delay() * thousandths / 1000).await;
        Ok(())
    }
}

/// Recalls a directory's delegation from another mount and waits until it has been returned.
async fn recall_delegation(files: &Files, directory: Ino) -> Result<(), FsError> {
    let mut backoff = Backoff::new(RECALL_POLL_MIN, RECALL_POLL_MAX);
    loop {
        let reply = files.mutate(directory.partition(), Kind::Want(directory.0)).await?;
        if reply.held_by != 0 {
            // The caller's retry will run into that intent and handle it.
            return Ok(());
        }
        if reply.delegated == 0 {
            return check_errno(reply.errno, ());
        }
        sleep(backoff.next_delay()).await;
    }
}

fn by_partition(records: Vec<FileRecord>) -> BTreeMap<u16, Vec<FileRecord>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in records {
        all.entry(Ino(record.ino).partition()).or_default().push(record);
    }
    all
}

async fn step(files: &Files, partition: u16, kind: Kind) -> Result<MutationReply, FsError> {
    let reply = files.mutate(partition, kind).await?;
    check_errno(reply.errno, reply)
}

/// Applies an intent's writes and releases its locks in all participants.
async fn release(
    files: &Files,
    intent: u64,
    participants: BTreeSet<u16>,
    writes: Vec<FileRecord>,
) -> Result<(), FsError> {
    let mut all = by_partition(writes);
    for participant in participants {
        all.entry(participant).or_default();
    }
    let released = all.into_iter().map(|(partition, records)| {
        step(files, partition, Kind::Release(IntentRecords { intent, records }))
    });
    join_all(released).await.into_iter().try_for_each(|released| released.map(drop))
}

/// Runs the second phase of a committed or aborted intent. It continues in the background if it is
/// slow, and the metaservers complete it if it fails. The records stay locked until then.
async fn finish(files: &Files, intent: u64, participants: BTreeSet<u16>, writes: Vec<FileRecord>) {
    let (files, (releasing, released)) = (files.clone(), oneshot::channel::<()>());
    let steps = async move {
        release(&files, intent, participants, writes).await?;
        drop(releasing);
        step(&files, Ino(intent).partition(), Kind::ForgetIntent(intent)).await
    };
    let steps = steps.inspect_err(move |error| {
        tracing::warn!(%error, intent, "two-phase commit left for a metaserver to resolve");
    });
    tokio::spawn(steps.in_current_span());
    let _ = timeout(RELEASE_WAIT, released).await;
}

/// Returns the writes of an intent that has committed, and aborts one that is undecided.
async fn resolve(files: &Files, intent: u64) -> Result<Vec<FileRecord>, FsError> {
    let writes = step(files, Ino(intent).partition(), Kind::Settle(intent)).await?.records;
    tracing::info!(intent, written = writes.len(), "resolving a stalled two-phase commit");
    Ok(writes)
}

/// Resolves a partition's intents that are at least `age_s` seconds old. A live mount whose intent
/// is aborted retries its mutation.
pub async fn resolve_all(files: &Files, partition: u16, age_s: u32) -> Result<(), FsError> {
    for intent in files.query(partition, query::Kind::Unfinished(age_s)).await?.intents {
        release(files, intent, [partition].into(), resolve(files, intent).await?).await?;
        step(files, Ino(intent).partition(), Kind::ForgetIntent(intent)).await?;
    }
    Ok(())
}

/// Completes a mutation after the partition of `ino` replied that it needs records of others.
/// `send` sends one mutation to the partition of an inode.
///
/// Returns the last reply and the partition that gave it. After an error the intent may remain,
/// for the next client that runs into it to resolve.
pub async fn run<F: Future<Output = Result<MutationReply, FsError>>>(
    files: &Files,
    request: Request,
    ino: Ino,
    mutation: Mutation,
    mut reply: MutationReply,
    send: impl Fn(Request, Ino, Mutation) -> F,
) -> Result<(u16, MutationReply), FsError> {
    let (intent, mut participants, mut from) = (reply.intent, BTreeSet::new(), ino.partition());
    let mut mutation = Mutation { intent, ..mutation };
    'locking: while reply.intent != 0 {
        let mut needs = std::mem::take(&mut reply.needs);
        needs.retain(|need| mutation.borrowed.iter().all(|has| has.key != need.key));
        if needs.is_empty() || mutation.borrowed.len() + needs.len() > REMOTE_LOCKS_MAX {
            // The reply carries EXDEV, which makes programs fall back to copying.
            tracing::warn!(%ino, intent, "two-phase commit aborted: cannot lock its records");
            break;
        }
        for (partition, records) in by_partition(needs) {
            let lock = Kind::Hold(IntentRecords { intent, records });
            // Sent without a lease, which evicts the locked inodes from this mount's cache.
            let locked = match send(Request::INTERNAL, Ino::new(partition, 0), lock.into()).await {
                Ok(locked) => locked,
                Err(error) => {
                    // Abort, so that the other participants need not wait for this partition.
                    finish(files, intent, participants, Vec::new()).await;
                    return Err(error);
                }
            };
            if locked.errno != 0 {
                (from, reply) = (partition, locked);
                break 'locking;
            }
            participants.insert(partition);
            mutation.borrowed.extend(locked.records);
        }
        reply = send(request, ino, mutation.clone()).await?;
    }
    finish(files, intent, participants, std::mem::take(&mut reply.records)).await;
    Ok((from, reply))
}
