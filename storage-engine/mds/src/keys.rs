//! The keys that an MDS has, and what it protects with them. The replicated state has none in plain text.
//!
//! Master keys wrap the data keys of volumes and file systems (`master`, `vault`). Cluster keys
//! authenticate data connections and protect S3 keys (`cluster`); they are always local, so that
//! nothing that is attached depends on a key service. `leader::key_rotation` moves the state to
//! the newest of both.

mod cluster;
mod file;
mod master;
mod vault;

use std::path::PathBuf;

pub use cluster::ClusterKeys;
pub use master::{MasterKeyOptions, MasterKeys, Unwrapped};
use thiserror::Error;
use tonic::Status;
pub use vault::{KubernetesLogin, TokenReport, VaultOptions};

/// Never contains a key.
#[derive(Debug, Error)]
pub enum KeyError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{} does not contain 64 hexadecimal digits or 32 bytes in base64 on line {line}", path.display())]
    Malformed { path: PathBuf, line: usize },
    #[error(
        "the cluster has no master key: set spec.security.masterKey, or give every MDS the file {}",
        .0.display()
    )]
    NoMasterKey(PathBuf),
    #[error("master key {name} is missing from {}: add it as a further line", path.display())]
    MissingKey { name: String, path: PathBuf },
    #[error("master key {0} is in Vault, but the MDS has no address of Vault")]
    NoVault(String),
    #[error(
        "master key {0} does not decrypt the data key: it is another key, or the data key is corrupt"
    )]
    WrongKey(String),
    /// `status` is that of Vault's reply, if it has refused a request.
    #[error("Vault at {address}: {problem}")]
    Vault { address: String, status: Option<http::StatusCode>, problem: String },
    #[error("{field} is {value:?}: expected {expected}")]
    Setting { field: &'static str, value: String, expected: &'static str },
    #[error(
        "its S3 keys are encrypted with {0}, which is not in cluster.key: add that key, or run \
         `curve fs set-keys`"
    )]
    SealedBucket(String),
}

/// Not `Unavailable`, on which clients would look for another leader until their deadline.
impl From<KeyError> for Status {
    fn from(error: KeyError) -> Self {
        Self::failed_precondition(error.to_string())
    }
}
