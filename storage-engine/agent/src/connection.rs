//! How the agent reaches a cluster: the MDS addresses and this node's certificate. Both can change,
//! so they are reread for each attachment.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
pub use curve_client::connection::Connection;
use curve_client::connection::{ConnectionError, find_dir};
use thiserror::Error;

use crate::ClusterName;

/// Why a connection could not be read.
#[derive(Debug, Error)]
pub enum SourceError {
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error("read the connection of {cluster} from {place}")]
    Fetch { cluster: ClusterName, place: String, source: Box<dyn std::error::Error + Send + Sync> },
}

/// Looks up connections by cluster name.
#[async_trait]
pub trait ConnectionSource: Send + Sync {
    /// `None` if there is no such cluster.
    async fn find(&self, cluster: &ClusterName) -> Result<Option<Connection>, SourceError>;
}

/// `DIR/NAMESPACE/NAME/` or `DIR/NAMESPACE-NAME/` with `client.toml`, the certificates that it
/// names, and optionally `cluster-uuid`.
pub struct ConnectionDir(PathBuf);

impl ConnectionDir {
    pub fn new(root: &Path) -> Self {
        Self(root.to_owned())
    }
}

#[async_trait]
impl ConnectionSource for ConnectionDir {
    async fn find(&self, cluster: &ClusterName) -> Result<Option<Connection>, SourceError> {
        let Some(dir) = find_dir(&self.0, cluster) else { return Ok(None) };
        Ok(Some(Connection::from_dir(&cluster.to_string(), &dir)?))
    }
}

#[cfg(test)]
mod tests {
    use curve_types::ClusterId;
    use curve_wire::pki::{Authority, Role};

    use super::*;

    #[tokio::test]
    async fn both_layouts_are_found_and_an_unknown_cluster_is_not() {
        let root = tempfile::tempdir().expect("directory");
        let authority = Authority::generate("demo").expect("authority");
        let id = ClusterId::random();
        for (dir, uuid) in [("curve/demo", Some(id)), ("curve-other", None)] {
            let dir = root.path().join(dir);
            authority.issue(Role::Agent, "node1").expect("issue").save(&dir).expect("save");
            let toml = "mds = [\"a:1\", \"b:1\"]\ntls_dir = \".\"\n";
            std::fs::write(dir.join("client.toml"), toml).expect("write");
            if let Some(uuid) = uuid {
                std::fs::write(dir.join("cluster-uuid"), format!("{uuid}\n")).expect("write");
            }
        }
        let source = ConnectionDir::new(root.path());
        let find =
            async |name: &str| source.find(&name.parse().expect("name")).await.expect("read");
        let demo = find("curve/demo").await.expect("there");
        assert_eq!((demo.cluster, demo.mds.len()), (Some(id), 2));
        assert_eq!(find("curve/other").await.expect("there").cluster, None);
        assert!(find("curve/none").await.is_none());
    }
}
