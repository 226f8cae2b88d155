//! One mutation's view of the records: its own buffered writes over the stored state.

use bytes::Bytes;
use curve_types::Ino;
use prost::Message;

use crate::Errno;
use crate::ops::quota;
use crate::record::access::{Abort, Records, WriteSet, malformed};
use crate::record::key::{Key, NameHash, SLOTS};
use crate::record::{Entries, Entry, Inode, Xattrs};

/// A mutation in progress.
pub(crate) struct Transaction<'a> {
    records: &'a dyn Records,
    written: WriteSet,
    /// Modified inodes, in order of first modification.
    changed: Vec<Ino>,
    /// Set for write-backs and repairs, which record accomplished facts that a quota cannot reject.
    pub ignores_quotas: bool,
    /// A limit was exceeded while `ignores_quotas` was set.
    pub exceeds_quota: bool,
    /// Inodes allowed beyond a quota.
    pub inode_slack: i64,
}

impl<'a> Transaction<'a> {
    pub fn new(records: &'a dyn Records) -> Self {
        Self {
            records,
            written: WriteSet::new(),
            changed: Vec::new(),
            ignores_quotas: false,
            exceeds_quota: false,
            inode_slack: 0,
        }
    }

    /// Continues a mutation that has made these writes.
    pub fn with_writes(records: &'a dyn Records, written: WriteSet) -> Self {
        Self { written, ..Self::new(records) }
    }

    /// The written keys of this partition.
    pub fn local_keys(&self) -> Vec<Key> {
        let is_local = |key: &Key| key.ino().partition() == self.partition();
        self.written.keys().copied().filter(is_local).collect()
    }

    /// A record that this transaction has stored.
    pub fn written_mut(&mut self, key: Key) -> Option<&mut Vec<u8>> {
        self.written.get_mut(&key)?.as_mut()
    }

    /// Withdraws a write. Returns whether it had stored a record.
    pub fn undo(&mut self, key: Key) -> bool {
        self.written_mut(key).is_some() && self.written.remove(&key).is_some()
    }

    pub fn records(&self) -> &'a dyn Records {
        self.records
    }

    /// The partition that executes the mutation.
    pub fn partition(&self) -> u16 {
        self.records.partition()
    }

    /// Declares keys that are about to be read, so that remote ones are fetched in one round trip.
    pub fn require(&self, keys: impl IntoIterator<Item = Key>) -> Result<(), Abort> {
        let is_missing = |key: &Key| {
            key.ino().partition() != self.partition()
                && matches!(self.records.get(*key), Err(Abort::Remote(_)))
        };
        let missing: Vec<Key> = keys.into_iter().filter(is_missing).collect();
        if missing.is_empty() { Ok(()) } else { Err(Abort::Remote(missing)) }
    }

    /// Whether the write set includes another partition's records.
    pub fn writes_remote(&self) -> bool {
        self.written.keys().any(|key| key.ino().partition() != self.partition())
    }

    /// The number of records written.
    pub fn len(&self) -> usize {
        self.written.len()
    }

    pub fn into_write_set(self) -> WriteSet {
        self.written
    }

    pub fn changed(&self) -> &[Ino] {
        &self.changed
    }

    pub fn get<R: Message + Default>(&self, key: Key) -> Result<Option<R>, Abort> {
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

    /// Like `Records::range`, but decoded. Does not see this transaction's own writes.
    pub fn range<R: Message + Default>(
        &self,
        from: Key,
    ) -> impl DoubleEndedIterator<Item = Result<(u64, R), Abort>> + use<'a, R> {
        self.records.range(from).map(move |found| {
            let (number, raw) = found?;
            Ok((number, R::decode(raw).map_err(|error| malformed(from, &error))?))
        })
    }

    /// Reads an inode. A missing one is `ESTALE`, since the caller must have seen it before.
    pub fn inode(&self, ino: Ino) -> Result<Inode, Abort> {
        let inode = self.stored_inode(ino)?;
        match inode.delegated {
            0 => Ok(inode),
            session if session == self.records.session() => Ok(inode),
            _ => Err(Abort::Delegated(ino)),
        }
    }

    /// Like `inode`, but ignores delegations. The owner of one may have newer attributes.
    pub fn stored_inode(&self, ino: Ino) -> Result<Inode, Abort> {
        self.get(Key::Inode(ino))?.ok_or(Abort::Refused(Errno::ESTALE))
    }

    /// Like `inode`, but fails with `ENOTDIR` for anything but a directory.
    pub fn directory(&self, ino: Ino) -> Result<Inode, Abort> {
        let inode = self.inode(ino)?;
        match inode.is_directory() {
            true => Ok(inode),
            false => Err(Errno::ENOTDIR.into()),
        }
    }

    /// Fails if any of these inode flags is set, unless the change is an accomplished fact.
    pub fn check_flags(&self, flags: u32) -> Result<(), Abort> {
        if flags == 0 || self.ignores_quotas { Ok(()) } else { Err(Errno::EPERM.into()) }
    }

    /// Writes an inode and charges its quota. Fails with `EDQUOT` if that exceeds a limit.
    pub fn put_inode(&mut self, ino: Ino, inode: &Inode) -> Result<(), Abort> {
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

    pub fn entry(&self, directory: Ino, name: &[u8]) -> Result<Option<Entry>, Abort> {
        let entries: Option<Entries> = self.get(Key::Entries(directory, NameHash::of(name)))?;
        let entries = entries.unwrap_or_default().entries;
        Ok(entries.into_iter().find(|entry| entry.name == name))
    }

    /// Adds an entry. The name must be unused.
    pub fn add_entry(
        &mut self,
        directory: Ino,
        name: Bytes,
        ino: Ino,
        mode: u32,
    ) -> Result<(), Abort> {
        let key = Key::Entries(directory, NameHash::of(&name));
        let mut entries: Entries = self.get(key)?.unwrap_or_default();
        let is_free = |slot: &u32| entries.entries.iter().all(|entry| entry.slot != *slot);
        let slot = (0..SLOTS).find(is_free).ok_or(Errno::ENOSPC)?;
        entries.entries.push(Entry { name, ino: ino.0, mode, slot });
        entries.entries.sort_unstable_by_key(|entry| entry.slot);
        self.put(key, Some(&entries));
        Ok(())
    }

    /// Removes an existing entry.
    pub fn remove_entry(&mut self, directory: Ino, name: &[u8]) -> Result<(), Abort> {
        let key = Key::Entries(directory, NameHash::of(name));
        let mut entries: Entries = self.get(key)?.unwrap_or_default();
        entries.entries.retain(|entry| entry.name != name);
        self.put(key, (!entries.entries.is_empty()).then_some(&entries));
        Ok(())
    }

    pub fn xattrs(&self, ino: Ino) -> Result<Xattrs, Abort> {
        Ok(self.get(Key::Xattrs(ino))?.unwrap_or_default())
    }

    pub fn put_xattrs(&mut self, ino: Ino, xattrs: &Xattrs) {
        self.put(Key::Xattrs(ino), (!xattrs.xattrs.is_empty()).then_some(xattrs));
    }
}
