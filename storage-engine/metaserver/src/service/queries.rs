//! Answers a read-only query from a snapshot of a partition.

use std::io;
use std::time::Duration;

use curve_api::file::mutation::Response;
use curve_api::file::query::{
    FileMap, Found, GarbagePage, HeldLock, OrphanPage, Page, ReadOnly, Reply, SessionReplies,
};
use curve_api::file::{CONTENTS_MAX, ENTRIES_MAX, IntentId, now_ns};
use curve_api::proto::{FileAttributes, ListDirectory, ReadFile};
use curve_types::{Ino, SessionId, VolumeId};

use crate::ops::data::blocks::shared_blocks;
use crate::ops::data::inline;
use crate::ops::trash;
use crate::record::access::{Abort, Records};
use crate::snapshots::exclusive::exclusive_bytes;
use crate::snapshots::{self, catalog};
use crate::table::{Partition, Table};
use crate::{
    RecordView, attributes, borrowed, changed_ranges, compare_import, conflicting_lock, export,
    file_pins, fragmented, garbage, list, list_cached, look_up, orphans, orphans_among, parent,
    quota_of, quota_share, reserved, shared, slices, small_files, stored_attributes, target,
    unfinished, used_imports, xattr, xattr_names,
};

/// Slices per reply. A part is never split across replies.
const SLICES_MAX: usize = 4096;
const BLOCKS_MAX: usize = 4096;
const FILES_MAX: usize = 256;
/// The age of the blocks in `DueGarbage`, which is longer than the timeout of a read. Only version
/// 0.3.0 sends that query: in `curve fs gc`, and until its collector has seen the change to format 1.
const GRACE_S: u32 = 300;

pub fn seconds_ago(seconds: u32) -> i64 {
    now_ns() - i64::from(seconds) * 1_000_000_000
}

/// The leader's state, as far as a query depends on it.
#[derive(Clone, Copy, Default)]
pub struct Conditions {
    /// Inline data above which cold files are packed.
    pub inline_bytes_max: u64,
    pub orphan_report_age: Option<Duration>,
    /// The sender reads a snapshot, which may have quotas that were removed since.
    pub is_for_snapshot: bool,
}

/// The inode that a query is about, if its reply is cacheable.
pub fn subject(query: &ReadOnly) -> Option<Ino> {
    match query {
        ReadOnly::LookUp(ino, _) | ReadOnly::Attributes(ino) => Some(*ino),
        ReadOnly::Read(ReadFile { ino, .. }) | ReadOnly::List(ListDirectory { ino, .. }) => {
            Some(Ino(*ino))
        }
        _ => None,
    }
}

/// Whether a query is about names, attributes or data, and so can read a snapshot.
pub fn reads_tree(query: &ReadOnly) -> bool {
    matches!(
        query,
        ReadOnly::LookUp(..)
            | ReadOnly::Attributes(_)
            | ReadOnly::List(_)
            | ReadOnly::Target(_)
            | ReadOnly::Xattr(..)
            | ReadOnly::XattrNames(_)
            | ReadOnly::Read(_)
            | ReadOnly::SmallFiles(_)
    )
}

/// Whether a reply can reveal a change of any inode, for example by omitting a deleted record.
/// Garbage collection depends on this: no mount may still cache a slice of a block that is listed.
pub fn is_scan(query: &ReadOnly) -> bool {
    !reads_tree(query)
        && !matches!(
            query,
            ReadOnly::Lock(_)
                | ReadOnly::OrphansAmong(_)
                | ReadOnly::Quota(_)
                | ReadOnly::QuotaShare(_)
                | ReadOnly::Cached(_)
                | ReadOnly::FilePins(_)
                | ReadOnly::Snapshots(_)
                | ReadOnly::SnapshotNamed(_)
                | ReadOnly::DueSnapshots
                | ReadOnly::Clock
                | ReadOnly::CompareImport(_)
                | ReadOnly::UsedImports(_)
                | ReadOnly::ExclusiveBytes(_)
                | ReadOnly::ExportRecords(_)
                | ReadOnly::ChangedRanges(_)
        )
}

