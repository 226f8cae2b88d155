//! Resolves a cluster name or ID to a connected `VolumeService`. Clients are cached, and the
//! connection settings are re-read when a cluster is unreachable or rejects the certificate, and
//! when the certificate is due for renewal.

pub mod directory;
pub mod secrets;

use std::collections::HashMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use curve_client::connection::{self, ConnectionError};
use curve_types::ClusterId;
use curve_wire::pki::Identity;
use parking_lot::Mutex;
use thiserror::Error;

use crate::error::CsiError;
use crate::handle::ClusterName;
use crate::volumes::{Connector, VolumeError, VolumeService};

/// A cluster's MDS addresses and the client certificate for them.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Name for messages: `NAMESPACE/NAME`, or the directory relative to `--connection-dir`.
    pub label: String,
    /// The cluster ID stored with the connection. If `None`, the MDS is queried for it.
    pub cluster: Option<ClusterId>,
    /// `HOST:PORT` of every MDS.
    pub mds: Vec<String>,
    pub identity: Identity,
}

impl Connection {
    fn new(label: String, parsed: connection::Connection) -> Self {
        let connection::Connection { cluster, mds, identity } = parsed;
        Self { label, cluster, mds, identity }
    }

    /// Whether both have the same addresses and certificates.
    fn same(&self, other: &Self) -> bool {
        self.mds == other.mds && self.identity == other.identity
    }
}

/// Why connections could not be read.
#[derive(Debug, Error)]
pub enum SourceError {
    #[error("read {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error("read {place}")]
    Kubernetes { place: String, source: Box<kube::Error> },
}

/// Where connections come from.
#[async_trait]
pub trait ConnectionSource: Send + Sync {
    /// The connection of one cluster, `None` if there is none of that name.
    async fn find(&self, name: &ClusterName) -> Result<Option<Connection>, SourceError>;
    /// All connections.
    async fn all(&self) -> Result<Vec<Connection>, SourceError>;
    /// Whether the cluster was deleted or is being deleted.
    async fn is_deleted(&self, id: ClusterId) -> Result<bool, SourceError> {
        let is_other = |connection: &Connection| connection.cluster.is_some_and(|own| own != id);
        Ok(self.all().await?.iter().all(is_other))
    }
}

/// A connected cluster.
#[derive(Clone)]
pub struct Cluster {
    pub id: ClusterId,
    connection: Arc<Connection>,
    service: Arc<dyn VolumeService>,
}

impl Cluster {
    /// The cluster's name for messages.
    pub fn label(&self) -> &str {
        &self.connection.label
    }
}

/// All clusters that this driver can reach.
pub struct Clusters {
    source: Arc<dyn ConnectionSource>,
    connector: Arc<dyn Connector>,
    /// Cache by label. May be incomplete or stale.
    connected: Mutex<HashMap<String, Cluster>>,
}

impl Clusters {
    pub fn new(source: Arc<dyn ConnectionSource>, connector: Arc<dyn Connector>) -> Self {
        Self { source, connector, connected: Mutex::default() }
    }

    /// The cluster that a StorageClass names.
    pub async fn by_name(&self, name: &ClusterName) -> Result<Cluster, CsiError> {
        match self.source.find(name).await? {
            Some(connection) => self.connect(connection).await,
            None => {
                let known = self.known().await?;
                let reason = "does not exist or has not started";
                Err(CsiError::NotYet(format!("cluster {name} {reason}; known clusters: {known}")))
            }
        }
    }

    /// The cluster that a volume handle names.
    pub async fn by_id(&self, id: ClusterId) -> Result<Cluster, CsiError> {
        let connected = self.connected.lock().clone();
        let cached = connected.into_values().find(|cluster| cluster.id == id);
        if let Some(cluster) = cached.filter(|cluster| !cluster.connection.identity.is_due()) {
            return Ok(cluster);
        }
        let mut unreachable = None;
        for connection in self.source.all().await? {
            if connection.cluster.is_some_and(|recorded| recorded != id) {
                continue;
            }
            match self.connect(connection).await {
                Ok(cluster) if cluster.id == id => return Ok(cluster),
                Ok(_) => {}
                Err(error) => unreachable = Some(error),
            }
        }
        let known = self.known().await?;
        Err(unreachable
            .unwrap_or_else(|| CsiError::UnknownCluster { cluster: id.to_string(), known }))
    }

    /// Every cluster, ordered by id so that paging over them is stable.
    pub async fn all(&self) -> Result<Vec<Cluster>, CsiError> {
        let mut clusters = Vec::new();
        for connection in self.source.all().await? {
            clusters.push(self.connect(connection).await?);
        }
        clusters.sort_by_key(|cluster| cluster.id);
        clusters.dedup_by_key(|cluster| cluster.id);
        Ok(clusters)
    }

    /// Whether the cluster was deleted or is being deleted. Never answered from the cache.
    pub async fn is_deleted(&self, id: ClusterId) -> Result<bool, CsiError> {
        Ok(self.source.is_deleted(id).await?)
    }

    /// Whether connections can be read at all.
    pub async fn probe(&self) -> Result<(), CsiError> {
        self.source.all().await?;
        Ok(())
    }

    /// Runs a call against the cluster. If the MDS is unreachable or rejects the certificate, and
    /// the operator has since changed the connection settings, retries once with the new ones.
    pub async fn call<T, F, Fut>(
        &self,
        cluster: &Cluster,
        step: &'static str,
        call: F,
    ) -> Result<T, CsiError>
    where
        F: Fn(Arc<dyn VolumeService>) -> Fut,
        Fut: Future<Output = Result<T, VolumeError>>,
    {
        let error = match call(cluster.service.clone()).await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if !matches!(error, VolumeError::Untrusted(_) | VolumeError::Unavailable(_)) {
            return Err(CsiError::Volume { step, source: error });
        }
        let found = self.source.all().await?.into_iter();
        let current = found.into_iter().find(|connection| connection.label == cluster.label());
        match current {
            Some(connection) if !connection.same(&cluster.connection) => {
                let cluster = cluster.label();
                tracing::info!(cluster, %error, "connection settings changed; reconnecting");
                let again = self.connect(connection).await?;
                call(again.service).await.map_err(CsiError::volume(step))
            }
            _ => Err(CsiError::Volume { step, source: error }),
        }
    }

    async fn connect(&self, connection: Connection) -> Result<Cluster, CsiError> {
        let known = self.connected.lock().get(&connection.label).cloned();
        if let Some(cluster) = known.filter(|cluster| cluster.connection.same(&connection)) {
            return Ok(cluster);
        }
        let step = "open a connection";
        let service = self.connector.connect(&connection).await.map_err(CsiError::volume(step))?;
        let id = match connection.cluster {
            Some(id) => id,
            None => service.cluster_id().await.map_err(CsiError::volume("get the cluster ID"))?,
        };
        let label = connection.label.clone();
        let cluster = Cluster { id, connection: Arc::new(connection), service };
        self.connected.lock().insert(label, cluster.clone());
        Ok(cluster)
    }

    async fn known(&self) -> Result<String, CsiError> {
        let labels: Vec<String> = self.source.all().await?.into_iter().map(|c| c.label).collect();
        Ok(if labels.is_empty() { "none".to_owned() } else { labels.join(", ") })
    }
}
