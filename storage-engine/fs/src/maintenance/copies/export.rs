//! Writes one metadata copy. It reuses those segments of the previous copy in whose inodes nothing
//! has changed, and holds one segment and two indexes in memory.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use curve_api::feature_level::Feature;
use curve_api::file::{CHANGED_RANGE_LEN, PARTITIONS_MAX, query};
use curve_api::proto::{
    ChangedRanges, CopyIndex, CopyObject, CopySegment, ExportRecords, FileRecord, FileSnapshot,
    Import, ImportStatus, MetadataCopy, PartitionIndex, SegmentEntry, SharedBlock, UnusedNumbers,
};
use curve_types::Ino;
use prost::Message;

use super::store::CopyStore;
use crate::error::{FsError, if_exists, malformed};
use crate::maintenance::trash::trash_directories;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// A segment ends after this many bytes, before compression. Any change in it rewrites it.
const SEGMENT_BYTES: usize = 1 << 20;
/// Each copy reads one in this many of the segments that it reuses, so that damage in the bucket
/// is not handed on for ever: by default, all are read within a week.
const VERIFIED_ONE_IN: u64 = 168;

pub struct Export<'a> {
    pub session: &'a MetadataSession,
    pub store: CopyStore<'a>,
    /// The objects that the bucket had before.
    pub stored: &'a HashSet<CopyObject>,
    pub number: u64,
    pub snapshot: &'a FileSnapshot,
}

