//! Programs from crates.io, of pinned versions, built once into the cache.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::deploy::cargo;
use crate::paths::Paths;
use crate::progress::Step;
use crate::{command, packages};

pub const CARGO_DENY: Crate = Crate { name: "cargo-deny", version: "0.20.2" };
pub const FSX: Crate = Crate { name: "fsx", version: "0.3.2" };
pub const PJDFSTEST: Crate = Crate { name: "pjdfstest", version: "0.2.2" };
const MOUNTPOINT: Crate = Crate { name: "mountpoint-s3-fs", version: "0.12.0" };
const MOUNTPOINT_EXAMPLE: &str = "mount_from_config";

/// A crate with a program of the same name.
#[derive(Debug, Clone, Copy)]
pub struct Crate {
    name: &'static str,
    version: &'static str,
}

impl Crate {
    /// Returns the program. It is not optimized: building it takes longer than running it.
    pub fn install(self, paths: &Paths) -> Result<PathBuf> {
        let Crate { name, version } = self;
        let root = paths.cache.join(format!("{name}-{version}"));
        let program = root.join("bin").join(name);
        if !program.is_file() {
            let title = format!("building {name}, once");
            let log = paths.cache.join(format!("log/{name}-install.log"));
            // Its dependencies must not be rebuilt into the checkout's target directory.
            let target = paths.cache.join(format!("{name}-target"));
            let mut install = cargo(paths);
            install
                .args(["install", "--debug", "--locked", "--no-default-features", "--root"])
                .arg(&root)
                .arg(format!("{name}@{version}"))
                .env("CARGO_PROFILE_DEV_DEBUG", "false")
                .env("CARGO_TARGET_DIR", &target);
            command::with_progress(&title, &mut install, &log)
                .with_context(|| format!("install {name}"))?;
            let _ = fs::remove_dir_all(target);
        }
        Ok(program)
    }

    /// Copies its source below `dir`, and returns where.
    fn unpack(self, paths: &Paths, dir: &Path) -> Result<PathBuf> {
        let Crate { name, version } = self;
        let (manifest, vendor) = (dir.join("user/Cargo.toml"), dir.join("vendor"));
        fs::create_dir_all(dir.join("user"))?;
        let package = "[package]\nname = 'user'\n[lib]\npath = 'Cargo.toml'";
        fs::write(&manifest, format!("{package}\n[dependencies]\n{name} = '={version}'\n"))?;
        command::output(
            cargo(paths).args(["vendor", "--manifest-path"]).arg(manifest).arg(&vendor),
        )?;
        Ok(vendor.join(name))
    }
}

/// Returns the example of Mountpoint's library that mounts a list of keys, optimized. Mountpoint's own
/// program is not published as a crate.
pub fn install_mountpoint(paths: &Paths) -> Result<PathBuf> {
    let Crate { name, version } = MOUNTPOINT;
    let root = paths.cache.join(format!("{name}-{version}"));
    let program = root.join("bin").join(MOUNTPOINT_EXAMPLE);
    if program.is_file() {
        return Ok(program);
    }
    packages::ensure_all(&["cmake", "libclang-dev", "libfuse3-dev"], &mut Step::quiet())?;
    let work = paths.cache.join(format!("{name}-target"));
    let _ = fs::remove_dir_all(&work);
    let source = MOUNTPOINT.unpack(paths, &work)?;
    // It pins a version that registries no longer serve.
    fs::remove_file(source.join("Cargo.lock"))?;
    let mut install = cargo(paths);
    install.args(["install", "--example", MOUNTPOINT_EXAMPLE, "--features", "manifest,event_log"]);
    install.arg("--path").arg(source).arg("--root").arg(&root);
    install.env("CARGO_TARGET_DIR", work.join("target"));
    let log = paths.cache.join(format!("log/{name}-install.log"));
    command::with_progress("building Mountpoint, once", &mut install, &log)?;
    let _ = fs::remove_dir_all(work);
    Ok(program)
}
