//! Data-plane messages about file systems.
//!
//! A file system is a volume in a metadata pool, and each partition is one of its chunks. A
//! mutation is a `chunk::Command::Write` to the partition whose data is a `Mutation`; the reply is
//! a `MutationReply`. A query is a `chunk::Read` of the partition followed by a `Query`; the reply
//! is a `QueryReply`. Programs use the typed forms of these messages, in `mutation` and `query`.

mod conflict;
pub mod mutation;
pub mod query;

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use curve_types::ciphertext;
use curve_types::{CHUNK_SIZE, ChunkKey, Epoch, SHARDS_PER_VOLUME, SessionId};
use prost::{DecodeError, Message};
use thiserror::Error;

pub use self::conflict::{Conflict, IntentId};
use crate::proto::{self, FileAttributes, FileVersion, Slice};
use curve_wire::chunk::{ChunkMessageError, ChunkRange, Read};

/// How far a session's newest mutation may be ahead of its oldest in-flight one. This many replies
/// are cached per session.
pub const MUTATION_WINDOW: u64 = 1024;

/// Partitions per file system. Each needs its own copyset, and a volume spans at most this many.
pub const PARTITIONS_MAX: u16 = SHARDS_PER_VOLUME as u16;

/// Remote records that one mutation may lock.
pub const REMOTE_LOCKS_MAX: usize = 2048;

/// Age in seconds at which metaservers resolve an uncontended intent, assuming that its mount died.
pub const ABANDONED_AFTER_S: u32 = 30;

/// Mutations per batch.
pub const BATCH_MUTATIONS_MAX: usize = 64;

/// Inode numbers granted with each delegation.
pub const DELEGATED_INODES: u64 = 1 << 12;

/// Directory entries per reply. A shorter reply ends the listing.
pub const ENTRIES_MAX: usize = 1024;

/// Duration of a cache lease, measured from when the mount requested it.
pub const LEASE: Duration = Duration::from_secs(1);

/// Lifetime of a block reservation.
pub const RESERVATION_TTL: Duration = Duration::from_secs(3600);

/// Slices per 4 MiB part above which it is compacted in the background. Each slice costs readers a
/// request and may keep a whole block from being deleted.
pub const FRAGMENTED: usize = 16;

/// The most inline data in one write. A full batch of them must fit into a command of 4 MiB.
pub const INLINE_LEN_MAX: usize = 32 << 10;
/// The `kept_ns` of an orphan whose deletion has begun. Keep-alives cannot revive it.
pub const DELETING: i64 = i64::MIN;
/// Directory entries per reply with contents: 1 MiB.
pub const CONTENTS_MAX: u32 = 32;
/// A mount commits a new mtime before it starts to buffer writes to a file whose mtime is older
/// than this, so that no lifecycle rule takes the file for an old one. Format 1.
pub const MTIME_REFRESH_AFTER: Duration = Duration::from_secs(5);
/// A file with an older mtime has no buffered writes, unless their commit is failing. The sum of
/// [`MTIME_REFRESH_AFTER`], the 15 seconds for which a write stays buffered, and time to commit it.
pub const WRITES_SETTLE_AFTER: Duration = Duration::from_secs(25);
/// An orphan without keep-alives is deleted after several of their periods, with time to spare for
/// an agent restart.
pub const ORPHAN_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a mount reports its open orphans.
pub const ORPHAN_REPORT_PERIOD: Duration = Duration::from_secs(4);
/// The block number of inline slices. No store has it, so a client that ignores `data` fails.
const NO_BLOCK: u64 = 1 << 40;
/// In a file system with a pool and a bucket, the blocks in the bucket have this bit.
pub const MOVED_BLOCK: u64 = 1 << 48;
/// How long a client has to fetch a block for the shared cache, and again to write it there.
pub const FILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The smallest memory budget of a mount, in bytes.
pub const MOUNT_MEMORY_MIN: u64 = 256 << 20;

