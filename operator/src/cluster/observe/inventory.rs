//! Groups a cluster's objects by server, including the servers that have left the spec. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::ByteSize;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, PodSpec};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::dereference::{Observed, pod_of_claim};
use crate::cluster::names::{
    ANNOTATION_BLANK, ANNOTATION_DEVICE_SIZE, ANNOTATION_DISCARD, ANNOTATION_NODE,
};
use crate::cluster::plan::rollout;
use crate::cluster::validate::{SetRole, ValidatedCluster, ValidatedSet, VolumeKind};
use crate::crd::CurveClusterStatus;
use crate::kubernetes::dependents::is_bound;
use crate::kubernetes::pod::node_of;
use crate::kubernetes::stateful_set::replicas;

/// One MDS, metaserver or chunkserver.
#[derive(Debug)]
pub struct Server<'a> {
    /// Of its pod.
    pub name: String,
    /// Of its StatefulSet.
    pub set_name: String,
    pub ordinal: u32,
    /// `None` if the spec no longer asks for this server.
    pub set: Option<&'a ValidatedSet>,
    /// Whether its StatefulSet is scaled to include it.
    pub is_deployed: bool,
    pub pod: Option<&'a Pod>,
    pub data: Store<'a>,
    pub log: Store<'a>,
}

#[derive(Clone, Copy, Debug)]
pub struct Store<'a> {
    /// Only for local storage.
    pub volume: Option<&'a PersistentVolume>,
    pub claim: Option<&'a PersistentVolumeClaim>,
}

impl Store<'_> {
    /// The size that it has been given; `None` if there is no storage yet.
    pub fn size(&self) -> Option<ByteSize> {
        match self.volume {
            Some(volume) => formatted_size(volume),
            None => {
                let claim = self.claim.filter(|claim| is_bound(claim))?;
                requested_size(claim).min(provided_size(claim))
            }
        }
    }
}

impl<'a> Server<'a> {
    pub fn store(&self, kind: VolumeKind) -> Store<'a> {
        match kind {
            VolumeKind::Data => self.data,
            VolumeKind::Log => self.log,
        }
    }

    pub fn is_mds(&self) -> bool {
        self.set.is_some_and(|set| set.role == SetRole::Mds)
    }

    /// Where its local storage is, or else its pod.
    pub fn node(&self) -> Option<&'a String> {
        let local = self.data.volume.and_then(|volume| volume.annotations().get(ANNOTATION_NODE));
        local.or_else(|| node_of(self.pod?))
    }

    /// See `ANNOTATION_DISCARD`.
    pub fn discard_mark(&self) -> Option<&'a String> {
        let of_claim = self.data.claim.map(ResourceExt::annotations);
        self.data.volume.map(ResourceExt::annotations).or(of_claim)?.get(ANNOTATION_DISCARD)
    }

    pub fn is_ready(&self) -> bool {
        self.ready_since().is_some()
    }

    pub fn ready_since(&self) -> Option<Timestamp> {
        rollout::ready_since(self.pod.filter(|pod| pod.metadata.deletion_timestamp.is_none())?)
    }

    pub fn has_storage(&self) -> bool {
        self.data.volume.is_some() || self.data.claim.is_some_and(is_bound)
    }

    /// Whether `spec.replaceDisks` names it, and it still has the storage that was meant.
    pub fn awaits_replacement(&self, cluster: &ValidatedCluster, old: &CurveClusterStatus) -> bool {
        let claim = self.data.claim.and_then(|claim| claim.metadata.uid.as_ref());
        let meant = old.replaced_claims.get(&self.name);
        cluster.replace_disks.contains(&self.name)
            && meant.map_or(!old.cluster_id.is_empty(), |meant| Some(meant) == claim)
    }
}

