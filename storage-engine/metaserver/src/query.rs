//! Answers a query from a snapshot of a partition.

use std::io;

use curve_types::{Ino, SessionId, VolumeId};
use curve_wire::file::{CONTENTS_MAX, ENTRIES_MAX, now_ns};
use curve_wire::proto::{
    FileAttributes, FileName, ListDirectory, MutationReply, Query, QueryReply, ReadFile,
    query::Kind,
};
use prost::Message;

use crate::file_locks::BEFORE_ANY_TIMEOUT_NS;
use crate::table::{Partition, Table};
use crate::transaction::{Abort, Records};
use crate::{
    Errno, RecordView, attributes, borrowed, conflicting_lock, fragmented, garbage, inline, list,
    look_up, orphans, orphans_among, parent, quota_of, quota_share, reserved, shared, slices,
    stored_attributes, target, unfinished, xattr, xattr_names,
};
use crate::{file_pins, list_cached, trash};

/// Slices per reply. A part is never split across replies.
const SLICES_MAX: usize = 4096;
const BLOCKS_MAX: usize = 4096;
const FILES_MAX: usize = 256;
/// Delay before an unreferenced block is deleted in format 0. Longer than the timeout of a read.
const GRACE_S: u32 = 300;

pub fn seconds_ago(seconds: u32) -> i64 {
    now_ns() - i64::from(seconds) * 1_000_000_000
}

/// The leader's state, as far as a query depends on it.
#[derive(Clone, Copy, Default)]
pub struct Conditions {
    pub is_in_lock_grace: bool,
    /// Inline data above which cold files are packed.
    pub inline_bytes_max: u64,
    pub reported_ago_ms: Option<u64>,
}

/// The inode that a query is about, if its reply is cacheable.
pub fn subject(query: &Query) -> Option<Ino> {
    match &query.kind {
        Some(Kind::LookUp(FileName { ino, .. }) | Kind::Attributes(ino)) => Some(Ino(*ino)),
        Some(Kind::Read(ReadFile { ino, .. }) | Kind::List(ListDirectory { ino, .. })) => {
            Some(Ino(*ino))
        }
        _ => None,
    }
}

/// Whether a reply can reveal a change of any inode, for example by omitting a deleted record.
/// Garbage collection depends on this: no mount may still cache a slice of a block that is listed.
pub fn is_scan(query: &Query) -> bool {
    !matches!(
        query.kind,
        Some(
            Kind::LookUp(_)
                | Kind::Attributes(_)
                | Kind::List(_)
                | Kind::Target(_)
                | Kind::Xattr(_)
                | Kind::XattrNames(_)
                | Kind::Read(_)
                | Kind::Lock(_)
                | Kind::UnnamedOf(_)
                | Kind::Quota(_)
                | Kind::QuotaShare(_)
                | Kind::Cached(_)
                | Kind::FilePins(_)
        )
    )
}

/// A session's cached replies. An agent that resumes the mount must give the kernel the same
/// results.
pub fn cached_replies(
    table: &Table,
    volume: VolumeId,
    session: SessionId,
) -> Result<QueryReply, Abort> {
    let answers = table.replies(volume, session).map_err(Abort::Read)?;
    let last_change = answers.last_key_value().map_or(0, |(number, _)| *number);
    let mut answered = Vec::new();
    for reply in answers.into_values() {
        let reply = MutationReply::decode(reply);
        let mut reply = reply.map_err(|error| Abort::Read(io::Error::other(error)))?;
        crate::admission::report_refusals(&mut reply);
        let several = std::mem::take(&mut reply.answers);
        let all = [reply].into_iter().chain(several).filter(|reply| reply.asked != 0);
        // Keep only the target inode, so that all replies fit into one frame.
        answered.extend(all.map(|mut reply| {
            reply.changed.truncate(1);
            reply.records.clear();
            reply
        }));
    }
    Ok(QueryReply { answered, last_change, ..QueryReply::default() })
}

/// A page of all inodes, whether or not they are locked or delegated.
pub fn inodes(stored: &Partition, from: u64) -> Result<QueryReply, Abort> {
    let inos = stored.inodes(Ino(from), ENTRIES_MAX)?;
    let inodes = inos.into_iter().map(|ino| stored_attributes(stored, ino));
    Ok(QueryReply { inodes: inodes.collect::<Result<_, _>>()?, ..QueryReply::default() })
}

