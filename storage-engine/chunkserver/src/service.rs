//! The data plane: authorizes requests and executes them, mostly on the leader replica. Raft frames
//! are passed to the host.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::fill::ReserveAccess;
use curve_diskserver::{authorize, leader};
use curve_raft::{GroupHandle, RaftHost};
use curve_store::{BegunRead, Group, StoreError};
use curve_types::planted::{self, Bug};
use curve_types::{BLOCK_SIZE, ChunkKey, CopysetId, Payload};
use curve_wire::auth::Principal;
use curve_wire::chunk::{
    ChangedChunks, Changes, ChunkError, ChunkMessageError, ChunkRange, Command,
    KIND_CHANGED_CHUNKS, KIND_CHANGES, KIND_PEER_READ, KIND_PROPOSE, KIND_READ, KIND_USAGE,
    PeerRead, Read, Usage, Writer, decode_reply, encode_status,
};
use curve_wire::follower_read::{KIND_FOLLOWER_READ, KIND_READ_INDEX, Position};
use curve_wire::frame::Frame;
use curve_wire::rpc::{Replier, Request, Service};
use curve_wire::with_causes;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use crate::admission::{Admission, Demand, Reservation};
use crate::digest::DigestSlot;
use crate::fairness::{Fairness, Permit};
use crate::machine::SharedState;
use crate::metrics::{Metrics, Operation};
use crate::repair::{FoundBy, Outcome, Repairer, blocking, peer_block, stopping};

/// Maximum concurrent disk reads: the queue depth that one disk can use. Without io_uring, each
/// takes a thread.
const READS_MAX: usize = 64;

/// Blocks per piece when a throttled volume's write is split. A disk writes 128 KiB in 1 ms or
/// less.
const PIECE_BLOCKS: usize = 32;
/// After `PIECES_FOR` the remainder is proposed in one piece. After `LAST_PIECE_AFTER` it is
/// abandoned, because clients retry after 4 s.
const PIECES_FOR: Duration = Duration::from_millis(500);
const LAST_PIECE_AFTER: Duration = Duration::from_secs(3);

/// The replica state that reads and the scrubber need, by copyset.
pub(crate) type Replicas = curve_diskserver::Replicas<Replica>;

#[derive(Clone)]
pub(crate) struct Replica {
    pub group: Group,
    pub state: SharedState,
    pub digest: DigestSlot,
}

impl Replica {
    fn check_moved(&self, key: ChunkKey) -> Result<(), ChunkError> {
        self.state.read().check_moved(key)
    }

    /// Copysets split off from this one, oldest first, as of the applied index.
    pub fn children(&self) -> Vec<u32> {
        let state = self.state.read();
        state.children().map(|child| child.0).collect()
    }

    /// Whether `copyset` was split off from this one, as of the applied index.
    pub fn has_child(&self, copyset: CopysetId) -> bool {
        self.state.read().has_child(copyset)
    }
}

/// Serves one device's connections.
pub(crate) struct BlockService {
    inner: Arc<Inner>,
}

struct Inner {
    host: RaftHost,
    replicas: Replicas,
    admission: Admission,
    fairness: Fairness,
    reads: Semaphore,
    repairer: Arc<Repairer>,
    metrics: Metrics,
}

impl BlockService {
    pub fn new(
        host: RaftHost,
        replicas: Replicas,
        admission: Admission,
        repairer: Arc<Repairer>,
        metrics: Metrics,
    ) -> Self {
        let reads = Semaphore::new(READS_MAX);
        let fairness = Fairness::new(metrics.held_back());
        let inner = Inner { host, replicas, admission, fairness, reads, repairer, metrics };
        Self { inner: Arc::new(inner) }
    }
}

impl Service for BlockService {
    fn on_connection(&self) {
        self.inner.host.on_connection();
    }

    fn on_request(&self, request: Request, replier: Replier) {
        if RaftHost::KINDS.contains(&request.frame.header.kind) {
            return self.inner.host.on_request(request, replier);
        }
        let inner = self.inner.clone();
        // Bounded by the connection's in-flight limit: the replier holds a permit.
        tokio::spawn(async move {
            let Request { principal, frame } = request;
            let (head, payload) = inner.answer(principal, frame, &replier).await;
            replier.reply(head, payload);
        });
    }
}

