//! Record storage for a device's copysets: one LSM tree (a fjall keyspace) per copyset.
//!
//! A command's writes go into the tree's memtable together with its log index. After a crash
//! the Raft log is replayed, skipping commands whose writes survived. The records may therefore be
//! ahead of the checkpointed state but never behind it: they are flushed before each checkpoint,
//! after which the log may be truncated.
//!
//! | key | value |
//! |---|---|
//! | 0 | index of the last command that wrote anything (8) |
//! | 1, file system (16), encoded `Key` | record |
//! | 2, file system (16), partition (2) | last inode number allocated (8) |
//! | 3, file system (16), session (8), seq modulo 1,024 (2) | epoch (8), seq (8), cached reply |
//! | 4, file system (16) | empty: tombstone of a file system whose records are being removed |
//! | 5 | term of the last recovery (8), number of gaps (8), highest index before a recovery (8) |
//! | 6 | format of the table (8); absent: 0, the only one that this build reads |
//! | 7 | only in the table of a delta: the applied index (8) and the term of the last recovery (8) that it builds on |
//! | 7, part number (8) | only in the table of a delta: a snapshot part, as `transfer` encodes it |
//!
//! Numbers are big-endian.

mod background;
mod ballast;
mod changes;
mod digest;
mod directory;
mod legacy;
mod retired;
mod tables;
mod transfer;
mod tree;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use curve_api::file::MUTATION_WINDOW;
use curve_types::{Epoch, Ino, SessionId, VolumeId};
use curve_wire::chunk::Writer;
use fjall::{Readable, Snapshot};

pub use self::digest::DigestScan;
pub use self::tables::Tables;
pub use self::transfer::{IncomingTable, SnapshotParts};
use self::tree::{Batch, Tree};
use crate::ops::data::blocks;
use crate::record::access::{Abort, Records, Scan, Versions, WriteSet};
use crate::record::key::{Key, VersionKey, of_partition};

const APPLIED: u8 = 0;
const RECORD: u8 = 1;
const LAST_INODE: u8 = 2;
const REPLY: u8 = 3;
const DELETED: u8 = 4;
const GAPS: u8 = 5;
const FORMAT: u8 = 6;
const DELTA: u8 = 7;
/// Records of a deleted file system removed per batch.
const PURGE_BATCH: usize = 1000;
/// Inode numbers skipped after a forced recovery: far more than a partition allocates before a lost
/// quorum is noticed.
const INODES_GAP: u64 = 1 << 32;

/// The records of one copyset. Cheap to clone.
#[derive(Clone)]
pub struct Table {
    records: Tree,
}

/// A point-in-time view of a partition.
pub struct Partition {
    snapshot: Snapshot,
    records: Tree,
    volume: VolumeId,
    number: u16,
    /// The requesting session.
    session: u64,
}

/// The writes of one command.
pub struct Effect {
    /// The last inode number allocated, if any.
    pub inode: Option<Ino>,
    pub written: WriteSet,
    pub reply: Bytes,
    /// Delete the session's cached replies instead of adding one.
    pub ends_session: bool,
}

/// State of `Table::leave_gaps`. A partition without records starts numbering after `count` gaps.
#[derive(Default)]
struct Gaps {
    /// Term of the last recovery. Its index is not unique, since corruption can truncate the log.
    last: u64,
    count: u64,
    /// The highest applied index before any recovery. A checkpoint may still refer to it.
    furthest: u64,
}

impl Gaps {
    fn read(stored: Option<fjall::Slice>) -> io::Result<Self> {
        let Some(stored) = stored else { return Ok(Self::default()) };
        let field = |at: usize| number(stored.get(at..at + 8).unwrap_or_default());
        Ok(Self { last: field(0)?, count: field(8)?, furthest: field(16)? })
    }
}

fn io_error(error: fjall::Error) -> io::Error {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(lsm_tree::Error::Io(error)) => error,
        fjall::Error::Storage(lsm_tree::Error::InvalidVersion(_))
        | fjall::Error::InvalidVersion(_)
        | fjall::Error::Poisoned
        | fjall::Error::KeyspaceDeleted
        | fjall::Error::Locked => io::Error::other(error),
        corrupt => io::Error::new(io::ErrorKind::InvalidData, corrupt),
    }
}

