//! The write-back queue of a partition. Under a delegation a mount creates, changes and
//! removes files locally and acknowledges them at once. The mutations are sent to the metaserver
//! asynchronously and in order; `fsync` and operations that depend on them wait for them.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::time::Duration;

use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::file::mutation::{Failure, Kind, Mutation, Response};
use curve_client::{BlockError, Files};
use curve_types::Ino;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::two_phase::ConflictRetry;
use crate::cache::ANY;
use crate::error::FsError;
use crate::spool::Spooled;
use crate::tasks::wait_until;

/// With this many mutations queued, further ones are sent synchronously.
const QUEUED_MAX: usize = 1024;
/// The same for writes, which are larger: 8 MiB of inline data.
const QUEUED_WRITES_MAX: usize = 256;
/// How long a mutation without a waiter is delayed to fill a batch. Every command is replicated
/// and synced, however few mutations it has.
const LINGER: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Mutations that this mount has acknowledged and one partition has not yet committed.
pub struct WritebackQueue {
    state: Mutex<State>,
    /// Notified when `State::flushed` advances.
    flushed: Notify,
    /// Notified when the flusher should stop lingering.
    expedited: Notify,
}

#[derive(Default)]
struct State {
    queued: VecDeque<(Mutation, Spooled)>,
    /// Sequence number of the last mutation queued.
    last: u64,
    /// Sequence number up to which all mutations have been committed or lost.
    flushed: u64,
    /// The highest sequence number that has a waiter.
    awaited: u64,
    /// Sequence number of the last unflushed mutation of each inode, or in each directory.
    last_by_inode: HashMap<Ino, u64>,
    /// The same for changes of data and attributes only.
    last_change: HashMap<Ino, u64>,
    /// The last such change to an inode that has a delegation of its own.
    last_of_delegated: u64,
    has_flusher: bool,
}

/// Whether a mutation read from a spool is one that a mount can have queued.
pub fn is_valid(mutation: &Mutation) -> bool {
    parent(mutation).is_some() && mutation.write_back.is_some()
}

/// The delegated inode of a mutation, if its kind supports write-back.
fn parent(mutation: &Mutation) -> Option<Ino> {
    match &mutation.kind {
        Kind::Make(args) => Some(Ino(args.parent)),
        Kind::Write(_) | Kind::SetAttributes(_) => mutation.write_back?.delegation,
        Kind::Rename(args) => Some(Ino(args.parent)),
        Kind::Unlink(args) | Kind::Rmdir(args) => Some(Ino(args.parent)),
        _ => None,
    }
}

/// The delegated inode and the target of a queued mutation, which may be the same.
pub fn affected(mutation: &Mutation) -> [Ino; 2] {
    let parent = parent(mutation).expect("its kind supports write-back");
    [parent, mutation.write_back.expect("a queued mutation is a write-back").ino]
}

/// The inode whose data or attributes a queued mutation changes. `None` for a change of names.
pub fn changed_file(mutation: &Mutation) -> Option<Ino> {
    mutation.write_back.filter(|write_back| write_back.delegation.is_some()).map(|it| it.ino)
}

impl WritebackQueue {
    /// Sequence numbers start above those of all earlier incarnations of the session.
    pub fn new(incarnation: u64) -> Self {
        let last = incarnation << 32;
        let state = State { last, flushed: last, ..State::default() };
        Self { state: Mutex::new(state), flushed: Notify::new(), expedited: Notify::new() }
    }

    pub fn has_unflushed(&self) -> bool {
        let state = self.state.lock();
        state.flushed < state.last
    }

    pub fn has_room(&self) -> bool {
        self.state.lock().queued.len() < QUEUED_MAX
    }

    pub fn has_room_for_write(&self) -> bool {
        self.state.lock().queued.len() < QUEUED_WRITES_MAX
    }

    /// Sequence number of the last unflushed mutation that affects an inode.
    pub fn last_unflushed(&self, ino: Ino) -> Option<u64> {
        self.state.lock().last_by_inode.get(&ino).copied()
    }

    /// Queues the mutation that `spool` builds and spools for the next sequence number, and calls
    /// `start_flusher` if no flusher is running. Both run under the queue's lock.
    pub fn push(
        &self,
        spool: impl FnOnce(u64) -> io::Result<(Mutation, Spooled)>,
        start_flusher: impl FnOnce(),
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let number = state.last + 1;
        let (mutation, spooled) = spool(number)?;
        assert_eq!(mutation.write_back.map(|it| it.number), Some(number), "wrong sequence number");
        state.last = number;
        state.last_by_inode.extend(affected(&mutation).map(|ino| (ino, number)));
        if let Some(ino) = changed_file(&mutation) {
            state.last_change.insert(ino, number);
            if parent(&mutation) == Some(ino) {
                state.last_of_delegated = number;
            }
        }
        state.queued.push_back((mutation, spooled));
        if state.queued.len() == BATCH_MUTATIONS_MAX {
            self.expedited.notify_waiters();
        }
        if !std::mem::replace(&mut state.has_flusher, true) {
            start_flusher();
        }
        Ok(())
    }

