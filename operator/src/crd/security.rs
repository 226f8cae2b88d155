//! `spec.security` of a CurveCluster.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Protection of data on the network and at rest.
#[derive(JsonSchema, Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Security {
    /// `Required` encrypts all data and Raft connections with TLS 1.3, and refuses plain ones. It
    /// can change while volumes are in use. If unset, connections are encrypted from feature level 3
    /// on, unless `curve encryption disable` was run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_encryption: Option<DataEncryption>,
    /// Wraps the keys of encrypted volumes and file systems. A change restarts the MDS pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_key: Option<MasterKey>,
    /// Raise it to rotate the cluster key while volumes are in use. Defaults to 1. Lowering it
    /// changes nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 1, max = 1000))]
    pub cluster_key_generation: Option<u32>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub enum DataEncryption {
    Disabled,
    Required,
}

/// With both a Secret and Vault, the keys of the Secret only unwrap, which moves a cluster to Vault.
#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = Rule::new("has(self.secretName) || has(self.vault)").message("set secretName or vault"))]
pub struct MasterKey {
    /// A Secret in the cluster's namespace. Its key `master.key` has one key of 32 bytes per line, in
    /// hexadecimal or base64, the current one first. Without it, encrypted data is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// The transit engine of Vault or OpenBao.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vault: Option<Vault>,
}

#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[x_kube(validation = Rule::new("has(self.tokenSecret) != has(self.kubernetes)").message("set either tokenSecret or kubernetes"))]
pub struct Vault {
    /// For example https://vault.example.com:8200.
    #[schemars(length(max = 2048), regex(pattern = r"^https?://[^@\s]+$"))]
    pub address: String,
    /// A Secret in the cluster's namespace, with the key `token`. The MDS renews a periodic token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub token_secret: Option<String>,
    /// Logs in with Vault's Kubernetes auth method, as the ServiceAccount `NAME-mds`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<VaultKubernetesLogin>,
    /// Name of the transit key. Defaults to `curve`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = r"^[A-Za-z0-9_][A-Za-z0-9_.-]*$"))]
    pub key: Option<String>,
    /// Path of the transit engine. Defaults to `transit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub mount: Option<String>,
    /// The Vault namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub namespace: Option<String>,
    /// A Secret in the cluster's namespace, whose `ca.crt` is trusted in place of the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub ca_secret: Option<String>,
}

#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VaultKubernetesLogin {
    /// The role in Vault.
    #[schemars(length(min = 1, max = 253))]
    pub role: String,
    /// Path of the auth method. Defaults to `kubernetes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub mount: Option<String>,
    /// The audience of the ServiceAccount's token, which must be the role's. Defaults to `vault`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub audience: Option<String>,
}
