//! Client of a file system's metadata partitions: sends queries and mutations to their leaders.

use std::sync::Arc;

use bytes::Bytes;
use curve_api::file::mutation::{self, Mutation, Operation};
use curve_api::file::query::{self, Query};
use curve_api::file::{KIND_QUERY, MUTATION_WINDOW, PARTITIONS_MAX, QueryRequest};
use curve_types::{ChunkIndex, ChunkKey, Ino, ShardId, ShardRange, chunk_shard};
use curve_wire::chunk::{ChunkRange, Command, Writer};
use futures::future::try_join_all;
use tokio::sync::Notify;

use super::sequence::{Sequence, Ticket};
use super::stalls::STALL_AFTER;
use super::submit::Outgoing;
use super::{DirectoryMeter, Volume, VolumeMetrics, VolumeOptions};
use crate::{BlockError, MdsClient, Session};

/// Mode of a new file system's root directory, which is owned by root.
const ROOT_PERMISSIONS: u32 = 0o755;

/// An attached file system. Clones share it.
#[derive(Clone)]
pub struct Files {
    /// Partitions are addressed as the chunks of this volume.
    volume: Volume,
    /// One per partition, so that an unresponsive partition does not block the others.
    sequences: Arc<[Sequence]>,
    /// Notified when a mutation finishes.
    ended: Arc<Notify>,
    /// The snapshot whose names, attributes and slices queries return.
    snapshot: Option<u64>,
}

impl Files {
    /// Opens a file system and creates its root directory if necessary. See `Volume::open_with`.
    pub async fn open(
        mds: MdsClient,
        session: Session,
        options: VolumeOptions,
    ) -> Result<Self, BlockError> {
        let volume = Volume::connect(mds, session, None, options).await?;
        volume
            .shared
            .fence_earlier_incarnations(|key, writer| {
                write(key, writer, Mutation::new(mutation::Noop))
            })
            .await?;
        let sequences: Arc<[Sequence]> = (0..PARTITIONS_MAX).map(|_| Sequence::default()).collect();
        let after_fences = volume.shared.site().sequence.begin(ShardId(0), ShardRange::ALL).seq;
        sequences.iter().for_each(|sequence| sequence.skip_to(after_fences));
        let files = Self { volume, sequences, ended: Arc::default(), snapshot: None };
        let root = files.query(Ino::ROOT.partition(), query::Attributes(Ino::ROOT));
        if root.await?.is_err() && !files.volume.shared.session.read_only {
            // Another mount may win the race; the reply then reports that the root exists.
            let make = Mutation::new(mutation::MakeRoot(ROOT_PERMISSIONS));
            files.send_mutation(Ino::ROOT.partition(), make).await?;
        }
        Ok(files)
    }

    /// Resumes the session of a crashed mount and returns the replies to its last mutations.
    /// `session` must be the next incarnation.
    pub async fn resume(
        mds: MdsClient,
        session: Session,
        partitions: u16,
        options: VolumeOptions,
    ) -> Result<(Self, Vec<mutation::Response>), BlockError> {
        let files = Self::open(mds, session, options).await?;
        let query = |partition| files.query(partition, query::CachedReplies);
        let all = try_join_all((0..partitions).map(query)).await?;
        let mut responses = Vec::new();
        for (reply, sequence) in all.into_iter().zip(&*files.sequences) {
            let Ok(reply) = reply else {
                let why = "the metaserver version is too old to resume a mount".to_owned();
                return Err(BlockError::Refused { why });
            };
            // Continue the numbering: a reply is kept for `MUTATION_WINDOW` more mutations.
            sequence.skip_to(reply.last_sequence);
            responses.extend(reply.responses);
        }
        Ok((files, responses))
    }

    /// The same session, whose queries read a snapshot. Mutations still change the current files.
    pub fn at_snapshot(&self, snapshot: Option<u64>) -> Self {
        Self { snapshot, ..self.clone() }
    }

    /// The snapshot that queries read.
    pub fn snapshot(&self) -> Option<u64> {
        self.snapshot
    }

    pub fn session(&self) -> &Session {
        self.volume.session()
    }

    /// Whether all operations fail permanently.
    pub fn is_ended(&self) -> bool {
        self.volume.is_ended()
    }

    /// Resolves with the reason once all operations fail permanently.
    pub async fn ended(&self) -> BlockError {
        self.volume.ended().await
    }

    /// Like [`Self::ended`], to race with the read or upload of a block. If that hangs, the session
    /// reports a stall for as long as this future exists.
    pub async fn watch_block_io(&self) -> BlockError {
        if let Ok(error) = tokio::time::timeout(STALL_AFTER, self.ended()).await {
            return error;
        }
        let _stalled = self.volume.shared.stalled_blocks.enter();
        self.ended().await
    }

    /// Fails all further operations. Called when the partitions no longer accept this session.
    pub fn fence(&self) {
        self.volume.shared.end(BlockError::Fenced);
    }

    /// Waits for the tenant's limits on metadata operations and on bandwidth.
    pub async fn throttle(&self, operations: u64, bytes: u64) {
        self.volume.shared.tenant_throttle.admit(operations, bytes).await;
    }

