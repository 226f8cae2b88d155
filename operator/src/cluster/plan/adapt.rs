//! Fits a valid spec to the objects that its cluster already has. A change that cannot be made is
//! left out and reported, so that the rest of the spec still applies. Pure.

use super::placement;
use crate::cluster::observe::dereference::{Observed, PodSecurityLevel, volume_path};
use crate::cluster::observe::inventory::{
    self, Server, claim_class, claim_templates, requested_size,
};
use crate::cluster::status::blocker::Blocker;
use crate::cluster::validate::{
    self, Invalid, SetRole, ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind,
};
use crate::crd::{CurveClusterStatus, Operation, OperationKind, OperationState};
use crate::kubernetes::stateful_set::pod_template;

pub struct Adapted {
    pub cluster: ValidatedCluster,
    /// The changes that were left out.
    pub blockers: Vec<Blocker>,
}

pub fn adapt(
    wanted: &ValidatedCluster,
    observed: &Observed,
    old: &CurveClusterStatus,
) -> Result<Adapted, Invalid> {
    check_seccomp_profiles(wanted, observed)?;
    check_host_network(wanted, observed)?;
    let servers = inventory::servers(wanted, observed);
    check_classes(wanted, &servers, observed)?;
    let mut bound_nodes = observed.bound_nodes();
    let (mut cluster, mut blockers) = (wanted.clone(), Vec::new());
    let sets =
        [&mut cluster.mds].into_iter().chain(&mut cluster.metaserver).chain(&mut cluster.node_sets);
    for set in sets {
        let name = wanted.set_name(set);
        let own: Vec<&Server<'_>> =
            servers.iter().filter(|server| server.set_name == name).collect();
        let live = observed.stateful_set(&name);
        let templates = live.map(claim_templates).unwrap_or_default();
        keep_kind_of_storage(wanted, set, &own, templates)?;
        // If the placement is unchanged, the node's labels or taints changed: nothing to revert.
        if let Some(before) = live.and_then(|live| placement::with_old_placement(set, live)) {
            let bound = placement::bound_of(wanted, set, &bound_nodes);
            if let Some(why) = placement::excluded_nodes(set, &bound, &observed.nodes) {
                blockers.push(Blocker::ExcludedNodes(why));
                *set = before;
            }
        }
        if let Some(message) = keep_sizes(set, &own, templates) {
            let (kind, state) = (OperationKind::Resize, OperationState::Refused);
            blockers.push(Blocker::Operation(Operation {
                name: name.clone(),
                kind,
                state,
                message,
            }));
        }
    }
    let (changing, mut paths) =
        (inventory::volumes_in_transition(&cluster, observed, old), observed.volume_paths());
    paths.retain(|name, _| !changing.contains(name));
    bound_nodes.retain(|name, _| !changing.contains(name));
    validate::validate_retained_volumes(&cluster, &paths)?;
    validate::validate_device_nodes(&cluster, &bound_nodes)?;
    Ok(Adapted { cluster, blockers })
}

/// A rollout would otherwise stop a chunkserver whose replacement the API server refuses. A set that
/// is unconfined already is accepted, so that a new label on the namespace stops no other operation.
fn check_seccomp_profiles(cluster: &ValidatedCluster, observed: &Observed) -> Result<(), Invalid> {
    let becomes_unconfined = |set: &ValidatedSet| {
        let live = observed.stateful_set(&cluster.set_name(set)).and_then(pod_template);
        let live = live.and_then(|pod| pod.security_context.as_ref()?.seccomp_profile.as_ref());
        set.seccomp_profile.as_ref().is_some_and(|profile| profile["type"] == "Unconfined")
            && live.is_none_or(|profile| profile.type_ != "Unconfined")
    };
    match cluster.node_sets.iter().position(becomes_unconfined) {
        Some(index) if observed.forbids_unconfined() => Err(Invalid {
            field: format!("spec.nodeSets[{index}].seccompProfile"),
            problem: "\"Unconfined\" is forbidden by the namespace's Pod Security level: expected \
                      RuntimeDefault, the path of a profile, or the level privileged"
                .into(),
        }),
        _ => Ok(()),
    }
}

/// As with a seccomp profile, servers that are on the host network already are accepted.
fn check_host_network(cluster: &ValidatedCluster, observed: &Observed) -> Result<(), Invalid> {
    let mut live = observed.stateful_sets.iter().filter_map(pod_template);
    let is_new = cluster.host_network.is_some() && live.all(|pod| pod.host_network != Some(true));
    match is_new && observed.pod_security != PodSecurityLevel::Privileged {
        true => Err(Invalid {
            field: "spec.network.provider".into(),
            problem:
                "\"host\" is forbidden by the namespace's Pod Security level: expected pod, or \
                      the level privileged"
                    .into(),
        }),
        false => Ok(()),
    }
}

