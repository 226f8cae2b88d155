//! Converts mutations and their responses to and from the messages of `fs.proto`. No other code
//! knows which field of `MutationReply` answers which mutation.
//!
//! Logs and spools store encoded mutations, and partitions store encoded responses, so a conversion
//! must keep its bytes and its meaning in every later version.

use bytes::Bytes;
use curve_types::{Ino, SessionId};
use prost::Message;
use thiserror::Error;

use super::{
    BlockReservation, Changed, Copied, Failure, Granted, InodeNumbers, Intent, Kind, Mutation,
    Numbers, Records, Reply, Response, Rewrites, WriteBack, Written,
};
use crate::file::{Conflict, IntentId};
use crate::proto::mutation::Kind as Wire;
use crate::proto::{
    self, CachedBlocks, ClosedFiles, FileAttributes, FileRecord, FileVersion, Inos, IntentRecords,
    MutationReply, Mutations, WriteBackTag,
};

fn nonzero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

/// Why bytes are not a mutation that this version can execute.
#[derive(Debug, Error)]
pub enum DecodeMutationError {
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    #[error("it has unknown fields")]
    UnknownFields,
}

impl Mutation {
    pub fn encode(self) -> Vec<u8> {
        proto::Mutation::from(self).encode_to_vec()
    }

    /// For metaservers: a replica that skipped a field would diverge from those that know it.
    pub fn decode_exact(raw: Bytes) -> Result<Self, DecodeMutationError> {
        let len = raw.len();
        let wire = proto::Mutation::decode(raw)?;
        if wire.encoded_len() != len {
            return Err(DecodeMutationError::UnknownFields);
        }
        Ok(wire.into())
    }

    /// Skips unknown fields.
    pub fn decode(raw: Bytes) -> Result<Self, prost::DecodeError> {
        proto::Mutation::decode(raw).map(Self::from)
    }
}

impl From<Mutation> for proto::Mutation {
    fn from(mutation: Mutation) -> Self {
        let Mutation { kind, now_ns, session, request_id, lease, write_back, intent, .. } =
            mutation;
        Self {
            now_ns,
            session,
            request_id: request_id.unwrap_or(0),
            lease: lease.unwrap_or(0),
            revoked_session: if let Kind::RevokeDelegation(_, owner) = kind { owner.0 } else { 0 },
            write_back: write_back.map(|tag| WriteBackTag {
                number: tag.number,
                at_ns: tag.at_ns,
                ino: tag.ino.0,
                delegation: tag.delegation.map_or(0, |ino| ino.0),
                skips_recall: tag.skips_recall,
            }),
            intent: intent.as_ref().map_or(0, |intent| intent.id.0),
            remote_records: intent.map_or_else(Vec::new, |intent| intent.remote_records),
            partitions: mutation.partitions,
            expired: mutation.expired,
            allows_inode_quota: mutation.allows_inode_quota,
            kind: encode_kind(kind),
        }
    }
}

impl From<proto::Mutation> for Mutation {
    fn from(wire: proto::Mutation) -> Self {
        let proto::Mutation { now_ns, session, partitions, remote_records, .. } = wire;
        let revoked = nonzero(wire.revoked_session).map(SessionId);
        Self {
            kind: wire.kind.map_or(Kind::Noop, |kind| decode_kind(kind, revoked)),
            now_ns,
            session,
            request_id: nonzero(wire.request_id),
            lease: nonzero(wire.lease),
            write_back: wire.write_back.map(|tag| WriteBack {
                number: tag.number,
                at_ns: tag.at_ns,
                ino: Ino(tag.ino),
                delegation: nonzero(tag.delegation).map(Ino),
                skips_recall: tag.skips_recall,
            }),
            intent: nonzero(wire.intent).map(|id| Intent { id: IntentId(id), remote_records }),
            partitions,
            expired: wire.expired,
            allows_inode_quota: wire.allows_inode_quota,
        }
    }
}

