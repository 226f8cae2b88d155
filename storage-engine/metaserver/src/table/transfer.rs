//! Raft snapshot transfer: a copyset's records, sent in parts.
//!
//! Each part has key ranges with all of their records, which replace the receiver's. That one form
//! serves three kinds of transfer:
//!
//! * A *copy* fills a new table.
//! * A *continuation* completes an interrupted copy, after updating the ranges that it already has.
//! * A *delta* has the ranges that changed since the receiver's applied index. Its parts are first
//!   stored in a table of their own, so that a start can redo a replacement that a crash cut short.
//!
//! A damaged table is rebuilt from *pieces*: single parts of any replicas, each as of its own applied
//! index. They form a partial copy, which a continuation brings to one index.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use curve_raft::SnapshotSource;
use curve_types::CopysetId;
use fjall::{Readable, Slice, Snapshot};
use prost::Message;

use super::changes::{KeyRange, union};
use super::{APPLIED, Batch, DELETED, DELTA, Table, Tables, Tree, is_corruption, number};

pub(super) const PART_LEN_MAX: usize = 1 << 20;
/// Upper bound for a record and its key. The locks of a file are the largest.
const RECORD_LEN_MAX: usize = 464 << 10;
/// The bounds of all keys that spans carry.
const FIRST_KEY: &[u8] = &[APPLIED + 1];
const END_KEY: &[u8] = &[DELTA];
/// Upper bound for the encoding of a span or record, apart from its keys and its value.
const FRAMING_LEN: usize = 16;
/// Removals per batch. A span may replace any number of records.
const REMOVALS_MAX: usize = 1000;

#[derive(Clone, PartialEq, Message)]
struct Part {
    /// Only in the first part.
    #[prost(enumeration = "Kind", optional, tag = "1")]
    kind: Option<i32>,
    /// The applied index of the sender's table.
    #[prost(uint64, tag = "2")]
    applied: u64,
    #[prost(message, repeated, tag = "3")]
    spans: Vec<Span>,
    #[prost(bool, tag = "4")]
    is_last: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
enum Kind {
    Copy = 0,
    Continuation = 1,
    Delta = 2,
}

/// All records from the key `from` to just before `to`, in order.
#[derive(Clone, PartialEq, Message)]
struct Span {
    #[prost(bytes = "bytes", tag = "1")]
    from: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    to: Bytes,
    #[prost(message, repeated, tag = "3")]
    records: Vec<Record>,
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// How far a copy has come. Its records are from tables between the two applied indexes.
#[derive(Clone, PartialEq, Message)]
struct Progress {
    #[prost(bytes = "bytes", tag = "1")]
    complete_below: Bytes,
    #[prost(uint64, tag = "2")]
    oldest: u64,
    #[prost(uint64, tag = "3")]
    newest: u64,
}

fn invalid(what: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("snapshot part: {}", what.to_string()))
}

/// The first key after `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A point-in-time copy of a copyset's records, read in parts of at most 1 MiB.
pub struct SnapshotParts {
    snapshot: Snapshot,
    records: Tree,
    applied: u64,
    /// Taken for the first part.
    kind: Option<Kind>,
    /// The ranges that remain to be sent, each with an exclusive end.
    ranges: VecDeque<(Bytes, Bytes)>,
}

impl SnapshotSource for SnapshotParts {
    /// Chooses the cheapest kind of transfer for a receiver that has applied the log up to `since`.
    /// `progress` is from `IncomingTable::progress`.
    fn begin(&mut self, since: Option<u64>, progress: Bytes) -> io::Result<()> {
        let records = &self.records;
        let applied = self.read_applied()?;
        let progress = (!progress.is_empty()).then(|| Progress::decode(progress));
        let progress = progress.transpose().map_err(invalid)?;
        if progress.as_ref().is_some_and(|progress| progress.newest > applied) {
            return Err(io::Error::other("the receiver's partial copy is newer than this table"));
        }
        let changed = |since: u64, end: &[u8]| Some(to_send(records.changes_since(since)?, end));
        let continuation = progress.and_then(|Progress { complete_below, oldest, .. }| {
            let mut ranges = changed(oldest, &complete_below)?;
            ranges.push_back((complete_below, END_KEY.into()));
            Some((Kind::Continuation, ranges))
        });
        let delta = || Some((Kind::Delta, changed(since?, END_KEY)?));
        let copy = || (Kind::Copy, [(FIRST_KEY.into(), END_KEY.into())].into());
        let (kind, ranges) = continuation.or_else(delta).unwrap_or_else(copy);
        self.plan(applied, kind, ranges);
        Ok(())
    }

    fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.is_finished() {
            return Ok(None);
        }
        self.records.on_part_sent();
        let kind = self.kind.take().map(i32::from);
        let mut part = Part { kind, applied: self.applied, ..Part::default() };
        let mut len = 0;
        let is_full = |len: usize| len > PART_LEN_MAX - RECORD_LEN_MAX;
        let mut has_met_damage = false;
        while !is_full(len)
            && !has_met_damage
            && let Some((from, to)) = self.ranges.pop_front()
        {
            len += from.len() + to.len() + FRAMING_LEN;
            let mut span = Span { from: from.clone(), to: to.clone(), records: Vec::new() };
            for found in self.snapshot.range(&self.records, &from[..]..&to[..]) {
                let found = found.into_inner().map_err(|error| self.records.read_failed(error));
                // Send what precedes the damage. Another replica can continue from there.
                if let (Err(_), Some(last)) = (&found, span.records.last()) {
                    (span.to, has_met_damage) = (successor(&last.key), true);
                    break;
                }
                let (key, value) = found?;
                len += key.len() + value.len() + FRAMING_LEN;
                span.records.push(Record { key: key.clone().into(), value: value.into() });
                if is_full(len) {
                    span.to = successor(&key);
                    break;
                }
            }
            if span.to < to {
                self.ranges.push_front((span.to.clone(), to));
            }
            part.spans.push(span);
        }
        part.is_last = self.ranges.is_empty();
        Ok(Some(part.encode_to_vec().into()))
    }
}

impl SnapshotParts {
    fn read_applied(&self) -> io::Result<u64> {
        if !self.records.is_usable() {
            return Err(io::Error::other("the table is being rebuilt"));
        }
        let applied = self.snapshot.get(&self.records, [APPLIED]);
        applied.map_err(|error| self.records.read_failed(error))?.map_or(Ok(0), |raw| number(&raw))
    }

    fn plan(&mut self, applied: u64, kind: Kind, mut ranges: VecDeque<(Bytes, Bytes)>) {
        // An interrupted copy must not have the records of a deleted file system without its
        // tombstone: the next sender may have neither.
        ranges.push_front((vec![DELETED].into(), vec![DELETED + 1].into()));
        (self.applied, self.kind, self.ranges) = (applied, Some(kind), ranges);
    }

    pub fn is_finished(&self) -> bool {
        self.kind.is_none() && self.ranges.is_empty()
    }

    /// The piece that begins at the key `from`, for `IncomingTable::put_piece`.
    pub fn piece(mut self, from: Bytes) -> io::Result<Bytes> {
        if !(FIRST_KEY..END_KEY).contains(&&from[..]) {
            return Err(invalid("the first key is out of range"));
        }
        self.plan(self.read_applied()?, Kind::Copy, [(from, END_KEY.into())].into());
        Ok(self.next()?.unwrap_or_default())
    }

    /// Like `begin`, but fails rather than make the receiver start over.
    pub fn begin_continuation(&mut self, progress: Bytes) -> io::Result<()> {
        self.begin(None, progress)?;
        match self.kind {
            Some(Kind::Continuation) => Ok(()),
            _ => Err(io::Error::other("the changes since the partial copy are not known")),
        }
    }
}

