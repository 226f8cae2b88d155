//! The data-plane service: authorizes mutations and queries and serves them on the leader. Raft
//! frames are passed to the Raft host.
//!
//! A mutation passes through `preflight` and `admission` before it is logged. `queries` serves reads.

pub mod admission;
mod preflight;
pub mod queries;

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use curve_api::file::mutation::{self, Kind, Mutation};
use curve_api::file::query::{self, LeaderUpdate, ReadOnly, Renewal, Reply};
use curve_api::file::{
    BATCH_MUTATIONS_MAX, Conflict, IntentId, KIND_PEER_RECORDS, KIND_QUERY, QueryRequest,
};
use curve_api::proto::RecordsFill;
use curve_diskserver::{authorize, leader};
use curve_raft::{GroupHandle, RaftHost, in_thread};
use curve_types::{ChunkKey, CopysetId, Ino, SessionId, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{
    ChunkError, ChunkRange, Command, KIND_PROPOSE, Writer, decode_reply, encode_reply,
};
use curve_wire::frame::Frame;
use curve_wire::rpc::{Replier, Request, Service};
use curve_wire::with_causes;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tokio::time::Instant;

use self::admission::ShortCopysets;
use self::preflight::{Preflight, wait_for_closing_locks};
use self::queries::{Conditions, Source, is_scan, reads_tree, run_query, subject};
use crate::Errno;
use crate::leader::leases::{Delay, Item, ReadTracker};
use crate::ops::data::inline;
use crate::ops::quota;
use crate::record::access::{Abort, Records};
use crate::replica::repair::Fetch;
use crate::replica::{Replica, Replicas};
use crate::snapshots::view::SnapshotView;
use crate::space::Space;

/// Serves one device's connections.
#[derive(Clone)]
pub struct FileService {
    pub host: RaftHost,
    pub replicas: Replicas,
    pub space: Arc<Space>,
    pub short: Arc<RwLock<ShortCopysets>>,
    /// The cluster's feature level, as of the registration or the last heartbeat.
    pub feature_level: Arc<AtomicU32>,
    /// Counts queries, excluding lease renewals.
    pub queries: Counter,
}

impl Service for FileService {
    fn on_connection(&self) {
        self.host.on_connection();
    }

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
            replier.reply(head, payload);
        });
    }
}

/// Refuses a mutation that not every replica could execute.
fn decode_mutation(data: &Bytes) -> io::Result<Mutation> {
    let mutation = Mutation::decode_exact(data.clone()).map_err(io::Error::other)?;
    match &mutation.kind {
        Kind::Batch(members) if members.len() > BATCH_MUTATIONS_MAX => {
            Err(io::Error::other("the batch has too many mutations"))
        }
        _ => Ok(mutation),
    }
}

impl FileService {
    /// Handles a request and returns the encoded reply.
    async fn handle(&self, principal: &Principal, frame: Frame) -> Result<Bytes, ChunkError> {
        let copyset = CopysetId(frame.header.group);
        let table = self.replicas.get(copyset).map(|replica| (replica.table(), replica.repair));
        // The client then tries the other replicas, and this one again after its repair.
        let or_retry = |error: ChunkError| match &table {
            Some((table, repair))
                if error == ChunkError::Damaged
                    && (table.is_damaged() || table.is_deleted())
                    && !repair.is_hopeless.load(Ordering::Relaxed) =>
            {
                ChunkError::Unavailable
            }
            _ => error,
        };
        match frame.header.kind {
            KIND_PROPOSE => self.propose(principal, copyset, &frame.body).await.map_err(or_retry),
            KIND_QUERY => {
                let response =
                    self.query(principal, copyset, &frame.body).await.map_err(or_retry)?;
                Ok(encode_ok(response.encode()))
            }
            KIND_PEER_RECORDS => self.serve_records(principal, copyset, frame.body).await,
            kind => {
                tracing::warn!(?principal, %copyset, kind, "rejected a frame of unknown kind");
                Err(ChunkError::BadRequest)
            }
        }
    }

    /// The replica that a client's request names, unless it lacks records.
    fn lookup(&self, copyset: CopysetId) -> Result<(GroupHandle, Replica), ChunkError> {
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        if replica.table().is_usable() {
            Ok((group, replica))
        } else {
            Err(ChunkError::Unavailable)
        }
    }

