//! Finds a CurveCluster and its credentials through the kubeconfig.

use std::env;
use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_client::connection::CLIENT_TOML;
use curve_client::{ClientConfig, MdsClient};
use curve_types::ClusterName;
use curve_wire::input;
use curve_wire::pki::{CA_FILE, CERT_FILE, Identity, KEY_FILE};
use hyper_util::client::proxy::matcher::Matcher;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReview};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};

use super::Flags;
use super::tunnel::Tunnel;
use crate::connection::NoCluster;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// What `--namespace` refers to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NamespaceOf {
    Cluster,
    /// The cluster may be in another namespace.
    Claims,
}

pub struct Target {
    pub client: Client,
    pub cluster: ClusterName,
}

impl Target {
    /// Prefers the given or current namespace, and otherwise takes the only cluster that there is.
    pub async fn find(flags: &Flags, namespace_of: NamespaceOf) -> Result<Self> {
        let client = client(flags).await.context(
            "load the kubeconfig (for a cluster outside Kubernetes, pass --config FILE)",
        )?;
        let required = flags.namespace.as_deref().filter(|_| namespace_of == NamespaceOf::Cluster);
        let name = flags.cluster.as_deref().map(str::trim).filter(|name| !name.is_empty());
        if let Some(full) = name.filter(|name| name.contains('/')) {
            let cluster: ClusterName =
                full.parse().map_err(|error| NoCluster(format!("--cluster: {error}")))?;
            if let Some(other) = required.filter(|other| *other != cluster.namespace) {
                bail!(NoCluster(format!("--cluster is {full:?}, but --namespace is {other:?}")));
            }
            return Ok(Self { client, cluster });
        }
        let near = flags.namespace.as_deref().unwrap_or(client.default_namespace());
        let mut found = list(&client, Some(near), name).await;
        if required.is_none() && found.as_ref().map_or_else(is_forbidden, Vec::is_empty) {
            found = list(&client, None, name).await;
        }
        let found = match found {
            Err(error) if is_forbidden(&error) => bail!(NoCluster(
                "you may not list CurveClusters: pass --cluster NAMESPACE/NAME".to_owned()
            )),
            Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
            found => found.context("list CurveClusters")?,
        };
        Ok(Self { client, cluster: only(&found, required, name)? })
    }

    /// From now on, all of this process's connections to servers go to this cluster.
    pub async fn connect(&self) -> Result<MdsClient> {
        let secret = self.credentials().await?;
        self.check_port_forwarding().await?;
        let text = |key: &str| -> Result<String> {
            let value = secret.data.as_ref().and_then(|data| data.get(key));
            let value =
                value.with_context(|| format!("Secret {} has no {key}", secret.name_any()))?;
            Ok(String::from_utf8_lossy(&value.0).into_owned())
        };
        let config: ClientConfig = toml::from_str(&text(CLIENT_TOML)?).context(CLIENT_TOML)?;
        let identity = Identity {
            ca_pem: text(CA_FILE)?,
            cert_pem: text(CERT_FILE)?,
            key_pem: text(KEY_FILE)?,
        };
        curve_wire::net::replace(Box::new(Tunnel::new(self)));
        Ok(MdsClient::connect(&config.mds, &identity)?)
    }

    /// The administrator's Secret, or else the read-only one.
    async fn credentials(&self) -> Result<Secret> {
        let ClusterName { namespace, name } = &self.cluster;
        let api = Api::<Secret>::namespaced(self.client.clone(), namespace);
        let (admin, viewer) = (format!("{name}-admin"), format!("{name}-viewer-tls"));
        for secret in [&admin, &viewer] {
            match api.get_opt(secret).await {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => bail!(
                    "CurveCluster {namespace}/{name} does not exist or has not started: there is no \
                     Secret {secret}"
                ),
                Err(error) if is_forbidden(&error) => {}
                Err(error) => return Err(error).context(format!("read the Secret {secret}")),
            }
        }
        bail!(
            "access to {namespace}/{name} is forbidden: you need the RBAC permission `get` on the \
             Secret {admin}, or for read-only access on {viewer}"
        )
    }

