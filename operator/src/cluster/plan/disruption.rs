//! Decides which pods a node drain may evict. Pure.
//!
//! A healthy cluster allows one eviction. While anything is down it allows none, except on a
//! cordoned node that has all of the damage: no two replicas share a node, so stopping the rest of
//! that node costs no copyset a second replica. A budget cannot select by node, so those pods are
//! left out of it by name. So are the chunkservers whose local volumes must move away first, which a
//! budget of their own holds back.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::ClusterStatus;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::local_attachments::has_returned;
use super::placement::is_cordoned;
use super::rollout::ready_since;
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::{self, EngineStatus};
use crate::cluster::validate::{SetRole, ValidatedCluster, VolumeKind};
use crate::crd::CurveClusterStatus;
use crate::kubernetes::labels::LABEL_DRAIN_WAITS;
use crate::kubernetes::pod::node_of;

/// How many pods a voluntary disruption may make unavailable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disruptions {
    pub mds: u32,
    pub metaservers: u32,
    pub chunkservers: u32,
    /// Chunkservers and metaservers that may be evicted regardless of the numbers.
    pub exempt: Vec<String>,
    /// Chunkservers that may not be evicted at all. `None` if the cluster has never had any.
    pub held: Option<Vec<String>>,
}

/// A pod that the spec asks for.
struct Server {
    name: String,
    is_mds: bool,
    /// Where it runs, or where its data is. Unknown for an unscheduled MDS on a user's claim.
    node: Option<String>,
    down: bool,
    /// It was evicted, and runs only so that its local volumes can be detached.
    has_returned: bool,
    /// It has never registered, or its replicas were rebuilt elsewhere.
    expendable: bool,
}

/// The budgets for this round. `old` is the last status that the MDS reported.
pub fn plan_disruptions(
    cluster: &ValidatedCluster,
    observed: &Observed,
    engine: &EngineStatus,
    old: &CurveClusterStatus,
) -> Disruptions {
    let gone = engine.as_ref().map(health::replaced).unwrap_or_default();
    let (one, replaced) = match engine {
        Err(_) => (u32::from(old.cluster_id.is_empty()), 0),
        Ok(status) if health::reason_not_to_stop(status).is_some() => (0, 0),
        Ok(_) if observed.pods.iter().any(|pod| has_returned(pod, observed)) => (0, 0),
        // The budget counts a permanently lost pod as unavailable, so add one for each.
        Ok(_) => (1, gone.len() as u32),
    };
    // MDS that do not answer, as after their CA was deleted, may need a restart.
    let (mut mds, mut exempt) = (one.max(engine.is_err().into()), Vec::new());
    if one == 0 && was_closed(cluster, observed) && !cluster.shares_nodes() {
        let servers = servers(cluster, observed, engine.as_ref().ok());
        if let Some(node) = draining_node(&servers, observed)
            && damage_is_confined(&node, &servers, engine, old)
        {
            mds = 1;
            let rest = servers.into_iter().filter(|server| server.node.as_ref() == Some(&node));
            exempt = rest.filter(|server| !server.is_mds).map(|server| server.name).collect();
        }
    }
    let (held, miscounted) = held_chunkservers(cluster, observed, &gone);
    let budget = held_budget_name(cluster);
    let has_budget = observed.disruption_budgets.iter().any(|it| it.name_any() == budget);
    let held = (has_budget || !held.is_empty()).then_some(held);
    Disruptions {
        mds,
        metaservers: one,
        chunkservers: one * (1 + miscounted) + replaced,
        exempt,
        held,
    }
}

pub fn held_budget_name(cluster: &ValidatedCluster) -> String {
    format!("{}-local-volumes", cluster.name)
}

/// Also returns how many of them the chunkservers' budget counts as unavailable: it expects all pods of
/// each StatefulSet of which it selects any.
fn held_chunkservers(
    cluster: &ValidatedCluster,
    observed: &Observed,
    replaced: &BTreeSet<String>,
) -> (Vec<String>, u32) {
    let nodes = observed.nodes.iter().filter(|node| node.labels().contains_key(LABEL_DRAIN_WAITS));
    let nodes = BTreeSet::from_iter(nodes.map(ResourceExt::name_any));
    let is_held = |name: &String| {
        !replaced.contains(name)
            && observed.pod(name).and_then(node_of).is_some_and(|node| nodes.contains(node))
    };
    let (mut held, mut miscounted) = (Vec::new(), 0);
    for set in cluster.sets().filter(|set| matches!(set.role, SetRole::Chunkserver { .. })) {
        let own = Vec::from_iter(
            (0..set.count).map(|ordinal| cluster.pod_name(set, ordinal)).filter(is_held),
        );
        if own.len() < set.count as usize {
            miscounted += own.len() as u32;
        }
        held.extend(own);
    }
    (held, miscounted)
}

