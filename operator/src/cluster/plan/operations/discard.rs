//! Disposes of the storage of a marked server: claims and pod first, then local data. The marked
//! object changes last, so every step is repeated until all are done. Pure.
//!
//! Meanwhile the StatefulSet recreates the pod. It cannot start on the old data, because a released
//! volume binds no claim and a deleted claim admits no pod.

use std::slice;

use curve_api::proto::Duty;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;

use super::{Inputs, Step, replace};
use crate::cluster::observe::dereference::volume_path;
use crate::cluster::observe::inventory::{Server, Store};
use crate::cluster::plan::placement;
use crate::cluster::teardown::erase::{
    EraseTarget, build_erase_job, directory_targets, disk_targets,
};
use crate::cluster::validate::{ValidatedStorage, VolumeKind};
use crate::kubernetes::object::short_hash;
use crate::kubernetes::pod::node_of;

/// Kubernetes removes a finished Job after this time, and a failed one is then repeated.
const KEEP_SECONDS: i32 = 120;
/// Ends a Job whose disk is missing.
const DEADLINE_SECONDS: i64 = 600;

/// Returns what is being done, or as an error what it waits for.
pub fn plan<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    steps: &mut Vec<Step<'a>>,
) -> Result<String, String> {
    if server.set.is_none() && server.is_deployed {
        return Ok("stopping the pod".into());
    }
    // Checked again, because any time may have passed since the mark.
    if server.has_storage() {
        inputs.check_dispensable(server)?;
    }
    if inputs.is_up(server) && inputs.has_replicas(server) {
        replace::check_healthy(inputs, server)?;
        if steps.iter().any(|step| matches!(step, Step::DeletePod { .. })) {
            return Err("another server is stopping".into());
        }
    }
    // Unlike a drain, this duty does not pass to the server's next device.
    if let Some(duty) = inputs.device(server).map(|device| device.duty())
        && (duty == Duty::Drain || duty == Duty::Serve && server.set.is_none())
    {
        steps.push(Step::SetDuty(vec![server.name.clone()], Duty::Leave));
    }
    let claims = old_claims(server);
    let running_on = server.pod.and_then(node_of);
    if claims.is_empty() && running_on.is_none() {
        return release_volumes(inputs, server, steps);
    }
    let undeleted = claims.into_iter().filter(|claim| claim.metadata.deletion_timestamp.is_none());
    steps.extend(undeleted.map(Step::DeleteClaim));
    // The kubelet of a node that is down cannot confirm the deletion.
    let force = running_on.is_some_and(|node| placement::is_down(node, &inputs.observed.nodes));
    steps.extend(server.pod.map(|pod| Step::DeletePod { pod, force }));
    Ok("stopping the pod".into())
}

/// The claims of the discarded storage, that of the data last.
fn old_claims<'a>(server: &Server<'a>) -> Vec<&'a PersistentVolumeClaim> {
    let Server { data, log, .. } = *server;
    if data.volume.is_none() {
        // After that point, a log claim may already be the new one.
        let is_begun = data.claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_some());
        return log.claim.filter(|_| !is_begun).into_iter().chain(data.claim).collect();
    }
    let old = |store: Store<'a>| {
        let bound = store.volume.and_then(|volume| volume.spec.as_ref()?.claim_ref.as_ref());
        // A volume without a UID is about to bind this claim.
        let is_old = |claim: &&PersistentVolumeClaim| {
            bound.is_some_and(|bound| bound.uid.is_none() || bound.uid == claim.metadata.uid)
        };
        store.claim.filter(|claim| server.set.is_none() || is_old(claim))
    };
    [log, data].into_iter().filter_map(old).collect()
}

