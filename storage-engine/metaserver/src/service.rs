//! The data-plane service: authorizes mutations and queries and serves them on the leader. Raft
//! frames are passed to the Raft host.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::time::Instant;

use bytes::Bytes;
use curve_diskserver::{authorize, leader};
use curve_raft::{GroupHandle, RaftHost, in_thread};
use curve_types::{ChunkKey, CopysetId, Ino, SessionId, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, Command, KIND_PROPOSE, Writer, decode_reply, encode_reply};
use curve_wire::file::{BATCH_MUTATIONS_MAX, KIND_QUERY, QueryRequest, now_ns};
use curve_wire::frame::Frame;
use curve_wire::proto::{
    LockFile, Mutation, MutationReply, QueryReply, RecordsFill, mutation::Kind as MutationKind,
    query::Kind,
};
use curve_wire::rpc::{Replier, Request, Service};
use curve_wire::with_causes;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prost::Message;

use crate::admission::{self, ShortCopysets};
use crate::delegation::owner;
use crate::file_locks::is_contended;
use crate::leases::{Delay, Item, ReadTracker};
use crate::machine::Replica;
use crate::query::{Conditions, cached_replies, inodes, is_scan, run_query, subject};
use crate::space::Space;
use crate::table::Table;
use crate::transaction::Abort;
use crate::{Errno, inline};

/// The replicas on this device, for the request handlers.
#[derive(Clone, Default)]
pub struct Replicas(Arc<RwLock<HashMap<CopysetId, Replica>>>);

impl Replicas {
    pub fn insert(&self, id: CopysetId, replica: Replica) {
        self.0.write().insert(id, replica);
    }

    pub fn remove(&self, id: CopysetId) {
        self.0.write().remove(&id);
    }

    pub fn clear(&self) {
        self.0.write().clear();
    }

    pub fn all(&self) -> HashMap<CopysetId, Replica> {
        self.0.read().clone()
    }

    pub fn get(&self, id: CopysetId) -> Option<Replica> {
        self.0.read().get(&id).cloned()
    }
}

/// Serves one device's connections.
#[derive(Clone)]
pub struct FileService {
    pub host: RaftHost,
    pub replicas: Replicas,
    pub space: Arc<Space>,
    pub short: Arc<RwLock<ShortCopysets>>,
    /// The cluster's feature level; 0 until the first heartbeat has been answered.
    pub feature_level: Arc<AtomicU32>,
    /// Counts queries, excluding lease renewals.
    pub queries: Counter,
}

impl Service for FileService {
    fn on_request(&self, request: Request, replier: Replier) {
        if RaftHost::KINDS.contains(&request.frame.header.kind) {
            return self.host.on_request(request, replier);
        }
        let this = self.clone();
        // Bounded by the connection's in-flight limit, which the replier holds a share of.
        tokio::spawn(async move {
            let Request { principal, frame } = request;
            let (head, payload) = match this.handle(&principal, frame).await {
                Ok(reply) => (reply, Bytes::new()),
                Err(error) => encode_reply(&Err(error)),
            };
            replier.reply(head, payload).await;
        });
    }
}

/// Refuses a mutation that not every replica could execute.
fn decode_mutation(data: &Bytes) -> io::Result<Mutation> {
    let mutation = Mutation::decode(data.clone())?;
    let is_too_long = |kind: &MutationKind| matches!(kind, MutationKind::All(all) if all.changes.len() > BATCH_MUTATIONS_MAX);
    if mutation.encoded_len() != data.len() {
        Err(io::Error::other("the mutation is from a newer version"))
    } else if mutation.kind.as_ref().is_some_and(is_too_long) {
        Err(io::Error::other("the batch has too many mutations"))
    } else {
        Ok(mutation)
    }
}

