//! Records that a partition keeps as they are while another one decides about them (`intents`). Nobody reads or
//! changes them meanwhile. Nobody waits for them here, either: whoever is refused lets go of all that it holds
//! itself, so there is no deadlock.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_wire::file::BORROWED_MAX;
use curve_wire::proto::{FileRecord, IntentRecords};

use crate::key::of_partition;
use crate::record::{Hold, Holds};
use crate::transaction::{Records, Stop, Transaction, Written};
use crate::{Errno, Key, blocks};

/// Records that are held at a time: their names are one record, which every change and question reads.
const HELD_MAX: usize = 2 * BORROWED_MAX;

fn key(t: &Transaction<'_>) -> Key {
    Key::Holds(of_partition(t.here()))
}

/// The oldest first.
pub fn all(t: &Transaction<'_>) -> Result<Vec<Hold>, Stop> {
    Ok(t.get::<Holds>(key(t))?.unwrap_or_default().holds)
}

/// What a change or a question may use: a partition's records but for those that are held, and what is borrowed
/// from others.
pub struct Usable<'a> {
    records: &'a dyn Records,
    /// For which intent.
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

    /// Some records are written without having been read.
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

    /// Entries and parts are held only together with their inode, which is read first.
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

/// Holds records for an intent, all or none, and returns them.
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
            // Written as it is, so that mounts forget it: the change can be seen before it gets here.
            t.put(key, Some(&t.inode(ino)?));
        }
        found.push(key.with(value));
    }
    let keys = records.into_iter().map(|record| record.key).collect();
    holds.push(Hold { intent, since_ns: now, keys });
    t.put(key(t), Some(&Holds { holds }));
    Ok(found)
}

/// Writes what an intent has made of the records that are held for it, and lets go of all. Does nothing the
/// second time.
pub fn release(t: &mut Transaction<'_>, asked: IntentRecords) -> Result<(), Stop> {
    let (own, holds): (Vec<_>, Vec<_>) =
        all(t)?.into_iter().partition(|hold| hold.intent == asked.intent);
    if own.is_empty() {
        return Ok(());
    }
    for record in asked.records {
        // What a recovery has lost the hold of may have been changed since.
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
