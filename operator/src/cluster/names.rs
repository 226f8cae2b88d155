//! Names and labels of a cluster's objects. They must be stable: the CSI driver, the CLI and later
//! runs of the operator derive the same ones.

use std::collections::BTreeMap;

use super::validate::{SetRole, ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::kubernetes::labels::LABEL_COMPONENT;

pub use crate::kubernetes::cluster_key::{
    ClusterKey, Foreign, LABEL_CLUSTER, LABEL_CLUSTER_NAMESPACE,
};

/// Blocks deletion of a CurveCluster until the objects without an owner reference are cleaned up.
pub const FINALIZER: &str = "curve.io/cluster";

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
/// On a StatefulSet: the image of its servers. Operators before 0.4.0 did not set it.
pub const ANNOTATION_IMAGE: &str = "curve.io/image";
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
