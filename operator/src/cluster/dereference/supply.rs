//! Reads what the StorageClasses of a cluster can supply, while its claims are growing.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use super::{DereferenceError, Observed, at, list};
use crate::cluster::inventory::{claim_class, claim_templates, requested_size};
use crate::cluster::names::{ClusterKey, LABEL_TRIAL_OF};

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// When a provisioner chooses the zone or the node of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindingMode {
    Immediate,
    WaitForFirstConsumer,
}

/// The input of `operations::supply`.
#[derive(Debug, Default)]
pub struct Supply {
    /// The classes of the cluster's claims that exist and have a provisioner.
    pub dynamic_classes: BTreeMap<String, BindingMode>,
    /// The volumes that any claim may bind.
    pub available: Vec<PersistentVolume>,
    pub trials: Vec<PersistentVolumeClaim>,
    pub trial_jobs: Vec<Job>,
    /// The volumes that were provisioned for `trials`, and would outlive them.
    pub retained: Vec<PersistentVolume>,
}

pub async fn read(
    client: &Client,
    key: &ClusterKey,
    observed: &Observed,
) -> Result<Supply, DereferenceError> {
    let claims = observed.claims.iter().filter(|claim| claim_class(claim) != Some(""));
    let mut supply = Supply::default();
    if claims.clone().next().is_none() {
        return Ok(supply);
    }
    let own = ListParams::default().labels(&format!("{LABEL_TRIAL_OF}={}", key.name));
    supply.trials = list(Api::namespaced(client.clone(), &key.namespace), &own, "claims").await?;
    supply.trial_jobs = list(Api::namespaced(client.clone(), &key.namespace), &own, "Jobs").await?;
    if supply.trials.is_empty() && !claims.clone().any(|claim| is_outgrown(claim, observed)) {
        return Ok(supply);
    }
    for name in BTreeSet::from_iter(claims.filter_map(claim_class)) {
        let class = Api::<StorageClass>::all(client.clone()).get_opt(name).await;
        let class = class.map_err(at("a StorageClass"))?;
        let Some(class) = class.filter(|class| class.provisioner != NO_PROVISIONER) else {
            continue;
        };
        let mode = match class.volume_binding_mode.as_deref() {
            Some("WaitForFirstConsumer") => BindingMode::WaitForFirstConsumer,
            _ => BindingMode::Immediate,
        };
        supply.dynamic_classes.insert(name.to_owned(), mode);
    }
    let all = ListParams::default();
    for volume in list::<PersistentVolume>(Api::all(client.clone()), &all, "volumes").await? {
        let Some(spec) = &volume.spec else { continue };
        // Provisioners name a volume after its claim's UID. Any other volume is the user's.
        let mut uids = supply.trials.iter().filter_map(ResourceExt::uid);
        if uids.any(|uid| volume.name_any().ends_with(&format!("-{uid}"))) {
            let is_retained = spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain");
            supply.retained.extend(is_retained.then_some(volume));
        } else if spec.claim_ref.is_none() && volume.metadata.deletion_timestamp.is_none() {
            supply.available.push(volume);
        }
    }
    Ok(supply)
}

/// Whether the claim is smaller than its template. Its name is `TEMPLATE-SET-ORDINAL`.
fn is_outgrown(claim: &PersistentVolumeClaim, observed: &Observed) -> bool {
    let name = claim.name_any();
    let template = name.split_once('-').and_then(|(template, pod)| {
        let set = observed.stateful_set(pod.rsplit_once('-')?.0)?;
        claim_templates(set).iter().find(|one| one.name_any() == template)
    });
    template.and_then(requested_size) > requested_size(claim)
}
