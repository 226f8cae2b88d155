//! Serializes the state for checkpoints and Raft snapshots. Equal states give equal bytes.
//!
//! A stored volume has no kind: a prefix of its name marks the parts of file systems and moves. Names chosen
//! by users contain no slash, so they cannot collide with a prefixed one.

use std::borrow::Cow;
use std::mem::take;

use bytes::Bytes;
use curve_api::feature_level::SUPPORTED;
use curve_types::{ClusterId, CopysetId, DeviceId, Epoch, PoolId, SessionId, ShardRange, VolumeId};
use curve_wire::chunk::Seal;
use prost::Message;
use thiserror::Error;

use super::limits::{load_limits, store_limits};
use super::pools::load_overcommit;
use super::replay::FORMAT_AT_LEVEL_0;
use super::scrubs::{load_findings, store_findings};
use super::{
    AdminState, Cluster, Copyset, Copysets, Device, Devices, EndedScrub, FailureDomain, FileSystem,
    Joining, Members, Move, PausedSchedulers, PendingRestore, Pool, Pools, Publication, ReplyCache,
    RunningScrub, Schedule, Scheduler, Scrub, Scrubs, Session, Snapshot, StandbyRecords, State,
    Tenants, Volume, VolumeKind, Volumes, WalEnds,
};
use crate::log::{self, StoredState, WireId, ids_from_wire, ids_to_wire};

const FORMAT: u32 = 2;
/// The leading bits of a volume's random id select its piece of a copy. With 75,000 volumes and
/// snapshots, a piece has about 18.
const VOLUME_PIECE_BITS: u32 = 12;

const FILE_SYSTEM_PREFIX: &str = "fs/";
const FILE_DATA_PREFIX: &str = "data/";
const FILE_CACHE_PREFIX: &str = "cache/";
const MOVE_TARGET_PREFIX: &str = "move/";
const MOVE_SNAPSHOT_PREFIX: &str = "round/";

/// Why a stored state cannot be decoded.
#[derive(Debug, Error)]
pub enum DecodeError {
    #[error("decode the stored state")]
    Message(#[from] prost::DecodeError),
    #[error("the MDS state has format {0}, but this build reads up to {FORMAT}: run a newer Curve")]
    Format(u32),
    #[error(
        "the cluster is at feature level {0}, but this build supports up to {SUPPORTED}: run a \
         newer Curve"
    )]
    FeatureLevel(u32),
    #[error("the stored state has a malformed {0}")]
    Field(&'static str),
}

impl State {
    pub fn encode(&self) -> Bytes {
        let stored = StoredState {
            volumes: self.volumes.iter().map(store_volume).collect(),
            answered: self.replies.iter().map(store_answered).collect(),
            restore_parts: self.restore_parts.clone().into(),
            wal_ends: self.wal_ends.iter().map(store_wal_end).collect(),
            nodes: (!self.nodes.nodes.is_empty()).then(|| self.nodes.clone()),
            ..self.store_without_volumes()
        };
        stored.encode_to_vec().into()
    }

    /// Encodes a copy of the state in a fixed number of pieces, of which a command changes few.
    /// Protobuf merges concatenated messages, so `decode` reads their concatenation. A copy omits
    /// the reply cache, since requests are not retried across a restore. It omits the ends of the
    /// WALs, so that a restore accepts the disks of a cluster that was reverted as a whole.
    ///
    /// Chunkservers keep pieces across upgrades, so another division needs a feature level.
    pub fn to_pieces(&self) -> Vec<Vec<u8>> {
        let mut rest = self.store_without_volumes();
        let devices = StoredState { devices: take(&mut rest.devices), ..StoredState::default() };
        let copysets = StoredState { copysets: take(&mut rest.copysets), ..StoredState::default() };
        let scrubs = StoredState { scrubs: take(&mut rest.scrubs), ..StoredState::default() };
        let mut pieces = vec![Vec::new(); 1 << VOLUME_PIECE_BITS];
        let mut record = StoredState::default();
        for (id, volume) in self.volumes.iter() {
            let number = u128::from_be_bytes(id.to_bytes()) >> (u128::BITS - VOLUME_PIECE_BITS);
            record.volumes = vec![store_volume((id, volume))];
            pieces[number as usize].extend(record.encode_to_vec());
        }
        pieces.extend([devices, copysets, scrubs, rest].iter().map(Message::encode_to_vec));
        pieces
    }