    /// Serves another member of the copyset, which is rebuilding its table.
    async fn serve_records(
        &self,
        principal: &Principal,
        copyset: CopysetId,
        body: Bytes,
    ) -> Result<Bytes, ChunkError> {
        let Principal::Peer { device } = *principal else { return Err(ChunkError::Forbidden) };
        let (group, replica) = self.replicas.lookup(&self.host, copyset)?;
        if !group.members().contains(&device) {
            return Err(ChunkError::Forbidden);
        }
        let fetch = Fetch::decode(body).map_err(|_| ChunkError::BadRequest)?;
        in_thread(move || replica.serve_records(device, fetch)).await.map(encode_ok)
    }

    /// Refuses what would grow the records, if this or another voter's disk is short of space.
    /// Returns the delegations to recall.
    fn admit(
        &self,
        (copyset, replica): (CopysetId, &Replica),
        partition: ChunkKey,
        command: &mut Mutation,
    ) -> BTreeSet<Ino> {
        let fill = self.space.fill().max(self.short.read().fill(copyset));
        let others = self.short.read().headroom.get(&copyset).copied();
        let mut growth = replica.growth.lock();
        let Some(headroom) = self.space.scarce_headroom().into_iter().chain(others).min() else {
            growth.clear();
            return admission::admit(command, fill, |_| true);
        };
        let records = replica.table().partition(partition.volume, partition.index.0 as u16);
        let may_grow = |kind: &Kind| growth.admit(partition.volume, &records, kind, headroom);
        admission::admit(command, fill, may_grow)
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
        let command = Command::decode_parts(&header, payload).map_err(|error| malformed(&error))?;
        authorize::command(principal, &command)?;
        let (group, replica) = self.lookup(copyset)?;
        let Command::Write { range, writer, data } = command else {
            return replicate(&group, &replica, command).await;
        };
        replica.state.read().check_read(range.key.volume, writer.session, writer.epoch)?;
        let mutation = decode_mutation(&data).map_err(|error| malformed(&error))?;
        let preflight = Preflight {
            group: &group,
            replica: &replica,
            partition: range.key,
            session: writer.session,
            feature_level: self.feature_level.load(Ordering::Relaxed),
        };
        match preflight.run(mutation).await? {
            ControlFlow::Break(response) => Ok(encode_ok(response.encode())),
            ControlFlow::Continue(mutation) => {
                self.mutate(&group, &replica, range, writer, mutation).await
            }
        }
    }

    /// Logs a mutation, and returns its encoded reply once no mount can cache what it has changed.
    async fn mutate(
        &self,
        group: &GroupHandle,
        replica: &Replica,
        range: ChunkRange,
        writer: Writer,
        mut mutation: Mutation,
    ) -> Result<Bytes, ChunkError> {
        let lease = mutation.lease.take();
        let may_be_refused = !admission::has_invalid_xattr_name(&mutation);
        let to_recall = self.admit((group.id(), replica), range.key, &mut mutation);
        mutation.session = writer.session.0;
        quota::mark_for_level(&mut mutation, self.feature_level.load(Ordering::Relaxed));
        let data = Bytes::from(mutation.encode());
        let range = ChunkRange { len: data.len() as u32, ..range };
        let mut reply = replicate(group, replica, Command::Write { range, writer, data }).await?;
        let delay = delay_for_mutation(replica, range.key.volume, &writer, &to_recall);
        if let Ok(Ok(data)) = decode_reply(&reply)
            && let Ok(mut response) = mutation::Response::decode(data)
        {
            // Also needed on a disk with room: this may be the response to an earlier attempt.
            if may_be_refused {
                admission::report_refusals(&mut response);
            }
            if let Some(lease) = lease {
                register_in_lease(replica, writer.session, lease, &mut response);
            }
            reply = encode_ok(response.encode());
        }
        delay.finish().await;
        Ok(reply)
    }

    async fn query(
        &self,
        principal: &Principal,
        copyset: CopysetId,
        body: &Bytes,
    ) -> Result<query::Response, ChunkError> {
        let mut request = QueryRequest::decode(body).map_err(|error| {
            let error = with_causes(&error);
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed query");
            ChunkError::BadRequest
        })?;
        authorize::read(principal, &request.read())?;
        let (group, replica) = self.lookup(copyset)?;
        let received_at = Instant::now();
        observe_outcome(&group, &replica, leader::barrier(&group).await)?;
        replica.state.read().check_read(
            request.partition.volume,
            request.session,
            request.epoch,
        )?;
        let number =
            u16::try_from(request.partition.index.0).map_err(|_| ChunkError::BadRequest)?;
        let result = match request.query.take() {
            Some(query::Kind::ReadOnly(query)) => {
                if let ReadOnly::Lock(lock) = &query {
                    wait_for_closing_locks(&replica, request.partition, request.session, lock)
                        .await;
                }
                return self.read(copyset, &replica, request, number, query).await;
            }
            Some(query::Kind::LeaderUpdate(update)) => {
                self.update_leader(copyset, &replica, &request, update, received_at).await
            }
            None => Err(Errno::EINVAL),
        };
        if matches!(result, Err(Errno(libc::EIO))) {
            return Err(ChunkError::Damaged);
        }
        Ok(query::Response::of(result.map_err(|errno| query::Failure::Refused(errno.0))))
    }

