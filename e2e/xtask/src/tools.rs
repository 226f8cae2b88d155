//! The third-party programs of the local cluster and the tests: where each comes from, and where it
//! is in the cache. Only a program that neither conda-forge nor Debian has is built.
//!
//! A cache entry is keyed by its inputs and published by one rename, so a killed installation
//! leaves no partial entry and checkouts can share the cache.

mod debian;
mod go;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use crate::conda;
use crate::paths::Paths;
use crate::progress::Step;
use crate::scratch::Scratch;

/// Length of the digest prefix: long enough to avoid collisions, short enough for a path.
const KEY_HEX_DIGITS: usize = 16;

/// Kubernetes' end-to-end tests, and the Kubernetes of their version.
pub const STORAGE_SUITE: &str = "storage-suite";
pub const CLOUDNATIVE_PG: &str = "cloudnative-pg";
pub const SNAPSHOT_METADATA: &str = "snapshot-metadata";
pub const VELERO: &str = "velero";

/// The tools that run the cluster itself.
pub const FOR_CLUSTER: &[&str] =
    &["kubernetes", "coredns", "containerd", "etcd", "runc-cni", "pause"];
/// What Curve needs on that cluster.
pub const FOR_DEPLOYMENT: &[&str] = &["helm", "sidecars"];
/// What tests need even without a cluster.
pub const FOR_TESTS: &[&str] = &["helm", "csi-sanity", "versitygw"];

#[derive(Debug)]
enum Source {
    Conda(conda::Package),
    Debian(debian::Programs),
    /// The module of the tool's name in `e2e/tools`.
    Go,
}

/// The programs of one tool are in one directory.
const TOOLS: &[(&str, Source)] = &[
    ("kubernetes", Source::Conda(conda::KUBERNETES)),
    ("helm", Source::Conda(conda::HELM)),
    ("coredns", Source::Conda(conda::COREDNS)),
    ("containerd", Source::Debian(debian::CONTAINERD)),
    ("etcd", Source::Debian(debian::ETCD)),
    ("runc-cni", Source::Debian(debian::RUNC_AND_CNI)),
    ("pause", Source::Go),
    ("sidecars", Source::Go),
    ("csi-sanity", Source::Go),
    // An S3 server.
    ("versitygw", Source::Go),
    (STORAGE_SUITE, Source::Go),
    (SNAPSHOT_METADATA, Source::Go),
    (VELERO, Source::Go),
    (CLOUDNATIVE_PG, Source::Go),
];

impl Source {
    fn of(tool: &str) -> Result<&'static Source> {
        let found = TOOLS.iter().find(|(name, _)| *name == tool);
        Ok(&found.with_context(|| format!("{tool} is no tool"))?.1)
    }

    /// The directory of the programs, which exists once they are installed.
    fn bin(&self, paths: &Paths, name: &str) -> Result<PathBuf> {
        let inputs = match self {
            Source::Conda(package) => return Ok(package.bin(paths)),
            Source::Debian(programs) => format!("{programs:?}"),
            Source::Go => go::inputs(paths, name)?,
        };
        let key = &hex::encode(Sha256::digest(inputs))[..KEY_HEX_DIGITS];
        Ok(paths.cache.join(format!("tools/{name}-{key}/bin")))
    }
}

/// Where each tool's programs are.
#[derive(Debug, Clone)]
pub struct Tools {
    dirs: BTreeMap<&'static str, PathBuf>,
}

impl Tools {
    /// Installs those of `names` that the cache does not have, and returns all cached tools.
    pub fn ensure(paths: &Paths, step: &mut Step, names: &[&str]) -> Result<Tools> {
        let mut missing = Vec::new();
        for name in names {
            if !Source::of(name)?.bin(paths, name)?.is_dir() && !missing.contains(name) {
                missing.push(*name);
            }
        }
        if !missing.is_empty() {
            let work = Scratch::create(&paths.cache.join("tools"), "work")?;
            for name in &missing {
                install(paths, name, &work.path, step)
                    .with_context(|| format!("install {name}"))?;
            }
        }
        step.say(format!("{} installed, the others are in the cache", missing.len()));
        Tools::cached(paths)
    }