fn encode_kind(kind: Kind) -> Option<Wire> {
    Some(match kind {
        Kind::Noop => return None,
        Kind::Batch(members) => {
            Wire::Batch(Mutations { mutations: members.into_iter().map(Into::into).collect() })
        }
        Kind::EndSession => Wire::EndSession(proto::EndSession {}),
        Kind::MakeRoot(permissions) => Wire::MakeRoot(permissions),
        Kind::Make(args) => Wire::Make(args),
        Kind::Link(args) => Wire::Link(args),
        Kind::Unlink(args) => Wire::Unlink(args),
        Kind::Rmdir(args) => Wire::Rmdir(args),
        Kind::RemoveTree(args) => Wire::RemoveTree(args),
        Kind::Rename(args) => Wire::Rename(args),
        Kind::SetAttributes(args) => Wire::SetAttributes(args),
        Kind::NoteAccess(args) => Wire::NoteAccess(args),
        Kind::SetXattr(args) => Wire::SetXattr(args),
        Kind::RemoveXattr(args) => Wire::RemoveXattr(args),
        Kind::ReserveBlocks(args) => Wire::ReserveBlocks(args),
        Kind::Write(args) => Wire::Write(args),
        Kind::Allocate(args) => Wire::Allocate(args),
        Kind::CopyRange(args) => Wire::CopyRange(args),
        Kind::Compact(args) => Wire::Compact(args),
        Kind::Pack(args) => Wire::Pack(args),
        Kind::ForgetFragmented(args) => Wire::ForgetFragmented(args),
        Kind::ForgetBlocks(args) => Wire::ForgetBlocks(args),
        Kind::Lock(args) => Wire::Lock(args),
        Kind::SetQuota(args) => Wire::SetQuota(args),
        Kind::SetCeiling(args) => Wire::SetCeiling(args),
        Kind::ReserveQuota(args) => Wire::ReserveQuota(args),
        Kind::RepairInode(args) => Wire::RepairInode(args),
        Kind::RepairEntry(args) => Wire::RepairEntry(args),
        Kind::AdmitCached(args) => Wire::AdmitCached(args),
        Kind::PinFile(args) => Wire::PinFile(args),
        Kind::RegisterTrash(args) => Wire::RegisterTrash(args),
        Kind::KeepOrphans(inos) => Wire::KeepOrphans(Inos { inos }),
        Kind::DeleteOrphans(inos) => Wire::DeleteOrphans(Inos { inos }),
        Kind::DeleteClosed(files) => Wire::DeleteClosed(ClosedFiles { files }),
        Kind::KeepLocks => Wire::KeepLocks(proto::KeepLocks {}),
        Kind::ExpireGrants => Wire::ExpireGrants(true),
        Kind::ExpireReservations => Wire::ExpireReservations(true),
        Kind::Delegate(ino) => Wire::Delegate(ino.0),
        Kind::ReturnDelegation(ino) | Kind::RevokeDelegation(ino, _) => {
            Wire::ReturnDelegation(ino.0)
        }
        Kind::Recall(ino) => Wire::Recall(ino.0),
        Kind::LockRecords(IntentId(intent), records) => {
            Wire::LockRecords(IntentRecords { intent, records })
        }
        Kind::ReleaseRecords(IntentId(intent), records) => {
            Wire::ReleaseRecords(IntentRecords { intent, records })
        }
        Kind::ResolveIntent(intent) => Wire::ResolveIntent(intent.0),
        Kind::ForgetIntent(intent) => Wire::ForgetIntent(intent.0),
        Kind::ForgetCached(blocks) => Wire::ForgetCached(CachedBlocks { blocks }),
        Kind::BeginSnapshot => Wire::BeginSnapshot(true),
        Kind::ReserveInodes => Wire::ReserveInodes(true),
        Kind::PrepareSnapshot(args) => Wire::PrepareSnapshot(args),
        Kind::FreezeSnapshot(id) => Wire::FreezeSnapshot(id),
        Kind::CutSnapshot(id) => Wire::CutSnapshot(id),
        Kind::NameSnapshot(args) => Wire::NameSnapshot(args),
        Kind::DeleteSnapshot(name) => Wire::DeleteSnapshot(name),
        Kind::DropSnapshot(id) => Wire::DropSnapshot(id),
        Kind::PurgeSnapshot(id) => Wire::PurgeSnapshot(id),
        Kind::CloneFiles(args) => Wire::CloneFiles(args),
        Kind::BeginImport(args) => Wire::BeginImport(args),
        Kind::ImportFiles(args) => Wire::ImportFiles(args),
        Kind::SkipNumbers(args) => Wire::SkipNumbers(args),
        Kind::ImportRecords(args) => Wire::ImportRecords(args),
    })
}

