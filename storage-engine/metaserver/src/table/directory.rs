//! Opens the fjall database in the records directory, whatever an IO error has left there.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree, Database};
use lsm_tree::{Config, SequenceNumberCounter};

use super::io_error;

/// Has a directory for each keyspace, named by its id. The catalog is keyspace 0.
const KEYSPACES: &str = "keyspaces";
const CATALOG_DIR: &str = "keyspaces/0";

/// `cache_bytes` is the size of the block cache.
pub(super) fn open(dir: &Path, cache_bytes: u64) -> io::Result<Database> {
    let open = || Database::builder(dir).cache_size(cache_bytes).worker_threads_unchecked(0).open();
    let database = match open() {
        // fjall cannot open a database whose creation was interrupted.
        Err(error) if !matches!(error, fjall::Error::Locked) && is_unused(dir)? => {
            remove_unused(dir)?;
            open()
        }
        opened => opened,
    };
    let database = database.map_err(io_error)?;
    recover_sequence(&database, dir)?;
    // An earlier process may have failed between a rename and the sync of its directory.
    for path in entries(&dir.join(KEYSPACES))? {
        File::open(path)?.sync_all()?;
    }
    Ok(database)
}

/// Empty if the directory does not exist.
pub(super) fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        found => found?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Whether the database has no keyspace but its catalog.
fn is_unused(dir: &Path) -> io::Result<bool> {
    Ok(entries(&dir.join(KEYSPACES))?.iter().all(|path| path.ends_with("0")))
}

fn remove_unused(dir: &Path) -> io::Result<()> {
    for path in entries(dir)? {
        if path.ends_with(KEYSPACES) {
            fs::remove_dir_all(path)?;
        } else if path.ends_with("version") || path.ends_with("0.jnl") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Raises the sequence number of a database that was just opened in `dir` above every catalog entry.
///
/// fjall 3.1 recovers its counter from the live keyspaces alone and ignores its catalog, in which each
/// deleted keyspace leaves a tombstone. It also reuses keyspace ids. A keyspace created after a
/// restart can therefore rank below the tombstone of its id, and the next recovery deletes it.
fn recover_sequence(database: &Database, dir: &Path) -> io::Result<()> {
    // fjall does not expose the catalog. A second handle is safe here: the database holds the
    // directory's lock, and writes the catalog only when a keyspace is created or deleted.
    let unused = SequenceNumberCounter::default;
    let catalog = Config::new(dir.join(CATALOG_DIR), unused(), unused()).open();
    if let Some(highest) = catalog.map_err(io::Error::other)?.get_highest_seqno() {
        database.supervisor.seqno.fetch_max(highest + 1);
    }
    Ok(())
}
