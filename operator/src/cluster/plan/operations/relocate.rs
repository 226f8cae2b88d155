//! Starts the servers of a deleted node blank on a free one. An MDS also leaves a node that has been
//! unready for `recovery.outAfter`, since no other server rebuilds its replica. Pure.

use std::time::Duration;

use curve_api::proto::FailureDomain;
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, PersistentVolume};
use kube::ResourceExt;

use super::{Inputs, Plan};
use crate::cluster::observe::inventory::Server;
use crate::cluster::plan::placement;
use crate::cluster::validate::ValidatedStorage;
use crate::crd::OperationKind::{Relocate, Replace};
use crate::crd::OperationState::{Rebuilding, Waiting};

/// A restarting server, or that of a Node deleted by mistake, has this long to return with its data.
const GRACE: Duration = Duration::from_secs(60);

/// A blank MDS joins its group within seconds.
const JOIN_SECONDS_MAX: i64 = 120;

pub fn plan<'a>(inputs: &Inputs<'a>, plan: &mut Plan<'a>) {
    let lost = inputs.servers.iter().filter(|server| server.set.is_some() && !plan.has(server));
    let lost: Vec<_> =
        lost.filter_map(|server| Some((server, lost_node(inputs, server)?))).collect();
    for (server, node) in &lost {
        // A set's servers leave a node together: after the first, the new node is no longer free.
        let mut together =
            lost.iter().filter(|(other, at)| at == node && other.set_name == server.set_name);
        let progress = match together.try_for_each(|(other, _)| check(inputs, other)) {
            Ok(()) => plan.mark(
                server,
                format!("node {node} is lost; recreating {} on another node", server.name),
            ),
            Err(why) => (Waiting, format!("node {node} is lost, but {why}")),
        };
        plan.report(&server.name, Relocate, progress);
    }
    for server in inputs.servers {
        if !plan.has(server) && fails_to_join(inputs, server) {
            // As another kind of operation, so that this happens only once.
            let progress = plan
                .mark(server, "it does not join; erasing its directory, which may be an old one");
            plan.report(&server.name, Replace, progress);
        }
    }
}

/// An MDS that moves to a node that it once left finds the state of a member that has been replaced.
fn fails_to_join(inputs: &Inputs<'_>, server: &Server<'_>) -> bool {
    let started = server.pod.and_then(|pod| pod.status.as_ref()?.start_time.as_ref());
    server.is_mds()
        && !server.is_ready()
        && !inputs.is_up(server)
        && inputs
            .recorded(server)
            .is_some_and(|old| (old.kind, old.state) == (Relocate, Rebuilding))
        && started
            .is_some_and(|time| inputs.now.duration_since(time.0).as_secs() > JOIN_SECONDS_MAX)
        && inputs.check_dispensable(server).is_ok()
}

/// The node that the server's storage is tied to, if it is lost.
pub fn lost_node(inputs: &Inputs<'_>, server: &Server<'_>) -> Option<String> {
    if server.data.volume.is_none() {
        let name = server.data.claim?.spec.as_ref()?.volume_name.as_ref()?;
        let volume = inputs.observed.stranded_volumes.iter().find(|one| one.name_any() == *name)?;
        return deleted_host(inputs, volume);
    }
    let timeout = if server.is_mds() { inputs.cluster.out_after } else { Duration::MAX };
    server
        .node()
        .filter(|node| placement::is_lost(node, &inputs.observed.nodes, timeout, inputs.now))
        .cloned()
}

/// Only a volume that names one host counts. That of a zone without nodes still has its data.
fn deleted_host(inputs: &Inputs<'_>, volume: &PersistentVolume) -> Option<String> {
    let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
    let [term] = &affinity.node_selector_terms[..] else { return None };
    term.match_expressions.iter().flatten().find_map(
        |NodeSelectorRequirement { key, operator, values }| {
            let [host] = values.as_deref()? else { return None };
            let is_host = ["/hostname", "/node", "/nodename"].iter().any(|end| key.ends_with(end));
            let exists = inputs.node_exists(host)
                || inputs.observed.nodes.iter().any(|node| node.labels().get(key) == Some(host));
            (is_host && operator == "In" && !exists).then(|| host.clone())
        },
    )
}

fn check(inputs: &Inputs<'_>, server: &Server<'_>) -> Result<(), String> {
    if server.set.is_some_and(|set| matches!(set.storage, ValidatedStorage::HostDevices(_))) {
        return Err(
            "hostDevices names it: enter another disk, and name the pod in replaceDisks".into()
        );
    }
    inputs.check_dispensable(server)?;
    check_stays_down(inputs, server)?;
    check_free_node(inputs, server)
}

pub fn check_stays_down(inputs: &Inputs<'_>, server: &Server<'_>) -> Result<(), String> {
    let grace = GRACE.min(inputs.cluster.out_after);
    let is_recent =
        inputs.device(server).is_some_and(|device| Duration::from_millis(device.silent_ms) < grace);
    if inputs.is_up(server) || is_recent {
        return Err(format!("its server has not been down for {} s", grace.as_secs()));
    }
    Ok(())
}

pub fn check_free_node(inputs: &Inputs<'_>, server: &Server<'_>) -> Result<(), String> {
    let peers = inputs.servers.iter().filter(|other| other.set_name == server.set_name);
    let taken: Vec<&String> = peers.filter_map(Server::node).collect();
    // Not the lost node's count, which drops if only some of its servers were marked.
    let load = |node: &&String| taken.iter().filter(|other| *other == node).count();
    let share = taken.iter().map(load).max().unwrap_or(1);
    let mut pools = inputs.status()?.pools.iter().filter_map(|usage| usage.pool.as_ref());
    let by_zone = pools.any(|pool| pool.failure_domain() == FailureDomain::Zone);
    let zone =
        inputs.device(server).map(|device| &device.zone).filter(|zone| by_zone && !zone.is_empty());
    if server.set.is_some_and(|set| {
        placement::has_free_node(set, &taken, share, zone, &inputs.observed.nodes)
    }) {
        return Ok(());
    }
    let place = zone.map(|zone| format!(" in zone {zone}")).unwrap_or_default();
    Err(format!("every usable node{place} already has a server of {}: add a node", server.set_name))
}
