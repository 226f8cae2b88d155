//! Programs from conda-forge, of pinned versions, installed once into the cache. Only long tests
//! use them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command;
use crate::paths::Paths;

pub const ACTIONLINT: Package = Package { name: "actionlint", version: "1.7.12" };
pub const MINIO: Package = Package { name: "minio-server", version: "2025.01.20.14.49.07" };
/// Debian's build lacks Kubernetes service discovery.
pub const PROMETHEUS: Package = Package { name: "prometheus", version: "2.34.0" };

#[derive(Debug, Clone, Copy)]
pub struct Package {
    name: &'static str,
    version: &'static str,
}

impl Package {
    /// Returns the directory of the package's programs.
    pub fn install(self, paths: &Paths) -> Result<PathBuf> {
        let Package { name: package, version } = self;
        let root = paths.cache.join(format!("{package}-{version}"));
        if !root.is_dir() {
            let title = format!("installing {package}, once");
            let log = paths.cache.join(format!("log/{package}-install.log"));
            // Renamed when complete. An interrupted installation may have left this directory
            // behind.
            let part = paths.cache.join(format!("{package}-{version}.part"));
            let _ = fs::remove_dir_all(&part);
            let mut install = Command::new("micromamba");
            install
                .args(["create", "--yes", "--override-channels", "--channel", "conda-forge"])
                .arg("--prefix")
                .arg(&part)
                .arg(format!("{package}={version}"));
            command::with_progress(&title, &mut install, &log)
                .with_context(|| format!("install {package}: is micromamba installed?"))?;
            fs::rename(&part, &root).with_context(|| format!("move to {}", root.display()))?;
        }
        Ok(root.join("bin"))
    }
}
