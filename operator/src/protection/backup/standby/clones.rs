//! The volume populator for claims whose `dataSourceRef` is a CurveStandby. The staging claim names a
//! snapshot, which the CSI driver clones.

use std::collections::BTreeSet;

use curve_backup::standby::{Copy, Pins, Records};
use curve_types::{ANNOTATION_CLONE_OF, HANDLE_VERSION, VolumeId};
use curve_wire::proto::owner;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::plan;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveCluster, CurveStandby};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::request::{at, namespaced};
use crate::protection::backup::claim_manifest::ANNOTATION_POINT;
use crate::protection::backup::staging::{self, Provisioned, Step};
use crate::protection::backup::{BackupError, LABEL_OWNER};

/// Takes the next step for every pending claim. Returns whether one of them is about to be bound.
pub async fn converge(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    context: &Context,
) -> Result<bool, BackupError> {
    let (name, now) = (standby.name_any(), Timestamp::now());
    let (mut all, mut is_cloning) = (Vec::new(), false);
    for namespace in context.standby_users.namespaces(&name) {
        let api = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), &namespace);
        let mut claims = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
        claims.retain(|claim| {
            staging::source_of::<CurveStandby>(claim) == Some(&name)
                && claim.metadata.deletion_timestamp.is_none()
        });
        for position in 0..claims.len() {
            if is_bound(&claims[position]) {
                continue;
            }
            context.standby_users.on_pending_claim(&name, &namespace);
            let populated =
                populate(standby, cluster, records, (&mut claims, position), context).await;
            let claim = &claims[position];
            let obstacle = match populated {
                Ok(None) => continue,
                Ok(Some(step)) => BackupError::Populating { claim: claim.name_any(), step },
                Err(error) => error,
            };
            is_cloning |= matches!(obstacle, BackupError::Populating { .. }) && is_new(claim, now);
            staging::tell(standby, claim, &obstacle, context).await;
        }
        all.extend(claims);
    }
    let pending = Vec::from_iter(all.iter().filter(|claim| !is_bound(claim)));
    staging::delete_unneeded(&context.client, standby, &pending).await?;

    let needs_state =
        |claim: &&PersistentVolumeClaim| !is_bound(claim) || plan::is_recent(claim, now);
    let points =
        all.iter().filter(needs_state).filter_map(|it| it.annotations().get(ANNOTATION_POINT));
    let states = records.groups.values().flat_map(|record| &record.states);
    let existing = BTreeSet::from_iter(states.map(|state| &state.point));
    let pins = Pins {
        points: BTreeSet::from_iter(points)
            .intersection(&existing)
            .map(|it| (*it).clone())
            .collect(),
    };
    if pins != records.pins {
        let (record, old_version) = records.change_pins(&name, &pins);
        context
            .api
            .put_standby_record(&find_target(cluster, context).await?, record, old_version)
            .await?;
    }
    Ok(is_cloning)
}

/// An older claim waits for something slow, such as its first pod.
fn is_new(claim: &PersistentVolumeClaim, now: Timestamp) -> bool {
    claim.creation_timestamp().is_some_and(|made| now.duration_since(made.0).as_mins() < 1)
}

/// Takes the next step for the claim at a position, and returns what it is waiting for. `None` if its
/// class is of a cluster with another standby of this name.
async fn populate(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    (claims, position): (&mut [PersistentVolumeClaim], usize),
    context: &Context,
) -> Result<Option<Step>, BackupError> {
    let client = &context.client;
    let (own, file_system) = staging::storage_of(client, &claims[position]).await?;
    if own.uid() != cluster.uid() {
        let other =
            Api::<CurveStandby>::namespaced(client.clone(), &own.namespace().unwrap_or_default());
        let other = other.get_opt(&standby.name_any()).await.map_err(at("read a CurveStandby"))?;
        return match other.is_some_and(|other| other.spec.cluster == own.name_any()) {
            true => Ok(None),
            false => Err(BackupError::OtherCluster(own.name_any())),
        };
    }
    let namespace = claims[position].namespace().unwrap_or_default();
    let source = plan::source_path(&claims[position]);
    plan::check_access(standby, &namespace, &source)?;
    if !claims[position].annotations().contains_key(ANNOTATION_POINT) {
        let point = plan::choose_point(records, &claims[position], claims, Timestamp::now())?;
        let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION_POINT: point}}}));
        let (api, name) = (namespaced(client, &claims[position]), claims[position].name_any());
        let patched = api.patch(&name, &PatchParams::default(), &patch).await;
        claims[position] = patched.map_err(at("record the claim's recovery point"))?;
    }
    let claim = &claims[position];
    let point = claim.annotations().get(ANNOTATION_POINT).cloned().unwrap_or_default();
    let copy =
        plan::copies_of(records, &source).into_iter().rfind(|(state, _)| state.point == point);
    let origin = format!("{source}@{point}");
    let snapshot =
        snapshot_handle(cluster, copy.ok_or_else(|| BackupError::NoCopy(origin.clone()))?.1);

    let (home, name) =
        (cluster.namespace().unwrap_or_default(), staging::staging_name(standby, claim));
    let existing = staging::read(client, &home, &name).await?;
    if let Some(step) =
        staging::pending_deletion(&format!("{home}/{name}"), false, existing.as_ref())
    {
        return Ok(Some(step));
    }
    // The user has chosen another point or source since.
    if let Some(stale) =
        existing.as_ref().filter(|it| it.annotations().get(ANNOTATION_CLONE_OF) != Some(&snapshot))
    {
        staging::delete_staging(client, stale).await?;
        return Ok(Some(Step::DeletingStagingClaim(format!("{home}/{name}"))));
    }
    let metadata = json!({
        "name": name,
        "namespace": home,
        "labels": {LABEL_OWNER: standby.uid()},
        "annotations": {ANNOTATION_CLONE_OF: snapshot},
    });
    let storage = (cluster, file_system.as_deref());
    let (_, volume_name, volume) =
        match staging::provision(claim, existing.as_ref(), storage, &metadata, context).await? {
            Provisioned::Waiting(step) => return Ok(Some(step)),
            Provisioned::Bound(bound) => *bound,
        };
    // A file volume has the tenant of its file system.
    if file_system.is_none() {
        let (target, owner) =
            (find_target(cluster, context).await?, owner::By::Namespace(namespace));
        context.api.assign(&target, volume_name.as_str().into(), owner).await?;
    }
    staging::hand_over(client, &origin, &volume_name, &volume, claim).await?;
    Ok(Some(Step::Binding))
}

/// The CSI ID of a copy.
fn snapshot_handle(cluster: &CurveCluster, copy: &Copy) -> String {
    let cluster = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
    let id = VolumeId::from_bytes(copy.id[..].try_into().unwrap_or_default());
    match copy.has_files {
        true => format!("{HANDLE_VERSION}/{cluster}/{id}/@{}", copy.snapshot),
        false => format!("{HANDLE_VERSION}/{cluster}/snapshot/{id}"),
    }
}
