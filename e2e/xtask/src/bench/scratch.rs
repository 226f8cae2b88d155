//! The scratch directory of a benchmark run.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// A directory private to this run, removed on drop. Its parent belongs to the user.
pub struct Scratch(pub PathBuf);

impl Scratch {
    /// Fails if `within` is on tmpfs.
    pub fn create(within: &Path) -> Result<Self> {
        let path = within.join(format!("curve-bench-{}", std::process::id()));
        fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
        let scratch = Self(path);
        let stats = statfs(&scratch.0).with_context(|| format!("statfs {}", within.display()))?;
        ensure!(
            stats.filesystem_type() != TMPFS_MAGIC,
            "{} lies on tmpfs, which has no disk to measure: pass --dir on a real disk",
            within.display()
        );
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
