//! Converts queries and their responses to and from the messages of `fs.proto`. No other code knows
//! which field of `QueryReply` answers which query.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{Ino, SessionId};
use nix::libc;
use prost::Message;

use super::{
    CachePage, Failure, FileMap, Found, GarbagePage, HeldLock, Kind, LeaderUpdate, OrphanPage,
    Page, ReadOnly, Renewal, Reply, Response, SessionReplies,
};
use crate::file::{Conflict, IntentId};
use crate::proto::query::Kind as Wire;
use crate::proto::{FileName, Inos, QueryReply};

impl From<Kind> for Wire {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::ReadOnly(query) => query.into(),
            Kind::LeaderUpdate(LeaderUpdate::Renew(lease)) => Self::Renew(lease),
            Kind::LeaderUpdate(LeaderUpdate::ReportOrphans(number)) => {
                Self::ReportedOrphans(number.get())
            }
            Kind::LeaderUpdate(LeaderUpdate::ReportIdle) => Self::ReportedOrphans(0),
            Kind::LeaderUpdate(LeaderUpdate::LockWait(wait)) => Self::LockWait(wait),
            Kind::LeaderUpdate(LeaderUpdate::LockClosing(lock)) => Self::LockClosing(lock),
            Kind::LeaderUpdate(LeaderUpdate::ClaimFetch(claim)) => Self::ClaimFetch(claim),
            Kind::LeaderUpdate(LeaderUpdate::Delegations(ino)) => Self::Delegations(ino.0),
        }
    }
}

impl From<ReadOnly> for Wire {
    fn from(query: ReadOnly) -> Self {
        match query {
            ReadOnly::LookUp(Ino(ino), name) => Self::LookUp(FileName { ino, name }),
            ReadOnly::Attributes(ino) => Self::Attributes(ino.0),
            ReadOnly::List(page) => Self::List(page),
            ReadOnly::Target(ino) => Self::Target(ino.0),
            ReadOnly::Xattr(Ino(ino), name) => Self::Xattr(FileName { ino, name }),
            ReadOnly::XattrNames(ino) => Self::XattrNames(ino.0),
            ReadOnly::Read(range) => Self::Read(range),
            ReadOnly::Lock(lock) => Self::Lock(lock),
            ReadOnly::Quota(ino) => Self::Quota(ino.0),
            ReadOnly::QuotaShare(directory) => Self::QuotaShare(directory.0),
            ReadOnly::CachedReplies => Self::CachedReplies(true),
            ReadOnly::Inodes(from) => Self::Inodes(from.0),
            ReadOnly::Orphans(from) => Self::Orphans(from),
            ReadOnly::OrphansAmong(inos) => Self::OrphansAmong(Inos { inos }),
            // Every page of orphans has the age, and this one is empty.
            ReadOnly::OrphanReportAge => Self::Orphans(Ino::NUMBER_MAX),
            ReadOnly::DueGarbage(from) => Self::DueGarbage(from),
            ReadOnly::AllGarbage(from) => Self::AllGarbage(from),
            ReadOnly::Reserved(from) => Self::Reserved(from),
            ReadOnly::Shared(from) => Self::Shared(from),
            ReadOnly::Intents(age_s) => Self::Intents(age_s),
            ReadOnly::Fragmented => Self::Fragmented(true),
            ReadOnly::Packable => Self::Packable(true),
            ReadOnly::Cached(selection) => Self::Cached(selection),
            ReadOnly::Trashes(from) => Self::Trashes(from.0),
            ReadOnly::FilePins(inos) => Self::FilePins(Inos { inos }),
            ReadOnly::Snapshots(from) => Self::Snapshots(from),
            ReadOnly::SnapshotNamed(name) => Self::SnapshotNamed(name),
            ReadOnly::SnapshotIds(from) => Self::SnapshotIds(from),
            ReadOnly::DueSnapshots => Self::DueSnapshots(true),
            ReadOnly::Clock => Self::Clock(true),
            ReadOnly::CompareImport(args) => Self::CompareImport(args),
            ReadOnly::UsedImports(from) => Self::UsedImports(from.0),
            ReadOnly::SmallFiles(near) => Self::SmallFiles(near.0),
            ReadOnly::ExclusiveBytes(from) => Self::ExclusiveBytes(from),
            ReadOnly::ExportRecords(range) => Self::ExportRecords(range),
            ReadOnly::ChangedRanges(page) => Self::ChangedRanges(page),
            ReadOnly::SharedBlocks(from) => Self::SharedBlocks(from),
        }
    }
}

