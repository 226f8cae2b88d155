//! Sends the MDS's commands and queries to copysets: finds each leader and retries until a deadline.
//! Callers name a volume by the id of its record, and copysets get the id under which it is stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_types::{CopysetId, DeviceId, Epoch, SessionId, ShardRange, VolumeId};
use curve_wire::auth::{Credentials, Principal, SharedKey};
use curve_wire::chunk::{
    ChunkError, ChunkReply, Command, KIND_PROPOSE, KIND_USAGE, Seal, Usage, decode_reply,
};
use curve_wire::encryption::Encryption;
use curve_wire::pki::Role;
use curve_wire::rpc::Connection;
use curve_wire::with_causes;
use thiserror::Error;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Node;

/// Retry budget of a fence: longer than it takes every copyset to elect a leader after a node
/// failure, shorter than the callers' timeouts.
const FENCE_DEADLINE: Duration = Duration::from_secs(40);
/// All copysets of a snapshot must freeze within this time, measured from before the first request.
/// A freeze lasts at least ten seconds unless thawed, so all copysets are then frozen at once, even
/// with a factor of two between clock rates.
const FREEZE_WINDOW: Duration = Duration::from_secs(5);
/// After this time a thaw is abandoned and the freeze expires by itself.
const THAW_DEADLINE: Duration = Duration::from_secs(5);
/// Pause between two rounds over a copyset's replicas.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Timeout of a copyset's usage query. Short, because a user is waiting for a listing.
const USAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one replica; the next one may know the leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one replica during a freeze, which must fit into `FREEZE_WINDOW`.
const FREEZE_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a command could not be committed in all copysets of a volume.
#[derive(Debug, Error)]
pub enum CommitError {
    #[error("volume {0} no longer exists")]
    Gone(VolumeId),
    #[error("copyset {copyset} did not answer within {within:?}: {last}")]
    Deadline { copyset: CopysetId, within: Duration, last: String },
    #[error("copyset {copyset} has no leader")]
    Leaderless { copyset: CopysetId },
    #[error("freezing the copysets took longer than {FREEZE_WINDOW:?}")]
    Late,
    #[error("copyset {copyset} rejected the command: {error}")]
    Refused { copyset: CopysetId, error: ChunkError },
}

/// The kind, the header and the payload of a request.
pub type Frame = (u16, Bytes, Bytes);

/// Connections to chunkservers, authenticated as the MDS.
pub struct Chunkservers {
    credentials: Credentials,
    connections: Mutex<BTreeMap<DeviceId, Arc<Connection>>>,
}

impl Chunkservers {
    pub fn new(device: DeviceId, chunkserver_key: SharedKey, encryption: &Encryption) -> Self {
        let credentials = Credentials::peer(Principal::Mds { device }, chunkserver_key)
            .with(encryption.towards(Role::Chunkserver));
        Self { credentials, connections: Mutex::new(BTreeMap::new()) }
    }

    /// Connections of their own, for bulk data that must not delay fences.
    pub fn separate(&self) -> Self {
        Self { credentials: self.credentials.clone(), connections: Mutex::default() }
    }

    /// Reads or writes a chunk at its copyset's leader.
    pub async fn transfer(
        &self,
        node: &Node,
        copyset: CopysetId,
        frame: Frame,
    ) -> Result<Bytes, CommitError> {
        let classify = |error| match error {
            ChunkError::NotLeader { .. } | ChunkError::NoSuchCopyset | ChunkError::Unavailable => {
                Outcome::Retry
            }
            _ => Outcome::Fail,
        };
        self.ask_leader(node, copyset, frame, RetryBudget::standard(), classify).await
    }