/// A mistyped StorageClass can be corrected, because none of its claims is bound.
fn check_classes(
    cluster: &ValidatedCluster,
    servers: &[Server<'_>],
    observed: &Observed,
) -> Result<(), Invalid> {
    for (index, set) in cluster.node_sets.iter().enumerate() {
        let name = cluster.set_name(set);
        if !servers.iter().any(|server| server.set_name == name && server.has_storage()) {
            continue;
        }
        let templates = observed.stateful_set(&name).map(claim_templates).unwrap_or_default();
        let stores = set.stores().zip(templates).zip(["device", "logDevice"]);
        for (((_, storage), template), field) in stores {
            let (wanted, used) = (storage.class(), claim_class(template));
            if wanted != used {
                let [wanted, used] = [wanted, used].map(|class| match class {
                    Some(class) => format!("{class:?}"),
                    None => "unset".to_owned(),
                });
                return Err(Invalid {
                    field: format!(
                        "spec.nodeSets[{index}].{field}.volumeClaimTemplate.storageClassName"
                    ),
                    problem: format!(
                        "is {wanted}, but for the claims with the servers' data it is {used}: \
                         restore that, and add a node set to use other storage"
                    ),
                });
            }
        }
    }
    Ok(())
}

type Templates = [k8s_openapi::api::core::v1::PersistentVolumeClaim];

/// The default storage of the MDS and the metaservers follows the first node set only until they
/// have storage, since that set can be removed.
fn keep_kind_of_storage(
    cluster: &ValidatedCluster,
    set: &mut ValidatedSet,
    servers: &[&Server<'_>],
    templates: &Templates,
) -> Result<(), Invalid> {
    let is_used = servers.iter().any(|server| server.has_storage());
    if matches!(set.role, SetRole::Chunkserver { .. }) || !is_used {
        return Ok(());
    }
    let (size, directory) = (set.storage.size(), format!("/{}/", cluster.key().host_directory()));
    let local =
        servers.iter().find_map(|server| volume_path(server.data.volume?)?.rsplit_once(&directory));
    let claim = templates.first().or_else(|| servers.iter().find_map(|server| server.data.claim));
    let class = claim.and_then(|claim| Some(claim.spec.as_ref()?.storage_class_name.clone()));
    let (place, existing) = match (local, class) {
        (Some((path, _)), _) => {
            (format!("hostPath {path}"), ValidatedStorage::HostPath { path: path.into(), size })
        }
        (None, Some(class)) if class.as_deref() != Some("") => {
            let place =
                format!("claims with storageClassName {}", class.as_deref().unwrap_or("unset"));
            (place, ValidatedStorage::Claim { class, size })
        }
        _ => return Ok(()),
    };
    if set.has_default_storage {
        set.storage = existing;
    } else if set.storage != existing && !templates.is_empty() {
        let problem = format!("the servers use {place}, and only the size can change");
        return Err(Invalid { field: format!("spec.{}.storage", set.role.suffix()), problem });
    }
    Ok(())
}

/// Reverts a size below that of the smallest device. Down to that, a mistyped increase can be undone.
fn keep_sizes(
    set: &mut ValidatedSet,
    servers: &[&Server<'_>],
    templates: &Templates,
) -> Option<String> {
    if set.size_is_only_a_limit() {
        return None;
    }
    let stores = [(VolumeKind::Data, Some(&mut set.storage)), (VolumeKind::Log, set.log.as_mut())];
    let mut refusal = None;
    for (index, (kind, storage)) in stores.into_iter().enumerate() {
        let stores = servers.iter().map(|server| server.store(kind));
        let used = stores.filter(|store| !store.volume.is_some_and(inventory::is_blank));
        let smallest = used.filter_map(|store| store.size()).min();
        let Some((storage, mut least)) = storage.zip(smallest) else { continue };
        if !storage.is_local() {
            // Claims may have been expanded by hand.
            least =
                least.min(templates.get(index).and_then(requested_size).unwrap_or(storage.size()));
        }
        if storage.size() < least {
            refusal = Some(format!(
                "size is {}, but devices cannot shrink: expected {least} or more",
                storage.size()
            ));
            storage.set_size(least);
        }
    }
    refusal
}
