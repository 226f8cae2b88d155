//! Remembers the volumes that have lost acknowledged changes on this node, as empty files in the
//! state directory. A loss thus fails a later unmount or detach, also after an agent restart.

use std::fs;
use std::path::{Path, PathBuf};

use curve_attach::fuse;
use curve_types::crc32c;
use curve_wire::with_causes;

use crate::record::{at, ignore_missing};
use crate::{AgentError, StateError, VolumeHandle};

pub const DIR: &str = "lost";
/// Of the files that name the volume of a mount point.
const USER_EXTENSION: &str = "volume";
/// Characters of a volume's name that its file name shows.
const SHOWN_MAX: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct Losses(PathBuf);

impl Losses {
    pub fn new(state_dir: &Path) -> Self {
        Self(state_dir.join(DIR))
    }

    fn path(&self, name: &str) -> PathBuf {
        let shown = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
        let shown: String = shown.take(SHOWN_MAX).collect();
        self.0.join(format!("{shown}.{:08x}", crc32c(&[name.as_bytes()])))
    }

    pub fn record(&self, name: &str) -> Result<(), StateError> {
        let path = self.path(name);
        fs::create_dir_all(&self.0).and_then(|()| fs::write(&path, "")).map_err(at("write", &path))
    }

    /// Makes the next requested detach of a block volume report a loss.
    pub fn record_failed_writes(&self, handle: VolumeHandle) {
        tracing::error!(%handle, "writes to the volume have failed");
        if let Err(error) = self.record(&handle.to_string()) {
            tracing::error!(%handle, error = with_causes(&error), "failed to record a loss");
        }
    }

    fn user_path(&self, mount_point: &Path) -> PathBuf {
        self.0.join(mount_point.file_name().unwrap_or_default()).with_extension(USER_EXTENSION)
    }

    /// Notes the volume that a writable mount serves, for `exposed_at`.
    pub fn expose(&self, mount_point: &Path, name: &str) -> Result<(), StateError> {
        let path = self.user_path(mount_point);
        fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(&path, name))
            .map_err(at("write", &path))
    }

    pub fn forget_mount(&self, mount_point: &Path) -> Result<(), StateError> {
        let path = self.user_path(mount_point);
        ignore_missing(fs::remove_file(&path)).map_err(at("remove", &path))
    }

    /// The volume of a writable mount that is still mounted. If that mount cannot be resumed, its
    /// buffered and mapped writes are lost. After a reboot, its users have ended with it.
    pub fn exposed_at(&self, mount_point: &Path) -> Option<String> {
        let device = |path: &Path| fuse::device_number(path).ok();
        let is_mounted = device(mount_point) != mount_point.parent().and_then(device);
        fs::read_to_string(self.user_path(mount_point)).ok().filter(|_| is_mounted)
    }

    pub fn clear(&self, name: &str) -> Result<(), StateError> {
        let path = self.path(name);
        ignore_missing(fs::remove_file(&path)).map_err(at("remove", &path))
    }

    /// Clears a volume's loss, and returns whether it had one.
    pub fn take(&self, name: &str) -> Result<bool, StateError> {
        let path = self.path(name);
        let had_loss = path.try_exists().map_err(at("read", &path))?;
        self.clear(name).map(|()| had_loss)
    }

    /// Fails if the volume has lost changes.
    pub fn check(&self, name: &str) -> Result<(), AgentError> {
        let record = self.path(name);
        match record.try_exists().map_err(at("read", &record))? {
            true => Err(AgentError::LostChanges { name: name.to_owned(), record }),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_reported_until_it_is_cleared() {
        let dir = tempfile::tempdir().expect("directory");
        Losses::new(dir.path()).record("123456789").expect("record");
        assert!(dir.path().join("lost/123456789.e3069283").exists());
        Losses::new(dir.path()).record("../a/b").expect("record");
        let next = Losses::new(dir.path());
        assert!(next.check("../a/b").is_err() && next.check("../a/b").is_err());
        next.check("../a.b").expect("another volume");
        next.clear("../a/b").expect("clear");
        next.check("../a/b").expect("it was cleared");
        assert_eq!([(); 2].map(|()| next.take("123456789").expect("take")), [true, false]);
    }
}