impl Inner {
    async fn answer(
        &self,
        principal: Principal,
        frame: Frame,
        replier: &Replier,
    ) -> (Bytes, Payload) {
        let (began, copyset, len) =
            (Instant::now(), CopysetId(frame.header.group), frame.body.len());

        let (operation, data) = match frame.header.kind {
            KIND_PROPOSE => {
                let reply = self.propose(principal, copyset, frame, replier).await;
                self.metrics.record(
                    Operation::Propose,
                    reply.as_ref().err(),
                    len as u64,
                    began.elapsed(),
                );
                let head = reply.as_ref().cloned().unwrap_or_else(|_| encode_status(&reply));
                return (head, Payload::default());
            }
            KIND_READ | KIND_FOLLOWER_READ | KIND_READ_INDEX => {
                (Operation::Read, self.read(principal, copyset, &frame).await)
            }
            KIND_PEER_READ => (
                Operation::PeerRead,
                self.peer_read(principal, copyset, &frame.body).await.map(Payload::from),
            ),
            KIND_CHANGES | KIND_CHANGED_CHUNKS => (
                Operation::Changes,
                self.changes(principal, copyset, &frame).await.map(Payload::from),
            ),
            KIND_USAGE => (
                Operation::Usage,
                self.usage(principal, copyset, &frame.body).await.map(Payload::from),
            ),
            kind => {
                tracing::warn!(?principal, %copyset, kind, "rejected a frame of unknown kind");
                (Operation::Unknown, Err(ChunkError::BadRequest))
            }
        };
        let len = data.as_ref().map_or(0, |data| data.len());
        self.metrics.record(operation, data.as_ref().err(), len as u64, began.elapsed());
        (encode_status(&data), data.unwrap_or_default())
    }

    /// Proposes a command and returns the state machine's encoded reply.
    async fn propose(
        &self,
        principal: Principal,
        copyset: CopysetId,
        frame: Frame,
        replier: &Replier,
    ) -> Result<Bytes, ChunkError> {
        let malformed = |error: ChunkMessageError| {
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed command");
            ChunkError::BadRequest
        };
        let (header, payload) = Command::split(&frame.body).map_err(malformed)?;
        let (access, header) = ReserveAccess::take(header);
        let command = Command::decode_parts(&header, payload.clone()).map_err(malformed)?;
        authorize::command(&principal, &command)?;
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        // Reject fenced writes without logging them, which is safe because fences only rise. After
        // a seal the client tries other replicas. Freezes are not checked here: a partitioned leader
        // would never see the thaw.
        if let Some((chunk, writer)) = authorize::writer(&command) {
            let state = replica.state.read();
            state.check_read(chunk.volume, writer.session, writer.epoch)?;
            state.check_moved(chunk)?;
        }
        let _reservation = match group.is_leader() {
            true => self.admit(&replica.group, copyset, &command, access).await?,
            false => None,
        };
        let mut permit = match authorize::writer(&command) {
            Some((chunk, _)) if group.is_leader() => {
                Some(self.fairness.write(chunk.volume, payload.len() as u64).await)
            }
            _ => None,
        };
        let payload = Payload::at_end(payload, &frame.sums);
        let answer = match (command, &mut permit) {
            (Command::Write { range, writer, .. }, Some(permit))
                if range.has_whole_blocks() && self.fairness.is_throttled(range.key.volume) =>
            {
                propose_in_pieces(&group, (range, writer), payload, permit, replier).await?
            }
            (_, permit) => {
                let answer = leader::propose(&group, header, payload).await?;
                if let Some(permit) = permit {
                    permit.complete().await;
                }
                answer
            }
        };
        let has_written =
            matches!((principal, decode_reply(&answer)), (Principal::Session { .. }, Ok(Ok(_))));
        Ok(if has_written { group.applied().appended_to(&answer) } else { answer })
    }

    /// Reserves the space that a command needs.
    async fn admit(
        &self,
        group: &Group,
        copyset: CopysetId,
        command: &Command,
        access: ReserveAccess,
    ) -> Result<Option<Reservation>, ChunkError> {
        let (range, is_zeroing) = match command {
            Command::Write { range, .. } => (*range, false),
            // Zeroing part of a block allocates a new block, as a write does.
            Command::WriteZeroes { range, .. } if !range.has_whole_blocks() => (*range, true),
            Command::Snapshot { .. } if !self.admission.admit_snapshot() => {
                return Err(ChunkError::NoSpace);
            }
            _ => return Ok(None),
        };
        self.admission.admit(group, Demand { copyset, range, is_zeroing, access }).await.map(Some)
    }

