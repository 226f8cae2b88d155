//! Jobs that create the directories of `local` volumes, which kubelet does not do.
//!
//! The directories are the Job's own hostPath volumes of type `DirectoryOrCreate`. Its container
//! leaves a marker in each, for which a server waits if its directory is empty.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::BuildInputs;
use crate::cluster::build::job::{Task, build_job};
use crate::cluster::names::{ANNOTATION_NODE, ClusterKey};
use crate::cluster::observe::dereference::volume_path;
use crate::cluster::observe::inventory::is_blank;
use crate::cluster::plan::{placement, rollout};
use crate::kubernetes::object::{short_hash, typed};

/// A pod that has not started for this long may be waiting for a directory that was lost, for
/// example with the node's disk. Longer than an ordinary start.
const MOUNT_OVERDUE: SignedDuration = SignedDuration::from_secs(20);
/// Kubernetes removes a finished Job after this time, which limits how often it is repeated.
const KEEP_SECONDS: u32 = 30;
/// The same for a server that has run before and has its mounts: it probably waits for a quorum.
const KEEP_SECONDS_UNLIKELY: u32 = 600;
/// Ends a Job on a node that never runs it.
const DEADLINE_SECONDS: u32 = 600;

/// One Job for each node that has a new volume, or one whose server does not start.
pub fn build_directory_jobs(
    key: &ClusterKey,
    volumes: &[PersistentVolume],
    inputs: &BuildInputs<'_>,
) -> Vec<Job> {
    let observed = inputs.observed;
    let mut by_node = BTreeMap::<(&str, u32), Vec<&str>>::new();
    for volume in volumes {
        let (Some(spec), Some(node)) = (&volume.spec, volume.annotations().get(ANNOTATION_NODE))
        else {
            continue;
        };
        let Some(path) = volume_path(volume) else { continue };
        let is_new = observed.volumes.iter().all(|old| old.metadata.name != volume.metadata.name);
        let claim = spec.claim_ref.as_ref().and_then(|claim| claim.name.as_deref());
        let pod = claim.and_then(|claim| observed.pod(claim.split_once('-')?.1));
        let is_awaited = pod
            .is_some_and(|pod| rollout::starting_for(pod, inputs.now) >= MOUNT_OVERDUE)
            && !placement::is_down(node, &observed.nodes);
        if spec.volume_mode.as_deref() != Some("Block") && (is_new || is_awaited) {
            let is_likely = is_new || is_blank(volume) || !pod.is_some_and(has_sandbox);
            let keep_seconds = if is_likely { KEEP_SECONDS } else { KEEP_SECONDS_UNLIKELY };
            by_node.entry((node, keep_seconds)).or_default().push(path);
        }
    }
    let build = |((node, keep_seconds), paths): ((&str, u32), Vec<&str>)| {
        let volume = |(n, path): (usize, &&str)| {
            let name = format!("directory-{n}");
            (
                json!({"name": name, "mountPath": format!("/{name}")}),
                json!({"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}}),
            )
        };
        let (mounts, volumes): (Vec<Value>, Vec<Value>) =
            paths.iter().enumerate().map(volume).unzip();
        let task = Task {
            name: String::new(),
            component: "directories",
            node: Some(node),
            container: json!({
                "command": ["/usr/bin/curve-operator", "mark"],
                "args": Vec::from_iter(mounts.iter().map(|mount| &mount["mountPath"])),
                "volumeMounts": mounts,
            }),
            volumes: volumes.into(),
        };
        let mut job = build_job(key, inputs.settings, task);
        job["spec"]["ttlSecondsAfterFinished"] = json!(keep_seconds);
        job["spec"]["activeDeadlineSeconds"] = json!(DEADLINE_SECONDS);
        // A Job's template is immutable, so another template needs another name.
        let name = format!("curve-directories-{}", short_hash(&job.to_string()));
        job["metadata"]["name"] = json!(name);
        typed(job)
    };
    by_node.into_iter().map(build).collect()
}

/// Kubelet creates a pod's sandbox only after it has mounted the volumes.
fn has_sandbox(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "PodReadyToStartContainers" && it.status == "True")
}