    async fn update_leader(
        &self,
        copyset: CopysetId,
        replica: &Replica,
        request: &QueryRequest,
        update: LeaderUpdate,
        now: Instant,
    ) -> Result<Reply, Errno> {
        let QueryRequest { partition, session, .. } = *request;
        let reports = &replica.orphan_reports;
        let place = (partition.volume, partition.index.0 as u16);
        match update {
            LeaderUpdate::Renew(renew) => {
                // The mount's cache of a dropped snapshot must expire before its blocks are deleted.
                if let Some(id) = request.snapshot {
                    let records = replica.table().partition(place.0, place.1);
                    SnapshotView::open(&records, id).map_err(|abort| refusal(copyset, abort))?;
                }
                if !renew.is_last {
                    reports.lock().on_use(now, partition, session);
                }
                let invalidations =
                    replica.leases.renew(partition.volume, session, renew, now).await;
                let records = replica.table().partition(place.0, place.1);
                let accepts_inline = !self.space.is_short()
                    && self.short.read().fill(copyset) == RecordsFill::Ample
                    && inline::has_room(&records).unwrap_or(false);
                Ok(Reply::Renew(Renewal { invalidations, accepts_inline }))
            }
            LeaderUpdate::ReportOrphans(number) => {
                reports.lock().on_report(now, partition, session, number.get());
                Ok(Reply::ReportOrphans(()))
            }
            LeaderUpdate::ReportIdle => {
                reports.lock().on_idle(partition, session);
                Ok(Reply::ReportIdle(()))
            }
            LeaderUpdate::LockWait(wait) => {
                let closes_cycle = replica.lock_waits.lock().on_wait(now, session.0, wait);
                if closes_cycle { Err(Errno::EDEADLK) } else { Ok(Reply::LockWait(())) }
            }
            LeaderUpdate::LockClosing(lock) => {
                replica.closing_locks.lock().on_close(now, session, &lock);
                Ok(Reply::LockClosing(()))
            }
            LeaderUpdate::ClaimFetch(claim) => {
                let mut claims = replica.fetch_claims.lock();
                claims.on_claim(now, partition.volume, session, claim).map(Reply::ClaimFetch)
            }
            LeaderUpdate::Delegations(directory) => {
                let (delegations, table) = (replica.delegations.clone(), replica.table());
                if !delegations.is_complete() && !replica.leases.has_outlasted_delegations() {
                    return Err(Errno::EAGAIN);
                }
                let found = in_thread(move || delegations.within(&table, place, directory)).await;
                found.map(Reply::Delegations).map_err(|abort| refusal(copyset, abort))
            }
        }
    }

    fn conditions(&self, replica: &Replica, partition: ChunkKey, query: &ReadOnly) -> Conditions {
        let mut conditions = Conditions::default();
        match query {
            ReadOnly::Packable => conditions.inline_bytes_max = self.space.inline_bytes_max(),
            ReadOnly::Orphans(_) | ReadOnly::OrphanReportAge
                if replica.leases.knows_all_mounts() =>
            {
                let age = replica.orphan_reports.lock().age(Instant::now(), partition);
                conditions.orphan_report_age = Some(age);
            }
            _ => {}
        }
        conditions
    }

