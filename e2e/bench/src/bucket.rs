//! The embedded S3 bucket of a playground, as a destination for backups.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::playground::Playground;

/// A playground has an S3 server only if it has metaservers.
pub const METASERVERS: u32 = 3;

/// The bucket as `playground.json` describes it.
#[derive(Deserialize)]
pub struct Bucket {
    name: String,
    endpoint: String,
    access_key: String,
    secret_key: String,
    /// Has one file for each object.
    #[serde(skip)]
    dir: PathBuf,
}

/// One version of an object.
#[derive(PartialEq, Eq, Hash)]
pub struct Object {
    path: PathBuf,
    modified: SystemTime,
    pub len: u64,
}

impl Bucket {
    pub fn of(playground: &Playground) -> Result<Self> {
        let plan = playground.plan()?;
        let bucket = Self::deserialize(&plan["s3"]["bucket"]).context("find the bucket")?;
        Ok(Self { dir: playground.dir().join("s3/objects"), ..bucket })
    }

    /// The `curve` command `line` for `cluster`, with the address and the keys of this bucket.
    pub fn command(&self, cluster: &Playground, line: &str) -> Command {
        let Self { name, endpoint, access_key, secret_key, .. } = self;
        let mut curve = cluster.command(&Vec::from_iter(line.split(' ')));
        curve.args(["--bucket", name, "--endpoint", endpoint]).env_remove("AWS_SESSION_TOKEN");
        curve.env("AWS_ACCESS_KEY_ID", access_key).env("AWS_SECRET_ACCESS_KEY", secret_key);
        curve
    }

    /// All objects. No client may delete one meanwhile.
    pub fn objects(&self) -> Result<HashSet<Object>> {
        let entries = fs::read_dir(&self.dir).context("list the bucket")?;
        let object = |path: PathBuf| -> Result<Object> {
            let file = fs::metadata(&path).with_context(|| format!("stat {}", path.display()))?;
            Ok(Object { path, modified: file.modified()?, len: file.size() })
        };
        entries.map(|entry| object(entry?.path())).collect()
    }
}