impl Export<'_> {
    /// `base` is the previous copy, and the id of its snapshot.
    pub async fn run(&self, base: Option<(&MetadataCopy, u64)>) -> Result<MetadataCopy, FsError> {
        let mut previous = CopyIndex::default();
        if let Some(index) = base.and_then(|(copy, _)| copy.index.as_ref()) {
            previous = self.store.get_if_intact(index).await?.unwrap_or_default();
        }
        let mut index = CopyIndex::default();
        let mut previous = previous.partitions.into_iter();
        for partition in 0..self.snapshot.partitions as u16 {
            let segments = previous.next().unwrap_or_default().segments;
            let changed = match base {
                Some((_, snapshot)) => if_exists(self.changed(partition, snapshot).await)?,
                None => None,
            };
            index.partitions.push(self.partition(partition, segments, changed).await?);
        }
        index.trashes = trash_directories(self.session).await?.iter().map(|ino| ino.0).collect();
        let info = self.session.fetch_info().await?;
        let usage = self.snapshot.quota.unwrap_or_default();
        let has_settings = Feature::CopiedSettings.is_enabled_at(info.feature_level);
        let settings = info.policy.filter(|_| has_settings).unwrap_or_default();
        let copy = MetadataCopy {
            trash: settings.trash,
            schedule: settings.copies,
            imports: settings.imports.into_iter().map(restorable).collect(),
            number: self.number,
            created_unix_ms: (self.snapshot.created_ns / 1_000_000).max(0) as u64,
            name: info.name,
            partitions: self.snapshot.partitions,
            has_pool: !info.data_volume.is_empty(),
            bytes: usage.bytes,
            inodes: usage.inodes,
            index: Some(self.put(&index).await?),
            ..MetadataCopy::default()
        };
        self.store.commit(&copy).await
    }

    async fn put(&self, message: &impl Message) -> Result<CopyObject, FsError> {
        self.store.put(self.number, message, |object| self.stored.contains(object)).await
    }

    /// The first inodes of the ranges that have changed since a snapshot.
    async fn changed(&self, partition: u16, snapshot: u64) -> Result<BTreeSet<u64>, FsError> {
        let mut all = BTreeSet::new();
        loop {
            let from = all.last().map_or(0, |last| last + 1);
            let page = query::ChangedRanges(ChangedRanges { snapshot, from });
            let page = self.session.query(Request::INTERNAL, Ino::new(partition, 0), page).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Without `changed`, nothing of `previous` is reused.
    async fn partition(
        &self,
        partition: u16,
        previous: Vec<SegmentEntry>,
        changed: Option<BTreeSet<u64>>,
    ) -> Result<PartitionIndex, FsError> {
        let mut segments = Vec::new();
        // The start of the records that have no segment yet, if there are any.
        let mut open = previous.is_empty().then_some(None);
        for (position, entry) in previous.iter().enumerate() {
            let is_reusable =
                changed.as_ref().is_some_and(|it| is_reusable(&previous, position, it));
            if !is_reusable || !self.is_intact(entry, position as u64).await? {
                open.get_or_insert_with(|| entry.first.clone());
                continue;
            }
            if let Some(from) = open.take() {
                segments.extend(self.write(partition, from, entry.first.clone()).await?);
            }
            segments.push(entry.clone());
        }
        if let Some(from) = open {
            segments.extend(self.write(partition, from, None).await?);
        }
        Ok(PartitionIndex { unused: Some(self.unused(partition).await?), segments })
    }

    async fn is_intact(&self, entry: &SegmentEntry, position: u64) -> Result<bool, FsError> {
        let Some(object) = entry.object.as_ref().filter(|it| self.stored.contains(it)) else {
            return Ok(false);
        };
        let is_due = (position + self.number).is_multiple_of(VERIFIED_ONE_IN);
        Ok(!is_due || self.store.get_if_intact::<CopySegment>(object).await?.is_some())
    }

    async fn unused(&self, partition: u16) -> Result<UnusedNumbers, FsError> {
        let range = ExportRecords { snapshot: self.snapshot.id, from: None, to: None };
        let target = Ino::new(partition, 0);
        let page = self.session.query(Request::INTERNAL, target, query::ExportRecords(range));
        page.await?.unused.ok_or_else(malformed)
    }

    /// Stores the records of a range as segments. An empty range gets one too, so that the ranges
    /// of its neighbours stay as they are.
    async fn write(
        &self,
        partition: u16,
        mut from: Option<FileRecord>,
        to: Option<FileRecord>,
    ) -> Result<Vec<SegmentEntry>, FsError> {
        let (target, mut entries) = (Ino::new(partition, 0), Vec::new());
        let mut entry = SegmentEntry { first: from.clone(), ..SegmentEntry::default() };
        let (mut segment, mut bytes) = (CopySegment::default(), 0);
        loop {
            let range = ExportRecords { snapshot: self.snapshot.id, from, to: to.clone() };
            let page =
                self.session.query(Request::INTERNAL, target, query::ExportRecords(range)).await?;
            let mut batch = page.batch.unwrap_or_default();
            self.find_owners(&mut batch.borrowed).await?;
            bytes += batch.encoded_len();
            segment.batches.push(batch);
            // Copied, because a slice of the reply would keep all of it in memory.
            entry.quotas.extend(page.quotas.iter().map(detached));
            from = page.next.as_ref().map(detached);
            if bytes >= SEGMENT_BYTES || from.is_none() {
                entry.len = std::mem::take(&mut bytes) as u64;
                entry.object = Some(self.put(&std::mem::take(&mut segment)).await?);
                let next = SegmentEntry { first: from.clone(), ..SegmentEntry::default() };
                entries.push(std::mem::replace(&mut entry, next));
            }
            if from.is_none() {
                return Ok(entries);
            }
        }
    }

    /// A lender may have borrowed the block itself, and have no file in the copy that tells so.
    /// Replaces each lender with the partition at the end of that chain.
    async fn find_owners(&self, borrowed: &mut [SharedBlock]) -> Result<(), FsError> {
        // For each partition: the lenders in its last page of refcounts.
        let mut pages: BTreeMap<u32, BTreeMap<u64, Option<u32>>> = BTreeMap::new();
        for SharedBlock { block, lender, .. } in borrowed {
            for _ in 0..PARTITIONS_MAX {
                let partition = lender.ok_or_else(malformed)?;
                let page = pages.entry(partition).or_default();
                if !page.contains_key(block) {
                    let (target, query) =
                        (Ino::new(partition as u16, 0), query::SharedBlocks(*block));
                    let found = self.session.query(Request::INTERNAL, target, query).await?;
                    *page = found.into_iter().map(|it| (it.block, it.lender)).collect();
                }
                let Some(next) = page.get(block).copied().flatten() else { break };
                *lender = Some(next);
            }
        }
        Ok(())
    }
}

/// A restored file system has the import's directory, but neither its snapshots nor its progress.
fn restorable(import: Import) -> Import {
    let keep = |ImportStatus { id, directory, .. }| ImportStatus {
        id,
        directory,
        ..ImportStatus::default()
    };
    Import { status: import.status.map(keep), ..import }
}

fn detached(record: &FileRecord) -> FileRecord {
    let value = record.value.as_ref().map(|value| value.to_vec().into());
    FileRecord { ino: record.ino, key: record.key.to_vec().into(), value }
}

/// A small segment is merged with a neighbour that has changed, or deletions would leave ever more.
fn is_reusable(all: &[SegmentEntry], position: usize, changed: &BTreeSet<u64>) -> bool {
    let reach = usize::from(all[position].len < SEGMENT_BYTES as u64 / 4);
    !has_changes(&all[position.saturating_sub(reach)], all.get(position + reach + 1), changed)
}

/// Whether a changed range has any inode from the segment `entry` up to `next`. The first inode of
/// that one may have records in the segment before it.
fn has_changes(entry: &SegmentEntry, next: Option<&SegmentEntry>, changed: &BTreeSet<u64>) -> bool {
    let first_ino = |entry: &SegmentEntry| entry.first.as_ref().map_or(0, |first| first.ino);
    let (first, last) = (first_ino(entry), next.map_or(u64::MAX, first_ino));
    changed.range(first - first % CHANGED_RANGE_LEN..).next().is_some_and(|range| *range <= last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_segment_is_rewritten_with_its_neighbour() {
        let segments = [(0, 1 << 20), (1, 1), (2, 1 << 20), (3, 1 << 20)].map(|(number, len)| {
            let first = Some(FileRecord { ino: number * 100_000, ..FileRecord::default() });
            SegmentEntry { first, len, ..SegmentEntry::default() }
        });
        let reusable =
            |range: u64| [0, 1, 2, 3].map(|at| is_reusable(&segments, at, &[range].into()));
        assert_eq!(reusable(0), [false, false, true, true]);
        assert_eq!(reusable(60 * 4096), [true, false, false, true]);
        assert_eq!(reusable(90 * 4096), [true, true, true, false]);
    }

    #[test]
    fn a_change_affects_every_segment_that_may_have_records_of_its_inodes() {
        let starting_at = |ino: Option<u64>| SegmentEntry {
            first: ino.map(|ino| FileRecord { ino, ..FileRecord::default() }),
            ..SegmentEntry::default()
        };
        let segments = [None, Some(300), Some(512), Some(2000)].map(starting_at);
        let affected = |range: u64| {
            let changed = BTreeSet::from([range]);
            Vec::from_iter(
                (0..4).filter(|at| has_changes(&segments[*at], segments.get(at + 1), &changed)),
            )
        };
        assert_eq!(
            [0, 256, 512, 768, 1 << 40].map(affected),
            [&[0][..], &[0, 1], &[1, 2], &[2], &[3]]
        );
    }
}