    async fn read(
        &self,
        principal: Principal,
        copyset: CopysetId,
        frame: &Frame,
    ) -> Result<Payload, ChunkError> {
        let read = Read::decode(&frame.body).map_err(|error| {
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed read");
            ChunkError::BadRequest
        })?;
        authorize::read(&principal, &read)?;
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        let required = match frame.header.kind {
            KIND_READ_INDEX => {
                admit_read(&group, &replica, read, None).await?;
                replica.check_moved(read.range.key)?;
                return Ok(group.applied().appended_to(&[]).into());
            }
            KIND_FOLLOWER_READ => {
                Some(Position::required_by(&frame.body).ok_or(ChunkError::BadRequest)?)
            }
            _ => None,
        };
        check_follower(&group, required)?;
        let (volume, len) = (read.range.key.volume, u64::from(read.range.len));
        let mut permit = match required.is_some() || group.is_leader() {
            true => Some(self.fairness.read(volume, len).await),
            false => None,
        };
        // Each iteration repairs at least one block, unless the device corrupts them just as fast.
        for _ in 0..=u64::from(read.range.len).div_ceil(BLOCK_SIZE) + 1 {
            admit_read(&group, &replica, read, required).await?;
            let stored = {
                let _slot = self.reads.acquire().await.expect("never closed");
                read_stored(replica.group.clone(), read.range).await
            };
            // Check after the read: a chunk that was just deleted or moved by a split reads as a hole,
            // also if that arrives in a snapshot. After a fence it may have the next owner's data.
            check_follower(&group, required)?;
            check_session(&replica, read, required)?;
            replica.check_moved(read.range.key)?;
            let error = match stored {
                Ok(bytes) => {
                    if let Some(permit) = &mut permit {
                        permit.complete().await;
                    }
                    return Ok(bytes);
                }
                Err(error) => error,
            };
            let chunk = read.range.key;
            tracing::error!(%copyset, %chunk, error = with_causes(&error), "chunk read failed");
            let Some((key, block)) = error.unreadable_block() else {
                return Err(chunk_error(&error));
            };
            let corrupt = PeerRead { key, block };
            let repair = self.repairer.repair(&group, &replica.group, corrupt, FoundBy::Read);
            // Boxed: repairs are rare, and this future would enlarge that of every request.
            match Box::pin(repair).await {
                Ok(Outcome::Repaired(_) | Outcome::Superseded) => {}
                Ok(Outcome::Lost) => return Err(ChunkError::Damaged),
                Ok(Outcome::Unfinished) => return Err(ChunkError::Unavailable),
                Err(error) => return Err(chunk_error(&error)),
            }
        }
        Err(ChunkError::Unavailable)
    }

    /// Returns the blocks of a chunk, or the chunks of a shard, that differ from the base snapshot.
    async fn changes(
        &self,
        principal: Principal,
        copyset: CopysetId,
        frame: &Frame,
    ) -> Result<Bytes, ChunkError> {
        let decoded = match frame.header.kind {
            KIND_CHANGES => Changes::decode(&frame.body).map(|query| (query, None)),
            _ => ChangedChunks::decode(&frame.body).map(|query| (query.first, Some(query.end))),
        };
        let (query, end) = decoded.map_err(|error| {
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed changes request");
            ChunkError::BadRequest
        })?;
        authorize::changes(&principal, &query)?;
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        leader::barrier(&group).await?;
        let Changes { key, base, session, epoch } = query;
        {
            let state = replica.state.read();
            state.check_read(key.volume, session, epoch)?;
            if base.is_some_and(|base| !state.are_of_one_volume(key.volume, base)) {
                return Err(ChunkError::BadRequest);
            }
        }
        let changes = blocking(&replica.group, move |group| match end {
            None => Ok(Bytes::copy_from_slice(group.changes(key, base)?.as_bytes())),
            Some(end) => Ok(ChangedChunks::encode_reply(&group.changed_chunks(key, end, base)?)),
        });
        let changes = changes.await.map_err(|error| chunk_error(&error))?;
        replica.check_moved(key)?;
        let state = replica.state.read();
        // The chunks of a volume that was deleted meanwhile would seem to be empty.
        state.check_read(key.volume, session, epoch)?;
        if base.is_some_and(|base| !state.are_of_one_volume(key.volume, base)) {
            // A snapshot was deleted meanwhile, so the comparison may have missed its chunks.
            return Err(ChunkError::BadRequest);
        }
        Ok(changes)
    }

    /// Returns the bytes used by each volume in this copyset, or the exclusive ones of those in `body`.
    async fn usage(
        &self,
        principal: Principal,
        copyset: CopysetId,
        body: &[u8],
    ) -> Result<Bytes, ChunkError> {
        authorize::usage(&principal)?;
        let (ids, []) = body.as_chunks() else { return Err(ChunkError::BadRequest) };
        let ids = Vec::from_iter(ids.iter().copied().map(curve_types::VolumeId::from_bytes));
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        leader::barrier(&group).await?;
        let blocks = blocking(&replica.group, move |group| match ids.is_empty() {
            true => group.used_blocks(),
            false => ids.iter().map(|id| Ok((*id, group.exclusive_blocks(*id)?))).collect(),
        })
        .await;
        let blocks = blocks.map_err(|error| chunk_error(&error))?;
        let bytes = blocks.into_iter().map(|(volume, blocks)| (volume, blocks * BLOCK_SIZE));
        Ok(Usage(bytes.collect()).encode())
    }

