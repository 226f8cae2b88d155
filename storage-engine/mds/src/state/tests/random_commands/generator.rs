//! Draws commands. Most fields refer to existing records, so that commands get past validation; the
//! others are unknown, extreme or malformed.

use bytes::Bytes;
use curve_api::proto::{self, policy_change::Kind as Change};
use curve_types::{METADATA_CLASS, SHARDS_PER_POOL, ShardRange};

use crate::log::{self, WireId, command::Kind};
use crate::state::State;
use crate::testing::Rng;

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "fs/a", "a@b"];
const POOLS: [&str; 7] = ["default", "default", "default", "default", "fast", "metadata", ""];
const TENANTS: [&str; 6] = ["", "", "red", "red", "blue", "default"];
const NODES: [&str; 6] = ["n1", "n1", "n2", "n2", "n3", ""];
const SIZES: [u64; 9] = [1 << 20, 16 << 20, 16 << 20, 64 << 20, 1 << 30, 1 << 40, 0, 7, u64::MAX];

#[derive(Clone, Copy, PartialEq)]
pub enum Commands {
    /// Those whose results are pinned. Their random draws must not change.
    Pinned,
    All,
}

pub struct Generator {
    rng: Rng,
    commands: Commands,
    ids_drawn: u64,
}

impl Generator {
    pub fn new(seed: u64, commands: Commands) -> Self {
        Self { rng: Rng(seed), commands, ids_drawn: 0 }
    }

    /// Whether to use a command or a field that is not pinned.
    fn newer_one_in(&mut self, count: u64) -> bool {
        self.commands == Commands::All && self.one_in(count)
    }

    pub fn command(&mut self, state: &State) -> log::Command {
        let kind = match self.below(20) {
            0 => self.cluster_command(state),
            1 => self.device_command(state),
            2..=4 => self.copyset_command(state),
            5 | 6 => self.plain_creation(state),
            7..=10 => self.volume_command(state),
            11..=14 => self.session_command(state),
            15..=17 => self.file_system_command(state),
            _ => self.tenant_command(state),
        };
        let request_id = if self.one_in(20) { vec![self.below(8) as u8; 16] } else { Vec::new() };
        log::Command {
            request_id: request_id.into(),
            now_unix_ms: self.number(),
            kind: (!self.one_in(200)).then_some(kind),
        }
    }

    fn cluster_command(&mut self, state: &State) -> Kind {
        let member = log::MdsMember { name: self.text(&NAMES), device_id: self.new_id() };
        let copyset = self.copyset(state);
        match self.below(12) {
            0 | 1 => Kind::FormCluster(log::FormCluster {
                cluster_id: self.new_id(),
                name: self.text(&NAMES),
                members: vec![member],
            }),
            2 => Kind::ReplaceMds(member),
            3 => Kind::RaiseFeatureLevel(self.below(3) as u32),
            4 if self.one_in(2) => Kind::CreatePool(log::CreatePool {
                name: "fast".to_owned(),
                replicas: 3,
                ..Default::default()
            }),
            4 => Kind::CreatePool(log::CreatePool {
                name: self.text(&POOLS),
                replicas: self.pick([3, 3, 3, 0, u32::MAX]),
                failure_domain: self.below(5) as u32,
                device_class: self.text(&["", "", "", METADATA_CLASS]),
                overcommit_percent: self.pick([0, 100, 2000, u32::MAX]),
                allows_single_replica: false,
            }),
            5 => Kind::DeletePool(self.text(&POOLS[2..])),
            6 => Kind::PauseSchedulers(log::PauseSchedulers {
                schedulers: self.list(|it| it.text(&["scrub", "repair", "other"])),
                paused: self.one_in(3),
            }),
            7 => Kind::SetScrubSchedule(log::SetScrubSchedule {
                schedule: self.text(&["", "0 1 * * *", "61 *"]),
                window_secs: self.pick([0, 3600, u64::MAX]),
            }),
            8 => Kind::RequestScrub(log::RequestScrub {
                volume_id: self.volume(state),
                with_metadata: self.newer_one_in(2),
            }),
            9 => Kind::BeginScrub(copyset),
            10 => Kind::EndScrub(log::EndScrub {
                copyset: self.pick_or(state.scrubs.keys().map(|id| id.0), copyset),
                number: self
                    .pick_or(state.scrubs.values().filter_map(|it| Some(it.running?.number)), 1),
                index: self.number(),
                replicas: self.list(|it| log::ReplicaFindings {
                    device: it.device(state),
                    lost: it.number(),
                    ..Default::default()
                }),
            }),
            _ if self.one_in(2) => Kind::RestoreCluster(self.new_id()),
            _ => Kind::RestorePart(log::RestorePart {
                offset: self.pick([0, 16, u64::MAX]),
                data: self.new_id(),
                is_last: self.one_in(2),
                feature_level: 0,
            }),
        }
    }