impl From<Wire> for Kind {
    fn from(wire: Wire) -> Self {
        Self::ReadOnly(match wire {
            Wire::Renew(lease) => return Self::LeaderUpdate(LeaderUpdate::Renew(lease)),
            Wire::ReportedOrphans(number) => {
                let report = NonZeroU64::new(number).map(LeaderUpdate::ReportOrphans);
                return Self::LeaderUpdate(report.unwrap_or(LeaderUpdate::ReportIdle));
            }
            Wire::LockWait(wait) => return Self::LeaderUpdate(LeaderUpdate::LockWait(wait)),
            Wire::LockClosing(lock) => return Self::LeaderUpdate(LeaderUpdate::LockClosing(lock)),
            Wire::ClaimFetch(claim) => return Self::LeaderUpdate(LeaderUpdate::ClaimFetch(claim)),
            Wire::Delegations(ino) => {
                return Self::LeaderUpdate(LeaderUpdate::Delegations(Ino(ino)));
            }
            Wire::LookUp(FileName { ino, name }) => ReadOnly::LookUp(Ino(ino), name),
            Wire::Attributes(ino) => ReadOnly::Attributes(Ino(ino)),
            Wire::List(page) => ReadOnly::List(page),
            Wire::Target(ino) => ReadOnly::Target(Ino(ino)),
            Wire::Xattr(FileName { ino, name }) => ReadOnly::Xattr(Ino(ino), name),
            Wire::XattrNames(ino) => ReadOnly::XattrNames(Ino(ino)),
            Wire::Read(range) => ReadOnly::Read(range),
            Wire::Lock(lock) => ReadOnly::Lock(lock),
            Wire::Quota(ino) => ReadOnly::Quota(Ino(ino)),
            Wire::QuotaShare(directory) => ReadOnly::QuotaShare(Ino(directory)),
            Wire::CachedReplies(_) => ReadOnly::CachedReplies,
            Wire::Inodes(from) => ReadOnly::Inodes(Ino(from)),
            Wire::Orphans(Ino::NUMBER_MAX) => ReadOnly::OrphanReportAge,
            Wire::Orphans(from) => ReadOnly::Orphans(from),
            Wire::OrphansAmong(Inos { inos }) => ReadOnly::OrphansAmong(inos),
            Wire::DueGarbage(from) => ReadOnly::DueGarbage(from),
            Wire::AllGarbage(from) => ReadOnly::AllGarbage(from),
            Wire::Reserved(from) => ReadOnly::Reserved(from),
            Wire::Shared(from) => ReadOnly::Shared(from),
            Wire::Intents(age_s) => ReadOnly::Intents(age_s),
            Wire::Fragmented(_) => ReadOnly::Fragmented,
            Wire::Packable(_) => ReadOnly::Packable,
            Wire::Cached(selection) => ReadOnly::Cached(selection),
            Wire::Trashes(from) => ReadOnly::Trashes(Ino(from)),
            Wire::FilePins(Inos { inos }) => ReadOnly::FilePins(inos),
            Wire::Snapshots(from) => ReadOnly::Snapshots(from),
            Wire::SnapshotNamed(name) => ReadOnly::SnapshotNamed(name),
            Wire::SnapshotIds(from) => ReadOnly::SnapshotIds(from),
            Wire::DueSnapshots(_) => ReadOnly::DueSnapshots,
            Wire::Clock(_) => ReadOnly::Clock,
            Wire::CompareImport(args) => ReadOnly::CompareImport(args),
            Wire::UsedImports(from) => ReadOnly::UsedImports(Ino(from)),
            Wire::SmallFiles(near) => ReadOnly::SmallFiles(Ino(near)),
            Wire::ExclusiveBytes(from) => ReadOnly::ExclusiveBytes(from),
            Wire::ExportRecords(range) => ReadOnly::ExportRecords(range),
            Wire::ChangedRanges(page) => ReadOnly::ChangedRanges(page),
            Wire::SharedBlocks(from) => ReadOnly::SharedBlocks(from),
        })
    }
}

