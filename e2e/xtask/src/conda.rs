//! Programs from conda-forge, of pinned versions, installed once into the cache.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command;
use crate::paths::Paths;

pub const INSTALLER: &str = "micromamba";

pub const ACTIONLINT: Package = Package::new("actionlint", "1.7.12");
pub const COREDNS: Package = Package::new("coredns", "1.8.4");
pub const HELM: Package = Package::new("kubernetes-helm", "4.2.0");
/// The server's package depends on the node's programs, but not on kubectl.
pub const KUBERNETES: Package =
    Package { companions: &["kubernetes-client"], ..Package::new("kubernetes-server", "1.34.3") };
pub const MINIO: Package = Package::new("minio-server", "2025.01.20.14.49.07");
pub const NEXTEST: Package = Package::new("cargo-nextest", "0.9.132");
/// Debian's build lacks Kubernetes service discovery.
pub const PROMETHEUS: Package = Package::new("prometheus", "2.34.0");
pub const PYTORCH: Package = Package::new("pytorch-cpu", "2.14.1");
pub const RCLONE: Package = Package::new("rclone", "1.73.3");
pub const VAULT: Package = Package::new("vault", "2.0.1");

#[derive(Debug, Clone, Copy)]
pub struct Package {
    name: &'static str,
    version: &'static str,
    /// Packages of the same version that are installed with it.
    companions: &'static [&'static str],
}

impl Package {
    const fn new(name: &'static str, version: &'static str) -> Self {
        Self { name, version, companions: &[] }
    }

    fn root(self, paths: &Paths) -> PathBuf {
        paths.cache.join(format!("{}-{}", self.name, self.version))
    }

    /// The directory of the package's programs, which exists once it is installed.
    pub fn bin(self, paths: &Paths) -> PathBuf {
        self.root(paths).join("bin")
    }

    /// Returns the directory of the package's programs.
    pub fn install(self, paths: &Paths) -> Result<PathBuf> {
        let Package { name: package, version, companions } = self;
        let root = self.root(paths);
        if !root.is_dir() {
            let title = format!("installing {package}, once");
            let log = paths.cache.join(format!("log/{package}-install.log"));
            // Renamed when complete. An interrupted installation may have left this directory
            // behind.
            let part = paths.cache.join(format!("{package}-{version}.part"));
            let _ = fs::remove_dir_all(&part);
            let mut install = Command::new(INSTALLER);
            install
                .args(["create", "--yes", "--override-channels", "--channel", "conda-forge"])
                .arg("--prefix")
                .arg(&part)
                .args([package].iter().chain(companions).map(|name| format!("{name}={version}")));
            command::with_progress(&title, &mut install, &log)
                .with_context(|| format!("install {package}: is micromamba installed?"))?;
            fs::rename(&part, &root).with_context(|| format!("move to {}", root.display()))?;
        }
        Ok(self.bin(paths))
    }
}
