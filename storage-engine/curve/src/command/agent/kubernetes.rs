//! Reads cluster connections from the Secrets that the operator writes into the agent's namespace,
//! one per cluster and node: `curve-NAMESPACE-NAME-node-NODE`.
//!
//! All agents share one ServiceAccount, so that may not read them. Each Secret has an account of its
//! own, and an admission policy gives an agent a token only for the accounts of its node.

use anyhow::{Context, Result};
use async_trait::async_trait;
use curve_agent::{ClusterName, Connection, ConnectionSource, SourceError};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::PostParams;
use kube::config::AuthInfo;
use kube::{Api, Client, Config};

/// The shortest lifetime that the API server accepts.
const TOKEN_SECONDS: i64 = 600;

pub struct Secrets {
    client: Client,
    config: Config,
    namespace: String,
    node: String,
}

impl Secrets {
    pub async fn connect(namespace: &str, node: &str) -> Result<Self> {
        const STEP: &str = "connect to the Kubernetes API (outside a pod, pass --connection-dir)";
        let config = Config::infer().await.context(STEP)?;
        let client = curve_kubernetes::client(config.clone()).context(STEP)?;
        let (namespace, node) = (namespace.to_owned(), node.to_owned());
        Ok(Self { client, config, namespace, node })
    }

    async fn read(&self, cluster: &ClusterName, name: &str) -> Result<Option<Secret>, kube::Error> {
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &self.namespace);
        let spec =
            TokenRequestSpec { expiration_seconds: Some(TOKEN_SECONDS), ..Default::default() };
        let request = TokenRequest { spec: spec.into(), ..TokenRequest::default() };
        let account = cluster.node_account(&self.node);
        let issued =
            accounts.create_token_request(&account, &PostParams::default(), &request).await?;
        let token = issued.status.and_then(|status| status.token);
        let mut config = self.config.clone();
        config.auth_info = AuthInfo { token: token.map(Into::into), ..AuthInfo::default() };
        Api::namespaced(curve_kubernetes::client(config)?, &self.namespace).get_opt(name).await
    }
}

#[async_trait]
impl ConnectionSource for Secrets {
    async fn find(&self, cluster: &ClusterName) -> Result<Option<Connection>, SourceError> {
        let name = format!("curve-{}-{}-node-{}", cluster.namespace, cluster.name, self.node);
        match self.read(cluster, &name).await {
            Ok(Some(secret)) => load(cluster, &secret).map(Some),
            Ok(None) => Ok(None),
            // The node has no account or no Role: the cluster does not exist or has not started.
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Ok(None),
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