/// Whether a file has the wrong content, so that another attempt would fail too.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

fn number(raw: &[u8]) -> io::Result<u64> {
    let raw = raw.try_into().map_err(|_| {
        let what = format!("stored integer has {} bytes, expected 8", raw.len());
        io::Error::new(io::ErrorKind::InvalidData, what)
    })?;
    Ok(u64::from_be_bytes(raw))
}

fn key(kind: u8, volume: VolumeId, rest: &[&[u8]]) -> Vec<u8> {
    // Allocate exactly: the memtable keeps this very buffer.
    let mut key = Vec::with_capacity(17 + rest.iter().map(|part| part.len()).sum::<usize>());
    key.push(kind);
    key.extend_from_slice(&volume.to_bytes());
    rest.iter().for_each(|part| key.extend_from_slice(part));
    key
}

fn replies_key(volume: VolumeId, session: SessionId) -> Vec<u8> {
    key(REPLY, volume, &[&session.0.to_be_bytes()])
}

fn reply_key(volume: VolumeId, writer: &Writer) -> Vec<u8> {
    let slot = (writer.seq % MUTATION_WINDOW) as u16;
    key(REPLY, volume, &[&writer.session.0.to_be_bytes(), &slot.to_be_bytes()])
}

impl Table {
    /// Makes all writes so far durable. After `StorageFull` it may be called again.
    pub fn sync(&self) -> io::Result<()> {
        self.records.flush()
    }

    /// Whether a read or a compaction has failed, or the table is unusable. Only a new table ends
    /// that. The records that can be read are still right, unless the table is unusable.
    pub fn is_damaged(&self) -> bool {
        self.records.is_damaged()
    }

    /// False if records are missing without a read error to show it.
    pub fn is_usable(&self) -> bool {
        self.records.is_usable()
    }

    pub fn mark_unusable(&self, error: &io::Error) {
        self.records.mark_unusable(error);
    }

    /// Whether the table has been replaced, or its replica dropped.
    pub fn is_deleted(&self) -> bool {
        self.records.is_deleted()
    }

    /// Index of the last command that wrote anything here; 0 if none has.
    pub fn applied(&self) -> io::Result<u64> {
        let stored =
            self.records.get([APPLIED]).map_err(|error| self.records.read_failed(error))?;
        stored.map_or(Ok(0), |raw| number(&raw))
    }

    /// The LSM tree blocks that this table has loaded from the cache, or from disk.
    pub fn block_loads(&self, is_cached: bool) -> usize {
        self.records.block_loads(is_cached)
    }

    pub fn partition(&self, volume: VolumeId, number: u16) -> Partition {
        Partition {
            snapshot: self.records.snapshot(),
            records: self.records.clone(),
            volume,
            number,
            session: 0,
        }
    }

    /// The partitions, of all file systems, that have ever allocated an inode number.
    pub fn partitions(&self) -> io::Result<Vec<(VolumeId, u16)>> {
        let keys = self
            .records
            .prefix([LAST_INODE])
            .map(|found| found.key().map_err(|error| self.records.read_failed(error)));
        keys.map(|key| {
            let key = key?;
            let parts = key[1..].split_first_chunk().zip(key[1..].last_chunk());
            let malformed =
                || io::Error::new(io::ErrorKind::InvalidData, "malformed partition key");
            let ((volume, _), number) = parts.ok_or_else(malformed)?;
            Ok((VolumeId::from_bytes(*volume), u16::from_be_bytes(*number)))
        })
        .collect()
    }

    /// The cached reply to a mutation, if it has been executed before.
    pub fn reply(&self, volume: VolumeId, writer: &Writer) -> io::Result<Option<Bytes>> {
        let stored = self
            .records
            .get(reply_key(volume, writer))
            .map_err(|error| self.records.read_failed(error))?;
        let known = [writer.epoch.0, writer.seq].map(u64::to_be_bytes);
        let reply = stored.filter(|stored| stored.starts_with(known.as_flattened()));
        Ok(reply.map(|reply| Bytes::from(reply).slice(16..)))
    }

    /// Whether the session has made a mutation here and has neither ended nor been fenced.
    pub fn has_session(&self, volume: VolumeId, session: SessionId) -> bool {
        self.records.prefix(replies_key(volume, session)).next().is_some()
    }

