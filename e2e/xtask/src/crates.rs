//! Programs from crates.io, of pinned versions, built once into the cache.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::command;
use crate::deploy::cargo;
use crate::paths::Paths;

pub const CARGO_DENY: Crate = Crate { name: "cargo-deny", version: "0.20.2" };
pub const FSX: Crate = Crate { name: "fsx", version: "0.3.2" };
pub const NEXTEST: Crate = Crate { name: "cargo-nextest", version: "0.9.152" };
pub const PJDFSTEST: Crate = Crate { name: "pjdfstest", version: "0.2.2" };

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
            let _ = std::fs::remove_dir_all(target);
        }
        Ok(program)
    }
}
