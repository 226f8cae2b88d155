//! The names and contents of the product image and the local cluster's images.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use super::arch::Arch;
use super::archive::{Image, ImageSpec, Layer};
use super::debian_root;
use super::glibc::Glibc;
use crate::cluster::coredns;
use crate::paths::{Paths, write_atomically};
use crate::progress::Step;
use crate::tools::Tools;
use crate::{command, zig};

/// Named in containerd's configuration as every pod's sandbox.
pub const PAUSE: &str = "localhost/pause:1";
/// The image of test pods: fio, mkfs, socat and a shell.
const TEST: &str = "localhost/curve-test:dev";
pub const CURVE_REPOSITORY: &str = "localhost/curve";

pub const CURVE_PACKAGES: &[&str] =
    &["ca-certificates", "e2fsprogs", "kmod", "mount", "util-linux", "xfsprogs"];
const TEST_PACKAGES: &[&str] = &[
    "ca-certificates",
    "e2fsprogs",
    "fio",
    "iproute2",
    "mount",
    "openssl",
    "procps",
    "socat",
    "util-linux",
    "xfsprogs",
];

/// The product's binaries, each from the package of the same name. Pods always set the entry point.
pub const CURVE_PROGRAMS: &[&str] = &["curve", "curve-operator", "curve-csi"];

/// The upstream programs that the chart runs beside ours, under the versions that
/// `e2e/tools/sidecars/go.mod` pins.
const SIDECARS: &[(&str, &str)] = &[
    ("csi-provisioner", "github.com/kubernetes-csi/external-provisioner/v6"),
    ("csi-attacher", "github.com/kubernetes-csi/external-attacher/v4"),
    ("csi-resizer", "github.com/kubernetes-csi/external-resizer/v2"),
    ("csi-snapshotter", "github.com/kubernetes-csi/external-snapshotter/v8"),
    ("snapshot-controller", "github.com/kubernetes-csi/external-snapshotter/v8"),
];

fn image_dir(paths: &Paths) -> PathBuf {
    paths.cache.join("images")
}

/// What Kubernetes itself needs on every node, and the image that test pods run.
pub fn cluster_images(paths: &Paths, tools: &Tools, step: &mut Step) -> Result<Vec<Image>> {
    let test_root = debian_root::layer(paths, "test", TEST_PACKAGES, step)?;
    let (repository, tag) = split(TEST)?;
    let test =
        ImageSpec { repository, tag: Some(tag), entrypoint: &[], env: &[], layers: &[test_root] };
    step.say("packing images");
    Ok(vec![
        program_image(paths, PAUSE, &tools.dir("pause").join("pause"))?,
        program_image(paths, coredns::IMAGE, &tools.dir("coredns").join("coredns"))?,
        test.write(&image_dir(paths))?,
    ])
}

fn split(name: &str) -> Result<(&str, &str)> {
    name.split_once(':').with_context(|| format!("image name {name} has no tag"))
}

/// The CSI sidecars as `localhost/NAME:VERSION`.
pub fn sidecar_images(paths: &Paths, tools: &Tools) -> Result<Vec<Image>> {
    SIDECARS
        .iter()
        .map(|(binary, _)| {
            let program = tools.dir("sidecars").join(binary);
            program_image(paths, &sidecar_name(paths, binary)?, &program)
        })
        .collect()
}

/// The image name of a sidecar.
pub fn sidecar_name(paths: &Paths, binary: &str) -> Result<String> {
    let known = SIDECARS.iter().find(|(name, _)| *name == binary);
    let (_, module) = known.with_context(|| format!("{binary} is no sidecar"))?;
    Ok(format!("localhost/{binary}:{}", pinned_version(paths, module)?))
}

/// The version of a module in `e2e/tools/sidecars/go.mod`.
pub fn pinned_version(paths: &Paths, module: &str) -> Result<String> {
    let go_mod = paths.repo.join("e2e/tools/sidecars/go.mod");
    let go_mod =
        std::fs::read_to_string(&go_mod).with_context(|| format!("read {}", go_mod.display()))?;
    let version = module_version(&go_mod, module);
    let version = version.with_context(|| format!("find {module} in e2e/tools/sidecars/go.mod"))?;
    Ok(version.to_owned())
}

