//! Finds the `hostPath` data of a cluster whose PersistentVolumes are gone, as after Kubernetes was
//! rebuilt on the same machines. Pure.
//!
//! A new CurveCluster searches the nodes that its unplaced servers may run on. Once any data has
//! been found, no server starts blank unless the user or the MDS confirms that.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::Health;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::scan::{Scans, Wanted};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::{self, EngineStatus};
use crate::cluster::plan::placement;
use crate::cluster::status::blocker::Blocker;
use crate::cluster::teardown::erase::is_disk;
use crate::cluster::validate::{ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::context::scan_results::Scan;
use crate::crd::{CurveClusterStatus, exact_quantity};
use crate::kubernetes::node;
use crate::node_tasks::Data;

/// The condition that a cluster has until all its `hostPath` servers are placed. It is true if
/// earlier data has been found.
pub const CONDITION: &str = "EarlierDataFound";

#[derive(Debug, Default, PartialEq)]
pub struct Discovery {
    /// The nodes with the data of unplaced servers, by the name of the volume.
    pub found: BTreeMap<String, String>,
    /// The pods that must not be placed yet.
    pub held: BTreeSet<String>,
    /// Why they are held.
    pub waiting: Option<Blocker>,
    /// The status of `CONDITION`.
    pub has_earlier_data: Option<bool>,
}

/// A `hostPath` server without a volume.
struct Unplaced<'a> {
    set: &'a ValidatedSet,
    ordinal: u32,
    path: &'a str,
}

fn condition(old: &CurveClusterStatus) -> Option<&Condition> {
    old.conditions.iter().find(|condition| condition.type_ == CONDITION)
}

/// Whether no reconciliation of this CurveCluster has finished yet.
fn is_new(old: &CurveClusterStatus) -> bool {
    old.node_sets.is_empty()
}

/// Empty unless the cluster is searching.
fn unplaced<'a>(
    cluster: &'a ValidatedCluster,
    observed: &Observed,
    old: &CurveClusterStatus,
) -> Vec<Unplaced<'a>> {
    if !is_new(old) && condition(old).is_none() {
        return Vec::new();
    }
    let (bound_nodes, mut all) = (observed.bound_nodes(), Vec::new());
    for set in cluster.sets() {
        let ValidatedStorage::HostPath { path, .. } = &set.storage else { continue };
        let bound = placement::bound_of(cluster, set, &bound_nodes);
        let ordinals = (0..set.count).filter(|ordinal| !bound.contains_key(ordinal));
        all.extend(ordinals.map(|ordinal| Unplaced { set, ordinal, path }));
    }
    all
}

/// The ready nodes on which an unplaced server may run, cordoned or not.
pub fn wanted(cluster: &ValidatedCluster, observed: &Observed, old: &CurveClusterStatus) -> Wanted {
    let mut wanted = Wanted::new();
    for server in unplaced(cluster, observed, old) {
        let ready = observed.nodes.iter().filter(|node| node::is_ready(node));
        for node in ready.filter(|node| placement::may_have_data(server.set, node)) {
            wanted.entry(node.name_any()).or_default().insert(server.path.to_owned());
        }
    }
    wanted
}

