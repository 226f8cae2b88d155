//! Raft messages between hosts. The frame header carries a request's kind. A reply starts with a
//! status byte: 0 followed by the response, or 1 followed by a `Refusal`.

use bytes::{BufMut, Bytes, BytesMut};
use curve_store::LogEntry;
use curve_types::{BlockSums, DeviceId, Payload};

use super::entry::{from_log, put_stored_membership, read_stored_membership, to_log};
use super::history::{put_history, read_history};
use super::{Malformed, Reader, put_optional_log_id, put_position, put_vote};
use openraft::raft::AppendError;

use crate::types::history::History;
use crate::types::{
    AppendRequest, AppendResult, LeaderId, LogId, SnapshotMeta, TransferRequest, Vote, VoteRequest,
    VoteResponse, log_id, next_index,
};

pub(crate) const APPEND: u16 = 0x0101;
pub(crate) const VOTE: u16 = 0x0102;
pub(crate) const PRE_VOTE: u16 = 0x0103;
pub(crate) const TRANSFER: u16 = 0x0104;
pub(crate) const PROBE: u16 = 0x0105;
/// Answered once the replica has applied the log up to an index, or refused as `Busy`.
pub(crate) const AWAIT_APPLIED: u16 = 0x0106;
/// See `revert::messages`.
pub(crate) const COMPARE_LOG: u16 = 0x0107;
/// See `revert::messages`.
pub(crate) const HISTORY: u16 = 0x0108;
// 0x0110 is reserved: a leader of 0.3.0 begins a snapshot that cannot resume with it, until it has
// learned the feature level. When it is refused, the leader retries.
pub(crate) const SNAPSHOT_PART: u16 = 0x0111;
pub(crate) const SNAPSHOT_FINISH: u16 = 0x0112;
// 0x0113 is reserved: versions up to 0.3.0 ask a third replica for the blocks of a manifest with it.
// When it is refused, they get the blocks from the sender.
pub(crate) const SNAPSHOT_BEGIN: u16 = 0x0114;

/// Maximum entries per append; openraft is configured to send fewer.
const ENTRIES_MAX: u32 = 4096;
/// Size of the fixed fields of an entry: position, kind and two lengths.
const ENTRY_HEAD_LEN: usize = 32 + 1 + 4 + 4;
/// Maximum size of a snapshot's state blob.
const STATE_BYTES_MAX: u64 = 64 << 20;

/// Why a peer rejected a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// The caller is not a peer, or claims to be another device.
    Unauthorized,
    NoGroup,
    /// A queue or the WAL is full; retry later.
    Busy,
    /// The replica has stopped permanently.
    Stopped,
    Malformed,
    /// The replica is voting to replace this leader.
    Deposed,
    /// The snapshot transfer is not the current one, or its content was rejected.
    Snapshot,
}

impl Refusal {
    const ALL: [Self; 7] = [
        Self::Unauthorized,
        Self::NoGroup,
        Self::Busy,
        Self::Stopped,
        Self::Malformed,
        Self::Deposed,
        Self::Snapshot,
    ];

    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&[1, self as u8])
    }
}

/// Decodes the status of a reply: a reader for the response, or the refusal.
pub(crate) fn read_reply(body: Bytes) -> Result<Result<Reader, Refusal>, Malformed> {
    let mut reader = Reader::new(body);
    if !reader.flag("reply status")? {
        return Ok(Ok(reader));
    }
    let code = reader.u8("refusal")?;
    match Refusal::ALL.get(usize::from(code)) {
        Some(refusal) => Ok(Err(*refusal)),
        None => {
            let (what, expected) = ("refusal", "0 to 6");
            Err(Malformed::Value { what, found: code.into(), expected })
        }
    }
}

pub(crate) fn reply() -> BytesMut {
    let mut out = BytesMut::with_capacity(64);
    out.put_u8(0);
    out
}

/// Encodes an empty success reply.
pub(crate) fn encode_done() -> Bytes {
    reply().freeze()
}

