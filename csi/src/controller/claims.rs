//! Looks up the PersistentVolumeClaims of a volume: what they request, and whose they are.

use std::collections::{BTreeMap, HashMap};

use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type};
use csi_proto::csi::v1::{CreateVolumeRequest, VolumeContentSource};
use curve_types::{ANNOTATION_CLONE_OF, ANNOTATION_SELECTED_NODE, ByteSize, ClusterName, VolumeId};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, ResourceExt};

use crate::clusters::{Cluster, Clusters, SourceError};
use crate::error::CsiError;
use crate::handle::{DirectoryHandle, VolumeHandle};
use crate::parameters::{CLAIM_NAME, CLAIM_NAMESPACE, CLUSTER};

/// Objects per request, which bounds the memory of a listing.
pub(super) const PAGE: u32 = 500;

/// The parameters that the snapshotter adds with `--extra-create-metadata`.
const SNAPSHOT_NAMESPACES: [&str; 2] = [
    "csi.storage.k8s.io/volumesnapshot/namespace",
    "csi.storage.k8s.io/volumegroupsnapshot/namespace",
];

/// The claims of the Kubernetes cluster.
#[derive(Clone)]
pub struct Claims {
    pub(super) client: kube::Client,
}

impl Claims {
    pub fn new(client: kube::Client) -> Self {
        Self { client }
    }

    /// Bytes that the volume's claim requests. `None` unless the PersistentVolume `name` has this
    /// handle and a claim. `name` is the volume's name, which the provisioner gives to both.
    pub async fn request(&self, name: &str, handle: VolumeHandle) -> Result<Option<u64>, CsiError> {
        let volumes = Api::<PersistentVolume>::all(self.client.clone());
        let found = volumes.get_opt(name).await;
        let found = found.map_err(unreadable(format!("PersistentVolume {name}")))?;
        let spec = found.and_then(|volume| volume.spec).unwrap_or_default();
        let is_same = spec.csi.is_some_and(|csi| csi.volume_handle == handle.to_string());
        Ok(self.claim(spec.claim_ref.filter(|_| is_same)).await?.and_then(requested))
    }

    /// The node that the scheduler has chosen for the first pod of a claim that is not bound yet.
    /// The CSI request does not tell it, because all nodes have the same topology.
    pub async fn selected_node(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<String>, CsiError> {
        let claim = self.named(namespace, name).await?;
        Ok(claim.and_then(|claim| claim.metadata.annotations?.remove(ANNOTATION_SELECTED_NODE)))
    }

    /// Gives the request for a staging claim the snapshot that the operator has named on it. Returns the
    /// volume attribute that tells the operator so. For a deleted claim, the call must still succeed,
    /// because only then does the provisioner delete the volume.
    pub async fn add_clone_source(
        &self,
        request: &mut CreateVolumeRequest,
    ) -> Result<Option<(String, String)>, CsiError> {
        let Some((namespace, name)) = staging_claim(request) else { return Ok(None) };
        let claim = self.named(namespace, name).await?;
        let mark = claim.and_then(|mut it| it.annotations_mut().remove_entry(ANNOTATION_CLONE_OF));
        if let Some((_, snapshot_id)) = mark.clone() {
            let snapshot = Type::Snapshot(SnapshotSource { snapshot_id });
            request.volume_content_source = Some(VolumeContentSource { r#type: Some(snapshot) });
        }
        Ok(mark)
    }

    /// The block volume that a claim is bound to.
    pub(super) async fn volume_of(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<VolumeHandle>, CsiError> {
        let Some(claim) = self.named(namespace, name).await? else { return Ok(None) };
        let Some(name) = claim.spec.and_then(|spec| spec.volume_name) else { return Ok(None) };
        let found = Api::<PersistentVolume>::all(self.client.clone()).get_opt(&name).await;
        let spec =
            found.map_err(unreadable(format!("PersistentVolume {name}")))?.and_then(|it| it.spec);
        let spec = spec
            .filter(|spec| spec.claim_ref.as_ref().is_some_and(|it| it.uid == claim.metadata.uid));
        Ok(spec.and_then(|spec| spec.csi?.volume_handle.parse().ok()))
    }

    /// Why a custom resource of this kind, in the namespace of `cluster`, is not ready.
    async fn obstacle(&self, cluster: &Cluster, kind: &str, name: &str) -> Option<String> {
        let (home, cluster) = cluster.label().split_once('/')?;
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("curve.io", "v1alpha1", kind));
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), home, &resource);
        let found = api.get(name).await.ok().filter(|it| it.data["spec"]["cluster"] == cluster)?;
        let mut conditions = found.data["status"]["conditions"].as_array()?.iter();
        let ready = conditions.find(|it| it["type"] == "Ready" && it["status"] == "False")?;
        Some(format!("{kind} {home}/{name} is not ready: {}", ready["message"].as_str()?))
    }

    pub(super) async fn named(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<PersistentVolumeClaim>, CsiError> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
        let found = claims.get_opt(name).await;
        found.map_err(unreadable(format!("PersistentVolumeClaim {namespace}/{name}")))
    }

    async fn claim(
        &self,
        bound: Option<ObjectReference>,
    ) -> Result<Option<PersistentVolumeClaim>, CsiError> {
        let bound = bound.unwrap_or_default();
        let Some((namespace, name)) = bound.namespace.zip(bound.name) else { return Ok(None) };
        let found = self.named(&namespace, &name).await?;
        // A released volume still names its deleted claim, whose name may have been reused.
        Ok(found.filter(|claim| claim.metadata.uid == bound.uid))
    }

    async fn volumes(
        &self,
        is_wanted: impl Fn(&PersistentVolume) -> bool,
    ) -> Result<Vec<PersistentVolume>, CsiError> {
        let api = Api::<PersistentVolume>::all(self.client.clone());
        let (mut found, mut params) = (Vec::new(), ListParams::default().limit(PAGE));
        loop {
            let page = api.list(&params).await.map_err(unreadable("PersistentVolumes".into()))?;
            found.extend(page.items.into_iter().filter(&is_wanted));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(found);
            }
        }
    }

