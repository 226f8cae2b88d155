//! Finds the VolumeSnapshot of another namespace that a read-only file claim asks to mount. Kubernetes
//! takes a claim's source only from its own namespace, so both sides agree through annotations.

use csi_proto::csi::v1::CreateVolumeRequest;
use curve_api::policy::DEFAULT_TENANT;
use curve_client::Owners;
use curve_types::{ANNOTATION_SHARED_SNAPSHOT, VolumeId};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, ResourceExt};

use super::claims::{Claims, unreadable};
use crate::error::CsiError;
use crate::parameters::{CLAIM_NAME, CLAIM_NAMESPACE};

/// On the VolumeSnapshot: the tenants that may mount it, separated by commas.
const SHARED_WITH: &str = "curve.io/shared-with";

pub struct SharedSnapshot {
    /// Its CSI ID.
    pub handle: String,
    namespace: String,
    name: String,
    readers: Vec<String>,
}

/// The same for a snapshot that is missing, so that a tenant learns nothing about another's.
fn not_shared(namespace: &str, name: &str) -> CsiError {
    CsiError::NotYet(format!(
        "VolumeSnapshot {namespace}/{name} does not exist, is not ready, or does not list this \
         claim's tenant in its annotation {SHARED_WITH}"
    ))
}

impl SharedSnapshot {
    /// Checks that it is the owner of `file_system` who shares it with the tenant of `reader`, a namespace.
    pub fn check(
        &self,
        owners: &Owners,
        file_system: VolumeId,
        reader: &str,
    ) -> Result<(), CsiError> {
        let tenant = owners.namespaces.get(reader).map_or(DEFAULT_TENANT, String::as_str);
        match owners.allow(&self.namespace, file_system)
            && self.readers.iter().any(|it| it == tenant)
        {
            true => Ok(()),
            false => Err(not_shared(&self.namespace, &self.name)),
        }
    }
}

fn resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", kind))
}

impl Claims {
    /// `None` unless the request's claim has the annotation.
    pub async fn shared_snapshot(
        &self,
        request: &CreateVolumeRequest,
    ) -> Result<Option<SharedSnapshot>, CsiError> {
        let parameters = &request.parameters;
        let Some((namespace, name)) =
            parameters.get(CLAIM_NAMESPACE).zip(parameters.get(CLAIM_NAME))
        else {
            return Ok(None);
        };
        let claim = self.named(namespace, name).await?;
        let Some(wanted) =
            claim.and_then(|mut it| it.annotations_mut().remove(ANNOTATION_SHARED_SNAPSHOT))
        else {
            return Ok(None);
        };
        let is_name = |text: &str| text.split('.').all(curve_types::is_dns_label);
        let parts = wanted.trim().split_once('/').filter(|(of, name)| is_name(of) && is_name(name));
        let invalid = || {
            CsiError::invalid(
                ANNOTATION_SHARED_SNAPSHOT,
                format!("is {wanted:?}: expected NAMESPACE/NAME of a VolumeSnapshot"),
            )
        };
        let (namespace, name) = parts.ok_or_else(invalid)?;
        let found = self.find_snapshot(namespace, name).await;
        let found = found.map_err(unreadable(format!("VolumeSnapshot {namespace}/{name}")))?;
        found.map(Some).ok_or_else(|| not_shared(namespace, name))
    }

    async fn find_snapshot(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<SharedSnapshot>, kube::Error> {
        let snapshots = Api::<DynamicObject>::namespaced_with(
            self.client.clone(),
            namespace,
            &resource("VolumeSnapshot"),
        );
        let Some(snapshot) = snapshots.get_opt(name).await? else { return Ok(None) };
        let Some(bound) = snapshot.data["status"]["boundVolumeSnapshotContentName"].as_str() else {
            return Ok(None);
        };
        let contents =
            Api::<DynamicObject>::all_with(self.client.clone(), &resource("VolumeSnapshotContent"));
        let content =
            contents.get_opt(bound).await?.map(|content| content.data).unwrap_or_default();
        let is_bound =
            content["spec"]["volumeSnapshotRef"]["uid"].as_str() == snapshot.uid().as_deref();
        let readers =
            snapshot.annotations().get(SHARED_WITH).into_iter().flat_map(|list| list.split(','));
        Ok(content["status"]["snapshotHandle"].as_str().filter(|_| is_bound).map(|handle| {
            SharedSnapshot {
                handle: handle.to_owned(),
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                readers: readers.map(|tenant| tenant.trim().to_owned()).collect(),
            }
        }))
    }
}