    /// Encodes a copy of the state in one piece.
    pub fn to_copy(&self) -> Bytes {
        self.to_pieces().concat().into()
    }

    fn store_without_volumes(&self) -> StoredState {
        StoredState {
            format: self.stored_format(FORMAT),
            feature_level: self.feature_level,
            encryption: self.encryption.into(),
            cluster_key: self.cluster_key.clone(),
            retired_keys: self.retired_keys.clone(),
            standby_records: self.standby_records.with_prefix(""),
            cluster_id: self.cluster.as_ref().map(|c| c.id.to_wire()).unwrap_or_default(),
            cluster_name: self.cluster.as_ref().map(|c| c.name.clone()).unwrap_or_default(),
            members: self.members.iter().map(store_member).collect(),
            devices: self.devices.iter().map(store_device).collect(),
            device_map_version: self.devices.map_version(),
            pools: self.pools.iter().map(store_pool).collect(),
            copysets: self.copysets.iter().map(store_copyset).collect(),
            volumes: Vec::new(),
            next_pool: self.pools.next_id(),
            next_copyset: self.copysets.next_id(),
            next_session: self.volumes.next_session(),
            answered: Vec::new(),
            restore_parts: Bytes::new(),
            wal_ends: Vec::new(),
            nodes: None,
            paused_schedulers: self.paused.iter().map(ToString::to_string).collect(),
            scrub_schedule: self.scrubs.schedule().map(store_schedule),
            next_scrub: self.scrubs.next_number(),
            scrubs: self.scrubs.iter().map(store_scrub).collect(),
            version: self.version,
            restorations: self.copysets.restorations().to_vec(),
            tenants: self.tenants.values().cloned().collect(),
        }
    }

    /// Inverse of `encode`. Empty input is the state of a group that has applied nothing.
    pub fn decode(raw: &[u8]) -> Result<Self, DecodeError> {
        if raw.is_empty() {
            return Ok(Self::default());
        }
        let stored = StoredState::decode(raw)?;
        if !(FORMAT_AT_LEVEL_0..=FORMAT).contains(&stored.format) {
            return Err(DecodeError::Format(stored.format));
        }
        if stored.feature_level > SUPPORTED {
            return Err(DecodeError::FeatureLevel(stored.feature_level));
        }
        let state = Self {
            cluster: load_cluster(&stored.cluster_id, stored.cluster_name)?,
            members: load_members(stored.members)?,
            devices: Devices::load(
                load_all(stored.devices, load_device)?,
                stored.device_map_version,
            ),
            wal_ends: WalEnds::load(load_all(stored.wal_ends, load_wal_end)?),
            pools: Pools::load(load_all(stored.pools, load_pool)?, stored.next_pool),
            copysets: Copysets::load(
                load_all(stored.copysets, load_copyset)?,
                stored.next_copyset,
                stored.restorations,
            ),
            volumes: Volumes::load(load_all(stored.volumes, load_volume)?, stored.next_session),
            tenants: Tenants::load(stored.tenants),
            paused: PausedSchedulers::load(load_all(stored.paused_schedulers, load_scheduler)?),
            scrubs: Scrubs::load(
                stored.scrub_schedule.map(load_schedule).transpose()?,
                load_all(stored.scrubs, load_scrub)?,
                stored.next_scrub.max(1),
            ),
            version: stored.version,
            feature_level: stored.feature_level,
            encryption: stored.encryption.try_into().map_err(|_| field("encryption mode"))?,
            nodes: stored.nodes.unwrap_or_default(),
            cluster_key: stored.cluster_key,
            retired_keys: stored.retired_keys,
            standby_records: StandbyRecords::load(stored.standby_records),
            restore_parts: stored.restore_parts.into(),
            replies: load_replies(stored.answered)?,
        };
        state.validate_references()?;
        Ok(state)
    }

    /// Checks the references that `apply` follows by unchecked indexing.
    fn validate_references(&self) -> Result<(), DecodeError> {
        let pools = self.copysets.values().map(|copyset| copyset.pool);
        let pools = pools.chain(self.volumes.values().map(|volume| volume.pool));
        if !pools.into_iter().all(|pool| self.pools.contains_key(&pool)) {
            return Err(field("pool reference"));
        }
        let has_voter = |id| self.copysets.get(&id).is_some_and(|it| !it.voters.is_empty());
        match self.volumes.values().filter_map(|volume| volume.local_copyset).all(has_voter) {
            true => Ok(()),
            false => Err(field("copyset reference")),
        }
    }
}