    /// Waits until the mutations queued so far for these inodes and directories have been committed
    /// or lost.
    pub async fn flush(&self, inos: &[Ino]) -> Result<(), FsError> {
        self.flush_to(|state| match inos.contains(&ANY) {
            true => Some(state.last),
            false => inos.iter().filter_map(|ino| state.last_by_inode.get(ino)).max().copied(),
        })
        .await
    }

    /// Like [`Self::flush`], for a file's data and attributes but not its names.
    pub async fn flush_changes(&self, ino: Ino) -> Result<(), FsError> {
        self.flush_to(|state| state.last_change.get(&ino).copied()).await
    }

    /// Flushes the changes that a query to any directory could miss.
    pub async fn flush_delegated_inodes(&self) -> Result<(), FsError> {
        self.flush_to(|state| Some(state.last_of_delegated)).await
    }

    async fn flush_to(&self, last: impl FnOnce(&State) -> Option<u64>) -> Result<(), FsError> {
        let last = {
            let mut state = self.state.lock();
            let Some(last) = last(&state).filter(|last| *last > state.flushed) else {
                return Ok(());
            };
            state.awaited = state.awaited.max(last);
            last
        };
        self.expedited.notify_waiters();
        wait_until(&self.flushed, || self.state.lock().flushed >= last).await;
        Ok(())
    }

    /// The next batch for the flusher. On `None` the queue is empty and the flusher must exit.
    pub async fn next_batch(&self) -> Option<Vec<(Mutation, Spooled)>> {
        let is_ready = || {
            let state = self.state.lock();
            state.awaited > state.flushed || !(1..BATCH_MUTATIONS_MAX).contains(&state.queued.len())
        };
        let _ = timeout(LINGER, wait_until(&self.expedited, is_ready)).await;
        let mut state = self.state.lock();
        let count = state.queued.len().min(BATCH_MUTATIONS_MAX);
        state.has_flusher = count > 0;
        (count > 0).then(|| state.queued.drain(..count).collect())
    }

    pub fn mark_flushed(&self, count: usize) {
        let mut state = self.state.lock();
        state.flushed += count as u64;
        let flushed = state.flushed;
        // There is one flusher, so nothing is in flight now.
        assert_eq!(
            flushed + state.queued.len() as u64,
            state.last,
            "a write-back is unaccounted for"
        );
        state.last_by_inode.retain(|_, last| *last > flushed);
        state.last_change.retain(|_, last| *last > flushed);
        drop(state);
        self.flushed.notify_waiters();
    }
}

/// Sends acknowledged mutations to their partition, retrying for as long as it is unavailable.
/// Returns one reply for each; after a permanent failure the remaining ones get `EIO`.
pub async fn send(files: &Files, mutations: &[Mutation], lease: Option<u64>) -> Vec<Response> {
    let partition = mutations.first().map_or(0, |mutation| affected(mutation)[0].partition());
    let mut replies = Vec::with_capacity(mutations.len());
    while let Err(error) = send_remaining(files, partition, mutations, lease, &mut replies).await {
        let is_unavailable = matches!(error, FsError::Block(BlockError::Unavailable { .. }));
        if !is_unavailable || files.is_ended() {
            tracing::warn!(%error, partition, "metadata write-back failed");
            let lost = Response::failed(Failure::Refused(libc::EIO));
            replies.resize(mutations.len(), lost);
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    replies
}

/// Sends the mutations that have no reply yet.
async fn send_remaining(
    files: &Files,
    partition: u16,
    mutations: &[Mutation],
    lease: Option<u64>,
    replies: &mut Vec<Response>,
) -> Result<(), FsError> {
    let mut retry = ConflictRetry::default();
    while replies.len() < mutations.len() {
        let remaining = mutations[replies.len()..].to_vec();
        let received = files.send_batch(partition, lease, remaining).await?;
        for reply in received {
            if let Some(conflict) = reply.conflict() {
                // If the directory is delegated to another mount, this one was unresponsive for so
                // long that its delegation was revoked.
                retry.wait(files, partition, conflict).await?;
                break;
            }
            replies.push(reply);
        }
    }
    Ok(())
}

/// Logs an acknowledged mutation that was not committed.
pub fn log_lost(mutation: &Mutation, errno: i32) {
    let error = io::Error::from_raw_os_error(errno);
    match changed_file(mutation) {
        Some(ino) => tracing::warn!(%ino, %error, "an acknowledged change to a file is lost"),
        None => {
            tracing::warn!(?mutation, %error, "an acknowledged create, rename or removal is lost")
        }
    }
}
