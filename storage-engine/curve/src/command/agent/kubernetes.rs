//! Reads cluster connections from the Secrets that the operator writes into the agent's namespace,
//! one per cluster and node: `curve-NAMESPACE-NAME-node-NODE`. An operator-managed Role lets the
//! agent read these Secrets and no others.

use anyhow::{Context, Result};
use async_trait::async_trait;
use curve_agent::{ClusterName, Connection, ConnectionSource, SourceError};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;

pub struct Secrets {
    api: Api<Secret>,
    namespace: String,
    node: String,
}

impl Secrets {
    pub async fn connect(namespace: &str, node: &str) -> Result<Self> {
        let client = kube::Client::try_default().await;
        let client = client
            .context("connect to the Kubernetes API (outside a pod, pass --connection-dir)")?;
        let (namespace, node) = (namespace.to_owned(), node.to_owned());
        Ok(Self { api: Api::namespaced(client, &namespace), namespace, node })
    }
}

#[async_trait]
impl ConnectionSource for Secrets {
    async fn find(&self, cluster: &ClusterName) -> Result<Option<Connection>, SourceError> {
        let name = format!("curve-{}-{}-node-{}", cluster.namespace, cluster.name, self.node);
        match self.api.get_opt(&name).await {
            Ok(Some(secret)) => load(cluster, &secret).map(Some),
            Ok(None) => Ok(None),
            // No Role grants access to the Secret: the cluster does not exist or has not started.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
            Err(error) => Err(SourceError::Fetch {
                cluster: cluster.clone(),
                place: format!("Secret {}/{name}", self.namespace),
                source: Box::new(error),
            }),
        }
    }
}

fn load(cluster: &ClusterName, secret: &Secret) -> Result<Connection, SourceError> {
    let get = |key: &str| Some(secret.data.as_ref()?.get(key)?.0.as_slice());
    Ok(Connection::from_secret(&cluster.to_string(), get)?)
}

#[cfg(test)]
mod tests {
    use curve_client::connection::{CLIENT_TOML, CLUSTER_UUID};
    use curve_types::ClusterId;
    use curve_wire::pki::{CA_FILE, CERT_FILE, KEY_FILE};
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn a_connection_secret_is_parsed_and_a_missing_key_is_named() {
        let cluster: ClusterName = "curve/demo".parse().expect("name");
        let id = ClusterId::random();
        let entries = [
            (CLIENT_TOML, "mds = [\"a:7100\", \"b:7100\"]\ntls_dir = \".\"".to_owned()),
            (CA_FILE, "ca".to_owned()),
            (CERT_FILE, "cert".to_owned()),
            (KEY_FILE, "key".to_owned()),
            (CLUSTER_UUID, format!("{id}\n")),
        ];
        let data = entries.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes())));
        let mut secret = Secret { data: Some(data.into_iter().collect()), ..Default::default() };
        let connection = load(&cluster, &secret).expect("complete");
        assert_eq!((connection.cluster, connection.mds.len()), (Some(id), 2));
        secret.data.as_mut().expect("data").remove(KEY_FILE);
        let error = load(&cluster, &secret).expect_err("no key").to_string();
        assert!(error.contains(KEY_FILE) && error.contains("curve/demo"), "{error}");
    }
}
