//! The data-plane service: authorizes mutations and queries and serves them on the leader. Raft
//! frames are passed to the Raft host.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use tokio::time::Instant;

use bytes::Bytes;
use curve_diskserver::{authorize, leader};
use curve_raft::{GroupHandle, RaftHost, in_thread};
use curve_types::{ChunkKey, CopysetId, Ino, SessionId, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, Command, KIND_PROPOSE, decode_reply, encode_reply};
use curve_wire::file::{Ask, ENTRIES_MAX, KIND_ASK, TOGETHER_MAX, now_ns};
use curve_wire::frame::Frame;
use curve_wire::proto::{
    FileName, ListDirectory, Mutation, MutationReply, Query, QueryReply, ReadFile,
    mutation::Kind as Change, query::Kind,
};
use curve_wire::rpc::{Replier, Request, Service};
use curve_wire::with_causes;
use prometheus_client::metrics::counter::Counter;
use prost::Message;

use crate::delegation::holder;
use crate::machine::Replica;
use crate::table::{Partition, Table};
use crate::transaction::{Records, Stop};
use crate::{
    Errno, Usable, attributes, blocker, borrowed, fragmented, garbage, list, look_up, parent,
    quota_of, quota_share, reserved, shared, slices, stored_attributes, target, unfinished,
    unnamed, unnamed_of, xattr, xattr_names,
};

/// Slices per reply. A part is never split across replies.
const SLICES_MAX: usize = 4096;
const BLOCKS_MAX: usize = 4096;
const FILES_MAX: usize = 256;
/// Delay before an unreferenced block is deleted. Longer than the timeout of a bucket read.
pub const GRACE_S: u32 = 300;

pub fn seconds_ago(seconds: u32) -> i64 {
    now_ns() - i64::from(seconds) * 1_000_000_000
}

/// The replicas on this device, for the request handlers.
#[derive(Clone, Default)]
pub struct Replicas(Arc<RwLock<HashMap<CopysetId, Replica>>>);

impl Replicas {
    pub fn insert(&self, id: CopysetId, replica: Replica) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(id, replica);
    }

    pub fn remove(&self, id: CopysetId) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    pub fn clear(&self) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    pub fn all(&self) -> HashMap<CopysetId, Replica> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn get(&self, id: CopysetId) -> Option<Replica> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }
}

/// Serves one device's connections.
#[derive(Clone)]
pub struct FileService {
    pub host: RaftHost,
    pub replicas: Replicas,
    /// Counts queries, excluding lease renewals.
    pub questions: Counter,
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
            let (head, payload) = match this.answer(&principal, frame).await {
                Ok(answer) => (answer, Bytes::new()),
                Err(error) => encode_reply(&Err(error)),
            };
            replier.reply(head, payload).await;
        });
    }
}