/// The servers that are wanted, deployed, or being discarded. Other storage was retained from an
/// earlier cluster, and is never touched.
pub fn servers<'a>(cluster: &'a ValidatedCluster, observed: &'a Observed) -> Vec<Server<'a>> {
    let sets: BTreeMap<_, _> = cluster.sets().map(|set| (cluster.set_name(set), set)).collect();
    let volumes: BTreeMap<_, _> =
        observed.volumes.iter().map(|one| (one.name_any(), one)).collect();
    let claims: BTreeMap<_, _> = observed.claims.iter().map(|one| (one.name_any(), one)).collect();
    let wanted = sets.iter().map(|(name, set)| (name.clone(), set.count));
    let deployed = observed.stateful_sets.iter().map(|live| (live.name_any(), replicas(live)));
    let ordinals =
        |(set, count): (String, u32)| (0..count).map(move |ordinal| (set.clone(), ordinal));
    let mut all: BTreeSet<(String, u32)> = wanted.chain(deployed).flat_map(ordinals).collect();
    let of_volumes = volumes.keys().filter_map(|name| name.split('.').nth(2));
    all.extend(of_volumes.chain(observed.claims.iter().map(pod_of_claim)).filter_map(|pod| {
        let (set, ordinal) = pod.rsplit_once('-')?;
        Some((set.to_owned(), ordinal.parse().ok()?))
    }));
    let server = |(set_name, ordinal): (String, u32)| {
        let name = format!("{set_name}-{ordinal}");
        let store = |kind, templates: &[&str]| Store {
            volume: volumes.get(&cluster.volume_of_pod(&name, kind)).copied(),
            claim: templates.iter().find_map(|own| claims.get(&format!("{own}-{name}")).copied()),
        };
        Server {
            set: sets.get(&set_name).copied().filter(|set| ordinal < set.count),
            is_deployed: observed
                .stateful_set(&set_name)
                .is_some_and(|live| ordinal < replicas(live)),
            pod: observed.pod(&name),
            data: store(VolumeKind::Data, &["data", "device"]),
            log: store(VolumeKind::Log, &["log"]),
            name,
            set_name,
            ordinal,
        }
    };
    let counts = |one: &Server<'_>| {
        // While its StatefulSet is being recreated.
        let is_orphan = observed.stateful_set(&one.set_name).is_none()
            && one.pod.is_some_and(|pod| pod.owner_references().is_empty());
        one.set.is_some() || one.is_deployed || is_orphan || one.discard_mark().is_some()
    };
    all.into_iter().map(server).filter(counts).collect()
}

/// Names of the local volumes that an operation owns, and that may differ from the spec.
pub fn volumes_in_transition(
    cluster: &ValidatedCluster,
    observed: &Observed,
    old: &CurveClusterStatus,
) -> BTreeSet<String> {
    let changing = servers(cluster, observed).into_iter().filter(|server| {
        let is_named =
            server.awaits_replacement(cluster, old) && server.data.claim.is_some_and(is_bound);
        server.set.is_none() || server.discard_mark().is_some() || is_named
    });
    let kinds = [VolumeKind::Data, VolumeKind::Log];
    changing
        .flat_map(|server| kinds.map(|kind| cluster.volume_of_pod(&server.name, kind)))
        .collect()
}

/// In the order of `ValidatedSet::stores`.
pub fn claim_templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    set.spec.as_ref().and_then(|spec| spec.volume_claim_templates.as_deref()).unwrap_or_default()
}

/// The size of the group that an MDS is configured for.
pub fn mds_peers(pod: &PodSpec) -> u32 {
    let args = pod.containers.iter().flat_map(|container| container.args.iter().flatten());
    args.filter(|arg| *arg == "--peer").count() as u32
}

pub fn claim_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.storage_class_name.as_deref()
}

pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<ByteSize> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?.0.parse().ok()
}

/// The capacity of a bound claim, which lags behind its request during an expansion.
pub fn provided_size(claim: &PersistentVolumeClaim) -> Option<ByteSize> {
    let provided = claim.status.as_ref().and_then(|it| it.capacity.as_ref()?.get("storage"));
    provided.map_or_else(|| requested_size(claim), |size| size.0.parse().ok())
}

pub fn capacity(volume: &PersistentVolume) -> Option<ByteSize> {
    volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?.0.parse().ok()
}

pub fn formatted_size(volume: &PersistentVolume) -> Option<ByteSize> {
    let annotated = volume.annotations().get(ANNOTATION_DEVICE_SIZE);
    annotated.map_or_else(|| capacity(volume), |size| size.parse().ok())
}

/// See `ANNOTATION_BLANK`.
pub fn is_blank(volume: &PersistentVolume) -> bool {
    volume.annotations().get(ANNOTATION_BLANK).is_some_and(|value| value == "true")
}
