//! Tells pods and their claims in events why their IO hangs, because their owners usually cannot see
//! the cluster. Each client reports its stall to the MDS when it renews its session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use curve_api::file::host_of;
use curve_api::proto::{FileSystem, Session, Stall, Volume};
use curve_client::FileStore;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::runtime::reflector::Store;
use kube::{Resource, ResourceExt};

use crate::cluster::claims::id_of;
use crate::cluster::{ClusterKey, find_target};
use crate::context::Context;
use crate::crd::CurveCluster;
use crate::kubernetes::dependents::source_on;
use crate::kubernetes::notice::Notice;
use crate::kubernetes::pod::{claims_of, has_ended, node_of};

/// A little longer than the clients take between their reports.
const PERIOD: Duration = Duration::from_secs(15);
/// Longer than a restart of an agent or of the MDS takes.
const SILENCE_MAX: SignedDuration = SignedDuration::from_secs(90);
const ACTION: &str = "IO";

/// Never returns.
pub async fn run(
    clusters: &Store<CurveCluster>,
    volumes: &Store<PersistentVolume>,
    pods: &Store<Pod>,
    context: &Context,
) {
    let mut reporter = Reporter::default();
    loop {
        tokio::time::sleep(PERIOD).await;
        reporter.report(&clusters.state(), &volumes.state(), &pods.state(), context).await;
    }
}

/// Objects by their UID, each with the message for it.
type Warnings = BTreeMap<Option<String>, (ObjectReference, String)>;

#[derive(Default)]
pub struct Reporter {
    /// The warnings of each cluster's last round, by its `NAMESPACE/NAME`.
    warned: BTreeMap<String, Warnings>,
}

impl Reporter {
    /// Warns the pods and claims whose IO hangs, and tells those whose IO has resumed.
    pub async fn report(
        &mut self,
        clusters: &[Arc<CurveCluster>],
        volumes: &[Arc<PersistentVolume>],
        pods: &[Arc<Pod>],
        context: &Context,
    ) {
        let mut before = std::mem::take(&mut self.warned);
        for cluster in clusters {
            let key = ClusterKey::of(cluster).to_string();
            let old = before.remove(&key).unwrap_or_default();
            let Some(causes) = observe(cluster, context).await else {
                self.warned.insert(key, old);
                continue;
            };
            let new = plan(cluster, &causes, volumes, pods);
            for (about, why) in new.values() {
                context.publish_state(about, ACTION, Notice::warning("IoStalled", why)).await;
            }
            for (uid, (about, _)) in old {
                if !new.contains_key(&uid) {
                    let resumed = Notice::normal("IoResumed", "IO no longer waits");
                    context.publish_state(&about, ACTION, resumed).await;
                }
            }
            self.warned.insert(key, new);
        }
    }
}

/// Why IO hangs, by node.
type ByNode = BTreeMap<String, String>;

#[derive(Default)]
struct Causes {
    /// Applies to all volumes of the cluster.
    everywhere: Option<String>,
    /// By the ID of a volume or file system.
    by_id: BTreeMap<Vec<u8>, ByNode>,
    /// By the name of a file system, for static PersistentVolumes.
    by_name: BTreeMap<String, ByNode>,
}

/// `None` if nothing is known, as during an election of the MDS.
async fn observe(cluster: &CurveCluster, context: &Context) -> Option<Causes> {
    let attached = match find_target(cluster, context).await {
        Ok(target) => context.api.attached(&target).await.ok(),
        Err(_) => None,
    };
    if let Some((volumes, file_systems)) = attached {
        return Some(Causes::of(&volumes, &file_systems));
    }
    cluster.status.as_ref()?.conditions.iter().find(|it| {
        it.type_ == "Available"
            && it.reason == "MdsUnreachable"
            && Timestamp::now().duration_since(it.last_transition_time.0) > SILENCE_MAX
    })?;
    let why = format!(
        "the MDS of Curve cluster {} is unreachable, so new pods cannot start, and IO may wait",
        ClusterKey::of(cluster)
    );
    Some(Causes { everywhere: Some(why), ..Causes::default() })
}

