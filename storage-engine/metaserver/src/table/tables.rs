//! The tables of a device: opening, creating and deleting them, and choosing a copyset's current
//! one. A table's keyspace is named `{copyset}-{number}`.

use std::collections::hash_map::Entry;
use std::io;
use std::path::Path;
use std::sync::Arc;

use curve_types::CopysetId;
use fjall::KeyspaceCreateOptions;
use fjall::config::PartitioningPolicy;
use parking_lot::Mutex;

use super::background::{Background, Forest};
use super::ballast::Ballast;
use super::tree::{MEMTABLE_BYTES_MAX, Shared, Tree};
use super::{FORMAT, Table, directory, io_error, is_corruption, legacy, number};
use crate::space::Space;

/// The tables of all copysets on a device.
pub struct Tables {
    pub(super) forest: Arc<Forest>,
    /// Whether journals of an earlier version remain. A start would replay them into a keyspace
    /// that has been emptied. While this is set, `delete` removes keyspaces from the catalog.
    has_journals: bool,
    /// Absent in tests that run its steps themselves.
    _background: Option<Background>,
}

pub(super) fn options() -> KeyspaceCreateOptions {
    // Partition the filters and indexes of compacted files, which otherwise take megabytes each.
    // The cache has four shards per CPU and keeps nothing larger than a shard, so every lookup
    // would read them from disk again.
    let once_compacted = || PartitioningPolicy::new([false, true]);
    KeyspaceCreateOptions::default()
        .max_memtable_size(MEMTABLE_BYTES_MAX)
        .filter_block_partitioning_policy(once_compacted())
        .index_block_partitioning_policy(once_compacted())
}

fn check_format(records: &Tree) -> io::Result<()> {
    let stored = match records.get([FORMAT]).map_err(|error| records.read_failed(error)) {
        Err(error) if is_corruption(&error) => None,
        stored => stored?,
    };
    match stored.map_or(Ok(0), |raw| number(&raw))? {
        0 => Ok(()),
        found => {
            let name: &str = records.name();
            let message = format!(
                "table {name} has record format {found}, but this build reads format 0: run the \
                 newer version of Curve that wrote it"
            );
            Err(io::Error::new(io::ErrorKind::Unsupported, message))
        }
    }
}

fn name_prefix(copyset: CopysetId) -> String {
    format!("{}-", copyset.0)
}

impl Tables {
    /// `cache_bytes` is the size of the block cache, and `space` the disk that has `dir`.
    pub fn open(dir: &Path, cache_bytes: u64, space: Arc<Space>) -> io::Result<Self> {
        let idle = Self::open_idle(dir, cache_bytes, space)?;
        Ok(Self { _background: Some(Background::start(&idle.forest)?), ..idle })
    }

    pub(super) fn open_idle(dir: &Path, cache_bytes: u64, space: Arc<Space>) -> io::Result<Self> {
        let database = directory::open(dir, cache_bytes)?;
        let names = database.list_keyspace_names();
        let (retired, flush_wanted, compaction_wanted, failure) = Default::default();
        let ballast = Ballast::of(dir);
        let shared =
            Shared { database, space, ballast, retired, flush_wanted, compaction_wanted, failure };
        let forest = Arc::new(Forest { shared: Arc::new(shared), trees: Mutex::default() });
        let mut tables = Self { forest, has_journals: false, _background: None };
        let all = names.iter().map(|name| tables.named(name)).collect::<io::Result<Vec<_>>>()?;
        for table in all {
            tables.has_journals |= !table.records.try_flush()?;
        }
        if !tables.has_journals {
            legacy::empty_journals(dir)?;
        }
        tables.forest.flush_due()?;
        Ok(tables)
    }

    /// Fails once an IO error has made the tables unusable until they are reopened.
    pub fn check(&self) -> io::Result<()> {
        self.forest.shared.check()
    }

    /// The size of the LSM tree blocks that are in the cache.
    pub fn cache_bytes(&self) -> u64 {
        self.forest.shared.database.cache_size()
    }

    /// All tables of a copyset, in the order of their names.
    pub(super) fn of(&self, copyset: CopysetId) -> io::Result<Vec<Table>> {
        let (prefix, mut trees) = (name_prefix(copyset), self.forest.all());
        trees.retain(|tree| tree.name().starts_with(&prefix));
        trees.sort_by_key(|tree| tree.name().clone());
        // A snapshot from a newer peer may have filled one since `open`.
        trees.iter().try_for_each(check_format)?;
        Ok(trees.into_iter().map(|records| Table { records }).collect())
    }