    fn device_command(&mut self, state: &State) -> Kind {
        let name = |it: &mut Self| format!("cs-{}", it.below(8));
        let info = log::DeviceInfo {
            device_id: self.device(state),
            name: name(self),
            host: format!("host-{}", self.below(8)),
            zone: self.text(&["", "east", "(unknown)"]),
            device_class: self.text(&["", "", METADATA_CLASS]),
            size: self.number(),
            capacity: self.pick([10 << 30, 10 << 30, 1 << 40, u64::MAX]),
            address: self.text(&NAMES),
        };
        let cluster_id = state.cluster.as_ref().map(|it| it.id.to_wire()).unwrap_or_default();
        if self.newer_one_in(4) {
            let end =
                |it: &mut Self| log::WalEnd { device_id: it.device(state), batch: it.number() };
            return Kind::RecordWalEnds(log::WalEnds { ends: self.list(end) });
        }
        match self.below(8) {
            0 | 1 => Kind::RegisterDevice(log::RegisterDevice {
                info: Some(log::DeviceInfo { device_id: self.new_id(), ..info }),
                blank: !self.one_in(6),
                cluster_id,
            }),
            2 => Kind::RegisterDevice(log::RegisterDevice {
                info: (!self.one_in(6)).then_some(info),
                blank: self.one_in(2),
                cluster_id,
            }),
            3 => Kind::ObserveDevice(info),
            4 => Kind::GiveUpDevice(info.device_id),
            5 => Kind::ForgetDevice(info.device_id),
            _ => Kind::SetAdminState(log::SetAdminState {
                chunkservers: self.list(name),
                admin_state: self.below(4) as u32,
            }),
        }
    }

    fn copyset_command(&mut self, state: &State) -> Kind {
        let mut copyset = self.copyset(state);
        if self.one_in(2) {
            let changing = state.copysets.iter().filter(|(_, it)| !it.is_stable());
            copyset = self.pick_or(changing.map(|(id, _)| id.0), copyset);
        }
        let found = state.copysets.get(&curve_types::CopysetId(copyset));
        let voter =
            self.pick_or(found.iter().flat_map(|it| log::ids_to_wire(&it.voters)), Bytes::new());
        let voters = vec![voter.clone(), self.device(state), self.device(state)];
        let replacement =
            log::Replacement { copyset, remove: voter.clone(), add: self.device(state) };
        let splits = state.copysets.iter().filter_map(|(id, it)| Some((id.0, it.splitting?.0)));
        let other = (copyset, self.below(40) as u32);
        match self.below(16) {
            0 => {
                let placement = |shards: ShardRange| log::Placement {
                    shard_first: shards.first,
                    shard_end: shards.end,
                    voters: voters.clone(),
                };
                let mut placements = Vec::from_iter(ShardRange::divide(3).map(placement));
                placements[2].shard_end =
                    self.pick([SHARDS_PER_POOL, SHARDS_PER_POOL, 0, u32::MAX]);
                let pool = self.pick_or(state.pools.keys().map(|id| id.0).skip(2), 1);
                Kind::AddCopysets(log::AddCopysets { pool, placements })
            }
            1 => Kind::ActivateCopysets(log::CopysetIds {
                ids: state.copysets.keys().map(|id| id.0).chain([copyset]).collect(),
            }),
            2 => Kind::RecreateCopyset(log::RecreateCopyset { copyset, voters }),
            3 => Kind::BeginReplacement(replacement),
            4 => Kind::AbandonReplacement(replacement),
            5 | 6 => Kind::ObserveMembership(log::ObservedMembership {
                copyset,
                config_index: self.number(),
                voters: self.list(|it| it.device(state)),
            }),
            7 => Kind::PreferLeader(log::PreferLeader { copyset, device: voter }),
            8 => Kind::BeginSplit(copyset),
            9 if self.newer_one_in(2) => {
                let children = state.copysets.iter().filter(|(_, it)| it.split_from.is_some());
                let child = self.pick_or(children.map(|(id, _)| id.0), copyset);
                Kind::RepeatSplit(log::RepeatSplit { child, former_members: voters })
            }
            9 => Kind::ResumeSplit(log::FinishSplit { copyset, child: other.1 }),
            10 => Kind::RecoverCopyset(log::RecoverCopyset {
                copyset,
                survivor: self.device(state),
                config_index: self.number(),
                clears_mark: false,
                former_members: if self.newer_one_in(2) {
                    self.list(|it| it.device(state))
                } else {
                    Vec::new()
                },
            }),
            11 => Kind::RefillCopyset(log::RecreateCopyset {
                copyset,
                voters: voters[..self.below(4) as usize].to_vec(),
            }),
            12 => Kind::ConfirmDropped(log::ConfirmDropped { copyset, devices: voters }),
            _ => {
                let (copyset, child) = self.pick_or(splits, other);
                Kind::FinishSplit(log::FinishSplit { copyset, child })
            }
        }
    }