    /// Whether Kubernetes could be requesting `change` on behalf of this PersistentVolume.
    async fn may_request(
        &self,
        volume: PersistentVolume,
        change: Change<'_>,
    ) -> Result<bool, CsiError> {
        let spec = volume.spec.unwrap_or_default();
        Ok(match change {
            Change::Snapshot { .. } => true,
            Change::Delete => {
                spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
                    && volume.status.and_then(|status| status.phase).as_deref() != Some("Bound")
            }
            Change::Expand => self.claim(spec.claim_ref).await?.is_some_and(|claim| {
                let sizes = requested(claim).zip(storage(spec.capacity));
                sizes.is_none_or(|(requested, capacity)| requested > capacity)
            }),
            Change::Modify => self.claim(spec.claim_ref).await?.is_some_and(|claim| {
                let class = claim.spec.and_then(|spec| spec.volume_attributes_class_name);
                class != spec.volume_attributes_class_name
                    || claim.status.is_some_and(|status| status.modify_volume_status.is_some())
            }),
        })
    }
}

/// Maps "not found" to `NotYet`, for the pool or file system of a new volume. If its custom resource
/// exists, the error says why the operator has not created it.
pub async fn not_yet(
    claims: Option<&Claims>,
    cluster: &Cluster,
    (kind, name): (&str, &str),
    error: CsiError,
) -> CsiError {
    match (error.or_not_yet(), claims) {
        (CsiError::NotYet(missing), Some(claims)) => {
            CsiError::NotYet(claims.obstacle(cluster, kind, name).await.unwrap_or(missing))
        }
        (error, _) => error,
    }
}

/// What a CSI request does to existing storage.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// The namespace is that of the VolumeSnapshot, if the sidecar has passed it.
    Snapshot {
        namespace: Option<&'a str>,
    },
    Expand,
    Modify,
    Delete,
}

impl<'a> Change<'a> {
    /// A snapshot or group snapshot with these parameters.
    pub fn snapshot(parameters: &'a HashMap<String, String>) -> Self {
        let namespace = SNAPSHOT_NAMESPACES.iter().find_map(|key| parameters.get(*key));
        Self::Snapshot { namespace: namespace.map(String::as_str) }
    }
}

