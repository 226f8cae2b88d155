//! Cluster selection: `--config client.toml` or CURVE_CONFIG, or for `kubectl curve` the kubeconfig.

use std::path::PathBuf;

use anyhow::{Context, Result};
use curve_client::{ClientConfig, MdsClient};

use crate::plugin::{self, NamespaceOf, Target};

/// The usage error of a command line that does not select one cluster.
#[derive(Debug)]
pub struct NoCluster(pub String);

impl std::fmt::Display for NoCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoCluster {}

/// Selects the cluster that a command talks to.
#[derive(clap::Args, Debug)]
pub struct ClusterArgs {
    /// Client configuration (client.toml) with the MDS addresses and certificates.
    #[arg(long, env = "CURVE_CONFIG", value_name = "FILE", global = true)]
    config: Option<PathBuf>,
}

pub struct Cluster {
    pub mds: MdsClient,
    /// Set if the cluster was found through the kubeconfig.
    pub kubernetes: Option<Target>,
}

impl Cluster {
    /// The value of `--namespace`, unless it has only selected the cluster.
    pub fn claim_namespace(&self) -> Option<&'static str> {
        let own = &self.kubernetes.as_ref()?.cluster.namespace;
        plugin::flags()?.namespace.as_deref().filter(|given| given != own)
    }
}

impl ClusterArgs {
    /// For commands that must reach the cluster directly.
    pub fn path(&self) -> Result<&PathBuf> {
        let problem = match (plugin::flags(), &self.config) {
            (None, Some(path)) => return Ok(path),
            (None, None) => {
                "no cluster specified: pass --config FILE or set CURVE_CONFIG to a client.toml; \
                 `curve playground start` writes one"
            }
            (Some(_), _) => {
                "this command serves IO on the local machine, which cannot go through the \
                 Kubernetes API: run `curve` with --config FILE on a host that reaches the servers"
            }
        };
        Err(NoCluster(problem.to_owned()).into())
    }

    /// Makes the configuration's path independent of the working directory.
    pub fn make_absolute(&mut self) -> std::io::Result<()> {
        self.config = self.config.as_deref().map(std::path::absolute).transpose()?;
        Ok(())
    }

    pub fn load(&self) -> Result<ClientConfig> {
        Ok(ClientConfig::load(self.path()?)?)
    }

    /// Does not contact the MDS.
    pub async fn connect(&self) -> Result<MdsClient> {
        Ok(self.open(NamespaceOf::Cluster).await?.mds)
    }

    /// `None` if no cluster is selected.
    pub async fn connect_if_given(&self) -> Result<Option<MdsClient>> {
        match plugin::flags().is_some() || self.config.is_some() {
            true => self.connect().await.map(Some),
            false => Ok(None),
        }
    }

    pub async fn open(&self, namespace: NamespaceOf) -> Result<Cluster> {
        let Some(flags) = plugin::flags() else {
            return Ok(Cluster { mds: connect(&self.load()?)?, kubernetes: None });
        };
        let target = Target::find(flags, namespace).await?;
        Ok(Cluster { mds: target.connect().await?, kubernetes: Some(target) })
    }
}

pub fn connect(config: &ClientConfig) -> Result<MdsClient> {
    MdsClient::connect(&config.mds, config.certificates()?).context("create the MDS client")
}
