//! Opens the fjall database in the records directory, whatever an IO error has left there.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use fjall::Database;

use super::{io_error, sequence};

/// Has a directory for each keyspace, named by its id. The catalog is keyspace 0.
const KEYSPACES: &str = "keyspaces";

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
    sequence::recover(&database, dir)?;
    // An earlier process may have failed between a rename and the sync of its directory.
    for path in entries(&dir.join(KEYSPACES))? {
        File::open(path)?.sync_all()?;
    }
    Ok(database)
}

/// Empty if the directory does not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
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

/// Frees the space of the journals that versions up to 0.2.0 wrote. Their content must have been
/// flushed. The last one stays as an empty file, without which fjall recovers no sequence numbers.
pub(super) fn empty_journals(dir: &Path) -> io::Result<()> {
    let numbered = |path: PathBuf| {
        let number: u64 = path.file_name()?.to_str()?.strip_suffix(".jnl")?.parse().ok()?;
        Some((number, path))
    };
    let mut journals: Vec<_> = entries(dir)?.into_iter().filter_map(numbered).collect();
    journals.sort();
    let Some((_, last)) = journals.pop() else { return Ok(()) };
    // Oldest first: the replay of an old journal alone could bring removed records back.
    for (_, sealed) in journals {
        fs::remove_file(sealed)?;
        File::open(dir)?.sync_all()?;
    }
    let last = File::options().write(true).open(last)?;
    last.set_len(0)?;
    last.sync_all()
}
