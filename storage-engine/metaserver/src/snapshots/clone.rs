//! Clones: copies of a snapshot's inodes that share their blocks. A copy stays in the partition of
//! its original, so blocks are never borrowed. Each mutation leaves a consistent tree and can be
//! repeated, so the client that walks the snapshot needs no state to resume.

use bytes::Bytes;
use curve_api::file::CLONED_ENTRIES_MAX;
use curve_api::proto::{CloneFiles, FileName, SetQuota};
use curve_types::Ino;

use crate::ops::data::{blocks, inline};
use crate::ops::namespace::check_name;
use crate::ops::quota;
use crate::ops::transaction::Transaction;
use crate::record::access::Abort;
use crate::record::key::{NameHash, VersionKey};
use crate::record::{CloneLink, Inode, Part, TYPE, Xattr};
use crate::snapshots::view::SnapshotView;
use crate::{Errno, Key, snapshots};

/// A mutation stops after this many writes; it stalls the partition meanwhile.
const WRITTEN_MAX: usize = 2048;

/// Returns the new inodes of the leading entries that are complete. `next_ino` is the first
/// unallocated inode number.
pub fn clone_files(
    t: &mut Transaction<'_>,
    now: i64,
    request: CloneFiles,
    next_ino: Ino,
) -> Result<Vec<u64>, Abort> {
    let CloneFiles { snapshot, parent, entries, first_inode, is_top } = request;
    let (parent, end) = (Ino(parent), first_inode.saturating_add(entries.len() as u64));
    let is_local = |ino| Ino(ino).partition() == t.partition() && Ino(ino).number() != 0;
    let has_numbers = is_local(first_inode) && end <= next_ino.0;
    let are_local = entries.iter().all(|entry| is_local(entry.ino));
    if !has_numbers || !are_local || entries.len() > CLONED_ENTRIES_MAX {
        return Err(Errno::EINVAL.into());
    }
    let view = SnapshotView::open(t.records(), snapshot)?;
    let names = entries.iter().map(|entry| Key::Entries(parent, NameHash::of(&entry.name)));
    t.require(names.chain([Key::Inode(parent)]))?;
    let directory = t.directory(parent)?;
    if directory.links == 0 {
        return Err(Errno::ENOENT.into());
    }
    let (source, epoch) = (Transaction::new(&view), view.epoch());
    let mut cloner = Cloner { t, source, epoch, now, parent, directory, bytes: 0, is_top };
    let mut complete = Vec::new();
    for (entry, number) in entries.into_iter().zip(first_inode..) {
        let Some(ino) = cloner.entry(entry, Ino(number))? else { break };
        complete.push(ino.0);
        if cloner.is_full() {
            break;
        }
    }
    // The mtime stays that of the original.
    let directory = Inode { changed_ns: now, ..cloner.directory };
    t.put_inode(parent, &directory)?;
    Ok(complete)
}

struct Cloner<'a, 'b> {
    t: &'a mut Transaction<'b>,
    source: Transaction<'a>,
    epoch: u64,
    now: i64,
    parent: Ino,
    /// The inode of `parent`, with the entries so far.
    directory: Inode,
    /// Inline data and extended attributes copied so far.
    bytes: usize,
    is_top: bool,
}

impl Cloner<'_, '_> {
    fn is_full(&self) -> bool {
        self.t.len() >= WRITTEN_MAX || self.bytes >= inline::BATCH_BYTES
    }

    /// Returns the copy of an entry's inode, unless it still lacks parts.
    fn entry(&mut self, entry: FileName, unused: Ino) -> Result<Option<Ino>, Abort> {
        check_name(&entry.name)?;
        let (from, original) = (Ino(entry.ino), self.source.inode(Ino(entry.ino))?);
        let kind = original.mode & TYPE;
        let to = match self.t.entry(self.parent, &entry.name)? {
            Some(copy) if copy.mode == kind && copy.ino().partition() == from.partition() => {
                copy.ino()
            }
            Some(_) => return Err(Errno::EEXIST.into()),
            None => self.link(from, original, entry.name, unused)?,
        };
        let is_complete = kind != libc::S_IFREG || self.copy_parts(from, to, to == unused)?;
        Ok(is_complete.then_some(to))
    }

