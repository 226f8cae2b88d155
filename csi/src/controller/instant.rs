//! Takes the VolumeSnapshots of a namespace that have one value of `LABEL_INSTANT` together, as a snapshot
//! schedule asks. The first call takes them all, each under the name that its own call will look for.
//! They stay ordinary snapshots, which need no group snapshot API and are deleted one by one.

use csi_proto::csi::v1::CreateSnapshotRequest;
use curve_types::{ANNOTATION_INSTANT_LEN, ANNOTATION_INSTANT_MISSED, LABEL_INSTANT, VolumeId};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::{Api, ResourceExt};

use super::Context;
use super::claims::{Change, Claims, unreadable};
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::names;
use crate::volumes::SnapshotInfo;

/// The parameters that the snapshotter adds with `--extra-create-metadata`.
const NAMESPACE: &str = "csi.storage.k8s.io/volumesnapshot/namespace";
const NAME: &str = "csi.storage.k8s.io/volumesnapshot/name";
/// After this time, a claim that cannot be snapshotted no longer costs the others their snapshots.
const PATIENCE: SignedDuration = SignedDuration::from_secs(60);

/// Returns the snapshot of `volume`, or `None` if that is to be taken by itself.
pub async fn take(
    context: &Context,
    cluster: &Cluster,
    request: &CreateSnapshotRequest,
    volume: VolumeId,
) -> Result<Option<SnapshotInfo>, CsiError> {
    let [namespace, name] = [NAMESPACE, NAME].map(|key| request.parameters.get(key));
    let (Some(claims), Some(namespace), Some(name)) = (&context.claims, namespace, name) else {
        return Ok(None);
    };
    let kind = GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshot");
    let api = Api::<DynamicObject>::namespaced_with(
        claims.client.clone(),
        namespace,
        &ApiResource::from_gvk(&kind),
    );
    let failed = || unreadable(format!("VolumeSnapshot {namespace}/{name}"));
    let Some(mut own) = api.get_opt(name).await.map_err(failed())? else { return Ok(None) };
    let Some(instant) = own.labels().get(LABEL_INSTANT) else { return Ok(None) };
    let selector = ListParams::default().labels(&format!("{LABEL_INSTANT}={instant}"));
    let mut members = api.list(&selector).await.map_err(failed())?.items;
    if members.iter().any(|member| member.annotations().contains_key(ANNOTATION_INSTANT_MISSED)) {
        return Ok(None);
    }
    // Without a VolumeSnapshotContent, no call would ever delete its snapshot.
    members.retain(|member| {
        member.uid() == own.uid()
            || member.data["status"]["boundVolumeSnapshotContentName"].is_string()
    });
    let age = own.creation_timestamp().map(|made| Timestamp::now().duration_since(made.0));
    let is_patient = age.is_some_and(|age| age < PATIENCE);
    let expected = own.annotations().get(ANNOTATION_INSTANT_LEN).and_then(|len| len.parse().ok());
    if is_patient && Some(members.len()) < expected {
        let reason = "it waits for the other VolumeSnapshots of its instant".to_owned();
        return Err(CsiError::Pending { what: format!("snapshot {}", request.name), reason });
    }
    members.retain(|member| member.metadata.deletion_timestamp.is_none());
    match take_all(context, (claims, cluster), request, &own, &members).await {
        Ok(taken) => Ok(taken.into_iter().find(|snapshot| snapshot.volume == volume)),
        Err(error) if is_patient => Err(error),
        Err(error) => {
            let why = curve_wire::with_causes(&error);
            own.annotations_mut().insert(ANNOTATION_INSTANT_MISSED.to_owned(), why);
            api.replace(name, &PostParams::default(), &own).await.map_err(failed())?;
            Ok(None)
        }
    }
}

async fn take_all(
    context: &Context,
    (claims, cluster): (&Claims, &Cluster),
    request: &CreateSnapshotRequest,
    own: &DynamicObject,
    members: &[DynamicObject],
) -> Result<Vec<SnapshotInfo>, CsiError> {
    let (namespace, mut wanted) = (own.namespace().unwrap_or_default(), Vec::new());
    // The snapshotter names a snapshot after the UID of its VolumeSnapshot.
    let prefix = request.name.strip_suffix(&own.uid().unwrap_or_default());
    let prefix = prefix
        .ok_or_else(|| CsiError::invalid("name", "does not end with the VolumeSnapshot's UID"))?;
    for member in members {
        let Some(claim) = member.data["spec"]["source"]["persistentVolumeClaimName"].as_str()
        else {
            continue;
        };
        let handle = claims.volume_of(&namespace, claim).await?;
        let Some(handle) = handle.filter(|handle| handle.cluster == cluster.id) else { continue };
        context.check_tenant(cluster, handle.volume, Change::snapshot(&request.parameters)).await?;
        wanted.push((
            handle.volume,
            names::snapshot(&format!("{prefix}{}", member.uid().unwrap_or_default())),
        ));
    }
    let wanted = &Vec::from_iter(wanted.iter().map(|(volume, name)| (*volume, name.as_str())));
    let step = "take the snapshots together";
    context
        .clusters
        .call(cluster, step, |service| async move { service.create_snapshots(wanted).await })
        .await
}
