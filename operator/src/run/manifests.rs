//! Saves copies of a cluster's PersistentVolumes on its MDS, for `curve cluster manifests`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_api::proto::{Manifest, SaveManifestsRequest};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use kube::ResourceExt;
use kube::api::ObjectMeta;
use parking_lot::Mutex;

use crate::cluster::claims::id_of;
use crate::cluster::find_target;
use crate::context::Context;
use crate::crd::CurveCluster;

/// Unchanged copies are saved again after this time, for an MDS that has started blank.
const REPEAT_AFTER: Duration = Duration::from_mins(5);
/// Prefixes of the annotations that the provisioner needs to delete the volume.
const KEPT_ANNOTATIONS: [&str; 2] =
    ["pv.kubernetes.io/provisioned-by", "volume.kubernetes.io/provisioner-deletion-secret"];

#[derive(Default)]
pub struct Saver {
    /// What all MDS of a cluster have stored, and when, by its UID.
    saved: Mutex<HashMap<String, (Vec<Manifest>, Instant)>>,
}

impl Saver {
    pub async fn save(
        &self,
        cluster: &CurveCluster,
        volumes: &[Arc<PersistentVolume>],
        context: &Context,
    ) -> anyhow::Result<()> {
        let mut manifests = Vec::from_iter(volumes.iter().filter_map(|it| manifest(cluster, it)));
        manifests.sort_by(|one, other| one.name.cmp(&other.name));
        let publisher = cluster.uid().unwrap_or_default();
        self.saved.lock().retain(|_, (_, at)| at.elapsed() < REPEAT_AFTER);
        if self.saved.lock().get(&publisher).is_some_and(|(saved, _)| *saved == manifests) {
            return Ok(());
        }
        // After a failure, some MDS may have neither the old copies nor the new ones.
        self.saved.lock().remove(&publisher);
        let request = SaveManifestsRequest { publisher, manifests };
        context.api.save_manifests(&find_target(cluster, context).await?, &request).await?;
        self.saved.lock().insert(request.publisher, (request.manifests, Instant::now()));
        Ok(())
    }
}

fn manifest(cluster: &CurveCluster, volume: &PersistentVolume) -> Option<Manifest> {
    Some(Manifest {
        name: volume.name_any(),
        volume_id: id_of(cluster, volume)?.to_bytes().to_vec().into(),
        json: serde_json::to_string(&for_new_cluster(volume)).ok()?,
        ..Manifest::default()
    })
}

/// Without what only this API server understands. A released volume keeps the UID of its claim, so
/// that it binds no new one.
fn for_new_cluster(volume: &PersistentVolume) -> PersistentVolume {
    let mut annotations = volume.annotations().clone();
    annotations.retain(|key, _| KEPT_ANNOTATIONS.iter().any(|kept| key.starts_with(kept)));
    let metadata = ObjectMeta {
        name: volume.metadata.name.clone(),
        labels: volume.metadata.labels.clone(),
        annotations: Some(annotations),
        ..ObjectMeta::default()
    };
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_released = matches!(phase, Some("Released" | "Failed"));
    let mut spec = volume.spec.clone().unwrap_or_default();
    spec.claim_ref = spec.claim_ref.map(|claim| ObjectReference {
        uid: claim.uid.filter(|_| is_released),
        resource_version: None,
        ..claim
    });
    PersistentVolume { metadata, spec: Some(spec), status: None }
}