impl FileService {
    /// Handles a request and returns the encoded reply.
    async fn handle(&self, principal: &Principal, frame: Frame) -> Result<Bytes, ChunkError> {
        let copyset = CopysetId(frame.header.group);
        match frame.header.kind {
            KIND_PROPOSE => self.propose(principal, copyset, &frame.body).await,
            KIND_QUERY => {
                let reply = self.query(principal, copyset, &frame.body).await?;
                Ok(encode_ok(&reply))
            }
            kind => {
                tracing::warn!(?principal, %copyset, kind, "rejected a frame of unknown kind");
                Err(ChunkError::BadRequest)
            }
        }
    }

    fn group(&self, copyset: CopysetId) -> Result<(GroupHandle, Replica), ChunkError> {
        let group = self.host.group(copyset).ok_or(ChunkError::NoSuchCopyset)?;
        let replica = self.replicas.get(copyset).ok_or(ChunkError::NoSuchCopyset)?;
        Ok((group, replica))
    }

    /// Refuses what would grow the records, if this or another voter's disk is short of space.
    /// Returns the delegations to recall.
    fn admit(&self, copyset: CopysetId, command: &mut Mutation) -> BTreeSet<Ino> {
        let fill = self.space.fill().max(self.short.read().fill(copyset));
        admission::admit(command, fill)
    }

    async fn propose(
        &self,
        principal: &Principal,
        copyset: CopysetId,
        body: &Bytes,
    ) -> Result<Bytes, ChunkError> {
        let malformed = |error: &(dyn std::error::Error + 'static)| {
            tracing::warn!(?principal, %copyset, error, "rejected a malformed command");
            ChunkError::BadRequest
        };
        let (header, payload) = Command::split(body).map_err(|error| malformed(&error))?;
        let mut command =
            Command::decode_parts(&header, payload).map_err(|error| malformed(&error))?;
        authorize::command(principal, &command)?;
        let (group, replica) = self.group(copyset)?;
        let (mut origin, mut may_be_refused, mut to_recall) = (None, false, BTreeSet::new());
        if let Command::Write { range, writer, data } = &mut command {
            {
                let state = replica.state.read();
                state.check_read(range.key.volume, writer.session, writer.epoch)?;
            }
            // The mutation is re-encoded below with the server's time: mounts' clocks are less
            // reliable.
            let mutation = decode_mutation(data).map_err(|error| malformed(&error))?;
            if let Some(MutationKind::EndSession(_)) = mutation.kind {
                replica.orphan_reports.lock().on_idle(range.key, writer.session);
            }
            origin = Some((range.key.volume, *writer, mutation.lease));
            may_be_refused = !admission::has_invalid_xattr_name(&mutation);
            let mut mutation = Mutation { silent: 0, ..mutation };
            if let Some(MutationKind::Want(directory)) = mutation.kind
                && group.watch().borrow().is_leader
            {
                replica
                    .observe_term(&group, false)
                    .map_err(|error| read_failed(copyset, &error))?;
                let recalled = recall(&replica, range.key, writer.session, Ino(directory)).await;
                match recalled.map_err(|error| read_failed(copyset, &error))? {
                    Recall::NotNeeded => return Ok(recall_reply(0)),
                    Recall::Pending => return Ok(recall_reply(directory)),
                    Recall::Unresponsive(session) => {
                        let kind = Some(MutationKind::GiveBack(directory));
                        mutation = Mutation { silent: session.0, kind, ..mutation };
                    }
                }
            }
            // With an intent, an earlier step has already found that the holder timed out.
            if let Some(MutationKind::Lock(lock)) = mutation.kind
                && !lock.release
                && mutation.intent == 0
                && is_held_in_grace(&group, &replica, range.key, writer.session, &lock).await?
            {
                let (errno, asked) = (Errno::EAGAIN.0 as u32, mutation.asked);
                return Ok(encode_ok(&MutationReply { errno, asked, ..MutationReply::default() }));
            }
            to_recall = self.admit(copyset, &mut mutation);
            let (now_ns, session) = (now_ns(), writer.session.0);
            let mut mutation = Mutation { now_ns, session, lease: 0, ..mutation };
            crate::quota::mark_xattrs(&mut mutation, self.feature_level.load(Ordering::Relaxed));
            *data = mutation.encode_to_vec().into();
            range.len = data.len() as u32;
        }
        let (header, payload) = command.encode();
        replica.observe_term(&group, false).map_err(|error| read_failed(copyset, &error))?;
        let reply = leader::propose(&group, header, payload.into()).await;
        let reply = observe_outcome(&group, &replica, reply)?;
        let Some((volume, writer, lease)) = origin else { return Ok(reply) };
        let delay = delay_for_mutation(&replica, volume, &writer, &to_recall);
        let reply = if may_be_refused { report_refusals(reply) } else { reply };
        let reply = if lease == 0 {
            reply
        } else {
            register_in_lease(&replica, writer.session, lease, reply)
        };
        delay.finish().await;
        Ok(reply)
    }

