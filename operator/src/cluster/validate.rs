//! Turns the raw spec into a `ValidatedCluster`, or says which field is wrong. Pure.
//!
//! The API server has already enforced the schema and CEL rules. This module rejects the remaining
//! invalid specs; later steps never read the raw spec.

mod certificates;
mod network;
mod pods;
mod retained;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use curve_api::feature_level::FLOOR;
use curve_types::{ByteSize, METADATA_CLASS, REPLICAS_MIN, parse_duration};
use k8s_openapi::api::core::v1::{ResourceRequirements, Toleration};
use thiserror::Error;

use super::names::ClusterKey;
use super::observe::addresses::MdsAddresses;
use crate::crd::{
    CLUSTER_NAME_MAX, CurveCluster, DataEncryption, DefaultDomain, DeletionPolicy, Image,
    MasterKey, Metaserver, NodeSet, OUT_AFTER_SECS, Placement, Quantity, SCRUB_WINDOW_SECS, Scrub,
};
use crate::pki::authority::Lifetimes;
use storage::{validate_directory, validate_host_devices, validate_log, validate_storage};

pub use certificates::lifetimes_or_default;
pub use network::HostNetwork;
pub use pods::PodOptions;
pub use retained::{validate_device_nodes, validate_retained_volumes};
pub use storage::ValidatedStorage;

/// Default storage size of an MDS: enough for a million volumes, and small enough for any node.
const MDS_SIZE_DEFAULT: ByteSize = ByteSize(1 << 30);
/// Default storage size of a metaserver: about ten million files.
const METASERVER_SIZE_DEFAULT: ByteSize = ByteSize(4 << 30);
/// The WAL, plus the same amount for metadata.
const METASERVER_SIZE_MIN: ByteSize = ByteSize(2 * METASERVER_LOG_SIZE.0);
/// Share of a metaserver's storage used for its WAL. The rest stores metadata.
pub const METASERVER_LOG_SIZE: ByteSize = ByteSize(1 << 30);

/// An invalid field in the spec.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{field}: {problem}")]
pub struct Invalid {
    pub field: String,
    pub problem: String,
}

/// A cluster as the rest of the pipeline sees it: defaults filled in, everything checked.
#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedCluster {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub image: String,
    pub pull_policy: Option<String>,
    pub pods: PodOptions,
    /// `None` for the pod network.
    pub host_network: Option<HostNetwork>,
    pub mds: ValidatedSet,
    pub metaserver: Option<ValidatedSet>,
    pub node_sets: Vec<ValidatedSet>,
    pub out_after: Duration,
    /// Rate limit for rebuilds, in bytes per second.
    pub recovery_rate: Option<ByteSize>,
    /// The same while a server has client IO.
    pub busy_recovery_rate: Option<ByteSize>,
    pub scrub: Option<ScrubWindows>,
    pub data_encryption: Option<DataEncryption>,
    pub master_key: Option<MasterKey>,
    /// The number of cluster keys that it should have had so far.
    pub cluster_key_generation: u32,
    /// Upper bound on the cluster's feature level.
    pub feature_level: Option<u32>,
    pub lifetimes: Lifetimes,
    /// Names of pods whose storage is to be replaced.
    pub replace_disks: BTreeSet<String>,
    pub run_as_non_root: Option<bool>,
    /// Empty until `addresses::ensure` has run.
    pub addresses: MdsAddresses,
}

/// The scrub schedule. The MDS validates the cron expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubWindows {
    pub schedule: String,
    pub window: Duration,
}

/// The desired state of one StatefulSet.
#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedSet {
    pub role: SetRole,
    pub count: u32,
    pub storage: ValidatedStorage,
    /// The spec names no storage, so `storage` follows the first node set.
    pub has_default_storage: bool,
    /// Separate storage for the WAL, of the same kind as `storage`.
    pub log: Option<ValidatedStorage>,
    /// Whether raw disks with foreign signatures are formatted.
    pub wipes: bool,
    pub seccomp_profile: Option<serde_json::Value>,
    /// Whether all pods of the set may run on one node.
    pub shares_nodes: bool,
    pub node_selector: BTreeMap<String, String>,
    pub tolerations: Vec<Toleration>,
    pub resources: Option<ResourceRequirements>,
}

