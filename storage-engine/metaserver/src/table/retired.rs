//! The keyspaces of deleted tables, which later tables of the same copyset reuse.
//!
//! fjall 3.1 deletes obsolete catalog files only at a start, and never drops the catalog's
//! tombstones. Each created or deleted keyspace therefore costs files and a descriptor, and makes
//! all later changes of the catalog larger. Every Raft snapshot needs a table, so a deleted table
//! keeps its catalog entry and is emptied after its last handle is dropped. A device keeps about two
//! keyspaces for each copyset that it has ever had.
//!
//! A keyspace leaves the catalog only if its deletion must be durable before it can be emptied.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree, Keyspace};
use parking_lot::Mutex;

use super::io_error;
use super::tree::{Shared, lsm_error};

/// By directory, which no other keyspace gets while the database is open.
#[derive(Default)]
pub(super) struct Retired(Mutex<BTreeMap<PathBuf, Entry>>);

struct Entry {
    keyspace: Keyspace,
    state: State,
    is_in_catalog: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The deleted table still has a handle.
    InUse,
    /// It waits for the room that emptying it takes.
    Unused,
    /// It is empty, also on disk.
    Spare,
}

impl Shared {
    /// Keeps the keyspace of a deleted table. Unless it `is_reusable`, it leaves the catalog now.
    pub fn retire(&self, keyspace: &Keyspace, is_reusable: bool) -> io::Result<()> {
        if !is_reusable {
            self.remove_from_catalog(keyspace)?;
        }
        let entry =
            Entry { keyspace: keyspace.clone(), state: State::InUse, is_in_catalog: is_reusable };
        let known = self.retired.0.lock().insert(keyspace.path().to_owned(), entry);
        assert!(known.is_none(), "a keyspace is retired once");
        Ok(())
    }

    /// Called when the last handle of the deleted table in `path` is dropped.
    pub fn release(&self, path: &Path) {
        if let Some(entry) = self.retired.0.lock().get_mut(path) {
            entry.state = State::Unused;
        }
        if let Err(error) = self.empty_unused() {
            self.fail(&error);
        }
    }

    /// Deletes the records and files of the unused keyspaces, as far as the disk has room for it.
    pub fn empty_unused(&self) -> io::Result<()> {
        let mut entries = self.retired.0.lock();
        for entry in entries.values_mut().filter(|entry| entry.state == State::Unused) {
            if entry.keyspace.disk_space() > 0 && !self.ballast.try_make_room(&self.space)? {
                continue;
            }
            // After an IO error, the next version may already be the current one on disk. Writing
            // it again could tear it.
            self.change_files(|| empty(&entry.keyspace).map_err(lsm_error))?;
            // Only old journals leave sealed memtables, and their keyspaces are not reused.
            let is_empty = entry.keyspace.approximate_len() == 0;
            assert!(is_empty || !entry.is_in_catalog, "a spare keyspace has no records");
            entry.state = State::Spare;
        }
        // fjall deletes the directory with the last handle. Its work queue, which no worker
        // drains, may keep one, so these had to be emptied too.
        entries.retain(|_, entry| entry.is_in_catalog || entry.state != State::Spare);
        Ok(())
    }

    /// Takes an empty keyspace whose name starts with `prefix`.
    pub fn take_spare(&self, prefix: &str) -> Option<Keyspace> {
        let is_wanted = |_: &_, entry: &mut Entry| {
            entry.state == State::Spare && entry.is_in_catalog && entry.has_prefix(prefix)
        };
        let (_, entry) = self.retired.0.lock().extract_if(.., is_wanted).next()?;
        Some(entry.keyspace)
    }

    /// Makes the deletion of each table whose name starts with `prefix` durable.
    pub fn commit_deletions(&self, prefix: &str) -> io::Result<()> {
        for entry in self.retired.0.lock().values_mut() {
            if entry.state != State::Spare && entry.is_in_catalog && entry.has_prefix(prefix) {
                self.remove_from_catalog(&entry.keyspace)?;
                entry.is_in_catalog = false;
            }
        }
        Ok(())
    }

    fn remove_from_catalog(&self, keyspace: &Keyspace) -> io::Result<()> {
        self.ballast.make_room(&self.space)?;
        self.change_files(|| self.database.delete_keyspace(keyspace.clone()).map_err(io_error))
    }
}

impl Entry {
    fn has_prefix(&self, prefix: &str) -> bool {
        self.keyspace.name().starts_with(prefix)
    }
}

fn empty(keyspace: &Keyspace) -> lsm_tree::Result<()> {
    let tree = &keyspace.tree;
    tree.clear_active_memtable();
    if tree.table_count() > 0 {
        tree.drop_range::<&[u8], _>(..)?;
    }
    tree.get_version_history_lock().maintenance(keyspace.path(), u64::MAX)
}