impl FileService {
    /// Handles a request and returns the encoded reply.
    async fn answer(&self, principal: &Principal, frame: Frame) -> Result<Bytes, ChunkError> {
        let copyset = CopysetId(frame.header.group);
        match frame.header.kind {
            KIND_PROPOSE => self.propose(principal, copyset, &frame.body).await,
            KIND_ASK => {
                let facts = self.ask(principal, copyset, &frame.body).await?;
                Ok(reply(&facts))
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
        let mut asked = None;
        if let Command::Write { range, writer, data } = &mut command {
            {
                let state = replica.state.read().unwrap_or_else(PoisonError::into_inner);
                state.check_read(range.key.volume, writer.session, writer.epoch)?;
            }
            // The mutation is re-encoded below with the server's time: mounts' clocks are less
            // reliable.
            let change = Mutation::decode(data.clone()).map_err(|error| malformed(&error))?;
            if change.encoded_len() != data.len() {
                tracing::warn!(?principal, %copyset, "rejected a mutation from a newer version");
                return Err(ChunkError::BadRequest);
            }
            if matches!(&change.kind, Some(Change::All(all)) if all.changes.len() > TOGETHER_MAX) {
                return Err(ChunkError::BadRequest);
            }
            asked = Some((range.key.volume, writer.session, change.lease));
            let mut change = Mutation { silent: 0, ..change };
            if let Some(Change::Want(directory)) = change.kind
                && group.watch().borrow().is_leader
            {
                replica.lead(&group, false).map_err(|error| damaged(copyset, &error))?;
                let holder = holder_of(&replica, range.key, writer.session, Ino(directory)).await;
                match holder.map_err(|error| damaged(copyset, &error))? {
                    Holder::Nobody => return Ok(wish(0)),
                    Holder::Asked => return Ok(wish(directory)),
                    Holder::Silent(session) => {
                        let kind = Some(Change::GiveBack(directory));
                        change = Mutation { silent: session.0, kind, ..change };
                    }
                }
            }
            let (now_ns, session) = (now_ns(), writer.session.0);
            let change = Mutation { now_ns, session, lease: 0, ..change };
            *data = change.encode_to_vec().into();
            range.len = data.len() as u32;
        }
        let (header, payload) = command.encode();
        replica.lead(&group, false).map_err(|error| damaged(copyset, &error))?;
        let answer = leader::propose(&group, header, payload.into()).await?;
        // Check again: this replica may have become leader in the meantime.
        replica.lead(&group, true).map_err(|error| damaged(copyset, &error))?;
        let Some((volume, session, lease)) = asked else { return Ok(answer) };
        let answer = if lease == 0 { answer } else { leased(&replica, session, lease, answer) };
        replica.leases.settled(volume).await;
        Ok(answer)
    }

    async fn ask(
        &self,
        principal: &Principal,
        copyset: CopysetId,
        body: &Bytes,
    ) -> Result<QueryReply, ChunkError> {
        let asked = Ask::decode(body).map_err(|error| {
            let error = with_causes(&error);
            tracing::warn!(?principal, %copyset, %error, "rejected a malformed query");
            ChunkError::BadRequest
        })?;
        authorize::read(principal, &asked.read())?;
        let (group, replica) = self.group(copyset)?;
        let asked_at = Instant::now();
        leader::barrier(&group).await?;
        replica.lead(&group, true).map_err(|error| damaged(copyset, &error))?;
        let volume = asked.partition.volume;
        {
            let state = replica.state.read().unwrap_or_else(PoisonError::into_inner);
            state.check_read(volume, asked.session, asked.epoch)?;
        }
        let number = u16::try_from(asked.partition.index.0).map_err(|_| ChunkError::BadRequest)?;
        let (table, lease) = (replica.table(), asked.question.lease);
        if let Some(Kind::Renew(renew)) = asked.question.kind {
            let dropped = replica.leases.renew(volume, asked.session, renew, asked_at).await;
            let (is_leased, dropped) = (dropped.is_some(), dropped.unwrap_or_default());
            return Ok(QueryReply { is_leased, dropped, ..QueryReply::default() });
        }
        self.questions.inc();
        let about = about(&asked.question);
        let is_short = matches!(asked.question.kind, Some(Kind::LookUp(_) | Kind::Attributes(_)));
        let find = move || {
            let partition = table.partition(volume, number).asked_by(asked.session);
            let index = partition.applied().map_err(Stop::Read)?;
            let found = match asked.question.kind {
                Some(Kind::Answered(_)) => answered(&table, volume, asked.session),
                _ => facts(&partition, asked.question),
            };
            let refused =
                |errno: Errno| QueryReply { errno: errno.0 as u32, index, ..QueryReply::default() };
            match found {
                Err(Stop::Refused(errno)) => Ok(refused(errno)),
                Err(Stop::Delegated(ino)) => {
                    Ok(QueryReply { delegated: ino.0, ..refused(Errno::EBUSY) })
                }
                Err(Stop::Held(held_by)) => Ok(QueryReply { held_by, ..refused(Errno::EBUSY) }),
                found => found.map(|facts| QueryReply { index, ..facts }),
            }
        };
        // Point reads run inline, as they do for mutations: a thread handoff would cost more.
        match if is_short { find() } else { in_thread(find).await } {
            Ok(mut facts) => {
                if lease != 0 {
                    let listed = facts.entries.iter().filter_map(|entry| entry.attributes.as_ref());
                    let shown = facts.attributes.iter().chain(listed).map(|shown| Ino(shown.ino));
                    let inos = shown.chain(about).collect();
                    let leases = &replica.leases;
                    facts.is_leased = leases.remember(asked.session, lease, facts.index, &inos);
                }
                replica.leases.settled(volume).await;
                Ok(facts)
            }
            // `find` has turned these into replies.
            Err(Stop::Refused(_) | Stop::Delegated(_) | Stop::Held(_)) => {
                Err(ChunkError::BadRequest)
            }
            // Mounts must send a query to the inode's own partition.
            Err(Stop::Elsewhere(_)) => Err(ChunkError::BadRequest),
            Err(Stop::Read(error)) => Err(damaged(copyset, &error)),
        }
    }
}

/// The result of recalling a directory's delegation.
enum Holder {
    /// The directory is not delegated, or is delegated to the requester.
    Nobody,
    /// The owner has been asked to return it.
    Asked,
    /// The delegation can be revoked from this session.
    Silent(SessionId),
}

async fn holder_of(
    replica: &Replica,
    key: ChunkKey,
    wants: SessionId,
    directory: Ino,
) -> io::Result<Holder> {
    let Ok(number) = u16::try_from(key.index.0) else { return Ok(Holder::Nobody) };
    let table = replica.table();
    let found = in_thread(move || {
        let holder = holder(&table.partition(key.volume, number), directory)?;
        Ok(holder.map(|holder| (holder, table.knows(key.volume, holder))))
    });
    match found.await {
        Err(Stop::Read(error)) => Err(error),
        Ok(Some((holder, is_known))) if holder != wants => {
            let is_silent = !is_known || !replica.leases.want(holder, directory);
            Ok(if is_silent { Holder::Silent(holder) } else { Holder::Asked })
        }
        _ => Ok(Holder::Nobody),
    }
}

/// Encodes a successful reply.
fn reply(message: &impl Message) -> Bytes {
    let (head, data) = encode_reply(&Ok(message.encode_to_vec().into()));
    [head, data].concat().into()
}

/// The reply to a recall. `delegated` is the directory if the requester must retry, else 0.
fn wish(delegated: u64) -> Bytes {
    let errno = if delegated == 0 { 0 } else { Errno::EBUSY.0 as u32 };
    let answer = MutationReply { errno, delegated, ..MutationReply::default() };
    reply(&answer)
}

/// Registers a mutation's changed inodes under the lease, and sets `is_leased` in the reply.
fn leased(replica: &Replica, session: SessionId, lease: u64, raw: Bytes) -> Bytes {
    let Ok(Ok(data)) = decode_reply(&raw) else { return raw };
    let Ok(answer) = MutationReply::decode(data) else { return raw };
    let index = answer.index;
    let remember = |answer: MutationReply| {
        let inos = answer.changed.iter().map(|changed| Ino(changed.ino)).collect();
        let is_leased = replica.leases.remember(session, lease, index, &inos);
        MutationReply { is_leased, ..answer }
    };
    let MutationReply { answers, .. } = answer;
    let answers = answers.into_iter().map(remember).collect();
    let answer = remember(MutationReply { answers, ..answer });
    reply(&answer)
}

fn damaged(copyset: CopysetId, error: &io::Error) -> ChunkError {
    tracing::error!(%copyset, %error, "failed to read metadata records");
    ChunkError::Damaged
}

/// The inode that a query is about, if its reply is cacheable.
fn about(question: &Query) -> Option<Ino> {
    match &question.kind {
        Some(Kind::LookUp(FileName { ino, .. }) | Kind::Attributes(ino)) => Some(Ino(*ino)),
        Some(Kind::Read(ReadFile { ino, .. }) | Kind::List(ListDirectory { ino, .. })) => {
            Some(Ino(*ino))
        }
        _ => None,
    }
}

/// A session's cached replies. An agent that resumes the mount must give the kernel the same
/// results.
fn answered(table: &Table, volume: VolumeId, session: SessionId) -> Result<QueryReply, Stop> {
    let answers = table.answers(volume, session).map_err(Stop::Read)?;
    let last_change = answers.last_key_value().map_or(0, |(number, _)| *number);
    let mut answered = Vec::new();
    for answer in answers.into_values() {
        let answer = MutationReply::decode(answer);
        let mut answer = answer.map_err(|error| Stop::Read(io::Error::other(error)))?;
        let several = std::mem::take(&mut answer.answers);
        let all = [answer].into_iter().chain(several).filter(|answer| answer.asked != 0);
        // Keep only the target inode, so that all replies fit into one frame.
        answered.extend(all.map(|mut answer| {
            answer.changed.truncate(1);
            answer.records.clear();
            answer
        }));
    }
    Ok(QueryReply { answered, last_change, ..QueryReply::default() })
}

/// Runs a query against a snapshot of a partition.
fn facts(stored: &Partition, question: Query) -> Result<QueryReply, Stop> {
    let (partition, number) = (&Usable::new(stored, Vec::new())?, stored.partition());
    let known = |ino| match attributes(partition, ino) {
        Ok(attributes) => Ok(Some(attributes)),
        Err(Stop::Elsewhere(_) | Stop::Delegated(_) | Stop::Held(_)) => Ok(None),
        Err(error) => Err(error),
    };
    let mut facts = QueryReply::default();
    match question.kind.ok_or(Errno::EINVAL)? {
        Kind::LookUp(FileName { ino, name }) => {
            let found = look_up(partition, Ino(ino), &name)?;
            (facts.ino, facts.attributes) = (found.0, known(found)?);
        }
        Kind::Attributes(ino) => facts.attributes = Some(attributes(partition, Ino(ino))?),
        Kind::List(ListDirectory { ino, cookie, count_max, with_attributes }) => {
            let count_max = count_max.clamp(1, ENTRIES_MAX as u32) as usize;
            facts.ino = parent(partition, Ino(ino))?.0;
            // The mount uses the directory's timestamp to tell whether pages are consistent.
            facts.attributes = Some(attributes(partition, Ino(ino))?);
            facts.entries = list(partition, Ino(ino), cookie, count_max)?;
            for entry in facts.entries.iter_mut().filter(|_| with_attributes) {
                entry.attributes = known(Ino(entry.ino))?;
            }
        }
        Kind::Target(ino) => facts.value = target(partition, Ino(ino))?,
        Kind::Xattr(FileName { ino, name }) => facts.value = xattr(partition, Ino(ino), &name)?,
        Kind::XattrNames(ino) => facts.names = xattr_names(partition, Ino(ino))?,
        Kind::Read(ReadFile { ino, at, len }) => {
            facts.attributes = Some(attributes(partition, Ino(ino))?);
            facts.slices = slices(partition, Ino(ino), at, len, SLICES_MAX)?;
        }
        Kind::Garbage(from) => {
            let since_ns = seconds_ago(GRACE_S);
            facts.blocks = garbage(partition, number, from, since_ns, BLOCKS_MAX)?;
            let borrowed = borrowed(partition, &facts.blocks)?;
            facts.borrowed_blocks = borrowed.into_iter().map(|(block, _)| block).collect();
        }
        Kind::Waiting(from) => {
            facts.blocks = garbage(partition, number, from, i64::MAX, BLOCKS_MAX)?;
        }
        Kind::Reserved(from) => {
            facts.blocks = reserved(partition, number, from, BLOCKS_MAX)?;
        }
        Kind::Shared(from) => {
            facts.blocks = shared(partition, number, from, BLOCKS_MAX)?;
        }
        Kind::Lock(asked) => facts.lock = blocker(partition, now_ns(), stored.session(), &asked)?,
        Kind::Answered(_) | Kind::Renew(_) => return Err(Errno::EINVAL.into()),
        Kind::Inodes(from) => {
            let inos = stored.inodes(Ino(from), ENTRIES_MAX)?;
            facts.inodes = inos
                .into_iter()
                .map(|ino| stored_attributes(stored, ino))
                .collect::<Result<_, _>>()?;
        }
        Kind::Quota(ino) => facts.ino = quota_of(partition, Ino(ino))?,
        Kind::QuotaShare(ino) => facts.quota_share = quota_share(partition, Ino(ino))?,
        Kind::Unfinished(age_s) => facts.intents = unfinished(stored, seconds_ago(age_s))?,
        Kind::Fragmented(_) => facts.fragmented = fragmented(partition, now_ns(), FILES_MAX)?,
        Kind::UnnamedOf(asked) => facts.unnamed = unnamed_of(stored, now_ns(), &asked.inos)?,
        Kind::Unnamed(from) => {
            let found = unnamed(partition, number, from, now_ns());
            facts.unnamed = found.take(FILES_MAX).collect::<Result<_, _>>()?;
        }
    }
    Ok(facts)
}