    /// A request for a volume or snapshot that only the state can make invalid.
    fn plain_creation(&mut self, state: &State) -> Kind {
        let name = self.text(&NAMES[..6]);
        if self.one_in(2) {
            let snapshot = log::BeginSnapshot {
                volume_id: self.volume(state),
                name,
                snapshot_id: self.new_id(),
            };
            return Kind::BeginSnapshots(log::BeginSnapshots { snapshots: vec![snapshot] });
        }
        let snapshots = state.volumes.snapshots_after("").map(|(id, ..)| id.to_wire());
        let snapshot = self.pick_or(snapshots, Bytes::new());
        Kind::CreateVolume(log::CreateVolume {
            volume_id: self.new_id(),
            name,
            pool: self.text(&POOLS[..5]),
            size: self.pick([16 << 20, 64 << 20]),
            source_id: if self.one_in(3) { snapshot } else { Bytes::new() },
            tenant: self
                .pick_or(state.tenants.keys().cloned().chain([String::new()]), "none".into()),
            ..Default::default()
        })
    }

    fn volume_command(&mut self, state: &State) -> Kind {
        let volume_id = self.volume(state);
        let live_sessions = self.list(|it| it.session(state));
        let snapshots = state
            .volumes
            .iter()
            .filter_map(|(id, it)| Some((id.to_wire(), it.snapshot()?.volume.to_wire())));
        let (snapshot_id, origin) = self.pick_or(snapshots, (volume_id.clone(), volume_id.clone()));
        let limits =
            log::VolumeLimits { iops: Some(self.pick([0, 500, u64::MAX])), ..Default::default() };
        match self.below(16) {
            0..=3 => Kind::CreateVolume(log::CreateVolume {
                then_move: None,
                key: None,
                volume_id: self.new_id(),
                name: self.text(&NAMES),
                pool: self.text(&POOLS),
                size: self.pick(SIZES),
                limits: self.one_in(6).then_some(limits),
                source_id: if self.one_in(3) { snapshot_id } else { Bytes::new() },
                stripe_unit: self.pick([0, 0, 0, 0, 64 << 10, 3]),
                tenant: self.text(&TENANTS),
                device: Bytes::new(),
            }),
            4 => Kind::ResizeVolume(log::ResizeVolume { volume_id, size: self.pick(SIZES) }),
            5 => Kind::SetLimits(log::SetLimits { volume_id, change: Some(limits) }),
            6 => Kind::DeleteVolume(log::DeleteVolume { volume_id, live_sessions }),
            7 => {
                let deleted = state.volumes.iter().filter(|(_, it)| it.deleting);
                Kind::ForgetVolume(self.pick_or(deleted.map(|(id, _)| id.to_wire()), volume_id))
            }
            8..=10 => {
                let snapshot = |it: &mut Self| log::BeginSnapshot {
                    volume_id: it.volume(state),
                    name: it.text(&NAMES[3..7]),
                    snapshot_id: it.new_id(),
                };
                Kind::BeginSnapshots(log::BeginSnapshots { snapshots: self.list(snapshot) })
            }
            11 | 12 => Kind::SnapshotsReady(log::VolumeIds { ids: vec![snapshot_id] }),
            13 => Kind::AbandonSnapshots(log::VolumeIds { ids: self.list(|it| it.volume(state)) }),
            14 => Kind::Rollback(log::Rollback {
                volume_id: self.pick([origin.clone(), origin, volume_id]),
                snapshot_id,
                live_sessions,
            }),
            _ => {
                let pending = state
                    .volumes
                    .iter()
                    .filter_map(|(id, it)| Some((id.to_wire(), it.pending_restore()?.1.0)));
                let other = (volume_id, self.number());
                let (volume_id, epoch) = self.pick_or(pending, other);
                Kind::Restored(log::Restored { volume_id, epoch })
            }
        }
    }