    async fn ask_leader(
        &self,
        node: &Node,
        copyset: CopysetId,
        frame: Frame,
        budget: RetryBudget,
        classify: impl Fn(ChunkError) -> Outcome,
    ) -> Result<Bytes, CommitError> {
        let RetryBudget { deadline, within, call: timeout } = budget;
        let mut last = "no replica has a known address".to_owned();
        loop {
            let mut targets = targets(node, copyset);
            targets.reverse();
            // Follow at most one leader hint per round, so that two replicas that point at each other
            // cannot keep the third from being asked.
            let mut redirects = 1;
            while let Some((device, address)) = targets.pop() {
                let call = self.call((device, &address), copyset, frame.clone(), timeout);
                let error = match tokio::time::timeout_at(deadline, call).await {
                    Err(_) => return Err(CommitError::Deadline { copyset, within, last }),
                    Ok(Err(message)) => {
                        last = message;
                        continue;
                    }
                    Ok(Ok(Ok(reply))) => return Ok(reply),
                    Ok(Ok(Err(error))) => error,
                };
                match classify(error.clone()) {
                    Outcome::Done => return Ok(Bytes::new()),
                    Outcome::Fail => return Err(CommitError::Refused { copyset, error }),
                    Outcome::Retry => last = error.to_string(),
                }
                if let ChunkError::NotLeader { leader: Some(leader) } = error
                    && let Some(there) = address_of(node, leader).filter(|_| redirects > 0)
                {
                    redirects -= 1;
                    targets.push(there);
                }
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(CommitError::Deadline { copyset, within, last });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn call(
        &self,
        (device, address): (DeviceId, &str),
        copyset: CopysetId,
        (kind, head, payload): Frame,
        timeout: Duration,
    ) -> Result<ChunkReply, String> {
        let connection = self.connection(device, address).await?;
        let call = connection.call(kind, copyset.0, head, payload);
        let frame = match tokio::time::timeout(timeout, call).await {
            Ok(answered) => answered.map_err(|error| error.to_string())?,
            Err(_) => return Err(format!("{address} did not answer within {timeout:?}")),
        };
        decode_reply(&frame.body).map_err(|error| error.to_string())
    }

    async fn connection(&self, device: DeviceId, address: &str) -> Result<Arc<Connection>, String> {
        let known = self.connections.lock().await.get(&device).cloned();
        if let Some(connection) = known.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        // Connect outside the lock, so that an unresponsive device does not block the others.
        let opened = Connection::open(address, &self.credentials, device).await;
        let connection = Arc::new(opened.map_err(|error| with_causes(&error))?);
        let mut connections = self.connections.lock().await;
        connections.retain(|_, other| !other.is_closed());
        connections.insert(device, connection.clone());
        Ok(connection)
    }
}

/// Makes every copyset of the volume reject epochs below `epoch`.
pub async fn fence(node: &Arc<Node>, id: VolumeId, epoch: Epoch) -> Result<(), CommitError> {
    commit_for(node, id, |volume| Command::Fence { volume, min_epoch: epoch }).await
}

/// Makes every copyset of the volume reject requests of `session` below `epoch`.
pub async fn revoke(
    node: &Arc<Node>,
    id: VolumeId,
    session: SessionId,
    epoch: Epoch,
) -> Result<(), CommitError> {
    commit_for(node, id, |volume| Command::Revoke { volume, session, min_epoch: epoch }).await
}

/// Seals or unseals the volume in every copyset.
pub async fn seal(node: &Arc<Node>, id: VolumeId, seal: Seal) -> Result<(), CommitError> {
    commit_for(node, id, |volume| Command::Seal { volume, seal }).await
}

/// Makes every copyset of the volume drop its chunks.
pub async fn delete(node: &Arc<Node>, id: VolumeId) -> Result<(), CommitError> {
    commit_for(node, id, |volume| Command::DeleteVolume { volume }).await
}

/// Makes every copyset of the volume restore it from `snapshot` and reject epochs below `epoch`.
pub async fn restore(
    node: &Arc<Node>,
    id: VolumeId,
    snapshot: VolumeId,
    epoch: Epoch,
) -> Result<(), CommitError> {
    commit_for(node, id, |volume| Command::Restore { volume, snapshot, epoch }).await
}

/// Makes `copyset` hand the chunks of `shards` to the new copyset `to`.
pub async fn split(
    node: &Node,
    copyset: CopysetId,
    to: CopysetId,
    shards: ShardRange,
) -> Result<(), CommitError> {
    let split = Command::Split { to, shards };
    commit(node, copyset, None, &split, RetryBudget::standard()).await
}

/// Freezes each volume in all of its copysets and takes the paired snapshot. On success there was
/// an instant at which all of them rejected writes, so the snapshots are crash-consistent.
pub async fn freeze(node: &Arc<Node>, pairs: &[(VolumeId, VolumeId)]) -> Result<(), CommitError> {
    if let Some(copyset) = leaderless(node, pairs) {
        return Err(CommitError::Leaderless { copyset });
    }
    let budget = RetryBudget::begin(FREEZE_WINDOW, FREEZE_CALL_TIMEOUT);
    let mut commits = JoinSet::new();
    for &(id, snapshot) in pairs {
        spawn_commits(
            node,
            &mut commits,
            id,
            |volume| Command::Snapshot { volume, snapshot },
            budget,
        )?;
    }
    join_commits(commits).await?;
    // `timeout_at` accepts a reply that is ready, even when it is polled after the deadline.
    if Instant::now() > budget.deadline {
        return Err(CommitError::Late);
    }
    Ok(())
}

/// Finds a copyset without a known leader. Freezing the others would only stall writes.
fn leaderless(node: &Node, pairs: &[(VolumeId, VolumeId)]) -> Option<CopysetId> {
    node.with_view(|view| {
        let volumes = pairs.iter().filter_map(|(id, _)| Some((*id, view.state.volumes.get(id)?)));
        volumes
            .flat_map(|(id, volume)| view.state.copysets.of_volume(id, volume))
            .find(|copyset| view.soft_state.leader_of(*copyset, view.now).is_none())
    })
}

/// Resumes writes after a freeze, best effort.
pub async fn thaw(node: &Arc<Node>, pairs: &[(VolumeId, VolumeId)]) {
    let budget = RetryBudget::begin(THAW_DEADLINE, FREEZE_CALL_TIMEOUT);
    let mut commits = JoinSet::new();
    for &(id, snapshot) in pairs {
        // A deleted volume has no blocked writes.
        let _ = spawn_commits(
            node,
            &mut commits,
            id,
            |volume| Command::Thaw { volume, snapshot },
            budget,
        );
    }
    while let Some(committed) = commits.join_next().await {
        if let Err(error) = committed.expect("a commit does not panic and is not cancelled") {
            tracing::warn!(%error, "thaw failed; writes block until the snapshot freeze expires");
        }
    }
}

/// Used bytes of each volume, before replication. Omits the volumes that may be in a copyset that
/// does not reply or is being split, since the new half cannot be queried yet. With `exclusive_of`, it
/// returns only those volumes, with the bytes that they share with no other.
pub async fn usage(node: &Arc<Node>, exclusive_of: &[VolumeId]) -> BTreeMap<VolumeId, u64> {
    let mut queries = JoinSet::new();
    let mut volumes = BTreeMap::new();
    {
        let state = node.state.read();
        let is_wanted = |id| exclusive_of.is_empty() || exclusive_of.contains(id);
        let visible =
            state.volumes.iter().filter(|(id, it)| is_wanted(*id) && !it.is_part_of_move());
        volumes.extend(visible.map(|(id, it)| (*id, (it.stored_as.unwrap_or(*id), it.route()))));
        let routes =
            std::collections::BTreeSet::from_iter(volumes.values().map(|(_, route)| *route));
        let listed = volumes.values().filter(|_| !exclusive_of.is_empty());
        let ids = Bytes::from_iter(listed.flat_map(|(stored_as, _)| stored_as.to_bytes()));
        for (id, copyset) in state.copysets.iter() {
            let (node, id, route) = (node.clone(), *id, state.route_of(*id, copyset));
            let (is_complete, ids) = (copyset.splitting.is_none(), ids.clone());
            if state.pools[&copyset.pool].stores_volumes() && routes.contains(&route) {
                queries.spawn(async move {
                    let usage = tokio::time::timeout(USAGE_TIMEOUT, usage_in(&node, id, ids));
                    (route, if is_complete { usage.await.ok().flatten() } else { None })
                });
            }
        }
    }
    let mut used = Usage::default();
    while let Some(answered) = queries.join_next().await {
        match answered.expect("a usage query does not panic and is not cancelled") {
            (_, Some(Usage(part))) => {
                part.into_iter().for_each(|(id, bytes)| *used.0.entry(id).or_default() += bytes);
            }
            (silent, None) => volumes.retain(|_, (_, route)| *route != silent),
        }
    }
    let used_by = |stored_as| used.0.get(&stored_as).copied().unwrap_or_default();
    volumes.into_iter().map(|(id, (stored_as, _))| (id, used_by(stored_as))).collect()
}

/// `None` if no leader replies.
async fn usage_in(node: &Node, copyset: CopysetId, ids: Bytes) -> Option<Usage> {
    for (device, address) in targets(node, copyset) {
        let request = (KIND_USAGE, ids.clone(), Bytes::new());
        let call = node.chunkservers.call((device, &address), copyset, request, CALL_TIMEOUT);
        if let Ok(Ok(usage)) = call.await {
            return Usage::decode(&usage).ok();
        }
    }
    None
}

/// How long a command is retried.
#[derive(Clone, Copy)]
struct RetryBudget {
    deadline: Instant,
    /// Total time allowed, for error messages.
    within: Duration,
    /// Timeout of a call to one replica.
    call: Duration,
}

impl RetryBudget {
    fn begin(within: Duration, call: Duration) -> Self {
        Self { deadline: Instant::now() + within, within, call }
    }

    /// Long enough to outlast an election.
    fn standard() -> Self {
        Self::begin(FENCE_DEADLINE, CALL_TIMEOUT)
    }
}

/// Commits a command in every copyset of a volume. `command` gets the volume's stored id.
async fn commit_for(
    node: &Arc<Node>,
    id: VolumeId,
    command: impl FnOnce(VolumeId) -> Command,
) -> Result<(), CommitError> {
    let mut commits = JoinSet::new();
    spawn_commits(node, &mut commits, id, command, RetryBudget::standard())?;
    join_commits(commits).await
}

async fn join_commits(mut commits: JoinSet<Result<(), CommitError>>) -> Result<(), CommitError> {
    while let Some(committed) = commits.join_next().await {
        committed.expect("a commit does not panic and is not cancelled")?;
    }
    Ok(())
}

fn spawn_commits(
    node: &Arc<Node>,
    commits: &mut JoinSet<Result<(), CommitError>>,
    id: VolumeId,
    command: impl FnOnce(VolumeId) -> Command,
    budget: RetryBudget,
) -> Result<(), CommitError> {
    let (copysets, command) = {
        let state = node.state.read();
        let found = state.volumes.get(&id).ok_or(CommitError::Gone(id))?;
        (state.copysets.of_volume(id, found), command(found.stored_as.unwrap_or(id)))
    };
    for copyset in copysets {
        let (node, command) = (node.clone(), command.clone());
        commits.spawn(async move { commit(&node, copyset, Some(id), &command, budget).await });
    }
    Ok(())
}

/// Commits a command in one copyset.
async fn commit(
    node: &Node,
    copyset: CopysetId,
    volume: Option<VolumeId>,
    command: &Command,
    budget: RetryBudget,
) -> Result<(), CommitError> {
    let (head, payload) = command.encode();
    let classify = |error| classify(node, volume, command, error);
    let frame = (KIND_PROPOSE, head, payload);
    node.chunkservers.ask_leader(node, copyset, frame, budget, classify).await.map(drop)
}

/// What an error reply means.
enum Outcome {
    Done,
    Retry,
    Fail,
}

fn classify(
    node: &Node,
    volume: Option<VolumeId>,
    command: &Command,
    error: ChunkError,
) -> Outcome {
    match (command, error) {
        // The copyset already enforces this epoch or a later one.
        (Command::Fence { min_epoch: wanted, .. }, ChunkError::Fenced { min_epoch })
            if min_epoch >= *wanted =>
        {
            Outcome::Done
        }
        // An earlier attempt has taken it, and it need not be of one instant.
        (Command::Snapshot { snapshot, .. }, ChunkError::Thawed) if is_of_move(node, *snapshot) => {
            Outcome::Done
        }
        // This snapshot can no longer complete.
        (
            Command::Snapshot { .. },
            ChunkError::Deleted | ChunkError::Thawed | ChunkError::NoSpace,
        ) => Outcome::Fail,
        // `Deleted` may refer to the snapshot, in which case the volume still has no data.
        (Command::Restore { .. }, ChunkError::Deleted)
            if volume.is_some_and(|volume| !is_deleting(node, volume)) =>
        {
            Outcome::Fail
        }
        (_, ChunkError::Deleted) => Outcome::Done,
        // Only a state that was restored from a copy lacks the newest seal.
        (Command::Seal { seal, .. }, ChunkError::Stale) if !seal.is_closed() => Outcome::Done,
        (_, ChunkError::BadRequest | ChunkError::Forbidden | ChunkError::Stale) => Outcome::Fail,
        _ => Outcome::Retry,
    }
}

fn is_of_move(node: &Node, snapshot: VolumeId) -> bool {
    node.state.read().volumes.get(&snapshot).is_some_and(|volume| volume.is_part_of_move())
}

fn is_deleting(node: &Node, volume: VolumeId) -> bool {
    node.state.read().volumes.get(&volume).is_none_or(|volume| volume.deleting)
}

/// Replicas to try, the likely leader first.
fn targets(node: &Node, copyset: CopysetId) -> Vec<(DeviceId, String)> {
    let order = node.with_view(|view| {
        let Some(found) = view.state.copysets.get(&copyset) else { return Vec::new() };
        let leader = view.valid_leader_of(copyset, found).map(|(leader, _)| leader);
        let mut order: Vec<DeviceId> = leader.into_iter().collect();
        let mut voters = found.voters.clone();
        voters.sort_by_key(|voter| !view.is_up(*voter));
        order.extend(voters);
        order
    });
    let mut seen = std::collections::BTreeSet::new();
    let fresh = order.into_iter().filter(|device| seen.insert(*device));
    fresh.filter_map(|device| address_of(node, device)).collect()
}

fn address_of(node: &Node, device: DeviceId) -> Option<(DeviceId, String)> {
    let state = node.state.read();
    state.devices.get(&device).map(|found| (device, found.address.clone()))
}
