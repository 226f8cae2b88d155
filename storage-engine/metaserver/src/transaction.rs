//! The records as one change sees them: what it wrote itself before what is stored.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use curve_types::Ino;
use prost::Message;
use thiserror::Error;

use crate::Errno;
use crate::key::{Key, NameHash, SLOTS};
use crate::quota;
use crate::record::{Entries, Entry, Inode, Xattrs};

/// Why a change was not made. Nothing of it is left.
#[derive(Debug, Error)]
pub enum Stop {
    #[error("refused: {0:?}")]
    Refused(Errno),
    /// The change needs records of other partitions.
    #[error("{0:?} lie in other partitions")]
    Elsewhere(Vec<Key>),
    #[error("a record is held for intent {0}")]
    Held(u64),
    #[error("directory {0} is delegated to another session")]
    Delegated(Ino),
    #[error("read a record")]
    Read(#[source] io::Error),
}

impl From<Errno> for Stop {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

/// What is stored.
pub trait Records {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Stop>;

    /// Whose they are.
    fn partition(&self) -> u16;

    /// Who asks for them.
    fn session(&self) -> u64;

    /// The records of one inode and kind, from a key on, by their numbers.
    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Stop>> + '_>;
}

pub(crate) fn malformed(key: Key, error: &prost::DecodeError) -> Stop {
    let what = format!("{key:?} is stored as what is no such record: {error}");
    Stop::Read(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// What a change has written; None where it removed a record.
pub type Written = BTreeMap<Key, Option<Vec<u8>>>;

/// One change under way.
pub(crate) struct Transaction<'a> {
    records: &'a dyn Records,
    written: Written,
    /// Inodes that it changed, in that order.
    changed: Vec<Ino>,
    /// It says what is so already: no quota refuses that.
    pub ignores_quotas: bool,
    /// There is more than one allows.
    pub exceeds_quota: bool,
}

impl<'a> Transaction<'a> {
    pub fn new(records: &'a dyn Records) -> Self {
        Self {
            records,
            written: Written::new(),
            changed: Vec::new(),
            ignores_quotas: false,
            exceeds_quota: false,
        }
    }

    pub fn records(&self) -> &'a dyn Records {
        self.records
    }

    /// The partition that makes the change.
    pub fn here(&self) -> u16 {
        self.records.partition()
    }

    /// Says what is about to be read. What other partitions have of it is then borrowed at once, not one by one.
    pub fn need(&self, keys: impl IntoIterator<Item = Key>) -> Result<(), Stop> {
        let is_missing = |key: &Key| {
            key.ino().partition() != self.here()
                && matches!(self.records.get(*key), Err(Stop::Elsewhere(_)))
        };
        let missing: Vec<Key> = keys.into_iter().filter(is_missing).collect();
        if missing.is_empty() { Ok(()) } else { Err(Stop::Elsewhere(missing)) }
    }

    /// Whether it writes in another partition.
    pub fn crosses(&self) -> bool {
        self.written.keys().any(|key| key.ino().partition() != self.here())
    }

    /// Records that it writes.
    pub fn len(&self) -> usize {
        self.written.len()
    }

    pub fn into_written(self) -> Written {
        self.written
    }

    pub fn changed(&self) -> &[Ino] {
        &self.changed
    }

    pub fn get<R: Message + Default>(&self, key: Key) -> Result<Option<R>, Stop> {
        let decoded = match self.written.get(&key) {
            Some(written) => written.as_deref().map(R::decode),
            None => self.records.get(key)?.map(R::decode),
        };
        decoded.transpose().map_err(|error| malformed(key, &error))
    }

    pub fn put<R: Message>(&mut self, key: Key, record: Option<&R>) {
        self.written.insert(key, record.map(Message::encode_to_vec));
    }

    pub fn put_encoded(&mut self, key: Key, record: Option<Bytes>) {
        self.written.insert(key, record.map(Vec::from));
    }

    /// The stored records of one inode and kind, from a key on, by their numbers.
    pub fn range<R: Message + Default>(
        &self,
        from: Key,
    ) -> impl DoubleEndedIterator<Item = Result<(u64, R), Stop>> + use<'a, R> {
        self.records.range(from).map(move |found| {
            let (number, raw) = found?;
            Ok((number, R::decode(raw).map_err(|error| malformed(from, &error))?))
        })
    }

    /// Refuses an inode that is gone with `ESTALE`: whoever names it has seen it.
    pub fn inode(&self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.stored_inode(ino)?;
        match inode.delegated {
            0 => Ok(inode),
            session if session == self.records.session() => Ok(inode),
            _ => Err(Stop::Delegated(ino)),
        }
    }

    /// The same also of a directory that is delegated to another session, which may know more of it.
    pub fn stored_inode(&self, ino: Ino) -> Result<Inode, Stop> {
        self.get(Key::Inode(ino))?.ok_or(Stop::Refused(Errno::ESTALE))
    }

    /// A directory that can be looked into.
    pub fn directory(&self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.inode(ino)?;
        match inode.is_directory() {
            true => Ok(inode),
            false => Err(Errno::ENOTDIR.into()),
        }
    }

    /// Refused with `EDQUOT` if it takes more than there may be.
    pub fn put_inode(&mut self, ino: Ino, inode: &Inode) -> Result<(), Stop> {
        if inode.quota != 0 {
            let before = self.get(Key::Inode(ino))?;
            quota::count(self, ino, before.as_ref(), inode)?;
        }
        self.put(Key::Inode(ino), Some(inode));
        if !self.changed.contains(&ino) {
            self.changed.push(ino);
        }
        Ok(())
    }

    pub fn entry(&self, directory: Ino, name: &[u8]) -> Result<Option<Entry>, Stop> {
        let entries: Option<Entries> = self.get(Key::Entries(directory, NameHash::of(name)))?;
        let entries = entries.unwrap_or_default().entries;
        Ok(entries.into_iter().find(|entry| entry.name == name))
    }

    /// Puts an entry where there is none of that name.
    pub fn add_entry(
        &mut self,
        directory: Ino,
        name: Bytes,
        ino: Ino,
        mode: u32,
    ) -> Result<(), Stop> {
        let key = Key::Entries(directory, NameHash::of(&name));
        let mut entries: Entries = self.get(key)?.unwrap_or_default();
        let is_free = |slot: &u32| entries.entries.iter().all(|entry| entry.slot != *slot);
        let slot = (0..SLOTS).find(is_free).ok_or(Errno::ENOSPC)?;
        entries.entries.push(Entry { name, ino: ino.0, mode, slot });
        entries.entries.sort_unstable_by_key(|entry| entry.slot);
        self.put(key, Some(&entries));
        Ok(())
    }

    /// Takes out an entry that is there.
    pub fn remove_entry(&mut self, directory: Ino, name: &[u8]) -> Result<(), Stop> {
        let key = Key::Entries(directory, NameHash::of(name));
        let mut entries: Entries = self.get(key)?.unwrap_or_default();
        entries.entries.retain(|entry| entry.name != name);
        self.put(key, (!entries.entries.is_empty()).then_some(&entries));
        Ok(())
    }

    pub fn xattrs(&self, ino: Ino) -> Result<Xattrs, Stop> {
        Ok(self.get(Key::Xattrs(ino))?.unwrap_or_default())
    }

    pub fn put_xattrs(&mut self, ino: Ino, xattrs: &Xattrs) {
        self.put(Key::Xattrs(ino), (!xattrs.xattrs.is_empty()).then_some(xattrs));
    }
}
