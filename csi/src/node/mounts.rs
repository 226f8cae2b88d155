//! Reads the kernel's mount table and wraps the mount system calls. Independent of volumes.

use std::ffi::{OsStr, OsString};
use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use curve_types::{MountInfo, parse_mountinfo};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use thiserror::Error;

/// Maximum number of stacked mounts to remove from one path. More means that another process keeps
/// remounting it.
const STACKED_MAX: usize = 16;

/// Why the mount table could not be read or changed.
#[derive(Debug, Error)]
pub enum MountError {
    #[error("read the mount table")]
    Table(#[source] std::io::Error),
    #[error("stat {path}")]
    Stat { path: PathBuf, source: std::io::Error },
    #[error("create {path}")]
    Make { path: PathBuf, source: std::io::Error },
    #[error("remove {path}")]
    Remove { path: PathBuf, source: std::io::Error },
    #[error("bind {from} to {to}")]
    Bind { from: PathBuf, to: PathBuf, source: Errno },
    #[error("remount {path} read-only")]
    ReadOnly { path: PathBuf, source: Errno },
    #[error("unmount {path}")]
    Unmount { path: PathBuf, source: Errno },
    #[error("{path} is still mounted after {STACKED_MAX} unmounts")]
    Stacked { path: PathBuf },
}

/// A device number as the mount table writes it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DeviceNumber {
    pub major: u64,
    pub minor: u64,
}

impl DeviceNumber {
    /// The number of a block device node; `None` if the path is missing or not a block device.
    pub fn of(path: &Path) -> Result<Option<Self>, MountError> {
        match std::fs::metadata(path) {
            Ok(found) if found.file_type().is_block_device() => {
                let number = found.rdev();
                let (major, minor) = (nix::sys::stat::major(number), nix::sys::stat::minor(number));
                Ok(Some(Self { major, minor }))
            }
            Ok(_) => Ok(None),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(MountError::Stat { path: path.to_owned(), source }),
        }
    }
}

/// One line of `/proc/self/mountinfo`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    pub device: DeviceNumber,
    /// Directory of the file system that is mounted; `/` unless it is a bind mount of a part.
    pub root: PathBuf,
    pub path: PathBuf,
    pub read_only: bool,
    /// The mount's `nosuid`, `nodev` and `noexec` flags.
    pub restrictions: MsFlags,
    pub fs_type: String,
    /// For a file system on a disk: its device node.
    pub source: PathBuf,
}

impl From<MountInfo> for Mount {
    fn from(info: MountInfo) -> Self {
        let MountInfo { device: (major, minor), root, path, options, fs_type, source } = info;
        let has = |wanted: &str| options.iter().any(|option| option == wanted);
        let mut restrictions = MsFlags::empty();
        restrictions.set(MsFlags::MS_NOSUID, has("nosuid"));
        restrictions.set(MsFlags::MS_NODEV, has("nodev"));
        restrictions.set(MsFlags::MS_NOEXEC, has("noexec"));
        let device = DeviceNumber { major, minor };
        Self { device, root, path, read_only: has("ro"), restrictions, fs_type, source }
    }
}

/// Identity of a mount point. One mount point can have several paths (through a bind mount of a
/// parent directory), so it is identified by its parent's inode and its name. The mounted file
/// system is never accessed, because it may hang.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountPoint {
    parent: (u64, u64),
    name: OsString,
}

impl MountPoint {
    /// `None` if there is no such directory.
    pub fn of(path: &Path) -> Option<Self> {
        let parent = std::fs::metadata(path.parent()?).ok()?;
        Some(Self { parent: (parent.dev(), parent.ino()), name: path.file_name()?.to_owned() })
    }
}

/// The mounts that this process sees.
pub struct MountTable {
    mounts: Vec<Mount>,
}

impl MountTable {
    pub fn read() -> Result<Self, MountError> {
        let text = std::fs::read("/proc/self/mountinfo").map_err(MountError::Table)?;
        Ok(Self { mounts: parse(&text) })
    }

    /// The topmost mount at a path.
    pub fn at(&self, path: &Path) -> Option<&Mount> {
        let resolved = resolve(path);
        self.mounts.iter().rev().find(|mount| mount.path == resolved)
    }

    /// Mounts of whole file systems on that device.
    pub fn of_device(&self, device: DeviceNumber) -> impl Iterator<Item = &Mount> {
        let whole = Path::new("/");
        self.mounts.iter().filter(move |mount| mount.device == device && mount.root == whole)
    }

    /// Files onto which a device node is bound.
    pub fn of_device_node(&self, device: &Path) -> impl Iterator<Item = &Mount> {
        // The root of such a mount is the node's path inside the file system mounted on /dev.
        let inside = Path::new("/").join(device.strip_prefix("/dev").unwrap_or(device));
        self.mounts.iter().filter(move |mount| mount.root == inside && mount.fs_type == "devtmpfs")
    }
}

/// The path with every symbolic link of its parent followed, as the kernel lists it.
fn resolve(path: &Path) -> PathBuf {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return path.to_owned();
    };
    parent.canonicalize().map_or_else(|_| path.to_owned(), |parent| parent.join(name))
}

fn parse(text: &[u8]) -> Vec<Mount> {
    parse_mountinfo(text).into_iter().map(Mount::from).collect()
}