impl From<Response> for QueryReply {
    fn from(Response { index, is_leased, result }: Response) -> Self {
        let mut wire = Self { index, is_leased, ..Self::default() };
        match result {
            Ok(reply) => encode_reply(reply, &mut wire),
            Err(failure) => {
                wire.errno = failure.errno() as u32;
                if let Failure::Conflict(conflict) = failure {
                    (wire.delegated, wire.locked_by) = conflict.encode();
                }
            }
        }
        wire
    }
}

fn encode_reply(reply: Reply, wire: &mut QueryReply) {
    let millis = |age: Duration| age.as_millis() as u64;
    match reply {
        Reply::LookUp(Found { ino, attributes }) => {
            wire.ino = ino.0;
            wire.attributes = attributes;
        }
        Reply::Attributes(attributes) => wire.attributes = Some(attributes),
        Reply::List(Page { parent, directory, entries }) => {
            wire.ino = parent.0;
            wire.attributes = directory;
            wire.entries = entries;
        }
        Reply::Target(value) | Reply::Xattr(value) => wire.value = value,
        Reply::XattrNames(names) => wire.names = names,
        Reply::Read(FileMap { attributes, slices }) => {
            wire.attributes = Some(attributes);
            wire.slices = slices;
        }
        Reply::Lock(held) => {
            wire.lock = held.map(|held| held.lock);
            wire.lock_session = held.map_or(0, |held| held.session.0);
        }
        Reply::Quota(directory) => wire.ino = directory.map_or(0, |directory| directory.0),
        Reply::QuotaShare(share) => wire.quota_share = share,
        Reply::CachedReplies(SessionReplies { responses, last_sequence }) => {
            wire.cached_replies = responses.into_iter().map(Into::into).collect();
            wire.last_sequence = last_sequence;
        }
        Reply::Inodes(inodes) => wire.inodes = inodes,
        Reply::Orphans(OrphanPage { orphans, report_age }) => {
            wire.orphans = orphans;
            wire.reported_ago_ms = report_age.map(millis);
        }
        Reply::OrphansAmong(orphans) => wire.orphans = orphans,
        Reply::OrphanReportAge(age) => wire.reported_ago_ms = age.map(millis),
        Reply::DueGarbage(page) | Reply::AllGarbage(page) => {
            wire.blocks = page.blocks;
            wire.borrowed_blocks = page.borrowed;
        }
        Reply::Reserved(blocks) | Reply::Shared(blocks) => wire.blocks = blocks,
        Reply::Intents(intents) => wire.intents = intents.iter().map(|intent| intent.0).collect(),
        Reply::Fragmented(files) => wire.fragmented = files,
        Reply::Packable(files) => wire.packable = files,
        Reply::Cached(CachePage { blocks, total_bytes }) => {
            wire.cached = blocks;
            wire.cached_bytes = total_bytes;
        }
        Reply::Trashes(inos) => wire.blocks = inos.iter().map(|ino| ino.0).collect(),
        Reply::FilePins(pins) => wire.file_pins = pins,
        Reply::Snapshots(snapshots) => wire.snapshots = snapshots,
        Reply::SnapshotNamed(snapshot) => wire.snapshots = vec![snapshot],
        Reply::SnapshotIds(ids) | Reply::DueSnapshots(ids) => wire.numbers = ids,
        Reply::SharedBlocks(blocks) => wire.shared_blocks = blocks,
        Reply::Clock(now_ns) => wire.now_ns = now_ns,
        Reply::ExportRecords(exported) => wire.exported = Some(exported),
        Reply::ChangedRanges(numbers) | Reply::CompareImport(numbers) => wire.numbers = numbers,
        Reply::UsedImports((ids, next)) => {
            (wire.numbers, wire.next_ino) = (ids, next.map(|it| it.0))
        }
        Reply::ExclusiveBytes((bytes, next)) => {
            wire.numbers = [bytes].into_iter().chain(next).collect()
        }
        Reply::SmallFiles(maps) => {
            wire.inodes = maps.iter().map(|map| map.attributes).collect();
            wire.slices = maps.into_iter().flat_map(|map| map.slices).collect();
        }
        Reply::Delegations(inos) => wire.numbers = inos.iter().map(|ino| ino.0).collect(),
        Reply::Renew(Renewal { invalidations, accepts_inline }) => {
            wire.is_leased = invalidations.is_some();
            wire.invalidations = invalidations.unwrap_or_default();
            wire.accepts_inline = accepts_inline;
        }
        Reply::ReportOrphans(()) | Reply::ReportIdle(()) => {}
        Reply::LockWait(()) | Reply::LockClosing(()) | Reply::ClaimFetch(()) => {}
    }
}

