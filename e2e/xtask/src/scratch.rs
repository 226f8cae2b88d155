//! Directories for the files of tests and benchmarks. A playground preallocates gigabytes, so the
//! directories of a run that was killed must not stay: a few of them fill the disk.

use std::fs::{self, File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::unistd::geteuid;

use crate::command;

/// Where tests keep their files. The path is short because they include Unix sockets, and is not
/// /tmp, which may be tmpfs.
pub const TESTS_DIR: &str = "/var/tmp";
const PREFIX: &str = "curve-";
/// Marks a directory as disposable. Its owner holds a lock on this file.
pub const MARKER: &str = ".scratch";

/// A directory that is removed on drop, or by `remove_abandoned` if its process is killed.
#[derive(Debug)]
pub struct Scratch {
    pub path: PathBuf,
    _marker: File,
}

impl Scratch {
    pub fn create(within: &Path, name: &str) -> Result<Self> {
        let path = within.join(format!("{PREFIX}{name}-{}", std::process::id()));
        let context = || format!("create {}", path.display());
        fs::create_dir_all(within).with_context(context)?;
        remove_abandoned(within)?;
        fs::create_dir(&path).with_context(context)?;
        // The marker gets its name only once it is locked.
        let unnamed = path.join(MARKER).with_extension("new");
        let marker = File::create(&unnamed).with_context(context)?;
        marker.lock().with_context(context)?;
        fs::rename(&unnamed, path.join(MARKER)).with_context(context)?;
        Ok(Self { path, _marker: marker })
    }

    /// Leaves the directory to the user, who must remove it.
    pub fn keep(&self) -> Result<()> {
        fs::remove_file(self.path.join(MARKER))
            .with_context(|| format!("keep {}", self.path.display()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if self.path.join(MARKER).exists()
            && let Err(error) = remove(&self.path)
        {
            eprintln!("{} stays until the next run: {error:#}", self.path.display());
        }
    }
}

/// Removes this user's scratch directories in `within` whose process has ended.
pub fn remove_abandoned(within: &Path) -> Result<()> {
    for entry in fs::read_dir(within).with_context(|| format!("list {}", within.display()))? {
        let entry = entry?;
        let is_ours = |it: Metadata| it.is_dir() && it.uid() == geteuid().as_raw();
        if entry.file_name().as_bytes().starts_with(PREFIX.as_bytes())
            && entry.metadata().is_ok_and(is_ours)
            && let Ok(marker) = File::open(entry.path().join(MARKER))
            && marker.try_lock().is_ok()
            && let Err(error) = remove(&entry.path())
        {
            eprintln!("{} is abandoned, but stays: {error:#}", entry.path().display());
        }
    }
    Ok(())
}

/// Removes the directory with the loop devices and mounts in it. The marker goes last, so that an
/// interrupted removal is repeated.
fn remove(dir: &Path) -> Result<()> {
    let dir = fs::canonicalize(dir).context("resolve the path")?;
    detach_loops_below(&dir);
    unmount_below(&dir)?;
    for entry in fs::read_dir(&dir).context("list it")? {
        let entry = entry?;
        let removed = match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path()),
            false if entry.file_name() == MARKER => Ok(()),
            false => fs::remove_file(entry.path()),
        };
        removed.with_context(|| format!("remove {}", entry.path().display()))?;
    }
    fs::remove_dir_all(&dir).context("remove it")
}

/// The loop devices that are bound, each with its backing file.
pub fn loop_devices() -> Result<Vec<(PathBuf, PathBuf)>> {
    let devices = fs::read_dir("/sys/block").context("list /sys/block")?.flatten();
    let with_file = |device: fs::DirEntry| {
        let file = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        Some((Path::new("/dev").join(device.file_name()), PathBuf::from(file.trim_end())))
    };
    Ok(devices.filter_map(with_file).collect())
}

/// A loop device keeps its backing file allocated. One that is in use is detached on its last close.
fn detach_loops_below(dir: &Path) {
    for (device, file) in loop_devices().unwrap_or_default() {
        if file.starts_with(dir) {
            // It may have been detached since the listing.
            let _ = command::output(Command::new("losetup").arg("--detach").arg(device));
        }
    }
}

/// The mount points in `dir`, in the order in which they were mounted.
pub fn mounts_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mounts").context("read the mount table")?;
    let table = String::from_utf8_lossy(&table);
    let targets = table.lines().filter_map(|line| line.split(' ').nth(1));
    let targets = targets.map(|target| PathBuf::from(target.replace("\\040", " ")));
    Ok(targets.filter(|target| target.starts_with(dir) && target != dir).collect())
}