    /// Serves a block to another member of the copyset. This replica need not be the leader.
    async fn peer_read(
        &self,
        principal: Principal,
        copyset: CopysetId,
        body: &[u8],
    ) -> Result<Bytes, ChunkError> {
        let wanted = PeerRead::decode(body).map_err(|error| {
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed peer read");
            ChunkError::BadRequest
        })?;
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        match principal {
            Principal::Peer { device } if group.members().contains(&device) => {}
            _ => return Err(ChunkError::Forbidden),
        }
        peer_block(&replica.group, wanted).await.map(|block| block.encode()).map_err(|error| {
            tracing::warn!(
                %copyset, chunk = %wanted.key, block = wanted.block, error = with_causes(&error),
                "failed to read a block for a peer"
            );
            chunk_error(&error)
        })
    }
}

/// Proposes a large write in pieces, so that other volumes' writes can interleave. To the replicas,
/// each piece is a retry of the same write that covers part of its range. No piece may be proposed
/// once the client may have retried, because a later write could already have changed the range.
async fn propose_in_pieces(
    group: &GroupHandle,
    (range, writer): (ChunkRange, Writer),
    payload: Payload,
    permit: &mut Permit,
    replier: &Replier,
) -> Result<Bytes, ChunkError> {
    let (began, blocks) = (Instant::now(), payload.len() / BLOCK_SIZE as usize);
    let (mut first, mut answer) = (0, Bytes::new());
    while first < blocks {
        let elapsed = began.elapsed();
        if elapsed > LAST_PIECE_AFTER || !replier.is_connected() {
            return Err(ChunkError::Unavailable);
        }
        let end = if elapsed > PIECES_FOR { blocks } else { blocks.min(first + PIECE_BLOCKS) };
        let piece = payload.blocks(first..end);
        let offset = range.offset + (first as u64 * BLOCK_SIZE) as u32;
        let range = ChunkRange { offset, len: piece.len() as u32, ..range };
        let (header, _) = Command::Write { range, writer, data: Bytes::new() }.encode();
        answer = leader::propose(group, header, piece).await?;
        if !matches!(decode_reply(&answer), Ok(Ok(_))) {
            break;
        }
        permit.complete().await;
        first = end;
    }
    Ok(answer)
}

/// Checks that the session is not fenced. Without `required`, this replica must be the leader.
async fn admit_read(
    group: &GroupHandle,
    replica: &Replica,
    read: Read,
    required: Option<Position>,
) -> Result<(), ChunkError> {
    if required.is_none() {
        leader::barrier(group).await?;
    }
    check_session(replica, read, required)
}

fn check_session(
    replica: &Replica,
    read: Read,
    required: Option<Position>,
) -> Result<(), ChunkError> {
    if required.is_some() && planted::has(Bug::EndlessFollowerReads) {
        return Ok(());
    }
    replica.state.read().check_read(read.range.key.volume, read.session, read.epoch)
}

/// With `required`, checks that this replica is a follower that has applied it.
fn check_follower(group: &GroupHandle, required: Option<Position>) -> Result<(), ChunkError> {
    let is_current =
        required.is_none_or(|it| group.follows_at(it)) || planted::has(Bug::IgnoreReadIndex);
    if is_current { Ok(()) } else { Err(ChunkError::NotLeader { leader: group.leader() }) }
}

async fn read_stored(group: Group, range: ChunkRange) -> Result<Payload, StoreError> {
    let ChunkRange { key, offset, len } = range;
    let (answer, answered) = oneshot::channel();
    let fetched = Box::new(move |fetched| drop(answer.send(fetched)));
    match group.begin_read(key, offset, len, fetched)? {
        BegunRead::Ready(bytes) => return Ok(bytes),
        BegunRead::Pending(reads) => {
            // Let other ready tasks queue their reads, so that one system call submits all.
            if reads.has_multiple_pending() {
                tokio::task::yield_now().await;
            }
            reads.submit();
            if let Some(bytes) = answered.await.map_err(|_| stopping())?.into_payload()? {
                return Ok(bytes);
            }
        }
        BegunRead::Declined => {}
    }
    blocking(&group, move |group| group.read_payload(key, offset, len)).await
}

fn chunk_error(error: &StoreError) -> ChunkError {
    match error {
        error if error.unreadable_block().is_some() => ChunkError::Damaged,
        StoreError::NoGroup(_) => ChunkError::NoSuchCopyset,
        _ => ChunkError::Unavailable,
    }
}

#[cfg(test)]
mod tests;