fn field(name: &'static str) -> DecodeError {
    DecodeError::Field(name)
}

fn load_all<S, T, C: FromIterator<T>>(
    stored: Vec<S>,
    load: fn(S) -> Result<T, DecodeError>,
) -> Result<C, DecodeError> {
    stored.into_iter().map(load).collect()
}

fn load_cluster(id: &[u8], name: String) -> Result<Option<Cluster>, DecodeError> {
    if id.is_empty() {
        return Ok(None);
    }
    Ok(Some(Cluster { id: ClusterId::from_wire(id).ok_or(field("cluster_id"))?, name }))
}

fn load_members(stored: Vec<log::MdsMember>) -> Result<Members, DecodeError> {
    let mut members = Members::default();
    for member in stored {
        members.set(member, true).map_err(|_| field("members"))?;
    }
    Ok(members)
}

fn load_scheduler(name: String) -> Result<Scheduler, DecodeError> {
    Scheduler::from_name(&name).ok_or(field("paused scheduler"))
}

fn load_schedule(stored: log::SetScrubSchedule) -> Result<Schedule, DecodeError> {
    Schedule::new(&stored.schedule, stored.window_secs).map_err(|_| field("scrub schedule"))
}

fn load_replies(stored: Vec<log::Answered>) -> Result<ReplyCache, DecodeError> {
    let mut replies = ReplyCache::default();
    for log::Answered { request_id, kind, answer } in stored {
        replies.insert(request_id, kind, answer.ok_or(field("answered"))?);
    }
    Ok(replies)
}

fn store_member((name, id): (&String, &DeviceId)) -> log::MdsMember {
    log::MdsMember { name: name.clone(), device_id: id.to_wire() }
}

fn store_wal_end((id, batch): (&DeviceId, &u64)) -> log::WalEnd {
    log::WalEnd { device_id: id.to_wire(), batch: *batch }
}

fn load_wal_end(stored: log::WalEnd) -> Result<(DeviceId, u64), DecodeError> {
    Ok((DeviceId::from_wire(&stored.device_id).ok_or(field("device id"))?, stored.batch))
}

fn store_device((id, device): (&DeviceId, &Device)) -> log::StoredDevice {
    let Device { name, host, zone, class, size, capacity, address, superseded, admin_state } =
        device.clone();
    let info = log::DeviceInfo {
        device_id: id.to_wire(),
        name,
        host,
        zone,
        device_class: class,
        size,
        capacity,
        address,
    };
    log::StoredDevice { info: Some(info), superseded, admin_state: admin_state.code() }
}

fn load_device(stored: log::StoredDevice) -> Result<(DeviceId, Device), DecodeError> {
    let info = stored.info.ok_or(field("device"))?;
    let id = DeviceId::from_wire(&info.device_id).ok_or(field("device id"))?;
    let device = Device {
        name: info.name,
        host: info.host,
        zone: info.zone,
        class: info.device_class,
        size: info.size,
        capacity: info.capacity,
        address: info.address,
        superseded: stored.superseded,
        admin_state: AdminState::from_code(stored.admin_state)
            .map_err(|_| field("administrative state"))?,
    };
    Ok((id, device))
}

fn store_pool((id, pool): (&PoolId, &Pool)) -> log::StoredPool {
    let Pool { name, replicas, failure_domain, class, overcommit_percent } = pool.clone();
    let spec = log::CreatePool {
        name,
        replicas,
        failure_domain: failure_domain.code(),
        device_class: class,
        overcommit_percent,
        allows_single_replica: pool.is_local(),
    };
    log::StoredPool { id: id.0, spec: Some(spec) }
}

fn load_pool(stored: log::StoredPool) -> Result<(PoolId, Pool), DecodeError> {
    let spec = stored.spec.ok_or(field("pool"))?;
    let failure_domain =
        FailureDomain::from_code(spec.failure_domain).map_err(|_| field("failure domain"))?;
    let overcommit_percent =
        load_overcommit(spec.overcommit_percent).map_err(|_| field("overcommit"))?;
    let pool = Pool {
        name: spec.name,
        replicas: spec.replicas,
        failure_domain,
        class: spec.device_class,
        overcommit_percent,
    };
    Ok((PoolId(stored.id), pool))
}

