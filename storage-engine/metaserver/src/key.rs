//! What records are called where they are stored.

use bytes::Bytes;
use curve_types::Ino;
use curve_wire::proto::FileRecord;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::{Errno, record};

/// Names a record. Everything of one inode lies together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Key {
    Inode(Ino),
    Xattrs(Ino),
    Locks(Ino),
    Quota(Ino),
    /// Entries of a directory.
    Entries(Ino, NameHash),
    /// So many times 4 MiB from the beginning of a file on.
    Part(Ino, u64),
    /// Of a partition: the next number of a block. From here on all are of `of_partition`.
    BlockCounter(Ino),
    /// From the first of its blocks on.
    Reservation(Ino, u64),
    /// A block that no file needs.
    Garbage(Ino, u64),
    /// A block that several parts of files need, or have needed.
    Shared(Ino, u64),
    /// By its number, an inode that no name points to.
    Unnamed(Ino, u64),
    /// By its number, a session that has had locks.
    Locker(Ino, u64),
    /// By its number, a session that had directories delegated to it.
    Told(Ino, u64),
    /// By its directory, which lies in another partition, a quota.
    QuotaShare(Ino, u64),
    /// By its number, a change that needs records of other partitions.
    Intent(Ino, u64),
    Holds(Ino),
    /// By its number, a file that is to be compacted.
    Fragmented(Ino, u64),
}

/// What a partition knows of no single inode, or of many, is called by this one.
pub(crate) fn of_partition(partition: u16) -> Ino {
    Ino::new(partition, 0)
}

/// The first 60 bits of a name's SHA-256: a listing's cookies have to fit into 63 bits, and nobody
/// can find so many names with the same one that a directory refuses the next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NameHash(u64);

const INODE: u8 = 0;
const XATTRS: u8 = 1;
const ENTRIES: u8 = 2;
const PART: u8 = 3;
const BLOCK_COUNTER: u8 = 4;
const RESERVATION: u8 = 5;
const GARBAGE: u8 = 6;
const UNNAMED: u8 = 7;
const LOCKS: u8 = 8;
const LOCKER: u8 = 9;
const QUOTA: u8 = 10;
const SHARED: u8 = 11;
const TOLD: u8 = 12;
const QUOTA_SHARE: u8 = 13;
const INTENT: u8 = 14;
const HOLDS: u8 = 15;
const FRAGMENTED: u8 = 16;
/// Bits of a cookie that tell names of one hash apart.
const SLOT_BITS: u32 = 3;
/// Names of one hash that a directory may have.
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

    /// Where a listing goes on after the entry.
    pub fn cookie(self, slot: u32) -> u64 {
        self.0 << SLOT_BITS | u64::from(slot)
    }

    /// Whose entries come first in a listing that goes on after `cookie`, and in which slot.
    pub fn after(cookie: u64) -> (Self, u32) {
        let next = cookie + 1;
        (Self(next >> SLOT_BITS), next as u32 % SLOTS)
    }
}

