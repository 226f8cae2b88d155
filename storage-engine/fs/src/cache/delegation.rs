//! Local execution of creates, renames and removals in delegated directories. No other mount can
//! change such a directory, so the cache is authoritative for it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::mutation::{InodeNumbers, Kind, Response, WriteBack};
use curve_api::file::{ENTRIES_MAX, now_ns};
use curve_api::proto::{FileAttributes, MakeFile, RemoveFile, RenameFile};
use curve_client::clock::now;
use curve_types::Ino;
use tokio::time::timeout;

use super::{Cache, CachedInode, Delegation, Slices, State};
use crate::inode::is_directory;
use crate::tasks::wait_until;

/// A smaller directory can be listed in one reply.
const LISTED_MAX: u64 = ENTRIES_MAX as u64;
/// Several times the latency of a mutation.
const QUIET_WITHIN: Duration = Duration::from_millis(100);
/// A delegation that is unused for this long is returned, which saves other mounts a recall.
const UNUSED_FOR: Duration = Duration::from_secs(2);
/// Cache entries charged for a local mutation: a name and an inode.
const ENTRIES_PER_MUTATION: usize = 2;
/// This many hashes of evicted names use the memory of one entry.
pub(super) const EVICTED_AS_ONE: usize = 64;

impl State {
    /// Records a granted delegation. If it may have been recalled since, it is queued for return
    /// instead of being used.
    pub(super) fn begin_delegation(
        &mut self,
        directory: Ino,
        numbers: InodeNumbers,
        index: u64,
        is_leased: bool,
    ) {
        let (is_returning, cached) = (self.returning.contains(&directory), self.entry(directory));
        if !is_leased || cached.shared_at >= index || is_returning {
            if !self.delegated.contains_key(&directory) {
                self.to_return.insert(directory);
            }
            return;
        }
        cached.shared_until = Duration::ZERO;
        self.inode_numbers = numbers.range();
        self.delegated.insert(directory, Delegation { used_at: now(), first_ino: numbers.first.0 });
        self.to_return.remove(&directory);
    }

    /// A directory's attributes, if it may be changed locally.
    fn delegated(&mut self, directory: Ino) -> Option<FileAttributes> {
        if !self.delegated.contains_key(&directory) {
            return None;
        }
        // First, because this can reset the cache.
        self.charge(ENTRIES_PER_MUTATION);
        let attributes = self
            .valid(directory)?
            .attributes
            .filter(|found| found.links > 0 && found.flags == 0)?;
        self.delegated.get_mut(&directory)?.used_at = now();
        Some(attributes)
    }

    fn is_free(&self, directory: Ino, name: &[u8]) -> bool {
        self.inodes.get(&directory).is_some_and(|cached| cached.named(name) == Some(None))
    }

    /// The inode with this name, if other mounts cannot reach it by another way: it must be a
    /// directory that is delegated too, or a file with a single link.
    fn named(&mut self, directory: Ino, name: &[u8]) -> Option<FileAttributes> {
        let ino = self.inodes.get(&directory)?.named(name)??;
        let found = self.valid(ino)?.attributes?;
        let is_own = match is_directory(found.mode) {
            true => self.delegated.contains_key(&ino),
            false => found.links == 1,
        };
        (is_own && found.flags == 0).then_some(found)
    }

    fn set_name(&mut self, directory: u64, name: &Bytes, ino: Option<Ino>) {
        let cached = self.entry(Ino(directory));
        cached.names.insert(name.clone(), ino);
    }

    /// Updates a directory's times, and adds to its counts of entries and subdirectories.
    fn set_directory(&mut self, was: FileAttributes, time: i64, entries: i64, directories: i32) {
        self.kernel_cache.invalidate(&[Ino(was.ino)]);
        let cached = self.entry(Ino(was.ino));
        cached.attributes = Some(FileAttributes {
            size: was.size.saturating_add_signed(entries),
            links: was.links.saturating_add_signed(directories),
            modified_ns: time,
            changed_ns: time,
            ..was
        });
    }

    /// Updates an inode after a local rename or removal, and counts the pending write-back.
    fn set_links(&mut self, was: FileAttributes, time: i64, links: u32) {
        self.kernel_cache.invalidate(&[Ino(was.ino)]);
        let changed = FileAttributes { links, changed_ns: time, ..was };
        self.kernel_cache.own_writes.extend(was.ino, was.version(), changed.version());
        let cached = self.entry(Ino(was.ino));
        cached.unflushed += 1;
        cached.attributes = Some(changed);
    }
}

/// The write-back queue assigns the sequence number.
pub(super) fn write_back_at(at_ns: i64, ino: u64) -> WriteBack {
    WriteBack { number: 0, at_ns, ino: Ino(ino), delegation: None, skips_recall: false }
}

/// The timestamp for a local mutation: later than the ctime of both inodes.
fn next_time(directory: &FileAttributes, other: &FileAttributes) -> i64 {
    now_ns().max(directory.changed_ns.max(other.changed_ns) + 1)
}

