//! Changes of whole StatefulSets: more MDS, and claim templates of another size or class. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::{Inputs, Plan, Step};
use crate::cluster::observe::inventory::{claim_class, claim_templates, mds_peers, requested_size};
use crate::cluster::validate::{ValidatedSet, ValidatedStorage};
use crate::crd::OperationKind::Add;
use crate::crd::OperationState::{Rebuilding, Refused, Waiting};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::stateful_set::replicas;

pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    grow_mds(inputs, plan);
    for set in inputs.cluster.sets() {
        let name = inputs.cluster.set_name(set);
        let Some(live) = inputs.observed.stateful_set(&name) else { continue };
        if has_current_templates(inputs, set) {
            // The StatefulSet recreates these claims.
            let own = inputs.servers.iter().filter(|server| server.set_name == name);
            let mistyped = own.flat_map(|server| {
                set.stores().filter_map(|(kind, wanted)| {
                    server.store(kind).claim.filter(|claim| is_mistyped(claim, wanted, live))
                })
            });
            plan.steps.extend(mistyped.map(Step::DeleteClaim));
        } else if !plan.held_replicas.contains_key(&name) {
            plan.steps.push(Step::RecreateSet(live));
        }
    }
}

/// Whether the claim is pending with the size or class of an earlier spec, and so may never bind.
fn is_mistyped(
    claim: &PersistentVolumeClaim,
    wanted: &ValidatedStorage,
    set: &StatefulSet,
) -> bool {
    // Kubernetes fills in the default class, so without a class only the claim's age tells.
    let is_older = claim.metadata.creation_timestamp < set.metadata.creation_timestamp;
    let has_other_class =
        claim_class(claim) != wanted.class() && (wanted.class().is_some() || is_older);
    let is_oversized = !wanted.is_local() && requested_size(claim) > Some(wanted.size());
    !is_bound(claim) && (has_other_class || is_oversized)
}

/// The claims of local storage bind their volume whatever size they request.
pub fn has_current_templates(inputs: &Inputs<'_>, set: &ValidatedSet) -> bool {
    let live = inputs.observed.stateful_set(&inputs.cluster.set_name(set));
    let templates = live.into_iter().flat_map(claim_templates);
    let wanted = || set.stores().map(|(_, storage)| storage);
    let sizes = templates.clone().map(requested_size);
    templates.zip(wanted()).all(|(template, storage)| claim_class(template) == storage.class())
        && (set.storage.is_local() || sizes.eq(wanted().map(|storage| Some(storage.size()))))
}

/// New members start once the present ones have restarted with their addresses, and only together:
/// an even number tolerates no more failures, and two are less available than one.
fn grow_mds(inputs: &Inputs<'_>, plan: &mut Plan<'_>) {
    let (set, name) = (&inputs.cluster.mds, inputs.cluster.set_name(&inputs.cluster.mds));
    let live = inputs.observed.stateful_set(&name);
    let Some(live) = live.filter(|_| !inputs.old.cluster_id.is_empty()) else { return };
    let mut all = inputs.servers.iter().filter(|server| server.is_mds());
    let members = inputs.engine.as_ref().map(|status| status.mds.len() as u32);
    // After an offline upgrade, all of them start together.
    if (1..set.count).contains(&replicas(live)) {
        let outdated = all.clone().find(|server| {
            server.is_deployed
                && server.pod.and_then(|pod| pod.spec.as_ref()).map(mds_peers) != Some(set.count)
        });
        let unplaced = all.find(|server| set.storage.is_local() && !server.has_storage());
        let why = outdated
            .map(|server| format!("{} must first restart with the new members", server.name));
        if let Some(why) = why.or(unplaced.map(|server| format!("{} has no node yet", server.name)))
        {
            plan.report(&name, Add, (Waiting, why));
            plan.held_replicas.insert(name, replicas(live));
            return;
        }
    }
    match members {
        Ok(members) if members >= set.count => {}
        Ok(members) => plan.report(
            &name,
            Add,
            (Rebuilding, format!("{members} of {} MDS are members", set.count)),
        ),
        Err(_) => {
            let begun =
                inputs.old.operations.iter().filter(|old| old.kind == Add && old.state != Refused);
            plan.operations.extend(begun.cloned());
        }
    }
}
