//! Parses the connection that the operator publishes for the CSI controller and the agents: a
//! Secret with `client.toml`, `ca.crt`, `tls.crt`, `tls.key` and `cluster-uuid`. Without
//! Kubernetes, a directory with the same files takes its place.

use std::path::{Path, PathBuf};

use curve_types::{ClusterId, ClusterName};
use curve_wire::pki::{CA_FILE, CERT_FILE, Identity, KEY_FILE};
use thiserror::Error;

use crate::{ClientConfig, ConfigError};

/// Secret key and file name of the [`ClientConfig`].
pub const CLIENT_TOML: &str = "client.toml";
/// Secret key and file name of the cluster ID.
pub const CLUSTER_UUID: &str = "cluster-uuid";

/// A cluster's MDS addresses and the client certificate for them.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Always set if read from a Secret; optional in a directory.
    pub cluster: Option<ClusterId>,
    /// `HOST:PORT` of every MDS.
    pub mds: Vec<String>,
    pub identity: Identity,
}

/// An unreadable or malformed connection. `label` is the caller's name for it.
#[derive(Debug, Error)]
pub enum ConnectionError {
    #[error("read {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("load connection {label}")]
    Config { label: String, source: Box<ConfigError> },
    #[error("parse {CLIENT_TOML} of connection {label}")]
    ClientToml { label: String, source: Box<toml::de::Error> },
    #[error("connection {label} has no {key}")]
    Missing { label: String, key: &'static str },
    #[error("{key} of connection {label} is not UTF-8")]
    NotUtf8 { label: String, key: &'static str },
    #[error("{CLUSTER_UUID} of connection {label} is {text:?}: expected a UUID")]
    ClusterId { label: String, text: String },
}

impl Connection {
    /// Parses the data of a Secret, whose values `get` returns by key. `tls_dir` is ignored, and
    /// the MDS addresses are not validated.
    pub fn from_secret<'a>(
        label: &str,
        get: impl Fn(&str) -> Option<&'a [u8]>,
    ) -> Result<Self, ConnectionError> {
        let text = |key: &'static str| {
            let label = || label.to_owned();
            let value = get(key).ok_or_else(|| ConnectionError::Missing { label: label(), key })?;
            String::from_utf8(value.to_vec())
                .map_err(|_| ConnectionError::NotUtf8 { label: label(), key })
        };
        let config: ClientConfig = toml::from_str(&text(CLIENT_TOML)?).map_err(|source| {
            ConnectionError::ClientToml { label: label.to_owned(), source: Box::new(source) }
        })?;
        let identity = Identity {
            ca_pem: text(CA_FILE)?,
            cert_pem: text(CERT_FILE)?,
            key_pem: text(KEY_FILE)?,
        };
        let cluster = parse_cluster_id(label, text(CLUSTER_UUID)?)?;
        Ok(Self { cluster: Some(cluster), mds: config.mds, identity })
    }

    /// Reads `client.toml` in `dir`, the certificates that it refers to, and `cluster-uuid` if it
    /// exists.
    pub fn from_dir(label: &str, dir: &Path) -> Result<Self, ConnectionError> {
        let invalid =
            |source| ConnectionError::Config { label: label.to_owned(), source: Box::new(source) };
        let config = ClientConfig::load(&dir.join(CLIENT_TOML)).map_err(invalid)?;
        let identity = config.certificates().map_err(invalid)?.current();
        let path = dir.join(CLUSTER_UUID);
        let cluster = match curve_wire::input::read_text(&path) {
            Ok(text) => Some(parse_cluster_id(label, text)?),
            Err(_) if !path.exists() => None,
            Err(source) => return Err(ConnectionError::Read { path, source }),
        };
        Ok(Self { cluster, mds: config.mds, identity })
    }
}

/// The first of `ROOT/NAMESPACE/NAME` and `ROOT/NAMESPACE-NAME` that contains a `client.toml`.
pub fn find_dir(root: &Path, cluster: &ClusterName) -> Option<PathBuf> {
    let ClusterName { namespace, name } = cluster;
    let dirs = [root.join(namespace).join(name), root.join(format!("{namespace}-{name}"))];
    dirs.into_iter().find(|dir| dir.join(CLIENT_TOML).exists())
}

fn parse_cluster_id(label: &str, text: String) -> Result<ClusterId, ConnectionError> {
    text.trim().parse().map_err(|_| ConnectionError::ClusterId { label: label.to_owned(), text })
}