impl Response {
    pub fn encode(self) -> Bytes {
        QueryReply::from(self).encode_to_vec().into()
    }

    /// Decodes the response to `query`. One that lacks a required field counts as `EIO`.
    pub fn decode(query: &Kind, raw: Bytes) -> Result<Self, prost::DecodeError> {
        let wire = QueryReply::decode(raw)?;
        let QueryReply { index, is_leased, errno, .. } = wire;
        let result = match (Conflict::decode(wire.delegated, wire.locked_by), query) {
            (Some(conflict), _) => Err(Failure::Conflict(conflict)),
            _ if errno != 0 => Err(Failure::Refused(errno as i32)),
            (None, Kind::LeaderUpdate(update)) => Ok(decode_update(update, wire)),
            (None, Kind::ReadOnly(query)) => {
                decode_read(query, wire).ok_or(Failure::Refused(libc::EIO))
            }
        };
        // In the reply to a renewal, the field is about the lease itself.
        Ok(Self { index, is_leased: is_leased && matches!(query, Kind::ReadOnly(_)), result })
    }
}

fn decode_update(update: &LeaderUpdate, wire: QueryReply) -> Reply {
    match update {
        LeaderUpdate::Renew(_) => Reply::Renew(Renewal {
            invalidations: wire.is_leased.then_some(wire.invalidations),
            accepts_inline: wire.accepts_inline,
        }),
        LeaderUpdate::ReportOrphans(_) => Reply::ReportOrphans(()),
        LeaderUpdate::ReportIdle => Reply::ReportIdle(()),
        LeaderUpdate::LockWait(_) => Reply::LockWait(()),
        LeaderUpdate::LockClosing(_) => Reply::LockClosing(()),
        LeaderUpdate::ClaimFetch(_) => Reply::ClaimFetch(()),
        LeaderUpdate::Delegations(_) => {
            Reply::Delegations(wire.numbers.into_iter().map(Ino).collect())
        }
    }
}