    /// The MDS client would retry a refusal until its deadline.
    async fn check_port_forwarding(&self) -> Result<()> {
        let (api, namespace) = (Api::all(self.client.clone()), &self.cluster.namespace);
        // A WebSocket upgrade is a `get`, and newer API servers also require `create`.
        for verb in ["get", "create"] {
            let mut review = SelfSubjectAccessReview::default();
            review.spec.resource_attributes = Some(ResourceAttributes {
                namespace: Some(namespace.clone()),
                resource: Some("pods".into()),
                subresource: Some("portforward".into()),
                name: Some(format!("{}-mds-0", self.cluster.name)),
                verb: Some(verb.into()),
                ..ResourceAttributes::default()
            });
            let review = api.create(&PostParams::default(), &review).await;
            ensure!(
                review.ok().and_then(|review| review.status).is_none_or(|status| status.allowed),
                "you need the RBAC permission `{verb}` on pods/portforward in namespace {namespace}"
            );
        }
        Ok(())
    }
}

async fn client(flags: &Flags) -> Result<Client> {
    let options = KubeConfigOptions { context: flags.context.clone(), ..Default::default() };
    let mut config = match &flags.kubeconfig {
        Some(path) => Config::from_custom_kubeconfig(read_kubeconfig(path)?, &options).await?,
        // A kubeconfig that is broken must not select the pod's own cluster instead.
        None if flags.context.is_none()
            && !has_kubeconfig()
            && env::var_os("KUBERNETES_SERVICE_HOST").is_some() =>
        {
            Config::incluster()?
        }
        None => {
            let paths = env::var_os("KUBECONFIG").unwrap_or_default();
            env::split_paths(&paths).try_for_each(|path| check_size(&path))?;
            Config::from_kubeconfig(&options).await?
        }
    };
    config.auth_info.impersonate = flags.impersonate.clone().or(config.auth_info.impersonate);
    // kube 5.0 compares NO_PROXY with the proxy instead of the server.
    if config.proxy_url.is_some() && is_exempt_from_proxy(&config) {
        config.proxy_url = None;
    }
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    Ok(config.try_into()?)
}

/// Whether the proxy is that of the environment, and NO_PROXY names the API server.
fn is_exempt_from_proxy(config: &Config) -> bool {
    let mut proxies =
        ["HTTPS_PROXY", "https_proxy"].into_iter().filter_map(|name| env::var(name).ok());
    proxies.any(|proxy| proxy.parse().ok() == config.proxy_url)
        && Matcher::from_env().intercept(&config.cluster_url).is_none()
}

fn read_kubeconfig(path: &Path) -> Result<Kubeconfig> {
    if is_pipe(path) {
        return Ok(Kubeconfig::from_yaml(&input::read_text(path)?)?);
    }
    check_size(path)?;
    Ok(Kubeconfig::read_from(path)?)
}

/// kube reads a file whole. It must do so itself, to resolve the relative paths in it.
fn check_size(path: &Path) -> Result<()> {
    /// Enough for the certificates of thousands of clusters.
    const BYTES_MAX: usize = 16 << 20;
    if !is_pipe(path)
        && let Ok(file) = File::open(path)
    {
        input::read(file, BYTES_MAX).with_context(|| format!("read {}", path.display()))?;
    }
    Ok(())
}

fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.file_type().is_fifo())
}

fn has_kubeconfig() -> bool {
    env::var_os("KUBECONFIG").is_some()
        || env::home_dir().is_some_and(|home| home.join(".kube/config").exists())
}

async fn list(
    client: &Client,
    namespace: Option<&str>,
    name: Option<&str>,
) -> kube::Result<Vec<ClusterName>> {
    let kind =
        ApiResource::from_gvk(&GroupVersionKind::gvk("curve.io", "v1alpha1", "CurveCluster"));
    let api: Api<DynamicObject> = match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &kind),
        None => Api::all_with(client.clone(), &kind),
    };
    let all = api.list(&ListParams::default()).await?.into_iter();
    let all = all.map(|it| ClusterName {
        namespace: it.namespace().unwrap_or_default(),
        name: it.name_any(),
    });
    Ok(all.filter(|cluster| name.is_none_or(|name| name == cluster.name)).collect())
}

fn only(
    found: &[ClusterName],
    namespace: Option<&str>,
    name: Option<&str>,
) -> Result<ClusterName, NoCluster> {
    Err(NoCluster(match found {
        [cluster] => return Ok(cluster.clone()),
        [] => {
            let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
            let place =
                namespace.map_or("any namespace".to_owned(), |it| format!("namespace {it:?}"));
            format!("there is no CurveCluster{name} in {place}")
        }
        _ => {
            let names = Vec::from_iter(found.iter().map(ToString::to_string)).join(", ");
            format!("there are several CurveClusters: pass --cluster with one of {names}")
        }
    }))
}

fn is_forbidden(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 403)
}
