//! The source tree that benchmarks unpack.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::command;

const FILES_PER_DIRECTORY: u32 = 12;

/// Creates `tree.tar` in a directory. Most of its files have a few KiB, and every sixteenth 96 KiB:
/// 11 KiB on average.
pub fn make(dir: &Path, files: u32) -> Result<PathBuf> {
    for n in 0..files {
        let directory = dir.join(format!("tree/{}", n / FILES_PER_DIRECTORY));
        fs::create_dir_all(&directory)?;
        let len = if n % 16 == 0 { 96 << 10 } else { n % 16 * 700 };
        fs::write(directory.join(n.to_string()), "one line\n".repeat(len as usize / 9))?;
    }
    let pack = ["-cf", "tree.tar", "tree", "--remove-files"];
    command::output(Command::new("tar").args(pack).current_dir(dir))?;
    Ok(dir.join("tree.tar"))
}
