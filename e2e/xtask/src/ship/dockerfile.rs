//! Builds the Dockerfile with buildah, and compares the result with the image that xtask packs.
//!
//! No registry is needed: stand-ins for the two base images are made from Debian's packages and
//! this machine's Rust toolchain.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::command::{self, last_line};
use crate::image::archive::PATH;
use crate::image::catalog::{self, CURVE_PACKAGES, CURVE_PROGRAMS};
use crate::image::debian_root;
use crate::paths::Paths;
use crate::progress::Step;
use crate::{check, deploy, packages};

const BUILD_BASE: &str = "localhost/build-base";
const RUNTIME_BASE: &str = "localhost/runtime-base";
const IMAGE: &str = "localhost/from-dockerfile";
/// What the build needs of the official `rust` image.
const BUILD_PACKAGES: &[&str] = &["apt", "ca-certificates", "gcc", "libc6-dev", "make"];
/// The build reaches PyPI and crates.io as this machine does, possibly through a private mirror.
const HOST_AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

pub fn build_and_inspect(paths: &Paths, step: &mut Step) -> Result<()> {
    packages::ensure_all(&["binutils", "buildah", "mmdebstrap"], step)?;
    let store = Store::create(paths.cache.join("buildah"))?;
    make_bases(paths, &store, step)?;
    let mut build = store.buildah();
    build.args(["build", "--pull-never", "--tag", IMAGE]);
    build.args(["--build-arg", &format!("BUILD_BASE={BUILD_BASE}")]);
    build.args(["--build-arg", &format!("RUNTIME_BASE={RUNTIME_BASE}")]).arg(&paths.repo);
    let log = check::log_path(paths, "Dockerfile");
    command::logged(&mut build, &log, || step.say(last_line(&log)))?;
    inspect(&store)
}

