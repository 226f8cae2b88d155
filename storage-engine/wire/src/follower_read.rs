//! Messages for reads from a follower.
//!
//! The reply to a session's write, discard or zeroing is a `Position` at or after its entry. Version
//! 0.1.0 sends none and ignores it.

use std::time::Duration;

use bytes::Bytes;

use crate::chunk::Read;

/// Frame kind of a `Read` that the leader checks, but answers with its applied position.
pub const KIND_READ_INDEX: u16 = 0x0206;
/// Frame kind of a `Read`, followed by the position that the follower must have applied.
pub const KIND_FOLLOWER_READ: u16 = 0x0207;
/// How long a client and a follower may each go on without word from the leader, and so how long a
/// fenced client can still read.
pub const LEASE: Duration = Duration::from_secs(2);

/// A position in a log: the term and then the index, 8 bytes each, little-endian. The term matters
/// because a forced recovery reuses indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

impl Position {
    pub fn appended_to(self, prefix: &[u8]) -> Bytes {
        [prefix, &self.term.to_le_bytes(), &self.index.to_le_bytes()].concat().into()
    }

    pub fn decode(raw: &[u8]) -> Option<Self> {
        let (&[term, index], []) = raw.as_chunks() else { return None };
        Some(Self { term: u64::from_le_bytes(term), index: u64::from_le_bytes(index) })
    }

    /// From the body of a `KIND_FOLLOWER_READ`.
    pub fn required_by(body: &[u8]) -> Option<Self> {
        Self::decode(body.get(Read::LEN..)?)
    }
}