    /// Handles the queries that report to the leader instead of reading records.
    async fn update_leader_state(
        &self,
        copyset: CopysetId,
        replica: &Replica,
        request: &QueryRequest,
        now: Instant,
    ) -> Option<QueryReply> {
        let QueryRequest { partition, session, .. } = *request;
        let (reports, mut reply) = (&replica.orphan_reports, QueryReply::default());
        match *request.query.kind.as_ref()? {
            Kind::Renew(renew) => {
                if !renew.is_last {
                    reports.lock().on_use(now, partition, session);
                }
                let dropped = replica.leases.renew(partition.volume, session, renew, now).await;
                (reply.is_leased, reply.dropped) = (dropped.is_some(), dropped.unwrap_or_default());
                let records = replica.table().partition(partition.volume, partition.index.0 as u16);
                reply.accepts_inline = !self.space.is_short()
                    && self.short.read().fill(copyset) == RecordsFill::Ample
                    && inline::has_room(&records).unwrap_or(false);
            }
            Kind::ReportedOrphans(0) => reports.lock().on_idle(partition, session),
            Kind::ReportedOrphans(number) => {
                reports.lock().on_report(now, partition, session, number)
            }
            Kind::LockWait(wait) => {
                if replica.lock_waits.lock().on_wait(now, session.0, wait) {
                    reply.errno = Errno::EDEADLK.0 as u32;
                }
            }
            Kind::ClaimFetch(claim) => {
                let claimed =
                    replica.fetch_claims.lock().on_claim(now, partition.volume, session, claim);
                reply.errno = claimed.err().map_or(0, |errno| errno.0 as u32);
            }
            _ => return None,
        }
        Some(reply)
    }

    fn conditions(&self, replica: &Replica, request: &QueryRequest) -> Conditions {
        let mut conditions = Conditions::default();
        match request.query.kind {
            Some(Kind::Lock(_)) => conditions.is_in_lock_grace = replica.leases.is_in_lock_grace(),
            Some(Kind::Packable(_)) => conditions.inline_bytes_max = self.space.inline_bytes_max(),
            Some(Kind::Unnamed(_)) if replica.leases.knows_all_mounts() => {
                let age = replica.orphan_reports.lock().age(Instant::now(), request.partition);
                conditions.reported_ago_ms = Some(age.as_millis() as u64);
            }
            _ => {}
        }
        conditions
    }