    /// A session's cached replies, by sequence number.
    pub fn replies(
        &self,
        volume: VolumeId,
        session: SessionId,
    ) -> io::Result<BTreeMap<u64, Bytes>> {
        let replies = self.records.prefix(replies_key(volume, session)).map(|found| {
            let reply =
                Bytes::from(found.value().map_err(|error| self.records.read_failed(error))?);
            Ok((number(&reply[8..16])?, reply.slice(16..)))
        });
        replies.collect()
    }

    /// Writes a mutation's effect atomically.
    pub fn write(
        &self,
        index: u64,
        volume: VolumeId,
        writer: &Writer,
        effect: Effect,
    ) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.insert([APPLIED], index.to_be_bytes());
        for (name, record) in effect.written {
            let key = key(RECORD, volume, &[&name.encode()]);
            match record {
                Some(record) => batch.insert(key, record),
                None => batch.remove(key),
            }
        }
        if let Some(ino) = effect.inode {
            let key = key(LAST_INODE, volume, &[&ino.partition().to_be_bytes()]);
            batch.insert(key, ino.number().to_be_bytes());
        }
        if effect.ends_session {
            for reply in self.records.prefix(replies_key(volume, writer.session)) {
                batch.remove(reply.key().map_err(|error| self.records.read_failed(error))?);
            }
        } else {
            let known = [writer.epoch.0, writer.seq].map(u64::to_be_bytes);
            let reply = [known.as_flattened(), &effect.reply].concat();
            batch.insert(reply_key(volume, writer), reply);
        }
        self.records.commit(batch)
    }

    /// Deletes the cached replies from fenced epochs of one session, or of all sessions of a file
    /// system. A session with no replies left also loses its write-back and `Locker` records.
    pub fn forget_sessions(
        &self,
        index: u64,
        volume: VolumeId,
        session: Option<SessionId>,
        is_fenced: impl Fn(SessionId, Epoch) -> bool,
    ) -> io::Result<()> {
        let session = session.map(|session| session.0.to_be_bytes());
        let prefix = key(REPLY, volume, &[session.as_ref().map_or(&[], |session| &session[..])]);
        let (mut sessions, mut batch) = (BTreeMap::new(), Batch::default());
        for found in self.records.prefix(prefix) {
            let (key, reply) =
                found.into_inner().map_err(|error| self.records.read_failed(error))?;
            let (session, epoch) = (number(&key[17..25])?, number(&reply[..8])?);
            let is_fenced = is_fenced(SessionId(session), Epoch(epoch));
            if is_fenced {
                batch.remove(key);
            }
            *sessions.entry(session).or_insert(true) &= is_fenced;
        }
        let sessions = sessions.into_iter().filter(|(_, is_fenced)| *is_fenced);
        let sessions: Vec<u64> = sessions.map(|(session, _)| session).collect();
        for partition in self.partitions()?.into_iter().filter(|(of, _)| *of == volume) {
            let all = of_partition(partition.1);
            for name in sessions
                .iter()
                .flat_map(|id| [Key::WriteBackProgress(all, *id), Key::Locker(all, *id)])
            {
                batch.remove(key(RECORD, volume, &[&name.encode()]));
            }
        }
        batch.insert([APPLIED], index.to_be_bytes());
        self.records.commit(batch)
    }

    /// Marks a file system as deleted. `remove_batch` removes its records incrementally.
    pub fn delete(&self, index: u64, volume: VolumeId) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.insert([APPLIED], index.to_be_bytes());
        batch.insert(key(DELETED, volume, &[]), []);
        for partition in self.records.prefix(key(LAST_INODE, volume, &[])) {
            batch.remove(partition.key().map_err(|error| self.records.read_failed(error))?);
        }
        self.records.commit(batch)
    }

    /// The deleted file systems that still have records.
    pub fn pending_purges(&self) -> io::Result<Vec<Purge>> {
        let deleted = self.records.prefix([DELETED]).map(|found| {
            let key = found.key().map_err(|error| self.records.read_failed(error))?;
            let malformed =
                |_| io::Error::new(io::ErrorKind::InvalidData, "malformed tombstone key");
            let volume = VolumeId::from_bytes(key[1..].try_into().map_err(malformed)?);
            let (next, epoch) = (self::key(RECORD, volume, &[]), self.records.epoch());
            Ok(Purge { table: self.clone(), volume, next, epoch })
        });
        deleted.collect()
    }

    fn gaps(&self) -> io::Result<Gaps> {
        Gaps::read(self.records.get([GAPS]).map_err(|error| self.records.read_failed(error))?)
    }

    /// The term of the last forced recovery; 0 if there was none.
    fn recovery_term(&self) -> io::Result<u64> {
        Ok(self.gaps()?.last)
    }

    /// The highest value that `applied` has ever returned.
    pub fn highest_applied(&self) -> io::Result<u64> {
        Ok(self.applied()?.max(self.gaps()?.furthest))
    }

    /// Skips the numbers that commands lost before this forced recovery may have allocated, so that
    /// they are not reused. Idempotent for each entry.
    pub fn leave_gaps(&self, term: u64, index: u64) -> io::Result<()> {
        let Gaps { last, count, .. } = self.gaps()?;
        if term <= last {
            return Ok(());
        }
        let mut batch = Batch::default();
        // The records may be ahead by lost commands. Reset the index, or new commands would be
        // skipped as replays.
        batch.insert([APPLIED], index.to_be_bytes());
        let gaps = [term, count + 1, self.highest_applied()?].map(u64::to_be_bytes);
        batch.insert([GAPS], gaps.as_flattened());
        for (volume, number) in self.partitions()? {
            let partition = self.partition(volume, number);
            let last = partition.next_inode()?.number() + INODES_GAP;
            let last_inode = key(LAST_INODE, volume, &[&number.to_be_bytes()]);
            batch.insert(last_inode, last.to_be_bytes());
            let (counter, next) =
                blocks::after_gap(&partition, number).map_err(io::Error::other)?;
            batch.insert(key(RECORD, volume, &[&counter.encode()]), next);
            // They may also have reused any free number.
            let free = |first| Key::FreeBlocks(of_partition(number), first);
            for found in partition.range(free(0)) {
                let (first, _) = found.map_err(io::Error::other)?;
                batch.remove(key(RECORD, volume, &[&free(first).encode()]));
            }
        }
        self.records.commit(batch)?;
        // Log indexes from before the recovery may be used again.
        self.records.track_changes(Some(index));
        Ok(())
    }
}

