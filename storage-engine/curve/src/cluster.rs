//! Cluster selection: `--config client.toml` or CURVE_CONFIG.

use std::path::PathBuf;

use anyhow::{Context, Result};
use curve_client::{ClientConfig, MdsClient};

/// Selects the cluster that a command talks to.
#[derive(clap::Args, Debug)]
pub struct ClusterArgs {
    /// Client configuration (client.toml) with the MDS addresses and certificates.
    #[arg(long, env = "CURVE_CONFIG", value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
}

/// Usage error: the command line does not select a cluster.
#[derive(Debug)]
pub struct NoCluster;

impl std::fmt::Display for NoCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(
            "no cluster specified: pass --config FILE or set CURVE_CONFIG to a client.toml; \
             `curve playground start` writes one",
        )
    }
}

impl std::error::Error for NoCluster {}

impl ClusterArgs {
    pub fn path(&self) -> Result<&PathBuf> {
        Ok(self.config.as_ref().ok_or(NoCluster)?)
    }

    pub fn load(&self) -> Result<ClientConfig> {
        Ok(ClientConfig::load(self.path()?)?)
    }

    /// Must be called inside the runtime. Connects lazily.
    pub fn connect(&self) -> Result<MdsClient> {
        connect(&self.load()?)
    }
}

pub fn connect(config: &ClientConfig) -> Result<MdsClient> {
    MdsClient::connect(&config.mds, config.certificates()?).context("create the MDS client")
}