fn module_version<'a>(go_mod: &'a str, module: &str) -> Option<&'a str> {
    go_mod.lines().find_map(|line| {
        let mut words = line.trim_start_matches("require").split_whitespace();
        (words.next()? == module).then(|| words.next()).flatten()
    })
}

/// An image of one static program from the tool cache. That cache is keyed by content, so the
/// program's path decides the image and a second call reads nothing.
pub fn program_image(paths: &Paths, name: &str, program: &Path) -> Result<Image> {
    let dir = image_dir(paths);
    std::fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    let (repository, tag) = split(name)?;
    let file = program.file_name().and_then(|file| file.to_str());
    let entrypoint = format!("/{}", file.context("program without a name")?);
    let key = hex::encode(Sha256::digest(format!("{name} {entrypoint} {}", program.display())));
    let record = dir.join(format!("{}.json", &key[..16]));
    if let Ok(bytes) = std::fs::read(&record) {
        let image: Image = serde_json::from_slice(&bytes).context("parse the image's record")?;
        if image.archive.is_file() {
            return Ok(image);
        }
    }
    let layer_path = dir.join(format!("{}.layer.tar", repository.replace('/', "_")));
    let layer = Layer::of_files(&layer_path, &[(entrypoint.clone(), program.to_path_buf())])?;
    let spec = ImageSpec {
        repository,
        tag: Some(tag),
        entrypoint: &[&entrypoint],
        env: &[],
        layers: &[layer],
    };
    let image = spec.write(&dir)?;
    std::fs::remove_file(&layer_path).context("remove the layer")?;
    let text = serde_json::to_vec(&image).context("encode the image's record")?;
    write_atomically(&record, &text)?;
    Ok(image)
}

/// The Debian root of the product image.
pub fn curve_root(paths: &Paths, arch: Arch, step: &mut Step) -> Result<Layer> {
    debian_root::layer_for(paths, "curve", CURVE_PACKAGES, arch, step)
}

/// The product image for the local cluster, from the programs in `binaries`.
pub fn curve_image(paths: &Paths, binaries: &Path, env: &[&str], step: &mut Step) -> Result<Image> {
    pack_curve(paths, binaries, Arch::host()?, env, &image_dir(paths), step)
}

/// The product image for other clusters. It has a directory of its own, so that it does not replace
/// the archive that a new node of the local cluster loads.
pub fn shipped_image(paths: &Paths, binaries: &Path, arch: Arch, step: &mut Step) -> Result<Image> {
    pack_curve(paths, binaries, arch, &[], &image_dir(paths).join(arch.to_string()), step)
}

fn pack_curve(
    paths: &Paths,
    binaries: &Path,
    arch: Arch,
    env: &[&str],
    dir: &Path,
    step: &mut Step,
) -> Result<Image> {
    let root = curve_root(paths, arch, step)?;
    step.say("packing the binaries");
    std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    let objcopy = if arch == Arch::host()? { "objcopy" } else { arch.cross_objcopy() };
    let mut files = Vec::new();
    for name in CURVE_PROGRAMS {
        let (source, stripped) = (binaries.join(name), dir.join(name));
        ensure!(source.is_file(), "{} has not been built", source.display());
        ensure_runs_in_image(&source, Glibc::needed_by(&source)?)?;
        // Debug information would double what every node has to load. Symbols stay, for backtraces.
        command::output(Command::new(objcopy).arg("--strip-debug").args([&source, &stripped]))?;
        files.push((format!("/usr/bin/{name}"), stripped));
    }
    let layer = Layer::of_files(&dir.join("curve.layer.tar"), &files)?;
    let mut copies = Vec::from_iter(files.into_iter().map(|(_, stripped)| stripped));
    copies.push(layer.path.clone());
    let spec = ImageSpec {
        repository: CURVE_REPOSITORY,
        tag: None,
        entrypoint: &[],
        env,
        layers: &[root, layer],
    };
    let image = spec.write_for(arch, dir)?;
    copies.iter().try_for_each(std::fs::remove_file).context("remove the layer's files")?;
    drop_older_archives(dir, &image);
    Ok(image)
}

