//! The volume populator for claims whose `dataSourceRef` is a CurveStandby. The staging claim names a
//! snapshot, which the CSI driver clones.

use std::collections::BTreeSet;

use curve_backup::standby::{Copy, Pins, Records};
use curve_types::{HANDLE_VERSION, VolumeId};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::plan;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::{CurveCluster, CurveNamespaceRestore, CurveStandby, Phase};
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::request::{at, namespaced};
use crate::kubernetes::watched::Freshness;
use crate::protection::backup::BackupError;
use crate::protection::backup::claim_manifest::ANNOTATION_POINT;
use crate::protection::backup::staging::{self, Step};

/// Claims that take their next step at a time.
const CLAIMS_IN_FLIGHT: usize = 16;

/// Takes the next step for every pending claim. Returns those that are getting their copy.
pub async fn converge(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    context: &Context,
) -> Result<Vec<PersistentVolumeClaim>, BackupError> {
    let (mut all, mut admitted) = (Vec::new(), Vec::new());
    for mut claims in list(standby, context).await? {
        for position in 0..claims.len() {
            if is_bound(&claims[position]) {
                continue;
            }
            match admit(standby, cluster, records, (&mut claims, position), context).await {
                Ok(is_own) => admitted.extend(is_own.then(|| claims[position].clone())),
                Err(error @ BackupError::Request(_)) => return Err(error),
                Err(error) => staging::tell(standby, &claims[position], &error, context).await,
            }
        }
        all.extend(claims);
    }
    // First, because many claims take longer than a state lasts.
    pin(standby, cluster, records, &all, context).await?;
    let pending = Vec::from_iter(all.iter().filter(|claim| !is_bound(claim)));
    staging::delete_unneeded(&context.client, standby, &pending).await?;
    let steps = Vec::from_iter(admitted.iter().map(|claim| async move {
        let obstacle = match populate(standby, cluster, records, claim, context).await {
            Ok(step) => BackupError::Populating { claim: claim.name_any(), step },
            Err(error) => error,
        };
        staging::tell(standby, claim, &obstacle, context).await;
    }));
    stream::iter(steps).buffer_unordered(CLAIMS_IN_FLIGHT).collect::<()>().await;
    Ok(admitted)
}

/// The standby's claims in each namespace that has a pending or a recent one.
async fn list(
    standby: &CurveStandby,
    context: &Context,
) -> Result<Vec<Vec<PersistentVolumeClaim>>, BackupError> {
    let (name, now) = (standby.name_any(), Timestamp::now());
    let is_own = |claim: &PersistentVolumeClaim| {
        staging::source_of::<CurveStandby>(claim) == Some(&name)
            && claim.metadata.deletion_timestamp.is_none()
    };
    let watched =
        context.watches.claims.read(Freshness::Cached).await.map_err(at("list claims"))?;
    let active = watched.objects.iter().filter(|claim| is_own(claim) && needs_state(claim, now));
    let mut all = Vec::new();
    for namespace in BTreeSet::from_iter(active.filter_map(|claim| claim.namespace())) {
        // The watch may lack the points that the last round has recorded.
        let api = Api::<PersistentVolumeClaim>::namespaced(context.client.clone(), &namespace);
        let mut claims = api.list(&ListParams::default()).await.map_err(at("list claims"))?.items;
        claims.retain(is_own);
        all.push(claims);
    }
    Ok(all)
}

fn needs_state(claim: &PersistentVolumeClaim, now: Timestamp) -> bool {
    !is_bound(claim) || plan::is_recent(claim, now)
}

/// Keeps the follower from dropping the states that these claims, their siblings or a restore need.
async fn pin(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    claims: &[PersistentVolumeClaim],
    context: &Context,
) -> Result<(), BackupError> {
    let active = claims.iter().filter(|claim| needs_state(claim, Timestamp::now()));
    let mut needed =
        BTreeSet::from_iter(active.filter_map(|it| it.annotations().get(ANNOTATION_POINT)));
    let path = format!("{}/{}", standby.namespace().unwrap_or_default(), standby.name_any());
    let api = Api::<CurveNamespaceRestore>::all(context.client.clone());
    let restores = api.list(&ListParams::default()).await.map_err(at("list restores"))?;
    let own = restores.iter().filter(|it| it.spec.standby.as_ref() == Some(&path));
    let running = own.filter_map(|it| it.status.as_ref()).filter(|it| it.phase != Phase::Ready);
    needed.extend(running.filter_map(|status| status.point.as_ref()));
    let states = records.groups.values().flat_map(|record| &record.states);
    let existing = BTreeSet::from_iter(states.map(|state| &state.point));
    let pins = Pins { points: needed.intersection(&existing).map(|it| (*it).clone()).collect() };
    if pins != records.pins {
        let (record, old_version) = records.change_pins(&standby.name_any(), &pins);
        let target = find_target(cluster, context).await?;
        context.api.put_standby_record(&target, record, old_version).await?;
    }
    Ok(())
}

/// Gives the claim at a position its point, and checks that it may have that copy. False if its class is
/// of a cluster with another standby of this name.
async fn admit(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    (claims, position): (&mut [PersistentVolumeClaim], usize),
    context: &Context,
) -> Result<bool, BackupError> {
    let (client, claim) = (&context.client, &claims[position]);
    let (own, _) = staging::storage_of(client, claim).await?;
    if own.uid() != cluster.uid() {
        let other =
            Api::<CurveStandby>::namespaced(client.clone(), &own.namespace().unwrap_or_default());
        let other = other.get_opt(&standby.name_any()).await.map_err(at("read a CurveStandby"))?;
        return match other.is_some_and(|other| other.spec.cluster == own.name_any()) {
            true => Ok(false),
            false => Err(BackupError::OtherCluster(own.name_any())),
        };
    }
    plan::check_access(standby, &claim.namespace().unwrap_or_default(), &plan::source_path(claim))?;
    if !claim.annotations().contains_key(ANNOTATION_POINT) {
        let point = plan::choose_point(records, claim, claims, Timestamp::now())?;
        let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION_POINT: point}}}));
        let (api, name) = (namespaced(client, claim), claim.name_any());
        let patched = api.patch(&name, &PatchParams::default(), &patch).await;
        claims[position] = patched.map_err(at("record the claim's recovery point"))?;
    }
    copy_for(records, &claims[position]).map(|_| true)
}

/// The copy that a claim with a point gets, and its name, `NAMESPACE/CLAIM@POINT`.
fn copy_for<'a>(
    records: &'a Records,
    claim: &PersistentVolumeClaim,
) -> Result<(&'a Copy, String), BackupError> {
    let source = plan::source_path(claim);
    let point = claim.annotations().get(ANNOTATION_POINT).cloned().unwrap_or_default();
    let origin = format!("{source}@{point}");
    match plan::copies_of(records, &source).into_iter().rfind(|(state, _)| state.point == point) {
        Some((_, copy)) => Ok((copy, origin)),
        None => Err(BackupError::NoCopy(origin)),
    }
}

/// Takes the next step for an admitted claim, and returns what it is waiting for.
async fn populate(
    standby: &CurveStandby,
    cluster: &CurveCluster,
    records: &Records,
    claim: &PersistentVolumeClaim,
    context: &Context,
) -> Result<Step, BackupError> {
    let (_, file_system) = staging::storage_of(&context.client, claim).await?;
    let (copy, origin) = copy_for(records, claim)?;
    let snapshot = snapshot_handle(cluster, copy);
    let storage = (cluster, file_system.as_deref());
    staging::clone_snapshot(standby, claim, storage, (&snapshot, &origin), context).await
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
