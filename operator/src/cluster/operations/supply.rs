//! Whether a server can get larger volumes from its StorageClass. Growing discards its claims
//! first, so a size that the class cannot supply would cost a replica. Pure.
//!
//! An available PersistentVolume is proof enough. A provisioner is asked for a trial volume, and a
//! Job checks its free space, because some provisioners ignore the size. Both are deleted when the
//! server's own claims are.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde_json::{Value, json};

use super::{Inputs, Plan, Step};
use crate::cluster::build::owner;
use crate::cluster::dereference::BindingMode;
use crate::cluster::inventory::{Server, capacity, claim_class};
use crate::cluster::job::{Task, build_job};
use crate::cluster::names::LABEL_TRIAL_OF;
use crate::cluster::placement;
use crate::cluster::validate::{ValidatedStorage, VolumeKind};
use crate::crd::OperationKind::Resize;
use crate::crd::OperationState::{Draining, Waiting};
use crate::crd::exact_quantity;
use crate::object::{short_hash, typed};
use crate::security;

const COMPONENT: &str = "trial";
const MOUNT_PATH: &str = "/trial";
/// The share of a volume that must be free. Its file system takes some of the rest.
const FREE_PERCENT_MIN: u64 = 75;

/// The error says which volume is missing.
pub fn check<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    plan: &mut Plan<'a>,
) -> Result<(), String> {
    let Some(set) = server.set.filter(|set| !set.storage.is_local()) else { return Ok(()) };
    let supply = &inputs.observed.supply;
    let mut available = Vec::from_iter(&supply.available);
    available.sort_by_key(|volume| capacity(volume));
    for (kind, storage) in set.stores() {
        // Kubernetes has filled in the default class of the present claim.
        let class = storage.class().or_else(|| claim_class(server.store(kind).claim?));
        let (class, size) = (class.unwrap_or_default(), exact_quantity(storage.size().0));
        let suits = |volume: &&PersistentVolume| {
            fits(volume, class, storage) && is_in_reach(volume, inputs, server)
        };
        if let Some(index) = available.iter().position(suits) {
            available.remove(index);
            continue;
        }
        let Some(mode) = supply.dynamic_classes.get(class) else {
            return Err(format!(
                "it keeps its data, because StorageClass {class:?} has neither a provisioner nor \
                 an available PersistentVolume of {size} for it"
            ));
        };
        run_trial(inputs, server, (kind, storage), *mode, plan)?;
    }
    Ok(())
}

fn run_trial(
    inputs: &Inputs<'_>,
    server: &Server<'_>,
    (kind, storage): (VolumeKind, &ValidatedStorage),
    mode: BindingMode,
    plan: &mut Plan<'_>,
) -> Result<(), String> {
    let (supply, name) = (&inputs.observed.supply, trial_name(server, kind, storage));
    let job = supply.trial_jobs.iter().find(|job| job.name_any() == name);
    let status = job.and_then(|job| job.status.clone()).unwrap_or_default();
    let size = exact_quantity(storage.size().0);
    if status.succeeded > Some(0) {
        return Ok(());
    }
    if status.conditions.iter().flatten().any(|it| it.type_ == "Failed" && it.status == "True") {
        return Err(format!(
            "it keeps its data, because Job {name} did not find {size} on a new volume: see its \
             log, and delete it to try again"
        ));
    }
    if supply.trials.iter().all(|claim| claim.name_any() != name) {
        plan.steps.push(Step::CreateClaim(build_claim(inputs, &name, storage)));
    }
    if job.is_none() {
        plan.steps.push(Step::CreateJob(build_check(inputs, server, &name, storage, mode)));
    }
    Err(format!(
        "it keeps its data until the trial claim {name} has a volume of {size}; list it in \
         spec.replaceDisks to go on without a trial"
    ))
}

/// Deletes the trials that no operation in `plan` waits for, with their volumes.
pub fn clean_up<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    let is_growing = |server: &&Server<'_>| {
        let mut own = plan.operations.iter().filter(|operation| operation.name == server.name);
        own.any(|operation| {
            matches!((operation.kind, operation.state), (Resize, Waiting | Draining))
        })
    };
    let mut needed = Vec::new();
    for server in inputs.servers.iter().filter(is_growing) {
        let stores = server.set.iter().flat_map(|set| set.stores());
        needed.extend(stores.map(|(kind, storage)| trial_name(server, kind, storage)));
    }
    let supply = &inputs.observed.supply;
    plan.steps.extend(supply.retained.iter().map(Step::Unretain));
    let has_ended = |object: &ObjectMeta| {
        object.deletion_timestamp.is_none()
            && needed.iter().all(|it| Some(it) != object.name.as_ref())
    };
    let jobs = supply.trial_jobs.iter().filter(|job| has_ended(&job.metadata));
    let claims = supply.trials.iter().filter(|claim| has_ended(&claim.metadata));
    plan.steps.extend(jobs.map(Step::DeleteJob).chain(claims.map(Step::DeleteClaim)));
}