impl Key {
    /// Which inode it is about: its partition has the record.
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
            | Self::Unnamed(ino, _)
            | Self::Locker(ino, _)
            | Self::QuotaShare(ino, _)
            | Self::Intent(ino, _)
            | Self::Holds(ino)
            | Self::Fragmented(ino, _)
            | Self::Told(ino, _) => *ino,
        }
    }

    /// What tells it from others of its inode and kind.
    pub fn number(&self) -> u64 {
        match self {
            Self::Inode(_)
            | Self::Xattrs(_)
            | Self::Locks(_)
            | Self::Quota(_)
            | Self::Holds(_)
            | Self::BlockCounter(_) => 0,
            Self::Entries(_, hash) => hash.0,
            Self::Part(_, number)
            | Self::Reservation(_, number)
            | Self::Garbage(_, number)
            | Self::Shared(_, number)
            | Self::Unnamed(_, number)
            | Self::Locker(_, number)
            | Self::QuotaShare(_, number)
            | Self::Intent(_, number)
            | Self::Fragmented(_, number)
            | Self::Told(_, number) => *number,
        }
    }

    /// Inode, kind, and where there may be several of a kind their number; big-endian.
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
            Self::Unnamed(..) => (UNNAMED, true),
            Self::Locks(_) => (LOCKS, false),
            Self::Locker(..) => (LOCKER, true),
            Self::Told(..) => (TOLD, true),
            Self::Quota(_) => (QUOTA, false),
            Self::QuotaShare(..) => (QUOTA_SHARE, true),
            Self::Intent(..) => (INTENT, true),
            Self::Holds(_) => (HOLDS, false),
            Self::Fragmented(..) => (FRAGMENTED, true),
        };
        let mut out = Vec::with_capacity(17);
        out.extend_from_slice(&self.ino().0.to_be_bytes());
        out.push(kind);
        if is_numbered {
            out.extend_from_slice(&self.number().to_be_bytes());
        }
        out
    }

    /// As a mount carries it to another partition.
    pub(crate) fn with(&self, value: Option<Bytes>) -> FileRecord {
        FileRecord { ino: self.ino().0, key: self.encode().into(), value }
    }

    /// Inverse of `with`. Refuses kinds that no change needs of another partition, and a value that is not of its
    /// kind: reading that would stop the replica.
    pub(crate) fn of(carried: &FileRecord) -> Result<Self, Errno> {
        fn is<R: Message + Default>(carried: &FileRecord) -> bool {
            R::decode(carried.value.clone().unwrap_or_default()).is_ok()
        }
        let ino = Ino(carried.ino);
        let number = carried.key.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        let (key, is_valid) = match *carried.key.get(size_of::<Ino>()).ok_or(Errno::EINVAL)? {
            INODE => (Self::Inode(ino), is::<record::Inode>(carried)),
            XATTRS => (Self::Xattrs(ino), is::<record::Xattrs>(carried)),
            ENTRIES => (Self::Entries(ino, NameHash(number)), is::<record::Entries>(carried)),
            PART => (Self::Part(ino, number), is::<record::Part>(carried)),
            BLOCK_COUNTER => (Self::BlockCounter(ino), is::<record::BlockCounter>(carried)),
            GARBAGE => (Self::Garbage(ino, number), is::<record::Garbage>(carried)),
            SHARED => (Self::Shared(ino, number), is::<record::Shared>(carried)),
            UNNAMED => (Self::Unnamed(ino, number), is::<record::Unnamed>(carried)),
            LOCKER => (Self::Locker(ino, number), is::<record::Locker>(carried)),
            QUOTA => (Self::Quota(ino), is::<record::Quota>(carried)),
            QUOTA_SHARE => (Self::QuotaShare(ino, number), is::<record::Quota>(carried)),
            _ => return Err(Errno::EINVAL),
        };
        (is_valid && key.encode() == carried.key).then_some(key).ok_or(Errno::EINVAL)
    }

    /// The last that there can be of its inode and kind.
    pub fn last_of_kind(&self) -> Self {
        match *self {
            Self::Entries(ino, _) => Self::Entries(ino, NameHash::LAST),
            Self::Part(ino, _) => Self::Part(ino, u64::MAX),
            Self::Reservation(ino, _) => Self::Reservation(ino, u64::MAX),
            Self::Garbage(ino, _) => Self::Garbage(ino, u64::MAX),
            Self::Shared(ino, _) => Self::Shared(ino, u64::MAX),
            Self::Unnamed(ino, _) => Self::Unnamed(ino, u64::MAX),
            Self::Locker(ino, _) => Self::Locker(ino, u64::MAX),
            Self::Told(ino, _) => Self::Told(ino, u64::MAX),
            Self::QuotaShare(ino, _) => Self::QuotaShare(ino, u64::MAX),
            Self::Intent(ino, _) => Self::Intent(ino, u64::MAX),
            Self::Fragmented(ino, _) => Self::Fragmented(ino, u64::MAX),
            alone => alone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_known_of_an_inode_lies_together_and_entries_in_order_of_their_hashes() {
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
    fn a_listing_goes_on_after_its_cookie() {
        let hash = NameHash::of(b"name");
        assert_eq!(NameHash::after(hash.cookie(2)), (hash, 3));
        assert_eq!(NameHash::after(hash.cookie(SLOTS - 1)), (NameHash(hash.0 + 1), 0));
        assert!(hash.cookie(SLOTS - 1) < 1 << 63 && hash.cookie(0) >= u64::from(SLOTS));
    }
}