pub fn plan(
    cluster: &ValidatedCluster,
    observed: &Observed,
    (old, engine): (&CurveClusterStatus, &EngineStatus),
    scans: &Scans,
) -> Discovery {
    let servers = unplaced(cluster, observed, old);
    if servers.is_empty() {
        return Discovery::default();
    }
    let name = |server: &Unplaced<'_>| cluster.pod_name(server.set, server.ordinal);
    let copies = |server: &Unplaced<'_>| copies(scans, server.path, &name(server));
    let was_found = condition(old).map(|condition| condition.status == "True");
    let has_directories = observed.volumes.iter().any(|volume| !is_disk(volume));
    let has_earlier_data = was_found.unwrap_or(has_directories)
        || servers.iter().any(|server| !copies(server).is_empty());
    let mut discovery =
        Discovery { has_earlier_data: Some(has_earlier_data), ..Discovery::default() };
    // The status must have the finding before any server is placed, which removes its evidence.
    let unrecorded = (was_found != Some(has_earlier_data)).then_some(Blocker::SearchingForData);
    if let Some(waiting) = unfinished(&servers, scans, observed).or(unrecorded) {
        discovery.held = servers.iter().map(name).collect();
        return Discovery { waiting: Some(waiting), ..discovery };
    }
    let (mut absent, mut problems) = (Vec::new(), Vec::new());
    for server in servers.iter().filter(|_| has_earlier_data) {
        match locate(cluster, server, &copies(server)) {
            Ok(None) => absent.push(name(server)),
            Ok(Some(node)) => {
                let volume = cluster.volume_name(server.set, VolumeKind::Data, server.ordinal);
                discovery.found.insert(volume, node.clone());
            }
            Err(problem) => {
                problems.push(problem);
                discovery.held.insert(name(server));
            }
        }
    }
    let may_start_blank =
        |pod: &String| cluster.replace_disks.contains(pod) || is_new_to(engine, pod);
    let (blank, missing): (Vec<String>, Vec<String>) =
        absent.into_iter().partition(may_start_blank);
    // These could take the node of a server that has yet to be placed on its data.
    discovery.held.extend(blank.into_iter().filter(|_| !problems.is_empty()));
    if !missing.is_empty() {
        problems.push(format!(
            "the nodes have data of an earlier cluster of this name, but none of {}: bring back \
             their nodes, or name them in spec.replaceDisks to start them blank",
            missing.join(", ")
        ));
    }
    discovery.held.extend(missing);
    discovery.waiting = (!problems.is_empty()).then(|| Blocker::DataMissing(problems.join("; ")));
    discovery
}

/// The nodes with data of the pod.
fn copies<'a>(scans: &'a Scans, path: &str, pod: &str) -> Vec<(&'a String, Data)> {
    let copy = |(node, scan): (&'a String, &Scan)| match scan {
        Scan::Done(report) => Some((node, *report.get(path)?.servers.get(pod)?)),
        Scan::Running | Scan::Failed(_) => None,
    };
    scans.iter().filter_map(copy).collect()
}

/// The node with the server's data, or what the user must correct.
fn locate<'a>(
    cluster: &ValidatedCluster,
    server: &Unplaced<'_>,
    copies: &[(&'a String, Data)],
) -> Result<Option<&'a String>, String> {
    let storage = &server.set.storage;
    let path = cluster.local_path(server.set, storage, server.ordinal).unwrap_or_default();
    match copies {
        [] => Ok(None),
        // The volume would record a size that its device does not have. A device may be slightly
        // smaller, to fit its disk.
        [(node, data)]
            if !server.set.size_is_only_a_limit() && data.len < storage.device_size().0 / 4 * 3 =>
        {
            let (len, size) = (exact_quantity(data.len), exact_quantity(storage.size().0));
            Err(format!("{path} on {node} has the size {len}: set that instead of {size}"))
        }
        [(node, _)] => Ok(Some(node)),
        // The newest copy may be of an empty cluster that was started by mistake.
        several => {
            let describe = |(node, data): &(&String, Data)| {
                let time = Timestamp::from_second(data.modified).unwrap_or_default();
                format!("{node} (written {time})")
            };
            let nodes = Vec::from_iter(several.iter().map(describe)).join(" and ");
            Err(format!("{path} exists on {nodes}: rename it on all nodes but one"))
        }
    }
}

/// A node that cannot be searched may have the data, so only a cordon skips it.
fn unfinished(servers: &[Unplaced<'_>], scans: &Scans, observed: &Observed) -> Option<Blocker> {
    let mut uncordoned = observed.nodes.iter().filter(|node| !placement::is_cordoned(node));
    let obstacle = uncordoned.find_map(|node| {
        let name = node.name_any();
        let may_have_data = || servers.iter().any(|it| placement::may_have_data(it.set, node));
        let why = match scans.get(&name) {
            Some(Scan::Failed(job)) => format!("Job {job} has failed"),
            None if may_have_data() => "it is not ready".to_owned(),
            _ => return None,
        };
        Some(format!("cannot search {name} for earlier data: {why}; cordon the node to skip it"))
    });
    let is_running = scans.values().any(|scan| *scan == Scan::Running);
    obstacle.map(Blocker::SearchFailed).or(is_running.then_some(Blocker::SearchingForData))
}

/// Whether a running cluster has never had this server. A blank MDS has no copysets.
fn is_new_to(engine: &EngineStatus, pod: &str) -> bool {
    engine.as_ref().is_ok_and(|status| {
        let is_complete = status.health() != Health::Unknown && !status.has_foreign_servers;
        is_complete
            && health::has_storage(status)
            && !health::registered(status).contains(pod)
            && status.mds.iter().all(|mds| mds.name != pod)
    })
}
