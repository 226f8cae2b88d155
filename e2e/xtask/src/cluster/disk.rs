//! The nodes' disk: a file system in a sparse file. Curve preallocates its device files, and here
//! they take only the space that has been written.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command;
use crate::paths::Paths;

/// Enough for the devices of all tests on the largest cluster.
const SIZE: u64 = 200 << 30;

pub fn mount_point(paths: &Paths) -> PathBuf {
    paths.state.join("nodes")
}

/// Mounts the disk, after creating it for a new cluster. `cleanup` unmounts it.
pub fn mount(paths: &Paths) -> Result<()> {
    let (image, target) = (paths.state.join("nodes.img"), mount_point(paths));
    fs::create_dir_all(&target).with_context(|| format!("make {}", target.display()))?;
    if !image.exists() {
        let new = image.with_extension("new");
        let created = File::create(&new).and_then(|file| file.set_len(SIZE));
        created.with_context(|| format!("create {}", new.display()))?;
        let mut mkfs = Command::new("mkfs.ext4");
        command::output(mkfs.args(["-q", "-m0", "-E", "assume_storage_prezeroed=1"]).arg(&new))?;
        fs::rename(&new, &image).with_context(|| format!("rename {}", new.display()))?;
    }
    let mut attach = Command::new("losetup");
    let device = command::output(attach.args(["--find", "--show", "--direct-io=on"]).arg(&image))?;
    // `discard` returns the space of deleted files to the machine.
    let mut mount = Command::new("mount");
    command::output(mount.args(["-o", "discard,noatime", device.trim()]).arg(&target)).map(drop)
}
