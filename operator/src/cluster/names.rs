//! Names and labels of a cluster's objects. They must be stable: the CSI driver, the CLI and later
//! runs of the operator derive the same ones.

use std::collections::BTreeMap;

use kube::{Resource, ResourceExt};
use thiserror::Error;

use super::validate::{SetRole, ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::labels::LABEL_COMPONENT;

/// Blocks deletion of a CurveCluster until the objects without an owner reference are cleaned up.
pub const FINALIZER: &str = "curve.io/cluster";

pub const LABEL_CLUSTER: &str = "curve.io/cluster";
pub const LABEL_CLUSTER_NAMESPACE: &str = "curve.io/cluster-namespace";
pub const LABEL_NODE_SET: &str = "curve.io/node-set";
/// On a local volume: the node that it is bound to.
pub const ANNOTATION_NODE: &str = "curve.io/node";
/// On a pod: the zone of its node, which the server reads through the downward API.
pub const ANNOTATION_ZONE: &str = "curve.io/zone";
/// On a pod on the host network: the `IP:PORT` that its server advertises.
pub const ANNOTATION_ADDRESS: &str = "curve.io/address";
/// On a pod on the host network: the `IP:PORT` of its metrics, with the address of its Node.
pub const ANNOTATION_METRICS_ADDRESS: &str = "curve.io/metrics-address";
/// On a local volume: the bytes that its device has; its capacity follows the spec. On another claim:
/// the bytes that the operator has last requested.
pub const ANNOTATION_DEVICE_SIZE: &str = "curve.io/device-size";
/// On a local volume: `true` until its server has been ready. Until then its size may be lowered.
pub const ANNOTATION_BLANK: &str = "curve.io/blank";
/// On a server's local data volume, or else on its claim: its storage is being discarded. The value
/// differs each time.
pub const ANNOTATION_DISCARD: &str = "curve.io/discard";
/// On the chart's CurveCluster: the image of the release's operator.
pub const ANNOTATION_OPERATOR_IMAGE: &str = "curve.io/operator-image";
/// On a claim that was created for a non-root server.
pub const LABEL_NON_ROOT: &str = "curve.io/non-root";
/// Name suffix of a local WAL volume; see `ValidatedCluster::volume_name`.
const LOG_SUFFIX: &str = ".log";

/// Ports that the servers listen on.
pub const MDS_GRPC_PORT: u16 = 7100;
pub const MDS_RAFT_PORT: u16 = 7101;
pub const MDS_METRICS_PORT: u16 = 7109;
pub const CHUNKSERVER_PORT: u16 = 7200;
pub const CHUNKSERVER_METRICS_PORT: u16 = 7209;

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

impl ValidatedCluster {
    pub fn key(&self) -> ClusterKey {
        ClusterKey { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    /// Name of a set's StatefulSet and of its Service.
    pub fn set_name(&self, set: &ValidatedSet) -> String {
        format!("{}-{}", self.name, set.role.suffix())
    }

    pub fn pod_name(&self, set: &ValidatedSet, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.set_name(set))
    }

    /// Stable DNS name of a pod.
    pub fn pod_host(&self, set: &ValidatedSet, ordinal: u32) -> String {
        let service = self.set_name(set);
        format!("{}.{service}.{}.svc", self.pod_name(set, ordinal), self.namespace)
    }

    /// `HOST:PORT` of every MDS.
    pub fn mds_endpoints(&self) -> Vec<String> {
        (0..self.mds.count)
            .map(|ordinal| format!("{}:{MDS_GRPC_PORT}", self.pod_host(&self.mds, ordinal)))
            .collect()
    }

    /// The MDS by IP address, which needs no DNS, and then by name, which outlives a Service.
    pub fn mds_endpoints_for_pods(&self) -> Vec<String> {
        [self.addresses.endpoints.clone(), self.mds_endpoints()].concat()
    }

    /// Selector of a set's StatefulSet. Selectors are immutable, so it is kept minimal.
    pub fn set_selector(&self, set: &ValidatedSet) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::from([
            (LABEL_CLUSTER.into(), self.name.clone()),
            (LABEL_COMPONENT.into(), set.role.component().into()),
        ]);
        if let SetRole::Chunkserver { node_set, .. } = &set.role {
            labels.insert(LABEL_NODE_SET.into(), node_set.clone());
        }
        labels
    }

    pub fn set_labels(&self, set: &ValidatedSet) -> BTreeMap<String, String> {
        let mut labels = self.key().labels();
        labels.extend(self.set_selector(set));
        labels
    }

    /// Cluster-scoped name of a pod's local volume. It is unique because neither namespaces nor our
    /// pod names contain dots.
    pub fn volume_name(&self, set: &ValidatedSet, kind: VolumeKind, ordinal: u32) -> String {
        self.volume_of_pod(&self.pod_name(set, ordinal), kind)
    }

    pub fn volume_of_pod(&self, pod: &str, kind: VolumeKind) -> String {
        let name = format!("curve.{}.{pod}", self.namespace);
        match kind {
            VolumeKind::Data => name,
            VolumeKind::Log => name + LOG_SUFFIX,
        }
    }

    /// The directory or disk of a pod on its node. `None` if the storage is not local.
    pub fn local_path(
        &self,
        set: &ValidatedSet,
        storage: &ValidatedStorage,
        ordinal: u32,
    ) -> Option<String> {
        match storage {
            ValidatedStorage::HostPath { path, .. } => {
                let (cluster, pod) = (self.key().host_directory(), self.pod_name(set, ordinal));
                Some(format!("{path}/{cluster}/{pod}"))
            }
            ValidatedStorage::HostDevices(devices) => {
                devices.get(ordinal as usize).map(|device| device.path.clone())
            }
            ValidatedStorage::Claim { .. } | ValidatedStorage::BlockClaim { .. } => None,
        }
    }

    /// Name of the claim that the StatefulSet creates for a pod.
    pub fn claim_name(&self, set: &ValidatedSet, kind: VolumeKind, ordinal: u32) -> String {
        format!("{}-{}", claim_template(&set.role, kind), self.pod_name(set, ordinal))
    }
}

/// Maps the name of a WAL volume to the name of its data volume.
pub fn data_volume_of(log_volume: &str) -> Option<&str> {
    log_volume.strip_suffix(LOG_SUFFIX)
}

/// Name of the volume in the pod, and first part of the claim's name.
pub fn claim_template(role: &SetRole, kind: VolumeKind) -> &'static str {
    match (kind, role) {
        (VolumeKind::Log, _) => "log",
        (VolumeKind::Data, SetRole::Mds | SetRole::Metaserver) => "data",
        (VolumeKind::Data, SetRole::Chunkserver { .. }) => "device",
    }
}
