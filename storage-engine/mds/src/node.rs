//! Shared context of an MDS process: Raft group, applied state, soft state and peers. Enforces that
//! only a leader that has applied its log serves requests.
//!
//! The modules have the parts of a process that are not replicated: its connections (`chunkservers`,
//! `peers`), its local files (`encryption_file`, `feature_level_hold`, `manifests`), and its records in
//! memory (`claims`, `discovery`, `outdated`).

pub mod chunkservers;
pub mod claims;
pub mod discovery;
pub mod encryption_file;
pub mod feature_level_hold;
pub mod manifests;
pub mod outdated;
pub mod peers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use curve_api::proto;
use curve_raft::{ProposeError, ReadError};
use curve_types::{DeviceId, VolumeId};
use curve_wire::encryption::Encryption;
use parking_lot::RwLock;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, watch};
use tonic::{Code, Status};

use self::chunkservers::Chunkservers;
use self::claims::Claims;
use self::encryption_file::EncryptionFile;
use self::feature_level_hold::FeatureLevelHold;
use self::manifests::ManifestFile;
use self::outdated::Outdated;
use self::peers::Peers;
use crate::keys::{ClusterKeys, MasterKeys};
use crate::log::{Answer, Command, WireId, answer, command::Kind};
use crate::state::{Reason, Refusal, State, Volume};
use crate::state_machine::{Replication, SharedState};
use crate::view::{ClusterView, Member, Moment, SoftState, file_room};

pub struct Node {
    pub device: DeviceId,
    pub cluster_name: String,
    pub out_after: Duration,
    pub hold: FeatureLevelHold,
    pub cluster_keys: ClusterKeys,
    pub master_keys: MasterKeys,
    /// Of this process's own connections.
    pub encryption: Encryption,
    pub encryption_file: EncryptionFile,
    pub state: SharedState,
    /// A longer state would not fit into a checkpoint or a Raft snapshot.
    pub state_bytes_max: u64,
    /// Of this process's own device.
    pub growth: Mutex<Option<proto::PendingGrowth>>,
    pub peers: Arc<Peers>,
    pub chunkservers: Chunkservers,
    pub claims: Claims,
    pub manifests: ManifestFile,
    /// The zones of Kubernetes nodes, as the operator last reported them.
    pub node_zones: RwLock<std::collections::BTreeMap<String, String>>,
    pub group: Arc<dyn Replication>,
    pub topology: watch::Sender<Option<Arc<proto::Topology>>>,
    /// Wakes the leader's loop before its next tick.
    pub wake: Notify,
    /// Held by the schedulers from planning to commit, and by the requests that an older plan would
    /// undo: a forced recovery, and a new schedule of metadata copies.
    pub planning: tokio::sync::Mutex<()>,
    /// Held from the check of a command against the file data until its commit.
    provisioning: AsyncMutex<()>,
    pub outdated: Outdated,
    /// Why this leader does not serve its state yet; see `plan::floor`.
    pub floor_obstacle: Mutex<Option<String>>,
    soft_state: Mutex<SoftState>,
    /// Per-volume locks, taken to fence, restore or freeze a volume. They keep an attach request
    /// and the leader loop from committing the same epoch twice, and a snapshot from capturing a
    /// half-finished fence or restore.
    volume_locks: Mutex<BTreeMap<VolumeId, Weak<AsyncMutex<()>>>>,
    /// The term for which this process serves as the leader; 0 while it does not.
    serving: AtomicU64,
    started: Instant,
}

/// Arguments of `Node::new`.
pub struct Parts {
    pub device: DeviceId,
    pub cluster_name: String,
    pub out_after: Duration,
    pub hold: FeatureLevelHold,
    pub manifests: ManifestFile,
    pub cluster_keys: ClusterKeys,
    pub master_keys: MasterKeys,
    pub encryption: Encryption,
    pub encryption_file: EncryptionFile,
    pub state: SharedState,
    pub state_bytes_max: u64,
    pub peers: Arc<Peers>,
    pub group: Arc<dyn Replication>,
}