impl Causes {
    fn of(volumes: &[Volume], file_systems: &[FileSystem]) -> Self {
        let mut causes = Self::default();
        for volume in volumes {
            let nodes = by_node(&volume.sessions, |stall| describe_volume(volume, stall));
            causes.by_id.insert(volume.id.to_vec(), nodes);
        }
        for found in file_systems {
            let nodes = by_node(&found.mounts, |stall| describe_file_system(found, stall));
            causes.by_name.insert(found.name.clone(), nodes.clone());
            causes.by_id.insert(found.id.to_vec(), nodes);
        }
        causes.by_id.retain(|_, nodes| !nodes.is_empty());
        causes
    }

    fn on(&self, cluster: &CurveCluster, volume: &PersistentVolume, node: &str) -> Option<&String> {
        let attributes = source_on(cluster, volume)?.volume_attributes.as_ref();
        let nodes = || match id_of(cluster, volume) {
            Some(id) => self.by_id.get(&id.to_bytes()[..]),
            None => self.by_name.get(attributes?.get("fileSystem")?),
        };
        self.everywhere.as_ref().or_else(|| nodes()?.get(node))
    }
}

/// A node is silent only if all of its sessions are, because a crash may have left one behind.
fn by_node(sessions: &[Session], describe: impl Fn(Stall) -> Option<String>) -> ByNode {
    let is_live = |session: &&Session| i128::from(session.last_seen_ms) <= SILENCE_MAX.as_millis();
    let live = BTreeSet::from_iter(sessions.iter().filter(is_live).map(|it| host_of(&it.node)));
    let cause = |session: &Session| {
        let node = host_of(&session.node);
        let why = match live.contains(node) {
            true => describe(session.rates?.stall())?,
            false => format!("the Curve agent of node {node} is down, or cannot reach the cluster"),
        };
        Some((node.to_owned(), why))
    };
    sessions.iter().filter_map(cause).collect()
}

fn describe_volume(volume: &Volume, stall: Stall) -> Option<String> {
    let pool = &volume.pool_name;
    Some(match (stall, &volume.local) {
        (Stall::None | Stall::FileData, _) => return None,
        (Stall::Space, _) => format!("writes wait for space, because pool {pool} is full"),
        (Stall::Copyset, Some(place)) => format!(
            "IO waits for chunkserver {}, which has the only replica and is down or unreachable",
            place.chunkserver
        ),
        (Stall::Copyset, None) => format!(
            "IO waits for a quorum, because chunkservers of pool {pool} are down or unreachable"
        ),
    })
}

pub fn describe_file_system(found: &FileSystem, stall: Stall) -> Option<String> {
    Some(match stall {
        Stall::None => return None,
        Stall::Copyset => {
            "IO waits for a quorum, because metaservers are down or unreachable".to_owned()
        }
        Stall::FileData | Stall::Space => format!(
            "IO waits for the file data in {}, which is full, unreachable or without a quorum",
            FileStore::of(found)
        ),
    })
}

fn plan(
    cluster: &CurveCluster,
    causes: &Causes,
    volumes: &[Arc<PersistentVolume>],
    pods: &[Arc<Pod>],
) -> Warnings {
    let mut warnings = Warnings::new();
    if causes.everywhere.is_none() && causes.by_id.is_empty() {
        return warnings;
    }
    // A released volume still refers to its deleted claim, whose name may be in use again.
    let bound = volumes.iter().filter_map(|volume| {
        let phase = volume.status.as_ref()?.phase.as_deref();
        let claim = volume.spec.as_ref()?.claim_ref.as_ref().filter(|_| phase == Some("Bound"))?;
        Some(((claim.namespace.clone(), claim.name.clone()?), (claim, volume)))
    });
    let bound = BTreeMap::from_iter(bound);
    // The same message in any order of the lists, so that the event is not repeated.
    let mut warn = |about: ObjectReference, why: String| {
        let (_, first) = warnings.entry(about.uid.clone()).or_insert((about, why.clone()));
        *first = why.min(first.clone());
    };
    for pod in pods.iter().filter(|pod| !has_ended(pod)) {
        for name in claims_of(pod) {
            if let Some((claim, volume)) = bound.get(&(pod.namespace(), name.clone()))
                && let Some(why) = node_of(pod).and_then(|node| causes.on(cluster, volume, node))
            {
                warn(pod.object_ref(&()), format!("claim {name}: {why}"));
                warn((*claim).clone(), why.clone());
            }
        }
    }
    warnings
}
