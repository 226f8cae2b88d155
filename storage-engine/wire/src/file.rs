//! Data-plane messages about file systems.
//!
//! A file system is a volume of a metadata pool, and each of its partitions a chunk of that. What a
//! mount changes is a `chunk::Command::Write` of the partition with a `Mutation` for its data,
//! answered by a `MutationReply`. What it asks is a `chunk::Read` of the partition, followed by a
//! `Query`, and answered by `QueryReply`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use curve_types::{CHUNK_SIZE, ChunkKey, Epoch, SHARDS_PER_VOLUME, SessionId};
use prost::{DecodeError, Message};
use thiserror::Error;

use crate::chunk::{ChunkMessageError, ChunkRange, Read};
use crate::proto::{Mutation, MutationReply, Query, mutation, query};

/// How far a session's newest change may be ahead of its oldest that is still under way: so many
/// answers are kept for it.
pub const CHANGES_MAX: u64 = 1024;

/// Of one file system. Each is a copyset's only one of it, and a volume's chunks lie in no more copysets.
pub const PARTITIONS_MAX: u16 = SHARDS_PER_VOLUME as u16;

/// Records of other partitions that one change may need.
pub const BORROWED_MAX: usize = 2048;

/// Seconds after which metaservers finish an intent that is in nobody's way: its mount has died.
pub const ABANDONED_AFTER_S: u32 = 30;

/// Changes that may be one command of the log.
pub const TOGETHER_MAX: usize = 64;

/// Numbers for new files that come with a delegated directory.
pub const DELEGATED_INODES: u64 = 1 << 12;

/// Entries of a directory in one answer: fewer are all that is left.
pub const ENTRIES_MAX: usize = 1024;

/// How long a mount may use what it remembers of a partition, from when it asked for that.
pub const LEASE: Duration = Duration::from_secs(1);

/// How long a number that was reserved for a block can be counted on.
pub const RESERVED_FOR: Duration = Duration::from_secs(3600);

/// Slices in 4 MiB of a file beyond which these are compacted in the background. Each is a request to whoever reads
/// them, and may keep a whole block from being deleted.
pub const FRAGMENTED: usize = 16;

/// The least memory, in bytes, that a mount can keep to.
pub const MOUNT_MEMORY_MIN: u64 = 256 << 20;

/// Frame kind of a question about a partition.
pub const KIND_ASK: u16 = 0x0205;

/// The time, as file systems keep it: nanoseconds since 1970.
pub fn now_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

impl From<query::Kind> for Query {
    fn from(kind: query::Kind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }
}

impl From<mutation::Kind> for Mutation {
    fn from(kind: mutation::Kind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }
}

impl MutationReply {
    /// Whether nothing was done because somebody else is at work there: it has to be asked for again.
    pub fn is_put_off(&self) -> bool {
        self.delegated != 0 || self.held_by != 0
    }
}

/// Why a question cannot be decoded.
#[derive(Debug, Error)]
pub enum FileMessageError {
    #[error(transparent)]
    Chunk(#[from] ChunkMessageError),
    #[error("question about files")]
    Question(#[from] DecodeError),
}

/// A question of a session.
#[derive(Clone, PartialEq, Debug)]
pub struct Ask {
    pub partition: ChunkKey,
    pub session: SessionId,
    pub epoch: Epoch,
    pub question: Query,
}

impl Ask {
    /// As a read of the partition.
    pub fn read(&self) -> Read {
        let range = ChunkRange { key: self.partition, offset: 0, len: CHUNK_SIZE as u32 };
        Read { range, session: self.session, epoch: self.epoch }
    }

    pub fn encode(&self) -> Bytes {
        [&self.read().encode()[..], &self.question.encode_to_vec()].concat().into()
    }

    pub fn decode(raw: &Bytes) -> Result<Self, FileMessageError> {
        let Read { range, session, epoch } = Read::decode(raw)?;
        let question = Query::decode(raw.slice(Read::LEN..))?;
        Ok(Self { partition: range.key, session, epoch, question })
    }
}