fn decode_kind(wire: Wire, revoked: Option<SessionId>) -> Kind {
    // Only the leader may revoke a delegation, and it does so in a command of its own.
    let member = |wire| Mutation::from(proto::Mutation { revoked_session: 0, ..wire });
    match wire {
        Wire::Batch(batch) => Kind::Batch(batch.mutations.into_iter().map(member).collect()),
        Wire::EndSession(_) => Kind::EndSession,
        Wire::MakeRoot(permissions) => Kind::MakeRoot(permissions),
        Wire::Make(args) => Kind::Make(args),
        Wire::Link(args) => Kind::Link(args),
        Wire::Unlink(args) => Kind::Unlink(args),
        Wire::Rmdir(args) => Kind::Rmdir(args),
        Wire::RemoveTree(args) => Kind::RemoveTree(args),
        Wire::Rename(args) => Kind::Rename(args),
        Wire::SetAttributes(args) => Kind::SetAttributes(args),
        Wire::NoteAccess(args) => Kind::NoteAccess(args),
        Wire::SetXattr(args) => Kind::SetXattr(args),
        Wire::RemoveXattr(args) => Kind::RemoveXattr(args),
        Wire::ReserveBlocks(args) => Kind::ReserveBlocks(args),
        Wire::Write(args) => Kind::Write(args),
        Wire::Allocate(args) => Kind::Allocate(args),
        Wire::CopyRange(args) => Kind::CopyRange(args),
        Wire::Compact(args) => Kind::Compact(args),
        Wire::Pack(args) => Kind::Pack(args),
        Wire::ForgetFragmented(args) => Kind::ForgetFragmented(args),
        Wire::ForgetBlocks(args) => Kind::ForgetBlocks(args),
        Wire::Lock(args) => Kind::Lock(args),
        Wire::SetQuota(args) => Kind::SetQuota(args),
        Wire::SetCeiling(args) => Kind::SetCeiling(args),
        Wire::ReserveQuota(args) => Kind::ReserveQuota(args),
        Wire::RepairInode(args) => Kind::RepairInode(args),
        Wire::RepairEntry(args) => Kind::RepairEntry(args),
        Wire::AdmitCached(args) => Kind::AdmitCached(args),
        Wire::PinFile(args) => Kind::PinFile(args),
        Wire::RegisterTrash(args) => Kind::RegisterTrash(args),
        Wire::KeepOrphans(Inos { inos }) => Kind::KeepOrphans(inos),
        Wire::DeleteOrphans(Inos { inos }) => Kind::DeleteOrphans(inos),
        Wire::DeleteClosed(ClosedFiles { files }) => Kind::DeleteClosed(files),
        Wire::KeepLocks(_) => Kind::KeepLocks,
        Wire::ExpireGrants(_) => Kind::ExpireGrants,
        Wire::ExpireReservations(_) => Kind::ExpireReservations,
        Wire::Delegate(ino) => Kind::Delegate(Ino(ino)),
        Wire::ReturnDelegation(ino) => match revoked {
            Some(owner) => Kind::RevokeDelegation(Ino(ino), owner),
            None => Kind::ReturnDelegation(Ino(ino)),
        },
        Wire::Recall(ino) => Kind::Recall(Ino(ino)),
        Wire::LockRecords(args) => Kind::LockRecords(IntentId(args.intent), args.records),
        Wire::ReleaseRecords(args) => Kind::ReleaseRecords(IntentId(args.intent), args.records),
        Wire::ResolveIntent(intent) => Kind::ResolveIntent(IntentId(intent)),
        Wire::ForgetIntent(intent) => Kind::ForgetIntent(IntentId(intent)),
        Wire::ForgetCached(CachedBlocks { blocks }) => Kind::ForgetCached(blocks),
        Wire::BeginSnapshot(_) => Kind::BeginSnapshot,
        Wire::ReserveInodes(_) => Kind::ReserveInodes,
        Wire::PrepareSnapshot(args) => Kind::PrepareSnapshot(args),
        Wire::FreezeSnapshot(id) => Kind::FreezeSnapshot(id),
        Wire::CutSnapshot(id) => Kind::CutSnapshot(id),
        Wire::NameSnapshot(args) => Kind::NameSnapshot(args),
        Wire::DeleteSnapshot(name) => Kind::DeleteSnapshot(name),
        Wire::DropSnapshot(id) => Kind::DropSnapshot(id),
        Wire::PurgeSnapshot(id) => Kind::PurgeSnapshot(id),
        Wire::CloneFiles(args) => Kind::CloneFiles(args),
        Wire::BeginImport(args) => Kind::BeginImport(args),
        Wire::ImportFiles(args) => Kind::ImportFiles(args),
        Wire::SkipNumbers(args) => Kind::SkipNumbers(args),
        Wire::ImportRecords(args) => Kind::ImportRecords(args),
    }
}