/// Whether evictions were already refused when the pods were read. Otherwise a second drain could
/// have evicted a pod that still appears ready.
pub fn was_closed(cluster: &ValidatedCluster, observed: &Observed) -> bool {
    let name = format!("{}-chunkserver", cluster.name);
    let budget = observed.disruption_budgets.iter().find(|budget| budget.name_any() == name);
    budget.and_then(|budget| budget.spec.as_ref()?.max_unavailable.as_ref())
        == Some(&IntOrString::Int(0))
}

fn servers(
    cluster: &ValidatedCluster,
    observed: &Observed,
    status: Option<&ClusterStatus>,
) -> Vec<Server> {
    let bound_nodes = observed.bound_nodes();
    // A wiped device leaves a stale entry with the same name; the entry that is up comes last.
    let mut devices: Vec<_> = status.iter().flat_map(|status| &status.devices).collect();
    devices.sort_by_key(|device| (device.up, device.replicas));
    let devices: BTreeMap<&str, _> =
        devices.into_iter().map(|device| (device.name.as_str(), device)).collect();
    let is_serving =
        |pod: &Pod| pod.metadata.deletion_timestamp.is_none() && ready_since(pod).is_some();
    let pods = cluster.sets().flat_map(|set| (0..set.count).map(move |ordinal| (set, ordinal)));
    pods.map(|(set, ordinal)| {
        let (name, is_mds) = (cluster.pod_name(set, ordinal), set.role == SetRole::Mds);
        let (pod, device) = (observed.pod(&name), devices.get(name.as_str()));
        let node = pod
            .and_then(node_of)
            .or_else(|| bound_nodes.get(&cluster.volume_name(set, VolumeKind::Data, ordinal)))
            .or(device.map(|device| &device.host));
        let mut members = status.iter().flat_map(|status| &status.mds);
        let reported_down = members.any(|mds| mds.name == name && !mds.up)
            || device.is_some_and(|device| !device.up);
        let is_empty = match is_mds {
            true => status.is_some_and(|status| ordinal as usize >= status.mds.len()),
            false => device.is_none_or(|device| health::is_replaced(device)),
        };
        Server {
            node: node.cloned(),
            down: reported_down || !pod.is_some_and(is_serving),
            has_returned: pod.is_some_and(|pod| has_returned(pod, observed)),
            expendable: status.is_some() && is_empty,
            name,
            is_mds,
        }
    })
    .collect()
}

pub fn cordoned(observed: &Observed) -> impl Iterator<Item = String> {
    observed.nodes.iter().filter(|node| is_cordoned(node)).map(ResourceExt::name_any)
}

/// The one cordoned node that still runs servers and has every server that is down.
fn draining_node(servers: &[Server], observed: &Observed) -> Option<String> {
    let has_all_damage = |node: &String| {
        let running =
            || servers.iter().filter(|server| !server.down && server.node.as_ref() == Some(node));
        // An MDS without a known node can only have come from a node that has no other.
        let has_mds = running().any(|server| server.is_mds);
        let is_damage = |server: &&Server| server.down && !server.expendable || server.has_returned;
        let mut damage = servers.iter().filter(is_damage);
        running().next().is_some()
            && damage.all(|server| {
                server.node.as_ref().map_or(server.is_mds && !has_mds, |own| own == node)
            })
    };
    let mut found: BTreeSet<String> = cordoned(observed).filter(has_all_damage).collect();
    found.pop_first().filter(|_| found.is_empty())
}

/// Whether the servers that are down on `node` explain every copyset that lacks a replica.
fn damage_is_confined(
    node: &str,
    servers: &[Server],
    engine: &EngineStatus,
    old: &CurveClusterStatus,
) -> bool {
    match engine {
        Ok(status) => {
            let down = status.devices.iter().filter(|device| !device.up && device.host == node);
            let explained: u32 = down.map(|device| device.replicas).sum();
            // `servers` lacks those that are being removed.
            let mut elsewhere = status.devices.iter().filter(|device| device.host != node);
            !health::has_pool_by_disk(status)
                && elsewhere.all(|device| device.up || device.replicas == device.local_replicas)
                && status.copysets_lagging == 0
                && status.copysets_unavailable == 0
                && status.copysets_degraded <= explained
        }
        // The only MDS has left with the node, so its last report must do.
        Err(_) => {
            let no_mds = servers.iter().filter(|server| server.is_mds).all(|server| server.down);
            let by_disk = old
                .conditions
                .iter()
                .any(|c| c.type_ == crate::cluster::status::SURVIVES_NODE_LOSS);
            let counts = old.copysets.unwrap_or_default();
            let is_here = |name: &String| {
                let server = servers.iter().find(|server| server.name == *name);
                server.is_some_and(|server| server.node.as_deref() == Some(node))
            };
            let explained = !old.down.is_empty() && old.down.keys().all(is_here);
            no_mds && !by_disk && counts.unavailable == 0 && (counts.degraded == 0 || explained)
        }
    }
}

#[cfg(test)]
mod tests;
