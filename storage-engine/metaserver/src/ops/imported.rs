//! The directories and files of imports, whose data stays in the objects of another bucket.
//!
//! They have the flag `IMPORTED`, so no mount can change them, and a pass may remove whatever its
//! bucket lacks. A changed object gets a new inode and new block numbers: an open file keeps its
//! version, and no cache needs an invalidation. Every mutation can be repeated.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use curve_api::file::{IMMUTABLE, IMPORTED, IMPORTED_ENTRIES_MAX, OTHER_TYPE};
use curve_api::proto::{
    BeginImport, ImportEntry, ImportFiles, ImportOwner, SetQuota, SourceObject,
};
use curve_types::{CHUNK_SIZE, Ino};
use prost::Message;

use crate::ops::data::blocks;
use crate::ops::namespace::{check_name, drop_link};
use crate::ops::quota;
use crate::ops::transaction::Transaction;
use crate::record::access::{Abort, Records, decode};
use crate::record::key::{NameHash, VersionKey};
use crate::record::{Entry, Inode, PERMISSIONS, Part, PartSlice};
use crate::{Errno, Key};

/// The parts that one mutation adds to a file, and the writes after which it stops; it stalls the
/// partition meanwhile.
pub const PARTS_MAX: u64 = 1024;
const WRITTEN_MAX: usize = 2048;
/// The records after which a page of `used_imports` ends with the next inode.
const VISITED_MAX: usize = 16_384;
/// Starts the name of a large file until it has all its parts. No imported name starts like this.
const PARTIAL_PREFIX: &str = ".curve-import.";

/// An inode with the owner, the mode and the flags of an import.
fn owned(inode: Inode, owner: ImportOwner, is_directory: bool) -> Inode {
    let mode = match is_directory {
        true => libc::S_IFDIR | owner.directory_mode & PERMISSIONS,
        false => libc::S_IFREG | owner.file_mode & PERMISSIONS,
    };
    Inode { mode, uid: owner.uid, gid: owner.gid, flags: IMPORTED | IMMUTABLE, ..inode }
}

fn has_owner(inode: &Inode, owner: ImportOwner) -> bool {
    owned(inode.clone(), owner, inode.is_directory()) == *inode
}

fn set_owner(t: &mut Transaction<'_>, now: i64, ino: Ino, owner: ImportOwner) -> Result<(), Abort> {
    let directory = t.directory(ino)?;
    if has_owner(&directory, owner) {
        return Ok(());
    }
    t.put_inode(ino, &Inode { changed_ns: now, ..owned(directory, owner, true) })
}

pub fn begin(t: &mut Transaction<'_>, now: i64, request: BeginImport) -> Result<(), Abort> {
    let ino = Ino(request.ino);
    let directory = t.directory(ino)?;
    match (directory.flags & IMPORTED != 0, directory.quota == ino.0) {
        (true, true) => {}
        // Fails unless it is empty.
        (false, false) => quota::set(t, now, &SetQuota { ino: ino.0, ..SetQuota::default() })?,
        _ => return Err(Errno::EEXIST.into()),
    }
    set_owner(t, now, ino, request.owner.unwrap_or_default())
}

/// Whether the data of a file is that of an entry's object, or the start of it.
fn has_source(t: &Transaction<'_>, ino: Ino, wanted: &ImportEntry) -> Result<bool, Abort> {
    let part = t.get::<Part>(Key::Part(ino, 0))?.unwrap_or_default();
    Ok(part.slices.first().map_or(wanted.size == 0, |first| first.source == wanted.source))
}

/// The inode of an entry if it is up to date, `OTHER_TYPE`, or 0.
fn compare(t: &Transaction<'_>, wanted: &ImportEntry, owner: ImportOwner) -> Result<u64, Abort> {
    let Some(found) = t.entry(Ino(wanted.parent), &wanted.name)? else { return Ok(0) };
    if found.is_directory() != wanted.source.is_empty() {
        return Ok(OTHER_TYPE);
    }
    let is_same = has_owner(&t.stored_inode(found.ino())?, owner)
        && (found.is_directory() || has_source(t, found.ino(), wanted)?);
    Ok(if is_same { found.ino } else { 0 })
}

pub fn compare_import(records: &dyn Records, request: &ImportFiles) -> Result<Vec<u64>, Abort> {
    let (t, owner) = (Transaction::new(records), request.owner.unwrap_or_default());
    let entries = request.entries.iter().take(IMPORTED_ENTRIES_MAX);
    entries.map(|entry| compare(&t, entry, owner)).collect()
}