/// What a volume handle names.
#[derive(Clone, Copy)]
pub enum Storage<'a> {
    Volume(VolumeId),
    Directory(&'a crate::volumes::Directory),
}

impl Storage<'_> {
    fn has_handle(self, text: &str) -> bool {
        match self {
            Self::Volume(id) => text.parse::<VolumeHandle>().is_ok_and(|it| it.volume == id),
            Self::Directory(at) => {
                text.parse::<DirectoryHandle>().is_ok_and(|it| it.directory == *at)
            }
        }
    }
}

/// Whether the operator fills this claim for a restore or a standby. It is in the cluster's namespace, but
/// its storage belongs to the tenant of the user's claim.
fn is_staging(cluster_namespace: &str, namespace: &str, name: &str) -> bool {
    namespace == cluster_namespace && name.starts_with("curve-restore-")
}

/// Refuses a change that a namespace of another tenant may have requested. Only the request for a
/// snapshot names its namespace; the others are matched with the PersistentVolumes of the storage.
pub async fn check_tenant(
    claims: Option<&Claims>,
    (clusters, cluster): (&Clusters, &Cluster),
    storage: Storage<'_>,
    change: Change<'_>,
) -> Result<(), CsiError> {
    let Some(claims) = claims else { return Ok(()) };
    let id = match storage {
        Storage::Volume(id) => id,
        Storage::Directory(at) => at.file_system,
    };
    let owners = clusters
        .call(cluster, "look up the tenant", |service| async move { service.owners(id).await });
    let owners = owners.await?;
    if owners.is_empty() {
        return Ok(());
    }
    if let Change::Snapshot { namespace: Some(namespace) } = change {
        let reason = format!("the tenant of namespace {namespace} does not own this storage");
        return if owners.allow(namespace, id) {
            Ok(())
        } else {
            Err(CsiError::Precondition { reason })
        };
    }
    let foreign_namespace = |volume: &PersistentVolume| {
        let spec = volume.spec.as_ref()?;
        let claim = spec.claim_ref.as_ref()?;
        let namespace = claim.namespace.as_ref()?;
        let (home, _) = cluster.label().split_once('/').unwrap_or_default();
        if is_staging(home, namespace, claim.name.as_deref().unwrap_or_default()) {
            return None;
        }
        let is_same = storage.has_handle(&spec.csi.as_ref()?.volume_handle);
        (is_same && !owners.allow(namespace, id)).then(|| namespace.clone())
    };
    for volume in claims.volumes(|volume| foreign_namespace(volume).is_some()).await? {
        let (name, namespace) = (volume.name_any(), foreign_namespace(&volume).unwrap_or_default());
        if let (Storage::Directory(at), Change::Delete | Change::Modify) = (storage, change) {
            let namespace = &namespace;
            let may_read = clusters.call(cluster, "look up the reader", |service| async move {
                service.may_read(at, namespace).await
            });
            if may_read.await? {
                continue;
            }
        }
        if claims.may_request(volume, change).await? {
            return Err(CsiError::Precondition {
                reason: format!(
                    "PersistentVolume {name} offers this storage to namespace {namespace}, whose tenant \
                     does not own it: remove that PersistentVolume, or run `curve tenant assign`"
                ),
            });
        }
    }
    Ok(())
}

fn requested(claim: PersistentVolumeClaim) -> Option<u64> {
    storage(claim.spec?.resources?.requests)
}

fn storage(resources: Option<BTreeMap<String, Quantity>>) -> Option<u64> {
    resources?.get("storage")?.0.parse::<ByteSize>().ok().map(|size| size.0)
}

pub(super) fn unreadable(place: String) -> impl FnOnce(kube::Error) -> CsiError {
    |source| CsiError::Claim(SourceError::Kubernetes { place, source: Box::new(source) })
}

/// The namespace and the name of the request's claim, if that is a staging claim.
pub fn staging_claim(request: &CreateVolumeRequest) -> Option<(&str, &str)> {
    let [cluster, namespace, name] =
        [CLUSTER, CLAIM_NAMESPACE, CLAIM_NAME].map(|key| request.parameters.get(key));
    let (home, namespace, name) =
        (cluster?.parse::<ClusterName>().ok()?.namespace, namespace?, name?);
    is_staging(&home, namespace, name).then_some((namespace, name))
}