/// A cursor over the remaining records of a deleted file system.
pub struct Purge {
    table: Table,
    volume: VolumeId,
    next: Vec<u8>,
    epoch: u64,
}

impl Purge {
    /// Removes one batch and returns the advanced cursor, or `None` when done.
    pub fn remove_batch(self) -> io::Result<Option<Self>> {
        let Self { table: Table { records }, volume, next, epoch } = &self;
        if records.epoch() != *epoch {
            // A snapshot may have put records behind the cursor. The next purge starts over.
            return Ok(None);
        }
        let (kind, mut batch) = (next[0], Batch::default());
        let prefix = key(kind, *volume, &[]);
        for (count, found) in records.range(&next[..]..).enumerate() {
            let key = found.key().map_err(|error| records.read_failed(error))?;
            if !key.starts_with(&prefix) {
                break;
            }
            if count == PURGE_BATCH {
                records.commit(batch)?;
                return Ok(Some(Self { next: key.to_vec(), ..self }));
            }
            batch.remove(key);
        }
        if kind == REPLY {
            batch.remove(key(DELETED, *volume, &[]));
        }
        records.commit(batch)?;
        let next = (kind < REPLY).then(|| key(kind + 1, *volume, &[]));
        Ok(next.map(|next| Self { next, ..self }))
    }
}

impl Partition {
    /// Sets the requesting session, which decides access to delegated directories.
    pub fn for_session(self, session: SessionId) -> Self {
        Self { session: session.0, ..self }
    }

    /// The applied index of this snapshot. `Table::applied` may be ahead, because the index becomes
    /// visible before the rest of its batch.
    pub fn applied(&self) -> io::Result<u64> {
        let stored = self
            .snapshot
            .get(&self.records, [APPLIED])
            .map_err(|error| self.records.read_failed(error))?;
        stored.map_or(Ok(0), |raw| number(&raw))
    }

