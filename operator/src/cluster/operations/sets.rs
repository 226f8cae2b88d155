//! Changes of whole StatefulSets: more MDS, and claim templates of another size. Pure.

use super::{Inputs, Plan, Step};
use crate::cluster::inventory::{claim_templates, is_bound, mds_peers, replicas, requested_size};
use crate::cluster::validate::ValidatedSet;
use crate::crd::OperationKind::Add;
use crate::crd::OperationState::{Rebuilding, Refused, Waiting};

pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    grow_mds(inputs, plan);
    for set in inputs.cluster.sets().filter(|set| !set.storage.is_local()) {
        let name = inputs.cluster.set_name(set);
        let Some(live) = inputs.observed.stateful_set(&name) else { continue };
        if has_current_templates(inputs, set) {
            // A claim of a mistyped size may never bind. The StatefulSet recreates it.
            let own = inputs.servers.iter().filter(|server| server.set_name == name);
            let claims = own.flat_map(|server| {
                set.stores().map(|(kind, wanted)| (server.store(kind).claim, wanted))
            });
            let oversized = claims.filter_map(|(claim, wanted)| {
                claim
                    .filter(|claim| !is_bound(claim) && requested_size(claim) > Some(wanted.size()))
            });
            plan.steps.extend(oversized.map(Step::DeleteClaim));
        } else if !plan.held_replicas.contains_key(&name) {
            plan.steps.push(Step::RecreateSet(live));
        }
    }
}

/// The claims of local storage bind their volume whatever size they request.
pub fn has_current_templates(inputs: &Inputs<'_>, set: &ValidatedSet) -> bool {
    let live = inputs.observed.stateful_set(&inputs.cluster.set_name(set));
    let sizes = live.into_iter().flat_map(claim_templates).map(requested_size);
    set.storage.is_local() || sizes.eq(set.stores().map(|(_, storage)| Some(storage.size())))
}

/// New members start once the present ones have restarted with their addresses, and only together:
/// an even number tolerates no more failures, and two are less available than one.
fn grow_mds(inputs: &Inputs<'_>, plan: &mut Plan<'_>) {
    let (set, name) = (&inputs.cluster.mds, inputs.cluster.set_name(&inputs.cluster.mds));
    let live = inputs.observed.stateful_set(&name);
    let Some(live) = live.filter(|_| !inputs.old.cluster_id.is_empty()) else { return };
    let mut all = inputs.servers.iter().filter(|server| server.is_mds());
    let members = inputs.engine.as_ref().map(|status| status.mds.len() as u32);
    if replicas(live) < set.count {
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
