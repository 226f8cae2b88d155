//! Metadata copies: a snapshot of the root is exported, and imported into an empty cluster.

use std::collections::BTreeSet;

use curve_api::file::CHANGED_RANGE_LEN;
use curve_api::proto::{
    ChangedRanges, CopyRange, ExportRecords, ExportedRecords, FileRecord, ForgetBlocks,
    RecordBatch, RemoveFile,
};
use curve_metaserver::{borrowed, changed_ranges, export, quota_share};

use super::*;
use crate::tree::memory::refusal;

impl Cluster {
    /// The pages of all partitions. Each lender is the block's owner, as in a copy.
    pub(super) fn export(&self, snapshot: u64) -> Vec<(Ino, ExportedRecords)> {
        let mut pages = Vec::new();
        for at in all_partitions() {
            let (memory, mut next) = (self.at(at), Some(None));
            while let Some(from) = next {
                let range = ExportRecords { snapshot, from, to: None };
                let page = export(memory, &range, Ino(memory.last_allocated.0 + 1)).expect("read");
                next = page.next.clone().map(Some);
                pages.push((at, page));
            }
        }
        let loans = pages.iter_mut().flat_map(|(_, page)| page.batch.as_mut());
        for loan in loans.flat_map(|batch| &mut batch.borrowed) {
            let lender_of = |partition: u32| {
                let found =
                    shared_blocks(&self.0[partition as usize], loan.block, 1).expect("read");
                found.first().filter(|found| found.block == loan.block)?.lender
            };
            loan.lender = std::iter::successors(loan.lender, |lender| lender_of(*lender)).last();
        }
        pages
    }

    /// Imports everything twice, as a restore does that is interrupted.
    pub(super) fn import(pages: &[(Ino, ExportedRecords)]) -> Self {
        let mut cluster = Self::new();
        for _ in 0..2 {
            for (at, page) in pages {
                cluster.change(*at, Kind::SkipNumbers(page.unused.expect("every page has them")));
                let quotas = RecordBatch { records: page.quotas.clone(), borrowed: Vec::new() };
                cluster.change(*at, Kind::ImportRecords(quotas));
            }
            for (at, page) in pages {
                cluster.change(*at, Kind::ImportRecords(page.batch.clone().expect("a batch")));
            }
        }
        cluster
    }

    /// Deletes all orphans and garbage, and returns the blocks that were deleted.
    fn collect(&mut self) -> Vec<u64> {
        let mut deleted = Vec::new();
        self.delete_orphans();
        while self.count(|key| matches!(key, Key::Garbage(..))) > 0 {
            for at in all_partitions() {
                let blocks = self.garbage(at);
                let loans = borrowed(self.at(at), &blocks).expect("read");
                deleted.extend(blocks.iter().filter(|it| loans.iter().all(|loan| loan.0 != **it)));
                self.change(at, Kind::ForgetBlocks(ForgetBlocks { blocks, may_reuse: false }));
            }
        }
        deleted
    }

    /// Checks a restored cluster: its tree, its usage, and that each block is deleted exactly once,
    /// with the last file that has it.
    pub(super) fn check_restored(mut self, expected: &Tree) {
        assert_eq!(&self.tree(None, ROOT).expect("read"), expected);
        let mut deleted = self.collect();
        self.paths();
        let files =
            BTreeMap::from_iter(expected.values().map(|it| (it.attributes.ino, it.attributes)));
        let sizes = files.values().filter(|it| it.mode & libc::S_IFMT == libc::S_IFREG);
        let xattrs = quota_bytes_of_xattrs(&self);
        let bytes = sizes.map(|it| it.size as i64).sum::<i64>() + xattrs;
        assert_eq!(self.used(ROOT), (bytes, files.len() as i64 - 1));
        let all = blocks_of(expected);
        for entry in list(self.at(ROOT), ROOT, 0, usize::MAX).expect("read") {
            let needed = blocks_of(&self.tree(None, ROOT).expect("read"));
            assert!(deleted.iter().all(|block| !needed.contains(block)), "{deleted:?} {needed:?}");
            let remove = if entry.mode == libc::S_IFDIR { Kind::RemoveTree } else { Kind::Unlink };
            self.change(ROOT, remove(RemoveFile { parent: ROOT.0, name: entry.name }));
            deleted.extend(self.collect());
        }
        let once = BTreeSet::from_iter(deleted.iter().copied());
        assert!(once.len() == deleted.len() && once.is_superset(&all), "{deleted:?} of {all:?}");
        let is_left = |key: &&Key| matches!(key, Key::Shared(..) | Key::Part(..) | Key::Inline(..));
        assert_eq!((self.count(is_left), self.used(ROOT)), (0, (0, 0)));
        assert_eq!(self.count(|key| matches!(key, Key::Inode(_))), 1);
    }