/// Encodes an append as a frame's head and payload: all lengths and headers first, then the
/// payloads. The last entry's payload is not copied.
pub(crate) fn encode_append(request: AppendRequest) -> (Bytes, Payload) {
    let entries: Vec<LogEntry> = request.entries.into_iter().map(to_log).collect();
    let bytes: usize = entries.iter().map(LogEntry::len).sum();
    let last_payload = entries.last().map(|entry| entry.payload.clone()).unwrap_or_default();
    let capacity = 128 + entries.len() * ENTRY_HEAD_LEN + bytes - last_payload.len();
    let mut out = BytesMut::with_capacity(capacity);
    put_vote(&mut out, &request.vote);
    put_optional_log_id(&mut out, request.prev_log_id.as_ref());
    put_optional_log_id(&mut out, request.leader_commit.as_ref());
    out.put_u32_le(entries.len() as u32);
    for entry in &entries {
        put_position(&mut out, &entry.position);
        out.put_u8(entry.kind);
        out.put_u32_le(entry.header.len() as u32);
        out.put_u32_le(entry.payload.len() as u32);
        out.put_slice(&entry.header);
    }
    let copied = entries.len().saturating_sub(1);
    entries[..copied].iter().for_each(|entry| out.put_slice(&entry.payload));
    (out.freeze(), last_payload)
}

/// Decodes an append and checks what Raft assumes: indexes follow `prev` without a gap, leader ids
/// never decrease, and no entry is newer than the sender's term. `sums` are the body's checksums.
pub(crate) fn decode_append(body: Bytes, sums: &BlockSums) -> Result<AppendRequest, Malformed> {
    let mut reader = Reader::new(body);
    let vote = reader.vote("leader")?;
    if !vote.committed {
        return Err(Malformed::Rule("append from an unelected leader"));
    }
    let prev_log_id = reader.optional_log_id("previous position")?;
    let leader_commit = reader.optional_log_id("committed position")?;
    let count = reader.u32("number of entries")?;
    if count > ENTRIES_MAX {
        let (what, expected) = ("number of entries", "at most 4096");
        return Err(Malformed::Value { what, found: count.into(), expected });
    }
    let mut heads = Vec::with_capacity(count as usize);
    let mut before = prev_log_id;
    for _ in 0..count {
        let position = reader.position("entry position")?;
        let id = log_id(position);
        let kind = reader.u8("entry kind")?;
        let (header_len, payload_len) =
            (reader.u32("header length")? as usize, reader.u32("payload length")? as usize);
        if header_len.saturating_add(payload_len) > LogEntry::BYTES_MAX {
            return Err(Malformed::Rule("entry exceeds the maximum log entry size"));
        }
        if id.index != next_index(before.as_ref())
            || before.is_some_and(|b| b.leader_id > id.leader_id)
        {
            return Err(Malformed::Rule("entries are not consecutive"));
        }
        before = Some(id);
        heads.push((position, kind, reader.bytes(header_len, "entry header")?, payload_len));
    }
    if before.is_some_and(|id| id.leader_id > vote.leader_id) {
        return Err(Malformed::Rule("entry is newer than the leader's term"));
    }
    let mut entries = Vec::with_capacity(heads.len());
    for (position, kind, header, payload_len) in heads {
        let payload = reader.bytes(payload_len, "entry payload")?;
        let payload = match reader.is_at_end() {
            true => Payload::at_end(payload, sums),
            false => payload.into(),
        };
        entries.push(from_log(LogEntry { position, kind, header, payload })?);
    }
    reader.end()?;
    Ok(AppendRequest { vote, prev_log_id, entries, leader_commit })
}

/// A follower's reply to an append. The leader knows which entries it refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AppendReply {
    Success,
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult> for AppendReply {
    fn from(result: AppendResult) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

pub(crate) fn encode_append_reply(response: &AppendReply) -> Bytes {
    match response {
        AppendReply::Success => Bytes::from_static(&[0, 0]),
        AppendReply::Conflict => Bytes::from_static(&[0, 2]),
        AppendReply::HigherVote(vote) => {
            let mut out = reply();
            out.put_u8(3);
            put_vote(&mut out, vote);
            out.freeze()
        }
    }
}

pub(crate) fn decode_append_reply(mut reader: Reader) -> Result<AppendReply, Malformed> {
    let response = match reader.u8("append result")? {
        0 => AppendReply::Success,
        2 => AppendReply::Conflict,
        3 => AppendReply::HigherVote(reader.vote("higher vote")?),
        found => {
            let (what, expected) = ("append result", "0, 2 or 3");
            return Err(Malformed::Value { what, found: found.into(), expected });
        }
    };
    reader.end()?;
    Ok(response)
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Candidacy {
    pub vote: Vote,
    pub last: Option<LogId>,
    /// The leader of the preceding term has asked the candidate to take over.
    pub is_transfer: bool,
}

impl Candidacy {
    pub fn of(request: &VoteRequest) -> Self {
        let is_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last: request.last_log_id, is_transfer }
    }

    /// The request for Raft, which ignores the lease of the leader with the vote `replaced`.
    pub fn request(&self, replaced: Option<Vote>) -> VoteRequest {
        VoteRequest { vote: self.vote, last_log_id: self.last, leadership_transfer_from: replaced }
    }
}

pub(crate) fn encode_vote(candidacy: &Candidacy) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    put_vote(&mut out, &candidacy.vote);
    put_optional_log_id(&mut out, candidacy.last.as_ref());
    out.put_u8(u8::from(candidacy.is_transfer));
    out.freeze()
}

