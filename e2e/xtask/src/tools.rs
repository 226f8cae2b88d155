//! The programs of the local cluster, built from the pinned Go modules in `e2e/tools` and cached.
//!
//! A cache entry is keyed by a hash of its inputs and published by one rename, so a killed build
//! leaves no partial entry and checkouts can share the cache.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};

use crate::paths::Paths;
use crate::progress::{Step, human};
use crate::{command, conda};

/// Length of the digest prefix: long enough to avoid collisions, short enough for a path.
const KEY_HEX_DIGITS: usize = 16;

/// One Go module of `e2e/tools`; its binaries end up in one directory.
#[derive(Debug)]
pub struct Module {
    pub name: &'static str,
    cgo: bool,
    tags: &'static str,
    ldflags: &'static str,
    /// What to build: `tool` is every tool line of go.mod, `.` our own main package.
    target: &'static str,
    binaries: &'static [&'static str],
}

/// The module with Kubernetes' end-to-end tests.
pub const STORAGE_SUITE: &str = "storage-suite";
const STORAGE_SUITE_PACKAGE: &str = "k8s.io/kubernetes/test/e2e";
pub const CLOUDNATIVE_PG: &str = "cloudnative-pg";
pub const SNAPSHOT_METADATA: &str = "snapshot-metadata";
pub const VELERO: &str = "velero";

/// Only long tests need these modules, and each takes minutes to build, so they must be named.
const ON_REQUEST: &[&str] = &[STORAGE_SUITE, CLOUDNATIVE_PG, SNAPSHOT_METADATA, VELERO];

const KUBERNETES_VERSION_FLAGS: &str = "-X k8s.io/component-base/version.gitVersion=v1.36.3 \
     -X k8s.io/component-base/version.gitMajor=1 -X k8s.io/component-base/version.gitMinor=36";

/// Ordered by build time, longest first, so that a failure in a long build shows early.
///
/// All modules except etcd, which needs older versions, pin the same versions of shared
/// dependencies, so that Go compiles those once. `go list -m all` in a workspace of the modules
/// lists them.
pub const MODULES: &[Module] = &[
    Module {
        name: "kubernetes",
        cgo: false,
        tags: "",
        ldflags: KUBERNETES_VERSION_FLAGS,
        target: "tool",
        binaries: &[
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
            "kubelet",
            "kube-proxy",
            "kubectl",
        ],
    },
    Module {
        name: "sidecars",
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &[
            "csi-provisioner",
            "csi-attacher",
            "csi-resizer",
            "csi-snapshotter",
            "snapshot-controller",
        ],
    },
    Module { name: "helm", cgo: false, tags: "", ldflags: "", target: "tool", binaries: &["helm"] },
    // Separate from the sidecars, so that its suite runs without building them.
    Module {
        name: "csi-sanity",
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["csi-sanity"],
    },
    Module {
        name: "coredns",
        cgo: false,
        tags: "",
        ldflags: "",
        target: ".",
        binaries: &["coredns"],
    },
    Module {
        name: "containerd",
        cgo: false,
        tags: "no_btrfs,no_devmapper,no_zfs",
        ldflags: "",
        target: "tool",
        binaries: &["containerd", "containerd-shim-runc-v2", "ctr"],
    },
    // The main package is the module's root, so Go names the binary `server`.
    Module {
        name: "etcd",
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["server"],
    },
    Module {
        name: "runc-cni",
        cgo: true,
        // kubelet asks for the default seccomp profile for every sandbox.
        tags: "seccomp",
        ldflags: "",
        target: "tool",
        binaries: &["runc", "bridge", "loopback", "host-local", "portmap"],
    },
    Module { name: "pause", cgo: false, tags: "", ldflags: "", target: ".", binaries: &["pause"] },
    // An S3 server.
    Module {
        name: "versitygw",
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["versitygw"],
    },
    Module {
        name: "csi-spec",
        cgo: false,
        tags: "",
        ldflags: "",
        target: ".",
        binaries: &["csi-spec"],
    },
    Module {
        name: STORAGE_SUITE,
        cgo: false,
        tags: "",
        ldflags: KUBERNETES_VERSION_FLAGS,
        target: "tool",
        binaries: &["ginkgo", "agnhost", "e2e.test"],
    },
    Module {
        name: SNAPSHOT_METADATA,
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["csi-snapshot-metadata", "snapshot-metadata"],
    },
    Module {
        name: VELERO,
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["velero", "velero-plugin-for-aws", "cp-plugin"],
    },
    Module {
        name: CLOUDNATIVE_PG,
        cgo: false,
        tags: "",
        ldflags: "",
        target: "tool",
        binaries: &["manager"],
    },
];

/// The modules that run the cluster itself. The others are for deployment and tests.
pub const CLUSTER_MODULES: &[&str] =
    &["kubernetes", "coredns", "containerd", "etcd", "runc-cni", "pause"];

/// The modules for a cluster with Curve on it.
pub const DEPLOYMENT_MODULES: &[&str] =
    &["kubernetes", "sidecars", "helm", "coredns", "containerd", "etcd", "runc-cni", "pause"];

