//! A partition's records as a snapshot sees them: the current ones that were born before it, merged
//! with the versions that were alive at it. Both are sorted by key, so any range can be scanned.
//!
//! Only inodes that a path leads to from the snapshot's directory are preserved.

use std::iter::{Peekable, once};

use bytes::Bytes;
use curve_api::file::IMPORTED;
use curve_types::Ino;
use prost::Message;

use super::preserve::birth;
use super::readable;
use crate::ops::transaction::Transaction;
use crate::record::Inode;
use crate::record::access::{Abort, Records, Versions, decode};
use crate::record::key::VersionKey;
use crate::{Errno, Key};

/// Reads of one snapshot. They meet neither delegations nor record locks.
pub struct SnapshotView<'a> {
    records: &'a dyn Records,
    epoch: u64,
}

impl<'a> SnapshotView<'a> {
    /// Fails with `ESTALE` if the partition does not have the snapshot.
    pub fn open(records: &'a dyn Records, id: u64) -> Result<Self, Abort> {
        Ok(Self { records, epoch: readable(&Transaction::new(records), id)?.epoch })
    }

    /// The partition's epoch that began with the snapshot.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Iterates over all current records and versions from a key on, each with its value if the
    /// snapshot sees it. A key may therefore repeat, but has at most one value.
    pub(crate) fn candidates(
        &self,
        from: VersionKey,
    ) -> impl Iterator<Item = Result<(Key, Option<Bytes>), Abort>> {
        let last = VersionKey { ino: Ino::new(self.partition(), Ino::NUMBER_MAX), ..from };
        let current = from.record().into_iter().flat_map(|from| self.records.scan(from));
        let current = current.map(|found| {
            let (key, record) = found?;
            Ok((VersionKey::of(key, u64::MAX).ok_or(Errno::EINVAL)?, record))
        });
        let sources: [Versions<'_>; 2] = [Box::new(current), self.records.versions(from, last)];
        let mut sources = sources.map(Iterator::peekable);
        let merged = std::iter::from_fn(move || {
            // An error has no key, and so comes first.
            let keys = sources.iter_mut().enumerate().filter_map(|(at, source)| {
                Some((source.peek()?.as_ref().ok().map(|(key, _)| *key), at))
            });
            keys.min().and_then(|(_, at)| sources[at].next())
        });
        let seen = merged.map(|found| {
            let (version, record) = found?;
            let Some(key) = version.record() else { return Ok(None) };
            let alive = (version.death >= self.epoch).then_some(record);
            Ok(Some((key, self.if_born(key, alive)?)))
        });
        seen.filter_map(Result::transpose)
    }

    fn if_born(&self, key: Key, record: Option<Bytes>) -> Result<Option<Bytes>, Abort> {
        let Some(record) = record else { return Ok(None) };
        Ok((birth(key, &record)? < self.epoch).then_some(record))
    }
}

impl Records for SnapshotView<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        let Some(first) = VersionKey::of(key, self.epoch) else { return Ok(None) };
        let mut record = self.if_born(key, self.records.get(key)?)?;
        if record.is_none() {
            let last = VersionKey { death: u64::MAX, ..first };
            let version = self.records.versions(first, last).next().transpose()?;
            record = self.if_born(key, version.map(|(_, record)| record))?;
        }
        match (key, record) {
            (Key::Inode(_), Some(record)) => {
                let mut inode = Inode { delegated: 0, ..decode(key, record)? };
                // The clones and backups of an import are ordinary files.
                if inode.flags & IMPORTED != 0 {
                    inode.flags = 0;
                }
                Ok(Some(inode.encode_to_vec().into()))
            }
            (_, record) => Ok(record),
        }
    }

    fn partition(&self) -> u16 {
        self.records.partition()
    }

    fn session(&self) -> u64 {
        self.records.session()
    }

    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        let Some(first) = VersionKey::of(from, 0) else {
            return Box::new(once(Err(Errno::EINVAL.into())));
        };
        let last = VersionKey { number: u64::MAX, death: u64::MAX, ..first };
        let current = self.records.range(from).map(|found| {
            let (number, record) = found?;
            Ok((number, u64::MAX, record))
        });
        let versions = self.records.versions(first, last).map(|found| {
            let (version, record) = found?;
            Ok((version.number, version.death, record))
        });
        let sources: [Candidates<'_>; 2] = [Box::new(current), Box::new(versions)];
        Box::new(Merged { view: self, from, sources: sources.map(Iterator::peekable) })
    }
}

/// Records with their key number and their death.
type Candidates<'a> = Box<dyn Iterator<Item = Result<(u64, u64, Bytes), Abort>> + 'a>;

/// Yields the candidates that the snapshot sees, of which each key has at most one.
struct Merged<'a> {
    view: &'a SnapshotView<'a>,
    from: Key,
    sources: [Peekable<Candidates<'a>>; 2],
}

impl Merged<'_> {
    fn try_next(&mut self) -> Result<Option<(u64, Bytes)>, Abort> {
        loop {
            // An error has no number, and so comes first.
            let numbers = self.sources.iter_mut().enumerate().filter_map(|(at, source)| {
                Some((source.peek()?.as_ref().ok().map(|(number, ..)| *number), at))
            });
            let lowest = numbers.min().and_then(|(_, at)| self.sources[at].next());
            let Some((number, death, record)) = lowest.transpose()? else { return Ok(None) };
            let alive = (death >= self.view.epoch).then_some(record);
            if let Some(record) = self.view.if_born(self.from, alive)? {
                return Ok(Some((number, record)));
            }
        }
    }
}

impl Iterator for Merged<'_> {
    type Item = Result<(u64, Bytes), Abort>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().transpose()
    }
}

/// Unsupported: only a truncation scans backwards.
impl DoubleEndedIterator for Merged<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(Err(Errno::EINVAL.into()))
    }
}