/// What a query can read.
pub struct Source<'a> {
    pub table: &'a Table,
    pub volume: VolumeId,
    /// A snapshot of the partition, for the requesting session.
    pub snapshot: &'a Partition,
    /// The same records, through the tracker of the query's reads.
    pub records: &'a dyn Records,
    pub conditions: Conditions,
    /// How long a session has sent no keep-alive for its locks.
    pub lock_silence: &'a dyn Fn(u64) -> Duration,
}

pub fn run_query(source: &Source<'_>, query: ReadOnly) -> Result<Reply, Abort> {
    let Source { records: stored, conditions, .. } = *source;
    let view = &RecordView::new(stored, Vec::new())?;
    let partition = stored.partition();
    Ok(match query {
        ReadOnly::LookUp(directory, name) => {
            let ino = look_up(view, directory, &name)?;
            Reply::LookUp(Found { ino, attributes: known(view, ino)? })
        }
        ReadOnly::Attributes(ino) => Reply::Attributes(attributes(view, ino)?),
        ReadOnly::List(request) => Reply::List(page(view, request)?),
        ReadOnly::Target(ino) => Reply::Target(target(view, ino)?),
        ReadOnly::Xattr(ino, name) => Reply::Xattr(xattr(view, ino, &name)?),
        ReadOnly::XattrNames(ino) => Reply::XattrNames(xattr_names(view, ino)?),
        ReadOnly::Read(ReadFile { ino, at, len }) => Reply::Read(FileMap {
            attributes: attributes(view, Ino(ino))?,
            slices: slices(view, Ino(ino), at, len, SLICES_MAX)?,
        }),
        ReadOnly::Lock(request) => {
            let held = conflicting_lock(view, &request, source.lock_silence)?;
            Reply::Lock(held.map(|(lock, session)| HeldLock { lock, session: SessionId(session) }))
        }
        ReadOnly::Quota(ino) => {
            Reply::Quota(Some(Ino(quota_of(view, ino)?)).filter(|ino| ino.0 != 0))
        }
        ReadOnly::QuotaShare(directory) => Reply::QuotaShare(match quota_share(view, directory)? {
            None if conditions.is_for_snapshot => crate::ops::quota::removed(view, directory)?,
            share => share,
        }),
        ReadOnly::CachedReplies => Reply::CachedReplies(cached_replies(source)?),
        ReadOnly::Inodes(from) => Reply::Inodes(inodes(source.snapshot, from)?),
        ReadOnly::Orphans(from) => {
            let found = orphans(view, partition, from, now_ns()).take(FILES_MAX);
            let orphans = found.collect::<Result<_, _>>()?;
            Reply::Orphans(OrphanPage { orphans, report_age: conditions.orphan_report_age })
        }
        ReadOnly::OrphansAmong(inos) => {
            Reply::OrphansAmong(orphans_among(stored, now_ns(), &inos)?)
        }
        ReadOnly::OrphanReportAge => Reply::OrphanReportAge(conditions.orphan_report_age),
        ReadOnly::DueGarbage(from) => {
            Reply::DueGarbage(garbage_since(view, from, seconds_ago(GRACE_S))?)
        }
        ReadOnly::AllGarbage(from) => Reply::AllGarbage(garbage_since(view, from, i64::MAX)?),
        ReadOnly::Reserved(from) => Reply::Reserved(reserved(view, partition, from, BLOCKS_MAX)?),
        ReadOnly::Shared(from) => Reply::Shared(shared(view, partition, from, BLOCKS_MAX)?),
        ReadOnly::Intents(age_s) => {
            // After a step of the clock, an intent can appear to begin in the future.
            let since_ns = if age_s == 0 { i64::MAX } else { seconds_ago(age_s) };
            let intents = unfinished(stored, since_ns)?;
            Reply::Intents(intents.into_iter().map(IntentId).collect())
        }
        ReadOnly::Fragmented => Reply::Fragmented(fragmented(view, now_ns(), FILES_MAX)?),
        ReadOnly::Packable => {
            Reply::Packable(inline::packable(view, now_ns(), conditions.inline_bytes_max)?)
        }
        ReadOnly::Cached(request) => Reply::Cached(list_cached(view, now_ns(), &request)?),
        ReadOnly::Trashes(from) => Reply::Trashes(trash::list(view, from, BLOCKS_MAX)?),
        ReadOnly::FilePins(inos) => Reply::FilePins(file_pins(view, &inos)?),
        ReadOnly::Snapshots(from) => Reply::Snapshots(catalog::list(view, from)?),
        ReadOnly::SnapshotNamed(name) => Reply::SnapshotNamed(catalog::named(view, &name)?),
        ReadOnly::ExportRecords(range) => {
            let next_ino = source.snapshot.next_inode().map_err(Abort::Read)?;
            Reply::ExportRecords(export(source.snapshot, &range, next_ino)?)
        }
        ReadOnly::ChangedRanges(page) => Reply::ChangedRanges(changed_ranges(view, page)?),
        ReadOnly::Clock => Reply::Clock(now_ns()),
        ReadOnly::CompareImport(request) => Reply::CompareImport(compare_import(view, &request)?),
        ReadOnly::UsedImports(from) => Reply::UsedImports(used_imports(source.snapshot, from)?),
        ReadOnly::SmallFiles(near) => Reply::SmallFiles(small_files(view, near)?),
        ReadOnly::ExclusiveBytes(from) => Reply::ExclusiveBytes(exclusive_bytes(view, from)?),
        ReadOnly::SnapshotIds(from) => Reply::SnapshotIds(snapshots::ids(view, from)?),
        ReadOnly::DueSnapshots => Reply::DueSnapshots(snapshots::due_snapshots(view, now_ns())?),
        ReadOnly::SharedBlocks(from) => Reply::SharedBlocks(shared_blocks(view, from, BLOCKS_MAX)?),
    })
}

