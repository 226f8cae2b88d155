//! The scratch directory of a benchmark run.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use xtask::scratch::Scratch;

/// A directory private to this run, in one that belongs to the user. Fails on tmpfs.
pub fn on_disk(within: &Path) -> Result<Scratch> {
    let scratch = Scratch::create(within, "bench")?;
    let stats = statfs(&scratch.path).with_context(|| format!("statfs {}", within.display()))?;
    ensure!(
        stats.filesystem_type() != TMPFS_MAGIC,
        "{} lies on tmpfs, which has no disk to measure: pass --dir on a real disk",
        within.display()
    );
    Ok(scratch)
}
