//! Group commit of small mutations. Those that arrive while a command is in flight are queued and
//! then sent as a single Raft command, which takes barely longer than one mutation.

use std::collections::VecDeque;
use std::sync::Arc;

use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::file::mutation::{Kind, Mutation, Response};
use curve_client::Files;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::cache::MutationGuard;
use crate::error::{FsError, malformed};
use crate::tasks::Tasks;

/// A write with more slices is sent on its own, because it would delay the rest of a batch.
const SLICES_MAX: usize = 64;

/// Batches the mutations of one partition.
pub struct Batcher {
    files: Files,
    partition: u16,
    tasks: Tasks,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Mutation, Caller)>,
    /// Commands in flight. Allowing two at a time gained nothing: each was half as large.
    in_flight: usize,
}

struct Caller {
    /// The lease under which the reply may be cached.
    lease: Option<u64>,
    guard: MutationGuard,
    sender: oneshot::Sender<Result<Response, FsError>>,
}

/// Whether a mutation touches few records and executes quickly.
pub fn is_small(kind: &Kind) -> bool {
    match kind {
        Kind::Make(_) | Kind::Unlink(_) | Kind::Rmdir(_) | Kind::Rename(_) | Kind::Link(_) => true,
        Kind::SetAttributes(args) => args.size.is_none(),
        Kind::SetXattr(_) | Kind::RemoveXattr(_) | Kind::NoteAccess(_) => true,
        Kind::ReserveQuota(_) | Kind::AdmitCached(_) | Kind::ForgetCached(_) => true,
        Kind::PinFile(_) => true,
        Kind::Write(args) => args.slices.len() <= SLICES_MAX,
        _ => false,
    }
}

impl Queue {
    /// Takes the next batch, if no command is in flight or the batch is full.
    fn take(&mut self) -> Option<Vec<(Mutation, Caller)>> {
        let is_ready = self.in_flight == 0 || self.waiting.len() >= BATCH_MUTATIONS_MAX;
        let count = self.waiting.len().min(BATCH_MUTATIONS_MAX);
        if !is_ready || count == 0 {
            return None;
        }
        self.in_flight += 1;
        Some(self.waiting.drain(..count).collect())
    }
}

impl Batcher {
    pub fn new(files: Files, partition: u16, tasks: Tasks) -> Self {
        Self { files, partition, tasks, queue: Mutex::default() }
    }

    /// Sends a small mutation, possibly in a batch, and waits for its reply.
    pub async fn submit(
        self: &Arc<Self>,
        mutation: Mutation,
        guard: MutationGuard,
    ) -> Result<Response, FsError> {
        let (sender, receiver) = oneshot::channel();
        let caller = Caller { lease: mutation.lease, guard, sender };
        let batch = {
            let mut queue = self.queue.lock();
            queue.waiting.push_back((mutation, caller));
            queue.take()
        };
        if let Some(batch) = batch {
            self.spawn_send(batch);
        }
        receiver.await.unwrap_or_else(|_| Err(malformed()))
    }

    /// Sends from a separate task, because any of the callers may be cancelled.
    fn spawn_send(self: &Arc<Self>, batch: Vec<(Mutation, Caller)>) {
        let batcher = self.clone();
        self.tasks.spawn(async move {
            let in_flight = InFlight(batcher);
            in_flight.0.send(batch).await;
        });
    }

    /// Gives up once all callers are cancelled: the change of a program that was killed during an
    /// outage should not take effect hours later.
    async fn send(&self, mut batch: Vec<(Mutation, Caller)>) {
        batch.retain(|(_, caller)| !caller.sender.is_closed());
        let (mutations, mut callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let lease = callers.iter().filter_map(|caller| caller.lease).max();
        let (files, partition) = (&self.files, self.partition);
        let sending = async {
            match <[Mutation; 1]>::try_from(mutations) {
                Ok([single]) => {
                    files.send_mutation(partition, single).await.map(|reply| vec![reply])
                }
                Err(mutations) => files.send_batch(partition, lease, mutations).await,
            }
        };
        let replies = tokio::select! {
            biased;
            _ = join_all(callers.iter_mut().map(|caller| caller.sender.closed())) => return,
            replies = sending => replies,
        };
        match replies {
            // In order, so that the cache ends up with the latest attributes.
            Ok(replies) => {
                for (Caller { lease, guard, sender }, reply) in callers.into_iter().zip(replies) {
                    guard.complete(lease, &reply);
                    let _ = sender.send(Ok(reply));
                }
            }
            Err(error) => {
                for Caller { guard, sender, .. } in callers {
                    drop(guard);
                    let _ = sender.send(Err(error.clone().into()));
                }
            }
        }
    }
}

/// A command in flight. Dropping it sends the mutations that were queued in the meantime.
struct InFlight(Arc<Batcher>);

impl Drop for InFlight {
    fn drop(&mut self) {
        let next = {
            let mut queue = self.0.queue.lock();
            queue.in_flight -= 1;
            queue.take()
        };
        if let Some(next) = next {
            self.0.spawn_send(next);
        }
    }
}