    /// Adds an entry for the copy of an inode, which is created unless it has another name.
    fn link(&mut self, from: Ino, original: Inode, name: Bytes, unused: Ino) -> Result<Ino, Abort> {
        let (kind, is_directory) = (original.mode & TYPE, original.is_directory());
        let has_links = !is_directory && original.links > 1;
        let link = VersionKey::clone_link(from, Ino(self.directory.quota));
        let key = link.stored_in(self.t.partition());
        let known = if has_links { self.t.get::<CloneLink>(key)? } else { None };
        let to = known.map_or(unused, |known| Ino(known.ino));
        if known.is_some() {
            let copy = self.t.inode(to)?;
            let links =
                copy.links.checked_add(1).filter(|_| copy.links > 0).ok_or(Errno::ESTALE)?;
            self.t.put_inode(to, &Inode { links, changed_ns: self.now, ..copy })?;
        } else {
            self.create(from, original, to)?;
        }
        if has_links && known.is_none() {
            self.t.put(key, Some(&CloneLink { ino: to.0 }));
            snapshots::keep_with(self.t, self.epoch, link)?;
        }
        self.t.add_entry(self.parent, name, to, kind)?;
        self.directory.size += 1;
        self.directory.links = self.directory.links.saturating_add(is_directory.into());
        Ok(to)
    }

    fn create(&mut self, from: Ino, original: Inode, to: Ino) -> Result<(), Abort> {
        if self.t.get::<Inode>(Key::Inode(to))?.is_some() {
            return Err(Errno::EINVAL.into());
        }
        let is_directory = original.is_directory();
        let copy = Inode {
            links: if is_directory { 2 } else { 1 },
            size: if is_directory { 0 } else { original.size },
            parent: if is_directory { self.parent.0 } else { 0 },
            quota: self.directory.quota,
            changed_ns: self.now,
            // The top must be renamed once the clone is complete.
            flags: if self.is_top { 0 } else { original.flags },
            maker: 0,
            pins: Vec::new(),
            pinned_len: 0,
            ..original
        };
        self.t.put_inode(to, &copy)?;
        if copy.has_xattrs {
            let xattrs = self.source.xattrs(from)?;
            self.bytes += xattrs.xattrs.iter().map(Xattr::size).sum::<usize>();
            self.t.put_xattrs(to, &xattrs);
        }
        if self.is_top {
            quota::set(self.t, self.now, &SetQuota { ino: to.0, ..SetQuota::default() })?;
        }
        Ok(())
    }

    /// Continues after the last part that the copy has. Returns whether it now has all.
    fn copy_parts(&mut self, from: Ino, to: Ino, is_new: bool) -> Result<bool, Abort> {
        let last = if is_new { None } else { self.t.records().range(Key::Part(to, 0)).next_back() };
        let first = last.transpose()?.map_or(0, |(number, _)| number + 1);
        for (count, found) in self.source.range::<Part>(Key::Part(from, first)).enumerate() {
            let (number, part) = found?;
            if count > 0 && self.is_full() {
                return Ok(false);
            }
            // This mutation may have copied it for another name.
            if !is_new && self.t.get::<Part>(Key::Part(to, number))?.is_some() {
                continue;
            }
            for block in part.block_lens().into_keys() {
                blocks::share(self.t, from.partition(), block)?;
            }
            let inline_len = part.inline_len() as usize;
            inline::add_part(self.t, self.now, to, inline_len)?;
            self.bytes += inline_len;
            self.t.put(Key::Part(to, number), Some(&part));
        }
        Ok(true)
    }
}
