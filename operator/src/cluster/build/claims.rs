//! A set's claim templates, and the user that can access its storage.
//!
//! Servers on local storage run as root, which owns host directories and device nodes. Existing
//! servers on claims keep their user, because not every volume type honours `fsGroup`.

use kube::ResourceExt;
use serde_json::{Value, json};

use crate::cluster::names::{LABEL_NON_ROOT, claim_template};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::inventory::claim_templates;
use crate::cluster::validate::{ValidatedCluster, ValidatedSet, ValidatedStorage, VolumeKind};
use crate::crd::exact_quantity;
use crate::kubernetes::security;
use crate::kubernetes::stateful_set::pod_template;

/// Those of an existing StatefulSet are immutable.
pub fn templates(cluster: &ValidatedCluster, set: &ValidatedSet, observed: &Observed) -> Value {
    if let Some(live) = observed.stateful_set(&cluster.set_name(set)) {
        return json!(claim_templates(live));
    }
    let non_root = is_non_root(cluster, set, observed);
    set.stores().map(|(kind, storage)| claim(cluster, set, kind, storage, non_root)).collect()
}

pub fn security_context(
    cluster: &ValidatedCluster,
    set: &ValidatedSet,
    observed: &Observed,
) -> Value {
    let mut context = match is_non_root(cluster, set, observed) {
        true => security::non_root_pod(has_raw_disk(set)),
        false => security::root_pod(cluster.run_as_non_root.is_some() && !set.storage.is_local()),
    };
    if let Some(profile) = &set.seccomp_profile {
        context["seccompProfile"] = profile.clone();
    }
    context
}

fn has_raw_disk(set: &ValidatedSet) -> bool {
    set.stores().any(|(_, storage)| storage.is_raw())
}

fn is_non_root(cluster: &ValidatedCluster, set: &ValidatedSet, observed: &Observed) -> bool {
    let live = observed.stateful_set(&cluster.set_name(set)).and_then(pod_template);
    let live = live.or_else(|| observed.pod(&cluster.pod_name(set, 0))?.spec.as_ref());
    let live =
        live.and_then(|pod| pod.security_context.as_ref()?.run_as_user).map(|user| user != 0);
    let first = cluster.claim_name(set, VolumeKind::Data, 0);
    let retained = observed.claims.iter().find(|claim| claim.name_any() == first);
    let retained = retained.map(|claim| claim.labels().contains_key(LABEL_NON_ROOT));
    // The owner of a raw disk depends on the node.
    let default = observed.forbids_root() || !has_raw_disk(set);
    !set.storage.is_local() && cluster.run_as_non_root.or(live).or(retained).unwrap_or(default)
}

fn claim(
    cluster: &ValidatedCluster,
    set: &ValidatedSet,
    kind: VolumeKind,
    storage: &ValidatedStorage,
    non_root: bool,
) -> Value {
    let mut labels = cluster.set_labels(set);
    labels.extend(non_root.then(|| (LABEL_NON_ROOT.into(), "true".into())));
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": claim_template(&set.role, kind), "labels": labels},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": storage.class(),
            "volumeMode": storage.volume_mode(),
            "resources": {"requests": {"storage": exact_quantity(storage.size().0)}},
        },
    })
}