/// The modules that a package of conda-forge can replace.
const PACKAGED_MODULES: &[(&str, conda::Package)] =
    &[("kubernetes", conda::KUBERNETES), ("helm", conda::HELM)];

/// Where each module's binaries are.
#[derive(Debug, Clone)]
pub struct Tools {
    dirs: BTreeMap<&'static str, PathBuf>,
}

impl Tools {
    /// Builds what the cache does not have. With `only`, just these modules.
    pub fn ensure(paths: &Paths, step: &mut Step, only: &[&str]) -> Result<Tools> {
        let wanted = MODULES.iter().filter(|module| match only {
            [] => !ON_REQUEST.contains(&module.name),
            names => names.contains(&module.name),
        });
        let mut dirs = BTreeMap::new();
        let mut missing = Vec::new();
        for module in wanted {
            let dir = cache_dir(paths, module)?;
            if !dir.join("bin").is_dir() {
                missing.push(module);
            }
            dirs.insert(module.name, dir.join("bin"));
        }
        if missing.is_empty() {
            step.say(format!("all {} from the cache", dirs.len()));
            return Ok(Tools { dirs });
        }
        let go = command::find_program("go").context(
            "the Go toolchain is not on PATH: install Go 1.27 or newer, then run this again",
        )?;
        for (index, module) in missing.iter().enumerate() {
            let position = format!("{} of {}", index + 1, missing.len());
            build(paths, module, &go, &position, step)
                .with_context(|| format!("build e2e/tools/{}", module.name))?;
        }
        step.say(format!("built {}, {} from the cache", missing.len(), dirs.len() - missing.len()));
        Ok(Tools { dirs })
    }

    /// Like `ensure`, but takes packages from conda-forge where that saves a build. Tests do not
    /// use this, since they expect the pinned versions.
    pub fn ensure_quickly(paths: &Paths, step: &mut Step, modules: &[&str]) -> Result<Tools> {
        let missing = || -> Result<Vec<&str>> {
            let cached = Tools::cached(paths)?;
            Ok(modules.iter().copied().filter(|name| !cached.dirs.contains_key(name)).collect())
        };
        for (name, package) in PACKAGED_MODULES {
            if missing()?.contains(name)
                && command::find_program("micromamba").is_some()
                && let Err(error) = package.install(paths)
            {
                step.line(&format!("building {name}, since its package failed: {error:#}"));
            }
        }
        match missing()?.as_slice() {
            [] => step.say(format!("all {} are installed", modules.len())),
            missing => drop(Tools::ensure(paths, step, missing)?),
        }
        Tools::cached(paths)
    }

    /// Returns only the cached tools, for commands that must not build anything.
    pub fn cached(paths: &Paths) -> Result<Tools> {
        let mut dirs: BTreeMap<&str, PathBuf> = PACKAGED_MODULES
            .iter()
            .filter_map(|(name, package)| Some((*name, package.installed(paths)?)))
            .collect();
        for module in MODULES {
            let bin = cache_dir(paths, module)?.join("bin");
            if bin.is_dir() {
                dirs.insert(module.name, bin);
            }
        }
        Ok(Tools { dirs })
    }

    /// The directory of one module's binaries.
    pub fn dir(&self, module: &str) -> &Path {
        self.dirs.get(module).map_or(Path::new("/nonexistent"), PathBuf::as_path)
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
            .filter_map(|module| self.dirs.get(module).cloned())
            .collect()
    }

    /// Changes whenever the cluster's binaries may have changed, which requires a new cluster.
    pub fn fingerprint(&self) -> String {
        CLUSTER_MODULES.iter().map(|module| format!("{}\n", self.dir(module).display())).collect()
    }
}

fn build_flags(module: &Module) -> Vec<String> {
    // The linker discards debug information (`-w`), so the compiler need not generate it.
    let mut flags: Vec<String> =
        ["-trimpath", "-buildvcs=false", "-gcflags=all=-dwarf=false"].map(String::from).into();
    if !module.tags.is_empty() {
        flags.extend(["-tags".into(), module.tags.into()]);
    }
    flags.extend(["-ldflags".into(), format!("-s -w {}", module.ldflags).trim_end().into()]);
    flags
}

fn cache_dir(paths: &Paths, module: &Module) -> Result<PathBuf> {
    let source = paths.repo.join("e2e/tools").join(module.name);
    let mut hash = Sha256::new();
    for file in ["go.mod", "go.sum", "main.go"] {
        let path = source.join(file);
        let content = match fs::read(&path) {
            Ok(content) => content,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && file != "go.mod" => {
                Vec::new()
            }
            Err(error) => {
                return Err(error).with_context(|| format!("read {}", path.display()));
            }
        };
        hash.update(format!("{file} {}\n", content.len()));
        hash.update(&content);
    }
    hash.update(format!("cgo {} {:?}", module.cgo, build_flags(module)));
    let key = &hex::encode(hash.finalize())[..KEY_HEX_DIGITS];
    Ok(paths.cache.join("tools").join(format!("{}-{key}", module.name)))
}

