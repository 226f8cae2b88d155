//! The kernel and root disk of the tests' virtual machine: Debian 12 with Linux 6.1, which has the
//! NBD and iSCSI drivers and cannot resend FUSE requests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command;
use crate::image::debian_root;
use crate::paths::Paths;
use crate::progress::Step;

/// The cloud kernel has NVMe and ext4 built in, so it boots without the initramfs that its package
/// requires.
const PACKAGES: &[&str] = &[
    "e2fsprogs",
    "fio",
    "iproute2",
    "kmod",
    "linux-image-cloud-amd64",
    "mount",
    "open-iscsi",
    "tiny-initramfs",
];

pub struct Image {
    pub kernel: PathBuf,
    pub root: PathBuf,
}

/// Builds the image once into the cache.
pub fn image(paths: &Paths, step: &mut Step) -> Result<Image> {
    let archive = debian_root::layer(paths, "vm", PACKAGES, step)?.path;
    let [kernel, root, part, tree] =
        ["kernel", "ext4", "part", "tree"].map(|kind| archive.with_extension(kind));
    if !root.is_file() {
        fs::create_dir_all(&tree).with_context(|| format!("create {}", tree.display()))?;
        command::output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&tree))?;
        fs::copy(tree.join("vmlinuz"), &kernel).context("copy the kernel")?;
        make_disk(&tree, &part)?;
        fs::remove_dir_all(&tree).with_context(|| format!("remove {}", tree.display()))?;
        fs::rename(&part, &root).with_context(|| format!("rename {}", part.display()))?;
    }
    Ok(Image { kernel, root })
}

/// Makes a sparse ext4 image with the files of `tree`.
pub fn make_disk(tree: &Path, disk: &Path) -> Result<()> {
    let mut mkfs = Command::new("mkfs.ext4");
    command::output(mkfs.args(["-qF", "-O", "^has_journal", "-d"]).arg(tree).arg(disk).arg("1G"))
        .map(drop)
}
