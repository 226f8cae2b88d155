//! Closes existing files to other users. The umask of `curve` does that for new ones, but earlier
//! versions and kubelet create files and directories that everyone can read.
//!
//! A failure is only logged: some file systems have no modes, and with `fsGroup` a server uses
//! files that it does not own. Kubelet restores the access of that group at every mount.

use std::fs::{self, DirEntry, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const GROUP_AND_OTHERS: u32 = 0o077;
const READABLE_BY_OTHERS: u32 = 0o004;

/// Closes a regular file or a directory, if it exists. Leaves device nodes alone.
pub fn close(path: &Path) {
    let Some(mode) = mode_if_open(path) else { return };
    if let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS))
        && mode & READABLE_BY_OTHERS != 0
        && path.is_file()
    {
        tracing::warn!(path = %path.display(), %error, "failed to close a file to other users");
    }
}

/// Like `close`, with everything below `path`. It must contain no mount point. A directory is closed
/// last, so a closed one needs no walk.
pub fn close_tree(path: &Path) {
    if mode_if_open(path).is_some() {
        entries(path).for_each(|entry| close_tree(&entry.path()));
        close(path);
    }
}

/// Applies `close_entry` to Curve's entries of a directory that the user chose. The directory may
/// be a shared one such as `/var/tmp`, so it is closed only if it has Curve's entries and no others.
pub fn close_own(dir: &Path, is_own: impl Fn(&str) -> bool, close_entry: fn(&Path)) {
    let (own, foreign): (Vec<_>, Vec<_>) =
        entries(dir).partition(|entry| entry.file_name().to_str().is_some_and(&is_own));
    own.iter().for_each(|entry| close_entry(&entry.path()));
    // Only a directory for all users has the sticky bit.
    let is_shared = mode_if_open(dir).is_some_and(|mode| mode & 0o1000 != 0);
    if !own.is_empty() && foreign.is_empty() && !is_shared {
        close(dir);
    }
}

fn mode_if_open(path: &Path) -> Option<u32> {
    let found = path.metadata().ok().filter(|found| found.is_file() || found.is_dir())?;
    Some(found.permissions().mode()).filter(|mode| mode & GROUP_AND_OTHERS != 0)
}

/// Without symbolic links, which may lead to files of others.
fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    all.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_files_and_directories_are_closed() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let paths = ["", "own", "own/file", "foreign"].map(|name| dir.path().join(name));
        fs::create_dir(&paths[1])?;
        paths[2..].iter().try_for_each(|path| fs::write(path, ""))?;
        paths
            .iter()
            .try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))?;
        std::os::unix::fs::symlink(&paths[3], paths[1].join("link"))?;
        let open = || paths.each_ref().map(|path| mode_if_open(path).is_some());
        close_own(dir.path(), |name| name == "own", close_tree);
        assert_eq!(open(), [true, false, false, true]);
        fs::remove_file(&paths[3])?;
        close_own(dir.path(), |name| name == "own", close_tree);
        assert_eq!(open(), [false; 4]);
        Ok(())
    }
}
