//! Mounts of a bucket by Mountpoint and by rclone, each with an empty disk cache.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::{CrcAlgorithm, checksum};
use serde_json::json;
use xtask::paths::Paths;
use xtask::{conda, crates};

use super::data_set::DataSet;
use super::{E_TAG, KEYS};
use crate::playground::Mount;

pub struct Peers<'a> {
    /// For the cache and the configuration.
    pub dir: PathBuf,
    pub endpoint: &'a str,
    pub cache_size: u64,
}

impl Peers<'_> {
    fn command(&self, program: PathBuf) -> Result<Command> {
        let _ = fs::remove_dir_all(&self.dir);
        fs::create_dir_all(&self.dir)?;
        let mut command = Command::new(program);
        // Neither may look for a cloud's metadata service.
        command.envs(KEYS).env("AWS_EC2_METADATA_DISABLED", "true").env_remove("AWS_CA_BUNDLE");
        Ok(command)
    }

    pub fn rclone(&self, data: DataSet, at: PathBuf) -> Result<Mount> {
        let mut rclone =
            self.command(conda::RCLONE.install(&Paths::from_env()?)?.join("rclone"))?;
        rclone.args(["mount", "--s3-endpoint", self.endpoint, "--cache-dir"]).arg(&self.dir);
        rclone.args(["--s3-access-key-id", KEYS[0].1, "--s3-secret-access-key", KEYS[1].1]);
        // The last two avoid a HEAD request for each file.
        let flags = "--s3-provider=Other --s3-region=us-east-1 --read-only --vfs-cache-mode=full \
                     --attr-timeout=1h --dir-cache-time=1h --use-server-modtime --vfs-fast-fingerprint";
        Mount::start(rclone.args(flags.split(' ')).arg(format!(":s3:{}", data.name)), at)
    }

    /// The data set is a directory of the mount. Mountpoint gets a list of its keys, and so needs one
    /// request per file.
    pub fn mountpoint(&self, data: DataSet, at: PathBuf) -> Result<Mount> {
        let mut mountpoint = self.command(crates::install_mountpoint(&Paths::from_env()?)?)?;
        let (manifest, config) = (self.dir.join("manifest.csv"), self.dir.join("config.json"));
        let (mut rows, mut all_fields) = (String::new(), Vec::new());
        for key in (0..data.files).map(DataSet::key) {
            let fields = [key.as_bytes(), E_TAG.as_bytes(), &data.file_len.to_be_bytes()].concat();
            rows += &format!("{key},{E_TAG},{},{}\n", data.file_len, crc_text(&fields));
            all_fields.extend(fields);
        }
        fs::write(&manifest, rows)?;
        let settings = json!({
            "config_version": "0.0.1",
            "mountpoint": at,
            "region": "us-east-1",
            "endpoint_url": self.endpoint,
            "throughput_config": { "type": "Explicit", "throughput": 10.0 },
            "metadata_store_dir": self.dir,
            "event_log_dir": self.dir,
            "loglevel": "error",
            "disk_cache": { "path": self.dir, "limit_bytes": self.cache_size },
            "channels": [{
                "directory_name": data.name,
                "bucket_name": data.name,
                "manifest_path": manifest,
                "manifest_checksum": crc_text(&all_fields),
            }],
        });
        fs::write(&config, settings.to_string())?;
        Mount::run(mountpoint.arg("--config").arg(config), at)
    }
}

fn crc_text(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode((checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_be_bytes())
}
