//! The administrator's hold on the feature level, stored locally by each MDS.
//!
//! It is not in the Raft log, so an MDS can read it before it opens its device. Each MDS reports its
//! own hold, and the leader raises the level only after every MDS has reported.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// File in the data directory with the level in decimal. Absent if no command has set a hold.
pub const FILE: &str = "feature-level-hold";

#[derive(Default)]
pub struct FeatureLevelHold {
    dir: PathBuf,
    /// From `--feature-level`.
    pub configured: Option<u32>,
    /// From `curve feature-level hold`. Locked while the file changes.
    stored: Mutex<Option<u32>>,
}

impl FeatureLevelHold {
    pub fn load(dir: &Path, configured: Option<u32>) -> io::Result<Self> {
        let stored = match fs::read_to_string(dir.join(FILE)) {
            Ok(text) => Some(text.trim().parse().map_err(|_| {
                let what = format!("{FILE} contains {text:?}: expected a feature level such as 2");
                io::Error::new(io::ErrorKind::InvalidData, what)
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Self { dir: dir.to_owned(), configured, stored: Mutex::new(stored) })
    }

    /// The highest level that the cluster may be raised to.
    pub fn level(&self) -> Option<u32> {
        self.configured.into_iter().chain(*self.stored.lock()).min()
    }

    /// Blocks until the change is durable.
    pub fn store(&self, level: Option<u32>) -> io::Result<()> {
        let (mut stored, path) = (self.stored.lock(), self.dir.join(FILE));
        match level {
            Some(level) => {
                let temporary = path.with_extension("new");
                let mut file = File::create(&temporary)?;
                writeln!(file, "{level}")?;
                file.sync_all()?;
                fs::rename(temporary, path)?;
            }
            None if stored.is_some() && path.exists() => fs::remove_file(path)?,
            None => {}
        }
        File::open(&self.dir)?.sync_all()?;
        *stored = level;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_survives_a_restart_and_the_lower_one_counts() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let load = |configured| FeatureLevelHold::load(dir.path(), configured);
        assert_eq!(load(None)?.level(), None);
        load(None)?.store(Some(1))?;
        assert_eq!(
            [load(None)?, load(Some(0))?, load(Some(2))?].map(|h| h.level()),
            [1, 0, 1].map(Some)
        );
        load(None)?.store(None)?;
        assert_eq!((load(None)?.level(), load(Some(0))?.level()), (None, Some(0)));
        fs::write(dir.path().join(FILE), "none")?;
        assert!(load(None).is_err(), "an unreadable hold must not count as released");
        Ok(())
    }
}
