//! Follows a larger size to the servers, which grow their devices in place when they start. Expands
//! their claims, and restarts those whose space has arrived since. It never discards storage.

use std::borrow::Cow;

use curve_types::ByteSize;
use curve_wire::feature_level::Feature;
use curve_wire::proto::PendingGrowth;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::apply::{ApplyError, annotate};
use super::dereference::{Observed, pod_of_claim};
use super::health::EngineStatus;
use super::inventory::{Server, Store, provided_size, requested_size};
use super::names::ANNOTATION_DEVICE_SIZE;
use super::operations::Inputs;
use super::rollout::{REVISION_LABEL, ready_since};
use super::validate::{ValidatedStorage, VolumeKind};
use crate::crd::OperationState::{self, Refused, Waiting};
use crate::crd::{Operation, OperationKind, exact_quantity};
use crate::dependents::is_bound;
use crate::request::namespaced;

/// Kubernetes lets a claim's request be lowered, but only to above its capacity.
const CANCELLED_EXPANSION: u64 = 1 << 20;

type Obstacle = (OperationState, String);

/// Returns one operation for each set that has not reached its size.
pub async fn advance(inputs: &Inputs<'_>, client: &Client) -> Result<Vec<Operation>, ApplyError> {
    let mut operations = Vec::<Operation>::new();
    for server in inputs.servers {
        let Some(set) = server.set else { continue };
        if server.discard_mark().is_some() || server.awaits_replacement(inputs.cluster, inputs.old)
        {
            continue;
        }
        let mut obstacle = None;
        for (kind, storage) in set.stores() {
            let found = match server.store(kind) {
                Store { volume: Some(_), .. } if set.size_is_only_a_limit() => None,
                Store { volume: Some(_), .. } => {
                    follow_local(inputs, server, kind, storage, client).await?
                }
                Store { claim: Some(claim), .. } if is_bound(claim) && !storage.is_local() => {
                    expand(claim, storage.size(), client).await?
                }
                Store { .. } => None,
            };
            obstacle = obstacle.or(found);
        }
        let reported = || Some((Waiting, report(inputs.engine, &server.name)?.reason.clone()));
        if let Some((state, why)) = obstacle.or_else(reported)
            && operations.iter().all(|operation| operation.name != server.set_name)
        {
            let (name, message) = (server.set_name.clone(), format!("{}: {why}", server.name));
            operations.push(Operation { name, kind: OperationKind::Resize, state, message });
        }
    }
    Ok(operations)
}

fn report<'a>(engine: &'a EngineStatus, server: &str) -> Option<&'a PendingGrowth> {
    engine.as_ref().ok()?.growths.iter().find(|growth| growth.name == server)
}

/// Records the size on a local volume once its server has grown.
async fn follow_local(
    inputs: &Inputs<'_>,
    server: &Server<'_>,
    kind: VolumeKind,
    storage: &ValidatedStorage,
    client: &Client,
) -> Result<Option<Obstacle>, ApplyError> {
    let store = server.store(kind);
    let Some(volume) = store.volume.filter(|_| store.size() < Some(storage.size())) else {
        return Ok(None);
    };
    let features = inputs.engine.as_ref().ok().and_then(|status| status.features.as_ref());
    let level = features.map(|features| features.level).or(inputs.old.feature_level).unwrap_or(0);
    let flag = if kind == VolumeKind::Log { "--log-device-size" } else { "--device-size" };
    let wanted = [flag.to_owned(), storage.device_size().0.to_string()];
    let containers = server.pod.iter().flat_map(|pod| &pod.spec).flat_map(|pod| &pod.containers);
    let has_size =
        containers.flat_map(|it| &it.args).any(|args| args.windows(2).any(|it| it == wanted));
    // Until then, the MDS may still have the report of the previous pod.
    let is_settled = server
        .ready_since()
        .is_some_and(|since| inputs.now.duration_since(since) >= inputs.settings.rollout_settle);
    let why = if !Feature::DeviceGrowth.is_enabled_at(level) {
        let needed = Feature::DeviceGrowth.level();
        format!("growing a device needs feature level {needed}; the cluster is at {level}")
    } else if let Some(growth) = report(inputs.engine, &server.name) {
        growth.reason.clone()
    } else if !(has_size && is_settled && inputs.is_up(server)) {
        format!("it grows to {} when it restarts", storage.size())
    } else {
        let size = json!({ANNOTATION_DEVICE_SIZE: storage.size().0.to_string()});
        annotate(&Api::all(client.clone()), volume, size).await?;
        return Ok(None);
    };
    Ok(Some((Waiting, why)))
}

/// Requests the size from the claim's StorageClass, or withdraws an earlier request of more.
async fn expand(
    claim: &PersistentVolumeClaim,
    wanted: ByteSize,
    client: &Client,
) -> Result<Option<Obstacle>, ApplyError> {
    let (Some(requested), Some(provided)) = (requested_size(claim), provided_size(claim)) else {
        return Ok(None);
    };
    let (name, is_small) = (claim.name_any(), provided < wanted);
    let is_own = claim.annotations().get(ANNOTATION_DEVICE_SIZE) == Some(&requested.0.to_string());
    let size = if is_small { wanted.0 } else { provided.0 + CANCELLED_EXPANSION };
    if (is_small && requested.0 < size) || (is_own && requested.0 > size) {
        let annotations = json!({ANNOTATION_DEVICE_SIZE: size.to_string()});
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": claim.resource_version(), "annotations": annotations},
            "spec": {"resources": {"requests": {"storage": exact_quantity(size)}}},
        }));
        match namespaced(client, claim).patch(&name, &PatchParams::default(), &patch).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if [403, 422].contains(&status.code) => {
                let why = format!(
                    "its claim cannot be expanded ({}); to give it a new claim and rebuild its \
                     data there, list it in spec.replaceDisks",
                    status.message
                );
                return Ok(is_small.then_some((Refused, why)));
            }
            Err(source) => {
                return Err(ApplyError::Apply {
                    kind: "PersistentVolumeClaim".into(),
                    name,
                    source,
                });
            }
        }
    }
    let details = conditions(claim).filter_map(|it| Some(format!("; {}", it.message.as_ref()?)));
    let why = format!("claim {name} has {provided} of {wanted}{}", String::from_iter(details));
    Ok(is_small.then_some((Waiting, why)))
}

fn conditions(
    claim: &PersistentVolumeClaim,
) -> impl Iterator<Item = &PersistentVolumeClaimCondition> {
    claim.status.iter().flat_map(|status| status.conditions.iter().flatten())
}

/// The pods as a rollout should see them: one that needs a restart to grow counts as outdated.
pub fn pods_for_rollout<'a>(observed: &'a Observed, engine: &EngineStatus) -> Cow<'a, [Pod]> {
    let mut pods = Cow::Borrowed(&observed.pods[..]);
    for (index, pod) in observed.pods.iter().enumerate() {
        let name = pod.name_any();
        // Some drivers expand a file system only when they mount it.
        let awaits_mount = |condition: &PersistentVolumeClaimCondition| {
            condition.type_ == "FileSystemResizePending"
                && pod.metadata.creation_timestamp < condition.last_transition_time
        };
        let claims = observed.claims.iter().filter(|claim| pod_of_claim(claim) == name);
        let is_due = report(engine, &name).is_some_and(|growth| growth.needs_restart)
            || claims.flat_map(conditions).any(awaits_mount);
        if is_due && ready_since(pod).is_some() {
            pods.to_mut()[index].labels_mut().remove(REVISION_LABEL);
        }
    }
    pods
}