fn trial_name(server: &Server<'_>, kind: VolumeKind, storage: &ValidatedStorage) -> String {
    let present = server.store(kind).claim.and_then(ResourceExt::uid).unwrap_or_default();
    format!("curve-trial-{}", short_hash(&format!("{present} {}", storage.size().0)))
}

fn fits(volume: &PersistentVolume, class: &str, storage: &ValidatedStorage) -> bool {
    let Some(spec) = &volume.spec else { return false };
    spec.storage_class_name.as_deref().unwrap_or_default() == class
        && (spec.volume_mode.as_deref() == Some("Block")) == storage.is_raw()
        && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOnce")
        && capacity(volume) >= Some(storage.size())
}

/// The nodes that the server's next pod could run on: its present one, and those without a server of
/// its set.
fn open_nodes<'a>(inputs: &Inputs<'a>, server: &Server<'_>) -> Vec<&'a Node> {
    let Some(set) = server.set else { return Vec::new() };
    let is_open = |node: &&Node| {
        let name = node.metadata.name.as_ref();
        let mut peers = inputs.servers.iter().filter(|other| other.set_name == server.set_name);
        name == server.node()
            || placement::is_usable(set, node)
                && (set.shares_nodes || peers.all(|other| other.node() != name))
    };
    inputs.observed.nodes.iter().filter(is_open).collect()
}

fn is_in_reach(volume: &PersistentVolume, inputs: &Inputs<'_>, server: &Server<'_>) -> bool {
    let affinity = volume.spec.as_ref().and_then(|it| it.node_affinity.as_ref()?.required.as_ref());
    let Some(affinity) = affinity else { return true };
    let mut open = open_nodes(inputs, server).into_iter();
    open.any(|node| affinity.node_selector_terms.iter().any(|term| selects(term, node)))
}

/// Only `In` is evaluated, which is what volumes use. Other requirements count as met.
fn selects(term: &NodeSelectorTerm, node: &Node) -> bool {
    let labels = term.match_expressions.iter().flatten().map(|it| (it, node.labels().get(&it.key)));
    let names = term.match_fields.iter().flatten().map(|it| (it, node.metadata.name.as_ref()));
    labels.chain(names).all(|(wanted, actual)| {
        wanted.operator != "In" || wanted.values.iter().flatten().any(|one| Some(one) == actual)
    })
}

fn metadata(inputs: &Inputs<'_>, name: &str) -> Value {
    json!({
        "name": name,
        "namespace": inputs.cluster.namespace,
        // With the cluster's labels, a trial would be taken for a server's storage.
        "labels": {LABEL_TRIAL_OF: inputs.cluster.name},
        "ownerReferences": owner(inputs.cluster),
    })
}

fn build_claim(
    inputs: &Inputs<'_>,
    name: &str,
    storage: &ValidatedStorage,
) -> Box<PersistentVolumeClaim> {
    typed(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata(inputs, name),
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": storage.class(),
            "volumeMode": storage.volume_mode(),
            "resources": {"requests": {"storage": exact_quantity(storage.size().0)}},
        },
    }))
}

/// For a raw disk, it is enough that the pod can be scheduled.
fn build_check(
    inputs: &Inputs<'_>,
    server: &Server<'_>,
    name: &str,
    storage: &ValidatedStorage,
    mode: BindingMode,
) -> Box<Job> {
    let needed = (storage.size().0 / 100 * FREE_PERCENT_MIN).to_string();
    let container = match storage.is_raw() {
        true => json!({"command": ["/usr/bin/curve-operator", "--version"]}),
        false => json!({
            "command": ["/usr/bin/curve-operator", "check-space", MOUNT_PATH, needed],
            "volumeMounts": [{"name": COMPONENT, "mountPath": MOUNT_PATH}],
        }),
    };
    let volumes = json!([{"name": COMPONENT, "persistentVolumeClaim": {"claimName": name}}]);
    let task = Task { name: name.into(), component: COMPONENT, node: None, container, volumes };
    let mut job = build_job(&inputs.cluster.key(), inputs.settings, task);
    job["metadata"] = metadata(inputs, name);
    job["spec"]["backoffLimit"] = json!(1);
    let pod = &mut job["spec"]["template"]["spec"];
    pod["securityContext"] = security::non_root_pod(false);
    pod["affinity"] = json!(server.node().map(|node| affinity(inputs, server, node, mode)));
    typed(job)
}

/// Runs the trial on the server's node, or where the server could follow a volume that was bound
/// without regard to it. `nodeName` would bypass the scheduler, which `WaitForFirstConsumer` needs.
fn affinity(inputs: &Inputs<'_>, server: &Server<'_>, own: &str, mode: BindingMode) -> Value {
    // This field takes only one value for each term.
    let on = |node: &str| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let mut terms = vec![on(own)];
    if mode == BindingMode::Immediate {
        let names = open_nodes(inputs, server).into_iter().map(ResourceExt::name_any);
        terms.extend(names.filter(|name| name != own).map(|name| on(&name)));
    }
    json!({"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on(own)}],
    }})
}
