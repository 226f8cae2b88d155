//! The participant side of two-phase commit (see `two_phase`): exclusive locks on records, stored
//! as `Holds`. A locked record can be neither read nor written. Nothing waits for a lock: on a
//! conflict the client releases all its locks and retries, which rules out deadlock.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_wire::file::BORROWED_MAX;
use curve_wire::proto::{FileRecord, IntentRecords};

use crate::key::of_partition;
use crate::record::{Hold, Holds};
use crate::transaction::{Records, Stop, Transaction, Written};
use crate::{Errno, Key, blocks};

/// Most records locked at a time. Their keys share one record, which every request reads.
const HELD_MAX: usize = 2 * BORROWED_MAX;

fn key(t: &Transaction<'_>) -> Key {
    Key::Holds(of_partition(t.here()))
}

/// All locks of the partition, oldest first.
pub fn all(t: &Transaction<'_>) -> Result<Vec<Hold>, Stop> {
    Ok(t.get::<Holds>(key(t))?.unwrap_or_default().holds)
}

/// The records that a request may access: the partition's unlocked records, plus those borrowed
/// from other partitions.
pub struct Usable<'a> {
    records: &'a dyn Records,
    /// The owning intent of each locked key.
    held: BTreeMap<Bytes, u64>,
    borrowed: BTreeMap<Key, Option<Bytes>>,
}

impl<'a> Usable<'a> {
    pub fn new(records: &'a dyn Records, borrowed: Vec<FileRecord>) -> Result<Self, Stop> {
        let holds = all(&Transaction::new(records))?.into_iter();
        let held = holds.flat_map(|hold| hold.keys.into_iter().map(move |key| (key, hold.intent)));
        let borrowed = borrowed.into_iter().map(|record| Ok((Key::of(&record)?, record.value)));
        Ok(Self { records, held: held.collect(), borrowed: borrowed.collect::<Result<_, Stop>>()? })
    }

    fn check_free(&self, key: Key) -> Result<(), Stop> {
        let intent = if self.held.is_empty() { None } else { self.held.get(&key.encode()[..]) };
        intent.map_or(Ok(()), |intent| Err(Stop::Held(*intent)))
    }

    /// Checks locks for the write set too, because some records are written without being read.
    pub(crate) fn check_written(&self, written: &Written) -> Result<(), Stop> {
        written.keys().try_for_each(|key| self.check_free(*key))?;
        Transaction::new(self).need(written.keys().copied())
    }
}

impl Records for Usable<'_> {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Stop> {
        if key.ino().partition() != self.partition() {
            return self.borrowed.get(&key).cloned().ok_or_else(|| Stop::Elsewhere(vec![key]));
        }
        self.check_free(key)?;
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
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Stop>> + '_> {
        match from.ino().partition() == self.partition() {
            true => self.records.range(from),
            false => Box::new(std::iter::once(Err(Errno::EXDEV.into()))),
        }
    }
}

/// Locks records for an intent, all or none, and returns their values.
pub fn hold(
    t: &mut Transaction<'_>,
    now: i64,
    asked: IntentRecords,
) -> Result<Vec<FileRecord>, Stop> {
    let IntentRecords { intent, records } = asked;
    if intent == 0 || !(1..=BORROWED_MAX).contains(&records.len()) {
        return Err(Errno::EINVAL.into());
    }
    let mut holds = all(t)?;
    if holds.iter().map(|hold| hold.keys.len()).sum::<usize>() + records.len() > HELD_MAX {
        return Err(Stop::Held(holds[0].intent));
    }
    let (usable, mut found) = (Usable::new(t.records(), Vec::new())?, Vec::new());
    for record in &records {
        let key = Key::of(record)?;
        let value = usable.get(key)?;
        if let (Key::Inode(ino), Some(_)) = (key, &value) {
            // Rewrite the inode unchanged to invalidate cached copies: the mutation becomes visible
            // at the coordinator before it is applied here.
            t.put(key, Some(&t.inode(ino)?));
        }
        found.push(key.with(value));
    }
    let keys = records.into_iter().map(|record| record.key).collect();
    holds.push(Hold { intent, since_ns: now, keys });
    t.put(key(t), Some(&Holds { holds }));
    Ok(found)
}

/// Applies an intent's writes and releases all its locks. Idempotent.
pub fn release(t: &mut Transaction<'_>, asked: IntentRecords) -> Result<(), Stop> {
    let (own, holds): (Vec<_>, Vec<_>) =
        all(t)?.into_iter().partition(|hold| hold.intent == asked.intent);
    if own.is_empty() {
        return Ok(());
    }
    for record in asked.records {
        // If a recovery lost the lock, the record may have changed since.
        if !own.iter().any(|hold| hold.keys.contains(&record.key)) {
            continue;
        }
        match Key::of(&record)? {
            Key::BlockCounter(_) => blocks::raise_counter(t, record.value)?,
            key => t.put_encoded(key, record.value),
        }
    }
    t.put(key(t), (!holds.is_empty()).then_some(&Holds { holds }));
    Ok(())
}
