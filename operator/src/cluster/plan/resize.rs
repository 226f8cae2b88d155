//! Follows a larger size to the servers, which grow their devices in place when they start. Expands
//! their claims, and restarts those whose space has arrived since. It never discards storage. Pure.

use std::borrow::Cow;
use std::collections::BTreeSet;

use curve_api::feature_level::Feature;
use curve_api::proto::PendingGrowth;
use curve_types::ByteSize;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use kube::ResourceExt;

use super::operations::Inputs;
use super::rollout::{REVISION_LABEL, ready_since};
use super::{Action, Plan};
use crate::cluster::names::ANNOTATION_DEVICE_SIZE;
use crate::cluster::observe::dereference::{Observed, pod_of_claim};
use crate::cluster::observe::health::EngineStatus;
use crate::cluster::observe::inventory::{Server, Store, provided_size, requested_size};
use crate::cluster::status::blocker::Blocker;
use crate::cluster::validate::{ValidatedStorage, VolumeKind};
use crate::crd::OperationState::{self, Refused, Waiting};
use crate::crd::{Operation, OperationKind};
use crate::kubernetes::dependents::is_bound;

/// Kubernetes lets a claim's request be lowered, but only to above its capacity.
const CANCELLED_EXPANSION: u64 = 1 << 20;

/// A change of the size that a claim requests.
pub struct Expansion<'a> {
    pub claim: &'a PersistentVolumeClaim,
    pub size: u64,
    /// Present if the status is to show the outcome.
    pub progress: Option<Progress>,
}

/// Why a server has not reached its size.
pub struct Progress {
    set: String,
    server: String,
    why: String,
}

impl Progress {
    pub fn waiting(&self) -> Blocker {
        self.blocker(Waiting, &self.why)
    }

    /// The API server has refused the expansion with `message`.
    pub fn refused(&self, message: &str) -> Blocker {
        let why = format!(
            "its claim cannot be expanded ({message}); to give it a new claim and rebuild its data \
             there, list it in spec.replaceDisks"
        );
        self.blocker(Refused, &why)
    }

    fn blocker(&self, state: OperationState, why: &str) -> Blocker {
        let (name, message) = (self.set.clone(), format!("{}: {why}", self.server));
        Blocker::Operation(Operation { name, kind: OperationKind::Resize, state, message })
    }
}

/// Reports the first obstacle of each set that has not reached its size.
pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    let mut reported = BTreeSet::new();
    for server in inputs.servers {
        let Some(set) = server.set else { continue };
        if server.discard_mark().is_some() || server.awaits_replacement(inputs.cluster, inputs.old)
        {
            continue;
        }
        let mut if_first = |why: Option<String>| {
            let why = why.filter(|_| reported.insert(&server.set_name))?;
            Some(Progress { set: server.set_name.clone(), server: server.name.clone(), why })
        };
        for (kind, storage) in set.stores() {
            let progress = match server.store(kind) {
                Store { volume: Some(_), .. } if set.size_is_only_a_limit() => None,
                Store { volume: Some(_), .. } => {
                    if_first(follow_local(inputs, server, kind, storage, plan))
                }
                Store { claim: Some(claim), .. } if is_bound(claim) && !storage.is_local() => {
                    let mut progress = if_first(shortfall(claim, storage.size()).or_else(|| {
                        // A larger claim is not yet a larger device.
                        let is_resizing = inputs.old.operations.iter().any(|it| {
                            it.name == server.set_name && it.kind == OperationKind::Resize
                        });
                        pending_growth(inputs, server, kind, storage).filter(|_| is_resizing)
                    }));
                    if let Some(size) = new_request(claim, storage.size()) {
                        let expansion = Expansion { claim, size, progress: progress.take() };
                        plan.actions.push(Action::ExpandClaim(expansion));
                    }
                    progress
                }
                Store { .. } => None,
            };
            plan.blockers.extend(progress.as_ref().map(Progress::waiting));
        }
        let why = report(inputs.engine, &server.name).map(|growth| growth.reason.clone());
        plan.blockers.extend(if_first(why).as_ref().map(Progress::waiting));
    }
}

fn report<'a>(engine: &'a EngineStatus, server: &str) -> Option<&'a PendingGrowth> {
    engine.as_ref().ok()?.growths.iter().find(|growth| growth.name == server)
}

/// Records the size on a local volume once its server has grown, or returns why it has not.
fn follow_local<'a>(
    inputs: &Inputs<'_>,
    server: &Server<'a>,
    kind: VolumeKind,
    storage: &ValidatedStorage,
    plan: &mut Plan<'a>,
) -> Option<String> {
    let store = server.store(kind);
    let volume = store.volume.filter(|_| store.size() < Some(storage.size()))?;
    let features = inputs.engine.as_ref().ok().and_then(|status| status.features.as_ref());
    let level = features.map(|features| features.level).or(inputs.old.feature_level).unwrap_or(0);
    if !Feature::DeviceGrowth.is_enabled_at(level) {
        let needed = Feature::DeviceGrowth.level();
        return Some(format!(
            "growing a device needs feature level {needed}; the cluster is at {level}"
        ));
    }
    let why = pending_growth(inputs, server, kind, storage);
    if why.is_none() {
        plan.actions.push(Action::RecordSize(volume, storage.size()));
    }
    why
}

/// Why the MDS may not have the device's new capacity yet.
fn pending_growth(
    inputs: &Inputs<'_>,
    server: &Server<'_>,
    kind: VolumeKind,
    storage: &ValidatedStorage,
) -> Option<String> {
    if let Some(growth) = report(inputs.engine, &server.name) {
        return Some(growth.reason.clone());
    }
    let flag = if kind == VolumeKind::Log { "--log-device-size" } else { "--device-size" };
    let wanted = [flag.to_owned(), storage.device_size().0.to_string()];
    let containers = server.pod.iter().flat_map(|pod| &pod.spec).flat_map(|pod| &pod.containers);
    let mut args = containers.flat_map(|it| &it.args);
    // A raw disk is used whole.
    let has_size = storage.is_raw() || args.any(|args| args.windows(2).any(|it| it == wanted));
    // Until then, the MDS may still have the report of the previous pod.
    let is_settled = server
        .ready_since()
        .is_some_and(|since| inputs.now.duration_since(since) >= inputs.settings.rollout_settle);
    let has_grown = has_size && is_settled && inputs.is_up(server);
    (!has_grown).then(|| format!("it grows to {} when it restarts", storage.size()))
}

/// The size to request from the claim's StorageClass: the wanted one, or a lower one that withdraws an
/// earlier request of more.
fn new_request(claim: &PersistentVolumeClaim, wanted: ByteSize) -> Option<u64> {
    let (requested, provided) = (requested_size(claim)?, provided_size(claim)?);
    let is_small = provided < wanted;
    let is_own = claim.annotations().get(ANNOTATION_DEVICE_SIZE) == Some(&requested.0.to_string());
    let size = if is_small { wanted.0 } else { provided.0 + CANCELLED_EXPANSION };
    ((is_small && requested.0 < size) || (is_own && requested.0 > size)).then_some(size)
}

/// Describes a claim that is smaller than `wanted`.
fn shortfall(claim: &PersistentVolumeClaim, wanted: ByteSize) -> Option<String> {
    let provided = provided_size(claim).filter(|provided| *provided < wanted)?;
    let details = conditions(claim).filter_map(|it| Some(format!("; {}", it.message.as_ref()?)));
    let (name, details) = (claim.name_any(), String::from_iter(details));
    Some(format!("claim {name} has {provided} of {wanted}{details}"))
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
