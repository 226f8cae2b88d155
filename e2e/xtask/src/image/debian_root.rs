//! Debian root file systems for images, made once per package list by mmdebstrap.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use super::arch::Arch;
use super::archive::Layer;
use super::glibc::Glibc;
use crate::command;
use crate::paths::{Paths, write_atomically};
use crate::progress::Step;

pub const SUITE: &str = "bookworm";
/// The version in [`SUITE`].
pub const GLIBC: Glibc = Glibc(2, 36);

/// Documentation and translations, which nothing in a container reads, and the build machine's name
/// and resolver. Copyright files stay: the packages' licenses require them in a published image.
const LEFT_OUT: &[&str] = &[
    "--dpkgopt=path-exclude=/usr/share/man/*",
    "--dpkgopt=path-exclude=/usr/share/doc/*",
    "--dpkgopt=path-include=/usr/share/doc/*/copyright",
    "--dpkgopt=path-exclude=/usr/share/info/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
    "--dpkgopt=path-exclude=/usr/share/i18n/*",
    "--dpkgopt=path-exclude=/usr/share/bash-completion/*",
    "--dpkgopt=path-exclude=/usr/lib/*/gconv/*",
    "--customize-hook=rm -rf \"$1\"/var/lib/apt/lists/* \"$1\"/var/cache/* \"$1\"/var/log/*",
    "--customize-hook=truncate --size=0 \"$1\"/etc/hostname \"$1\"/etc/resolv.conf",
];

/// A layer with a minimal Debian and these packages.
pub fn layer(paths: &Paths, name: &str, packages: &[&str], step: &mut Step) -> Result<Layer> {
    layer_for(paths, name, packages, Arch::host()?, step)
}

/// Like [`layer`]. Another architecture than this machine's needs qemu-user in `binfmt_misc`.
pub fn layer_for(
    paths: &Paths,
    name: &str,
    packages: &[&str],
    arch: Arch,
    step: &mut Step,
) -> Result<Layer> {
    let include = packages.join(",");
    let mut hash = Sha256::new();
    hash.update(format!("{SUITE} {arch} {include} {LEFT_OUT:?}"));
    let key = &hex::encode(hash.finalize())[..16];
    let dir = paths.cache.join("roots");
    let target = dir.join(format!("{name}-{key}.tar"));
    // Written last and atomically, so its presence means that the tar file is complete.
    let record = dir.join(format!("{name}-{key}.json"));
    if let Ok(bytes) = fs::read(&record) {
        return serde_json::from_slice(&bytes).context("parse the root's record");
    }
    if !target.is_file() {
        fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
        let temporary = dir.join(format!("{name}-{key}.tmp{}.tar", std::process::id()));
        let mut mmdebstrap = Command::new("mmdebstrap");
        mmdebstrap
            .args(["--variant=essential", "--format=tar"])
            .arg(format!("--architectures={arch}"))
            .arg(format!("--include={include}"))
            .args(LEFT_OUT)
            .arg(SUITE)
            .arg(&temporary)
            // The layer's digest must not change with the clock.
            .env("SOURCE_DATE_EPOCH", "0");
        let log = dir.join(format!("{name}.log"));
        let text = format!("Debian root with {include}");
        let result = command::logged(&mut mmdebstrap, &log, || step.say(text.as_str()));
        if result.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        result?;
        rename(&temporary, &target)?;
    }
    let layer = Layer::from_file(&target)?;
    let text = serde_json::to_vec(&layer).context("encode the root's record")?;
    write_atomically(&record, &text)?;
    Ok(layer)
}

fn rename(from: &PathBuf, to: &PathBuf) -> Result<()> {
    fs::rename(from, to).with_context(|| format!("move to {}", to.display()))
}
