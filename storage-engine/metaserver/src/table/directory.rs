//! Opens the fjall database in the records directory, whatever an IO error or bit rot has left there.
//!
//! fjall opens all keyspaces or none, so a keyspace that is too corrupt to open is deleted first. Its
//! replica then finds that its table is behind its checkpoint, and rebuilds it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree, Database};
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AnyTree, Config, Guard, SeqNo, SequenceNumberCounter};

use super::tree::lsm_error;
use super::{io_error, is_corruption};

/// Has a directory for each keyspace, named by its id. The catalog is keyspace 0.
const KEYSPACES: &str = "keyspaces";
const CATALOG_DIR: &str = "keyspaces/0";
/// In a keyspace: the number of its manifest (8) and the checksum of that file (16), little-endian.
/// A keyspace without it is incomplete, and fjall deletes it.
const CURRENT: &str = "current";
/// The file `version`, as fjall 3 writes it.
const VERSION: [u8; 4] = *b"FJL\x03";
/// A table file has fewer than ten sections.
const SECTIONS_MAX: u32 = 1024;

/// `cache_bytes` is the size of the block cache.
pub(super) fn open(dir: &Path, cache_bytes: u64) -> io::Result<Database> {
    let open = || Database::builder(dir).cache_size(cache_bytes).worker_threads_unchecked(0).open();
    remove_corrupt(dir, check_unverified)?;
    let database = match open() {
        Err(fjall::Error::Locked) => Err(fjall::Error::Locked),
        // fjall cannot open a database whose creation was interrupted.
        Err(_) if is_unused(dir)? => {
            remove_unused(dir)?;
            open()
        }
        Err(_) => {
            remove_corrupt(dir, |keyspace| open_tree(keyspace).map(drop))?;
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
        } else if path.ends_with("version") || path.extension().is_some_and(|it| it == "jnl") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Deletes the keyspaces in which `check` finds corruption, and all of them if that is the catalog.
fn remove_corrupt(dir: &Path, check: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    // The files of a running process would look corrupt. fjall reports a missing or held lock.
    let Ok(lock) = File::open(dir.join("lock")) else { return Ok(()) };
    if lock.try_lock().is_err() {
        return Ok(());
    }
    // So would those of a newer format, which fjall refuses too.
    let removed = has_known_version(dir)
        .and_then(|is_known| if is_known { remove_corrupt_locked(dir, check) } else { Ok(()) });
    // A child that is being spawned shares the descriptor, so closing it may not release the lock.
    lock.unlock().and(removed)
}

fn remove_corrupt_locked(dir: &Path, check: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let is_corrupt =
        |keyspace: &Path| match keyspace.join(CURRENT).exists().then(|| check(keyspace)) {
            // A flipped bit can name a manifest that does not exist, or an offset that no file has.
            Some(Err(error))
                if is_corruption(&error)
                    || matches!(
                        error.kind(),
                        io::ErrorKind::NotFound | io::ErrorKind::InvalidInput
                    ) =>
            {
                tracing::error!(path = %keyspace.display(), %error, "deleting a corrupt keyspace");
                Ok(true)
            }
            checked => checked.transpose().map(|_| false),
        };
    let catalog = dir.join(CATALOG_DIR);
    let is_catalog_corrupt = is_corrupt(&catalog)?;
    for keyspace in entries(&dir.join(KEYSPACES))? {
        if keyspace != catalog
            && keyspace.is_dir()
            && (is_catalog_corrupt || is_corrupt(&keyspace)?)
        {
            fs::remove_dir_all(keyspace)?;
        }
    }
    if is_catalog_corrupt { remove_unused(dir) } else { Ok(()) }
}

/// Corrects a single flipped bit. The next three versions differ from this one in more.
fn has_known_version(dir: &Path) -> io::Result<bool> {
    let path = dir.join("version");
    let found: Option<[u8; 4]> = fs::read(&path).ok().and_then(|found| found.try_into().ok());
    let flips = found.map(|it| (u32::from_be_bytes(it) ^ u32::from_be_bytes(VERSION)).count_ones());
    if flips == Some(1) {
        tracing::error!(path = %path.display(), "repairing a corrupt version marker");
        let file = File::options().write(true).open(path)?;
        file.write_all_at(&VERSION, 0)?;
        file.sync_all()?;
    }
    Ok(matches!(flips, Some(0 | 1)))
}

/// Checks what lsm-tree 3.1 trusts without a checksum: the manifest, in which a flipped bit can hide
/// records, and each file's count of sections, for which it allocates. Reads all of the catalog.
fn check_unverified(keyspace: &Path) -> io::Result<()> {
    let corrupt = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
    let current = fs::read(keyspace.join(CURRENT))?;
    let (number, rest) = current.split_first_chunk().ok_or_else(|| corrupt("no manifest"))?;
    let mut manifest = ChecksummedWriter::new(io::sink());
    manifest.write_all(&fs::read(keyspace.join(format!("v{}", u64::from_le_bytes(*number))))?)?;
    if !rest.starts_with(&manifest.checksum().into_u128().to_le_bytes()) {
        return Err(corrupt("the manifest does not match its checksum"));
    }
    for path in entries(&keyspace.join("tables"))? {
        if count_sections(&path).is_some_and(|count| count > SECTIONS_MAX) {
            return Err(corrupt("a file has too many sections"));
        }
    }
    if keyspace.ends_with(CATALOG_DIR) {
        let mut all = open_tree(keyspace)?.iter(SeqNo::MAX, None);
        all.try_for_each(|found| found.key().map(drop)).map_err(lsm_error)?;
    }
    Ok(())
}

/// A file ends with the offset (8) and length (8) of its table of contents, which begins with a
/// magic number (4) and the count (4). `None` if there is none, as after an interrupted flush.
fn count_sections(path: &Path) -> Option<u32> {
    let file = File::open(path).ok()?;
    let (mut offset, mut head) = ([0; 8], [0; 8]);
    file.read_exact_at(&mut offset, file.metadata().ok()?.len().checked_sub(16)?).ok()?;
    file.read_exact_at(&mut head, u64::from_le_bytes(offset)).ok()?;
    Some(u32::from_le_bytes(head.strip_prefix(b"TOC!")?.try_into().ok()?))
}

/// Opens a keyspace without fjall, and reads at least the blocks that fjall would.
fn open_tree(keyspace: &Path) -> io::Result<AnyTree> {
    let unused = SequenceNumberCounter::default;
    let config = Config::new(keyspace, unused(), unused())
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .index_block_pinning_policy(PinningPolicy::all(true));
    config.open().map_err(lsm_error)
}

/// Raises the sequence number of a database that was just opened in `dir` above every catalog entry.
///
/// fjall 3.1 recovers its counter from the live keyspaces alone and ignores its catalog, in which each
/// deleted keyspace leaves a tombstone. It also reuses keyspace ids. A keyspace created after a
/// restart can therefore rank below the tombstone of its id, and the next recovery deletes it.
fn recover_sequence(database: &Database, dir: &Path) -> io::Result<()> {
    // fjall does not expose the catalog. A second handle is safe here: the database holds the
    // directory's lock, and writes the catalog only when a keyspace is created or deleted.
    if let Some(highest) = open_tree(&dir.join(CATALOG_DIR))?.get_highest_seqno() {
        database.supervisor.seqno.fetch_max(highest + 1);
    }
    Ok(())
}