/// The longest pause of writers for a snapshot. A later change makes the attempt fail instead.
pub const SNAPSHOT_FREEZE_MAX: Duration = Duration::from_millis(900);
/// Snapshots per file system, and so the length of the lists that mutations consult.
pub const SNAPSHOTS_MAX: usize = 16_384;
/// Entries per `CloneFiles`; it stalls the partition meanwhile.
pub const CLONED_ENTRIES_MAX: usize = 256;
/// Entries per `ImportFiles`, for the same reason.
pub const IMPORTED_ENTRIES_MAX: usize = 256;
/// In the reply to `CompareImport`: the name is that of a file instead of a directory, or the reverse.
pub const OTHER_TYPE: u64 = u64::MAX;
/// The aligned inode numbers that `SmallFiles` covers, and the size of the largest file in its reply.
pub const SMALL_FILES_MAX: u64 = 16;
pub const SMALL_FILE_LEN_MAX: u64 = 1 << 20;
/// Inode numbers per range whose changes a snapshot tracks: about 100 KiB of records if all are used.
pub const CHANGED_RANGE_LEN: u64 = 256;
/// Precedes 16 hexadecimal digits in the name of an export's snapshot, session and journal.
const EXPORT_PREFIX: &str = "export-";
/// Precedes the number of a metadata copy in the name of the snapshot that keeps its blocks.
pub const COPY_SNAPSHOT_PREFIX: &str = "metadata-copy-";
/// In the node name of a snapshot's attachment, this follows the name of the node, so that it does
/// not fence the node's other attachments. No Kubernetes node has it in its name.
pub const SNAPSHOT_NODE_INFIX: &str = "_snapshot.";

/// The node that a session's node name belongs to.
pub fn host_of(node: &str) -> &str {
    node.split_once(SNAPSHOT_NODE_INFIX).map_or(node, |(host, _)| host)
}
/// What [`is_snapshot_name`] accepts, for error messages.
pub const SNAPSHOT_NAME_RULE: &str =
    "1 to 128 letters, digits, '.', '_' or '-', starting with a letter or digit";

/// The inode flags of `chattr +i` and `chattr +a`, with Linux's values.
pub const IMMUTABLE: u32 = 0x10;
pub const APPEND_ONLY: u32 = 0x20;
/// Only an import may change the inode. It is `IMMUTABLE` too, and snapshots show neither flag.
pub const IMPORTED: u32 = 1 << 31;

/// Frame kind of a partition query.
pub const KIND_QUERY: u16 = 0x0205;
/// Frame kind with which a metaserver fetches records from another replica, to replace corrupt ones.
pub const KIND_PEER_RECORDS: u16 = 0x0208;

/// The current time as a file timestamp: nanoseconds since the Unix epoch.
pub fn now_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// The stricter of two quota limits, where 0 means unlimited.
pub fn lower_limit(one: u64, other: u64) -> u64 {
    if one == 0 || other == 0 { one.max(other) } else { one.min(other) }
}

/// The name of an export's snapshot and session. `hash` stands for its source and destination.
pub fn export_name(hash: u64) -> String {
    format!("{EXPORT_PREFIX}{hash:016x}")
}

/// Whether `export_name` may have returned it.
pub fn is_export_name(name: &str) -> bool {
    let is_hash =
        |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.strip_prefix(EXPORT_PREFIX).is_some_and(is_hash)
}

