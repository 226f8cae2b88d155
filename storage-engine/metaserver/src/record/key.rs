//! Record keys and their encoding.

use bytes::Bytes;
use curve_api::proto::FileRecord;
use curve_types::Ino;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::{Errno, record};

/// The key of a record. All records of one inode are adjacent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Key {
    Inode(Ino),
    Xattrs(Ino),
    Locks(Ino),
    Quota(Ino),
    /// Entries of a directory.
    Entries(Ino, NameHash),
    /// The nth 4 MiB part of a file.
    Part(Ino, u64),
    /// The next free block number. This and all following keys use the inode from `of_partition`.
    BlockCounter(Ino),
    /// A block reservation, by its first block.
    Reservation(Ino, u64),
    /// An unreferenced block.
    Garbage(Ino, u64),
    /// The refcount of a block that has been copied.
    Shared(Ino, u64),
    /// An orphan, by inode number.
    Orphan(Ino, u64),
    /// The liveness of a session that has taken file locks.
    Locker(Ino, u64),
    /// The write-back progress of a session.
    WriteBackProgress(Ino, u64),
    /// This partition's share of a quota whose directory is in another partition.
    QuotaShare(Ino, u64),
    /// A cross-partition mutation that this partition coordinates.
    Intent(Ino, u64),
    RecordLocks(Ino),
    /// A file marked for compaction, by inode number.
    Fragmented(Ino, u64),
    /// A file with inline data, by inode number; 0 for the partition's total.
    Inline(Ino, u64),
    /// The quota that a session has reserved.
    Grants(Ino, u64),
    /// Reusable block numbers, by the first of 64; 0 for the cursor.
    FreeBlocks(Ino, u64),
    /// A block in the shared cache, by a hash of its number; 0 for the total.
    Cached(Ino, u64),
    /// A trash directory, by its inode.
    Trash(Ino, u64),
    SnapshotState(Ino),
    /// A snapshot, by its id.
    Snapshot(Ino, u64),
    /// A snapshot in the collector's queue, by its id.
    SnapshotDue(Ino, u64),
    SnapshotName(Ino, NameHash),
    /// The snapshots of a quota directory, by its inode; 0 for all.
    Scope(Ino, u64),
    /// An earlier state of a record.
    Version(Ino, VersionKey),
    /// A version that a snapshot needs, by the snapshot's epoch and a serial number.
    Retained(Ino, u64, u64),
}

/// The key of a version. Versions sort like the records that they are of, and then by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VersionKey {
    pub(crate) ino: Ino,
    pub(crate) kind: u8,
    pub(crate) number: u64,
    /// The epoch of the last snapshot that may see it.
    pub(crate) death: u64,
}

/// The pseudo-inode under which partition-wide records are stored.
pub(crate) fn of_partition(partition: u16) -> Ino {
    Ino::new(partition, 0)
}

/// The first 60 bits of a name's SHA-256. Short enough for 63-bit readdir cookies, and long enough
/// that finding `SLOTS` colliding names is infeasible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NameHash(u64);

const INODE: u8 = 0;
const XATTRS: u8 = 1;
const ENTRIES: u8 = 2;
const PART: u8 = 3;
const BLOCK_COUNTER: u8 = 4;
const RESERVATION: u8 = 5;
const GARBAGE: u8 = 6;
const ORPHAN: u8 = 7;
const LOCKS: u8 = 8;
const LOCKER: u8 = 9;
const QUOTA: u8 = 10;
const SHARED: u8 = 11;
const WRITE_BACK_PROGRESS: u8 = 12;
const QUOTA_SHARE: u8 = 13;
const INTENT: u8 = 14;
const RECORD_LOCKS: u8 = 15;
const FRAGMENTED: u8 = 16;
const INLINE: u8 = 17;
const GRANTS: u8 = 18;
const FREE_BLOCKS: u8 = 19;
const CACHED: u8 = 20;
const TRASH: u8 = 21;
const SNAPSHOT_STATE: u8 = 22;
const SNAPSHOT: u8 = 23;
const SNAPSHOT_DUE: u8 = 24;
const SNAPSHOT_NAME: u8 = 25;
const SCOPE: u8 = 26;
const VERSION: u8 = 27;
const RETAINED: u8 = 28;
/// Occurs only in a `VersionKey`.
const CLONE_LINK: u8 = 29;
/// Occurs only in a `VersionKey`.
const CHANGED: u8 = 30;
/// Cookie bits that distinguish colliding names.
const SLOT_BITS: u32 = 3;
/// Most names with the same hash in one directory.
pub(crate) const SLOTS: u32 = 1 << SLOT_BITS;

impl NameHash {
    pub const LAST: Self = Self(u64::MAX >> 4);