/// The attributes that a metaserver would give a new inode, if it inherits only the group.
fn new_attributes(
    args: &MakeFile,
    directory: &FileAttributes,
    ino: u64,
    time: i64,
) -> FileAttributes {
    let (kind, is_directory) = (args.mode & libc::S_IFMT, is_directory(args.mode));
    let gives_group = directory.mode & libc::S_ISGID != 0;
    let umask = if kind == libc::S_IFLNK { 0 } else { args.umask & 0o777 };
    FileAttributes {
        ino,
        mode: args.mode & !umask | if gives_group && is_directory { libc::S_ISGID } else { 0 },
        uid: args.uid,
        gid: if gives_group { directory.gid } else { args.gid },
        links: if is_directory { 2 } else { 1 },
        size: args.target.len() as u64,
        accessed_ns: time,
        modified_ns: time,
        changed_ns: time,
        device: args.device,
        has_xattrs: false,
        has_quota: false,
        born_ns: if args.is_extended { time } else { 0 },
        data_len: 0,
        moved_len: 0,
        flags: 0,
        quota: directory.quota,
    }
}

/// `make`, `remove` and `rename` pass the mutation for the metaserver to `enqueue`, under the
/// cache's lock. Unless the outcome is certain they change nothing, and the caller must send the
/// mutation synchronously.
impl Cache {
    /// Whether the directory is delegated to this mount and the name is not cached.
    pub fn lacks_name(&self, directory: Ino, name: &[u8]) -> bool {
        let mut state = self.state();
        state.delegated.contains_key(&directory)
            && state.valid(directory).is_some_and(|cached| cached.named(name).is_none())
    }

    /// Whether to list a delegated directory, to save a lookup for each name.
    pub fn lacks_names(&self, directory: Ino) -> bool {
        let state = self.state();
        let cached = state.inodes.get(&directory).filter(|cached| !cached.has_all_names);
        let size = cached
            .and_then(|cached| cached.attributes)
            .filter(|found| is_directory(found.mode))
            .map(|attributes| attributes.size);
        state.delegated.contains_key(&directory) && size.is_some_and(|size| size < LISTED_MAX)
    }

    /// Up to `count_max` delegations that should be returned.
    pub fn unused_delegations(&self, count_max: usize) -> Vec<Ino> {
        let (state, now) = (self.state(), now());
        let unused =
            state.delegated.iter().filter(|(_, delegation)| delegation.used_at + UNUSED_FOR < now);
        let unused = unused.map(|(directory, _)| directory).chain(&state.to_return);
        unused.take(count_max).copied().collect()
    }

    /// Waits until no mutation of a delegated directory is in flight. Gives up after a while, as a
    /// synchronous mutation is always possible.
    pub async fn wait_until_quiet(&self, directory: Ino) {
        let quiet = wait_until(&self.changed, || !self.is_mutating(directory));
        let _ = timeout(QUIET_WITHIN, quiet).await;
    }

    fn is_mutating(&self, directory: Ino) -> bool {
        let state = self.state();
        state.delegated.contains_key(&directory) && state.mutating.contains_key(&directory)
    }

    pub fn make(
        &self,
        args: &MakeFile,
        enqueue: impl FnOnce(WriteBack, Kind) -> io::Result<()>,
    ) -> io::Result<Option<FileAttributes>> {
        let (mut state, parent) = (self.state(), Ino(args.parent));
        let directory = state.delegated(parent).filter(|directory| !directory.has_xattrs);
        let directory = directory.filter(|_| state.is_free(parent, &args.name));
        // Metaservers spread the subdirectories of a quota directory over the partitions.
        let directory = directory.filter(|found| !(found.has_quota && is_directory(args.mode)));
        let Some(directory) = directory else { return Ok(None) };
        let Some(ino) = state.inode_numbers.next() else { return Ok(None) };
        let time = next_time(&directory, &directory);
        enqueue(write_back_at(time, ino), Kind::Make(args.clone()))?;
        let created = new_attributes(args, &directory, ino, time);
        let is_directory = is_directory(created.mode);
        if is_directory {
            state.delegated.insert(Ino(ino), Delegation { used_at: now(), first_ino: ino });
        }
        let (attributes, slices, has_all_names) =
            (Some(created), Slices::All(Vec::new()), is_directory);
        let cached = CachedInode {
            attributes,
            slices,
            has_all_names,
            unflushed: 1,
            created_in: (!is_directory).then_some(parent),
            ..CachedInode::default()
        };
        state.inodes.insert(Ino(ino), cached);
        state.set_name(args.parent, &args.name, Some(Ino(ino)));
        state.set_directory(directory, time, 1, i32::from(is_directory));
        Ok(attributes)
    }

