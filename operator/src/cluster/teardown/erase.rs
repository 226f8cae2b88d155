//! Finds what `Destroy` erases, and builds the Jobs that do it. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use serde_json::json;

use crate::cluster::build::job::{Task, build_job};
use crate::cluster::names::{ANNOTATION_NODE, ClusterKey};
use crate::cluster::observe::dereference::volume_path;
use crate::context::Settings;
use crate::kubernetes::object::{short_hash, typed};
use crate::kubernetes::security;

/// Component label of the Jobs that erase a claim. They run in the cluster's namespace.
pub const CLAIM_COMPONENT: &str = "erase-claim";
const DISK: &str = "/dev/curve-device";

/// What one Job erases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EraseTarget {
    /// The pod directories under `base/NAMESPACE-NAME`. The parent cannot be erased as a whole,
    /// because clusters `a/b-c` and `a-b/c` share it. `pods` lists the pods of all nodes, because
    /// an MDS that was replaced while its node was down left its directory behind.
    Directories { node: String, base: String, pods: BTreeSet<String> },
    /// Curve's headers on a host device. Its claim may be gone with its namespace.
    Disk { node: String, path: String, cluster_id: String },
    /// Curve's headers on the volume of a Block claim.
    Claim { name: String, cluster_id: String },
}

impl EraseTarget {
    pub fn job_name(&self, key: &ClusterKey) -> String {
        let what = match self {
            Self::Directories { node, base: path, .. } | Self::Disk { node, path, .. } => {
                format!("{node} {path}")
            }
            Self::Claim { name, .. } => name.clone(),
        };
        format!("curve-erase-{}", short_hash(&format!("{key} {what}")))
    }

    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Directories { node, .. } | Self::Disk { node, .. } => Some(node),
            Self::Claim { .. } => None,
        }
    }

    /// The node or the claim, for messages.
    pub fn place(&self) -> String {
        match self {
            Self::Directories { node, .. } => node.clone(),
            Self::Disk { node, path, .. } => format!("{node} ({path})"),
            Self::Claim { name, .. } => format!("claim {name}"),
        }
    }
}

/// Finds the data directories of a cluster's local volumes. Skips volumes whose path does not have
/// the form that the operator generates.
pub fn directory_targets(key: &ClusterKey, volumes: &[PersistentVolume]) -> Vec<EraseTarget> {
    let directory = format!("/{}/", key.host_directory());
    let (mut places, mut pods) = (BTreeSet::new(), BTreeMap::<String, BTreeSet<String>>::new());
    for volume in volumes.iter().filter(|volume| !is_disk(volume)) {
        let node = volume.annotations().get(ANNOTATION_NODE);
        let place = volume_path(volume).and_then(|path| path.rsplit_once(&directory));
        let Some((node, (base, pod))) = node.zip(place) else { continue };
        if base.starts_with('/') && !pod.is_empty() && !pod.contains('/') {
            places.insert((node.clone(), base.to_owned()));
            pods.entry(base.to_owned()).or_default().insert(pod.to_owned());
        }
    }
    let target = |(node, base): (String, String)| EraseTarget::Directories {
        pods: pods[&base].clone(),
        node,
        base,
    };
    places.into_iter().map(target).collect()
}

/// Finds the raw disks of a cluster. Without its ID, no disk can be shown to belong to it.
pub fn disk_targets(
    volumes: &[PersistentVolume],
    claims: &[PersistentVolumeClaim],
    cluster_id: &str,
) -> Vec<EraseTarget> {
    if cluster_id.is_empty() {
        return Vec::new();
    }
    let is_wanted = |volume: &&PersistentVolume| {
        is_disk(volume) && volume.metadata.deletion_timestamp.is_none()
    };
    let disks = volumes.iter().filter(is_wanted).filter_map(|volume| {
        Some(EraseTarget::Disk {
            node: volume.annotations().get(ANNOTATION_NODE)?.clone(),
            path: volume_path(volume)?.to_owned(),
            cluster_id: cluster_id.to_owned(),
        })
    });
    // No pod can start with a claim that is being deleted. The class of a host device is empty.
    let claims = claims.iter().filter(|claim| {
        let spec = claim.spec.clone().unwrap_or_default();
        claim.metadata.deletion_timestamp.is_none()
            && spec.volume_mode.as_deref() == Some("Block")
            && spec.volume_name.is_some()
            && spec.storage_class_name.as_deref() != Some("")
    });
    let claims = claims
        .map(|claim| EraseTarget::Claim { name: claim.name_any(), cluster_id: cluster_id.into() });
    disks.chain(claims).collect()
}

pub fn is_disk(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block")
}

/// The Job that erases `target`. `is_restricted` says that the cluster's namespace admits no root.
pub fn build_erase_job(
    key: &ClusterKey,
    target: &EraseTarget,
    settings: &Settings,
    is_restricted: bool,
) -> Job {
    let erase_disk = |id: &str| json!(["disk", "erase-device", DISK, "--cluster-id", id]);
    let (component, container, volume) = match target {
        EraseTarget::Directories { base, pods, .. } => {
            let directory = |pod| format!("/host/{}/{pod}", key.host_directory());
            let arguments = ["erase".to_owned()].into_iter().chain(pods.iter().map(directory));
            let container = json!({
                "command": ["/usr/bin/curve-operator"],
                "args": arguments.collect::<Vec<_>>(),
                "volumeMounts": [{"name": "data", "mountPath": "/host"}],
            });
            let source = json!({"path": base, "type": "DirectoryOrCreate"});
            ("erase", container, json!({"name": "data", "hostPath": source}))
        }
        EraseTarget::Disk { path, cluster_id, .. } => {
            let container = json!({
                "command": ["/usr/bin/curve"],
                "args": erase_disk(cluster_id),
                "volumeMounts": [{"name": "data", "mountPath": DISK}],
                // The device cgroup lets other containers open only the devices of their claims.
                "securityContext": {"privileged": true, "readOnlyRootFilesystem": true},
            });
            let source = json!({"path": path, "type": "BlockDevice"});
            ("erase", container, json!({"name": "data", "hostPath": source}))
        }
        EraseTarget::Claim { name, cluster_id } => {
            let container = json!({
                "command": ["/usr/bin/curve"],
                "args": erase_disk(cluster_id),
                "volumeDevices": [{"name": "data", "devicePath": DISK}],
            });
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
            (CLAIM_COMPONENT, container, volume)
        }
    };
    let (name, node) = (target.job_name(key), target.node());
    let task = Task { name, component, node, container, volumes: json!([volume]) };
    let mut job = build_job(key, settings, task);
    if is_restricted && node.is_none() {
        job["spec"]["template"]["spec"]["securityContext"] = security::non_root_pod(true);
    }
    typed(job)
}