/// The role of a set's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetRole {
    Mds,
    Metaserver,
    Chunkserver { node_set: String, device_class: Option<String> },
}

/// The purpose of a pod's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeKind {
    Data,
    Log,
}

impl ValidatedSet {
    /// A metaserver's records are plain files, so in a directory of the node nothing has to grow.
    pub fn size_is_only_a_limit(&self) -> bool {
        self.role == SetRole::Metaserver && self.storage.is_local()
    }

    /// The volumes of each pod.
    pub fn stores(&self) -> impl DoubleEndedIterator<Item = (VolumeKind, &ValidatedStorage)> {
        std::iter::once((VolumeKind::Data, &self.storage))
            .chain(self.log.iter().map(|log| (VolumeKind::Log, log)))
    }
}

impl SetRole {
    /// Last part of the StatefulSet's name.
    pub fn suffix(&self) -> &str {
        match self {
            Self::Mds => "mds",
            Self::Metaserver => "metaserver",
            Self::Chunkserver { node_set, .. } => node_set,
        }
    }

    /// The device class that pools select by.
    pub fn device_class(&self) -> Option<&str> {
        match self {
            Self::Chunkserver { device_class, .. } => device_class.as_deref(),
            Self::Mds | Self::Metaserver => None,
        }
    }

    /// Value of the component label.
    pub fn component(&self) -> &'static str {
        match self {
            Self::Mds => "mds",
            Self::Metaserver => "metaserver",
            Self::Chunkserver { .. } => "chunkserver",
        }
    }
}

impl ValidatedCluster {
    /// All StatefulSets, in the order in which they are updated.
    pub fn sets(&self) -> impl Iterator<Item = &ValidatedSet> {
        std::iter::once(&self.mds).chain(&self.metaserver).chain(&self.node_sets)
    }

    /// Whether the spec asks for failure domain `disk`.
    pub fn shares_nodes(&self) -> bool {
        self.mds.shares_nodes
    }

    /// The MDS stay on the pod network: they carry no data, and must keep their addresses.
    pub fn host_network_of(&self, set: &ValidatedSet) -> Option<&HostNetwork> {
        self.host_network.as_ref().filter(|_| set.role != SetRole::Mds)
    }

    /// Desired number of chunkservers across all node sets.
    pub fn chunkservers(&self) -> u32 {
        self.node_sets.iter().map(|set| set.count).sum()
    }
}