/// The changed ranges below `end`, with exclusive ends. They include the tombstones of deleted file
/// systems, because each replica purges at its own pace.
fn to_send(mut changed: Vec<KeyRange>, end: &[u8]) -> VecDeque<(Bytes, Bytes)> {
    changed.push((Slice::from([DELETED]), Slice::from([DELETED + 1])));
    let below = union(changed).into_iter().filter(|(first, _)| first[..] < *end);
    below.map(|(first, last)| (first.into(), successor(&last).min(end.to_vec().into()))).collect()
}

impl Span {
    fn check(&self) -> io::Result<()> {
        let keys = self.records.iter().map(|record| &record.key[..]);
        let is_valid = [FIRST_KEY, &self.from[..], &self.to[..], END_KEY].is_sorted()
            && keys.clone().all(|key| (&self.from[..]..&self.to[..]).contains(&key))
            && keys.is_sorted_by(|one, next| one < next);
        if is_valid { Ok(()) } else { Err(invalid("keys are out of range or order")) }
    }
}

impl Table {
    pub fn parts(&self) -> SnapshotParts {
        let (snapshot, records) = (self.records.snapshot(), self.records.clone());
        SnapshotParts { snapshot, records, applied: 0, kind: None, ranges: VecDeque::new() }
    }

    /// Fails unless the disk has room for a second copy of this table.
    pub fn check_copy_fits(&self) -> io::Result<()> {
        let bytes = self.records.disk_space();
        self.records.space().check_snapshot_fits(bytes).map_err(|error| {
            let size = curve_types::ByteSize(bytes);
            let message = format!("a second copy needs {size}, but {error}: grow the disk");
            io::Error::new(error.kind(), message)
        })
    }

    /// Makes a key range equal to `span`. Records that are equal already are not written.
    fn replace(&self, span: Span) -> io::Result<()> {
        let (mut batch, mut removals) = (Batch::default(), 0);
        let mut new = span.records.into_iter().peekable();
        for found in self.records.snapshot().range(&self.records, &span.from[..]..&span.to[..]) {
            let (key, value) =
                found.into_inner().map_err(|error| self.records.read_failed(error))?;
            while let Some(added) = new.next_if(|record| record.key[..] < key[..]) {
                batch.insert(added.key.to_vec(), added.value.to_vec());
            }
            match new.next_if(|record| record.key[..] == key[..]) {
                Some(record) if record.value[..] == value[..] => {}
                Some(record) => batch.insert(record.key.to_vec(), record.value.to_vec()),
                // This replica's own purge removes the tombstone when it is done.
                None if key[0] == DELETED => {}
                None => {
                    batch.remove(key.to_vec());
                    removals += 1;
                    if removals % REMOVALS_MAX == 0 {
                        self.records.commit(std::mem::take(&mut batch))?;
                    }
                }
            }
        }
        new.for_each(|added| batch.insert(added.key.to_vec(), added.value.to_vec()));
        self.records.commit(batch)
    }

    fn put_one(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.insert(key, value);
        self.records.commit(batch)
    }

    /// If this table stores a delta: the applied index that a table must have reached to take it,
    /// and the term of that table's last forced recovery.
    pub(super) fn delta_base(&self) -> io::Result<Option<(u64, u64)>> {
        let stored = self.records.get([DELTA]).map_err(|error| self.records.read_failed(error))?;
        let Some(raw) = stored else { return Ok(None) };
        let (applied, term) = raw.split_at(raw.len() / 2);
        Ok(Some((number(applied)?, number(term)?)))
    }

    fn replace_all(&self, delta: &Table) -> io::Result<()> {
        self.records.track_changes(None);
        for found in delta.records.range(successor(&[DELTA]).to_vec()..) {
            let part =
                Bytes::from(found.value().map_err(|error| delta.records.read_failed(error))?);
            let spans = Part::decode(part).map_err(invalid)?.spans;
            spans.into_iter().try_for_each(|span| self.replace(span))?;
        }
        let applied = delta.applied()?;
        self.put_one(&[APPLIED], &applied.to_be_bytes())?;
        self.records.track_changes(Some(applied));
        Ok(())
    }
}