    async fn query(
        &self,
        principal: &Principal,
        copyset: CopysetId,
        body: &Bytes,
    ) -> Result<QueryReply, ChunkError> {
        let request = QueryRequest::decode(body).map_err(|error| {
            let error = with_causes(&error);
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed query");
            ChunkError::BadRequest
        })?;
        authorize::read(principal, &request.read())?;
        let (group, replica) = self.group(copyset)?;
        let received_at = Instant::now();
        observe_outcome(&group, &replica, leader::barrier(&group).await)?;
        let volume = request.partition.volume;
        {
            let state = replica.state.read();
            state.check_read(volume, request.session, request.epoch)?;
        }
        let number =
            u16::try_from(request.partition.index.0).map_err(|_| ChunkError::BadRequest)?;
        let (table, session, lease) = (replica.table(), request.session, request.query.lease);
        if let Some(reply) =
            self.update_leader_state(copyset, &replica, &request, received_at).await
        {
            return Ok(reply);
        }
        self.queries.inc();
        let (subject, is_scan) = (subject(&request.query), is_scan(&request.query));
        let is_point_read =
            matches!(request.query.kind, Some(Kind::LookUp(_) | Kind::Attributes(_)));
        let conditions = self.conditions(&replica, &request);
        let find = move || read_records(&table, number, request, conditions);
        // Point reads run inline, as they do for mutations: a thread handoff would cost more.
        match if is_point_read { find() } else { in_thread(find).await } {
            Ok((mut reply, read)) => {
                if lease != 0 {
                    let listed = reply.entries.iter().filter_map(|entry| entry.attributes.as_ref());
                    let shown = reply.attributes.iter().chain(listed).map(|shown| Ino(shown.ino));
                    let inos = shown.chain(subject).collect();
                    reply.is_leased = replica.leases.register(session, lease, reply.index, &inos);
                }
                let delay = match is_scan {
                    true => replica.leases.delay_for_all(volume),
                    false => replica.leases.delay_for(volume, &read),
                };
                delay.finish().await;
                Ok(reply)
            }
            // `read_records` has turned these into replies.
            Err(Abort::Refused(_) | Abort::Delegated(_) | Abort::Locked(_) | Abort::Reserved) => {
                Err(ChunkError::BadRequest)
            }
            // Mounts must send a query to the inode's own partition.
            Err(Abort::Remote(_)) => Err(ChunkError::BadRequest),
            Err(Abort::Read(error)) => Err(read_failed(copyset, &error)),
        }
    }
}

/// Runs a query on a snapshot of a partition. Also returns what it has read.
fn read_records(
    table: &Table,
    number: u16,
    request: QueryRequest,
    conditions: Conditions,
) -> Result<(QueryReply, Vec<Item>), Abort> {
    let volume = request.partition.volume;
    let partition = table.partition(volume, number).for_session(request.session);
    let index = partition.applied().map_err(Abort::Read)?;
    let tracker = ReadTracker::new(&partition);
    let found = match request.query.kind {
        Some(Kind::Answered(_)) => cached_replies(table, volume, request.session),
        Some(Kind::Inodes(from)) => inodes(&partition, from),
        _ => run_query(&tracker, request.query, conditions),
    };
    let refused = |errno: Errno| QueryReply { errno: errno.0 as u32, ..QueryReply::default() };
    let reply = match found {
        Err(Abort::Refused(errno)) => refused(errno),
        Err(Abort::Delegated(ino)) => QueryReply { delegated: ino.0, ..refused(Errno::EBUSY) },
        Err(Abort::Locked(held_by)) => QueryReply { held_by, ..refused(Errno::EBUSY) },
        found => found?,
    };
    Ok((QueryReply { index, ..reply }, tracker.into_items()))
}

/// Recalls the writer's own delegations in `to_recall`, and returns the delay of its reply.
fn delay_for_mutation(
    replica: &Replica,
    volume: VolumeId,
    writer: &Writer,
    to_recall: &BTreeSet<Ino>,
) -> Delay {
    if to_recall.is_empty() {
        return replica.leases.delay_for(volume, &[Item::reply_to(writer)]);
    }
    for delegated in to_recall {
        replica.leases.recall(writer.session, *delegated);
    }
    // The mount must receive the recalls before the reply.
    replica.leases.delay_for_all(volume)
}

/// Updates the leader's state with the outcome of a proposal or a barrier, and passes it on.
fn observe_outcome<T>(
    group: &GroupHandle,
    replica: &Replica,
    outcome: Result<T, ChunkError>,
) -> Result<T, ChunkError> {
    if matches!(outcome, Err(ChunkError::Unavailable)) {
        replica.leases.note_outage();
    }
    let served = outcome?;
    // This replica may have become leader in the meantime.
    replica.observe_term(group, true).map_err(|error| read_failed(group.id(), &error))?;
    replica.leases.note_served();
    Ok(served)
}

