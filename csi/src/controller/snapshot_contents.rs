//! Keeps a static VolumeSnapshotContent from deleting the snapshot of another tenant. The request to
//! delete a snapshot does not say whose it is, so it is matched with the contents that have its handle.

use curve_types::VolumeId;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, ResourceExt};
use serde_json::Value;

use super::claims::{Claims, PAGE, unreadable};
use crate::clusters::{Cluster, Clusters};
use crate::error::CsiError;

/// A kind of content, and the JSON pointers to its fields.
pub struct ContentKind {
    group: &'static str,
    /// In order of preference; a cluster serves at least one of them, or lacks the kind.
    versions: &'static [&'static str],
    kind: &'static str,
    static_handle: &'static str,
    namespace: &'static str,
}

pub const SNAPSHOT: ContentKind = ContentKind {
    group: "snapshot.storage.k8s.io",
    versions: &["v1"],
    kind: "VolumeSnapshotContent",
    static_handle: "/spec/source/snapshotHandle",
    namespace: "/spec/volumeSnapshotRef/namespace",
};

pub const GROUP_SNAPSHOT: ContentKind = ContentKind {
    group: "groupsnapshot.storage.k8s.io",
    versions: &["v1", "v1beta2", "v1beta1"],
    kind: "VolumeGroupSnapshotContent",
    static_handle: "/spec/source/groupSnapshotHandles/volumeGroupSnapshotHandle",
    namespace: "/spec/volumeGroupSnapshotRef/namespace",
};

impl ContentKind {
    /// The handle and the namespace of a static content that is being deleted. Its policy may have
    /// changed since the request, and with `Retain` it is gone within moments.
    fn deletion<'a>(&self, content: &'a DynamicObject) -> Option<(&'a str, &'a str)> {
        let text = |pointer| content.data.pointer(pointer).and_then(Value::as_str);
        let is_deleted = content.metadata.deletion_timestamp.is_some();
        text(self.static_handle).zip(text(self.namespace)).filter(|_| is_deleted)
    }

    /// The name and the namespace of each content that asks to delete a snapshot that `is_same`.
    async fn deletions(
        &self,
        claims: &Claims,
        is_same: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, String)>, kube::Error> {
        let mut found = Vec::new();
        for version in self.versions {
            let resource =
                ApiResource::from_gvk(&GroupVersionKind::gvk(self.group, version, self.kind));
            let api = Api::<DynamicObject>::all_with(claims.client.clone(), &resource);
            let mut params = ListParams::default().limit(PAGE);
            loop {
                let page = match api.list(&params).await {
                    Err(kube::Error::Api(status)) if status.code == 404 => break,
                    page => page?,
                };
                for content in &page.items {
                    let deletion = self.deletion(content).filter(|(handle, _)| is_same(handle));
                    found.extend(deletion.map(|(_, of)| (content.name_any(), of.to_owned())));
                }
                params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
                if params.continue_token.is_none() {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }

    /// Refuses a deletion that a content of another tenant's namespace may have requested. `owned` is
    /// the block snapshot, or the file system of a file snapshot.
    pub async fn check_deletion(
        &self,
        claims: Option<&Claims>,
        (clusters, cluster): (&Clusters, &Cluster),
        owned: VolumeId,
        is_same: impl Fn(&str) -> bool,
    ) -> Result<(), CsiError> {
        let Some(claims) = claims else { return Ok(()) };
        let step = "look up the tenant";
        let owners =
            clusters.call(cluster, step, |service| async move { service.owners(owned).await });
        let owners = owners.await?;
        if owners.is_empty() {
            return Ok(());
        }
        let kind = self.kind;
        let deletions =
            self.deletions(claims, is_same).await.map_err(unreadable(format!("{kind}s")))?;
        match deletions.into_iter().find(|(_, namespace)| !owners.allow(namespace, owned)) {
            None => Ok(()),
            Some((name, namespace)) => Err(CsiError::Precondition {
                reason: format!(
                    "{kind} {name} would delete this snapshot for namespace {namespace}, whose tenant \
                     does not own it: set its deletionPolicy to Retain"
                ),
            }),
        }
    }
}
