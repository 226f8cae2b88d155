//! The leader loop: forms the cluster or upgrades an old state, runs the schedulers, executes their plan
//! and publishes the topology. Runs in every MDS and idles on followers.
//!
//! The modules have the leader's other work that takes several steps: `key_rotation`, `moves`, `snapshots`, the
//! cleanup of `killed_restores`, and the detection of `reverted` disks.

pub mod key_rotation;
pub mod killed_restores;
mod moves;
pub mod reverted;
pub mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_api::proto;
use curve_bucket::{Bucket, BucketError};
use curve_types::{CopysetId, DeviceId, VolumeId};
use curve_wire::chunk::Seal;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use tracing::{Instrument, Span, info_span};

use self::killed_restores::delete_staging_volumes;
use self::reverted::record_wal_ends;
use crate::log::{self, WireId, command::Kind, ids_to_wire};
use crate::membership;
use crate::node::chunkservers::{self, CommitError};
use crate::node::{Node, not_found};
use crate::plan::{device_map, due_work, encryption, feature_level, floor, plan};
use crate::state::{Copyset, Volume};
use crate::view::{ClusterView, Moment};

/// Interval between scheduler runs when nothing wakes the loop.
const TICK: Duration = Duration::from_millis(500);
/// Back-off after a failed step, so that a group without a quorum is not retried in a busy loop.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Back-off after a failed S3 request: the server is external and may need manual repair.
const BUCKET_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Limit on concurrent volume tasks. Fences that an attach request runs itself do not count.
const VOLUMES_IN_FLIGHT_MAX: usize = 8;
/// How many of those may be retries. A copyset without a quorum can fail its tasks for days, which
/// must not starve other pools.
const RETRIES_IN_FLIGHT_MAX: usize = 4;
/// Limit on concurrent moves to other pools. Their data passes through this process.
const MOVES_IN_FLIGHT_MAX: usize = 2;
/// Back-off after a failed attempt at a move, which may have paused the volume's writes.
const MOVE_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long an operation on a volume waits for a copyset split in its pool.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(20);
const SPLIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until dropped.
pub async fn lead(node: Arc<Node>) {
    let mut leadership = node.group.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_leader {
            tracing::info!(term = now.term, "became the MDS leader");
            serve_term(&node, now.term).await;
            node.end_serving();
            tracing::info!(term = now.term, "lost MDS leadership");
        } else if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Returns when the term is over.
async fn serve_term(node: &Arc<Node>, term: u64) {
    let mut leadership = node.group.leadership();
    let over = |now: &curve_raft::Leadership| !now.is_leader || now.term != term;
    tokio::select! {
        _ = leadership.wait_for(over) => {}
        () = serve_unless_outdated(node, term) => {}
    }
}

/// Runs until dropped. An outdated leader stays the leader, since its followers have the same state.
async fn serve_unless_outdated(node: &Arc<Node>, term: u64) {
    tokio::select! {
        biased;
        () = node.outdated.wait(term) => node.end_serving(),
        () = serve_as_leader(node, term) => {}
    }
    std::future::pending().await
}

async fn serve_as_leader(node: &Arc<Node>, term: u64) {
    let (since, mut logged) = (node.now(), String::new());
    while let Err(status) = prepare_state(node, since).await {
        if status.message() != logged {
            logged = status.message().to_owned();
            tracing::warn!(error = logged, "cannot serve as MDS leader yet; retrying");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    for (name, id) in node.state.read().members.iter() {
        node.peers.learn(*id, name);
    }
    node.begin_serving(term);
    // Apart from the schedulers, which must not wait for Vault.
    tokio::join!(
        schedule(node, term),
        key_rotation::lead(node),
        record_wal_ends(node),
        delete_staging_volumes(node)
    );
}

/// Forms a new cluster, and brings the state to the floor of the feature levels.
async fn prepare_state(node: &Node, leader_since: Moment) -> Result<(), Status> {
    node.group.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
    if node.state.read().cluster.is_none() {
        membership::form_cluster(node).await?;
    }
    let peers = node.peers.others();
    let obstacle = node.with_view(|view| floor::obstacle(view, &peers, leader_since));
    node.floor_obstacle.lock().clone_from(&obstacle);
    if let Some(obstacle) = obstacle {
        return Err(Status::unavailable(obstacle));
    }
    let commands = floor::commands(&node.state.read());
    commit_all(node, commands).await
}

/// Gives a cluster without devices the newest level, before its first server of `build` registers.
/// Until then it stays at the floor, because it may be about to be restored from a copy of that level.
pub async fn start_cluster(node: &Node, build: &proto::Build) -> Result<(), Status> {
    if !node.state.read().devices.is_empty() {
        return Ok(());
    }
    let _planning = node.planning.lock().await;
    let members = node.members();
    let commands = {
        let state = node.state.read();
        let Some(level) = feature_level::plan_start(&state, &members, build) else { return Ok(()) };
        let is_encrypted = encryption::is_default(&state, &members)
            && Feature::EncryptionByDefault.is_enabled_at(level);
        let encrypt = Kind::SetEncryption(proto::EncryptionMode::Enabling.into());
        is_encrypted
            .then_some(encrypt)
            .into_iter()
            .chain([Kind::RaiseFeatureLevel(level)])
            .collect()
    };
    commit_all(node, commands).await
}

async fn commit_all(node: &Node, commands: Vec<Kind>) -> Result<(), Status> {
    for command in commands {
        log_command(&command);
        node.command(command).await?;
    }
    Ok(())
}

async fn schedule(node: &Arc<Node>, term: u64) {
    let tasks = Tasks::default();
    let mut versions = 0u64;
    loop {
        step(node, &tasks).await;
        versions += 1;
        let term_of_cluster = node.state.read().term_of_cluster(term);
        publish_topology(node, term_of_cluster << 32 | versions);
        tokio::select! {
            () = node.wake.notified() => {}
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

async fn step(node: &Arc<Node>, tasks: &Tasks) {
    let planning = node.planning.lock().await;
    let mut due = node.with_view(plan);
    let members = node.members();
    let raise = node.with_view(|view| feature_level::plan_raise(view, &members));
    if node.with_view(|view| encryption::is_due(view, &members)) {
        due.commands.insert(0, Kind::SetEncryption(proto::EncryptionMode::Enabling.into()));
    } else {
        // Raise the level first, while the reports that justify it are fresh.
        due.commands.splice(0..0, raise.map(Kind::RaiseFeatureLevel));
    }
    if node.with_view(|view| encryption::may_require(view, &members)) {
        due.commands.insert(0, Kind::SetEncryption(proto::EncryptionMode::Required.into()));
    }
    {
        let state = node.state.read();
        node.soft_state().retain_known(&state);
    }
    let (work, now) = node.with_view(|view| (due_work(view), view.now));
    node.soft_state().delays.update(work, now);
    for command in due.commands {
        log_command(&command);
        if let Err(status) = node.command(command).await {
            tracing::warn!(error = status.message(), "failed to commit a scheduler command");
        }
    }
    drop(planning);
    if let Err(status) = membership::record_new_voters(node).await {
        tracing::warn!(error = status.message(), "failed to record a new MDS voter");
    }
    // Splits go first: the other tasks wait for them.
    let splits = due.splits.into_iter().map(Task::Split);
    let fences = due.fences.into_iter().map(Task::Fence);
    // Deletions free space for the tasks that follow.
    let deletions = due.deletions.into_iter().map(Task::Delete);
    let restorations = due.restorations.into_iter().map(Task::Restore);
    let buckets = due.buckets.into_iter().map(Task::EmptyBucket);
    let moves = due.moves.into_iter().map(|(volume, target)| Task::Move { volume, target });
    let all = splits.chain(fences).chain(deletions).chain(restorations).chain(buckets);
    tasks.start(node, all.chain(moves).collect());
}

/// Logs a scheduler decision, so that an operator can tell later why data moved.
fn log_command(command: &Kind) {
    let id = |raw: &[u8]| DeviceId::from_wire(raw).unwrap_or_default();
    match command {
        Kind::AddCopysets(add) => {
            tracing::info!(
                pool = add.pool,
                copysets = add.placements.len(),
                "creating the copysets of a pool"
            );
        }
        Kind::RecreateCopyset(recreate) => {
            tracing::warn!(copyset = recreate.copyset, "re-creating a copyset that failed to form");
        }
        Kind::BeginReplacement(log::Replacement { copyset, remove, add }) => {
            let (remove, add) = (id(remove), id(add));
            tracing::info!(copyset, %remove, %add, "starting a replica move or rebuild");
        }
        Kind::AbandonReplacement(log::Replacement { copyset, add, .. }) => {
            tracing::warn!(copyset, add = %id(add), "aborting a replica move or rebuild");
        }
        Kind::ObserveMembership(log::ObservedMembership { copyset, .. }) => {
            tracing::info!(copyset, "copyset membership changed");
        }
        Kind::PreferLeader(log::PreferLeader { copyset, device }) => {
            tracing::info!(copyset, device = %id(device), "changing the preferred leader");
        }
        Kind::BeginSplit(copyset) => tracing::info!(copyset, "splitting a copyset"),
        Kind::RefillCopyset(refill) => {
            tracing::info!(
                copyset = refill.copyset,
                "rebuilding the replicas of a recovered copyset"
            );
        }
        Kind::ForgetDevice(device) => {
            tracing::info!(device = %id(device), "removing a device from the cluster")
        }
        Kind::AbandonSnapshots(log::VolumeIds { ids }) => {
            tracing::warn!(snapshots = ids.len(), "aborting unfinished snapshots");
        }
        Kind::RaiseFeatureLevel(level) => tracing::info!(to = level, "raising the feature level"),
        Kind::UpgradeFileSystem(id) => {
            let file_system = VolumeId::from_wire(id).unwrap_or_default();
            tracing::info!(%file_system, "upgrading a file system to format 1");
        }
        Kind::SetEncryption(mode) => {
            let mode = proto::EncryptionMode::try_from(*mode).unwrap_or_default().name();
            tracing::info!(mode, "switching data and Raft connections to TLS");
        }
        Kind::MoveStep(log::MoveStep { volume_id, kind, .. }) => {
            let volume = VolumeId::from_wire(volume_id).unwrap_or_default();
            tracing::warn!(%volume, step = ?kind, "interrupting a move to another pool");
        }
        Kind::BeginScrub(copyset) => tracing::info!(copyset, "scrubbing a copyset"),
        Kind::EndScrub(end) => log_scrub_result(end),
        _ => {}
    }
}

/// Differing replicas are logged as an error: nothing repairs them automatically.
fn log_scrub_result(end: &log::EndScrub) {
    let log::EndScrub { copyset, number, index, replicas } = end;
    let total = |of: fn(&log::ReplicaFindings) -> u64| replicas.iter().map(of).sum::<u64>();
    let (repaired, unrepaired) = (total(|found| found.repaired), total(|found| found.unrepaired));
    let lost = replicas.iter().map(|found| found.lost).max().unwrap_or(0);
    tracing::info!(copyset, number, repaired, lost, unrepaired, "scrub finished");
    let known = || replicas.iter().filter_map(|found| found.digest);
    if known().any(|digest| Some(digest) != known().next()) {
        let digest = |found: &log::ReplicaFindings| {
            let device = DeviceId::from_wire(&found.device).unwrap_or_default();
            found
                .digest
                .map_or(format!("{device}: none"), |value| format!("{device}: {value:016x}"))
        };
        let digests: Vec<String> = replicas.iter().map(digest).collect();
        let digests = digests.join(", ");
        tracing::error!(
            copyset,
            index,
            digests,
            "scrub found replicas with valid checksums but different data"
        );
    }
}

#[derive(Clone, Copy)]
enum Task {
    Fence(VolumeId),
    Restore(VolumeId),
    Delete(VolumeId),
    EmptyBucket(VolumeId),
    Split(CopysetId),
    Move { volume: VolumeId, target: VolumeId },
}

/// The object that a task works on. At most one task runs per subject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Volume(VolumeId),
    Bucket(VolumeId),
    Copyset(CopysetId),
    /// By its target.
    Move(VolumeId),
}

impl Subject {
    fn is_volume(self) -> bool {
        matches!(self, Self::Volume(_))
    }

    fn is_move(self) -> bool {
        matches!(self, Self::Move(_))
    }

    fn retry_pause(self) -> Duration {
        match self {
            Self::Bucket(_) => BUCKET_RETRY_PAUSE,
            Self::Move(_) => MOVE_RETRY_PAUSE,
            Self::Volume(_) | Self::Copyset(_) => RETRY_PAUSE,
        }
    }
}

impl Task {
    fn span(self) -> Span {
        match self {
            Self::Fence(volume) => info_span!("task", kind = "fence", %volume),
            Self::Restore(volume) => info_span!("task", kind = "restore", %volume),
            Self::Delete(volume) => info_span!("task", kind = "delete", %volume),
            Self::EmptyBucket(file_system) => {
                info_span!("task", kind = "empty_bucket", %file_system)
            }
            Self::Split(copyset) => info_span!("task", kind = "split", %copyset),
            Self::Move { volume, .. } => info_span!("task", kind = "move", %volume),
        }
    }

    fn subject(self) -> Subject {
        match self {
            Self::Fence(volume) | Self::Restore(volume) | Self::Delete(volume) => {
                Subject::Volume(volume)
            }
            Self::EmptyBucket(volume) => Subject::Bucket(volume),
            Self::Split(copyset) => Subject::Copyset(copyset),
            Self::Move { target, .. } => Subject::Move(target),
        }
    }
}

/// Background tasks of the leader. A failed task is planned again.
#[derive(Default)]
struct Tasks {
    status: Arc<Mutex<TaskStatus>>,
    /// Dropped at the end of the term, which aborts the tasks.
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct TaskStatus {
    running: BTreeSet<Subject>,
    /// Time of the last failure, for subjects that still have a task due.
    failed: BTreeMap<Subject, Instant>,
}

impl TaskStatus {
    /// Marks the subject as running, unless it already is or a concurrency limit is reached.
    fn admit(&mut self, subject: Subject) -> bool {
        let is_volume = |subject: &&Subject| subject.is_volume();
        let volumes = self.running.iter().filter(is_volume).count();
        let has_failed = |subject: &Subject| self.failed.contains_key(subject);
        let retries = self.running.iter().filter(is_volume).filter(|s| has_failed(s)).count();
        let moves = self.running.iter().filter(|subject| subject.is_move()).count();
        if subject.is_move() && moves >= MOVES_IN_FLIGHT_MAX {
            return false;
        }
        // Splits are few and other tasks wait for them; a slow S3 server must not occupy the slots of
        // volumes.
        let is_full = volumes >= VOLUMES_IN_FLIGHT_MAX
            || retries >= RETRIES_IN_FLIGHT_MAX && has_failed(&subject);
        !(is_full && subject.is_volume()) && self.running.insert(subject)
    }
}

impl Tasks {
    /// Starts as many tasks as the limits allow: new ones first, then retries in order of their
    /// last failure.
    fn start(&self, node: &Arc<Node>, mut due: Vec<Task>) {
        {
            let mut status = self.status.lock();
            let subjects: BTreeSet<Subject> = due.iter().map(|task| task.subject()).collect();
            status.failed.retain(|subject, _| subjects.contains(subject));
            due.sort_by_key(|task| status.failed.get(&task.subject()).copied());
            due.retain(|task| status.admit(task.subject()));
        }
        due.into_iter().for_each(|task| self.run(node, task));
    }

    fn run(&self, node: &Arc<Node>, task: Task) {
        let subject = task.subject();
        let (node, status) = (node.clone(), self.status.clone());
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        let work = async move {
            let done = match task {
                Task::Fence(volume) => finish_fence(&node, volume).await,
                Task::Restore(volume) => finish_restoration(&node, volume).await,
                Task::Delete(volume) => finish_deletion(&node, volume).await,
                Task::EmptyBucket(volume) => empty_bucket(&node, volume).await,
                Task::Split(copyset) => finish_split(&node, copyset).await,
                Task::Move { volume, target } => moves::run(&node, volume, target).await,
            };
            let has_failed = done.is_err();
            if let Err(status) = done {
                tracing::warn!(
                    ?subject,
                    error = status.message(),
                    "background task failed; retrying"
                );
                tokio::time::sleep(subject.retry_pause()).await;
            }
            let mut status = status.lock();
            status.running.remove(&subject);
            match has_failed {
                true => drop(status.failed.insert(subject, Instant::now())),
                false => drop(status.failed.remove(&subject)),
            }
            drop(status);
            node.wake.notify_one();
        };
        tasks.spawn(work.instrument(task.span()));
    }
}

/// Waits until no copyset of the volume's pool is being split, and returns the volume. No new split
/// begins while the volume has pending work (`State::may_split`).
async fn wait_for_splits(node: &Node, volume: VolumeId) -> Result<Volume, Status> {
    let poll = || -> Result<Option<Volume>, Status> {
        let state = node.state.read();
        let found = state.volumes.get(&volume).ok_or_else(|| not_found("volume", volume))?;
        Ok((!state.copysets.is_splitting(found.pool)).then(|| found.clone()))
    };
    let deadline = Instant::now() + SPLIT_TIMEOUT;
    loop {
        match poll()? {
            Some(found) => return Ok(found),
            None if Instant::now() >= deadline => {
                let message = format!("a copyset of volume {volume} is still being split");
                return Err(Status::unavailable(message));
            }
            None => tokio::time::sleep(SPLIT_POLL_INTERVAL).await,
        }
    }
}

/// Commits the split in the copyset, then records the new copyset in the MDS log.
async fn finish_split(node: &Arc<Node>, id: CopysetId) -> Result<(), Status> {
    let Some((to, shards)) = node.state.read().copysets.running_split(id) else { return Ok(()) };
    chunkservers::split(node, id, to, shards).await.map_err(commit_status)?;
    node.command(Kind::FinishSplit(log::FinishSplit { copyset: id.0, child: to.0 })).await?;
    node.soft_state().split.insert(to, node.now());
    let (first, end) = (shards.first, shards.end);
    tracing::info!(copyset = %id, %to, first, end, "copyset split finished");
    Ok(())
}

/// Makes every copyset of the volume enforce its current epoch, all revocations and the end of a seal, then records
/// that in the MDS log.
pub async fn finish_fence(node: &Arc<Node>, volume: VolumeId) -> Result<(), Status> {
    let _lock = node.lock_volume(volume).await;
    let found = wait_for_splits(node, volume).await?;
    if !found.needs_fence() {
        return Ok(());
    }
    let seal = if found.is_unsealing { found.seal } else { Seal::default() };
    if found.is_unsealing {
        chunkservers::seal(node, volume, seal).await.map_err(commit_status)?;
    }
    if found.fenced_epoch < found.epoch {
        chunkservers::fence(node, volume, found.epoch).await.map_err(commit_status)?;
    }
    // Revoke up to an epoch that the session's key is not valid for.
    let beyond = found.epoch.next_attachment();
    for session in &found.revoking {
        chunkservers::revoke(node, volume, *session, beyond).await.map_err(commit_status)?;
    }
    let revoked = found.revoking.iter().map(|session| session.0).collect();
    let fenced =
        log::Fenced { volume_id: volume.to_wire(), epoch: found.epoch.0, revoked, seal: seal.0 };
    node.command(Kind::Fenced(fenced)).await?;
    Ok(())
}

/// Makes every copyset of the volume restore it from its snapshot and reject older epochs, then
/// records that in the MDS log.
pub async fn finish_restoration(node: &Arc<Node>, volume: VolumeId) -> Result<(), Status> {
    let _lock = node.lock_volume(volume).await;
    let found = wait_for_splits(node, volume).await?;
    let Some((snapshot, epoch)) = found.pending_restore() else { return Ok(()) };
    chunkservers::restore(node, volume, snapshot, epoch).await.map_err(commit_status)?;
    let restored = log::Restored { volume_id: volume.to_wire(), epoch: epoch.0 };
    node.command(Kind::Restored(restored)).await?;
    tracing::info!(%volume, %snapshot, "restored a volume from a snapshot");
    Ok(())
}

async fn finish_deletion(node: &Arc<Node>, volume: VolumeId) -> Result<(), Status> {
    wait_for_splits(node, volume).await?;
    chunkservers::delete(node, volume).await.map_err(commit_status)?;
    node.command(Kind::ForgetVolume(volume.to_wire())).await?;
    tracing::info!(%volume, "freed the chunks of a deleted volume");
    Ok(())
}

async fn empty_bucket(node: &Arc<Node>, volume: VolumeId) -> Result<(), Status> {
    let bucket = node.state.read().volumes.get(&volume).and_then(|volume| volume.bucket().cloned());
    let Some(bucket) = bucket else { return Ok(()) };
    let failed = |error: BucketError| Status::unavailable(error.to_string());
    let bucket = node.cluster_keys.open(&bucket)?;
    Bucket::open(&bucket, volume).map_err(failed)?.delete_all().await.map_err(failed)?;
    node.command(Kind::ForgetBucket(volume.to_wire())).await?;
    tracing::info!(%volume, "deleted a file system's objects from its bucket");
    Ok(())
}

fn commit_status(error: CommitError) -> Status {
    match error {
        CommitError::Gone(_) => Status::not_found(error.to_string()),
        CommitError::Deadline { .. } | CommitError::Leaderless { .. } | CommitError::Late => {
            Status::unavailable(error.to_string())
        }
        CommitError::Refused { .. } => Status::internal(error.to_string()),
    }
}

/// Sends the topology to watchers if it has changed.
fn publish_topology(node: &Node, version: u64) {
    let new = node.with_view(|view| topology(view, version));
    node.topology.send_if_modified(|current| {
        let known = current.as_ref().map_or(0, |current| current.version);
        let same = current.as_deref() == Some(&proto::Topology { version: known, ..new.clone() });
        if !same {
            *current = Some(Arc::new(new.clone()));
        }
        !same
    });
}

fn topology(view: ClusterView<'_>, version: u64) -> proto::Topology {
    let state = view.state;
    let copysets = state.copysets.iter().filter(|(_, copyset)| copyset.active);
    let info = |(id, copyset): (&CopysetId, &Copyset)| proto::CopysetInfo {
        id: id.0,
        pool: state.route_of(*id, copyset),
        shard_first: copyset.shards.first,
        shard_end: copyset.shards.end,
        voters: ids_to_wire(&state.possible_leaders(copyset)),
        leader: view
            .valid_leader_of(*id, copyset)
            .map(|(leader, _)| leader.to_wire())
            .unwrap_or_default(),
    };
    proto::Topology {
        version,
        cluster_id: state.cluster.as_ref().map(|c| c.id.to_wire()).unwrap_or_default(),
        devices: Some(device_map(state)),
        copysets: copysets.map(info).collect(),
        encryption: state.encryption.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_tasks_do_not_starve_others() {
        let volume = |n| Subject::Volume(VolumeId::from_bytes([n; 16]));
        let failed = (0..8).map(|n| (volume(n), Instant::now())).collect();
        let mut status = TaskStatus { failed, ..TaskStatus::default() };
        let admitted = (0..16).filter(|n| status.admit(volume(*n))).collect::<Vec<u8>>();
        assert_eq!(admitted, [0, 1, 2, 3, 8, 9, 10, 11]);
        assert!(!status.admit(volume(0)), "one at a time");
        assert!(status.admit(Subject::Copyset(CopysetId(1))), "no volume stands in its way");
    }
}