    /// The programs that [`Tools::ensure`] would run, apart from those of Debian packages.
    pub fn installers(paths: &Paths, names: &[&str]) -> Result<Vec<&'static str>> {
        let mut installers = Vec::new();
        for name in names {
            let source = Source::of(name)?;
            match source {
                _ if source.bin(paths, name)?.is_dir() => {}
                Source::Conda(_) => installers.push(conda::INSTALLER),
                Source::Debian(_) => {}
                Source::Go => installers.push(go::INSTALLER),
            }
        }
        Ok(installers)
    }

    /// Returns only the cached tools, for commands that must not install anything.
    pub fn cached(paths: &Paths) -> Result<Tools> {
        let mut dirs = BTreeMap::new();
        for (name, source) in TOOLS {
            let bin = source.bin(paths, name)?;
            if bin.is_dir() {
                dirs.insert(*name, bin);
            }
        }
        Ok(Tools { dirs })
    }

    /// Replaces the packaged Kubernetes: the storage suite tests the features of its own version.
    pub fn with_kubernetes_of_the_storage_suite(mut self) -> Tools {
        self.dirs.insert("kubernetes", self.dir(STORAGE_SUITE).to_owned());
        self
    }

    /// The directory of one tool's programs.
    pub fn dir(&self, tool: &str) -> &Path {
        self.dirs.get(tool).map_or(Path::new("/nonexistent"), PathBuf::as_path)
    }

    pub fn kubectl(&self) -> PathBuf {
        self.dir("kubernetes").join("kubectl")
    }

    pub fn helm(&self) -> PathBuf {
        self.dir("helm").join("helm")
    }

    pub fn csi_sanity(&self) -> PathBuf {
        self.dir("csi-sanity").join("csi-sanity")
    }

    /// Directories to prepend to PATH to use the cluster's tools.
    pub fn path_entries(&self) -> Vec<PathBuf> {
        ["kubernetes", "helm", "containerd"]
            .iter()
            .filter_map(|tool| self.dirs.get(tool).cloned())
            .collect()
    }

    /// Changes whenever the cluster's binaries may have changed, which requires a new cluster.
    pub fn fingerprint(&self) -> String {
        FOR_CLUSTER.iter().map(|tool| format!("{}\n", self.dir(tool).display())).collect()
    }
}

/// `work` is a temporary directory on the cache's file system.
fn install(paths: &Paths, name: &str, work: &Path, step: &mut Step) -> Result<()> {
    let (source, made) = (Source::of(name)?, work.join(name));
    let log = paths.cache.join(format!("log/{name}-install.log"));
    match source {
        Source::Conda(package) => return package.install(paths).map(drop),
        Source::Debian(programs) => programs.unpack(&made, &log, step)?,
        Source::Go => go::build(paths, name, &work.join("go-cache"), &made, &log, step)?,
    }
    let bin = source.bin(paths, name)?;
    let entry = bin.parent().context("a cache entry without a directory")?;
    fs::create_dir_all(entry).with_context(|| format!("make {}", entry.display()))?;
    match fs::rename(&made, &bin) {
        // A concurrent installation has won the rename: its result is as good.
        Err(_) if bin.is_dir() => Ok(()),
        moved => moved.with_context(|| format!("move to {}", bin.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_tools_need_their_installer() -> Result<()> {
        let cache = tempfile::tempdir()?;
        let paths = Paths { cache: cache.path().to_owned(), ..Paths::from_env()? };
        let names = ["helm", "etcd", "pause"];
        assert_eq!(Tools::installers(&paths, &names)?, ["micromamba", "go"]);
        for name in names {
            fs::create_dir_all(Source::of(name)?.bin(&paths, name)?)?;
        }
        assert!(Tools::installers(&paths, &names)?.is_empty());
        let tools = Tools::ensure(&paths, &mut Step::quiet(), &names)?;
        assert_eq!(tools.helm(), conda::HELM.bin(&paths).join("helm"));
        Ok(())
    }

    #[test]
    fn the_go_modules_in_the_tree_are_those_that_are_built() -> Result<()> {
        let mut in_tree = Vec::new();
        for entry in fs::read_dir(Paths::from_env()?.repo.join("e2e/tools"))? {
            in_tree.push(entry?.file_name());
        }
        in_tree.sort();
        let built = TOOLS.iter().filter(|(_, source)| matches!(source, Source::Go));
        let mut built = Vec::from_iter(built.map(|(name, _)| *name));
        built.sort_unstable();
        assert_eq!(in_tree, built);
        Ok(())
    }
}