fn store_copyset((id, copyset): (&CopysetId, &Copyset)) -> log::StoredCopyset {
    let Copyset {
        pool,
        shards,
        voters,
        active,
        config_index,
        joining,
        splitting,
        split_from,
        recovering,
        discarded,
        first_members,
    } = copyset;
    let discarded: Vec<DeviceId> = discarded.iter().copied().collect();
    log::StoredCopyset {
        id: id.0,
        pool: pool.0,
        shard_first: shards.first,
        shard_end: shards.end,
        voters: ids_to_wire(voters),
        active: *active,
        config_index: *config_index,
        joining_add: joining.map(|joining| joining.add.to_wire()).unwrap_or_default(),
        joining_remove: joining.map(|joining| joining.remove.to_wire()).unwrap_or_default(),
        splitting: splitting.unwrap_or_default().0,
        split_from: split_from.unwrap_or_default().0,
        recovering: *recovering,
        discarded: ids_to_wire(&discarded),
        first_members: *first_members,
    }
}

fn load_copyset(stored: log::StoredCopyset) -> Result<(CopysetId, Copyset), DecodeError> {
    let joining = if stored.joining_add.is_empty() {
        None
    } else {
        let add = DeviceId::from_wire(&stored.joining_add).ok_or(field("joining"))?;
        let remove = DeviceId::from_wire(&stored.joining_remove).ok_or(field("joining"))?;
        Some(Joining { add, remove })
    };
    let copyset = Copyset {
        pool: PoolId(stored.pool),
        shards: ShardRange { first: stored.shard_first, end: stored.shard_end },
        voters: ids_from_wire(&stored.voters).ok_or(field("voters"))?,
        active: stored.active,
        config_index: stored.config_index,
        joining,
        splitting: some_copyset(stored.splitting),
        split_from: some_copyset(stored.split_from),
        recovering: stored.recovering,
        discarded: ids_from_wire(&stored.discarded)
            .ok_or(field("discarded"))?
            .into_iter()
            .collect(),
        first_members: stored.first_members,
    };
    Ok((CopysetId(stored.id), copyset))
}

/// 0 means none: it is the id of the MDS's own group.
fn some_copyset(id: u32) -> Option<CopysetId> {
    (id != 0).then_some(CopysetId(id))
}

impl Volume {
    /// The stored name, which is unique among live volumes of all kinds. Replies and refusals that
    /// can concern any kind show it.
    pub fn qualified_name(&self) -> Cow<'_, str> {
        let prefix = match self.kind {
            VolumeKind::Block { .. } | VolumeKind::Snapshot(_) => return self.name.as_str().into(),
            VolumeKind::FileSystem(_) => FILE_SYSTEM_PREFIX,
            VolumeKind::FileData => FILE_DATA_PREFIX,
            VolumeKind::FileCache => FILE_CACHE_PREFIX,
            VolumeKind::MoveTarget => MOVE_TARGET_PREFIX,
            VolumeKind::MoveSnapshot => MOVE_SNAPSHOT_PREFIX,
        };
        format!("{prefix}{}", self.name).into()
    }

    /// Differs from `name` only for a snapshot of file data, whose name includes the qualified name
    /// of its origin.
    pub fn unqualified_name(&self) -> &str {
        split_prefix(&self.name).1
    }
}

/// The prefix of a stored name, which may be empty, and the rest.
fn split_prefix(stored: &str) -> (&'static str, &str) {
    let prefixes = [
        FILE_SYSTEM_PREFIX,
        FILE_DATA_PREFIX,
        FILE_CACHE_PREFIX,
        MOVE_TARGET_PREFIX,
        MOVE_SNAPSHOT_PREFIX,
    ];
    let split = |prefix| Some((prefix, stored.strip_prefix(prefix)?));
    prefixes.into_iter().find_map(split).unwrap_or(("", stored))
}

