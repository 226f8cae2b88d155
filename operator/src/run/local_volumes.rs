//! Keeps local volumes and their pods together: labels the nodes on which those pods may run, and moves
//! the volumes that follow their pods. `plan` decides; this file reads and writes.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use curve_api::proto::{ClusterStatus, LocalState, Volume};
use curve_types::{LOCAL_VOLUME_LABEL_PREFIX, MOVE_ON_DRAIN, VolumeId};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use self::plan::{Disk, LocalVolume, Place};
use crate::api::Target;
use crate::cluster::claims::{bound_claim, id_of};
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::BLOCK_DRIVER;
use crate::kubernetes::request::{RequestError, at};

/// Returns whether a drain waits for a volume, so that the next round is due soon.
pub async fn reconcile(
    clusters: &[Arc<CurveCluster>],
    persistent: &[Arc<PersistentVolume>],
    nodes: &[Arc<Node>],
    context: &Context,
) -> Result<bool, RequestError> {
    let Observed { volumes, targets, is_complete } = observe(clusters, persistent, context).await;
    let (client, all) = (&context.client, ListParams::default());
    let local = volumes.iter().filter(|volume| !matches!(volume.place, Place::Replicated));
    let mut pods = Vec::new();
    for namespace in BTreeSet::from_iter(local.filter_map(|volume| Some(&volume.claim.as_ref()?.0)))
    {
        let listed = Api::<Pod>::namespaced(client.clone(), namespace).list(&all).await;
        pods.extend(listed.map_err(at("list the pods of local volumes"))?);
    }
    let (mut plan, api) = (plan::plan(&volumes, &pods, nodes), Api::<Node>::all(client.clone()));
    if !is_complete {
        plan.keep_drains_waiting();
    }
    for node in nodes {
        let labels = plan.label_changes(node);
        if !labels.is_empty() {
            let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
            let patched =
                api.patch_metadata(&node.name_any(), &PatchParams::default(), &patch).await;
            patched.map_err(at("label a Node"))?;
        }
    }
    for (disk, host) in &plan.moves {
        let volume = disk.volume;
        match context.api.move_volume(&targets[&disk.cluster], volume, host).await {
            Ok(()) => tracing::info!(%volume, from = disk.host, to = host, "moving a local volume"),
            Err(error) => {
                tracing::warn!(%volume, to = host, %error, "failed to move a local volume")
            }
        }
    }
    Ok(plan.is_draining)
}

struct Observed {
    /// Those that are or were local.
    volumes: Vec<LocalVolume>,
    /// The clusters that have answered, by their index.
    targets: BTreeMap<usize, Target>,
    /// All clusters with volumes have answered.
    is_complete: bool,
}

async fn observe(
    clusters: &[Arc<CurveCluster>],
    persistent: &[Arc<PersistentVolume>],
    context: &Context,
) -> Observed {
    let mut all = Vec::from_iter(persistent.iter().filter_map(|it| Some((it, parse(it)?))));
    let (mut targets, mut asked) = (BTreeMap::new(), 0);
    for (index, cluster) in clusters.iter().enumerate() {
        let own = Vec::from_iter(
            all.iter_mut().filter_map(|(it, found)| Some((id_of(cluster, it)?, found))),
        );
        if own.is_empty() {
            continue;
        }
        asked += 1;
        // The cluster's status reports an MDS that is down.
        let Ok(target) = find_target(cluster, context).await else { continue };
        let answers = tokio::try_join!(context.api.volumes(&target), context.api.status(&target));
        let Ok((volumes, status)) = answers else { continue };
        let by_id = BTreeMap::from_iter(volumes.iter().map(|volume| (&volume.id[..], volume)));
        for (id, found) in own {
            if let Some(volume) = by_id.get(&id.to_bytes()[..]) {
                found.place = place(index, id, volume, &status);
            }
        }
        targets.insert(index, target);
    }
    let is_or_was_local =
        |it: &LocalVolume| it.label.is_some() || matches!(it.place, Place::Local(_));
    let volumes = all.into_iter().map(|(_, found)| found).filter(is_or_was_local).collect();
    Observed { volumes, is_complete: targets.len() == asked, targets }
}

fn place(cluster: usize, id: VolumeId, volume: &Volume, status: &ClusterStatus) -> Place {
    let Some(local) = &volume.local else { return Place::Replicated };
    let pool = status
        .pools
        .iter()
        .find(|it| it.pool.as_ref().is_some_and(|it| it.name == volume.pool_name));
    let rooms = pool.and_then(|pool| pool.local_rooms.clone()).unwrap_or_default().hosts;
    Place::Local(Disk {
        cluster,
        copyset: local.copyset,
        volume: id,
        host: local.host.clone(),
        is_lost: local.state() == LocalState::Lost,
        can_move: local.state() == LocalState::Available
            && local.moving_to.is_empty()
            && volume.pool_move.is_none(),
        rooms: rooms.into_iter().map(|room| (room.host, room.bytes)).collect(),
    })
}

/// `None` unless it is a block volume of Curve.
fn parse(volume: &PersistentVolume) -> Option<LocalVolume> {
    let spec = volume.spec.as_ref()?;
    let source = spec.csi.as_ref().filter(|source| source.driver == BLOCK_DRIVER)?;
    let terms = spec
        .node_affinity
        .iter()
        .flat_map(|it| &it.required)
        .flat_map(|it| &it.node_selector_terms);
    let mut requirements = terms.flat_map(|term| term.match_expressions.iter().flatten());
    let label = requirements
        .find(|it| it.key.starts_with(LOCAL_VOLUME_LABEL_PREFIX))
        .map(|it| it.key.clone());
    let moves_on_drain = source
        .volume_attributes
        .iter()
        .any(|all| all.get(MOVE_ON_DRAIN).is_some_and(|it| it == "true"));
    let claim = bound_claim(volume);
    Some(LocalVolume {
        follows_pod: label.is_none() || moves_on_drain,
        label,
        size: claim.as_ref().map_or(0, |claim| claim.size),
        claim: claim.map(|claim| (claim.namespace, claim.name)),
        place: Place::Unknown,
    })
}