    /// The ranges that have changed since a snapshot, if all partitions still track them.
    pub(super) fn changed(&self, snapshot: u64) -> Result<BTreeSet<u64>, Errno> {
        let page = ChangedRanges { snapshot, from: 0 };
        let all = self.0.iter().map(|memory| refusal(changed_ranges(memory, page)));
        Ok(BTreeSet::from_iter(all.collect::<Result<Vec<_>, _>>()?.concat()))
    }

    /// The exported records outside these ranges.
    pub(super) fn export_except(&self, snapshot: u64, ranges: &BTreeSet<u64>) -> Vec<FileRecord> {
        let batches = self.export(snapshot).into_iter().filter_map(|(_, page)| page.batch);
        let is_outside = |it: &FileRecord| !ranges.contains(&(it.ino - it.ino % CHANGED_RANGE_LEN));
        batches.flat_map(|batch| batch.records).filter(is_outside).collect()
    }
}

fn quota_bytes_of_xattrs(cluster: &Cluster) -> i64 {
    let shares = cluster.0.iter().filter_map(|memory| quota_share(memory, ROOT).expect("read"));
    shares.map(|share| share.xattr_bytes).sum()
}

fn blocks_of(tree: &Tree) -> BTreeSet<u64> {
    let slices = tree.values().flat_map(|file| &file.slices);
    slices.filter(|slice| !slice.is_inline()).map(|slice| slice.block).collect()
}

#[test]
fn a_block_that_was_lent_on_has_one_owner_after_a_restore() {
    let (mut cluster, directories, [first, second, third]) = spread();
    let block = cluster.reserve(first);
    cluster.change(first, writing(first, in_block(0, 1 << 20, block)));
    for (from, to) in [(first, second), (second, third)] {
        let copy = CopyRange { ino: from.0, new_ino: to.0, len: 1 << 20, ..CopyRange::default() };
        assert_eq!(cluster.change(to, Kind::CopyRange(copy)).copied, 1 << 20);
    }
    cluster.change(directories[1], Kind::Unlink(removing(directories[1], "a")));
    let id = cluster.snapshot(ROOT, "copy");
    let expected = cluster.tree(Some(id), ROOT).expect("read");
    let mut restored = Cluster::import(&cluster.export(id));
    restored.clone().check_restored(&expected);
    assert!(restored.reserve(third) > block);
    let new = restored.make(directories[2], making(directories[2], "new", libc::S_IFREG));
    assert!(new > third);
}

#[test]
fn a_restore_finishes_the_removal_of_a_tree_and_keeps_the_limits_of_quotas() {
    let (mut cluster, directories, files) = spread();
    let (volume, ..) = cluster.volume("volume", 1);
    let limits = SetQuota { ino: volume.0, bytes_max: 1 << 30, inodes_max: 2 };
    cluster.change(volume, Kind::SetQuota(limits));
    let link = LinkFile { ino: files[1].0, new_parent: directories[0].0, new_name: "link".into() };
    cluster.change(directories[0], Kind::Link(link));
    cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, "b")));
    let id = cluster.snapshot(ROOT, "copy");
    cluster.change(ROOT, Kind::RemoveTree(removing(ROOT, "volume")));
    cluster.delete_orphans();
    let mut restored = Cluster::import(&cluster.export(id));
    restored.clone().check_restored(&cluster.tree(Some(id), ROOT).expect("read"));
    restored.make(volume, making(volume, "second", libc::S_IFREG));
    let third = restored.change_as(1, volume, making(volume, "third", libc::S_IFREG));
    assert_eq!(third.map(drop), Err(Errno::EDQUOT));
}

#[test]
fn a_large_directory_is_exported_in_pages_and_only_the_last_two_snapshots_track_changes() {
    let (mut cluster, directories, files) = spread();
    for name in 0..1500 {
        cluster.make(directories[1], making(directories[1], &name.to_string(), libc::S_IFREG));
    }
    let first = cluster.snapshot(ROOT, "first");
    assert_eq!(cluster.changed(first), Ok(BTreeSet::new()));
    cluster.change(files[2], resizing(files[2], 1));
    cluster.snapshot(ROOT, "second");
    assert_eq!(cluster.changed(first), Ok([files[2].0 - files[2].0 % CHANGED_RANGE_LEN].into()));
    cluster.snapshot(ROOT, "third");
    assert_eq!(cluster.changed(first), Err(Errno::ESTALE));
    let pages = cluster.export(first);
    assert_eq!(pages.len(), 5);
    Cluster::import(&pages).check_restored(&cluster.tree(Some(first), ROOT).expect("read"));
}
