//! The participant side of two-phase commit (see `two_phase`): exclusive locks on records, stored
//! as `Holds`. A locked record can be neither read nor written. Nothing waits for a lock: on a
//! conflict the client releases all its locks and retries, which rules out deadlock.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_wire::file::REMOTE_LOCKS_MAX;
use curve_wire::proto::{FileRecord, IntentRecords};

use crate::key::of_partition;
use crate::record::{Hold, Holds};
use crate::transaction::{Abort, Records, Transaction, WriteSet};
use crate::{Errno, Key, blocks};

/// Most records locked at a time. Their keys share one record, which every request reads.
const LOCKED_MAX: usize = 2 * REMOTE_LOCKS_MAX;

fn key(t: &Transaction<'_>) -> Key {
    Key::Holds(of_partition(t.partition()))
}

/// All locks of the partition, oldest first.
pub fn all(t: &Transaction<'_>) -> Result<Vec<Hold>, Abort> {
    Ok(t.get::<Holds>(key(t))?.unwrap_or_default().holds)
}

/// The records that a request may access: the partition's unlocked records, plus those borrowed
/// from other partitions.
pub struct RecordView<'a> {
    records: &'a dyn Records,
    /// The owning intent of each locked key.
    locked: BTreeMap<Bytes, u64>,
    borrowed: BTreeMap<Key, Option<Bytes>>,
}

impl<'a> RecordView<'a> {
    pub fn new(records: &'a dyn Records, borrowed: Vec<FileRecord>) -> Result<Self, Abort> {
        let holds = all(&Transaction::new(records))?.into_iter();
        let locked =
            holds.flat_map(|hold| hold.keys.into_iter().map(move |key| (key, hold.intent)));
        let borrowed =
            borrowed.into_iter().map(|record| Ok((Key::from_record(&record)?, record.value)));
        Ok(Self {
            records,
            locked: locked.collect(),
            borrowed: borrowed.collect::<Result<_, Abort>>()?,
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
            return self.borrowed.get(&key).cloned().ok_or_else(|| Abort::Remote(vec![key]));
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
}

/// Locks records for an intent, all or none, and returns their values.
pub fn lock(
    t: &mut Transaction<'_>,
    now: i64,
    request: IntentRecords,
) -> Result<Vec<FileRecord>, Abort> {
    let IntentRecords { intent, records } = request;
    if intent == 0 || !(1..=REMOTE_LOCKS_MAX).contains(&records.len()) {
        return Err(Errno::EINVAL.into());
    }
    let mut holds = all(t)?;
    if holds.iter().map(|hold| hold.keys.len()).sum::<usize>() + records.len() > LOCKED_MAX {
        return Err(Abort::Locked(holds[0].intent));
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
    holds.push(Hold { intent, since_ns: now, keys });
    t.put(key(t), Some(&Holds { holds }));
    Ok(found)
}

/// Applies an intent's writes and releases all its locks. Idempotent.
pub fn release(t: &mut Transaction<'_>, request: IntentRecords) -> Result<(), Abort> {
    let (own, holds): (Vec<_>, Vec<_>) =
        all(t)?.into_iter().partition(|hold| hold.intent == request.intent);
    if own.is_empty() {
        return Ok(());
    }
    for record in request.records {
        // If a recovery lost the lock, the record may have changed since.
        if !own.iter().any(|hold| hold.keys.contains(&record.key)) {
            continue;
        }
        match Key::from_record(&record)? {
            Key::BlockCounter(_) => blocks::raise_counter(t, record.value)?,
            key => t.put_encoded(key, record.value),
        }
    }
    t.put(key(t), (!holds.is_empty()).then_some(&Holds { holds }));
    Ok(())
}