/// Takes the name and the fields of its kind out of a stored volume.
fn load_kind(stored: &mut log::StoredVolume) -> Result<(String, VolumeKind), DecodeError> {
    let (prefix, name) = split_prefix(&stored.name);
    if let Some(log::StoredSnapshot { volume_id, volume_name, name, ready, limits }) =
        stored.snapshot.take()
    {
        let volume = VolumeId::from_wire(&volume_id).ok_or(field("snapshot"))?;
        let limits = limits.map(|stored| load_limits(Some(stored)));
        let is_of_file_data = !prefix.is_empty();
        let snapshot = Snapshot { volume, volume_name, name, ready, is_of_file_data, limits };
        return Ok((take(&mut stored.name), VolumeKind::Snapshot(snapshot)));
    }
    let kind = match prefix {
        FILE_SYSTEM_PREFIX => VolumeKind::FileSystem(Box::new(FileSystem {
            bucket: stored.bucket.take(),
            mount_defaults: stored.mount_defaults.take(),
            format: stored.format,
            policy: stored.policy.take(),
            sources: take(&mut stored.sources),
        })),
        FILE_DATA_PREFIX => VolumeKind::FileData,
        FILE_CACHE_PREFIX => VolumeKind::FileCache,
        MOVE_TARGET_PREFIX => VolumeKind::MoveTarget,
        MOVE_SNAPSHOT_PREFIX => VolumeKind::MoveSnapshot,
        _ => VolumeKind::Block { source: load_volume_id("source", &stored.source)? },
    };
    Ok((name.to_owned(), kind))
}

fn store_volume((id, volume): (&VolumeId, &Volume)) -> log::StoredVolume {
    let session = |(id, session): (&SessionId, &Session)| {
        let Session { epoch, node, read_only, shared, background } = session.clone();
        log::StoredSession { id: id.0, epoch: epoch.0, node, read_only, shared, background }
    };
    let publication = |(node, publication): (&String, &Publication)| {
        let Publication { read_only, shared } = *publication;
        log::Publish { volume_id: Bytes::new(), node: node.clone(), read_only, shared }
    };
    let FileSystem { bucket, mount_defaults, format, policy, sources } =
        volume.file_system().cloned().unwrap_or_default();
    log::StoredVolume {
        id: id.to_wire(),
        name: volume.qualified_name().into_owned(),
        pool: volume.pool.0,
        size: volume.size,
        epoch: volume.epoch.0,
        fenced_epoch: volume.fenced_epoch.0,
        deleting: volume.deleting,
        created_unix_ms: volume.created_unix_ms,
        sessions: volume.sessions.iter().map(session).collect(),
        revoking: volume.revoking.iter().map(|session| session.0).collect(),
        revoked: volume.revoked,
        publications: volume.publications.iter().map(publication).collect(),
        limits: store_limits(volume.limits),
        stripe_unit: volume.stripe_unit.into(),
        snapshot: volume.snapshot().map(store_snapshot),
        restoring: store_volume_id(volume.restoring.map(|it| it.snapshot)),
        source: store_volume_id(volume.source()),
        restoring_at: volume.restoring.and_then(|it| it.began_at).unwrap_or_default().0,
        bucket,
        mount_defaults,
        format,
        tenant: volume.tenant.clone(),
        policy,
        sources,
        directories: volume.directories.clone(),
        key: volume.key.as_deref().cloned(),
        local_copyset: volume.local_copyset.unwrap_or_default().0,
        origins: volume.origins.clone(),
        stored_as: store_volume_id(volume.stored_as),
        moves: volume.moves,
        seal: volume.seal.0,
        is_unsealing: volume.is_unsealing,
        moving: volume.moving.map(store_move),
        paths: volume.paths.clone(),
    }
}

fn store_volume_id(id: Option<VolumeId>) -> Bytes {
    id.map(VolumeId::to_wire).unwrap_or_default()
}

fn store_move(Move { target, round, base, snapshot, next_chunk }: Move) -> log::StoredMove {
    let [target, base, snapshot] = [Some(target), base, snapshot].map(store_volume_id);
    log::StoredMove { target, round, base, snapshot, next_chunk }
}

fn load_move(stored: log::StoredMove) -> Result<Move, DecodeError> {
    Ok(Move {
        target: VolumeId::from_wire(&stored.target).ok_or(field("move"))?,
        round: stored.round,
        base: load_volume_id("move", &stored.base)?,
        snapshot: load_volume_id("move", &stored.snapshot)?,
        next_chunk: stored.next_chunk,
    })
}

fn store_snapshot(snapshot: &Snapshot) -> log::StoredSnapshot {
    let Snapshot { volume, volume_name, name, ready, limits, .. } = snapshot.clone();
    let limits = limits.map(|limits| store_limits(limits).unwrap_or_default());
    log::StoredSnapshot { volume_id: volume.to_wire(), volume_name, name, ready, limits }
}

/// Empty input means `None`.
fn load_volume_id(name: &'static str, raw: &[u8]) -> Result<Option<VolumeId>, DecodeError> {
    let id = || VolumeId::from_wire(raw).ok_or(field(name));
    (!raw.is_empty()).then(id).transpose()
}