impl Tables {
    /// Applies a complete delta, unless `table` is already as far or has another history. No
    /// command may run meanwhile. The delta is deleted once the result is durable, which a full disk
    /// may put off until the next start.
    pub fn apply_delta(&self, table: &Table, delta: Table) -> io::Result<()> {
        if let Some((base, term)) = delta.delta_base()?
            && (base..delta.applied()?).contains(&table.applied()?)
            && term == table.recovery_term()?
        {
            // Commands must not run on half of a delta. The next start redoes it.
            table.replace_all(&delta).inspect_err(|error| match is_corruption(error) {
                true => table.mark_unusable(error),
                false => table.records.fail(error),
            })?;
        }
        if table.records.try_flush()? { self.delete(delta) } else { Ok(()) }
    }
}

/// A snapshot being received. If it is dropped before its last part, its table is deleted.
pub struct IncomingTable {
    tables: Arc<Tables>,
    copyset: CopysetId,
    table: Option<Table>,
    /// `None` for a delta.
    progress: Option<Progress>,
    /// Parts of the current transfer so far.
    parts: u64,
    is_complete: bool,
}

impl IncomingTable {
    pub fn new(tables: Arc<Tables>, copyset: CopysetId) -> Self {
        Self { tables, copyset, table: None, progress: None, parts: 0, is_complete: false }
    }

    /// Begins a transfer, and returns the argument for `SnapshotSource::begin`.
    pub fn progress(&mut self) -> io::Result<Bytes> {
        if std::mem::take(&mut self.is_complete)
            && let Some(table) = &self.table
        {
            // It is about to change again, so a start must no longer take it for complete.
            table.put_one(&[APPLIED], &0_u64.to_be_bytes())?;
            table.sync()?;
        }
        self.parts = 0;
        Ok(self.progress.as_ref().map(Message::encode_to_vec).unwrap_or_default().into())
    }

    /// `current` is the replica's table, to which a delta refers.
    pub fn put(&mut self, current: &Table, part: Bytes) -> io::Result<()> {
        if self.is_complete {
            return Err(invalid("it follows the last one"));
        }
        let stored = self.put_spans(current, part);
        // A table whose last part was not synced must not pass for a complete one.
        if stored.is_err() {
            self.discard()?;
        }
        stored
    }

    fn table(&mut self) -> io::Result<Table> {
        let table = self.table.take().map_or_else(|| self.tables.begin_table(self.copyset), Ok)?;
        Ok(self.table.insert(table).clone())
    }

    pub fn discard(&mut self) -> io::Result<()> {
        self.progress = None;
        self.table.take().map_or(Ok(()), |table| self.tables.delete(table))
    }

    /// Like `discard`, but spares a copy that has become the replica's table `current`.
    pub fn discard_unless_current(&mut self, current: &Table) -> io::Result<()> {
        self.table.take_if(|table| table.records.name() == current.records.name());
        self.discard()
    }

    fn begin(&mut self, current: &Table, kind: Kind, applied: u64) -> io::Result<()> {
        match (kind, &mut self.progress) {
            (Kind::Continuation, Some(progress)) if progress.newest <= applied => {
                progress.newest = applied;
            }
            (Kind::Continuation, _) => return Err(invalid("there is no such copy to continue")),
            (Kind::Copy, _) => {
                self.discard()?;
                let complete_below = FIRST_KEY.into();
                self.progress = Some(Progress { complete_below, oldest: applied, newest: applied });
            }
            (Kind::Delta, _) => {
                self.discard()?;
                let base = [current.applied()?, current.recovery_term()?].map(u64::to_be_bytes);
                self.table()?.put_one(&[DELTA], base.as_flattened())?;
            }
        }
        Ok(())
    }

