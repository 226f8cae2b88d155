//! Messages for reads from a follower. A log index is 8 bytes, little-endian.
//!
//! The reply to a session's write, discard or zeroing is an index at or after its entry. Version
//! 0.1.0 sends none and ignores it.

use std::time::Duration;

use bytes::Bytes;

use crate::chunk::Read;

/// Frame kind of a `Read` that the leader checks, but answers with its applied index.
pub const KIND_READ_INDEX: u16 = 0x0206;
/// Frame kind of a `Read`, followed by the index that the follower must have applied.
pub const KIND_FOLLOWER_READ: u16 = 0x0207;
/// How long a client and a follower may each go on without word from the leader, and so how long a
/// fenced client can still read.
pub const LEASE: Duration = Duration::from_secs(2);

pub fn with_index(prefix: &[u8], index: u64) -> Bytes {
    [prefix, &index.to_le_bytes()].concat().into()
}

pub fn decode_index(raw: &[u8]) -> Option<u64> {
    raw.try_into().ok().map(u64::from_le_bytes)
}

/// The index in the body of a `KIND_FOLLOWER_READ`.
pub fn required_index(body: &[u8]) -> Option<u64> {
    decode_index(body.get(Read::LEN..)?)
}
