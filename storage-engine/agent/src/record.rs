//! The agent's state directory: one subdirectory per attachment, with its record and mount point,
//! so that the next agent can clean up after a crash. A file lock admits one agent at a time.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use curve_attach::{DeviceError, fuse, fuse_loop};
use curve_types::VolumeId;
use curve_wire::private;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::losses::{self, Losses};
use crate::nbd_state::{self, NbdState};

const VOLUMES_DIR: &str = "volumes";
const FILES_DIR: &str = "files";
pub(crate) const LOCK_FILE: &str = "lock";
const RECORD_FILE: &str = "record.json";
const MOUNT_DIR: &str = "mount";

/// Why the state directory cannot be used.
#[derive(Debug, Error)]
pub enum StateError {
    #[error("{step} {path}")]
    Io { step: &'static str, path: PathBuf, source: io::Error },
    #[error("{path} is locked by another running agent")]
    Locked { path: PathBuf },
    #[error(
        "cannot resume {name:?} from the holder: {cause}. Nothing was changed, and IO stays paused: \
         run the agent version that attached it, or restart the holder to disconnect this node's volumes"
    )]
    Unreadable { name: String, cause: String },
    #[error(
        "cannot resume the NBD device of {path}: {cause}. Nothing was changed, and IO stays paused: \
         run the agent with the version and settings that attached it"
    )]
    NbdNotResumable { path: PathBuf, cause: String },
    #[error("clean up after the previous agent")]
    CleanUp(#[source] DeviceError),
}

/// Identifies an attachment's device for cleanup after a crash. Written before the device is
/// configured, so it may name a device that never belonged to the volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub cluster: String,
    pub volume_handle: String,
    pub device: PathBuf,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_cache: bool,
}

/// The locked state directory.
#[derive(Debug)]
pub(crate) struct StateDir {
    root: PathBuf,
    pub nbd: NbdState,
    pub losses: Losses,
    _lock: Flock<File>,
}

impl StateDir {
    /// Fails with `Locked` while another agent runs.
    pub fn open(root: &Path) -> Result<Self, StateError> {
        std::fs::create_dir_all(root).map_err(at("create", root))?;
        // A mount point's path must not depend on where the process was started.
        let root = root.canonicalize().map_err(at("resolve", root))?;
        let path = root.join(LOCK_FILE);
        let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let file = opened.map_err(at("open", &path))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => {
                // Closing the directories is enough, and a walk would enter the mounts.
                let own = [LOCK_FILE, VOLUMES_DIR, FILES_DIR, nbd_state::DIR, losses::DIR];
                private::close_own(&root, |name| own.contains(&name), private::close);
                let nbd = NbdState::open(root.join(nbd_state::DIR))?;
                Ok(Self { nbd, losses: Losses::new(&root), root, _lock: lock })
            }
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(StateError::Locked { path: root }),
            Err((_, errno)) => Err(at("lock", &path)(errno.into())),
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    fn volumes(&self) -> PathBuf {
        self.root.join(VOLUMES_DIR)
    }

    fn dir(&self, volume: VolumeId) -> PathBuf {
        self.volumes().join(volume.to_string())
    }

    pub fn mount_point(&self, volume: VolumeId) -> PathBuf {
        self.dir(volume).join(MOUNT_DIR)
    }

    /// Not synced: it only has to survive a process crash, because a reboot removes the devices
    /// too.
    pub fn write(&self, volume: VolumeId, record: &Record) -> Result<(), StateError> {
        let path = self.dir(volume).join(RECORD_FILE);
        let temporary = path.with_extension("new");
        let text = serde_json::to_vec(record).expect("strings and paths are serializable");
        std::fs::write(&temporary, text).map_err(at("write", &temporary))?;
        std::fs::rename(&temporary, &path).map_err(at("write", &path))
    }

    /// Removes the record and mount point of an attachment whose device is gone.
    pub fn remove(&self, volume: VolumeId) -> Result<(), StateError> {
        let dir = self.dir(volume);
        // Never remove recursively: anything still mounted inside is user data.
        for file in [RECORD_FILE, "record.new"] {
            ignore_missing(std::fs::remove_file(dir.join(file))).map_err(at("remove", &dir))?;
        }
        ignore_missing(std::fs::remove_dir(dir.join(MOUNT_DIR))).map_err(at("remove", &dir))?;
        ignore_missing(std::fs::remove_dir(&dir)).map_err(at("remove", &dir))
    }

    fn files(&self) -> PathBuf {
        self.root.join(FILES_DIR)
    }

    /// Creates a mount point for a file system.
    pub fn create_mount_point(&self) -> Result<PathBuf, StateError> {
        let path = self.files().join(VolumeId::random().to_string());
        std::fs::create_dir_all(&path).map_err(at("create", &path))?;
        Ok(path)
    }

    /// Removes a file system's mount point after it has been unmounted.
    pub fn remove_mount_point(&self, path: &Path) -> Result<(), StateError> {
        self.losses.forget_mount(path)?;
        ignore_missing(std::fs::remove_dir(path)).map_err(at("remove", path))
    }

    /// Removes the devices and mounts of earlier agents, except those in `kept` and `kept_files`.
    /// Returns how many it removed. Blocks.
    pub fn clean_up(
        &self,
        kept: &BTreeSet<VolumeId>,
        kept_files: &BTreeSet<PathBuf>,
    ) -> Result<usize, StateError> {
        let mut cleaned = 0;
        let files = self.files();
        std::fs::create_dir_all(&files).map_err(at("create", &files))?;
        for entry in std::fs::read_dir(&files).map_err(at("list", &files))? {
            let path = entry.map_err(at("list", &files))?.path();
            if kept_files.contains(&path) {
                continue;
            }
            if let Some(name) = self.losses.exposed_at(&path) {
                tracing::error!(
                    name,
                    "a mount has ended with its agent, and may have lost changes"
                );
                self.losses.record(&name)?;
            }
            self.clean_up_mount(&path)?;
            cleaned += 1;
        }
        let root = self.volumes();
        std::fs::create_dir_all(&root).map_err(at("create", &root))?;
        for entry in std::fs::read_dir(&root).map_err(at("list", &root))? {
            let name = entry.map_err(at("list", &root))?.file_name();
            let volume = name.to_str().and_then(|name| name.parse().ok());
            let Some(volume) = volume.filter(|volume| !kept.contains(volume)) else { continue };
            // The kernel drops the dirty pages of a device that is still in use.
            if let Some(record) = self.read(volume).filter(|it| is_written(it, volume)) {
                self.losses.record(&record.volume_handle)?;
            }
            self.clean_up_one(volume)?;
            cleaned += 1;
        }
        Ok(cleaned)
    }

    /// Unmounts a stale file system mount and removes its mount point.
    pub fn clean_up_mount(&self, path: &Path) -> Result<(), StateError> {
        fuse::unmount_lazily(path).map_err(at("unmount", path))?;
        self.remove_mount_point(path)
    }

    fn read(&self, volume: VolumeId) -> Option<Record> {
        serde_json::from_slice(&std::fs::read(self.dir(volume).join(RECORD_FILE)).ok()?).ok()
    }

    pub fn clean_up_one(&self, volume: VolumeId) -> Result<(), StateError> {
        let device = self.read(volume).map(|record| record.device).unwrap_or_default();
        fuse_loop::clean_up(&device, &self.mount_point(volume), &volume.to_string())
            .map_err(StateError::CleanUp)?;
        self.remove(volume)
    }
}

/// Whether a loop device still is the volume's, is writable, and is in use or has had a cache.
fn is_written(Record { device, write_cache, .. }: &Record, volume: VolumeId) -> bool {
    let flag = Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join("ro");
    fuse_loop::LoopDevice::at(device).is_some_and(|found| found.has(volume.to_string().as_ref()))
        && std::fs::read_to_string(flag).is_ok_and(|is_read_only| is_read_only.trim() == "0")
        && (*write_cache || crate::device::is_in_use(device))
}

/// The number of FUSE mounts in a state directory.
pub(crate) struct FuseMounts {
    pub volumes: usize,
    pub files: usize,
}

impl FuseMounts {
    pub fn count(root: &Path) -> Result<Self, StateError> {
        let count =
            |dir: PathBuf| std::fs::read_dir(&dir).map(Iterator::count).map_err(at("list", &dir));
        Ok(Self { volumes: count(root.join(VOLUMES_DIR))?, files: count(root.join(FILES_DIR))? })
    }
}

pub(crate) fn at(step: &'static str, path: &Path) -> impl Fn(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io { step, path: path.clone(), source }
}

pub(crate) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::AgentError;
    use curve_attach::fuse_loop::FuseLoop;
    use curve_attach::memory::MemoryDevice;

