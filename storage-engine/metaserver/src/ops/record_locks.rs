//! The participant side of two-phase commit (see `two_phase`): exclusive locks on records, stored
//! as `RecordLocks`. A locked record can be neither read nor written. Nothing waits for a lock: on
//! a conflict the client releases all its locks and retries, which rules out deadlock.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::file::REMOTE_LOCKS_MAX;
use curve_api::proto::FileRecord;

use crate::ops::data::blocks;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records, Versions, WriteSet};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{RecordLock, RecordLocks};
use crate::{Errno, Key};

/// Most records locked at a time. Their keys share one record, which every request reads.
const LOCKED_MAX: usize = 2 * REMOTE_LOCKS_MAX;

fn key(t: &Transaction<'_>) -> Key {
    Key::RecordLocks(of_partition(t.partition()))
}

/// All locks of the partition, oldest first.
pub fn all(t: &Transaction<'_>) -> Result<Vec<RecordLock>, Abort> {
    Ok(t.get::<RecordLocks>(key(t))?.unwrap_or_default().locks)
}

/// The records that a request may access: the partition's unlocked records, plus those that other
/// partitions have locked for its intent.
pub struct RecordView<'a> {
    records: &'a dyn Records,
    /// The owning intent of each locked key.
    locked: BTreeMap<Bytes, u64>,
    remote: BTreeMap<Key, Option<Bytes>>,
}

impl<'a> RecordView<'a> {
    pub fn new(records: &'a dyn Records, remote: Vec<FileRecord>) -> Result<Self, Abort> {
        let locks = all(&Transaction::new(records))?.into_iter();
        let locked =
            locks.flat_map(|lock| lock.keys.into_iter().map(move |key| (key, lock.intent)));
        let remote =
            remote.into_iter().map(|record| Ok((Key::from_record(&record)?, record.value)));
        Ok(Self {
            records,
            locked: locked.collect(),
            remote: remote.collect::<Result<_, Abort>>()?,
        })
    }

    fn check_unlocked(&self, key: Key) -> Result<(), Abort> {
        let intent = if self.locked.is_empty() { None } else { self.locked.get(&key.encode()[..]) };
        intent.map_or(Ok(()), |intent| Err(Abort::Locked(*intent)))
    }

    /// Checks locks for the write set too, because some records are written without being read.
    pub(crate) fn check_written(&self, written: &WriteSet) -> Result<(), Abort> {
        written.keys().try_for_each(|key| self.check_unlocked(*key))?;
        Transaction::new(self).require(written.keys().copied())
    }
}

impl Records for RecordView<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        if key.ino().partition() != self.partition() {
            return self.remote.get(&key).cloned().ok_or_else(|| Abort::Remote(vec![key]));
        }
        self.check_unlocked(key)?;
        self.records.get(key)
    }

    fn partition(&self) -> u16 {
        self.records.partition()
    }

    fn session(&self) -> u64 {
        self.records.session()
    }

    /// Needs no lock check: entries and parts are locked only with their inode, which is read
    /// first.
    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        match from.ino().partition() == self.partition() {
            true => self.records.range(from),
            false => Box::new(std::iter::once(Err(Errno::EXDEV.into()))),
        }
    }

    fn versions(&self, first: VersionKey, last: VersionKey) -> Versions<'_> {
        self.records.versions(first, last)
    }
}

/// Locks records for an intent, all or none, and returns their values.
pub fn lock(
    t: &mut Transaction<'_>,
    now: i64,
    intent: u64,
    records: Vec<FileRecord>,
) -> Result<Vec<FileRecord>, Abort> {
    if intent == 0 || !(1..=REMOTE_LOCKS_MAX).contains(&records.len()) {
        return Err(Errno::EINVAL.into());
    }
    let mut locks = all(t)?;
    if locks.iter().map(|lock| lock.keys.len()).sum::<usize>() + records.len() > LOCKED_MAX {
        return Err(Abort::Locked(locks[0].intent));
    }
    let (view, mut found) = (RecordView::new(t.records(), Vec::new())?, Vec::new());
    for record in &records {
        let key = Key::from_record(record)?;
        let value = view.get(key)?;
        if let (Key::Inode(ino), Some(_)) = (key, &value) {
            // Rewrite the inode unchanged to invalidate cached copies: the mutation becomes visible
            // at the coordinator before it is applied here.
            t.put(key, Some(&t.inode(ino)?));
        }
        found.push(key.to_record(value));
    }
    let keys = records.into_iter().map(|record| record.key).collect();
    locks.push(RecordLock { intent, since_ns: now, keys });
    t.put(key(t), Some(&RecordLocks { locks }));
    Ok(found)
}

/// Applies an intent's writes and releases all its locks. Idempotent.
pub fn release(t: &mut Transaction<'_>, intent: u64, writes: Vec<FileRecord>) -> Result<(), Abort> {
    let (own, locks): (Vec<_>, Vec<_>) =
        all(t)?.into_iter().partition(|lock| lock.intent == intent);
    if own.is_empty() {
        return Ok(());
    }
    for record in writes {
        // If a recovery lost the lock, the record may have changed since.
        if !own.iter().any(|lock| lock.keys.contains(&record.key)) {
            continue;
        }
        match Key::from_record(&record)? {
            Key::BlockCounter(_) => blocks::raise_counter(t, record.value)?,
            key => t.put_encoded(key, record.value),
        }
    }
    t.put(key(t), (!locks.is_empty()).then_some(&RecordLocks { locks }));
    Ok(())
}