    /// The next inode number to allocate.
    pub fn next_inode(&self) -> io::Result<Ino> {
        let key = key(LAST_INODE, self.volume, &[&self.number.to_be_bytes()]);
        let last = self
            .snapshot
            .get(&self.records, key)
            .map_err(|error| self.records.read_failed(error))?;
        let last = match last {
            Some(last) => number(&last)?,
            None => Ino::ROOT.number() + self.gaps()? * INODES_GAP,
        };
        Ok(Ino::new(self.number, last + 1))
    }

    /// Lists up to `count_max` inodes, starting at `from`.
    pub fn inodes(&self, from: Ino, count_max: usize) -> Result<Vec<Ino>, Abort> {
        let key = |ino: Ino| self::key(RECORD, self.volume, &[&Key::Inode(ino).encode()]);
        let end = key(Ino::new(self.number, Ino::NUMBER_MAX));
        let (mut found, mut next) = (Vec::new(), from.max(Ino::new(self.number, 1)));
        while found.len() < count_max {
            // Seek to each inode's first record, skipping its many others.
            let Some(record) = self.snapshot.range(&self.records, key(next)..=end.clone()).next()
            else {
                break;
            };
            let record =
                record.key().map_err(|error| Abort::Read(self.records.read_failed(error)))?;
            let ino = Ino(number(&record[17..25]).map_err(Abort::Read)?);
            if *record == key(ino)[..] {
                found.push(ino);
            }
            next = Ino(ino.0 + 1);
        }
        Ok(found)
    }

    /// The number of gaps left so far.
    fn gaps(&self) -> io::Result<u64> {
        let stored = self
            .snapshot
            .get(&self.records, [GAPS])
            .map_err(|error| self.records.read_failed(error))?;
        Gaps::read(stored).map(|gaps| gaps.count)
    }
}

impl Records for Partition {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort> {
        if key.ino().partition() != self.number {
            return Err(Abort::Remote(vec![key]));
        }
        let stored =
            self.snapshot.get(&self.records, self::key(RECORD, self.volume, &[&key.encode()]));
        let stored = stored.map_err(|error| Abort::Read(self.records.read_failed(error)))?;
        match (stored, key) {
            (None, Key::BlockCounter(_)) => {
                Ok(blocks::first_counter(self.gaps().map_err(Abort::Read)?))
            }
            (stored, _) => Ok(stored.map(Bytes::from)),
        }
    }

    fn partition(&self) -> u16 {
        self.number
    }

    fn session(&self) -> u64 {
        self.session
    }

    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_> {
        let key = |key: Key| self::key(RECORD, self.volume, &[&key.encode()]);
        let found = self.snapshot.range(&self.records, key(from)..=key(from.last_of_kind()));
        Box::new(found.map(|found| {
            let (key, record) =
                found.into_inner().map_err(|error| Abort::Read(self.records.read_failed(error)))?;
            Ok((number(&key[key.len() - 8..]).map_err(Abort::Read)?, Bytes::from(record)))
        }))
    }

    fn versions(&self, first: VersionKey, last: VersionKey) -> Versions<'_> {
        let key = |it: VersionKey| key(RECORD, self.volume, &[&it.stored_in(self.number).encode()]);
        Box::new(self.snapshot.range(&self.records, key(first)..=key(last)).map(|found| {
            let (key, record) =
                found.into_inner().map_err(|error| Abort::Read(self.records.read_failed(error)))?;
            let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed version key");
            let version = VersionKey::decode(&key).ok_or_else(|| Abort::Read(malformed()))?;
            Ok((version, Bytes::from(record)))
        }))
    }

    fn scan(&self, from: Key) -> Scan<'_> {
        let last = Key::Part(Ino::new(self.number, Ino::NUMBER_MAX), u64::MAX);
        let [first, last] = [from, last].map(|it| key(RECORD, self.volume, &[&it.encode()]));
        let found = self.snapshot.range(&self.records, first..=last).map(|found| {
            let (key, record) =
                found.into_inner().map_err(|error| Abort::Read(self.records.read_failed(error)))?;
            Ok(Key::decode_shown(&key[17..]).map(|key| (key, Bytes::from(record))))
        });
        Box::new(found.filter_map(Result::transpose))
    }
}

#[cfg(test)]
pub mod tests;