fn ensure_runs_in_image(program: &Path, needed: Glibc) -> Result<()> {
    ensure!(
        needed <= debian_root::GLIBC,
        "{} needs glibc {needed} of this machine, but the image has {}: use the optimized build \
         (--release, or --push without --dev), or build on Debian {}",
        program.display(),
        debian_root::GLIBC,
        debian_root::SUITE
    );
    Ok(())
}

/// Fails if a program in `binaries` needs a newer glibc than releases promise, or has no symbols.
pub fn ensure_releasable(binaries: &Path) -> Result<()> {
    for name in CURVE_PROGRAMS {
        let program = binaries.join(name);
        let needed = Glibc::needed_by(&program)?;
        ensure!(
            needed <= zig::GLIBC,
            "{} needs glibc {needed}, but a release must run with {}",
            program.display(),
            zig::GLIBC
        );
        ensure_symbols(&program)?;
    }
    Ok(())
}

fn ensure_symbols(program: &Path) -> Result<()> {
    ensure!(
        has_section(program, ".symtab")?,
        "{} has no symbols, so its backtraces would be empty: build it with `strip = \"none\"`",
        program.display()
    );
    Ok(())
}

/// Works for programs of any architecture.
pub fn has_section(program: &Path, name: &str) -> Result<bool> {
    let mut readelf = Command::new("readelf");
    let sections = command::output(readelf.args(["--sections", "--wide"]).arg(program))?;
    Ok(sections.split_whitespace().any(|word| word == name))
}

/// Every build has its own archive. Only the newest is kept.
fn drop_older_archives(dir: &Path, keep: &Image) {
    let prefix = format!("{}-", CURVE_REPOSITORY.replace('/', "_"));
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let ours = name.to_string_lossy().starts_with(&prefix);
        let digest = name.to_string_lossy().len() == prefix.len() + "0123456789abcdef.tar".len();
        if ours && digest && entry.path() != keep.archive {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sidecar_versions_come_from_go_mod() {
        let go_mod = "require (\n\tgithub.com/x/y/v2 v2.3.4 // indirect\n)\nrequire a/b v1.0.0\n";
        assert_eq!(module_version(go_mod, "github.com/x/y/v2"), Some("v2.3.4"));
        assert_eq!(module_version(go_mod, "a/b"), Some("v1.0.0"));
        assert_eq!(module_version(go_mod, "github.com/x/y"), None);
    }

    #[test]
    fn a_program_that_needs_a_newer_glibc_than_the_images_is_refused() {
        let program = Path::new("target/debug/curve");
        ensure_runs_in_image(program, debian_root::GLIBC).expect("the image's own version");
        let error = ensure_runs_in_image(program, Glibc(2, 39)).expect_err("too new").to_string();
        assert!(error.contains("target/debug/curve needs glibc 2.39"), "{error}");
    }

    #[test]
    fn a_build_against_this_machines_glibc_is_not_portable() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let this = std::env::current_exe().expect("this test's binary");
        std::os::unix::fs::symlink(this, dir.path().join(CURVE_PROGRAMS[0])).expect("link");
        let error = ensure_releasable(dir.path()).expect_err("too new").to_string();
        assert!(error.contains("a release must run with 2.28"), "{error}");
    }

    #[test]
    fn a_program_without_symbols_is_refused() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let this = std::env::current_exe().expect("this test's binary");
        ensure_symbols(&this).expect("a program with symbols");
        let stripped = dir.path().join("curve");
        let mut objcopy = Command::new("objcopy");
        command::output(objcopy.arg("--strip-all").args([&this, &stripped])).expect("objcopy");
        let error = ensure_symbols(&stripped).expect_err("no symbols").to_string();
        assert!(error.contains("curve has no symbols"), "{error}");
    }

    #[test]
    fn the_release_profile_strips_no_program() {
        let manifest: toml::Table = include_str!("../../../../Cargo.toml").parse().expect("TOML");
        let packages = &manifest["profile"]["release"]["package"];
        for program in CURVE_PROGRAMS {
            let strip = packages[*program].get("strip").and_then(toml::Value::as_str);
            assert_eq!(strip, Some("none"), "{program}");
        }
    }

    #[test]
    fn every_sidecar_is_pinned() {
        let go_mod = include_str!("../../../tools/sidecars/go.mod");
        for (binary, module) in SIDECARS {
            assert!(module_version(go_mod, module).is_some(), "{binary}");
        }
    }
}
