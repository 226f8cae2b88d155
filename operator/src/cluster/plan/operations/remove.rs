//! Scale-in: drains the servers that have left the spec. A StatefulSet shrinks only once all its
//! leaving servers are empty, and until then restoring the spec cancels the removal. Pure.

use std::collections::BTreeSet;

use curve_api::proto::Duty;
use kube::ResourceExt;

use super::{Inputs, Plan, Progress, Step, capacity};
use crate::cluster::observe::inventory::Server;
use crate::crd::OperationKind::Remove;
use crate::crd::OperationState::{Draining, Refused, Waiting};
use crate::kubernetes::stateful_set::replicas;

pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    let is_leaving = |server: &&Server<'_>| {
        let has_objects = server.data.volume.is_some() || server.data.claim.is_some();
        server.set.is_none() && server.discard_mark().is_none() && has_objects
    };
    let leaving: Vec<&Server<'a>> = inputs.servers.iter().filter(is_leaving).collect();
    let blocked = start_drains(inputs, &leaving, plan).err();
    let sets = inputs.observed.stateful_sets.iter().map(ResourceExt::name_any);
    for name in BTreeSet::from_iter(sets.chain(leaving.iter().map(|one| one.set_name.clone()))) {
        let live = inputs.observed.stateful_set(&name);
        let own = leaving.iter().filter(|server| server.set_name == name);
        let own: Vec<_> =
            own.map(|server| (server, drained(inputs, server, blocked.as_ref()))).collect();
        let all_drained = own.iter().all(|(_, drained)| drained.is_ok());
        if let Some((last, _)) = own.last() {
            plan.held_replicas.insert(name, live.map_or(last.ordinal + 1, replicas));
        } else if inputs.cluster.sets().all(|set| inputs.cluster.set_name(set) != name) {
            plan.steps.extend(live.map(Step::DeleteSet));
        }
        for (server, drained) in own {
            let progress = match drained {
                Ok(()) if all_drained => plan.mark(server, "it has no replicas"),
                Ok(()) => (Waiting, "other servers of its set still have replicas".to_owned()),
                Err(progress) => progress,
            };
            plan.report(&server.name, Remove, progress);
        }
    }
}

/// All at once, so that no replica moves to another server that is leaving.
fn start_drains(
    inputs: &Inputs<'_>,
    leaving: &[&Server<'_>],
    plan: &mut Plan<'_>,
) -> Result<(), Progress> {
    let serves = |server: &&&Server<'_>| {
        inputs.device(server).is_some_and(|device| device.duty() == Duty::Serve)
    };
    let serving: Vec<_> = leaving.iter().filter(serves).collect();
    if serving.is_empty() {
        return Ok(());
    }
    let status = inputs.check_quorums().map_err(|why| (Waiting, why))?;
    let names: BTreeSet<&str> = leaving.iter().map(|server| server.name.as_str()).collect();
    capacity::check(status, &names, true).map_err(|why| (Refused, why))?;
    if serving.iter().all(|server| inputs.recorded(server).is_some_and(|old| old.state == Draining))
    {
        let names = serving.iter().map(|server| server.name.clone());
        plan.steps.push(Step::SetDuty(names.collect(), Duty::Drain));
    }
    Ok(())
}

fn drained(
    inputs: &Inputs<'_>,
    server: &Server<'_>,
    blocked: Option<&Progress>,
) -> Result<(), Progress> {
    if !server.has_storage() && inputs.device(server).is_none() {
        return Ok(());
    }
    inputs.check_quorums().map_err(|why| (Waiting, why))?;
    let Some(device) = inputs.device(server) else { return Ok(()) };
    let left = device.replicas;
    let moving = (Draining, format!("{left} replicas are left to move"));
    match device.duty() {
        Duty::Serve => Err(blocked.cloned().unwrap_or(moving)),
        _ if left == 0 => Ok(()),
        _ if device.stuck => Err((
            Waiting,
            format!("the other servers lack the space or failure domains for its {left} replicas"),
        )),
        _ => Err(moving),
    }
}