/// The imports that the parts of some inodes refer to, and the first inode of the next page. A page has
/// the versions of its inodes too, so a part cannot escape by becoming one.
pub fn used_imports(records: &dyn Records, from: Ino) -> Result<(Vec<u64>, Option<Ino>), Abort> {
    let is_local = from.partition() == records.partition() && from.number() != 0;
    let first = VersionKey::of(Key::Inode(from), 0).filter(|_| is_local).ok_or(Errno::EINVAL)?;
    let mut end = Ino::new(records.partition(), Ino::NUMBER_MAX);
    let last = VersionKey { ino: end, ..first };
    let versions = records.versions(first, last).filter_map(|found| match found {
        Ok((version, record)) => version.record().map(|key| Ok((key, record))),
        Err(error) => Some(Err(error)),
    });
    let (mut ids, mut next) = (BTreeSet::new(), None);
    for source in [records.scan(Key::Inode(from)), Box::new(versions)] {
        let mut previous = from;
        for (visited, found) in source.enumerate() {
            let (key, record) = found?;
            if key.ino() >= end {
                break;
            }
            if std::mem::replace(&mut previous, key.ino()) != key.ino() && visited >= VISITED_MAX {
                (end, next) = (key.ino(), Some(key.ino()));
                break;
            }
            if matches!(key, Key::Part(..)) {
                let slices = decode::<Part>(key, record)?.slices.into_iter();
                let sources = slices.map(|slice| slice.source).filter(|source| !source.is_empty());
                ids.extend(sources.flat_map(SourceObject::decode).map(|object| object.import));
            }
        }
    }
    Ok((ids.into_iter().collect(), next))
}

/// Returns the inodes of the leading entries that are complete. `next_ino` is the first unallocated
/// inode number.
pub fn apply(
    t: &mut Transaction<'_>,
    now: i64,
    request: ImportFiles,
    next_ino: Ino,
) -> Result<Vec<u64>, Abort> {
    let ImportFiles { entries, owner, first_inode } = request;
    let is_local = |ino| Ino(ino).partition() == t.partition() && Ino(ino).number() != 0;
    let has_numbers =
        is_local(first_inode) && first_inode.saturating_add(entries.len() as u64) <= next_ino.0;
    let is_valid = |it: &ImportEntry| is_local(it.parent) && i64::try_from(it.size).is_ok();
    if !has_numbers || !entries.iter().all(is_valid) || entries.len() > IMPORTED_ENTRIES_MAX {
        return Err(Errno::EINVAL.into());
    }
    let mut importer = Importer { t, now, owner: owner.unwrap_or_default(), blocks: 0..0 };
    let mut complete = Vec::new();
    for (entry, number) in entries.iter().zip(first_inode..) {
        let Some(ino) = importer.entry(entry, Ino(number))? else { break };
        complete.push(ino.0);
        if importer.t.len() >= WRITTEN_MAX {
            break;
        }
    }
    Ok(complete)
}

struct Importer<'a, 'b> {
    t: &'a mut Transaction<'b>,
    now: i64,
    owner: ImportOwner,
    /// Unused block numbers.
    blocks: Range<u64>,
}

impl Importer<'_, '_> {
    /// Returns the entry's inode, unless it still lacks parts.
    fn entry(&mut self, wanted: &ImportEntry, unused: Ino) -> Result<Option<Ino>, Abort> {
        check_name(&wanted.name)?;
        let (parent, is_directory) = (Ino(wanted.parent), wanted.source.is_empty());
        let directory = self.t.directory(parent)?;
        if directory.flags & IMPORTED == 0 || directory.links == 0 {
            return Err(Errno::ESTALE.into());
        }
        let old = self.t.entry(parent, &wanted.name)?;
        let ino = match &old {
            _ if wanted.is_removed => Ino(0),
            Some(old) if is_directory && old.is_directory() => {
                set_owner(self.t, self.now, old.ino(), self.owner)?;
                return Ok(Some(old.ino()));
            }
            Some(old) if compare(self.t, wanted, self.owner)? == old.ino => {
                return Ok(Some(old.ino()));
            }
            _ if wanted.size > PARTS_MAX * CHUNK_SIZE => {
                let Some(ino) = self.grow_large(wanted, unused, directory.quota)? else {
                    return Ok(None);
                };
                ino
            }
            _ => self.create(wanted, unused, directory.quota)?,
        };
        if let Some(old) = old {
            self.remove(parent, &old)?;
        }
        if !wanted.is_removed {
            self.link(parent, wanted.name.clone(), ino, is_directory)?;
        }
        Ok(Some(ino))
    }

