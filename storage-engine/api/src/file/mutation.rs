//! The mutations of a partition, each with its own request type and reply type. `codec` converts
//! them to and from the messages of `fs.proto`, whose comments describe the arguments.

mod codec;

use std::ops::Range;

use curve_types::{Ino, SessionId};
use nix::libc;

pub use self::codec::{DecodeMutationError, Output};
use super::{Conflict, IntentId};
use crate::proto::{self, FileAttributes, FileRecord, FileVersion};

/// A change that a partition logs and applies.
pub trait Operation: Into<Kind> {
    type Reply: Reply;
}

/// The result of an operation that was applied.
pub trait Reply: Sized {
    /// `target` is the first of the changed inodes. `None` if a required field is missing.
    fn decode(target: Option<FileAttributes>, output: Output) -> Option<Self>;
}

/// Defines a request type for each line, and a variant of the same name in `Kind`.
macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident $(($($arg:ident: $type:ty),+))? -> $reply:ty;)+) => {
        /// Any operation.
        #[derive(Clone, PartialEq, Debug)]
        pub enum Kind {
            $($name $(($($type),+))?,)+
        }

        $(
            $(#[$doc])*
            #[derive(Clone, Debug)]
            pub struct $name $(($(pub $type),+))?;

            impl From<$name> for Kind {
                fn from($name $(($($arg),+))?: $name) -> Self {
                    Self::$name $(($($arg),+))?
                }
            }

            impl Operation for $name {
                type Reply = $reply;
            }
        )+
    };
}

operations! {
    /// Only announces a new incarnation of the session.
    Noop -> ();
    /// Mutations that share one command. Each succeeds or fails independently.
    Batch(mutations: Vec<Mutation>) -> Vec<Response>;
    /// The last mutation of a session that ends cleanly.
    EndSession -> ();

    MakeRoot(permissions: u32) -> ();
    Make(args: proto::MakeFile) -> FileAttributes;
    Link(args: proto::LinkFile) -> FileAttributes;
    Unlink(args: proto::RemoveFile) -> ();
    Rmdir(args: proto::RemoveFile) -> ();
    /// Unlinks a directory, whose contents are then deleted incrementally.
    RemoveTree(args: proto::RemoveFile) -> ();
    Rename(args: proto::RenameFile) -> ();
    SetAttributes(args: proto::SetAttributes) -> Changed;
    NoteAccess(args: proto::NoteAccess) -> ();
    SetXattr(args: proto::SetXattr) -> ();
    RemoveXattr(args: proto::FileName) -> ();

    ReserveBlocks(args: proto::ReserveBlocks) -> BlockReservation;
    /// Turns the unused blocks of some expired reservations into garbage. Needs feature level 2.
    ExpireReservations -> ();
    Write(args: proto::WriteFile) -> Written;
    Allocate(args: proto::AllocateFile) -> Changed;
    CopyRange(args: proto::CopyRange) -> Copied;
    Compact(args: proto::CompactFile) -> ();
    Pack(args: proto::PackFiles) -> ();
    /// Clears a file's compaction mark, unless it has been written since.
    ForgetFragmented(file: proto::FragmentedFile) -> ();
    ForgetBlocks(args: proto::ForgetBlocks) -> ();

    /// A keep-alive for the orphans that the mount has open.
    KeepOrphans(inos: Vec<u64>) -> ();
    /// Deletes those of these orphans whose keep-alives have timed out.
    DeleteOrphans(inos: Vec<u64>) -> ();
    /// Deletes those of these orphans that have had no keep-alive since they were listed.
    DeleteClosed(orphans: Vec<proto::OrphanFile>) -> ();

    Lock(args: proto::LockFile) -> ();
    /// A keep-alive for the session's file locks.
    KeepLocks -> ();

    SetQuota(args: proto::SetQuota) -> ();
    /// Limits the root's quota.
    SetCeiling(ceiling: proto::QuotaCeiling) -> ();
    ReserveQuota(args: proto::ReserveQuota) -> Granted;
    /// Releases the grants that have not been renewed.
    ExpireGrants -> ();

    Delegate(ino: Ino) -> InodeNumbers;
    ReturnDelegation(ino: Ino) -> ();
    /// Asks another session to return a delegation. Fails with a conflict until it has.
    Recall(ino: Ino) -> ();
    /// The leader logs this in place of a recall that the owner does not answer.
    RevokeDelegation(ino: Ino, owner: SessionId) -> ();

    /// Locks records for an intent, and returns their values.
    LockRecords(intent: IntentId, keys: Vec<FileRecord>) -> Records;
    /// Applies an intent's writes and releases all its locks.
    ReleaseRecords(intent: IntentId, writes: Vec<FileRecord>) -> ();
    /// Returns the remote writes of a committed intent, or aborts an undecided one.
    ResolveIntent(intent: IntentId) -> Records;
    /// Deletes an intent whose remote writes are all applied.
    ForgetIntent(intent: IntentId) -> ();

    RepairInode(args: proto::RepairInode) -> ();
    RepairEntry(entry: proto::FileName) -> ();

    AdmitCached(args: proto::AdmitCached) -> ();
    /// Removes blocks from the shared cache's index, unless they were admitted again since.
    ForgetCached(blocks: Vec<proto::CachedBlock>) -> ();
    PinFile(pins: proto::FilePins) -> ();
    RegisterTrash(args: proto::RegisterTrash) -> ();

    /// Allocates the id of a new snapshot. This and the rest need feature level 2.
    BeginSnapshot -> Numbers;
    PrepareSnapshot(args: proto::PrepareSnapshot) -> ();
    /// Pauses changes to the snapshot's tree, and returns the intents that have locked records.
    FreezeSnapshot(id: u64) -> Numbers;
    /// Takes the partition's part of the snapshot, and ends the pause.
    CutSnapshot(id: u64) -> ();
    NameSnapshot(snapshot: proto::FileSnapshot) -> ();
    DeleteSnapshot(name: String) -> ();
    DropSnapshot(id: u64) -> ();
    /// Frees some of a dropped snapshot's versions. Fails with `ENOENT` once nothing is left.
    PurgeSnapshot(id: u64) -> ();
    ReserveInodes -> InodeNumbers;
    /// Returns the new inodes of the leading entries that are complete.
    CloneFiles(args: proto::CloneFiles) -> Numbers;
    /// Keeps the partition from allocating lower numbers.
    SkipNumbers(unused: proto::UnusedNumbers) -> InodeNumbers;
    ImportRecords(batch: proto::RecordBatch) -> ();

    /// This and the next need feature level 3.
    BeginImport(args: proto::BeginImport) -> ();
    /// Returns the inodes of the leading entries that are complete.
    ImportFiles(args: proto::ImportFiles) -> Numbers;
}

