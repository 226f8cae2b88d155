//! Finds the PersistentVolumes provisioned from a cluster or file system. They block its
//! destruction, because pods may use them now or later.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim,
};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use crate::crd::CurveCluster;
use crate::kubernetes::cluster_key::ClusterKey;

pub const BLOCK_DRIVER: &str = "block.csi.curve.io";
pub const FILE_DRIVER: &str = "file.csi.curve.io";
pub const DRIVERS: [&str; 2] = [BLOCK_DRIVER, FILE_DRIVER];
/// Maximum number of volume names in a message.
const NAMED_MAX: usize = 5;

/// The cluster, and optionally the file system, whose volumes are looked for.
pub struct Scope<'a> {
    pub cluster: &'a ClusterKey,
    pub cluster_id: &'a str,
    pub file_system: Option<&'a str>,
}

impl Scope<'_> {
    fn has(&self, source: &CSIPersistentVolumeSource) -> bool {
        let attribute = |key| source.volume_attributes.as_ref().and_then(|all| all.get(key));
        // A handle issued by the driver contains the cluster ID, which distinguishes clusters of
        // the same name. If the ID is not known yet, match by name: this cluster may have the data.
        let own_handle = source.volume_handle.strip_prefix("1/");
        let is_on_cluster = match own_handle.filter(|_| !self.cluster_id.is_empty()) {
            Some(handle) => handle.split('/').next() == Some(self.cluster_id),
            None => attribute("cluster") == Some(&self.cluster.to_string()),
        };
        DRIVERS.contains(&&*source.driver)
            && is_on_cluster
            && self
                .file_system
                .is_none_or(|name| attribute("fileSystem").is_some_and(|own| own == name))
    }

    /// Names of the matching PersistentVolumes.
    pub async fn dependents(&self, client: &Client) -> Result<Vec<String>, kube::Error> {
        Ok(self.volumes(client).await?.iter().map(ResourceExt::name_any).collect())
    }

    /// The matching PersistentVolumes.
    pub async fn volumes(&self, client: &Client) -> Result<Vec<PersistentVolume>, kube::Error> {
        let volumes: Api<PersistentVolume> = Api::all(client.clone());
        let is_here = |volume: &PersistentVolume| {
            let source = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
            source.is_some_and(|source| self.has(source))
        };
        let all = volumes.list(&ListParams::default()).await?.items;
        Ok(all.into_iter().filter(is_here).collect())
    }
}

/// The CSI source of `volume`, if it was provisioned from `cluster`.
pub fn source_on<'a>(
    cluster: &CurveCluster,
    volume: &'a PersistentVolume,
) -> Option<&'a CSIPersistentVolumeSource> {
    let cluster_id = cluster.status.as_ref().map_or("", |status| &status.cluster_id);
    let scope = Scope { cluster: &ClusterKey::of(cluster), cluster_id, file_system: None };
    volume.spec.as_ref()?.csi.as_ref().filter(|source| scope.has(source))
}

pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some())
}

/// The message that explains why deletion is blocked, or `None` if there are no dependents.
pub fn refusal(dependents: &[String], place: &str) -> Option<String> {
    let named = dependents.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
    (!dependents.is_empty()).then(|| {
        format!(
            "{} PersistentVolumes still use {place} ({named}): delete them, or set deletionPolicy \
             to Retain",
            dependents.len()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_matched_by_handle_or_by_static_attributes() {
        let cluster = ClusterKey { namespace: "curve".into(), name: "demo".into() };
        let (id, other) = ("0a0a0a0a-0000-0000-0000-000000000001", "0b");
        let source = |driver: &str, handle: String, cluster: &str| CSIPersistentVolumeSource {
            driver: driver.into(),
            volume_handle: handle,
            volume_attributes: Some(
                [("cluster", cluster), ("fileSystem", "shared")]
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
            ),
            ..CSIPersistentVolumeSource::default()
        };
        let own = cluster.to_string();
        for (source, is_here) in [
            (source(DRIVERS[0], format!("1/{id}/a"), &own), true),
            (source(DRIVERS[1], format!("1/{other}/a/b"), &own), false),
            (source(DRIVERS[1], "datasets".into(), &own), true),
            (source(DRIVERS[1], "datasets".into(), "other/demo"), false),
            (source("ebs.csi.aws.com", "datasets".into(), &own), false),
        ] {
            let place = |file_system| Scope { cluster: &cluster, cluster_id: id, file_system };
            assert_eq!(place(None).has(&source), is_here, "{source:?}");
            assert_eq!(place(Some("shared")).has(&source), is_here, "{source:?}");
            assert!(!place(Some("other")).has(&source), "{source:?}");
        }
        let unknown = Scope { cluster: &cluster, cluster_id: "", file_system: None };
        assert!(unknown.has(&source(DRIVERS[0], format!("1/{id}/a"), &own)));
        assert!(!unknown.has(&source(DRIVERS[0], format!("1/{id}/a"), "other/demo")));
    }
}