    pub fn of(name: &[u8]) -> Self {
        let digest = Sha256::digest(name);
        let first = u64::from_be_bytes(digest[..8].try_into().expect("eight bytes"));
        // Lower cookies are for `.` and `..`.
        Self((first >> 4).max(1))
    }

    /// Inverse of `Key::number`.
    pub fn from_number(hash: u64) -> Self {
        Self(hash)
    }

    /// The cookie that resumes a listing after this entry.
    pub fn cookie(self, slot: u32) -> u64 {
        self.0 << SLOT_BITS | u64::from(slot)
    }

    /// The hash and slot at which a listing resumes after `cookie`.
    pub fn after(cookie: u64) -> (Self, u32) {
        let next = cookie + 1;
        (Self(next >> SLOT_BITS), next as u32 % SLOTS)
    }
}

impl VersionKey {
    /// `None` for the kinds of records that snapshots do not show.
    pub(crate) fn of(key: Key, death: u64) -> Option<Self> {
        let kind = match key {
            Key::Inode(_) => INODE,
            Key::Xattrs(_) => XATTRS,
            Key::Entries(..) => ENTRIES,
            Key::Part(..) => PART,
            _ => return None,
        };
        Some(Self { ino: key.ino(), kind, number: key.number(), death })
    }

    /// The key of a `Quota` that has the limits and the enclosing quota of a removed one.
    pub(crate) fn removed_quota(directory: Ino) -> Self {
        Self { ino: directory, kind: QUOTA, number: 0, death: 0 }
    }

    /// The key of a file's `CloneLink` for the clone whose directory is `top`.
    pub(crate) fn clone_link(original: Ino, top: Ino) -> Self {
        Self { ino: original, kind: CLONE_LINK, number: top.0, death: 0 }
    }

    /// The key of the `Changed` record of a range of inodes, for the snapshot of an epoch.
    pub(crate) fn changed(epoch: u64, range: u64) -> Self {
        Self { ino: Ino(0), kind: CHANGED, number: epoch, death: range }
    }

    /// Inverse of `of`.
    pub(crate) fn record(self) -> Option<Key> {
        Some(match self.kind {
            INODE => Key::Inode(self.ino),
            XATTRS => Key::Xattrs(self.ino),
            ENTRIES => Key::Entries(self.ino, NameHash(self.number)),
            PART => Key::Part(self.ino, self.number),
            _ => return None,
        })
    }

    pub(crate) fn is_part(self) -> bool {
        self.kind == PART
    }

    pub(crate) fn stored_in(self, partition: u16) -> Key {
        Key::Version(of_partition(partition), self)
    }

    /// Reads the end of an encoded `Key::Version`.
    pub(crate) fn decode(encoded: &[u8]) -> Option<Self> {
        let (rest, death) = encoded.split_last_chunk()?;
        let (rest, number) = rest.split_last_chunk()?;
        let (kind, rest) = rest.split_last()?;
        let [ino, number, death] =
            [rest.last_chunk()?, number, death].map(|it| u64::from_be_bytes(*it));
        Some(Self { ino: Ino(ino), kind: *kind, number, death })
    }

    /// The entry for the list of a snapshot.
    pub(crate) fn retained(self, birth: u64, scopes: Vec<u64>) -> record::Retained {
        let Self { ino: Ino(ino), kind, number, death } = self;
        record::Retained { ino, kind: kind.into(), number, death, birth, last_epoch: death, scopes }
    }

    /// Inverse of `retained`.
    pub(crate) fn listed_in(retained: &record::Retained) -> Self {
        let record::Retained { ino, kind, number, death, .. } = *retained;
        Self { ino: Ino(ino), kind: kind as u8, number, death }
    }
}

impl Key {
    /// The inode that the key belongs to, which determines its partition.
    pub fn ino(&self) -> Ino {
        match self {
            Self::Inode(ino)
            | Self::Xattrs(ino)
            | Self::Locks(ino)
            | Self::Quota(ino)
            | Self::Entries(ino, _)
            | Self::Part(ino, _)
            | Self::BlockCounter(ino)
            | Self::Reservation(ino, _)
            | Self::Garbage(ino, _)
            | Self::Shared(ino, _)
            | Self::Orphan(ino, _)
            | Self::Locker(ino, _)
            | Self::QuotaShare(ino, _)
            | Self::Intent(ino, _)
            | Self::RecordLocks(ino)
            | Self::Fragmented(ino, _)
            | Self::Inline(ino, _)
            | Self::Grants(ino, _)
            | Self::FreeBlocks(ino, _)
            | Self::Cached(ino, _)
            | Self::Trash(ino, _)
            | Self::SnapshotState(ino)
            | Self::Snapshot(ino, _)
            | Self::SnapshotDue(ino, _)
            | Self::SnapshotName(ino, _)
            | Self::Scope(ino, _)
            | Self::Version(ino, _)
            | Self::Retained(ino, ..)
            | Self::WriteBackProgress(ino, _) => *ino,
        }
    }

