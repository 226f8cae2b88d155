//! Cleans up the files that earlier releases have left in the records directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::directory::entries;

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