/// An agent that resumes the mount must give the kernel the same results as its predecessor.
fn cached_replies(source: &Source<'_>) -> Result<SessionReplies, Abort> {
    let session = SessionId(source.records.session());
    let cached = source.table.replies(source.volume, session).map_err(Abort::Read)?;
    let last_sequence = cached.last_key_value().map_or(0, |(number, _)| *number);
    let mut responses = Vec::new();
    for raw in cached.into_values() {
        let mut response =
            Response::decode(raw).map_err(|error| Abort::Read(io::Error::other(error)))?;
        crate::service::admission::report_refusals(&mut response);
        let members = response.result.as_mut().map(|output| std::mem::take(&mut output.members));
        let members = members.unwrap_or_default();
        for mut response in [response].into_iter().chain(members) {
            // Keep only the target inode, so that all responses fit into one frame.
            response.changed.truncate(1);
            if let Ok(output) = &mut response.result {
                output.records.clear();
            }
            responses.extend(response.request_id.and(Some(response)));
        }
    }
    Ok(SessionReplies { responses, last_sequence })
}

/// A page of all inodes, whether or not they are locked or delegated.
fn inodes(stored: &Partition, from: Ino) -> Result<Vec<FileAttributes>, Abort> {
    let inos = stored.inodes(from, ENTRIES_MAX)?;
    inos.into_iter().map(|ino| stored_attributes(stored, ino)).collect()
}

/// An inode's attributes, if they can be read now.
fn known(partition: &dyn Records, ino: Ino) -> Result<Option<FileAttributes>, Abort> {
    match attributes(partition, ino) {
        Err(Abort::Remote(_) | Abort::Delegated(_) | Abort::Locked(_)) => Ok(None),
        found => found.map(Some),
    }
}

fn page(partition: &dyn Records, request: ListDirectory) -> Result<Page, Abort> {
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
    let directory = Some(attributes(partition, Ino(ino))?);
    Ok(Page { parent: parent(partition, Ino(ino))?, directory, entries })
}

fn garbage_since(partition: &dyn Records, from: u64, since_ns: i64) -> Result<GarbagePage, Abort> {
    let blocks = garbage(partition, partition.partition(), from, since_ns, BLOCKS_MAX)?;
    let borrowed = borrowed(partition, &blocks)?.into_iter().map(|(block, _)| block).collect();
    Ok(GarbagePage { blocks, borrowed })
}
