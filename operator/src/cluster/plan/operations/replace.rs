//! Gives the servers in `spec.replaceDisks` blank storage, one at a time. A running server is drained
//! first if the others can take its replicas; otherwise it is erased while the cluster is healthy,
//! and rebuilt. Pure.

use curve_api::proto::Duty;
use kube::ResourceExt;

use super::{Inputs, Plan, Progress, Step, capacity, relocate, sets};
use crate::cluster::observe::health;
use crate::cluster::observe::inventory::Server;
use crate::cluster::plan::{disruption, placement};
use crate::cluster::validate::ValidatedStorage;
use crate::crd::OperationKind::{Remove, Replace};
use crate::crd::OperationState::{Discarding, Draining, Refused, Waiting};

pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    record_requests(inputs, plan);
    let idle = inputs.servers.iter().filter(|server| !plan.has(server));
    let mut due: Vec<_> = idle.filter(|server| is_requested(inputs, server)).collect();
    due.sort_by_key(|server| {
        inputs.device(server).is_none_or(|device| device.duty() == Duty::Serve)
    });
    let running = plan.operations.iter().find(|operation| {
        // These may last for ever, and move no replicas.
        !matches!((operation.kind, operation.state), (_, Refused) | (Remove, Discarding))
    });
    let mut ahead = running.map(|operation| operation.name.clone());
    for server in due {
        let progress = if server.is_mds() && inputs.cluster.mds.count == 1 {
            Ok((
                Refused,
                "it has the only copy of the cluster's state: raise mds.replicas first".into(),
            ))
        } else if inputs.recorded(server).is_none_or(|old| old.kind != Replace) {
            Err("starting".to_owned())
        } else if !inputs.is_up(server) {
            replace_failed(inputs, server, plan)
        } else if let Some(ahead) = &ahead {
            Err(format!("{ahead} is first"))
        } else {
            ahead = Some(server.name.clone());
            replace_running(inputs, server, plan)
        };
        plan.report(&server.name, Replace, progress.unwrap_or_else(|why| (Waiting, why)));
    }
}

/// Ties each request to the claim that the server has when the request is first seen.
fn record_requests(inputs: &Inputs<'_>, plan: &mut Plan<'_>) {
    for name in &inputs.cluster.replace_disks {
        let server = inputs.servers.iter().find(|server| server.name == *name);
        let claim = match (inputs.old.replaced_claims.get(name), server) {
            (Some(claim), _) => Some(claim.clone()),
            // A CurveCluster that is recreated over retained data must not repeat old requests.
            (None, Some(_)) if inputs.old.cluster_id.is_empty() => Some(String::new()),
            (None, Some(server)) if server.discard_mark().is_some() => Some(String::new()),
            (None, Some(server)) if !server.has_storage() && inputs.is_searching() => {
                Some(String::new())
            }
            (None, Some(server)) => server.data.claim.and_then(ResourceExt::uid),
            (None, None) => {
                let example = inputs.cluster.pod_name(&inputs.cluster.node_sets[0], 0);
                let why = format!(
                    "spec.replaceDisks has {name:?}: expected a server's pod, such as {example}"
                );
                plan.report(name, Replace, (Refused, why));
                None
            }
        };
        plan.replaced_claims.extend(claim.map(|claim| (name.clone(), claim)));
    }
}

fn is_requested(inputs: &Inputs<'_>, server: &Server<'_>) -> bool {
    server.set.is_some()
        && server.has_storage()
        && server.data.claim.is_some()
        && server.awaits_replacement(inputs.cluster, inputs.old)
}

/// The cluster already does without a server that is down.
fn replace_failed<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    plan: &mut Plan<'a>,
) -> Result<Progress, String> {
    inputs.check_quorums()?;
    relocate::check_stays_down(inputs, server)?;
    if let Err(why) = inputs.check_no_local_volumes(server) {
        // The MDS then fails their IO, so that their pods can stop.
        if inputs.device(server).is_some_and(|device| device.duty() == Duty::Serve) {
            plan.steps.push(Step::SetDuty(vec![server.name.clone()], Duty::Drain));
        }
        return Err(why);
    }
    let is_directory =
        server.set.is_some_and(|set| matches!(set.storage, ValidatedStorage::HostPath { .. }));
    if is_directory
        && server.node().is_some_and(|node| placement::is_down(node, &inputs.observed.nodes))
    {
        relocate::check_free_node(inputs, server)?;
    }
    Ok(plan.mark(server, "it is down, and every copyset has a quorum without it"))
}

fn replace_running<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    plan: &mut Plan<'a>,
) -> Result<Progress, String> {
    check_healthy(inputs, server)?;
    if !inputs.is_rolled_out
        || server.set.is_some_and(|set| !sets::has_current_templates(inputs, set))
    {
        return Err("the rolling update is first".into());
    }
    // The budgets may exempt the servers of a cordoned node, and no pod can return to one.
    let has_servers =
        |node: &String| inputs.servers.iter().any(|server| server.node() == Some(node));
    if let Some(node) = disruption::cordoned(inputs.observed).find(has_servers) {
        return Err(format!("node {node} is cordoned"));
    }
    if let Some(device) = inputs.device(server) {
        let moving = Ok((Draining, format!("{} replicas are left to move", device.replicas)));
        if device.duty() == Duty::Serve {
            let status = inputs.status()?;
            let has_room = capacity::check(status, &[server.name.as_str()].into(), false).is_ok();
            // Even a drain that gets stuck moves local volumes away, and keeps new ones off it.
            if has_room || health::has_local_pool(status) {
                plan.steps.push(Step::SetDuty(vec![server.name.clone()], Duty::Drain));
                return moving;
            }
        } else if device.replicas == 0 {
            return Ok(plan.mark(server, "it has no replicas"));
        } else if !device.stuck {
            return moving;
        }
    }
    inputs.check_no_local_volumes(server)?;
    plan.closes_budgets = true;
    if !disruption::was_closed(inputs.cluster, inputs.observed) {
        return Err("closing the disruption budgets".into());
    }
    Ok(plan.mark(server, "no other server can take its replicas, so they are rebuilt afterwards"))
}

/// Whether every replica is complete and its server is ready. The pods matter because the MDS
/// notices a stopped server only after seconds.
pub fn check_healthy(inputs: &Inputs<'_>, stopping: &Server<'_>) -> Result<(), String> {
    let status = inputs.check_quorums()?;
    health::reason_not_to_stop(status).map_or(Ok(()), Err)?;
    if let Some((_, why)) = inputs.unreachable.iter().find(|(name, _)| **name != stopping.name) {
        return Err(why.clone());
    }
    let expendable = health::replaced(status);
    let is_settled = |server: &Server<'_>| {
        let ready_for = server.ready_since().map(|since| inputs.now.duration_since(since));
        let keeps_claim =
            server.data.claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
        inputs.is_up(server)
            && keeps_claim
            && ready_for.is_some_and(|time| time >= inputs.settings.rollout_settle)
    };
    let is_needed = |server: &&Server<'_>| {
        let is_begun = server.name == stopping.name && server.discard_mark().is_some();
        let stays = server.set.is_some() && server.discard_mark().is_none();
        let is_future_mds = server.is_mds()
            && status.mds.iter().all(|mds| mds.name != server.name)
            && !server.is_deployed;
        (stays || inputs.has_replicas(server))
            && !is_begun
            && !is_future_mds
            && !expendable.contains(&server.name)
    };
    match inputs.servers.iter().filter(is_needed).find(|server| !is_settled(server)) {
        Some(server) => Err(format!("{} is not ready, or has just started", server.name)),
        None => Ok(()),
    }
}