/// Whether the request conflicts with a lock that must not time out yet; see `file_locks`.
async fn is_held_in_grace(
    group: &GroupHandle,
    replica: &Replica,
    key: ChunkKey,
    requester: SessionId,
    request: &LockFile,
) -> Result<bool, ChunkError> {
    // Also keeps the request out of the log during an outage, where it would precede keep-alives.
    observe_outcome(group, replica, leader::barrier(group).await)?;
    if !replica.leases.is_in_lock_grace() {
        return Ok(false);
    }
    let number = u16::try_from(key.index.0).map_err(|_| ChunkError::BadRequest)?;
    let partition = replica.table().partition(key.volume, number).for_session(requester);
    match is_contended(&partition, request) {
        Err(Abort::Read(error)) => Err(read_failed(group.id(), &error)),
        // The state machine reports any other refusal.
        found => Ok(found.unwrap_or(false)),
    }
}

/// The result of recalling a directory's delegation.
enum Recall {
    /// The directory is not delegated, or is delegated to the requester.
    NotNeeded,
    /// The owner has been asked to return it.
    Pending,
    /// The delegation can be revoked from this session.
    Unresponsive(SessionId),
}

async fn recall(
    replica: &Replica,
    key: ChunkKey,
    requester: SessionId,
    directory: Ino,
) -> io::Result<Recall> {
    let Ok(number) = u16::try_from(key.index.0) else { return Ok(Recall::NotNeeded) };
    let table = replica.table();
    let found = in_thread(move || {
        let owner = owner(&table.partition(key.volume, number), directory)?;
        Ok(owner.map(|owner| (owner, table.has_session(key.volume, owner))))
    });
    match found.await {
        Err(Abort::Read(error)) => Err(error),
        Ok(Some((owner, is_known))) if owner != requester => {
            let is_unresponsive = !is_known || !replica.leases.recall(owner, directory);
            Ok(if is_unresponsive { Recall::Unresponsive(owner) } else { Recall::Pending })
        }
        _ => Ok(Recall::NotNeeded),
    }
}

/// Encodes a successful reply.
fn encode_ok(message: &impl Message) -> Bytes {
    let (head, data) = encode_reply(&Ok(message.encode_to_vec().into()));
    [head, data].concat().into()
}

/// The reply to a recall. `delegated` is the directory if the requester must retry, else 0.
fn recall_reply(delegated: u64) -> Bytes {
    let errno = if delegated == 0 { 0 } else { Errno::EBUSY.0 as u32 };
    let reply = MutationReply { errno, delegated, ..MutationReply::default() };
    encode_ok(&reply)
}

/// Also needed on a disk with room: the reply may be the cached one of an earlier attempt.
fn report_refusals(raw: Bytes) -> Bytes {
    let Ok(Ok(data)) = decode_reply(&raw) else { return raw };
    let Ok(mut reply) = MutationReply::decode(data) else { return raw };
    if admission::report_refusals(&mut reply) { encode_ok(&reply) } else { raw }
}

/// Registers a mutation's changed inodes under the lease, and sets `is_leased` in the reply.
fn register_in_lease(replica: &Replica, session: SessionId, lease: u64, raw: Bytes) -> Bytes {
    let Ok(Ok(data)) = decode_reply(&raw) else { return raw };
    let Ok(reply) = MutationReply::decode(data) else { return raw };
    let index = reply.index;
    let register = |reply: MutationReply| {
        let inos = reply.changed.iter().map(|changed| Ino(changed.ino)).collect();
        let is_leased = replica.leases.register(session, lease, index, &inos);
        MutationReply { is_leased, ..reply }
    };
    let MutationReply { answers, .. } = reply;
    let answers = answers.into_iter().map(register).collect();
    let reply = register(MutationReply { answers, ..reply });
    encode_ok(&reply)
}

fn read_failed(copyset: CopysetId, error: &io::Error) -> ChunkError {
    tracing::error!(%copyset, %error, "failed to read metadata records");
    ChunkError::Damaged
}