/// Checks `cluster` and fills in defaults; `own_image` is the operator's own.
pub fn validate(cluster: &CurveCluster, own_image: &str) -> Result<ValidatedCluster, Invalid> {
    let spec = &cluster.spec;
    let meta = &cluster.metadata;
    let name = meta.name.clone().unwrap_or_default();
    if name.is_empty() || name.len() > CLUSTER_NAME_MAX {
        return invalid(
            "metadata.name",
            format!("{name:?} must have 1 to {CLUSTER_NAME_MAX} characters"),
        );
    }
    if spec.deletion_policy == DeletionPolicy::Destroy
        && spec.destroy_confirmation.as_deref() != Some(&name)
    {
        return invalid("spec.destroyConfirmation", format!("must be {name:?} for Destroy"));
    }
    if let Some(hold) = spec.feature_level.filter(|hold| *hold < FLOOR) {
        let problem = format!(
            "is {hold}, but this version needs level {FLOOR}: raise or remove it to upgrade \
             the cluster, or go back to the earlier operator"
        );
        return invalid("spec.featureLevel", problem);
    }
    let (image, pull_policy) = validate_image(spec.image.as_ref(), own_image)?;
    let shares_nodes = spec.failure_domain == Some(DefaultDomain::Disk);
    let mut node_sets = Vec::new();
    for (index, set) in spec.node_sets.iter().enumerate() {
        let field = format!("spec.nodeSets[{index}]");
        if spec.node_sets[..index].iter().any(|earlier| earlier.name == set.name) {
            return invalid(&format!("{field}.name"), format!("{:?} is a duplicate", set.name));
        }
        if set.device_class.as_deref() == Some(METADATA_CLASS) {
            let problem = format!("{METADATA_CLASS:?} is reserved for metaservers");
            return invalid(&format!("{field}.deviceClass"), problem);
        }
        node_sets.push(validate_node_set(set, &field, shares_nodes)?);
    }
    validate_host_devices(&node_sets)?;
    let Some(first) = node_sets.first() else {
        return invalid("spec.nodeSets", "needs at least one entry".into());
    };
    let key = ClusterKey { namespace: meta.namespace.clone().unwrap_or_default(), name };
    Ok(ValidatedCluster {
        pods: pods::validate_pod_options(spec, &key)?,
        host_network: network::validate_network(spec.network.as_ref())?,
        namespace: key.namespace,
        name: key.name,
        uid: meta.uid.clone().unwrap_or_default(),
        image,
        pull_policy,
        mds: validate_mds(cluster, first)?,
        metaserver: match &spec.metaserver {
            Some(metaserver) => Some(validate_metaserver(metaserver, first)?),
            None => None,
        },
        node_sets,
        out_after: validate_duration(
            "spec.recovery.outAfter",
            &spec.recovery.out_after,
            OUT_AFTER_SECS,
        )?,
        recovery_rate: match &spec.recovery.bandwidth_limit {
            Some(limit) => Some(validate_size("spec.recovery.bandwidthLimit", limit)?),
            None => None,
        },
        busy_recovery_rate: match &spec.recovery.busy_bandwidth_limit {
            Some(limit) => Some(validate_size("spec.recovery.busyBandwidthLimit", limit)?),
            None => None,
        },
        scrub: spec.scrub.as_ref().map(validate_scrub).transpose()?,
        data_encryption: spec.security.as_ref().and_then(|security| security.data_encryption),
        master_key: spec.security.as_ref().and_then(|security| security.master_key.clone()),
        cluster_key_generation: spec
            .security
            .as_ref()
            .and_then(|it| it.cluster_key_generation)
            .unwrap_or(1),
        feature_level: spec.feature_level,
        lifetimes: certificates::validate_lifetimes(cluster)?,
        replace_disks: spec.replace_disks.iter().map(|name| name.trim().to_owned()).collect(),
        run_as_non_root: spec.run_as_non_root,
        addresses: MdsAddresses::default(),
    })
}

fn validate_mds(cluster: &CurveCluster, first: &ValidatedSet) -> Result<ValidatedSet, Invalid> {
    let mds = &cluster.spec.mds;
    if ![1, 3, 5].contains(&mds.replicas) {
        return invalid("spec.mds.replicas", format!("{} is not 1, 3 or 5", mds.replicas));
    }
    let storage = match &mds.storage {
        Some(storage) => validate_directory(storage, "spec.mds.storage")?,
        None => first.storage.directory_of_size(MDS_SIZE_DEFAULT),
    };
    let Placement { node_selector, tolerations } = mds.placement.clone().unwrap_or_default();
    Ok(ValidatedSet {
        role: SetRole::Mds,
        has_default_storage: mds.storage.is_none(),
        count: mds.replicas.unsigned_abs(),
        storage,
        log: None,
        wipes: false,
        seccomp_profile: None,
        shares_nodes: first.shares_nodes,
        node_selector,
        tolerations,
        resources: mds.resources.clone(),
    })
}

fn validate_metaserver(
    metaserver: &Metaserver,
    first: &ValidatedSet,
) -> Result<ValidatedSet, Invalid> {
    let Metaserver { count, storage, resources, placement } = metaserver.clone();
    if count < REPLICAS_MIN as i32 {
        let problem = format!("{count} is less than {REPLICAS_MIN}, the metadata replica count");
        return invalid("spec.metaserver.count", problem);
    }
    let storage = match storage {
        Some(storage) => validate_directory(&storage, "spec.metaserver.storage")?,
        None => first.storage.directory_of_size(METASERVER_SIZE_DEFAULT),
    };
    if storage.device_size() < METASERVER_SIZE_MIN {
        let problem = format!("{} leaves less than {METASERVER_SIZE_MIN} usable", storage.size());
        return invalid("spec.metaserver.storage", problem);
    }
    let Placement { node_selector, tolerations } = placement.unwrap_or_default();
    Ok(ValidatedSet {
        role: SetRole::Metaserver,
        has_default_storage: metaserver.storage.is_none(),
        count: count.unsigned_abs(),
        storage,
        log: None,
        wipes: false,
        seccomp_profile: None,
        shares_nodes: first.shares_nodes,
        node_selector,
        tolerations,
        resources,
    })
}