pub(crate) fn decode_vote(body: Bytes) -> Result<Candidacy, Malformed> {
    let mut reader = Reader::new(body);
    let vote = reader.vote("candidate")?;
    if vote.committed {
        return Err(Malformed::Rule("vote request carries a committed vote"));
    }
    let last = reader.optional_log_id("last position")?;
    let is_transfer = reader.flag("leadership transfer")?;
    reader.end()?;
    Ok(Candidacy { vote, last, is_transfer })
}

pub(crate) fn encode_vote_reply(response: &VoteResponse) -> Bytes {
    let mut out = reply();
    put_vote(&mut out, &response.vote);
    out.put_u8(u8::from(response.vote_granted));
    put_optional_log_id(&mut out, response.last_log_id.as_ref());
    out.freeze()
}

pub(crate) fn decode_vote_reply(mut reader: Reader) -> Result<VoteResponse, Malformed> {
    let (vote, granted) = (reader.vote("voter's vote")?, reader.flag("vote granted")?);
    let response = VoteResponse::new(vote, reader.optional_log_id("last position")?, granted);
    reader.end()?;
    Ok(response)
}

pub(crate) fn encode_transfer(request: &TransferRequest) -> Bytes {
    let mut out = BytesMut::with_capacity(96);
    put_vote(&mut out, request.from_leader());
    out.put_slice(&request.to_node_id().0.to_bytes());
    put_optional_log_id(&mut out, request.last_log_id());
    out.freeze()
}

pub(crate) fn decode_transfer(body: Bytes) -> Result<TransferRequest, Malformed> {
    let mut reader = Reader::new(body);
    let from = reader.vote("leader")?;
    let to = crate::types::NodeId(reader.device("next leader")?);
    let request = TransferRequest::new(from, to, reader.optional_log_id("last position")?);
    reader.end()?;
    Ok(request)
}

/// Asks a voter whether it has also lost its connection to `leader` and would vote for the sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Probe {
    pub leader: LeaderId,
    pub last: Option<LogId>,
}

impl Probe {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        put_vote(&mut out, &Vote { leader_id: self.leader, committed: true });
        put_optional_log_id(&mut out, self.last.as_ref());
        out.freeze()
    }

    pub fn decode(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(body);
        let leader = reader.vote("lost leader")?.leader_id;
        let probe = Self { leader, last: reader.optional_log_id("last position")? };
        reader.end()?;
        Ok(probe)
    }
}

pub(crate) fn encode_probe_reply(granted: bool) -> Bytes {
    let mut out = reply();
    out.put_u8(u8::from(granted));
    out.freeze()
}

pub(crate) fn encode_await_applied(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_le_bytes())
}

pub(crate) fn decode_await_applied(body: Bytes) -> Result<u64, Malformed> {
    let mut reader = Reader::new(body);
    let index = reader.u64("applied index")?;
    reader.end()?;
    Ok(index)
}

/// Returns the transfer id that starts the body of a snapshot begin, part or finish frame. `None`
/// if the body is too short, which the frame's decoder reports.
pub(crate) fn transfer_of(body: &Bytes) -> Option<u64> {
    Some(u64::from_le_bytes(*body.first_chunk()?))
}

/// Starts a snapshot transfer. Subsequent frames refer to it by the id `transfer`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotHead {
    pub transfer: u64,
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub state_len: u64,
    pub history: History,
}