/// Runs any other query against a snapshot of a partition.
pub fn run_query(
    stored: &dyn Records,
    query: Query,
    conditions: Conditions,
) -> Result<QueryReply, Abort> {
    let (partition, number) = (&RecordView::new(stored, Vec::new())?, stored.partition());
    let mut reply = QueryReply::default();
    match query.kind.ok_or(Errno::EINVAL)? {
        Kind::LookUp(FileName { ino, name }) => {
            let found = look_up(partition, Ino(ino), &name)?;
            (reply.ino, reply.attributes) = (found.0, known(partition, found)?);
        }
        Kind::Attributes(ino) => reply.attributes = Some(attributes(partition, Ino(ino))?),
        Kind::List(request) => return page(partition, request),
        Kind::Target(ino) => reply.value = target(partition, Ino(ino))?,
        Kind::Xattr(FileName { ino, name }) => reply.value = xattr(partition, Ino(ino), &name)?,
        Kind::XattrNames(ino) => reply.names = xattr_names(partition, Ino(ino))?,
        Kind::Read(ReadFile { ino, at, len }) => {
            reply.attributes = Some(attributes(partition, Ino(ino))?);
            reply.slices = slices(partition, Ino(ino), at, len, SLICES_MAX)?;
        }
        Kind::Garbage(from) => return garbage_since(partition, from, seconds_ago(GRACE_S)),
        Kind::Waiting(from) => return garbage_since(partition, from, i64::MAX),
        Kind::Packable(_) => {
            reply.packable = inline::packable(partition, now_ns(), conditions.inline_bytes_max)?
        }
        Kind::Reserved(from) => {
            reply.blocks = reserved(partition, number, from, BLOCKS_MAX)?;
        }
        Kind::Shared(from) => {
            reply.blocks = shared(partition, number, from, BLOCKS_MAX)?;
        }
        Kind::Lock(request) => {
            let now = if conditions.is_in_lock_grace { BEFORE_ANY_TIMEOUT_NS } else { now_ns() };
            if let Some((lock, session)) =
                conflicting_lock(partition, now, stored.session(), &request)?
            {
                (reply.lock, reply.lock_session) = (Some(lock), session);
            }
        }
        Kind::Answered(_)
        | Kind::Inodes(_)
        | Kind::Renew(_)
        | Kind::ReportedOrphans(_)
        | Kind::LockWait(_)
        | Kind::ClaimFetch(_) => {
            return Err(Errno::EINVAL.into());
        }
        Kind::Cached(request) => return list_cached(partition, now_ns(), &request),
        Kind::FilePins(request) => reply.file_pins = file_pins(partition, &request.inos)?,
        Kind::Trashes(from) => reply.blocks = trash::list(partition, from, BLOCKS_MAX)?,
        Kind::Quota(ino) => reply.ino = quota_of(partition, Ino(ino))?,
        Kind::QuotaShare(ino) => reply.quota_share = quota_share(partition, Ino(ino))?,
        Kind::Unfinished(age_s) => reply.intents = unfinished(stored, seconds_ago(age_s))?,
        Kind::Fragmented(_) => reply.fragmented = fragmented(partition, now_ns(), FILES_MAX)?,
        Kind::UnnamedOf(request) => reply.unnamed = orphans_among(stored, now_ns(), &request.inos)?,
        Kind::Unnamed(from) => {
            reply.reported_ago_ms = conditions.reported_ago_ms;
            let found = orphans(partition, number, from, now_ns());
            reply.unnamed = found.take(FILES_MAX).collect::<Result<_, _>>()?;
        }
    }
    Ok(reply)
}

/// An inode's attributes, if they can be read now.
fn known(partition: &dyn Records, ino: Ino) -> Result<Option<FileAttributes>, Abort> {
    match attributes(partition, ino) {
        Err(Abort::Remote(_) | Abort::Delegated(_) | Abort::Locked(_)) => Ok(None),
        found => found.map(Some),
    }
}

fn page(partition: &dyn Records, request: ListDirectory) -> Result<QueryReply, Abort> {
    let ListDirectory { ino, cookie, count_max, with_attributes, with_contents } = request;
    let count_max =
        count_max.clamp(1, if with_contents { CONTENTS_MAX } else { ENTRIES_MAX as u32 });
    let mut entries = list(partition, Ino(ino), cookie, count_max as usize)?;
    for entry in entries.iter_mut().filter(|_| with_attributes) {
        entry.attributes = known(partition, Ino(entry.ino))?;
        if let Some(file) = entry.attributes.filter(|_| with_contents) {
            entry.contents = inline::contents(partition, &file)?;
        }
    }
    // The mount uses the directory's timestamp to tell whether pages are consistent.
    let attributes = Some(attributes(partition, Ino(ino))?);
    Ok(QueryReply {
        ino: parent(partition, Ino(ino))?.0,
        attributes,
        entries,
        ..QueryReply::default()
    })
}

fn garbage_since(partition: &dyn Records, from: u64, since_ns: i64) -> Result<QueryReply, Abort> {
    let blocks = garbage(partition, partition.partition(), from, since_ns, BLOCKS_MAX)?;
    let borrowed_blocks =
        borrowed(partition, &blocks)?.into_iter().map(|(block, _)| block).collect();
    Ok(QueryReply { blocks, borrowed_blocks, ..QueryReply::default() })
}