/// Bind-mounts `from` (a directory or a device node) at `to`, which must be of the same kind.
pub fn bind(from: &Path, to: &Path, read_only: bool) -> Result<(), MountError> {
    let none = None::<&OsStr>;
    nix::mount::mount(Some(from), to, none, MsFlags::MS_BIND, none)
        .map_err(|source| MountError::Bind { from: from.to_owned(), to: to.to_owned(), source })?;
    if !read_only {
        return Ok(());
    }
    // A remount clears nosuid, nodev and noexec unless they are passed again.
    let remounted = MountTable::read().and_then(|table| {
        let restrictions = table.at(to).map_or(MsFlags::empty(), |mount| mount.restrictions);
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | restrictions;
        let remounted = nix::mount::mount(none, to, none, flags, none);
        remounted.map_err(|source| MountError::ReadOnly { path: to.to_owned(), source })
    });
    // Never leave a writable mount behind if a read-only one was requested.
    remounted.inspect_err(|_| {
        let _ = nix::mount::umount2(to, MntFlags::UMOUNT_NOFOLLOW);
    })
}

/// Removes all mounts at `path`. Succeeds if there are none.
pub fn unmount(path: &Path) -> Result<(), MountError> {
    for _ in 0..STACKED_MAX {
        if MountTable::read()?.at(path).is_none() {
            return Ok(());
        }
        match nix::mount::umount2(path, MntFlags::UMOUNT_NOFOLLOW) {
            // EINVAL: another process unmounted it first.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(source) => return Err(MountError::Unmount { path: path.to_owned(), source }),
        }
    }
    Err(MountError::Stacked { path: path.to_owned() })
}

/// Like `unmount`, and also removes the copies of the mounts in other mount namespaces. A container
/// that has mounted a parent directory without propagation has such a copy, which keeps the device
/// open until the mount point is removed. The directory is then created again, because its creator
/// removes it.
pub fn unmount_everywhere(path: &Path) -> Result<(), MountError> {
    unmount(path)?;
    // The staging directory of a raw volume has kubelet's files, and kubelet copes without one.
    let _ = std::fs::remove_dir(path).and_then(|()| DirBuilder::new().mode(0o700).create(path));
    Ok(())
}

/// Creates a directory as a mount point, with its parents.
pub fn make_directory(path: &Path) -> Result<(), MountError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| MountError::Make { path: path.to_owned(), source })
}

/// Creates an empty file as a mount point, with its parents.
pub fn make_file(path: &Path) -> Result<(), MountError> {
    if let Some(parent) = path.parent() {
        make_directory(parent)?;
    }
    let open = std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(path);
    open.map(drop).map_err(|source| MountError::Make { path: path.to_owned(), source })
}

/// Removes a mount point if it is an empty directory or file. Succeeds if it does not exist.
pub fn remove_target(path: &Path) -> Result<(), MountError> {
    let error = |source| MountError::Remove { path: path.to_owned(), source };
    let removed = match std::fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => std::fs::remove_dir(path),
        Ok(found) if found.is_file() && found.len() > 0 => {
            Err(std::io::Error::other("the file is not empty"))
        }
        Ok(_) => std::fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(error(source)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_table_is_read_as_the_kernel_writes_it() {
        let text =
            b"36 35 7:3 / /var/lib/a\\040b rw,noatime shared:1 master:2 - ext4 /dev/loop3 rw\n\
            40 35 0:6 /loop3 /target ro - devtmpfs udev rw,size=1k\n\
            a line of the future\n";
        let mounts = parse(text);
        assert_eq!(mounts.len(), 2);
        assert_eq!(mounts[0].path, Path::new("/var/lib/a b"));
        assert_eq!(mounts[0].device, DeviceNumber { major: 7, minor: 3 });
        assert_eq!(mounts[0].source, Path::new("/dev/loop3"));
        assert!(!mounts[0].read_only && mounts[1].read_only);
        let table = MountTable { mounts };
        assert_eq!(table.of_device_node(Path::new("/dev/loop3")).count(), 1);
        assert_eq!(table.of_device(DeviceNumber { major: 7, minor: 3 }).count(), 1);
        assert_eq!(table.of_device(DeviceNumber { major: 0, minor: 6 }).count(), 0);
    }

    #[test]
    fn a_file_with_content_is_never_removed() {
        let dir = tempfile::tempdir().expect("tempdir");
        let file = dir.path().join("file");
        std::fs::write(&file, "precious").expect("write");
        assert!(remove_target(&file).is_err());
        assert!(remove_target(dir.path()).is_err(), "a directory that is not empty");
        assert!(file.exists());
        remove_target(&dir.path().join("absent")).expect("absent is fine");
    }

    #[test]
    fn two_paths_to_one_mount_point_compare_equal() {
        let dir = tempfile::tempdir().expect("tempdir");
        std::fs::create_dir(dir.path().join("real")).expect("mkdir");
        std::os::unix::fs::symlink("real", dir.path().join("link")).expect("symlink");
        let place = |path: &str| MountPoint::of(&dir.path().join(path));
        assert_eq!(place("real/x"), place("link/x"));
        assert_ne!(place("real/x"), place("real/y"));
        assert_eq!(place("none/x"), None);
    }
}
