//! Builds the image for clusters other than the local one, and pushes it. Needs no cluster.

pub mod checks;
mod dockerfile;

use anyhow::Result;

use crate::image::arch::Arch;
use crate::image::archive::Image;
use crate::image::catalog;
use crate::image::registry::{self, Reference, Trust};
use crate::paths::Paths;
use crate::progress::Progress;
use crate::{deploy, packages};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Build the optimized image and push it, with the login of Docker, Podman or skopeo
    #[arg(long, value_name = "REGISTRY/curve:TAG")]
    pub push: Option<Reference>,
    /// Build the optimized image for this architecture
    #[arg(long)]
    pub arch: Option<Arch>,
    /// Push the development build instead, for tests
    #[arg(long, requires = "push", conflicts_with_all = ["arch", "release"])]
    pub dev: bool,
    #[command(flatten)]
    pub trust: Trust,
}

impl Options {
    /// Whether any option asks for an image that leaves this machine.
    pub fn is_requested(&self) -> bool {
        self.push.is_some() || self.arch.is_some()
    }

    /// The number of stages that [`build_and_push`] runs.
    pub fn stages(&self) -> usize {
        3 + usize::from(self.push.is_some())
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Build {
    /// For this machine's architecture and glibc.
    Development,
    Optimized(Arch),
}

/// `cargo xtask image` with `--push` or `--arch`.
pub fn image(options: &Options) -> Result<()> {
    let build = match options.arch {
        _ if options.dev => Build::Development,
        Some(arch) => Build::Optimized(arch),
        None => Build::Optimized(Arch::host()?),
    };
    let mut progress = Progress::new(options.stages());
    let image = build_and_push(&Paths::from_env()?, build, options, &mut progress)?;
    match &options.push {
        Some(Reference { repository, tag }) => println!(
            "\nInstall it with: --set-string image.repository={repository},image.tag={tag}"
        ),
        None => println!("\n{} is in {}", image.name, image.archive.display()),
    }
    Ok(())
}

/// Returns the local archive, which is also pushed if `options` name a target.
pub fn build_and_push(
    paths: &Paths,
    build: Build,
    options: &Options,
    progress: &mut Progress,
) -> Result<Image> {
    let host = Arch::host()?;
    let arch = match build {
        Build::Development => host,
        Build::Optimized(arch) => arch,
    };
    // The root comes first: a machine that cannot make it should not compile for an hour.
    progress.stage("Debian root", |step| {
        let mut wanted = vec!["binutils", "debian-archive-keyring", "mmdebstrap"];
        if options.push.is_some() {
            wanted.push("skopeo");
        }
        if arch != host {
            wanted.push(arch.cross_binutils());
            // The packages' installation scripts run under emulation.
            wanted.extend(["arch-test", "binfmt-support", "qemu-user-static"]);
        }
        packages::ensure_all(&wanted, step)?;
        catalog::curve_root(paths, arch, step)
    })?;
    let binaries = progress.stage("Curve from source", |step| match build {
        Build::Development => deploy::build(paths, false, step),
        Build::Optimized(arch) => deploy::build_release(paths, arch, deploy::IMAGE_PROFILE, step),
    })?;
    let image =
        progress.stage("image", |step| catalog::shipped_image(paths, &binaries, arch, step))?;
    if let Some(target) = &options.push {
        progress
            .stage("push", |step| registry::push(paths, &image, target, &options.trust, step))?;
    }
    Ok(image)
}
