//! The queries of a partition, each with its own request type and reply type. `codec` converts
//! them to and from the messages of `fs.proto`, whose comments describe the arguments.

mod codec;

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{Ino, SessionId};
use nix::libc;

use super::{Conflict, IntentId, mutation};
use crate::proto::{self, DirectoryEntry, FileAttributes, Invalidation, OrphanFile, Slice};

/// A request that a partition's leader answers without logging it.
pub trait Query: Into<Kind> {
    type Reply;

    /// `None` if the reply is that of another query.
    fn reply(reply: Reply) -> Option<Self::Reply>;
}

/// Any query.
#[derive(Clone, PartialEq, Debug)]
pub enum Kind {
    ReadOnly(ReadOnly),
    LeaderUpdate(LeaderUpdate),
}

/// Defines a request type for each line, a variant of the same name in its group's enum, and one in
/// `Reply`.
macro_rules! queries {
    ($(
        $(#[$group_doc:meta])*
        $group:ident {
            $($(#[$doc:meta])* $name:ident $(($($arg:ident: $type:ty),+))? -> $reply:ty;)+
        }
    )+) => {
        $(
            $(#[$group_doc])*
            #[derive(Clone, PartialEq, Debug)]
            pub enum $group {
                $($name $(($($type),+))?,)+
            }

            $(
                $(#[$doc])*
                #[derive(Clone, Debug)]
                pub struct $name $(($(pub $type),+))?;

                impl From<$name> for Kind {
                    fn from($name $(($($arg),+))?: $name) -> Self {
                        Self::$group($group::$name $(($($arg),+))?)
                    }
                }

                impl Query for $name {
                    type Reply = $reply;

                    fn reply(reply: Reply) -> Option<$reply> {
                        if let Reply::$name(reply) = reply { Some(reply) } else { None }
                    }
                }
            )+
        )+

        /// The reply to any query.
        #[derive(Clone, PartialEq, Debug)]
        pub enum Reply {
            $($($name($reply),)+)+
        }
    };
}

queries! {
    /// A query that changes nothing. One with `from` returns a page of ascending numbers from there
    /// on, and an empty page ends the list.
    ReadOnly {
        LookUp(directory: Ino, name: Bytes) -> Found;
        Attributes(ino: Ino) -> FileAttributes;
        List(page: proto::ListDirectory) -> Page;
        /// The target of a symbolic link.
        Target(ino: Ino) -> Bytes;
        Xattr(ino: Ino, name: Bytes) -> Bytes;
        XattrNames(ino: Ino) -> Vec<Bytes>;
        Read(range: proto::ReadFile) -> FileMap;
        /// A file lock that conflicts with this one.
        Lock(lock: proto::LockFile) -> Option<HeldLock>;
        /// The quota directory that applies to an inode, or to a directory's contents.
        Quota(ino: Ino) -> Option<Ino>;
        /// The partition's share of a directory's quota.
        QuotaShare(directory: Ino) -> Option<proto::QuotaShare>;
        /// The session's cached mutation replies.
        CachedReplies -> SessionReplies;
        /// All inodes, including locked and delegated ones.
        Inodes(from: Ino) -> Vec<FileAttributes>;
        /// The orphans, by their number within the partition.
        Orphans(from: u64) -> OrphanPage;
        /// The orphans among these inodes.
        OrphansAmong(inos: Vec<u64>) -> Vec<OrphanFile>;
        /// How long ago every mount had reported its open orphans. `None` while the leader may not
        /// know all mounts.
        OrphanReportAge -> Option<Duration>;
        /// The unreferenced blocks whose grace period is over.
        DueGarbage(from: u64) -> GarbagePage;
        /// All unreferenced blocks.
        AllGarbage(from: u64) -> GarbagePage;
        /// The blocks that may still be added to files. In the root's partition, the last number
        /// stands for all higher ones too.
        Reserved(from: u64) -> Vec<u64>;
        /// The referenced blocks that have ever been copied.
        Shared(from: u64) -> Vec<u64>;
        /// The unfinished intents of at least this age.
        Intents(age_s: u32) -> Vec<IntentId>;
        /// Some files that are due for compaction.
        Fragmented -> Vec<proto::FragmentedFile>;
        /// Inline slices that should be moved to a block.
        Packable -> Vec<proto::FileSlices>;
        /// Entries of the shared cache's index, which the root's partition keeps.
        Cached(selection: proto::ListCached) -> CachePage;
        /// The trash directories, which the root's partition lists.
        Trashes(from: Ino) -> Vec<Ino>;
        /// The pins of those of these files that have any.
        FilePins(inos: Vec<u64>) -> Vec<proto::FilePins>;
        /// The named snapshots by their position, which the root's partition lists.
        Snapshots(from: u64) -> Vec<proto::FileSnapshot>;
        /// Fails with `ENOENT` if the root's partition lists no such snapshot.
        SnapshotNamed(name: String) -> proto::FileSnapshot;
        /// The snapshots that the partition knows, with or without a name.
        SnapshotIds(from: u64) -> Vec<u64>;
        /// Some snapshots that are dropped, or whose creator is gone.
        DueSnapshots -> Vec<u64>;
        /// Like [`Shared`], with the lengths that snapshots need.
        SharedBlocks(from: u64) -> Vec<proto::SharedBlock>;
        ExportRecords(range: proto::ExportRecords) -> proto::ExportedRecords;
        /// The first inode of each range that may have changed since a snapshot.
        ChangedRanges(page: proto::ChangedRanges) -> Vec<u64>;
        /// The leader's wall clock, in Unix nanoseconds. Earlier versions fail with `EINVAL`.
        Clock -> i64;
        /// For each entry: its inode if it is up to date, `OTHER_TYPE`, or 0.
        CompareImport(args: proto::ImportFiles) -> Vec<u64>;
        /// The small files with numbers near this one. Omits those that would cause a conflict.
        SmallFiles(near: Ino) -> Vec<FileMap>;
        /// The ids of the imports that some files and snapshots refer to, and the next page's inode.
        UsedImports(from: Ino) -> (Vec<u64>, Option<Ino>);
        /// Some of the bytes that deleting a snapshot would free, and the next page's position.
        ExclusiveBytes(from: proto::SnapshotPosition) -> (u64, Option<u64>);
    }

    /// A query that changes the state in the leader's memory, which a new leader starts without.
    LeaderUpdate {
        /// Starts or renews a lease. The reply is delayed until there are invalidations.
        Renew(lease: proto::RenewLease) -> Renewal;
        /// The mount has sent keep-alives for all its open orphans. The number increases with each
        /// report.
        ReportOrphans(number: NonZeroU64) -> ();
        /// The mount has no open files, and reports nothing until it uses the partition again.
        ReportIdle -> ();
        /// Adds an edge to the wait-for graph in the root's partition. Fails with `EDEADLK`.
        LockWait(wait: proto::LockWait) -> ();
        /// A descriptor of this lock owner was closed, so its unlock may follow. Earlier versions fail
        /// with `EINVAL`.
        LockClosing(lock: proto::LockFile) -> ();
        ClaimFetch(claim: proto::ClaimFetch) -> ();
        /// Some delegated inodes in the tree of a quota directory. Fails with `EAGAIN` while a new
        /// leader may not know all.
        Delegations(directory: Ino) -> Vec<Ino>;
    }
}

/// A partition's response to a query.
#[derive(Clone, PartialEq, Debug)]
pub struct Response {
    /// The log index that the result reflects.
    pub index: u64,
    /// The mount may cache the result, even `ENOENT`, under the lease that it has named.
    pub is_leased: bool,
    pub result: Result<Reply, Failure>,
}

/// Why a query has no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// A Linux errno.
    Refused(i32),
    Conflict(Conflict),
}

impl Failure {
    pub fn errno(self) -> i32 {
        match self {
            Self::Refused(errno) => errno,
            Self::Conflict(_) => libc::EBUSY,
        }
    }
}

impl Response {
    /// A response that does not depend on the partition's records.
    pub fn of(result: Result<Reply, Failure>) -> Self {
        Self { index: 0, is_leased: false, result }
    }

    /// The reply to `Q`. That of another query counts as `EIO`.
    pub fn into_reply<Q: Query>(self) -> Result<Q::Reply, Failure> {
        Q::reply(self.result?).ok_or(Failure::Refused(libc::EIO))
    }
}

impl Reply {
    /// The attributes in the reply that a mount may cache.
    pub fn cacheable(&self) -> impl Iterator<Item = &FileAttributes> {
        let (own, entries) = match self {
            Self::LookUp(found) => (found.attributes.as_ref(), &[][..]),
            Self::Attributes(attributes) => (Some(attributes), &[][..]),
            Self::List(page) => (page.directory.as_ref(), &page.entries[..]),
            Self::Read(map) => (Some(&map.attributes), &[][..]),
            _ => (None, &[][..]),
        };
        let maps = if let Self::SmallFiles(maps) = self { &maps[..] } else { &[] };
        let listed = entries.iter().filter_map(|entry| entry.attributes.as_ref());
        own.into_iter().chain(listed).chain(maps.iter().map(|map| &map.attributes))
    }
}

/// The inode that has a name.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Found {
    pub ino: Ino,
    /// `None` if the inode is in another partition, locked, or delegated to another session.
    pub attributes: Option<FileAttributes>,
}

/// Consecutive entries of a directory.
#[derive(Clone, PartialEq, Debug)]
pub struct Page {
    /// The directory's parent.
    pub parent: Ino,
    /// The directory's attributes, whose ctime tells whether two pages belong together.
    pub directory: Option<FileAttributes>,
    pub entries: Vec<DirectoryEntry>,
}

/// Where the data of a range of a file is.
#[derive(Clone, PartialEq, Debug)]
pub struct FileMap {
    pub attributes: FileAttributes,
    /// Sorted and disjoint. They cover whole parts, and may end before the range does.
    pub slices: Vec<Slice>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct HeldLock {
    pub lock: proto::LockFile,
    pub session: SessionId,
}

/// What a process needs to resume a session.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionReplies {
    /// The responses to the latest mutations that had a request id, oldest first.
    pub responses: Vec<mutation::Response>,
    /// The sequence number of the session's last mutation.
    pub last_sequence: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct OrphanPage {
    pub orphans: Vec<OrphanFile>,
    /// See [`OrphanReportAge`].
    pub report_age: Option<Duration>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct GarbagePage {
    pub blocks: Vec<u64>,
    /// Those of `blocks` that only the partition that lent them may delete.
    pub borrowed: Vec<u64>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CachePage {
    pub blocks: Vec<proto::CachedBlock>,
    /// The size of the whole shared cache.
    pub total_bytes: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Renewal {
    /// `None` if the lease does not continue, so that the mount must drop its whole cache.
    pub invalidations: Option<Vec<Invalidation>>,
    /// The partition has room for more inline data.
    pub accepts_inline: bool,
}
