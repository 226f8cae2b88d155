//! What a request has read and written, at the granularity at which `dependencies` orders requests.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use curve_types::{Ino, SessionId};
use curve_wire::chunk::Writer;

use crate::record::access::{Abort, Records, Versions, WriteSet};
use crate::record::key::{Key, VersionKey};

/// The unit of conflict between requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Item {
    /// An inode with its entries, slices, extended attributes, locks and orphan record.
    Inode(Ino),
    /// A record that no mount caches, but that passes a mutation's outcome on to other requests.
    Record(Key),
    /// The reply to a session's mutation, by sequence number. A duplicate gets the same reply.
    Reply(SessionId, u64),
}

impl Item {
    pub fn reply_to(writer: &Writer) -> Self {
        Self::Reply(writer.session, writer.seq)
    }

    fn of(key: Key) -> Option<Self> {
        match key {
            Key::Inode(ino)
            | Key::Xattrs(ino)
            | Key::Entries(ino, _)
            | Key::Part(ino, _)
            | Key::Locks(ino) => Some(Self::Inode(ino)),
            Key::Orphan(all, number) => Some(Self::Inode(Ino::new(all.partition(), number))),
            // An intent has writes for other partitions, the progress has the results of
            // write-backs, and the other two decide when a block is deleted.
            Key::Intent(..) | Key::WriteBackProgress(..) | Key::Shared(..) | Key::Garbage(..) => {
                Some(Self::Record(key))
            }
            // Unrelated files share these records, so nearly all mutations would conflict on them.
            Key::Quota(_)
            | Key::QuotaShare(..)
            | Key::Grants(..)
            | Key::BlockCounter(_)
            | Key::Reservation(..)
            | Key::FreeBlocks(..)
            | Key::Locker(..)
            | Key::RecordLocks(_) => None,
            // Indexes of the shared cache and of background work.
            Key::Cached(..) | Key::Fragmented(..) | Key::Inline(..) | Key::Trash(..) => None,
            // Snapshots never change, so their readers depend on no mount's cache.
            Key::SnapshotState(_)
            | Key::Snapshot(..)
            | Key::SnapshotDue(..)
            | Key::SnapshotName(..)
            | Key::Scope(..)
            | Key::Version(..)
            | Key::Retained(..) => None,
        }
    }
}

/// The reads and writes of one command. Items may repeat.
pub struct Footprint {
    pub read: Vec<Item>,
    pub written: Vec<Item>,
    /// The written inodes of which a mount may cache the previous state.
    pub invalidated: BTreeSet<Ino>,
}

impl Footprint {
    pub fn new(read: Vec<Item>, written: &WriteSet, reply: Item) -> Self {
        let is_cacheable = |key: &&Key| {
            matches!(key, Key::Inode(_) | Key::Xattrs(_) | Key::Entries(..) | Key::Part(..))
        };
        Self {
            read,
            written: written.keys().copied().filter_map(Item::of).chain([reply]).collect(),
            invalidated: written.keys().filter(is_cacheable).map(Key::ino).collect(),
        }
    }
}

/// Records the reads of a request, including those that find nothing.
pub struct ReadTracker<'a> {
    records: &'a dyn Records,
    items: RefCell<Vec<Item>>,
}

impl<'a> ReadTracker<'a> {
    pub fn new(records: &'a dyn Records) -> Self {
        Self { records, items: RefCell::default() }
    }

    pub fn into_items(self) -> Vec<Item> {
        let mut items = self.items.into_inner();
        items.dedup();
        items
    }
}

impl Records for ReadTracker<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        self.items.borrow_mut().extend(Item::of(key));
        self.records.get(key)
    }

    fn partition(&self) -> u16 {
        self.records.partition()
    }

    fn session(&self) -> u64 {
        self.records.session()
    }

    /// A range of entries or parts is one item. Only scans read ranges of several items.
    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        self.items.borrow_mut().extend(Item::of(from));
        self.records.range(from)
    }

    fn versions(&self, first: VersionKey, last: VersionKey) -> Versions<'_> {
        self.records.versions(first, last)
    }
}