fn decode_read(query: &ReadOnly, wire: QueryReply) -> Option<Reply> {
    let QueryReply { attributes, blocks, borrowed_blocks: borrowed, orphans, .. } = wire;
    let ino = Ino(wire.ino);
    let report_age = wire.reported_ago_ms.map(Duration::from_millis);
    Some(match query {
        ReadOnly::LookUp(..) => Reply::LookUp(Found { ino, attributes }),
        ReadOnly::Attributes(_) => Reply::Attributes(attributes?),
        ReadOnly::List(_) => {
            Reply::List(Page { parent: ino, directory: attributes, entries: wire.entries })
        }
        ReadOnly::Target(_) => Reply::Target(wire.value),
        ReadOnly::Xattr(..) => Reply::Xattr(wire.value),
        ReadOnly::XattrNames(_) => Reply::XattrNames(wire.names),
        ReadOnly::Read(_) => Reply::Read(FileMap { attributes: attributes?, slices: wire.slices }),
        ReadOnly::Lock(_) => {
            let session = SessionId(wire.lock_session);
            Reply::Lock(wire.lock.map(|lock| HeldLock { lock, session }))
        }
        ReadOnly::Quota(_) => Reply::Quota((ino.0 != 0).then_some(ino)),
        ReadOnly::QuotaShare(_) => Reply::QuotaShare(wire.quota_share),
        ReadOnly::CachedReplies => Reply::CachedReplies(SessionReplies {
            responses: wire.cached_replies.into_iter().map(Into::into).collect(),
            last_sequence: wire.last_sequence,
        }),
        ReadOnly::Inodes(_) => Reply::Inodes(wire.inodes),
        ReadOnly::Orphans(_) => Reply::Orphans(OrphanPage { orphans, report_age }),
        ReadOnly::OrphansAmong(_) => Reply::OrphansAmong(orphans),
        ReadOnly::OrphanReportAge => Reply::OrphanReportAge(report_age),
        ReadOnly::DueGarbage(_) => Reply::DueGarbage(GarbagePage { blocks, borrowed }),
        ReadOnly::AllGarbage(_) => Reply::AllGarbage(GarbagePage { blocks, borrowed }),
        ReadOnly::Reserved(_) => Reply::Reserved(blocks),
        ReadOnly::Shared(_) => Reply::Shared(blocks),
        ReadOnly::Intents(_) => Reply::Intents(wire.intents.into_iter().map(IntentId).collect()),
        ReadOnly::Fragmented => Reply::Fragmented(wire.fragmented),
        ReadOnly::Packable => Reply::Packable(wire.packable),
        ReadOnly::Cached(_) => {
            Reply::Cached(CachePage { blocks: wire.cached, total_bytes: wire.cached_bytes })
        }
        ReadOnly::Trashes(_) => Reply::Trashes(blocks.into_iter().map(Ino).collect()),
        ReadOnly::FilePins(_) => Reply::FilePins(wire.file_pins),
        ReadOnly::Clock => Reply::Clock(wire.now_ns),
        ReadOnly::CompareImport(_) => Reply::CompareImport(wire.numbers),
        ReadOnly::UsedImports(_) => Reply::UsedImports((wire.numbers, wire.next_ino.map(Ino))),
        ReadOnly::ExclusiveBytes(_) => {
            let bytes = wire.numbers.first().copied().unwrap_or(0);
            Reply::ExclusiveBytes((bytes, wire.numbers.get(1).copied()))
        }
        ReadOnly::SmallFiles(_) => {
            let map = |(attributes, slice)| FileMap { attributes, slices: vec![slice] };
            Reply::SmallFiles(wire.inodes.into_iter().zip(wire.slices).map(map).collect())
        }
        ReadOnly::ExportRecords(_) => Reply::ExportRecords(wire.exported?),
        ReadOnly::ChangedRanges(_) => Reply::ChangedRanges(wire.numbers),
        ReadOnly::Snapshots(_) => Reply::Snapshots(wire.snapshots),
        ReadOnly::SnapshotNamed(_) => Reply::SnapshotNamed(wire.snapshots.into_iter().next()?),
        ReadOnly::SnapshotIds(_) => Reply::SnapshotIds(wire.numbers),
        ReadOnly::DueSnapshots => Reply::DueSnapshots(wire.numbers),
        ReadOnly::SharedBlocks(_) => Reply::SharedBlocks(wire.shared_blocks),
    })
}