    /// Distinguishes keys of the same inode and kind.
    pub fn number(&self) -> u64 {
        match self {
            Self::Inode(_)
            | Self::Xattrs(_)
            | Self::Locks(_)
            | Self::Quota(_)
            | Self::RecordLocks(_)
            | Self::SnapshotState(_)
            | Self::BlockCounter(_) => 0,
            Self::Entries(_, hash) | Self::SnapshotName(_, hash) => hash.0,
            Self::Version(_, version) => version.death,
            Self::Part(_, number)
            | Self::Reservation(_, number)
            | Self::Garbage(_, number)
            | Self::Shared(_, number)
            | Self::Orphan(_, number)
            | Self::Locker(_, number)
            | Self::QuotaShare(_, number)
            | Self::Intent(_, number)
            | Self::Fragmented(_, number)
            | Self::Inline(_, number)
            | Self::Grants(_, number)
            | Self::FreeBlocks(_, number)
            | Self::Cached(_, number)
            | Self::Trash(_, number)
            | Self::Snapshot(_, number)
            | Self::SnapshotDue(_, number)
            | Self::Scope(_, number)
            | Self::Retained(_, _, number)
            | Self::WriteBackProgress(_, number) => *number,
        }
    }

    /// Inode, kind and, for numbered kinds, the number; big-endian. A version has the rest of its
    /// key before that number, and a `Retained` its epoch.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, is_numbered) = match self {
            Self::Inode(_) => (INODE, false),
            Self::Xattrs(_) => (XATTRS, false),
            Self::Entries(..) => (ENTRIES, true),
            Self::Part(..) => (PART, true),
            Self::BlockCounter(_) => (BLOCK_COUNTER, false),
            Self::Reservation(..) => (RESERVATION, true),
            Self::Garbage(..) => (GARBAGE, true),
            Self::Shared(..) => (SHARED, true),
            Self::Orphan(..) => (ORPHAN, true),
            Self::Locks(_) => (LOCKS, false),
            Self::Locker(..) => (LOCKER, true),
            Self::WriteBackProgress(..) => (WRITE_BACK_PROGRESS, true),
            Self::Quota(_) => (QUOTA, false),
            Self::QuotaShare(..) => (QUOTA_SHARE, true),
            Self::Intent(..) => (INTENT, true),
            Self::RecordLocks(_) => (RECORD_LOCKS, false),
            Self::Fragmented(..) => (FRAGMENTED, true),
            Self::Inline(..) => (INLINE, true),
            Self::Grants(..) => (GRANTS, true),
            Self::FreeBlocks(..) => (FREE_BLOCKS, true),
            Self::Cached(..) => (CACHED, true),
            Self::Trash(..) => (TRASH, true),
            Self::SnapshotState(_) => (SNAPSHOT_STATE, false),
            Self::Snapshot(..) => (SNAPSHOT, true),
            Self::SnapshotDue(..) => (SNAPSHOT_DUE, true),
            Self::SnapshotName(..) => (SNAPSHOT_NAME, true),
            Self::Scope(..) => (SCOPE, true),
            Self::Version(..) => (VERSION, true),
            Self::Retained(..) => (RETAINED, true),
        };
        let mut out = Vec::with_capacity(17);
        out.extend_from_slice(&self.ino().0.to_be_bytes());
        out.push(kind);
        match self {
            Self::Version(_, VersionKey { ino, kind, number, .. }) => {
                out.extend_from_slice(&ino.0.to_be_bytes());
                out.push(*kind);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Self::Retained(_, epoch, _) => out.extend_from_slice(&epoch.to_be_bytes()),
            _ => {}
        }
        if is_numbered {
            out.extend_from_slice(&self.number().to_be_bytes());
        }
        out
    }

    /// Inverse of `encode`, for the kinds of records that snapshots show.
    pub(crate) fn decode_shown(encoded: &[u8]) -> Option<Self> {
        let (ino, rest) = encoded.split_first_chunk()?;
        let (kind, rest) = rest.split_first()?;
        let number = rest.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        VersionKey { ino: Ino(u64::from_be_bytes(*ino)), kind: *kind, number, death: 0 }.record()
    }

    /// The wire form in which a mount forwards a record to another partition.
    pub(crate) fn to_record(self, value: Option<Bytes>) -> FileRecord {
        FileRecord { ino: self.ino().0, key: self.encode().into(), value }
    }

    /// Inverse of `to_record`. Rejects kinds that never cross partitions, and values that do not
    /// decode: reading one later would stop the replica.
    pub(crate) fn from_record(wire: &FileRecord) -> Result<Self, Errno> {
        fn is<R: Message + Default>(wire: &FileRecord) -> bool {
            R::decode(wire.value.clone().unwrap_or_default()).is_ok()
        }
        let ino = Ino(wire.ino);
        let number = wire.key.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        let (key, is_valid) = match *wire.key.get(size_of::<Ino>()).ok_or(Errno::EINVAL)? {
            INODE => (Self::Inode(ino), is::<record::Inode>(wire)),
            XATTRS => (Self::Xattrs(ino), is::<record::Xattrs>(wire)),
            ENTRIES => (Self::Entries(ino, NameHash(number)), is::<record::Entries>(wire)),
            PART => (Self::Part(ino, number), is::<record::Part>(wire)),
            BLOCK_COUNTER => (Self::BlockCounter(ino), is::<record::BlockCounter>(wire)),
            GARBAGE => (Self::Garbage(ino, number), is::<record::Garbage>(wire)),
            SHARED => (Self::Shared(ino, number), is::<record::Shared>(wire)),
            ORPHAN => (Self::Orphan(ino, number), is::<record::Orphan>(wire)),
            LOCKER => (Self::Locker(ino, number), is::<record::Locker>(wire)),
            QUOTA => (Self::Quota(ino), is::<record::Quota>(wire)),
            QUOTA_SHARE => (Self::QuotaShare(ino, number), is::<record::Quota>(wire)),
            _ => return Err(Errno::EINVAL),
        };
        (is_valid && key.encode() == wire.key).then_some(key).ok_or(Errno::EINVAL)
    }

    /// The highest possible key of the same inode and kind.
    pub fn last_of_kind(&self) -> Self {
        match *self {
            Self::Entries(ino, _) => Self::Entries(ino, NameHash::LAST),
            Self::Part(ino, _) => Self::Part(ino, u64::MAX),
            Self::Reservation(ino, _) => Self::Reservation(ino, u64::MAX),
            Self::Garbage(ino, _) => Self::Garbage(ino, u64::MAX),
            Self::Shared(ino, _) => Self::Shared(ino, u64::MAX),
            Self::Orphan(ino, _) => Self::Orphan(ino, u64::MAX),
            Self::Locker(ino, _) => Self::Locker(ino, u64::MAX),
            Self::WriteBackProgress(ino, _) => Self::WriteBackProgress(ino, u64::MAX),
            Self::QuotaShare(ino, _) => Self::QuotaShare(ino, u64::MAX),
            Self::Intent(ino, _) => Self::Intent(ino, u64::MAX),
            Self::Fragmented(ino, _) => Self::Fragmented(ino, u64::MAX),
            Self::Inline(ino, _) => Self::Inline(ino, u64::MAX),
            Self::Grants(ino, _) => Self::Grants(ino, u64::MAX),
            Self::FreeBlocks(ino, _) => Self::FreeBlocks(ino, u64::MAX),
            Self::Cached(ino, _) => Self::Cached(ino, u64::MAX),
            Self::Trash(ino, _) => Self::Trash(ino, u64::MAX),
            Self::Snapshot(ino, _) => Self::Snapshot(ino, u64::MAX),
            Self::SnapshotDue(ino, _) => Self::SnapshotDue(ino, u64::MAX),
            Self::SnapshotName(ino, _) => Self::SnapshotName(ino, NameHash::LAST),
            Self::Retained(ino, epoch, _) => Self::Retained(ino, epoch, u64::MAX),
            alone => alone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_by_inode_then_kind_then_name_hash() {
        let hash = |name: &str| NameHash::of(name.as_bytes());
        let mut keys: Vec<Key> = [Ino::ROOT, Ino::new(0, 300), Ino::new(1, 2), Ino::new(256, 1)]
            .into_iter()
            .flat_map(|ino| {
                let entries = ["a", "b", "c"].map(|name| Key::Entries(ino, hash(name)));
                [Key::Inode(ino), Key::Xattrs(ino)].into_iter().chain(entries)
            })
            .collect();
        keys.sort_by_key(Key::encode);
        assert!(keys.is_sorted_by_key(|key| (key.ino(), *key)));
    }

    #[test]
    fn a_listing_resumes_after_its_cookie() {
        let hash = NameHash::of(b"name");
        assert_eq!(NameHash::after(hash.cookie(2)), (hash, 3));
        assert_eq!(NameHash::after(hash.cookie(SLOTS - 1)), (NameHash(hash.0 + 1), 0));
        assert!(hash.cookie(SLOTS - 1) < 1 << 63 && hash.cookie(0) >= u64::from(SLOTS));
    }
}