/// For a caller that chooses among operations at run time, and needs only their success.
impl Operation for Kind {
    type Reply = ();
}

/// An operation with its context: one command in a partition's log, or a member of a batch.
#[derive(Clone, PartialEq, Debug)]
pub struct Mutation {
    pub kind: Kind,
    /// The leader sets the time, and the authenticated sender.
    pub now_ns: i64,
    pub session: u64,
    /// The id by which a process that resumes the mount finds the response. `None` if the
    /// operation is safe to repeat.
    pub request_id: Option<u64>,
    /// The lease under which the mount wants to cache the changed inodes.
    pub lease: Option<u64>,
    /// Set if the mount has already completed the operation locally. Valid only inside a batch.
    pub write_back: Option<WriteBack>,
    /// Set from the second step of a two-phase commit on.
    pub intent: Option<Intent>,
    /// The partition count of the file system.
    pub partitions: u32,
    /// The leader's decision on timeouts. Without one, they go by `now_ns`.
    pub expired: Option<proto::Expired>,
    /// The leader's decision that an inode quota with ample room does not prevent a delegation.
    pub allows_inode_quota: bool,
}

impl Mutation {
    pub fn new(operation: impl Into<Kind>) -> Self {
        Self {
            kind: operation.into(),
            now_ns: 0,
            session: 0,
            request_id: None,
            lease: None,
            write_back: None,
            intent: None,
            partitions: 0,
            expired: None,
            allows_inode_quota: false,
        }
    }
}

/// Identifies an operation that a mount has completed under a delegation.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct WriteBack {
    /// Increases within a session. A number that is not above the last one is a duplicate.
    pub number: u64,
    pub at_ns: i64,
    /// The affected inode. For a create it is the new one.
    pub ino: Ino,
    /// For a change of data or attributes: the delegated inode, which is `ino` or its directory.
    pub delegation: Option<Ino>,
    /// A rename or removal does not wait for another session's delegation of the file.
    pub skips_recall: bool,
}