    /// Removes a file or an empty directory.
    pub fn remove(
        &self,
        args: &RemoveFile,
        is_rmdir: bool,
        enqueue: impl FnOnce(WriteBack, Kind) -> io::Result<()>,
    ) -> io::Result<bool> {
        let (mut state, parent) = (self.state(), Ino(args.parent));
        let directory = state.delegated(parent);
        let removed = state.named(parent, &args.name);
        let removed = removed.filter(|removed| match is_directory(removed.mode) {
            // Other partitions may have shares of a quota.
            true => is_rmdir && removed.size == 0 && !removed.has_quota,
            false => !is_rmdir,
        });
        let Some((directory, removed)) = directory.zip(removed) else { return Ok(false) };
        let (time, ino) = (next_time(&directory, &removed), removed.ino);
        let kind = if is_rmdir { Kind::Rmdir } else { Kind::Unlink };
        enqueue(write_back_at(time, ino), kind(args.clone()))?;
        state.delegated.remove(&Ino(ino));
        state.set_links(removed, time, 0);
        state.set_name(args.parent, &args.name, None);
        state.set_directory(directory, time, -1, -i32::from(is_rmdir));
        Ok(true)
    }

    /// Renames within one directory, to an unused name.
    pub fn rename(
        &self,
        args: &RenameFile,
        enqueue: impl FnOnce(WriteBack, Kind) -> io::Result<()>,
    ) -> io::Result<bool> {
        let (mut state, parent) = (self.state(), Ino(args.parent));
        let directory = state.delegated(parent);
        let directory = directory.filter(|_| state.is_free(parent, &args.new_name));
        let Some((directory, moved)) = directory.zip(state.named(parent, &args.name)) else {
            return Ok(false);
        };
        let (time, ino) = (next_time(&directory, &moved), moved.ino);
        // If the delegation is revoked before write-back, another file may take the new name.
        let guarded = RenameFile { no_replace: true, ..args.clone() };
        enqueue(write_back_at(time, ino), Kind::Rename(guarded))?;
        state.set_links(moved, time, moved.links);
        state.set_name(args.parent, &args.name, None);
        state.set_name(args.parent, &args.new_name, Some(Ino(ino)));
        state.set_directory(directory, time, 0, 0);
        Ok(true)
    }

    /// Whether new files in a directory should be evicted after write-back. A full cache evicts no
    /// delegated names, so it is reset. This directory is too large to list again, so every later
    /// create would need a lookup.
    pub fn outgrows_memory(&self, directory: Ino) -> bool {
        let state = self.state();
        let complete = state.inodes.get(&directory).filter(|cached| cached.has_all_names);
        let size =
            complete.and_then(|cached| cached.attributes).map_or(0, |attributes| attributes.size);
        size > LISTED_MAX && state.memory.is_under_pressure()
    }

    /// Evicts a file whose creation was committed at `index`, keeping only the hash of its name,
    /// unless it has changed since. `is_last` says that no later mutation of it is queued; it is
    /// called under the cache's lock, so none can be added.
    pub fn evict(&self, created: &MakeFile, ino: Ino, index: u64, is_last: impl FnOnce() -> bool) {
        let mut state = self.state();
        let is_changed = state.inodes.get(&ino).is_none_or(|cached| cached.min_index > index);
        if is_changed || is_directory(created.mode) || !is_last() {
            return;
        }
        let is_named =
            |cached: &&mut CachedInode| cached.names.get(&created.name) == Some(&Some(ino));
        let Some(directory) = state.inodes.get_mut(&Ino(created.parent)).filter(is_named) else {
            return;
        };
        directory.names.remove(&created.name);
        directory.evicted.insert(directory.hash(&created.name));
        // An older reply could claim that the name does not exist.
        directory.min_index = directory.min_index.max(index);
        let freed =
            ENTRIES_PER_MUTATION - usize::from(directory.evicted.len() % EVICTED_AS_ONE == 0);
        let freed = freed.min(state.entry_count);
        state.inodes.remove(&ino);
        state.entry_count -= freed;
        state.memory.remove_cached(freed);
    }

    /// Applies the reply to a mutation that was written back, or lost.
    pub fn on_written_back(&self, [parent, ino]: [Ino; 2], lease: Option<u64>, reply: &Response) {
        let mut state = self.state();
        let is_leased = reply.is_leased && lease == Some(state.lease);
        let has_attributes = state.inodes.get(&ino).is_some_and(|it| it.attributes.is_some());
        if !(is_leased && has_attributes && state.is_current_at(now())) {
            // Another mount may have written the file first, and the write-back has replaced the
            // ctime that would show it.
            self.kernel_cache.own_writes.forget(ino.0);
        }
        if !reply.result.as_ref().is_ok_and(|output| !output.exceeds_quota) {
            return state.reset();
        }
        if parent != ino && !state.delegated.contains_key(&parent) {
            // Replies that were cached in the meantime may not include this mutation.
            let cached = state.entry(parent);
            cached.min_index = cached.min_index.max(reply.index);
            cached.invalidate();
        }
        let is_delegated = state.delegated.contains_key(&ino);
        let cached = state.entry(ino);
        let is_cached = is_leased && cached.min_index <= reply.index;
        (cached.unflushed, cached.min_index) =
            (cached.unflushed.saturating_sub(1), cached.min_index.max(reply.index));
        if is_delegated || (is_cached && cached.unflushed > 0) {
            // The cached state includes, or may include, later local mutations.
            return;
        }
        match reply.changed.first().filter(|_| is_cached) {
            Some(changed) => cached.attributes = Some(*changed),
            None => cached.invalidate(),
        }
    }
}

#[cfg(test)]
mod tests;
