//! The claims of a cluster that a schedule selects.

use std::collections::BTreeMap;

use curve_types::{VolumeHandle, VolumeId};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::ListParams;
use kube::core::Selector;
use kube::{Api, Client, ResourceExt};
use thiserror::Error;

use crate::backup::LABEL_OWNER;
use crate::crd::CurveCluster;
use crate::dependents::{BLOCK_DRIVER, source_on};
use crate::readiness::{NotReady, Reason};
use crate::request::{RequestError, at};

/// A backup has their names as arguments of one container, and an object holds 1.5 MiB.
const CLAIMS_MAX: usize = 2000;

#[derive(Debug, Error)]
pub enum SelectError {
    #[error("spec.selector: {0}")]
    InvalidSelector(String),
    #[error("spec.selector: selects {count} claims: expected at most {CLAIMS_MAX}")]
    TooMany { count: usize },
    /// `skipped` is empty, or a clause about the file volumes that match.
    #[error("spec.selector matches no bound block claim of the cluster{skipped}")]
    Nothing { skipped: String },
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for SelectError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidSelector(_) | Self::TooMany { .. } => Reason::InvalidSpec,
            Self::Nothing { .. } => Reason::NothingSelected,
            Self::Request(_) => Reason::Waiting,
        }
    }
}

#[derive(Default)]
pub struct Selection {
    /// By `NAMESPACE/CLAIM`.
    pub volumes: BTreeMap<String, VolumeId>,
    /// The cluster's file volumes, which schedules do not cover.
    skipped: Vec<String>,
}

impl Selection {
    /// The message of a schedule's Ready condition. Fails if there is nothing to protect.
    pub fn describe(&self) -> Result<String, SelectError> {
        let skipped = self.skipped.first().map(|first| {
            format!("; {} file volumes, such as {first}, are left out", self.skipped.len())
        });
        let skipped = skipped.unwrap_or_default();
        match self.volumes.len() {
            0 => Err(SelectError::Nothing { skipped }),
            count => Ok(format!("{count} claims are selected{skipped}")),
        }
    }
}

/// `namespaces` is empty for all.
pub async fn select(
    client: &Client,
    cluster: &CurveCluster,
    selector: &LabelSelector,
    namespaces: &[String],
) -> Result<Selection, SelectError> {
    let invalid = SelectError::InvalidSelector;
    let selector =
        Selector::try_from(selector.clone()).map_err(|error| invalid(error.to_string()))?;
    let claims = match Api::<PersistentVolumeClaim>::all(client.clone())
        .list(&ListParams::default().labels_from(&selector))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 400 => return Err(invalid(status.message)),
        listed => listed.map_err(at("list claims"))?,
    };
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await;
    let volumes = volumes.map_err(at("list PersistentVolumes"))?;
    // By the claim's UID: its `volumeName` is only its author's request.
    let bound = volumes.iter().filter_map(|volume| {
        Some((volume.spec.as_ref()?.claim_ref.as_ref()?.uid.clone()?, source_on(cluster, volume)?))
    });
    let bound = BTreeMap::from_iter(bound);
    let mut selection = Selection::default();
    for claim in claims {
        let namespace = claim.namespace().unwrap_or_default();
        let source = claim.uid().and_then(|uid| bound.get(&uid));
        let is_wanted = (namespaces.is_empty() || namespaces.contains(&namespace))
            && !claim.labels().contains_key(LABEL_OWNER);
        let Some(source) = source.filter(|_| is_wanted) else { continue };
        let name = format!("{namespace}/{}", claim.name_any());
        match source.volume_handle.parse::<VolumeHandle>() {
            Ok(handle) if source.driver == BLOCK_DRIVER => {
                _ = selection.volumes.insert(name, handle.volume)
            }
            _ => selection.skipped.push(name),
        }
    }
    match selection.volumes.len() {
        ..=CLAIMS_MAX => Ok(selection),
        count => Err(SelectError::TooMany { count }),
    }
}