/// A two-phase commit in progress.
#[derive(Clone, PartialEq, Debug)]
pub struct Intent {
    pub id: IntentId,
    /// The records that other partitions have locked for it so far.
    pub remote_records: Vec<FileRecord>,
}

/// A partition's response to a mutation.
#[derive(Clone, PartialEq, Debug)]
pub struct Response {
    /// That of the mutation, if the result is final.
    pub request_id: Option<u64>,
    /// The index in the partition's log.
    pub index: u64,
    /// The mount may cache `changed`.
    pub is_leased: bool,
    /// The modified inodes that still exist: the target first, then the parent directories.
    pub changed: Vec<FileAttributes>,
    pub result: Result<Output, Failure>,
}

/// Why a mutation was not applied.
#[derive(Clone, PartialEq, Debug)]
pub enum Failure {
    /// A Linux errno. This is the only final failure.
    Refused(i32),
    Conflict(Conflict),
    /// The records with these keys must first be locked in other partitions, for this intent.
    NeedsRemote {
        intent: IntentId,
        keys: Vec<FileRecord>,
    },
    /// The quota has room only if other sessions return their grants.
    QuotaReserved,
}

impl Failure {
    /// The errno for a caller that does not retry.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Refused(errno) => *errno,
            Self::Conflict(_) => libc::EBUSY,
            Self::NeedsRemote { .. } => libc::EXDEV,
            Self::QuotaReserved => libc::EDQUOT,
        }
    }
}

impl Response {
    pub fn applied(changed: Vec<FileAttributes>, output: impl Into<Output>) -> Self {
        Self { request_id: None, index: 0, is_leased: false, changed, result: Ok(output.into()) }
    }

    pub fn failed(failure: Failure) -> Self {
        Self { result: Err(failure), ..Self::applied(Vec::new(), ()) }
    }

    /// `None` if the mutation was applied.
    pub fn errno(&self) -> Option<i32> {
        self.result.as_ref().err().map(Failure::errno)
    }

    pub fn conflict(&self) -> Option<Conflict> {
        if let Err(Failure::Conflict(conflict)) = self.result { Some(conflict) } else { None }
    }

    /// The reply to `O`. One that lacks a required field counts as `EIO`.
    pub fn into_reply<O: Operation>(self) -> Result<O::Reply, Failure> {
        let reply = O::Reply::decode(self.changed.first().copied(), self.result?);
        reply.ok_or(Failure::Refused(libc::EIO))
    }

    /// Visits this response, and those of its members if it is that of a batch.
    pub fn for_each_mut(&mut self, visit: &mut impl FnMut(&mut Self)) {
        visit(self);
        if let Ok(output) = &mut self.result {
            output.members.iter_mut().for_each(|member| member.for_each_mut(visit));
        }
    }
}

/// An inode after a change of its data or attributes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Changed {
    pub attributes: FileAttributes,
    /// Its times before the change. Old metaservers and duplicate write-backs omit them.
    pub before: Option<FileVersion>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Written {
    pub file: Changed,
    pub rewrites: Rewrites,
}

/// The parts of a file that their writer must rewrite, by file offset.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Rewrites {
    /// These have too many slices.
    pub to_compact: Vec<u64>,
    /// These have too much inline data.
    pub to_pack: Vec<u64>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Copied {
    /// 0 if there is nothing to copy, or if the caller must read and write the data.
    pub len: u64,
    pub rewrites: Rewrites,
}

/// Block numbers for uploads.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct BlockReservation {
    pub first: u64,
    /// Bit n is set if `first + n` is reserved.
    pub reserved: u64,
}

/// The bytes of quota that were added to the session's grant.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Granted(pub u64);

/// The `DELEGATED_INODES` numbers for the creates in delegated directories, or for a clone.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct InodeNumbers {
    pub first: Ino,
}

impl InodeNumbers {
    pub fn range(self) -> Range<u64> {
        self.first.0..self.first.0 + super::DELEGATED_INODES
    }
}

/// Stored records with their values.
#[derive(Clone, PartialEq, Debug)]
pub struct Records(pub Vec<FileRecord>);

/// Ids of snapshots or intents, or inodes, as the operation describes.
#[derive(Clone, PartialEq, Debug)]
pub struct Numbers(pub Vec<u64>);