    fn session_command(&mut self, state: &State) -> Kind {
        let volume_id = self.volume(state);
        let node = self.text(&NODES);
        let read_only = self.one_in(3);
        let shared = !self.one_in(3);
        match self.below(10) {
            0 => Kind::Publish(log::Publish { volume_id, node, read_only, shared }),
            1 | 2 => Kind::Unpublish(log::Unpublish { volume_id, node }),
            3 => Kind::CloseSession(log::CloseSession { volume_id, session: self.session(state) }),
            4 | 5 => Kind::Fenced(log::Fenced {
                seal: 0,
                volume_id,
                epoch: self.number(),
                revoked: self.list(|it| it.below(20)),
            }),
            _ => Kind::OpenSession(log::OpenSession {
                volume_id,
                node,
                read_only,
                shared,
                force: self.one_in(4),
                unpublished_allowed: !self.one_in(4),
                live: self
                    .list(|it| log::LiveSession { id: it.session(state), age_ms: it.number() }),
                background: self.one_in(4),
            }),
        }
    }

    fn file_system_command(&mut self, state: &State) -> Kind {
        // The leader finds file systems by name, so it logs no upgrade or mount defaults for
        // others.
        let file_systems = state.volumes.iter().filter(|(_, it)| it.is_file_system());
        let file_system = self.pick_or(file_systems.map(|(id, _)| id.to_wire()), Bytes::new());
        let volume_id = if self.one_in(5) { self.volume(state) } else { file_system.clone() };
        let bucket = Some(log::Bucket { name: self.text(&NAMES), ..Default::default() });
        match self.below(12) {
            0 => Kind::CreateFileSystem(log::CreateFileSystem {
                key: None,
                volume_id: self.new_id(),
                name: self.text(&NAMES),
                data_volume_id: self.new_id(),
                data_pool: self.text(&POOLS),
                bucket: bucket.filter(|_| self.one_in(2)),
                format: self.pick([None, Some(0), Some(1), Some(u32::MAX)]),
                policy: self.newer_one_in(4).then(|| {
                    Box::new(proto::DataPolicy {
                        restore: Some(Default::default()),
                        ..Default::default()
                    })
                }),
            }),
            1 => Kind::UpgradeFileSystem(file_system),
            2 => Kind::AddBucket(log::AddBucket { volume_id, bucket }),
            3 => Kind::ChangeKeys(log::ChangeKeys {
                volume_id,
                secret_key: self.text(&NAMES),
                ..Default::default()
            }),
            4 => Kind::ForgetBucket(volume_id),
            5 => Kind::SetMountDefaults(log::SetMountDefaults {
                volume_id: file_system,
                defaults: Some(log::MountDefaults {
                    memory: self.pick(SIZES),
                    options: Vec::new(),
                }),
            }),
            _ => {
                let change = Some(Box::new(proto::PolicyChange { kind: self.policy_change() }));
                Kind::ChangePolicy(log::ChangePolicy { volume_id, change, source: None })
            }
        }
    }