fn load_volume(mut stored: log::StoredVolume) -> Result<(VolumeId, Volume), DecodeError> {
    let session = |stored: log::StoredSession| {
        let log::StoredSession { id, epoch, node, read_only, shared, background } = stored;
        (SessionId(id), Session { epoch: Epoch(epoch), node, read_only, shared, background })
    };
    let publication = |stored: log::Publish| {
        let log::Publish { node, read_only, shared, .. } = stored;
        (node, Publication { read_only, shared })
    };
    let (name, kind) = load_kind(&mut stored)?;
    let began_at = (stored.restoring_at > 0).then_some(Epoch(stored.restoring_at));
    let restoring = load_volume_id("restoring", &stored.restoring)?;
    let volume = Volume {
        name,
        kind,
        pool: PoolId(stored.pool),
        size: stored.size,
        epoch: Epoch(stored.epoch),
        fenced_epoch: Epoch(stored.fenced_epoch),
        deleting: stored.deleting,
        created_unix_ms: stored.created_unix_ms,
        sessions: stored.sessions.into_iter().map(session).collect(),
        revoking: stored.revoking.into_iter().map(SessionId).collect(),
        revoked: stored.revoked,
        publications: stored.publications.into_iter().map(publication).collect(),
        limits: load_limits(stored.limits),
        stripe_unit: stored.stripe_unit.try_into().map_err(|_| field("stripe unit"))?,
        restoring: restoring.map(|snapshot| PendingRestore { snapshot, began_at }),
        tenant: stored.tenant,
        directories: stored.directories,
        key: stored.key.map(Box::new),
        local_copyset: some_copyset(stored.local_copyset),
        origins: stored.origins,
        stored_as: load_volume_id("stored id", &stored.stored_as)?,
        moves: stored.moves,
        seal: Seal(stored.seal),
        is_unsealing: stored.is_unsealing,
        moving: stored.moving.map(load_move).transpose()?,
        paths: stored.paths,
    };
    Ok((VolumeId::from_wire(&stored.id).ok_or(field("volume id"))?, volume))
}

fn store_schedule(schedule: &Schedule) -> log::SetScrubSchedule {
    let (text, window_secs) = (schedule.text.clone(), schedule.window_secs);
    log::SetScrubSchedule { schedule: text, window_secs }
}

fn store_scrub((id, scrub): (&CopysetId, &Scrub)) -> log::StoredScrub {
    let running = |running: &RunningScrub| {
        let RunningScrub { number, began_unix_ms, requested } = *running;
        log::StoredRunningScrub { number, began_unix_ms, requested }
    };
    let ended = |ended: &EndedScrub| {
        let EndedScrub { began_unix_ms, ended_unix_ms, index, replicas } = ended;
        log::StoredEndedScrub {
            began_unix_ms: *began_unix_ms,
            ended_unix_ms: *ended_unix_ms,
            index: *index,
            replicas: replicas.iter().map(store_findings).collect(),
        }
    };
    log::StoredScrub {
        copyset: id.0,
        requested: scrub.requested,
        running: scrub.running.as_ref().map(running),
        last: scrub.last.as_ref().map(ended),
    }
}

fn load_scrub(stored: log::StoredScrub) -> Result<(CopysetId, Scrub), DecodeError> {
    let running = |stored: log::StoredRunningScrub| {
        let log::StoredRunningScrub { number, began_unix_ms, requested } = stored;
        RunningScrub { number, began_unix_ms, requested }
    };
    let ended = |stored: log::StoredEndedScrub| {
        let log::StoredEndedScrub { began_unix_ms, ended_unix_ms, index, replicas } = stored;
        let replicas = replicas.into_iter().map(load_findings).collect::<Result<_, _>>();
        let replicas = replicas.map_err(|_| field("findings of a scrub"))?;
        Ok::<_, DecodeError>(EndedScrub { began_unix_ms, ended_unix_ms, index, replicas })
    };
    let scrub = Scrub {
        requested: stored.requested,
        running: stored.running.map(running),
        last: stored.last.map(ended).transpose()?,
    };
    Ok((CopysetId(stored.copyset), scrub))
}

fn store_answered((id, kind, answer): (&Bytes, u32, &log::Answer)) -> log::Answered {
    log::Answered { request_id: id.clone(), kind, answer: Some(answer.clone()) }
}