    fn named(&self, name: &str) -> io::Result<Table> {
        let shared = &self.forest.shared;
        let open = || shared.database.keyspace(name, options).map_err(io_error);
        let records = match self.forest.trees.lock().entry(name.to_owned()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => {
                if !shared.database.keyspace_exists(name) {
                    shared.ballast.make_room(&shared.space)?;
                }
                new.insert(Tree::new(shared.change_files(open)?, shared.clone())).clone()
            }
        };
        check_format(&records)?;
        Ok(Table { records })
    }

    /// Opens a copyset's table, creating it if necessary. If a snapshot transfer left several,
    /// keeps the one with the highest applied index and deletes the rest. The later forced recovery
    /// wins a tie, and then a synced table, since an installed snapshot requires durable records.
    /// Complete deltas are then applied. If corruption prevents any of this, the table is empty.
    pub fn open_table(&self, copyset: CopysetId) -> io::Result<Table> {
        match self.choose_table(copyset) {
            Err(error) if is_corruption(&error) => {
                tracing::error!(%copyset, %error, "deleting the corrupt tables of a replica");
                let mut tables = self.of(copyset)?;
                // Only its delta shows that a table may have been half updated, so deltas go last.
                tables.sort_by_cached_key(|table| !matches!(table.delta_base(), Ok(None)));
                for table in tables {
                    self.delete(table)?;
                    self.commit_deletions(copyset)?;
                }
                self.choose_table(copyset)
            }
            opened => opened,
        }
    }

    fn choose_table(&self, copyset: CopysetId) -> io::Result<Table> {
        let (mut complete, mut deltas) = (Vec::new(), Vec::new());
        for table in self.of(copyset)? {
            let applied = table.applied()?;
            if applied == 0 && table.records.approximate_len() > 0 {
                // An interrupted transfer.
                self.delete(table)?;
            } else if table.delta_base()?.is_some() {
                deltas.push((applied, table));
            } else {
                let is_synced = table.records.unflushed_bytes() == 0;
                complete.push(((applied, table.recovery_term()?, is_synced), table));
            }
        }
        complete.sort_by_key(|(rank, _)| *rank);
        deltas.sort_by_key(|(applied, _)| *applied);
        let furthest = complete.pop();
        complete.into_iter().try_for_each(|(_, stale)| self.delete(stale))?;
        let table = furthest.map_or_else(|| self.begin_table(copyset), |(_, table)| Ok(table))?;
        deltas.into_iter().try_for_each(|(_, delta)| self.apply_delta(&table, delta))?;
        table.records.track_changes(Some(table.applied()?));
        Ok(table)
    }

    /// Returns an empty table, which `open_table` prefers once it is ahead of the current one.
    pub fn begin_table(&self, copyset: CopysetId) -> io::Result<Table> {
        let (prefix, shared) = (name_prefix(copyset), &self.forest.shared);
        if let Some(spare) = shared.take_spare(&prefix) {
            return self.named(spare.name());
        }
        let names = shared.database.list_keyspace_names().into_iter();
        let last = names.filter_map(|name| name.strip_prefix(&prefix)?.parse::<u64>().ok()).max();
        self.named(&format!("{prefix}{}", last.map_or(0, |last| last + 1)))
    }

    /// Other handles can still read the table. A crash before it has been emptied brings it back,
    /// and `open_table` ranks it again, unless `commit_deletions` has been called.
    pub fn delete(&self, Table { records }: Table) -> io::Result<()> {
        let mut trees = self.forest.trees.lock();
        if records.is_deleted() {
            return Ok(());
        }
        self.forest.shared.retire(&records, !self.has_journals)?;
        records.mark_deleted();
        trees.remove(&**records.name());
        Ok(())
    }

    /// Makes `new` the current table in place of `damaged`, which cannot come back after a crash.
    pub fn replace(&self, copyset: CopysetId, damaged: Table, new: &Table) -> io::Result<()> {
        new.records.track_changes(Some(new.applied()?));
        self.delete(damaged.clone())?;
        self.commit_deletions(copyset)
    }

    /// Makes the deletions of a copyset's tables durable. Call it before the copyset's applied
    /// index goes back, which would let a deleted table outrank the current one.
    pub fn commit_deletions(&self, copyset: CopysetId) -> io::Result<()> {
        self.forest.shared.commit_deletions(&name_prefix(copyset))
    }

    /// Deletes all tables of a copyset.
    pub fn delete_all(&self, copyset: CopysetId) -> io::Result<()> {
        self.of(copyset)?.into_iter().try_for_each(|table| self.delete(table))?;
        self.commit_deletions(copyset)
    }

    /// Opens an empty table for a copyset. An existing one is reused, which works on a full disk.
    pub fn open_empty(&self, copyset: CopysetId) -> io::Result<Table> {
        for table in self.of(copyset)? {
            if table.records.approximate_len() > 0 {
                self.delete(table)?;
            }
        }
        self.commit_deletions(copyset)?;
        self.open_table(copyset)
    }
}