impl Node {
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts {
            device,
            cluster_name,
            out_after,
            hold,
            manifests,
            cluster_keys,
            master_keys,
            encryption,
            encryption_file,
            state,
            state_bytes_max,
            peers,
            group,
        } = parts;
        Arc::new(Self {
            device,
            state_bytes_max,
            cluster_name,
            out_after,
            hold,
            chunkservers: Chunkservers::new(device, cluster_keys.chunkservers.clone(), &encryption),
            encryption,
            encryption_file,
            cluster_keys,
            master_keys,
            state,
            peers,
            group,
            growth: Mutex::default(),
            claims: Claims::default(),
            manifests,
            node_zones: Default::default(),
            topology: watch::Sender::new(None),
            wake: Notify::new(),
            planning: tokio::sync::Mutex::default(),
            provisioning: AsyncMutex::default(),
            outdated: Outdated::default(),
            floor_obstacle: Mutex::default(),
            soft_state: Mutex::new(SoftState::default()),
            volume_locks: Mutex::default(),
            serving: AtomicU64::new(0),
            started: Instant::now(),
        })
    }

    pub fn now(&self) -> Moment {
        self.started.elapsed()
    }

    /// The names of all keys that this process has.
    pub fn key_names(&self) -> Vec<String> {
        [self.cluster_keys.names(), self.master_keys.names()].concat()
    }

    pub fn encryption_report(&self) -> proto::EncryptionReport {
        let is_declined = self.encryption_file.mode() == Some(proto::EncryptionMode::Disabled);
        proto::EncryptionReport { is_declined, ..self.encryption.report() }
    }

    pub fn soft_state(&self) -> MutexGuard<'_, SoftState> {
        self.soft_state.lock()
    }

    /// Takes the volume's lock, which serializes commands to its copysets.
    pub async fn lock_volume(&self, volume: VolumeId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.volume_locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(volume, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Runs a pure function on the current `ClusterView`.
    pub fn with_view<T>(&self, inspect: impl FnOnce(ClusterView<'_>) -> T) -> T {
        let (state, soft_state) = (self.state.read(), self.soft_state());
        let (now, out_after, now_unix_ms) = (self.now(), self.out_after, unix_ms());
        inspect(ClusterView { state: &state, soft_state: &soft_state, now, now_unix_ms, out_after })
    }

    /// The MDS group, as its leader sees it.
    pub fn members(&self) -> Vec<Member> {
        let members = BTreeMap::clone(&self.state.read().members);
        let member = |(name, device): (String, DeviceId)| {
            let leader = device == self.device;
            let description = self
                .peers
                .last_description(&name)
                .filter(|description| description.device_id == device.to_wire());
            let encryption = match leader {
                true => Some(self.encryption_report()),
                false => description.as_ref().and_then(|description| description.encryption),
            };
            let growth = match leader {
                true => self.growth.lock().clone(),
                false => description.as_ref().and_then(|description| description.growth.clone()),
            };
            let (build, hold) = match description {
                _ if leader => (Some(proto::Build::own()), self.hold.level()),
                Some(description) => (
                    Some(proto::Build::reported(description.build)),
                    description.feature_level_hold,
                ),
                None => (None, None),
            };
            Member { name, device, up: build.is_some(), leader, build, hold, encryption, growth }
        };
        members.into_iter().map(member).collect()
    }

    /// Starts serving as the leader of `term`, with empty soft state.
    pub fn begin_serving(&self, term: u64) {
        *self.soft_state() = SoftState::begin(self.now());
        self.serving.store(term, Ordering::Release);
    }

    pub fn end_serving(&self) {
        self.serving.store(0, Ordering::Release);
        self.topology.send_replace(None);
        self.floor_obstacle.lock().take();
    }

    /// The current term if this process serves as the leader. A local check only.
    pub fn leader_term(&self) -> Result<u64, Status> {
        let leadership = *self.group.leadership().borrow();
        self.outdated.check(leadership.term)?;
        let serving = self.serving.load(Ordering::Acquire);
        if leadership.is_leader && serving == leadership.term {
            return Ok(serving);
        }
        Err(self.floor_obstacle.lock().clone().map_or_else(not_leader, Status::unavailable))
    }

    /// Like `leader_term`, followed by a read barrier: the applied state then contains every
    /// command acknowledged before the call.
    pub async fn confirm_leadership(&self) -> Result<u64, Status> {
        let term = self.leader_term()?;
        match self.group.read_barrier().await {
            Ok(()) => Ok(term),
            Err(ReadError::NotLeader { .. }) => Err(not_leader()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Executes a client's mutation, deduplicated by request id.
    pub async fn mutate(&self, request_id: &Bytes, kind: Kind) -> Result<answer::Kind, Status> {
        validate_request_id(request_id)?;
        self.leader_term()?;
        let provisions = matches!(
            kind,
            Kind::CreateVolume(_)
                | Kind::ResizeVolume(_)
                | Kind::BeginMove(_)
                | Kind::ChangePolicy(_)
        );
        if !(provisions && self.soft_state().file_room.has_file_data()) {
            return self.propose(request_id.clone(), kind).await;
        }
        let _guard = self.provisioning.lock().await;
        self.with_view(|view| view.state.check_provisioning(file_room::capacity(view), &kind))
            .map_err(status)?;
        self.propose(request_id.clone(), kind).await
    }

    /// Executes an internal command, which has no request id.
    pub async fn command(&self, kind: Kind) -> Result<answer::Kind, Status> {
        self.propose(Bytes::new(), kind).await
    }

    async fn propose(&self, request_id: Bytes, kind: Kind) -> Result<answer::Kind, Status> {
        check_room(&kind, &self.state.read(), self.state_bytes_max)?;
        let command = Command { request_id, now_unix_ms: unix_ms(), kind: Some(kind) };
        let raw =
            self.group.propose(command.encode_to_vec().into()).await.map_err(
                |error| match error {
                    ProposeError::NotLeader { .. } => not_leader(),
                    ProposeError::TooLong(_) => Status::invalid_argument(error.to_string()),
                    _ => Status::unavailable(error.to_string()),
                },
            )?;
        let answer = Answer::decode(raw).map_err(|error| Status::internal(error.to_string()))?;
        match answer.kind {
            Some(answer::Kind::Refused(refused)) => Err(status(Refusal {
                reason: Reason::from_code(refused.code),
                message: refused.message,
            })),
            Some(kind) => {
                self.wake.notify_one();
                Ok(kind)
            }
            None => Err(Status::internal("the MDS state machine returned an empty reply")),
        }
    }
}

pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}

pub fn validate_request_id(request_id: &Bytes) -> Result<(), Status> {
    if request_id.len() == 16 && request_id.iter().any(|byte| *byte != 0) {
        return Ok(());
    }
    let message = format!(
        "request_id has {} bytes: expected 16 that are not all zero, the same for every retry of \
         one request",
        request_id.len()
    );
    Err(Status::invalid_argument(message))
}

/// A follower's reply, on which the client tries the next member.
fn not_leader() -> Status {
    Status::unavailable("not the leader")
}

/// Converts a refusal to a gRPC status.
pub fn status(refusal: Refusal) -> Status {
    let code = match refusal.reason {
        Reason::Invalid => Code::InvalidArgument,
        Reason::NotFound => Code::NotFound,
        Reason::AlreadyExists => Code::AlreadyExists,
        Reason::Precondition => Code::FailedPrecondition,
        Reason::Exhausted => Code::ResourceExhausted,
        Reason::Forbidden => Code::PermissionDenied,
        Reason::NotReady => Code::Unavailable,
    };
    Status::new(code, refusal.message)
}

pub fn not_found(what: &str, name: impl std::fmt::Display) -> Status {
    Status::not_found(format!("{what} {name} does not exist"))
}

/// Refuses new volumes and snapshots beyond what a state of `bytes_max` has room for.
fn check_room(kind: &Kind, state: &State, bytes_max: u64) -> Result<(), Status> {
    /// More than a new record takes with the longest names.
    const RECORD_BYTES_MAX: usize = 1024;
    let added = match kind {
        Kind::CreateVolume(_) | Kind::CreateFileSystem(_) => 1,
        Kind::BeginSnapshots(begin) => begin.snapshots.len(),
        _ => return Ok(()),
    };
    let used: usize = state.volumes.values().map(estimated_bytes).sum();
    // The rest is for devices, copysets, replies and further sessions.
    if (used + added * RECORD_BYTES_MAX) as u64 <= bytes_max / 8 * 7 {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "the cluster has {} volumes and snapshots, and its MDS has no room for more: delete some",
        state.volumes.len()
    )))
}

/// The size of a stored record. Encoding all of them would take too long for each command.
fn estimated_bytes(volume: &Volume) -> usize {
    const NUMBERS_BYTES: usize = 72;
    const ATTACHMENT_BYTES: usize = 96;
    let snapshot = volume.snapshot().map_or(0, |it| it.volume_name.len() + it.name.len());
    let attachments = volume.sessions.len() + volume.publications.len();
    let directories: usize = volume.directories.keys().map(|path| path.len() + 16).sum();
    let settings = volume.all_buckets().map(Message::encoded_len).sum::<usize>()
        + volume.policy().map_or(0, Message::encoded_len)
        + volume.key.as_deref().map_or(0, Message::encoded_len);
    let names = volume.qualified_name().len() + volume.tenant.len() + snapshot;
    NUMBERS_BYTES + names + attachments * ATTACHMENT_BYTES + directories + settings
}

/// Rejects a caller from another cluster with a retryable error: this MDS group may have lost its
/// state, and the caller's data may be needed to restore it.
pub fn check_cluster(state: &State, theirs: &[u8]) -> Result<(), Status> {
    let ours = cluster_id(state)?;
    match theirs == ours.to_bytes() {
        true => Ok(()),
        false => Err(Status::unavailable(format!("this MDS serves another cluster, {ours}"))),
    }
}

/// The cluster's id. A leader always has one, since it forms the cluster before it serves.
pub fn cluster_id(state: &State) -> Result<curve_types::ClusterId, Status> {
    let cluster = state.cluster.as_ref();
    cluster
        .map(|cluster| cluster.id)
        .ok_or_else(|| Status::unavailable("the cluster is not formed yet"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{BeginSnapshot, BeginSnapshots, CreateVolume, VolumeIds};
    use crate::state_copy::tests::cluster_of;

    #[test]
    fn a_full_device_refuses_only_new_volumes_and_snapshots() {
        let snapshots = BeginSnapshots { snapshots: vec![BeginSnapshot::default(); 2] };
        let kinds = [
            Kind::CreateVolume(CreateVolume::default()),
            Kind::BeginSnapshots(snapshots),
            Kind::AbandonSnapshots(VolumeIds::default()),
        ];
        let state = cluster_of(100, 2);
        let used: usize = state.volumes.values().map(estimated_bytes).sum();
        assert!((used * 7 / 8..=used).contains(&state.encode().len()), "{used}");
        let admitted = |room: usize| {
            let bytes_max = ((used + room) * 8 / 7) as u64;
            kinds.each_ref().map(|it| check_room(it, &state, bytes_max).is_ok())
        };
        assert_eq!(
            [2500, 1500, 500].map(admitted),
            [[true; 3], [true, false, true], [false, false, true]]
        );
    }
}