fn build(paths: &Paths, module: &Module, go: &Path, position: &str, step: &mut Step) -> Result<()> {
    let target = cache_dir(paths, module)?;
    let work = target.with_extension(format!("tmp{}", std::process::id()));
    let bin = work.join("bin");
    fs::create_dir_all(&bin).with_context(|| format!("make {}", bin.display()))?;
    let started = std::time::Instant::now();
    step.say(format!("{} ({position}): fetching modules", module.name));
    let result = compile(paths, module, go, &bin, |packages, total| {
        step.say(format!(
            "{} ({position}): compiled {packages} of at most {total} packages, {}",
            module.name,
            human(started.elapsed())
        ));
    });
    let result = result.and_then(|()| {
        for binary in module.binaries {
            ensure!(bin.join(binary).is_file(), "go build made no {binary}");
        }
        fs::rename(&work, &target).with_context(|| format!("move to {}", target.display()))
    });
    if result.is_err() {
        let _ = fs::remove_dir_all(&work);
    } else {
        step.line(&format!("{} built in {}", module.name, human(started.elapsed())));
    }
    // A concurrent build of the same entry may have won the rename: its result is as good.
    if target.join("bin").is_dir() { Ok(()) } else { result }
}

fn compile(
    paths: &Paths,
    module: &Module,
    go: &Path,
    bin: &Path,
    mut report: impl FnMut(usize, usize),
) -> Result<()> {
    let prepare = |args: &[&str]| {
        let mut command = Command::new(go);
        command
            .args(args)
            .current_dir(paths.repo.join("e2e/tools").join(module.name))
            .env("CGO_ENABLED", if module.cgo { "1" } else { "0" })
            .env("GOFLAGS", "-mod=readonly")
            // Trades the compiler's memory for its CPU time.
            .env("GOGC", "400")
            .stdin(Stdio::null());
        command
    };
    let mut list = prepare(&["list", "-deps"]);
    if !module.tags.is_empty() {
        list.args(["-tags", module.tags]);
    }
    let total = command::output(list.arg(module.target))?.lines().count();
    report(0, total);
    let mut builds = vec![(prepare(&["build", "-v"]), module.target)];
    if module.name == STORAGE_SUITE {
        builds.push((prepare(&["test", "-c", "-vet=off"]), STORAGE_SUITE_PACKAGE));
    }
    for (mut build, target) in builds {
        build.args(build_flags(module)).arg("-o").arg(format!("{}/", bin.display())).arg(target);
        watch_build(&mut build, |packages| report(packages.min(total), total))?;
    }
    Ok(())
}

/// Runs a Go build, and reports how many packages it has compiled.
fn watch_build(build: &mut Command, mut report: impl FnMut(usize)) -> Result<()> {
    let mut child = build.stderr(Stdio::piped()).spawn().context("start go build")?;
    let mut stderr = child.stderr.take().context("take go's stderr")?;
    let packages = AtomicUsize::new(0);
    // `go build -v` names each package it compiles on stderr, beside its errors.
    let (status, said) = std::thread::scope(|scope| -> Result<_> {
        let reader = scope.spawn(|| {
            let mut said = Vec::new();
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = stderr.read(&mut chunk) {
                let lines = chunk[..count].iter().filter(|byte| **byte == b'\n').count();
                packages.fetch_add(lines, Ordering::Relaxed);
                said.extend_from_slice(&chunk[..count]);
            }
            said
        });
        let status = loop {
            if let Some(status) = child.try_wait().context("wait for go build")? {
                break status;
            }
            report(packages.load(Ordering::Relaxed));
            std::thread::sleep(Duration::from_millis(100));
        };
        Ok((status, reader.join().unwrap_or_default()))
    })?;
    if !status.success() {
        bail!("go build failed ({status}):\n{}", command::tail(&String::from_utf8_lossy(&said)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_used_until_the_pinned_version_is_built() -> Result<()> {
        let cache = tempfile::tempdir()?;
        let paths = Paths { cache: cache.path().to_owned(), ..Paths::from_env()? };
        for (name, package) in PACKAGED_MODULES {
            let packaged = package.root(&paths).join("bin");
            fs::create_dir_all(&packaged)?;
            let tools = Tools::ensure_quickly(&paths, &mut Step::quiet(), &[name])?;
            assert_eq!(tools.dir(name), packaged);

            let module = MODULES.iter().find(|module| module.name == *name).expect("a module");
            let built = cache_dir(&paths, module)?.join("bin");
            fs::create_dir_all(&built)?;
            let tools = Tools::ensure_quickly(&paths, &mut Step::quiet(), &[name])?;
            assert_eq!(tools.dir(name), built);
        }
        Ok(())
    }

    #[test]
    fn every_module_is_in_the_tree_with_its_checksums() {
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools");
        for module in MODULES {
            assert!(tools.join(module.name).join("go.mod").is_file(), "{}", module.name);
        }
        for entry in fs::read_dir(&tools).expect("read e2e/tools") {
            let name = entry.expect("entry").file_name();
            let known = MODULES.iter().any(|module| name == module.name);
            assert!(known, "{name:?} is built by nothing");
        }
    }
}
