//! What a backup keeps of its claim, and the claim that a restore makes of that. Pure.

use std::collections::BTreeMap;

use curve_backup::Member;
use curve_types::ByteSize;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use kube::api::ObjectMeta;

/// On a restored claim: the `NAMESPACE/CLAIM` that it is a copy of, the point, and the backup. The last
/// is also on a PersistentVolume that has been filled.
pub const ANNOTATION_SOURCE: &str = "curve.io/source-claim";
pub const ANNOTATION_POINT: &str = "curve.io/recovery-point";
pub const ANNOTATION_BACKUP: &str = "curve.io/restored-from";
/// The UID of the CurveNamespaceRestore that has created a claim.
pub const LABEL_RESTORE: &str = "curve.io/namespace-restore";
/// The labels and annotations that describe the claim's binding or origin, and not its use.
const DROPPED_PREFIXES: [&str; 9] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/",
    "kubectl.kubernetes.io/last-applied-configuration",
    ANNOTATION_SOURCE,
    ANNOTATION_POINT,
    ANNOTATION_BACKUP,
    LABEL_RESTORE,
    super::LABEL_OWNER,
];
/// The CSI driver provisions whole MiB.
const SIZE_UNIT: u64 = 1 << 20;

/// Also applied to what the bucket returns, which is not trusted.
pub fn essentials(claim: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let filter = |all: &BTreeMap<String, String>| {
        let mut kept = all.clone();
        kept.retain(|key, _| !DROPPED_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
        Some(kept).filter(|kept| !kept.is_empty())
    };
    let metadata = ObjectMeta {
        name: claim.metadata.name.clone(),
        namespace: claim.namespace(),
        labels: filter(claim.labels()),
        annotations: filter(claim.annotations()),
        ..ObjectMeta::default()
    };
    let spec = claim.spec.clone().unwrap_or_default();
    let spec = PersistentVolumeClaimSpec {
        data_source: None,
        data_source_ref: None,
        selector: None,
        ..spec
    };
    PersistentVolumeClaim { metadata, spec: Some(spec), status: None }
}

/// The claim that was backed up. `None` if the member has none.
pub fn original(member: &Member) -> Option<PersistentVolumeClaim> {
    Some(essentials(&serde_json::from_slice(&member.claim).ok()?))
}

/// `NAMESPACE/CLAIM`.
pub fn path(claim: &PersistentVolumeClaim) -> String {
    format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any())
}

/// The bytes that the claim's volume gets.
pub fn provisioned_size(claim: &PersistentVolumeClaim) -> u64 {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let requested = requests.and_then(|requests| requests.get("storage")?.0.parse().ok());
    requested.map_or(0, |ByteSize(size)| size.div_ceil(SIZE_UNIT).saturating_mul(SIZE_UNIT))
}

/// An unbound claim like the member's, with room for its data. It still has its old namespace.
pub fn restored(
    member: &Member,
    classes: &BTreeMap<String, String>,
) -> Option<PersistentVolumeClaim> {
    let mut claim = original(member)?;
    let is_too_small = provisioned_size(&claim) < member.size;
    let spec = claim.spec.as_mut()?;
    spec.volume_name = None;
    let class = spec.storage_class_name.take().unwrap_or_default();
    spec.storage_class_name = Some(classes.get(&class).cloned().unwrap_or(class));
    if is_too_small {
        let requests = Some([("storage".to_owned(), Quantity(member.size.to_string()))].into());
        spec.resources = Some(VolumeResourceRequirements { requests, limits: None });
    }
    Some(claim)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restored_claim_has_the_manifest_of_its_original_without_its_binding() {
        let original = json!({
            "metadata": {
                "name": "db", "namespace": "shop", "uid": "1", "finalizers": ["x"],
                "labels": {"app": "pg", LABEL_RESTORE: "2"},
                "annotations": {"team": "a", "pv.kubernetes.io/bind-completed": "yes"},
            },
            "spec": {
                "storageClassName": "old", "accessModes": ["ReadWriteOncePod"], "volumeMode": "Block",
                "volumeName": "pvc-1", "resources": {"requests": {"storage": "1G"}},
                "dataSource": {"kind": "PersistentVolumeClaim", "name": "other"},
            },
        });
        let restore = |size| {
            let member = Member { claim: original.to_string().into(), size, ..Member::default() };
            json!(restored(&member, &[("old".into(), "new".into())].into()))
        };
        let expected = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": "db", "namespace": "shop", "labels": {"app": "pg"}, "annotations": {"team": "a"}},
            "spec": {
                "storageClassName": "new", "accessModes": ["ReadWriteOncePod"], "volumeMode": "Block",
                "resources": {"requests": {"storage": "1G"}},
            },
        });
        assert_eq!(restore(954 << 20), expected);
        assert_eq!(restore(1 << 30)["spec"]["resources"]["requests"]["storage"], "1073741824");
    }
}