/// Whether a snapshot of a file system may have this name.
pub fn is_snapshot_name(name: &str) -> bool {
    name.len() <= 128
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

impl From<proto::mutation::Kind> for proto::Mutation {
    fn from(kind: proto::mutation::Kind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }
}

impl FileAttributes {
    pub fn version(&self) -> FileVersion {
        FileVersion { modified_ns: self.modified_ns, changed_ns: self.changed_ns }
    }
}

impl FileVersion {
    /// The times of a file after a write at `written_ns`, which found the mtime `before_ns`. Mounts
    /// report these times before the commit, and metaservers store them.
    pub fn after_write(self, written_ns: i64, before_ns: i64) -> Self {
        let is_overtaken = self.modified_ns != before_ns && self.changed_ns > written_ns;
        let modified_ns = match is_overtaken {
            false => written_ns,
            // A later write was committed first. Programs must still see that the data has changed.
            true if self.modified_ns == self.changed_ns => self.modified_ns.saturating_add(1),
            // A later `utime`.
            true => self.modified_ns,
        };
        Self { modified_ns, changed_ns: written_ns.max(self.changed_ns.saturating_add(1)) }
    }
}

impl Slice {
    pub fn inline(at: u64, data: Bytes) -> Self {
        Self { at, len: data.len() as u32, block: NO_BLOCK, data, ..Self::default() }
    }

    /// Inline data that is all of a message's ciphertext.
    pub fn encrypted(at: u64, data: Bytes) -> Self {
        let len = ciphertext::plain_len(data.len()).unwrap_or(0) as u32;
        Self { len, ..Self::inline(at, data) }
    }

    pub fn is_inline(&self) -> bool {
        !self.data.is_empty()
    }

    /// Whether its data is in the bucket of an import.
    pub fn is_imported(&self) -> bool {
        !self.source.is_empty()
    }

    /// Whether it refers to a block that the file system stores, and must delete one day.
    pub fn has_own_block(&self) -> bool {
        !self.is_inline() && !self.is_imported()
    }

    /// Whether its inline data is ciphertext.
    pub fn is_encrypted(&self) -> bool {
        self.data.len() > self.len as usize
    }

    /// Its bytes in the block, or in the plain text of its inline data.
    pub fn source_range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.len as usize
    }

    /// Whether its inline data has all of its bytes and, if it is ciphertext, no unit too many.
    pub fn has_valid_data(&self) -> bool {
        if !self.is_encrypted() {
            return !self.is_inline() || self.data.len() == self.len as usize;
        }
        let range = self.source_range();
        let span = ciphertext::span(&range);
        let has_all = ciphertext::plain_len(self.data.len()).is_some_and(|len| len >= range.end);
        has_all && span.start == 0 && self.data.len() <= span.end
    }

    pub fn is_moved(&self) -> bool {
        self.block & MOVED_BLOCK != 0
    }

    /// The file offset after its last byte.
    pub fn end(&self) -> u64 {
        self.at.saturating_add(self.len.into())
    }

    /// The intersection with a range of the file.
    pub fn clip(&self, range: Range<u64>) -> Option<Self> {
        let (at, end) = (self.at.max(range.start), self.end().min(range.end));
        let (skipped, len) =
            ((at - self.at) as usize, end.checked_sub(at).filter(|len| *len > 0)? as usize);
        if self.is_encrypted() {
            let start = self.offset as usize + skipped;
            let span = ciphertext::span(&(start..start + len));
            let [from, to] = [span.start, span.end].map(|at| at.min(self.data.len()));
            let offset = (start % ciphertext::PAYLOAD_LEN) as u32;
            let data = self.data.slice(from..to);
            return Some(Self { len: len as u32, offset, ..Self::inline(at, data) });
        }
        Some(match self.is_inline() {
            true => Self::inline(at, self.data.slice(skipped..skipped + len)),
            false => {
                Self { at, len: len as u32, offset: self.offset + skipped as u32, ..self.clone() }
            }
        })
    }
}

/// Why a query cannot be decoded.
#[derive(Debug, Error)]
pub enum FileMessageError {
    #[error(transparent)]
    Chunk(#[from] ChunkMessageError),
    #[error("decode a metadata query")]
    Query(#[from] DecodeError),
}

/// A query with its partition and session.
#[derive(Clone, PartialEq, Debug)]
pub struct QueryRequest {
    pub partition: ChunkKey,
    pub session: SessionId,
    pub epoch: Epoch,
    /// The lease under which the mount wants to cache the reply.
    pub lease: Option<u64>,
    /// The snapshot to read instead of the current files.
    pub snapshot: Option<u64>,
    /// `None` for a query of a newer version.
    pub query: Option<query::Kind>,
}

impl QueryRequest {
    /// The equivalent chunk read, which is the query's header.
    pub fn read(&self) -> Read {
        let range = ChunkRange { key: self.partition, offset: 0, len: CHUNK_SIZE as u32 };
        Read { range, session: self.session, epoch: self.epoch }
    }

    pub fn encode(self) -> Bytes {
        let header = self.read().encode();
        let query = proto::Query {
            lease: self.lease.unwrap_or(0),
            snapshot: self.snapshot.unwrap_or(0),
            kind: self.query.map(Into::into),
        };
        [&header[..], &query.encode_to_vec()].concat().into()
    }

    pub fn decode(raw: &Bytes) -> Result<Self, FileMessageError> {
        let Read { range, session, epoch } = Read::decode(raw)?;
        let proto::Query { lease, snapshot, kind } = proto::Query::decode(raw.slice(Read::LEN..))?;
        let [lease, snapshot] = [lease, snapshot].map(|number| (number != 0).then_some(number));
        let query = kind.map(Into::into);
        Ok(Self { partition: range.key, session, epoch, lease, snapshot, query })
    }
}

#[cfg(test)]
mod tests;
