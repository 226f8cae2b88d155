//! Secrets: server certificates, copies of keys and registry credentials, and connection
//! Secrets for the CSI controller and the agents.

use std::collections::BTreeMap;

use curve_client::connection::{CLIENT_TOML, CLUSTER_UUID};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde_json::{from_value, json};

use super::{BuildInputs, owner};
use crate::cluster::credentials::kept::kept_keys_data;
use crate::cluster::credentials::{CLUSTER_KEY, Credentials};
use crate::cluster::validate::ValidatedCluster;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::secret::bytes;
use crate::pki::certificates::tls_data;

/// Secrets in the cluster's namespace.
///
/// The MDS Secret, like the CA Secret, has no owner reference: with `deletionPolicy: Retain` the
/// keys must outlive the CurveCluster along with the data.
pub fn build_secrets(cluster: &ValidatedCluster, credentials: &Credentials) -> Vec<Secret> {
    let key = cluster.key();
    let mut mds = tls_data(&credentials.mds);
    mds.insert(CLUSTER_KEY.into(), bytes(&credentials.cluster_key));
    let for_cli = |identity| {
        let mut data = tls_data(identity);
        data.insert(CLIENT_TOML.into(), bytes(&client_toml(cluster)));
        data
    };
    let owned = |name, data| {
        let mut secret = secret(cluster, &cluster.namespace, name, "credentials", data);
        secret.metadata.owner_references = from_value(owner(cluster)).ok();
        secret
    };
    vec![
        secret(cluster, &cluster.namespace, key.mds_secret(), "credentials", mds),
        owned(key.chunkserver_secret(), tls_data(&credentials.chunkserver)),
        owned(key.admin_secret(), for_cli(&credentials.admin)),
        owned(key.viewer_secret(), for_cli(&credentials.viewer)),
        owned(key.scraper_secret(), tls_data(&credentials.scraper)),
    ]
}

/// Copies of the operator's pull Secrets, because a pod can use only those of its own namespace.
pub fn build_pull_secrets(
    cluster: &ValidatedCluster,
    sources: &[Secret],
    operator_namespace: &str,
) -> Vec<Secret> {
    let copy = |source: &Secret| {
        let name = cluster.key().pull_secret(&source.name_any(), operator_namespace);
        let data = source.data.clone().unwrap_or_default();
        let mut copy = secret(cluster, &cluster.namespace, name, "image-pull", data);
        copy.metadata.owner_references = from_value(owner(cluster)).ok();
        Secret { type_: source.type_.clone(), ..copy }
    };
    // Kubelet ignores other types, and a misspelt name must not hand out an unrelated Secret.
    let is_for_registry = |source: &&Secret| {
        let types = ["kubernetes.io/dockerconfigjson", "kubernetes.io/dockercfg"];
        source.type_.as_deref().is_some_and(|type_| types.contains(&type_))
    };
    sources.iter().filter(is_for_registry).map(copy).collect()
}

/// The copy of the cluster's keys in the operator's namespace.
pub fn build_kept_keys(cluster: &ValidatedCluster, inputs: &BuildInputs<'_>) -> Secret {
    let data = kept_keys_data(inputs.credentials, inputs.observed, &cluster.uid);
    secret(cluster, &inputs.settings.namespace, cluster.key().keys_secret(), "keys", data)
}

/// Connection Secrets for the CSI controller and each node's agent, in the operator's namespace.
/// They have no owner reference, because owner references cannot cross namespaces.
/// `curve_client::connection` parses them.
pub fn build_connections(
    cluster: &ValidatedCluster,
    credentials: &Credentials,
    cluster_id: &str,
    operator_namespace: &str,
) -> Vec<Secret> {
    let key = cluster.key();
    let connection = |name: String, mut data: BTreeMap<String, ByteString>| {
        data.insert(CLIENT_TOML.into(), bytes(&toml_for(&cluster.mds_endpoints_for_pods())));
        data.insert(CLUSTER_UUID.into(), bytes(cluster_id));
        secret(cluster, operator_namespace, name, "connection", data)
    };
    let agents = credentials.agents.iter();
    let agents = agents.map(|(node, agent)| connection(key.node_secret(node), agent.data()));
    std::iter::once(connection(key.csi_secret(), tls_data(&credentials.csi)))
        .chain(agents)
        .collect()
}

fn secret(
    cluster: &ValidatedCluster,
    namespace: &str,
    name: String,
    component: &str,
    data: BTreeMap<String, ByteString>,
) -> Secret {
    let mut labels = cluster.key().labels();
    labels.insert(LABEL_COMPONENT.into(), component.into());
    Secret {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(namespace.into()),
            labels: Some(labels),
            ..ObjectMeta::default()
        },
        type_: Some("Opaque".into()),
        data: Some(data),
        ..Secret::default()
    }
}

/// The client configuration. The certificates are in the same directory.
pub fn client_toml(cluster: &ValidatedCluster) -> String {
    toml_for(&cluster.mds_endpoints())
}

fn toml_for(endpoints: &[String]) -> String {
    format!("mds = {}\ntls_dir = \".\"\n", json!(endpoints))
}