    /// Creates an inode with its first parts.
    fn create(&mut self, wanted: &ImportEntry, ino: Ino, quota: u64) -> Result<Ino, Abort> {
        if self.t.get::<Inode>(Key::Inode(ino))?.is_some() {
            return Err(Errno::EINVAL.into());
        }
        let (now, is_directory) = (self.now, wanted.source.is_empty());
        let modified_ns = if is_directory { now } else { wanted.modified_ns };
        let inode = Inode {
            links: if is_directory { 2 } else { 1 },
            parent: if is_directory { wanted.parent } else { 0 },
            quota,
            modified_ns,
            accessed_ns: now,
            changed_ns: now,
            born_ns: now,
            ..Inode::default()
        };
        let inode = owned(inode, self.owner, is_directory);
        if is_directory {
            self.t.put_inode(ino, &inode)?;
        } else {
            self.add_parts(wanted, ino, inode)?;
        }
        Ok(ino)
    }

    /// Extends a file by up to `PARTS_MAX` parts, and stores its inode.
    fn add_parts(&mut self, wanted: &ImportEntry, ino: Ino, inode: Inode) -> Result<(), Abort> {
        let size = wanted.size.min(inode.size.saturating_add(PARTS_MAX * CHUNK_SIZE));
        for number in inode.size.div_ceil(CHUNK_SIZE)..size.div_ceil(CHUNK_SIZE) {
            if self.blocks.is_empty() {
                self.blocks = blocks::for_import(self.t)?;
            }
            let slice = PartSlice {
                len: CHUNK_SIZE.min(size - number * CHUNK_SIZE) as u32,
                block: self.blocks.start,
                source: wanted.source.clone(),
                ..PartSlice::default()
            };
            self.blocks.start += 1;
            self.t.put(Key::Part(ino, number), Some(&Part { slices: vec![slice] }));
        }
        self.t.put_inode(ino, &Inode { size, data_len: size, moved_len: size, ..inode })
    }

    /// A large file grows under another name, so that no reader sees only a part of it. Once it is
    /// complete, this removes that name and returns the inode.
    fn grow_large(
        &mut self,
        wanted: &ImportEntry,
        unused: Ino,
        quota: u64,
    ) -> Result<Option<Ino>, Abort> {
        let parent = Ino(wanted.parent);
        let name =
            Bytes::from(format!("{PARTIAL_PREFIX}{:x}", NameHash::of(&wanted.name).cookie(0)));
        if let Some(partial) = self.t.entry(parent, &name)? {
            let (ino, inode) = (partial.ino(), self.t.inode(partial.ino())?);
            if has_owner(&inode, self.owner) && has_source(self.t, ino, wanted)? {
                self.add_parts(wanted, ino, inode)?;
                if self.t.inode(ino)?.size < wanted.size {
                    return Ok(None);
                }
                self.unlink(parent, &partial)?;
                return Ok(Some(ino));
            }
            self.remove(parent, &partial)?;
        }
        self.create(wanted, unused, quota)?;
        self.link(parent, name, unused, false).map(|()| None)
    }

    fn link(
        &mut self,
        parent: Ino,
        name: Bytes,
        ino: Ino,
        is_directory: bool,
    ) -> Result<(), Abort> {
        let kind = if is_directory { libc::S_IFDIR } else { libc::S_IFREG };
        self.t.add_entry(parent, name, ino, kind)?;
        self.count(parent, 1, is_directory)
    }

    fn unlink(&mut self, parent: Ino, entry: &Entry) -> Result<(), Abort> {
        self.t.remove_entry(parent, &entry.name)?;
        self.count(parent, -1, entry.is_directory())
    }

    /// The collector deletes the file, or the directory's tree.
    fn remove(&mut self, parent: Ino, entry: &Entry) -> Result<(), Abort> {
        drop_link(self.t, self.now, entry)?;
        self.unlink(parent, entry)
    }

    fn count(&mut self, parent: Ino, entries: i32, is_directory: bool) -> Result<(), Abort> {
        let mut inode = self.t.directory(parent)?;
        inode.size = inode.size.saturating_add_signed(entries.into());
        inode.links = inode.links.saturating_add_signed(entries * i32::from(is_directory));
        (inode.modified_ns, inode.changed_ns) = (self.now, self.now);
        self.t.put_inode(parent, &inode)
    }
}