    fn policy_change(&mut self) -> Option<Change> {
        let id = self.below(4);
        let name = self.text(&NAMES);
        let rules = self.list(|it| proto::LifecycleRule {
            name: it.text(&NAMES),
            path: it.text(&["/logs", "logs"]),
            after_secs: it.pick([60, 0, u64::MAX]),
            by_access: false,
            expires: it.one_in(2),
        });
        Some(match self.below(12) {
            0..=2 => Change::Cache(proto::SharedCache {
                pool: self.text(&POOLS),
                size: self.pick(SIZES),
                volume: self.new_id(),
                generation: self.number(),
            }),
            3 => Change::Lifecycle(proto::Lifecycle { rules, bytes_per_second: 0 }),
            4 => Change::Trash(proto::Trash { retention_secs: self.number(), on_delete: true }),
            5 => Change::StartWarmup(proto::Warmup {
                name,
                id,
                paths: self.list(|it| it.text(&["/", "/a", "a"]).into()),
                ..Default::default()
            }),
            6 => Change::RemoveWarmup(name),
            7 => Change::Progress(proto::WarmupProgress {
                id,
                has_ended: self.one_in(2),
                ..Default::default()
            }),
            8 => Change::LifecycleProgress(proto::LifecycleProgress {
                rules,
                cursor: Some(Default::default()),
            }),
            9 => Change::LastRun(Default::default()),
            10 => Change::Usage(proto::FileSystemUsage {
                bytes: self.pick(SIZES),
                inodes: self.number(),
                cached_bytes: self.number(),
                snapshots: if self.newer_one_in(2) { self.below(3) } else { 0 },
            }),
            _ => return None,
        })
    }

    fn tenant_command(&mut self, state: &State) -> Kind {
        let volume_id = self.volume(state);
        let name = self.text(&TENANTS[1..]);
        match self.below(8) {
            0 | 1 => {
                let quota = proto::TenantQuota {
                    bytes: self.pick([None, Some(64 << 20), Some(u64::MAX)]),
                    volumes: self.pick([None, Some(0), Some(3)]),
                    snapshots: self.pick([None, Some(0), Some(2)]),
                    inodes: self.pick([None, Some(10)]),
                };
                let namespaces = self.list(|it| it.text(&NAMES));
                let tenant =
                    proto::Tenant { name, namespaces, quota: Some(quota), ..Default::default() };
                Kind::SetTenant(log::SetTenant {
                    tenant: Some(tenant),
                    adopted_volumes: self.list(|it| it.volume(state)),
                })
            }
            2 if self.newer_one_in(2) => Kind::RevokeTenant(name),
            2 => Kind::DeleteTenant(name),
            3..=5 => Kind::Assign(log::Assign {
                volume_id,
                tenant: name,
                live_sessions: self.list(|it| it.session(state)),
            }),
            _ => Kind::ChargeDirectory(log::ChargeDirectory {
                is_view: self.newer_one_in(4),
                volume_id,
                name: self.text(&NAMES),
                size: self.pick(SIZES),
            }),
        }
    }

    fn volume(&mut self, state: &State) -> Bytes {
        let other = self.new_id();
        self.pick_or(state.volumes.keys().map(|id| id.to_wire()), other)
    }

    fn device(&mut self, state: &State) -> Bytes {
        let other = self.new_id();
        self.pick_or(state.devices.keys().map(|id| id.to_wire()), other)
    }

    fn copyset(&mut self, state: &State) -> u32 {
        let other = self.number() as u32;
        self.pick_or(state.copysets.keys().map(|id| id.0), other)
    }

    fn session(&mut self, state: &State) -> u64 {
        let sessions = state.volumes.values().flat_map(|volume| volume.sessions.keys());
        self.pick_or(sessions.map(|id| id.0), u64::MAX)
    }

    /// An id that was never used, or sometimes a malformed one.
    fn new_id(&mut self) -> Bytes {
        self.ids_drawn += 1;
        match self.below(40) {
            0 => Bytes::new(),
            1 => vec![0; 16].into(),
            _ => [self.below(u64::MAX), self.ids_drawn].map(u64::to_be_bytes).concat().into(),
        }
    }

    fn number(&mut self) -> u64 {
        let small = self.below(20);
        self.pick([small, small, small << 32, u64::MAX])
    }

    fn list<T>(&mut self, mut draw: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.pick([0, 1, 1, 1, 2, 3])).map(|_| draw(self)).collect()
    }

    fn text(&mut self, choices: &[&str]) -> String {
        self.pick(choices).to_string()
    }

    /// One of `known`, but sometimes `other`.
    fn pick_or<T>(&mut self, known: impl Iterator<Item = T>, other: T) -> T {
        let known = Vec::from_iter(known);
        if known.is_empty() || self.one_in(16) { other } else { self.pick(known) }
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> T {
        let mut choices = Vec::from_iter(choices);
        choices.swap_remove(self.below(choices.len() as u64) as usize)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }
}
