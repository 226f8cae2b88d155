//! The optional sidecar for CSI SnapshotMetadata, and a client of it.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::archive::Image;
use super::catalog::program_image;
use crate::command;
use crate::paths::Paths;
use crate::progress::Step;
use crate::tools::{SNAPSHOT_METADATA, Tools};

const MODULE: &str = "github.com/kubernetes-csi/external-snapshot-metadata";
/// In the module `client` of [`MODULE`].
const CRD: &str = "config/crd/cbt.storage.k8s.io_snapshotmetadataservices.yaml";

#[derive(Debug)]
pub struct SnapshotMetadata {
    pub sidecar: Image,
    pub client: Image,
    pub crd: String,
}

impl SnapshotMetadata {
    /// Builds the programs if the cache does not have them.
    pub fn build(paths: &Paths, step: &mut Step) -> Result<Self> {
        let tools = Tools::ensure(paths, step, &[SNAPSHOT_METADATA])?;
        let version = download(paths, MODULE, "Version")?;
        let image = |program: &str| {
            let name = format!("localhost/{program}:{version}");
            program_image(paths, &name, &tools.dir(SNAPSHOT_METADATA).join(program))
        };
        let crd = Path::new(&download(paths, &format!("{MODULE}/client"), "Dir")?).join(CRD);
        Ok(Self {
            sidecar: image("csi-snapshot-metadata")?,
            client: image("snapshot-metadata")?,
            crd: fs::read_to_string(&crd).with_context(|| format!("read {}", crd.display()))?,
        })
    }
}

/// Downloads the pinned version of `module`, and returns a field of Go's report.
fn download(paths: &Paths, module: &str, field: &str) -> Result<String> {
    let mut go = Command::new("go");
    go.args(["mod", "download", "-json", module]).env("GOFLAGS", "-mod=readonly");
    go.current_dir(paths.repo.join("e2e/tools").join(SNAPSHOT_METADATA));
    let report: serde_json::Value = serde_json::from_str(&command::output(&mut go)?)?;
    Ok(report[field].as_str().with_context(|| format!("{module} has no {field}"))?.to_owned())
}