    /// Serves a read-only query to partition `number`, once no mount can cache an older state.
    async fn read(
        &self,
        copyset: CopysetId,
        replica: &Replica,
        mut request: QueryRequest,
        number: u16,
        query: ReadOnly,
    ) -> Result<query::Response, ChunkError> {
        self.queries.inc();
        let is_for_snapshot = request.snapshot.take_if(|_| !reads_tree(&query)).is_some();
        let QueryRequest { partition, session, lease, snapshot, .. } = request;
        let subject = subject(&query);
        let is_scan = is_scan(&query);
        let is_point_read = matches!(query, ReadOnly::LookUp(..) | ReadOnly::Attributes(_));
        let conditions =
            Conditions { is_for_snapshot, ..self.conditions(replica, partition, &query) };
        let own = replica.clone();
        let find = move || read_records(copyset, &own, &request, number, query, conditions);
        // Point reads run inline, as they do for mutations: a thread handoff would cost more.
        let (mut response, read) = if is_point_read { find() } else { in_thread(find).await }?;
        if snapshot.is_some() {
            // A snapshot never changes, so no writer has to wait for its readers.
            return Ok(query::Response { is_leased: lease.is_some(), ..response });
        }
        if let Some(lease) = lease {
            let shown = response.result.iter().flat_map(Reply::cacheable);
            let inos = shown.map(|shown| Ino(shown.ino)).chain(subject).collect();
            response.is_leased = replica.leases.register(session, lease, response.index, &inos);
        }
        let delay = if is_scan {
            replica.leases.delay_for_all(partition.volume)
        } else {
            replica.leases.delay_for(partition.volume, &read)
        };
        delay.finish().await;
        Ok(response)
    }
}

/// Runs a query on a snapshot of a partition. Also returns what it has read.
fn read_records(
    copyset: CopysetId,
    replica: &Replica,
    request: &QueryRequest,
    number: u16,
    query: ReadOnly,
    conditions: Conditions,
) -> Result<(query::Response, Vec<Item>), ChunkError> {
    use query::Failure::{Conflict as Blocked, Refused};
    let volume = request.partition.volume;
    let table = &replica.table();
    let snapshot = &table.partition(volume, number).for_session(request.session);
    let index = snapshot.applied().map_err(|error| read_failed(copyset, &error))?;
    let tracker = ReadTracker::new(snapshot);
    let lock_silence = &|session| replica.lock_silence(SessionId(session));
    let run = |records: &dyn Records| {
        run_query(&Source { table, volume, snapshot, records, conditions, lock_silence }, query)
    };
    let found = match request.snapshot {
        Some(id) => SnapshotView::open(snapshot, id).and_then(|view| run(&view)),
        None => run(&tracker),
    };
    let result = match found {
        Ok(reply) => Ok(reply),
        Err(Abort::Refused(errno)) => Err(Refused(errno.0)),
        Err(Abort::Delegated(ino)) => Err(Blocked(Conflict::Delegated(ino))),
        Err(Abort::Locked(intent)) => Err(Blocked(Conflict::Locked(IntentId(intent)))),
        // Mounts must send a query to the inode's own partition, and no query charges a quota.
        Err(Abort::Remote(_) | Abort::Reserved) => return Err(ChunkError::BadRequest),
        Err(Abort::Read(error)) => return Err(read_failed(copyset, &error)),
    };
    Ok((query::Response { index, is_leased: false, result }, tracker.into_items()))
}

/// Proposes a command, and returns its encoded reply once it is applied.
async fn replicate(
    group: &GroupHandle,
    replica: &Replica,
    command: Command,
) -> Result<Bytes, ChunkError> {
    let (header, payload) = command.encode();
    replica.observe_term(group, false).map_err(|error| read_failed(group.id(), &error))?;
    let reply = leader::propose(group, header, payload.into()).await;
    observe_outcome(group, replica, reply)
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
pub fn observe_outcome<T>(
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

/// Encodes a successful reply.
fn encode_ok(message: Bytes) -> Bytes {
    let (head, data) = encode_reply(&Ok(message));
    [head, data].concat().into()
}

/// Registers a mutation's changed inodes under the lease, and sets `is_leased` in the response.
fn register_in_lease(
    replica: &Replica,
    session: SessionId,
    lease: u64,
    response: &mut mutation::Response,
) {
    let index = response.index;
    response.for_each_mut(&mut |response| {
        let inos = response.changed.iter().map(|changed| Ino(changed.ino)).collect();
        response.is_leased = replica.leases.register(session, lease, index, &inos);
    });
}

pub fn read_failed(copyset: CopysetId, error: &io::Error) -> ChunkError {
    tracing::error!(%copyset, %error, "failed to read metadata records");
    ChunkError::Damaged
}

/// The error of a query that reads only unlocked, local records.
fn refusal(copyset: CopysetId, abort: Abort) -> Errno {
    if let Abort::Refused(errno) = abort {
        return errno;
    }
    tracing::error!(%copyset, error = with_causes(&abort), "failed to read metadata records");
    Errno(libc::EIO)
}