/// The result of an applied mutation, apart from its changed inodes.
///
/// A response does not say which operation it answers, and it is stored and passed on without its
/// mutation. The fields of single operations therefore stay private here: a metaserver sets them
/// from a reply type, and a client reads them as one with [`Response::into_reply`].
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Output {
    /// The records that were locked, or the writes of a committed intent in other partitions.
    pub records: Vec<FileRecord>,
    /// The times of the target before a write, an allocation or a change of attributes.
    pub before: Option<FileVersion>,
    /// A write-back has exceeded a quota, so the mount must now work synchronously.
    pub exceeds_quota: bool,
    /// The responses to the members of a batch.
    pub members: Vec<Response>,
    first_block: u64,
    skipped_blocks: u64,
    rewrites: Rewrites,
    copied: u64,
    granted: u64,
    first_inode: u64,
    numbers: Vec<u64>,
}

impl Output {
    /// The inode numbers that came with a delegation, if one was granted.
    pub fn inode_numbers(&self) -> Option<InodeNumbers> {
        nonzero(self.first_inode).map(|first| InodeNumbers { first: Ino(first) })
    }
}

impl Response {
    pub fn encode(self) -> Bytes {
        MutationReply::from(self).encode_to_vec().into()
    }

    pub fn decode(raw: Bytes) -> Result<Self, prost::DecodeError> {
        MutationReply::decode(raw).map(Self::from)
    }
}

impl From<Response> for MutationReply {
    fn from(response: Response) -> Self {
        let errno = response.errno().unwrap_or(0) as u32;
        let Response { request_id, index, is_leased, changed, result } = response;
        let request_id = request_id.unwrap_or(0);
        let wire = Self { errno, request_id, index, is_leased, changed, ..Self::default() };
        match result {
            Ok(output) => Self {
                records: output.records,
                before: output.before,
                exceeds_quota: output.exceeds_quota,
                replies: output.members.into_iter().map(Into::into).collect(),
                first_block: output.first_block,
                skipped_blocks: output.skipped_blocks,
                to_compact: output.rewrites.to_compact,
                to_pack: output.rewrites.to_pack,
                copied: output.copied,
                granted: output.granted,
                first_inode: output.first_inode,
                numbers: output.numbers,
                ..wire
            },
            Err(Failure::Refused(_)) => wire,
            Err(Failure::Conflict(conflict)) => {
                let (delegated, locked_by) = conflict.encode();
                Self { delegated, locked_by, ..wire }
            }
            Err(Failure::NeedsRemote { intent, keys }) => {
                Self { intent: intent.0, needs: keys, ..wire }
            }
            Err(Failure::QuotaReserved) => Self { is_reserved: true, ..wire },
        }
    }
}