    fn record(device: &Path) -> Record {
        Record {
            cluster: "a/b".into(),
            volume_handle: "x".into(),
            device: device.to_owned(),
            write_cache: false,
        }
    }

    #[test]
    fn one_agent_owns_the_directory() {
        let dir = tempfile::tempdir().expect("directory");
        let first = StateDir::open(dir.path()).expect("open");
        assert!(matches!(StateDir::open(dir.path()), Err(StateError::Locked { .. })));
        drop(first);
        StateDir::open(dir.path()).expect("free again");
    }

    #[test]
    fn a_recorded_attachment_is_cleaned_up() {
        let dir = tempfile::tempdir().expect("directory");
        let state = StateDir::open(dir.path()).expect("open");
        let volume = VolumeId::random();
        std::fs::create_dir_all(state.mount_point(volume)).expect("mkdir");
        state.write(volume, &record(Path::new("/dev/no-such-device"))).expect("write");
        assert_eq!(state.clean_up(&BTreeSet::new(), &BTreeSet::new()).expect("clean"), 1);
        assert_eq!(state.clean_up(&BTreeSet::new(), &BTreeSet::new()).expect("clean"), 0);
    }

    /// Needs root, as the agent does.
    #[test]
    fn a_device_made_just_before_its_agent_died_is_cleaned_up() {
        let runtime = tokio::runtime::Runtime::new().expect("runtime");
        let dir = tempfile::tempdir().expect("directory");
        let state = StateDir::open(dir.path()).expect("open");
        let volume = VolumeId::random();
        let persist = |device: &Path| -> Result<(), AgentError> {
            let free = curve_attach::fuse_loop::LoopDevice::at(device).expect("a loop device");
            assert!(!free.has(volume.to_string().as_ref()), "it is the volume's already");
            Ok(state.write(volume, &record(device))?)
        };
        let front = FuseLoop::attach(
            Arc::new(MemoryDevice::new(16 << 20)),
            &state.mount_point(volume),
            &volume.to_string(),
            runtime.handle().clone(),
            persist,
        );
        // Simulate a crash right after the device was configured.
        let mut front = front.expect("attach");
        assert!(front.serves());
        assert_eq!(state.clean_up(&BTreeSet::new(), &BTreeSet::new()).expect("clean"), 1);
        while front.serves() {
            std::thread::sleep(Duration::from_millis(20));
        }
        front.detach().expect("nothing is left to detach");
    }
}
