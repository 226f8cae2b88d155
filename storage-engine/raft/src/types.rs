//! openraft's type configuration, and conversions to and from the store's types. `history`
//! summarizes the log that a replica has applied.

pub(crate) mod history;

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use curve_store::LogPosition;
use curve_types::{DeviceId, Payload};
use openraft::entry::{RaftEntry, RaftPayload};

use self::history::Nonce;

/// A device as Raft's node id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub DeviceId);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A proposed command. Header and payload stay separate to avoid a copy.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Proposal {
    pub header: Bytes,
    pub payload: Payload,
}

impl Proposal {
    pub(crate) fn len(&self) -> usize {
        self.header.len() + self.payload.len()
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{} bytes", self.header.len(), self.payload.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// openraft's entry, with a nonce.
#[derive(Clone, PartialEq, Debug)]
pub struct Entry {
    pub(crate) log_id: LogId,
    pub(crate) payload: EntryPayload,
    pub(crate) nonce: Option<Nonce>,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.payload)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = LeaderId;
    type Payload = EntryPayload;

    fn new(log_id: LogId, payload: EntryPayload) -> Self {
        Self { log_id, payload, nonce: None }
    }

    fn log_id_parts(&self) -> (&LeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        self.payload.get_membership()
    }
}

openraft::declare_raft_types!(
    pub Types: D = Proposal, R = Bytes, NodeId = NodeId, Node = openraft::EmptyNode,
        Entry = Entry, AsyncRuntime = crate::runtime::Runtime
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
type EntryPayload = openraft::EntryPayload<Proposal, Membership>;
pub(crate) type Membership = openraft::Membership<NodeId, openraft::EmptyNode>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
pub(crate) type AppendResult = openraft::raft::AppendResult<Types>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<Types>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<Types>;
pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<Types>;

pub(crate) fn position(id: &LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, node: id.leader_id.node_id.0, index: id.index }
}

pub(crate) fn log_id(position: LogPosition) -> LogId {
    let leader_id = LeaderId { term: position.term, node_id: NodeId(position.node) };
    LogId { leader_id, index: position.index }
}

/// The id of the entry that a forced recovery appends. No leader has written that entry, so its id
/// names no device. That marks it without a new format, which an older version could not read.
pub(crate) fn recovery_log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: NodeId::default() }, index }
}

/// Whether `id` is a `recovery_log_id`. The first entry of a group can look like one.
pub(crate) fn is_recovery_id(id: LogId) -> bool {
    id.index > 0 && id == recovery_log_id(id.leader_id.term, id.index)
}

pub(crate) fn stored_vote(vote: &Vote) -> curve_store::Vote {
    let node = Some(vote.leader_id.node_id.0);
    curve_store::Vote { term: vote.leader_id.term, node, committed: vote.committed }
}

pub(crate) fn raft_vote(vote: curve_store::Vote) -> Vote {
    let node_id = NodeId(vote.node.unwrap_or_default());
    Vote { leader_id: LeaderId { term: vote.term, node_id }, committed: vote.committed }
}

/// Whether `yes` is a majority of every voter set of the configuration.
pub(crate) fn is_quorum(membership: &Membership, yes: &BTreeSet<NodeId>) -> bool {
    let configs = membership.get_joint_config();
    let majority = |config: &BTreeSet<NodeId>| config.intersection(yes).count() * 2 > config.len();
    !configs.is_empty() && configs.iter().all(majority)
}

/// Index that follows the last entry.
pub(crate) fn next_index(last: Option<&LogId>) -> u64 {
    last.map_or(0, |id| id.index + 1)
}

/// For the conformance suite, which numbers its nodes.
#[cfg(test)]
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        let mut bytes = [0; 16];
        bytes[8..].copy_from_slice(&number.to_be_bytes());
        Self(DeviceId::from_bytes(bytes))
    }
}