/// Fails unless no mount remains, so that a removal cannot reach into another file system.
pub fn unmount_below(dir: &Path) -> Result<()> {
    // In reverse order, because later mounts may cover earlier ones.
    for target in mounts_below(dir)?.iter().rev() {
        // Resolving the path would hang on a FUSE mount whose server does not answer.
        let mut umount = Command::new("umount");
        // A mount can disappear with its peer, or when its server exits.
        let _ = command::output(umount.args(["--lazy", "--no-canonicalize"]).arg(target));
    }
    let left = mounts_below(dir)?;
    ensure!(left.is_empty(), "could not unmount {left:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the directory of a killed process: its marker exists, but is not locked.
    fn abandoned(within: &Path, name: &str) -> PathBuf {
        let dir = within.join(name);
        fs::create_dir_all(dir.join("playground")).unwrap();
        fs::write(dir.join(MARKER), "").unwrap();
        fs::write(dir.join("playground/device"), vec![0; 1 << 20]).unwrap();
        dir
    }

    #[test]
    fn only_abandoned_directories_are_removed() {
        let within = tempfile::tempdir().unwrap();
        let within = within.path();
        let live = Scratch::create(within, "live").unwrap();
        let kept = Scratch::create(within, "kept").unwrap();
        kept.keep().unwrap();
        let kept_path = kept.path.clone();
        drop(kept);
        let dead = abandoned(within, "curve-dead-1");
        let users = within.join("curve-mine-7");
        fs::create_dir(&users).unwrap();
        let foreign = abandoned(within, "curve-foreign-3");
        std::os::unix::fs::chown(&foreign, Some(65534), None).unwrap();
        let elsewhere = abandoned(within, "other");
        std::os::unix::fs::symlink(&elsewhere, within.join("curve-link-2")).unwrap();

        remove_abandoned(within).unwrap();
        assert!(!dead.exists());
        assert!(live.path.exists());
        assert!(kept_path.exists());
        assert!(users.exists());
        assert!(foreign.exists());
        assert!(Scratch::create(within, "kept").is_err());
        assert!(elsewhere.join("playground/device").exists());

        let live_path = live.path.clone();
        drop(live);
        assert!(!live_path.exists());
    }

    #[test]
    fn mounts_and_loop_devices_go_with_their_directory() {
        let within = tempfile::tempdir().unwrap();
        let dead = abandoned(within.path(), "curve-dead-1");
        let source = within.path().join("source");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), "data").unwrap();
        let target = dead.join("a mount");
        fs::create_dir(&target).unwrap();
        command::output(Command::new("mount").arg("--bind").arg(&source).arg(&target)).unwrap();
        let device = dead.join("playground/device");
        command::output(Command::new("losetup").arg("--find").arg(&device)).unwrap();

        remove_abandoned(within.path()).unwrap();
        assert!(!dead.exists());
        assert_eq!(fs::read_to_string(source.join("file")).unwrap(), "data");
        let backing_files = || command::output(Command::new("losetup").arg("--list"));
        command::wait_until("the detach", std::time::Duration::from_secs(30), || {
            let list = backing_files()?;
            Ok(if list.contains(dead.to_str().unwrap()) { Err(list) } else { Ok(()) })
        })
        .unwrap();
    }
}
