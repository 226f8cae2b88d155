//! The claims of a cluster that a schedule selects.

use std::collections::BTreeMap;
use std::fmt;

use curve_client::Owners;
use curve_types::{ANNOTATION_SHARED_SNAPSHOT, HANDLE_VERSION, VolumeHandle, VolumeId};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::ListParams;
use kube::core::Selector;
use kube::{Api, Client, Resource, ResourceExt};
use thiserror::Error;

use crate::context::Context;
use crate::context::readiness::{NotReady, Reason};
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::{BLOCK_DRIVER, FILE_DRIVER, source_on};
use crate::kubernetes::notice::Notice;
use crate::kubernetes::request::{RequestError, at};
use crate::protection::backup::LABEL_OWNER;

/// A backup has their names as arguments of one container, and an object holds 1.5 MiB.
const CLAIMS_MAX: usize = 2000;

#[derive(Debug, Error)]
pub enum SelectError {
    #[error("spec.selector: {0}")]
    InvalidSelector(String),
    #[error("spec.selector: selects {count} claims: expected at most {CLAIMS_MAX}")]
    TooMany { count: usize },
    /// `skipped` is empty, or clauses about the matching claims that are left out.
    #[error("spec.selector matches no bound claim of the cluster{skipped}")]
    Nothing { skipped: String },
    #[error("{count} claims are selected{skipped}: protect those otherwise, and exclude them")]
    LeftOut { count: usize, skipped: String },
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for SelectError {
    fn reason(&self) -> Reason {
        match self {
            Self::InvalidSelector(_) | Self::TooMany { .. } => Reason::InvalidSpec,
            Self::Nothing { .. } => Reason::NothingSelected,
            Self::LeftOut { .. } => Reason::ClaimsLeftOut,
            Self::Request(_) => Reason::Waiting,
        }
    }
}

/// The storage of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Volume {
    Block(VolumeId),
    Files(FileVolume),
}

/// A file volume that the CSI driver has provisioned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileVolume {
    pub file_system: VolumeId,
    /// The path of its directory.
    pub directory: String,
    /// The snapshot that a read-only volume has instead of a directory.
    pub snapshot: Option<String>,
}

impl FileVolume {
    /// `None` for a static PersistentVolume, whose directory may have no quota.
    pub fn of(source: &CSIPersistentVolumeSource) -> Option<Self> {
        let fields = Vec::from_iter(source.volume_handle.split('/'));
        let (FILE_DRIVER, &[HANDLE_VERSION, _, file_system, _]) = (&*source.driver, &fields[..])
        else {
            return None;
        };
        let attributes = source.volume_attributes.as_ref()?;
        Some(Self {
            file_system: file_system.parse().ok()?,
            directory: attributes.get("directory")?.clone(),
            snapshot: attributes.get("snapshot").cloned(),
        })
    }
}

/// Unique to the volume. `curve` accepts it after `id:`.
impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block(id) => write!(f, "{id}"),
            Self::Files(FileVolume { file_system, snapshot: Some(name), .. }) => {
                write!(f, "{file_system}@{name}")
            }
            Self::Files(FileVolume { file_system, directory, .. }) => {
                write!(f, "{file_system}{directory}")
            }
        }
    }
}

#[derive(Default)]
pub struct Selection {
    /// By `NAMESPACE/CLAIM`.
    pub volumes: BTreeMap<String, Volume>,
    /// The file volumes that are static.
    skipped: Vec<String>,
    /// Claims whose volume belongs to another tenant than their namespace.
    foreign: Vec<String>,
    /// All of the above, by `NAMESPACE/CLAIM`.
    pub claims: BTreeMap<String, PersistentVolumeClaim>,
}

impl Selection {
    /// Leaves out the claims that a static PersistentVolume has given another tenant's volume.
    pub fn retain_own(&mut self, owners: &Owners) {
        let is_foreign = |name: &String, volume: &mut Volume| {
            let (Volume::Block(id) | Volume::Files(FileVolume { file_system: id, .. })) = volume;
            !owners.allow(name.split('/').next().unwrap_or_default(), *id)
        };
        self.foreign = self.volumes.extract_if(.., is_foreign).map(|(name, _)| name).collect();
    }

    /// Tells the owners of the claims that are left out, who may not be allowed to read the schedule.
    pub async fn warn_left_out(&self, action: &'static str, context: &Context) {
        for (names, why) in [
            (&self.skipped, "it has a static file volume"),
            (&self.foreign, "its volume belongs to another tenant"),
        ] {
            for claim in names.iter().filter_map(|name| self.claims.get(name)) {
                let kind = action.to_lowercase();
                let message = format!("a {kind} schedule selects the claim, but skips it: {why}");
                let notice = Notice::warning("LeftOut", message);
                context.publish_state(&claim.object_ref(&()), action, notice).await;
            }
        }
    }

    /// The message of a schedule's Ready condition. Fails unless it protects all selected claims.
    pub fn describe(&self) -> Result<String, SelectError> {
        let skipped = self.skipped.first().map(|first| {
            let count = self.skipped.len();
            format!("; {count} static file volumes, such as {first}, are left out")
        });
        let foreign = self.foreign.first().map(|first| {
            let count = self.foreign.len();
            format!("; {count} claims with another tenant's volume, such as {first}, are left out")
        });
        let skipped = skipped.unwrap_or_default() + &foreign.unwrap_or_default();
        match self.volumes.len() {
            0 => Err(SelectError::Nothing { skipped }),
            count if skipped.is_empty() => Ok(format!("{count} claims are selected")),
            count => Err(SelectError::LeftOut { count, skipped }),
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
        let volume = match source.volume_handle.parse::<VolumeHandle>() {
            Ok(handle) if source.driver == BLOCK_DRIVER => Some(Volume::Block(handle.volume)),
            _ => FileVolume::of(source).map(Volume::Files),
        };
        // A shared snapshot is for its owner to protect.
        let is_view = matches!(volume, Some(Volume::Files(FileVolume { snapshot: Some(_), .. })));
        if is_view && claim.annotations().contains_key(ANNOTATION_SHARED_SNAPSHOT) {
            continue;
        }
        selection.claims.insert(name.clone(), claim);
        match volume {
            Some(volume) => _ = selection.volumes.insert(name, volume),
            None => selection.skipped.push(name),
        }
    }
    match selection.volumes.len() {
        ..=CLAIMS_MAX => Ok(selection),
        count => Err(SelectError::TooMany { count }),
    }
}