fn make_bases(paths: &Paths, store: &Store, step: &mut Step) -> Result<()> {
    let runtime = store.unpack(&debian_root::layer(paths, "runtime-base", &["apt"], step)?.path)?;
    // As in Debian's image, so that the Dockerfile has to clear it.
    store.run(&["config", "--cmd", r#"["bash"]"#, &runtime])?;
    store.run(&["commit", "--rm", &runtime, RUNTIME_BASE])?;

    let build =
        store.unpack(&debian_root::layer(paths, "build-base", BUILD_PACKAGES, step)?.path)?;
    step.say("copying the Rust toolchain");
    let mut rustc = deploy::in_checkout(paths, "rustc".as_ref());
    let sysroot = command::output(rustc.args(["--print", "sysroot"]))?;
    let mut rustup = deploy::in_checkout(paths, "rustup".as_ref());
    let active = command::output(rustup.args(["show", "active-toolchain"]))?;
    let toolchain = active.split_whitespace().next().context("rustup names no toolchain")?;
    let toolchain = format!("/usr/local/rustup/toolchains/{toolchain}");
    store.run(&["copy", &build, sysroot.trim(), &toolchain])?;
    let rustup = command::find_program("rustup").context("rustup is not on PATH")?;
    let rustup = rustup.canonicalize().context("resolve the path of rustup")?;
    for proxy in ["cargo", "rustc", "rustup"] {
        let target = format!("/usr/local/bin/{proxy}");
        store.run(&["copy", &build, &rustup.to_string_lossy(), &target])?;
    }
    store.run(&["copy", &build, HOST_AUTHORITIES, "/etc/host-ca.crt"])?;
    let env = [
        PATH,
        "RUSTUP_HOME=/usr/local/rustup",
        "CARGO_HOME=/usr/local/cargo",
        "CARGO_HTTP_CAINFO=/etc/host-ca.crt",
        "PIP_CERT=/etc/host-ca.crt",
    ];
    let env = env.iter().flat_map(|variable| ["--env", variable]);
    command::output(store.buildah().arg("config").args(env).arg(&build))?;
    store.run(&["commit", "--rm", &build, BUILD_BASE]).map(drop)
}

fn inspect(store: &Store) -> Result<()> {
    let image: Value = serde_json::from_str(&store.run(&["inspect", "--type", "image", IMAGE])?)
        .context("parse the output of buildah inspect")?;
    let config = &image["OCIv1"]["config"];
    let is_empty = |field: &str| config[field].as_array().is_none_or(Vec::is_empty);
    ensure!(
        config["Env"] == serde_json::json!([PATH])
            && config["WorkingDir"] == "/"
            && config["User"].is_null()
            && is_empty("Entrypoint")
            && is_empty("Cmd"),
        "the Dockerfile's configuration differs from that of `cargo xtask image`: {config}"
    );
    let container = store.run(&["from", "--pull-never", IMAGE])?;
    let root = PathBuf::from(store.run(&["mount", &container])?);
    for package in CURVE_PACKAGES {
        let copyright = root.join(format!("usr/share/doc/{package}/copyright"));
        ensure!(copyright.is_file(), "the image lacks {package} or its copyright file");
    }
    catalog::ensure_releasable(&root.join("usr/bin"))?;
    for program in CURVE_PROGRAMS {
        store.run(&["run", &container, "--", program, "--help"])?;
        let path = root.join("usr/bin").join(program);
        ensure!(!catalog::has_section(&path, ".debug_info")?, "{program} has debug information");
    }
    Ok(())
}

/// Container storage apart from the machine's own, removed on drop.
struct Store(PathBuf);

impl Store {
    fn create(dir: PathBuf) -> Result<Store> {
        // Removes what an interrupted run left.
        drop(Store(dir.clone()));
        fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
        Ok(Store(dir))
    }

    fn buildah(&self) -> Command {
        let mut buildah = Command::new("buildah");
        buildah.arg("--root").arg(self.0.join("root")).arg("--runroot").arg(self.0.join("run"));
        // Needs no container runtime, and shares this machine's network.
        buildah.env("BUILDAH_ISOLATION", "chroot");
        buildah
    }

    fn run(&self, args: &[&str]) -> Result<String> {
        Ok(command::output(self.buildah().args(args))?.trim().to_owned())
    }

    /// Returns the name of a new container with the files of `tar`.
    fn unpack(&self, tar: &Path) -> Result<String> {
        let container = self.run(&["from", "scratch"])?;
        self.run(&["add", &container, &tar.to_string_lossy(), "/"])?;
        Ok(container)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if self.0.is_dir() {
            let _ = self.run(&["rm", "--all"]);
            // The overlay driver leaves its directory mounted on itself.
            command::succeeds(Command::new("umount").arg(self.0.join("root/overlay")));
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deploy::IMAGE_PROFILE;
    use crate::zig;

    const DOCKERFILE: &str = include_str!("../../../../Dockerfile");

    /// The instructions of one stage, each on one line with single spaces.
    fn stage(name: &str) -> Vec<String> {
        let text = DOCKERFILE.replace("\\\n", " ");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .skip_while(|line| !(line.starts_with("FROM ") && line.ends_with(&format!(" {name}"))))
            .skip(1)
            .take_while(|line| !line.starts_with("FROM "))
            .collect()
    }

    #[test]
    fn the_dockerfile_has_the_packages_and_configuration_of_the_packed_image() {
        let install = format!(
            "RUN apt-get update && apt-get install --yes --no-install-recommends {} && rm -rf \
             /var/lib/apt/lists/*",
            CURVE_PACKAGES.join(" ")
        );
        let env = format!("ENV {PATH}");
        let expected = [&install, "COPY --from=programs / /usr/bin/", &env, "WORKDIR /", "CMD []"];
        assert_eq!(stage("image"), expected);
        let base = format!("ARG RUNTIME_BASE=docker.io/library/debian:{}-slim", debian_root::SUITE);
        assert!(DOCKERFILE.contains(&base), "{base}");
    }

    #[test]
    fn the_dockerfile_builds_the_same_programs_with_the_same_tools() {
        let build = stage("build").join("\n");
        for expected in [
            format!("ARG PROGRAMS=\"{}\"\n", CURVE_PROGRAMS.join(" ")),
            zig::REQUIREMENTS.join(" "),
            format!("cargo zigbuild --locked --profile {IMAGE_PROFILE} "),
            format!("--target \"$target.{}\"", zig::GLIBC),
            format!("\"target/$target/{IMAGE_PROFILE}/$program\""),
            "COPY . .".to_owned(),
        ] {
            assert!(build.contains(&expected), "{expected} is not in:\n{build}");
        }
        let toolchain: toml::Table =
            include_str!("../../../../rust-toolchain.toml").parse().expect("TOML");
        let channel = toolchain["toolchain"]["channel"].as_str().expect("a channel");
        assert!(DOCKERFILE.contains(&format!("/rust:{channel}-")), "Rust {channel}");
    }

    /// `.cargo/config.toml` sets jemalloc's page size. Without it, the arm64 programs would abort
    /// on kernels with larger pages than the build machine's.
    #[test]
    fn the_build_context_has_the_cargo_configuration() {
        for pattern in include_str!("../../../../.dockerignore").lines() {
            assert!(!pattern.contains(".cargo") && !pattern.contains('*'), "{pattern}");
        }
    }
}
