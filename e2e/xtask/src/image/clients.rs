//! Images of the third-party programs that the long tests run on Curve. Each has the file layout of
//! its project's own image, so that the project's manifests work with it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::arch::Arch;
use super::archive::{Image, ImageSpec, Layer};
use super::debian_root;
use crate::command;
use crate::paths::{Paths, write_atomically};
use crate::progress::Step;
use crate::tools::{CLOUDNATIVE_PG, Tools, VELERO};

const CLOUDNATIVE_PG_MODULE: &str = "github.com/cloudnative-pg/cloudnative-pg";
/// The major version in Debian. CloudNativePG reads it from the image's tag.
const POSTGRES_MAJOR: &str = "15";
/// CloudNativePG runs PostgreSQL as user 26, and `initdb` needs that user's name.
const PASSWD: &str = "root:x:0:0::/root:/bin/sh\npostgres:x:26:26::/var/lib/postgresql:/bin/sh\n";

#[derive(Debug)]
pub struct CloudNativePg {
    pub operator: Image,
    pub postgres: Image,
    /// The release's manifest, changed to run `operator`.
    pub manifest: String,
}

impl CloudNativePg {
    /// Builds the operator if the cache does not have it.
    pub fn build(paths: &Paths, step: &mut Step) -> Result<Self> {
        let tools = Tools::ensure(paths, step, &[CLOUDNATIVE_PG])?;
        let manager = tools.dir(CLOUDNATIVE_PG).join("manager");
        let per_arch = format!("/operator/manager_{}", Arch::host()?);
        let files = [("/manager", manager.as_path()), (&per_arch, &manager)];
        let operator = image_of(paths, CLOUDNATIVE_PG, &files, &["/manager"])?;
        let manifest = release_manifest(paths, &operator)?;
        Ok(Self { operator, postgres: postgres(paths, step)?, manifest })
    }
}

fn postgres(paths: &Paths, step: &mut Step) -> Result<Image> {
    let dir = paths.cache.join("images");
    let passwd = dir.join("cloudnative-pg-passwd");
    write_atomically(&passwd, PASSWD.as_bytes())?;
    let layers = &[
        debian_root::layer(paths, "postgres", &["postgresql"], step)?,
        Layer::of_files(&passwd.with_extension("layer.tar"), &[("/etc/passwd".into(), passwd)])?,
    ];
    let spec = ImageSpec {
        repository: "localhost/postgresql",
        tag: Some(POSTGRES_MAJOR),
        entrypoint: &[],
        env: &[&format!("PATH=/usr/lib/postgresql/{POSTGRES_MAJOR}/bin:/usr/bin")],
        layers,
    };
    spec.write(&dir)
}

/// Reads the manifest of the pinned release from Go's module cache.
fn release_manifest(paths: &Paths, operator: &Image) -> Result<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Download {
        dir: PathBuf,
        version: String,
    }
    let mut download = Command::new("go");
    download
        .args(["mod", "download", "-json", CLOUDNATIVE_PG_MODULE])
        .current_dir(paths.repo.join("e2e/tools").join(CLOUDNATIVE_PG))
        .env("GOFLAGS", "-mod=readonly");
    let module: Download = serde_json::from_str(&command::output(&mut download)?)
        .context("parse the output of go mod download")?;
    let version = module.version.trim_start_matches('v');
    let file = module.dir.join(format!("releases/cnpg-{version}.yaml"));
    let manifest = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
    Ok(manifest
        .replace(&format!("ghcr.io/cloudnative-pg/cloudnative-pg:{version}"), &operator.name)
        .replace("imagePullPolicy: Always", "imagePullPolicy: Never"))
}

#[derive(Debug)]
pub struct Velero {
    /// The directory of the `velero` program, which is also the command line.
    pub bin: PathBuf,
    pub server: Image,
    /// The object store plugin for S3.
    pub plugin: Image,
}

impl Velero {
    /// Builds the programs if the cache does not have them.
    pub fn build(paths: &Paths, step: &mut Step) -> Result<Self> {
        let bin = Tools::ensure(paths, step, &[VELERO])?.dir(VELERO).to_path_buf();
        // The empty file creates `/tmp`, where the server keeps its plugins' sockets.
        let files = [("/velero", &*bin.join("velero")), ("/tmp/empty", Path::new("/dev/null"))];
        let server = image_of(paths, VELERO, &files, &["/velero"])?;
        let name = "velero-plugin-for-aws";
        let (source, target) = (format!("/plugins/{name}"), format!("/target/{name}"));
        let files = [("/cp-plugin", &*bin.join("cp-plugin")), (&source, &*bin.join(name))];
        let plugin = image_of(paths, name, &files, &["/cp-plugin", &source, &target])?;
        Ok(Self { bin, server, plugin })
    }
}

/// The image `localhost/NAME` of these files: (path in the image, source on this machine).
fn image_of(
    paths: &Paths,
    name: &str,
    files: &[(&str, &Path)],
    entrypoint: &[&str],
) -> Result<Image> {
    let dir = paths.cache.join("images");
    fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
    let files: Vec<_> = files.iter().map(|&(path, source)| (path.into(), source.into())).collect();
    let layers = &[Layer::of_files(&dir.join(format!("{name}.layer.tar")), &files)?];
    let repository = &format!("localhost/{name}");
    let image = ImageSpec { repository, tag: None, entrypoint, env: &[], layers }.write(&dir)?;
    fs::remove_file(&layers[0].path).context("remove the layer")?;
    Ok(image)
}
