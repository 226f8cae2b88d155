//! The identity of a cluster: the labels that mark its objects, and the names of its Secrets.

use std::collections::BTreeMap;

use kube::{Resource, ResourceExt};
use thiserror::Error;

pub const LABEL_CLUSTER: &str = "curve.io/cluster";
pub const LABEL_CLUSTER_NAMESPACE: &str = "curve.io/cluster-namespace";

/// Namespace and name of a CurveCluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClusterKey {
    pub namespace: String,
    pub name: String,
}

/// An object that has a name the cluster needs but belongs to another owner. The operator never
/// uses, modifies or deletes it.
#[derive(Debug, Error)]
#[error(
    "{kind} {name} belongs to {owner}: rename the object or this cluster; objects of this cluster \
     have the labels {labels}"
)]
pub struct Foreign {
    kind: String,
    name: String,
    owner: String,
    labels: String,
}

impl Foreign {
    /// Refuses `there` unless it belongs to the cluster whose objects have these `labels`.
    pub fn refuse<K>(there: &K, labels: &BTreeMap<String, String>) -> Result<(), Self>
    where
        K: Resource<DynamicType = ()>,
    {
        let (wanted, owner) = (owner(labels), owner(there.labels()));
        if owner == wanted {
            return Ok(());
        }
        let value = |label: Option<&String>| label.cloned().unwrap_or_default();
        let named = owner.iter().any(Option::is_some);
        let owner = owner.map(value).join("/");
        let [namespace, name] = wanted.map(value);
        Err(Self {
            kind: K::kind(&()).into_owned(),
            name: there.name_any(),
            owner: if named { format!("another cluster ({owner})") } else { "no cluster".into() },
            labels: format!("{LABEL_CLUSTER_NAMESPACE}={namespace},{LABEL_CLUSTER}={name}"),
        })
    }
}

/// Namespace and name of the cluster that an object with these labels belongs to.
fn owner(labels: &BTreeMap<String, String>) -> [Option<&String>; 2] {
    [LABEL_CLUSTER_NAMESPACE, LABEL_CLUSTER].map(|label| labels.get(label))
}

impl std::fmt::Display for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl ClusterKey {
    pub fn of(cluster: &crate::crd::CurveCluster) -> Self {
        Self { namespace: cluster.namespace().unwrap_or_default(), name: cluster.name_any() }
    }

    pub fn ca_secret(&self) -> String {
        format!("{}-ca", self.name)
    }

    pub fn mds_secret(&self) -> String {
        format!("{}-mds-tls", self.name)
    }

    pub fn chunkserver_secret(&self) -> String {
        format!("{}-chunkserver-tls", self.name)
    }

    /// Credentials for the CLI, used by administrators and `kubectl curve`.
    pub fn admin_secret(&self) -> String {
        format!("{}-admin", self.name)
    }

    /// Read-only credentials for `kubectl curve`.
    pub fn viewer_secret(&self) -> String {
        format!("{}-viewer-tls", self.name)
    }

    /// The client certificate for Prometheus.
    pub fn scraper_secret(&self) -> String {
        format!("{}-scraper-tls", self.name)
    }

    /// In the operator's namespace. Also the name of the Role that grants access to it.
    pub fn csi_secret(&self) -> String {
        format!("curve-{}-{}-csi", self.namespace, self.name)
    }

    /// In the operator's namespace.
    pub fn node_secret(&self, node: &str) -> String {
        format!("curve-{}-{}-node-{node}", self.namespace, self.name)
    }

    /// In the operator's namespace. Lets agents request tokens for the accounts of the nodes.
    pub fn node_role(&self) -> String {
        format!("curve-{}-{}-node", self.namespace, self.name)
    }

    /// In the operator's namespace: a copy of the keys that outlives the cluster's namespace. The
    /// dots make it unique, since neither part can contain one.
    pub fn keys_secret(&self) -> String {
        format!("curve.{}.{}.keys", self.namespace, self.name)
    }

    /// The name in the cluster's namespace of one of the operator's pull Secrets.
    pub fn pull_secret(&self, name: &str, operator_namespace: &str) -> String {
        if self.namespace == operator_namespace {
            return name.to_owned();
        }
        format!("{}-pull-{name}", self.name)
    }

    /// Directory below a `hostPath` that holds the data of this cluster on a node.
    pub fn host_directory(&self) -> String {
        format!("{}-{}", self.namespace, self.name)
    }

    /// Labels that identify this cluster's objects in any namespace.
    pub fn labels(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("app.kubernetes.io/name".into(), "curve".into()),
            ("app.kubernetes.io/instance".into(), self.name.clone()),
            ("app.kubernetes.io/managed-by".into(), "curve-operator".into()),
            (LABEL_CLUSTER.into(), self.name.clone()),
            (LABEL_CLUSTER_NAMESPACE.into(), self.namespace.clone()),
        ])
    }

    /// Whether an object belongs to this cluster, according to the labels set at its creation.
    pub fn owns(&self, object: &impl Resource) -> bool {
        owner(object.labels()) == [Some(&self.namespace), Some(&self.name)]
    }

    /// Label selector for everything of this cluster.
    pub fn selector(&self) -> String {
        format!("{LABEL_CLUSTER}={},{LABEL_CLUSTER_NAMESPACE}={}", self.name, self.namespace)
    }
}