impl From<MutationReply> for Response {
    fn from(wire: MutationReply) -> Self {
        let MutationReply { request_id, index, is_leased, changed, .. } = wire;
        let result = if let Some(conflict) = Conflict::decode(wire.delegated, wire.locked_by) {
            Err(Failure::Conflict(conflict))
        } else if wire.intent != 0 {
            Err(Failure::NeedsRemote { intent: IntentId(wire.intent), keys: wire.needs })
        } else if wire.is_reserved {
            Err(Failure::QuotaReserved)
        } else if wire.errno != 0 {
            Err(Failure::Refused(wire.errno as i32))
        } else {
            Ok(Output {
                records: wire.records,
                before: wire.before,
                exceeds_quota: wire.exceeds_quota,
                members: wire.replies.into_iter().map(Into::into).collect(),
                first_block: wire.first_block,
                skipped_blocks: wire.skipped_blocks,
                rewrites: Rewrites { to_compact: wire.to_compact, to_pack: wire.to_pack },
                copied: wire.copied,
                granted: wire.granted,
                first_inode: wire.first_inode,
                numbers: wire.numbers,
            })
        };
        Self { request_id: nonzero(request_id), index, is_leased, changed, result }
    }
}

impl From<()> for Output {
    fn from((): ()) -> Self {
        Self::default()
    }
}

impl Reply for () {
    fn decode(_: Option<FileAttributes>, _: Output) -> Option<Self> {
        Some(())
    }
}

impl Reply for FileAttributes {
    fn decode(target: Option<FileAttributes>, _: Output) -> Option<Self> {
        target
    }
}

impl Reply for Changed {
    fn decode(target: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self { attributes: target?, before: output.before })
    }
}

impl From<Rewrites> for Output {
    fn from(rewrites: Rewrites) -> Self {
        Self { rewrites, ..Self::default() }
    }
}

impl Reply for Written {
    fn decode(target: Option<FileAttributes>, output: Output) -> Option<Self> {
        let file = Changed { attributes: target?, before: output.before };
        Some(Self { file, rewrites: output.rewrites })
    }
}

impl From<Copied> for Output {
    fn from(Copied { len, rewrites }: Copied) -> Self {
        Self { copied: len, rewrites, ..Self::default() }
    }
}

impl Reply for Copied {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self { len: output.copied, rewrites: output.rewrites })
    }
}

impl From<BlockReservation> for Output {
    fn from(blocks: BlockReservation) -> Self {
        Self { first_block: blocks.first, skipped_blocks: !blocks.reserved, ..Self::default() }
    }
}

impl Reply for BlockReservation {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self { first: output.first_block, reserved: !output.skipped_blocks })
    }
}

impl From<Granted> for Output {
    fn from(Granted(granted): Granted) -> Self {
        Self { granted, ..Self::default() }
    }
}

impl Reply for Granted {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self(output.granted))
    }
}

impl From<InodeNumbers> for Output {
    fn from(numbers: InodeNumbers) -> Self {
        Self { first_inode: numbers.first.0, ..Self::default() }
    }
}

impl Reply for InodeNumbers {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        output.inode_numbers()
    }
}

impl From<Records> for Output {
    fn from(Records(records): Records) -> Self {
        Self { records, ..Self::default() }
    }
}

impl Reply for Records {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self(output.records))
    }
}

impl From<Numbers> for Output {
    fn from(Numbers(numbers): Numbers) -> Self {
        Self { numbers, ..Self::default() }
    }
}

impl Reply for Numbers {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(Self(output.numbers))
    }
}

impl From<Vec<Response>> for Output {
    fn from(members: Vec<Response>) -> Self {
        Self { members, ..Self::default() }
    }
}

impl Reply for Vec<Response> {
    fn decode(_: Option<FileAttributes>, output: Output) -> Option<Self> {
        Some(output.members)
    }
}