    /// The meter of a directory that is being mounted, by its path as in `claims.proto`.
    pub fn meter(&self, path: &str, metrics: &VolumeMetrics) -> Arc<DirectoryMeter> {
        self.volume.shared.meter(path, metrics)
    }

    /// Charges a lookup of a missing name. A create that follows it is not charged again.
    pub async fn throttle_miss(&self) {
        self.volume.shared.tenant_throttle.prepay().await;
    }

    /// Queries a partition. The reply reflects all mutations that completed earlier.
    pub async fn query<Q: Query>(
        &self,
        partition: u16,
        query: Q,
    ) -> Result<Result<Q::Reply, query::Failure>, BlockError> {
        Ok(self.send_query(partition, None, &query.into()).await?.into_reply::<Q>())
    }

    /// Like [`Self::query`], for a mount that wants to cache the reply under `lease`.
    pub async fn send_query(
        &self,
        partition: u16,
        lease: Option<u64>,
        kind: &query::Kind,
    ) -> Result<query::Response, BlockError> {
        let shared = &self.volume.shared;
        shared.termination.check()?;
        let Session { id: session, epoch, .. } = shared.session;
        let key = self.key(partition);
        let query = Some(kind.clone());
        let snapshot = self.snapshot;
        let head = QueryRequest { partition: key, session, epoch, lease, snapshot, query }.encode();
        let request = Outgoing { kind: KIND_QUERY, key, head, payload: Bytes::new() };
        let site = shared.site();
        let outcome = site.submitter.submit(&request, shared.deadline(), &shared.termination).await;
        query::Response::decode(kind, outcome.answer?).map_err(malformed)
    }

    /// Applies an operation exactly once, however often the request is retried.
    pub async fn mutate<O: Operation>(
        &self,
        partition: u16,
        operation: O,
    ) -> Result<Result<O::Reply, mutation::Failure>, BlockError> {
        Ok(self.send_mutation(partition, Mutation::new(operation)).await?.into_reply::<O>())
    }

    /// Like [`Self::mutate`], with the operation's context and the whole response.
    pub async fn send_mutation(
        &self,
        partition: u16,
        mutation: Mutation,
    ) -> Result<mutation::Response, BlockError> {
        let shared = &self.volume.shared;
        shared.termination.check()?;
        if shared.session.read_only {
            return Err(BlockError::ReadOnly);
        }
        let key = self.key(partition);
        // Dropped after the ticket.
        let _ended = Ended(&self.ended);
        let ticket = self.ticket(key).await?;
        let command = write(key, shared.writer(&ticket), mutation);
        // The partition caches its replies, so a duplicate never takes effect again.
        let outcome = shared.propose(&shared.site(), &command, key, shared.deadline()).await;
        mutation::Response::decode(outcome.answer?).map_err(malformed)
    }

    /// Applies several mutations as one command and returns a reply for each. `lease` is the lease
    /// under which the mount would cache the replies.
    pub async fn send_batch(
        &self,
        partition: u16,
        lease: Option<u64>,
        mutations: Vec<Mutation>,
    ) -> Result<Vec<mutation::Response>, BlockError> {
        let count = mutations.len();
        let batch = Mutation { lease, ..Mutation::new(mutation::Batch(mutations)) };
        let response = self.send_mutation(partition, batch).await?;
        let index = response.index;
        let mut members = response.into_reply::<mutation::Batch>().unwrap_or_default();
        if members.len() != count {
            let why = format!("got {} replies to a batch of {count} mutations", members.len());
            return Err(BlockError::Refused { why });
        }
        members.iter_mut().for_each(|member| member.index = index);
        Ok(members)
    }

    fn key(&self, partition: u16) -> ChunkKey {
        ChunkKey { volume: self.session().volume, index: ChunkIndex(u32::from(partition)) }
    }

    /// Allocates a sequence number, waiting while the oldest in-flight mutation is
    /// `MUTATION_WINDOW` behind.
    async fn ticket(&self, key: ChunkKey) -> Result<Ticket<'_>, BlockError> {
        let sequence = self.sequences.get(key.index.0 as usize).ok_or_else(|| {
            let why = format!("partition is {}: expected one below {PARTITIONS_MAX}", key.index.0);
            BlockError::Refused { why }
        })?;
        loop {
            let ended = self.ended.notified();
            match sequence.begin_within(MUTATION_WINDOW, chunk_shard(key)) {
                Some(ticket) => return Ok(ticket),
                None => ended.await,
            }
        }
    }
}

/// Wakes the callers waiting in `Files::ticket` when a mutation finishes or is cancelled.
struct Ended<'a>(&'a Notify);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// Wraps a mutation in a log command.
fn write(key: ChunkKey, writer: Writer, mutation: Mutation) -> Command {
    // The leader overwrites the time. A nonzero value keeps the payload from being empty.
    let data = Bytes::from(Mutation { now_ns: 1, ..mutation }.encode());
    let range = ChunkRange { key, offset: 0, len: data.len() as u32 };
    Command::Write { range, writer, data }
}

fn malformed(error: prost::DecodeError) -> BlockError {
    BlockError::Refused { why: format!("malformed metaserver reply: {error}") }
}