/// Erases the local volumes, and then reuses or deletes them. A lost node keeps its data, and so
/// does a disk that was replaced with another, which may have failed or been removed.
fn release_volumes<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    steps: &mut Vec<Step<'a>>,
) -> Result<String, String> {
    let (node, nodes) = (server.node().map_or("", String::as_str), &inputs.observed.nodes);
    let is_lost = placement::is_lost(node, nodes, inputs.cluster.out_after, inputs.now);
    let (mut volumes, mut jobs, mut unfinished) = (Vec::new(), Vec::new(), None);
    for kind in [VolumeKind::Log, VolumeKind::Data] {
        let Some(volume) = server.store(kind).volume else { continue };
        let wanted = wanted_storage(inputs, server, kind, volume);
        let is_erased = !is_lost
            && volume.metadata.deletion_timestamp.is_none()
            && (wanted.is_some() || server.set.is_none());
        volumes.push((volume, wanted.filter(|_| is_erased)));
        let Some(job) = erase_job(inputs, server, volume) else { continue };
        let name = job.name_any();
        let live = inputs.observed.jobs.iter().find(|live| live.name_any() == name);
        jobs.extend(live.map(Step::DeleteJob));
        let status = live.and_then(|live| live.status.clone()).unwrap_or_default();
        if !is_erased || status.succeeded.unwrap_or(0) > 0 {
            continue;
        }
        if placement::is_down(node, nodes) {
            return Err(format!(
                "node {node} is not ready; it is given up after recovery.outAfter"
            ));
        }
        steps.extend(live.is_none().then(|| Step::Erase(Box::new(job))));
        unfinished = Some(match status.failed.unwrap_or(0) {
            0 => format!("erasing its data on {node}"),
            _ => format!(
                "Job {}/{name} failed to erase its data; to skip that, delete PersistentVolume {}",
                inputs.settings.namespace,
                volume.name_any()
            ),
        });
    }
    unfinished.map_or(Ok(()), Err)?;
    let reused =
        volumes.iter().map(|(volume, wanted)| Some(Step::Reuse(volume, (*wanted)?.size())));
    let is_complete = server.set.is_some_and(|set| set.stores().count() == volumes.len());
    match reused.collect::<Option<Vec<_>>>().filter(|_| is_complete) {
        Some(reused) => steps.extend(reused.into_iter().chain(jobs)),
        // One per round: a log volume that outlived the mark would tie the server to its node.
        None => {
            steps.extend(volumes.first().map(|(volume, _)| Step::DeleteVolume(volume)));
            steps.extend(jobs.into_iter().filter(|_| is_lost || volumes.len() == 1));
        }
    }
    Ok("releasing its volumes".into())
}

/// The storage in the spec, if that is still this volume.
fn wanted_storage<'a>(
    inputs: &Inputs<'a>,
    server: &Server<'a>,
    kind: VolumeKind,
    volume: &PersistentVolume,
) -> Option<&'a ValidatedStorage> {
    let set = server.set?;
    let (_, storage) = set.stores().find(|(own, _)| *own == kind)?;
    let is_on_node = match storage {
        ValidatedStorage::HostDevices(devices) => {
            devices.get(server.ordinal as usize).map(|device| &device.node) == server.node()
        }
        _ => true,
    };
    let path = inputs.cluster.local_path(set, storage, server.ordinal);
    (is_on_node && path.as_deref() == volume_path(volume)).then_some(storage)
}

fn erase_job(inputs: &Inputs<'_>, server: &Server<'_>, volume: &PersistentVolume) -> Option<Job> {
    let (key, volumes) = (inputs.cluster.key(), slice::from_ref(volume));
    let disk = disk_targets(volumes, &[], &inputs.old.cluster_id).pop();
    let target = disk.or_else(|| directory_targets(&key, volumes).pop())?;
    let mut job = build_erase_job(&key, &target, inputs.settings, false);
    let id = short_hash(&format!("{} {}", volume.name_any(), server.discard_mark()?));
    job.metadata.name = Some(format!("curve-discard-{id}"));
    let spec = job.spec.as_mut()?;
    spec.ttl_seconds_after_finished = Some(KEEP_SECONDS);
    spec.active_deadline_seconds = Some(DEADLINE_SECONDS);
    if server.set.is_some() && matches!(target, EraseTarget::Directories { .. }) {
        spec.template.spec.as_mut()?.containers[0].args.as_mut()?.push("--keep".into());
    }
    Some(job)
}