    fn put_spans(&mut self, current: &Table, bytes: Bytes) -> io::Result<()> {
        let Part { kind, applied, spans, is_last } =
            Part::decode(bytes.clone()).map_err(invalid)?;
        spans.iter().try_for_each(Span::check)?;
        match kind {
            Some(kind) if self.parts == 0 => {
                self.begin(current, kind.try_into().map_err(invalid)?, applied)?;
            }
            None if self.parts > 0 => {}
            _ => return Err(invalid("only the first one has a kind")),
        }
        self.parts += 1;
        let table = self.table()?;
        // Applying a delta takes as much space again.
        let delta_bytes = table.records.disk_space() + table.records.unflushed_bytes();
        let is_last_of_delta = is_last && self.progress.is_none();
        table.records.space().check_snapshot_fits(if is_last_of_delta {
            delta_bytes
        } else {
            0
        })?;
        if let Some(progress) = &mut self.progress {
            for span in spans {
                let is_next = span.from == progress.complete_below;
                let end = is_next.then(|| span.to.to_vec());
                table.replace(span)?;
                if let Some(end) = end {
                    (progress.complete_below, progress.oldest) = (end.into(), applied);
                }
            }
        } else {
            table.put_one(&[&[DELTA][..], &self.parts.to_be_bytes()].concat(), &bytes)?;
        }
        if is_last {
            table.put_one(&[APPLIED], &applied.to_be_bytes())?;
            table.sync()?;
            self.is_complete = true;
        }
        Ok(())
    }

    /// The first key that no piece has covered yet, if there is one.
    pub fn next_piece(&self) -> Option<Bytes> {
        let next = self.progress.as_ref().map_or(FIRST_KEY.into(), |it| it.complete_below.clone());
        (next != END_KEY).then_some(next)
    }

    /// Stores the piece that begins at `next_piece`.
    pub fn put_piece(&mut self, piece: Bytes) -> io::Result<()> {
        let Part { applied, spans, .. } = Part::decode(piece).map_err(invalid)?;
        spans.iter().try_for_each(Span::check)?;
        let is_next = |span: &&Span| Some(&span.from) == self.next_piece().as_ref();
        let last = spans.last().filter(is_next).filter(|span| span.from < span.to);
        let complete_below = last.ok_or_else(|| invalid("it is another piece"))?.to.to_vec().into();
        let table = self.table()?;
        table.records.space().check_snapshot_fits(0)?;
        spans.into_iter().try_for_each(|span| table.replace(span))?;
        let (oldest, newest) =
            self.progress.as_ref().map_or((applied, applied), |it| (it.oldest, it.newest));
        let (oldest, newest) = (oldest.min(applied), newest.max(applied));
        self.progress = Some(Progress { complete_below, oldest, newest });
        Ok(())
    }

    /// Accepts a continuation only from a table that has reached this applied index.
    pub fn require(&mut self, applied: u64) {
        self.progress.iter_mut().for_each(|it| it.newest = it.newest.max(applied));
    }

    /// The table of a copy whose last part has arrived.
    pub fn complete_copy(&self) -> Option<Table> {
        self.table.clone().filter(|_| self.is_complete && self.progress.is_some())
    }

    /// Takes the table of a complete delta, for `Tables::apply_delta`.
    pub fn take_delta(&mut self) -> io::Result<Option<Table>> {
        if !self.is_complete {
            return Err(invalid("the last one is missing"));
        }
        Ok(self.table.take_if(|_| self.progress.is_none()))
    }
}

impl Drop for IncomingTable {
    fn drop(&mut self) {
        // Only the last part sets the applied index.
        let is_partial = |table: &Table| table.applied().is_ok_and(|index| index == 0);
        let is_unapplied_delta = self.progress.is_none();
        if (is_unapplied_delta || self.table.as_ref().is_some_and(is_partial))
            && let Err(error) = self.discard()
        {
            tracing::warn!(copyset = %self.copyset, %error, "failed to delete a partial snapshot");
        }
    }
}

#[cfg(test)]
mod tests;