fn validate_node_set(
    set: &NodeSet,
    field: &str,
    shares_nodes: bool,
) -> Result<ValidatedSet, Invalid> {
    let name_ok = set.name.starts_with(|c: char| c.is_ascii_lowercase())
        && set.name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
        && set.name.len() <= 20
        && !["mds", "metaserver"].contains(&&*set.name);
    if !name_ok {
        let problem = format!(
            "{:?} must be up to 20 lower-case letters and digits, a letter first, and neither \"mds\" \
             nor \"metaserver\"",
            set.name
        );
        return invalid(&format!("{field}.name"), problem);
    }
    if set.count < 1 {
        return invalid(&format!("{field}.count"), format!("{} is less than 1", set.count));
    }
    let storage = validate_storage(&set.device, &format!("{field}.device"))?;
    let log_field = format!("{field}.logDevice");
    let log = set.log_device.as_ref().map(|log| validate_log(log, &storage, &log_field));
    let log = log.transpose()?;
    let seccomp_profile = set
        .seccomp_profile
        .as_deref()
        .map(crate::kubernetes::security::seccomp_profile)
        .transpose()
        .or_else(|problem| invalid(&format!("{field}.seccompProfile"), problem))?;
    let Placement { node_selector, tolerations } = set.placement.clone().unwrap_or_default();
    Ok(ValidatedSet {
        role: SetRole::Chunkserver {
            node_set: set.name.clone(),
            device_class: set.device_class.clone(),
        },
        count: set.count.unsigned_abs(),
        has_default_storage: false,
        storage,
        log,
        wipes: set.wipe_foreign_signatures == Some(true),
        seccomp_profile,
        shares_nodes,
        node_selector,
        tolerations,
        resources: set.resources.clone(),
    })
}

fn validate_size(field: &str, size: &Quantity) -> Result<ByteSize, Invalid> {
    size.bytes().map_err(|error| Invalid { field: field.into(), problem: error.to_string() })
}

fn validate_duration(
    field: &str,
    text: &str,
    accepted_secs: RangeInclusive<u64>,
) -> Result<Duration, Invalid> {
    parse_duration(text, accepted_secs)
        .or_else(|error| invalid(field, format!("is {text:?}: {error}")))
}

fn validate_scrub(scrub: &Scrub) -> Result<ScrubWindows, Invalid> {
    let window = validate_duration("spec.scrub.window", &scrub.window, SCRUB_WINDOW_SECS)?;
    Ok(ScrubWindows { schedule: scrub.schedule.clone(), window })
}

/// The image reference and pull policy; parts that the spec leaves out are the operator's own.
fn validate_image(image: Option<&Image>, own: &str) -> Result<(String, Option<String>), Invalid> {
    let Some(image) = image else { return Ok((own.into(), None)) };
    let (own_repository, own_tag) = split_image(own);
    let repository = image.repository.as_deref().unwrap_or(own_repository);
    let reference = match (&image.tag, &image.repository, own_tag) {
        (Some(tag), ..) => format!("{repository}:{tag}"),
        (None, None, _) => own.to_owned(),
        (None, Some(_), Some(tag)) => format!("{repository}:{tag}"),
        (None, Some(_), None) => {
            return invalid(
                "spec.image.tag",
                "is required: the operator's image has no tag".into(),
            );
        }
    };
    Ok((reference, image.pull_policy.clone()))
}

/// Repository and tag; an image by digest has no tag. A colon before the last slash is a port.
fn split_image(image: &str) -> (&str, Option<&str>) {
    if let Some((repository, _digest)) = image.split_once('@') {
        return (split_image(repository).0, None);
    }
    match image.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (image, None),
    }
}

fn invalid<T>(field: &str, problem: String) -> Result<T, Invalid> {
    Err(Invalid { field: field.into(), problem })
}

#[cfg(test)]
mod tests;
