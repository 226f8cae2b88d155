//! Holds back a larger size of `hostPath` storage until every node has shown room for it. A device
//! cannot shrink, so a mistyped size must not reach the nodes on which it happens to fit. Pure.
//!
//! The capacity of the local volumes is the size that was last accepted.

use std::collections::BTreeMap;

use curve_types::ByteSize;

use super::scan::{Scans, Wanted};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::inventory::{self, capacity};
use crate::cluster::plan::adapt::Adapted;
use crate::cluster::plan::placement;
use crate::cluster::status::blocker::Blocker;
use crate::cluster::validate::{ValidatedCluster, ValidatedStorage, VolumeKind};
use crate::context::scan_results::Scan;
use crate::crd::{Operation, OperationKind, OperationState, quantity};

/// One directory whose volume is smaller than the spec asks for.
struct Growing {
    set_name: String,
    kind: VolumeKind,
    pod: String,
    node: String,
    path: String,
    accepted: ByteSize,
    wanted: ByteSize,
}

fn growing(cluster: &ValidatedCluster, observed: &Observed) -> Vec<Growing> {
    let mut all = Vec::new();
    for server in inventory::servers(cluster, observed) {
        let Some(set) = server.set.filter(|set| !set.size_is_only_a_limit()) else { continue };
        for (kind, storage) in set.stores() {
            if let ValidatedStorage::HostPath { path, size } = storage
                && let Some(accepted) = server.store(kind).volume.and_then(capacity)
                && let Some(node) = server.node()
            {
                let (set_name, pod) = (server.set_name.clone(), server.name.clone());
                let (node, path) = (node.clone(), path.clone());
                all.push(Growing { set_name, kind, pod, node, path, accepted, wanted: *size });
            }
        }
    }
    let is_accepted = |one: &&Growing| one.accepted >= one.wanted;
    let accepted: Vec<_> =
        all.iter().filter(is_accepted).map(|one| (one.set_name.clone(), one.kind)).collect();
    all.retain(|one| !accepted.contains(&(one.set_name.clone(), one.kind)));
    all
}

pub fn wanted(cluster: &ValidatedCluster, observed: &Observed) -> Wanted {
    let mut wanted = Wanted::new();
    for Growing { node, path, .. } in growing(cluster, observed) {
        if !placement::is_down(&node, &observed.nodes) {
            wanted.entry(node).or_default().insert(path);
        }
    }
    wanted
}

/// Keeps the accepted sizes, unless all new ones fit.
pub fn hold(adapted: &mut Adapted, observed: &Observed, scans: &Scans) {
    let all = growing(&adapted.cluster, observed);
    let Err((state, message)) = check(&all, scans) else { return };
    let ValidatedCluster { name, mds, node_sets, .. } = &mut adapted.cluster;
    for set in [mds].into_iter().chain(node_sets) {
        let name = format!("{name}-{}", set.role.suffix());
        let own = || all.iter().filter(|one| one.set_name == name);
        let stores =
            [(VolumeKind::Data, Some(&mut set.storage)), (VolumeKind::Log, set.log.as_mut())];
        for (kind, storage) in stores {
            let accepted = own().filter(|one| one.kind == kind).map(|one| one.accepted).max();
            storage.zip(accepted).into_iter().for_each(|(storage, size)| storage.set_size(size));
        }
        if own().next().is_some() {
            let (kind, message) = (OperationKind::Resize, message.clone());
            adapted.blockers.push(Blocker::Operation(Operation { name, kind, state, message }));
        }
    }
}

fn check(all: &[Growing], scans: &Scans) -> Result<(), (OperationState, String)> {
    let mut needed = BTreeMap::<(&String, &String), u64>::new();
    for Growing { pod, node, path, wanted, .. } in all {
        let waiting = |message| Err((OperationState::Waiting, message));
        let contents = match scans.get(node) {
            None => return waiting(format!("node {node} is not ready")),
            Some(Scan::Running) => return waiting("checking the nodes' free space".into()),
            Some(Scan::Failed(job)) => {
                return waiting(format!("Job {job} failed to check the free space of {node}"));
            }
            Some(Scan::Done(report)) => &report[path],
        };
        let sum = needed.entry((node, path)).or_default();
        let own = contents.servers.get(pod).map_or(0, |data| data.bytes);
        *sum = sum.saturating_add(wanted.0.saturating_sub(own));
        if *sum > contents.free {
            let [wanted, sum, free] = [wanted.0, *sum, contents.free].map(quantity);
            let message = format!(
                "size {wanted} needs {sum} more in {path} on {node}, which has {free} free"
            );
            return Err((OperationState::Refused, message));
        }
    }
    Ok(())
}
