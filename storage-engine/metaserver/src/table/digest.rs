//! Hashes a table as of one instant, for a scrub.
//!
//! Healthy replicas must agree, so the digest omits what is local to a replica or a version:
//!
//! * Deleted file systems and their tombstones, which each replica purges at its own pace.
//! * Cached replies, to which a newer version may add fields.
//! * The applied indexes, and the keys that describe the table rather than its content.
//! * The fences, which are not in the table, and whose encoding has versions of its own.
//!
//! It covers every record whatever its `Key`, so also the versions that snapshots keep.
//! Replicas compare these digests, so another definition needs another log command.

use std::collections::BTreeSet;
use std::io;

use curve_types::VolumeId;
use fjall::AbstractTree;
use lsm_tree::{Guard, IterGuardImpl};
use sha2::{Digest, Sha256};

use super::{DELETED, GAPS, LAST_INODE, RECORD, Table};

/// A step ends after this many bytes, which bounds its time and the rate of a scan.
const STEP_BYTES: u64 = 1 << 20;

type Entries = Box<dyn DoubleEndedIterator<Item = IterGuardImpl> + Send>;

/// A digest in progress. It keeps the files and the memtables that the table had at its start, so
/// dropping it may delete many files.
pub struct DigestScan {
    /// Keeps the tree's files if the table is replaced meanwhile.
    table: Table,
    tombstones: Entries,
    gaps: Entries,
    records: Entries,
    deleted: BTreeSet<[u8; 16]>,
    hash: Sha256,
    /// An estimate, which includes superseded records.
    pub records_total: u64,
    pub records_read: u64,
    pub bytes_read: u64,
}

impl Table {
    /// Begins a digest of the current records, without reading any. It omits the `deleted` file
    /// systems, and those with a tombstone.
    pub fn begin_digest(&self, deleted: impl IntoIterator<Item = VolumeId>) -> DigestScan {
        // An open snapshot would keep every later memtable and file of all the device's trees.
        // The tree's own iterators keep only the version that they read.
        let snapshot = self.records.snapshot();
        let kinds = |first: u8, last: u8| {
            self.records.tree.range([first]..[last + 1], snapshot.seqno(), None)
        };
        DigestScan {
            table: self.clone(),
            tombstones: kinds(DELETED, DELETED),
            gaps: kinds(GAPS, GAPS),
            records: kinds(RECORD, LAST_INODE),
            deleted: deleted.into_iter().map(VolumeId::to_bytes).collect(),
            hash: Sha256::new(),
            records_total: self.records.approximate_len() as u64,
            records_read: 0,
            bytes_read: 0,
        }
    }
}

fn add_field(hash: &mut Sha256, field: &[u8]) {
    hash.update((field.len() as u64).to_be_bytes());
    hash.update(field);
}

fn read(table: &Table, found: IterGuardImpl) -> io::Result<(fjall::Slice, fjall::Slice)> {
    found.into_inner().map_err(|error| table.records.read_failed(error.into()))
}

fn file_system(key: &[u8]) -> Option<&[u8; 16]> {
    key.get(1..)?.first_chunk()
}

impl DigestScan {
    /// Reads the next records from the disk. Returns the digest after the last one.
    pub fn step(&mut self) -> io::Result<Option<u64>> {
        for found in &mut self.tombstones {
            self.deleted.extend(file_system(&read(&self.table, found)?.0));
        }
        for found in &mut self.gaps {
            // The term and the count of recoveries. The index that follows them is local.
            add_field(&mut self.hash, read(&self.table, found)?.1.get(..16).unwrap_or_default());
        }
        let step_end = self.bytes_read + STEP_BYTES;
        for found in &mut self.records {
            let (key, record) = read(&self.table, found)?;
            self.records_read += 1;
            self.bytes_read += (key.len() + record.len()) as u64;
            if !file_system(&key).is_some_and(|id| self.deleted.contains(id)) {
                add_field(&mut self.hash, &key);
                add_field(&mut self.hash, &record);
            }
            if self.bytes_read >= step_end {
                return Ok(None);
            }
        }
        let sum = self.hash.clone().finalize();
        Ok(Some(u64::from_be_bytes(*sum.first_chunk().expect("SHA-256 has 32 bytes"))))
    }
}

#[cfg(test)]
impl DigestScan {
    pub fn finish(mut self) -> io::Result<u64> {
        loop {
            if let Some(digest) = self.step()? {
                return Ok(digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use curve_types::Ino;

    use super::super::tests::{COPYSET, open, put, write};
    use super::*;
    use crate::record::key::{Key, VersionKey};

    fn digest(table: &Table) -> io::Result<u64> {
        table.begin_digest([]).finish()
    }

    fn set(table: &Table, index: u64, volume: VolumeId, byte: Option<u8>) -> io::Result<()> {
        let record = |n| (Key::Inode(Ino::new(2, n)), byte.map(|byte| vec![byte; 50_000]));
        put(table, index, volume, (1..=50).map(record).collect())
    }

    #[test]
    fn a_digest_is_of_its_start_and_keeps_no_later_version() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        // Without background threads, because this test runs the compactions.
        let space = std::sync::Arc::new(crate::space::Space::of(dir.path().into()));
        let tables = super::super::Tables::open_idle(dir.path(), 1 << 20, space)?;
        let (table, volume) = (tables.open_table(COPYSET)?, VolumeId::from_bytes([1; 16]));
        set(&table, 1, volume, Some(1))?;
        table.sync()?;
        write(&table, 2, volume, "only in the memtable")?;
        let before = digest(&table)?;
        assert_eq!(before, 605_141_712_098_816_119, "the definition of the digest has changed");
        let mut scan = table.begin_digest([]);
        assert_eq!(scan.step()?, None);
        assert!(scan.bytes_read < 2 * STEP_BYTES);
        for (index, byte) in [(3, Some(2)), (4, None), (5, Some(3))] {
            set(&table, index, volume, byte)?;
            table.records.reclaim()?;
        }
        table.records.delete_obsolete_files()?;
        assert_eq!(table.records.tree.version_free_list_len(), 0);
        assert_eq!(scan.finish()?, before);
        assert_ne!(digest(&table)?, before);
        Ok(())
    }

    #[test]
    fn the_digest_covers_the_versions_of_snapshots() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let tables = open(dir.path())?;
        let (table, volume) = (tables.open_table(COPYSET)?, VolumeId::random());
        let key = VersionKey { ino: Ino::new(2, 1), kind: 0, number: 0, death: 1 }.stored_in(2);
        let mut digests = BTreeSet::new();
        for (index, record) in (1..).zip([None, Some(vec![1]), Some(vec![2])]) {
            put(&table, index, volume, [(key, record)].into())?;
            assert!(digests.insert(digest(&table)?));
        }
        Ok(())
    }

    #[test]
    fn the_progress_of_a_purge_does_not_change_the_digest() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let tables = open(dir.path())?;
        let table = tables.open_table(COPYSET)?;
        write(&table, 1, VolumeId::random(), "kept")?;
        let (expected, gone) = (digest(&table)?, VolumeId::random());
        write(&table, 2, gone, "gone")?;
        assert_ne!(digest(&table)?, expected);
        assert_eq!(table.begin_digest([gone]).finish()?, expected);
        table.delete(3, gone)?;
        let mut purge = table.pending_purges()?.pop();
        assert!(purge.is_some());
        while let Some(next) = purge {
            assert_eq!(digest(&table)?, expected);
            purge = next.remove_batch()?;
        }
        assert_eq!(digest(&table)?, expected);
        Ok(())
    }
}