impl SnapshotHead {
    pub fn index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |last| last.index)
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(256);
        out.put_u64_le(self.transfer);
        put_vote(&mut out, &self.vote);
        put_optional_log_id(&mut out, self.meta.last_log_id.as_ref());
        put_stored_membership(&mut out, &self.meta.last_membership);
        out.put_u64_le(self.state_len);
        put_history(&mut out, &self.history);
        out.freeze()
    }

    pub fn decode(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(body);
        let transfer = reader.u64("transfer")?;
        let vote = reader.vote("leader")?;
        if !vote.committed {
            return Err(Malformed::Rule("snapshot from an unelected leader"));
        }
        let last = reader.optional_log_id("snapshot position")?;
        let Some(last) = last.filter(|last| last.leader_id <= vote.leader_id) else {
            return Err(Malformed::Rule("snapshot is empty or newer than the leader's term"));
        };
        let last_membership = read_stored_membership(&mut reader)?;
        if last_membership.log_id().is_some_and(|id| id > last) {
            return Err(Malformed::Rule("a snapshot is older than its configuration"));
        }
        let state_len = reader.u64("state length")?;
        if state_len > STATE_BYTES_MAX {
            let (what, expected) = ("state length", "at most 64 MiB");
            return Err(Malformed::Value { what, found: state_len, expected });
        }
        // A leader of 0.3.0 omits the history if it took the snapshot right after its start.
        let history =
            if reader.is_at_end() { History::default() } else { read_history(&mut reader)? };
        let latest = history.eras().last();
        if latest.is_some_and(|era| era.first.leader_id != last.leader_id || era.first > last) {
            return Err(Malformed::Rule("a snapshot is not of the last term of its history"));
        }
        reader.end()?;
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        Ok(Self { transfer, vote, meta, state_len, history })
    }
}

/// Header of a snapshot part. It is also the whole body of `SNAPSHOT_FINISH`, with `seq` one past
/// the last part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PartHead {
    pub transfer: u64,
    pub seq: u64,
    pub content: Content,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Chunks,
    /// A piece of the state blob.
    State,
    /// See `SnapshotSink::put_manifest`. The sender names a replica that has the blocks too, which
    /// the receiver ignores.
    Manifest(DeviceId),
}

impl PartHead {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(33);
        out.put_u64_le(self.transfer);
        out.put_u64_le(self.seq);
        match self.content {
            Content::Chunks => out.put_u8(0),
            Content::State => out.put_u8(1),
            Content::Manifest(replica) => {
                out.put_u8(2);
                out.put_slice(&replica.to_bytes());
            }
        }
        out.freeze()
    }

    pub fn decode(body: Bytes) -> Result<(Self, Bytes), Malformed> {
        let mut reader = Reader::new(body);
        let transfer = reader.u64("transfer")?;
        let seq = reader.u64("part number")?;
        let what = "part kind";
        let content = match reader.u8(what)? {
            0 => Content::Chunks,
            1 => Content::State,
            2 => Content::Manifest(reader.device("manifest source device")?),
            found => {
                return Err(Malformed::Value { what, found: found.into(), expected: "0 to 2" });
            }
        };
        Ok((Self { transfer, seq, content }, reader.rest()))
    }
}

/// Encodes the reply to a manifest: the replica that it names has not responded, and the blocks in
/// `missing` must be sent. The sender then pauses its manifests for 5 to 60 s.
pub(crate) fn encode_missing(missing: &[u8]) -> Bytes {
    let mut out = reply();
    out.put_u8(0);
    out.put_slice(missing);
    out.freeze()
}

/// Reply to `SNAPSHOT_BEGIN`: the receiver's vote and, if it accepts an incremental snapshot, its
/// applied index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotBegun {
    pub vote: Vote,
    pub base: Option<u64>,
    /// See `SnapshotSink::resume`.
    pub progress: Bytes,
}

impl SnapshotBegun {
    pub fn encode(&self) -> Bytes {
        let mut out = reply();
        put_vote(&mut out, &self.vote);
        out.put_u8(u8::from(self.base.is_some()));
        out.put_u64_le(self.base.unwrap_or(0));
        out.put_slice(&self.progress);
        out.freeze()
    }

    pub fn decode(mut reader: Reader) -> Result<Self, Malformed> {
        let vote = reader.vote("receiver's vote")?;
        let (has_base, base) = (reader.flag("base present")?, reader.u64("base")?);
        Ok(Self { vote, base: has_base.then_some(base), progress: reader.rest() })
    }
}

/// Encodes the reply to `SNAPSHOT_FINISH`: the receiver's vote.
pub(crate) fn encode_snapshot_reply(vote: &Vote) -> Bytes {
    let mut out = reply();
    put_vote(&mut out, vote);
    out.freeze()
}

/// Whether the leader or candidate in `vote` is the authenticated sender, `device`.
pub(crate) fn is_sender(vote: &Vote, device: DeviceId) -> bool {
    vote.leader_id.node_id.0 == device
}

#[cfg(test)]
mod tests;
