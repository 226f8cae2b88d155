//! The pod that checks on an agent's node whether that agent can be replaced. It runs the new image,
//! so it also pulls that image and proves that the new version can read the old one's state. While
//! it is ready, the node stages no volume. Its owner is the agent's pod, so it ends with that pod.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, VolumeMount};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::AgentsError;
use crate::kubernetes::labels::LABEL_COMPONENT;
use crate::kubernetes::pod::node_of;

pub const SELECTOR: &str = "app.kubernetes.io/name=curve,app.kubernetes.io/component=agent-check";
/// The generation of the DaemonSet from whose template the check was built.
const ANNOTATION_GENERATION: &str = "curve.io/generation";
/// The chart's volumes with the agent's state directory and with its socket.
const VOLUMES: [&str; 2] = ["plugin", "socket"];
/// Not in an `emptyDir`, which would make `kubectl drain` refuse the node.
const READY_FILE: &str = "/dev/shm/reserved";
/// Allows for an image pull. No other agent is checked meanwhile.
const TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

#[derive(Debug, PartialEq)]
pub enum Outcome {
    Running,
    /// The agent can be deleted now.
    Reserved,
    Refused(String),
}

pub fn name(agent: &Pod) -> String {
    format!("{}-check", agent.name_any())
}

fn generation(set: &DaemonSet) -> String {
    set.metadata.generation.unwrap_or_default().to_string()
}

pub fn is_current(check: &Pod, set: &DaemonSet) -> bool {
    check.annotations().get(ANNOTATION_GENERATION) == Some(&generation(set))
}

/// The check has no priority and no requests, so that it never preempts a pod.
pub fn build(set: &DaemonSet, agent: &Pod) -> Result<Pod, AgentsError> {
    let template = set.spec.clone().unwrap_or_default().template;
    let pod = template.spec.unwrap_or_default();
    let container = pod.containers.first().cloned().unwrap_or_default();
    let mut args = container.args.iter().flatten().skip_while(|arg| *arg != "--state-dir");
    let state_dir = args.nth(1).ok_or_else(|| AgentsError::NoStateDir { name: set.name_any() })?;
    let is_needed = |name: &String| VOLUMES.contains(&name.as_str());
    let volumes = pod.volumes.iter().flatten().filter(|volume| is_needed(&volume.name));
    let mounts = container.volume_mounts.iter().flatten().filter(|mount| is_needed(&mount.name));
    // A private copy of a volume's mount would keep that volume busy.
    let mounts = mounts.map(|mount| VolumeMount {
        mount_propagation: mount.mount_propagation.as_ref().map(|_| "HostToContainer".into()),
        ..mount.clone()
    });
    let metadata = template.metadata.unwrap_or_default();
    let mut labels = metadata.labels.unwrap_or_default();
    labels.insert(LABEL_COMPONENT.into(), "agent-check".into());
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(ANNOTATION_GENERATION.into(), generation(set));
    let check = json!({
        "metadata": {
            "name": name(agent),
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": Vec::from_iter(agent.controller_owner_ref(&())),
        },
        "spec": {
            "nodeName": node_of(agent),
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 5,
            "serviceAccountName": pod.service_account_name,
            "automountServiceAccountToken": false,
            "imagePullSecrets": pod.image_pull_secrets,
            "tolerations": [{"operator": "Exists"}],
            "volumes": Vec::from_iter(volumes),
            "containers": [{
                "name": "check",
                "image": container.image,
                "imagePullPolicy": container.image_pull_policy,
                "command": container.command,
                "args": ["health", "agent", "--replaceable", state_dir, "--reserve", READY_FILE],
                "securityContext": container.security_context,
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "volumeMounts": Vec::from_iter(mounts),
                "readinessProbe": {
                    "exec": {"command": ["test", "-e", READY_FILE]},
                    "initialDelaySeconds": 1,
                    "periodSeconds": 1,
                    "timeoutSeconds": 5,
                    "failureThreshold": 1,
                },
            }],
        },
    });
    Ok(serde_json::from_value(check).expect("the fields are those of a Pod"))
}

/// The status of the only container of an agent or check. Others may have been injected.
pub fn container_status(pod: &Pod) -> Option<&ContainerStatus> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses.iter().find(|status| ["agent", "check"].contains(&status.name.as_str()))
}

pub fn outcome(check: &Pod, now: Timestamp) -> Outcome {
    let (status, container) = (check.status.clone().unwrap_or_default(), container_status(check));
    let state = container.and_then(|container| container.state.clone()).unwrap_or_default();
    let cannot_run = |reason: Option<String>, message: Option<String>| {
        let parts: Vec<String> = reason.into_iter().chain(message).collect();
        Outcome::Refused(format!("the check cannot run: {}", parts.join(": ")))
    };
    if let Some(ended) = state.terminated {
        let message = ended.message.unwrap_or_default();
        return Outcome::Refused(match message.trim().trim_start_matches("error: ") {
            "" => format!("the check exited with code {}", ended.exit_code),
            message => message.to_owned(),
        });
    }
    if status.phase.as_deref() == Some("Failed") {
        return cannot_run(status.reason, status.message);
    }
    let is_starting = |reason: &str| ["ContainerCreating", "PodInitializing"].contains(&reason);
    if let Some(waiting) = state.waiting.filter(|it| !it.reason.as_deref().is_none_or(is_starting))
    {
        return cannot_run(waiting.reason, waiting.message);
    }
    if container.is_some_and(|container| container.ready) {
        return Outcome::Reserved;
    }
    match check.creation_timestamp().is_some_and(|made| now.duration_since(made.0) > TIMEOUT) {
        true => Outcome::Refused(format!("the check did not finish within {TIMEOUT:#}")),
        false => Outcome::Running,
    }
}
