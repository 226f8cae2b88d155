//! A cluster of large disks in which every shard has a size. A copy takes one or more steps, and
//! its source frees the space a step later.

use curve_types::{ChunkIndex, ChunkKey, SHARDS_PER_POOL, SHARDS_PER_VOLUME, chunk_shard};

use super::*;
use crate::log::ids_to_wire;
use crate::state::Joining;
use crate::status::health::cluster_status;
use crate::testing::Rng;
use crate::view::ObservedDevice;
use crate::view::slow_disk::CommitLatency;

/// Two steps exceed every minimum uptime, and the out timeout.
const STEP: Duration = Duration::from_secs(35);

/// The ids of `device` all have the same placement hash, which would put the same disks together in
/// every copyset.
pub fn disk(n: u8) -> DeviceId {
    DeviceId::from_bytes(u128::from(n).to_be_bytes())
}

pub struct Cluster {
    pub world: World,
    /// The bytes of each shard, in every pool that is not in `own_shards`.
    pub shards: Vec<u64>,
    pub own_shards: BTreeMap<PoolId, Vec<u64>>,
    /// Shared bytes of each shard that servers count again, before they scale sizes to their usage.
    pub overcounted: Vec<u64>,
    /// False for servers of version 0.2.0.
    pub reports_sizes: bool,
    /// Each reported size is wrong by up to this much, and differently at every step.
    pub noise_percent: u64,
    /// After the first split of a pool, its other copysets are split in the same step. The scheduler
    /// would take a step for each, which is most of a test's time.
    pub doubles_at_once: bool,
    /// Moves and rebuilds that were started.
    pub copies: usize,
    pub aborts: usize,
    /// Copies that bring the real balance no closer: see `is_progress`.
    pub setbacks: usize,
    /// Bytes of dropped replicas that are not free yet.
    unfreed: BTreeMap<DeviceId, u64>,
    rng: Rng,
}

impl Cluster {
    /// An empty cluster with these disks, which are dealt to the hosts in turn.
    pub fn new(hosts: u8, capacities: &[u64]) -> Self {
        let mut cluster = Self {
            world: World::new(&[]),
            shards: vec![0; SHARDS_PER_POOL as usize],
            own_shards: BTreeMap::new(),
            overcounted: vec![0; SHARDS_PER_POOL as usize],
            reports_sizes: true,
            noise_percent: 0,
            doubles_at_once: true,
            copies: 0,
            aborts: 0,
            setbacks: 0,
            unfreed: BTreeMap::new(),
            rng: Rng(1),
        };
        for (n, capacity) in (0..).zip(capacities) {
            cluster.add_disk(n % hosts, *capacity);
        }
        cluster.converge();
        cluster
    }

    pub fn add_disk(&mut self, host: u8, capacity: u64) {
        let n = self.world.state.devices.len() as u8 + 1;
        let info = log::DeviceInfo {
            device_id: disk(n).to_wire(),
            name: format!("cs-{n}"),
            host: format!("host-{host}"),
            device_class: if capacity < TB { "small" } else { "large" }.to_owned(),
            size: capacity,
            capacity,
            address: "h:1".to_owned(),
            ..Default::default()
        };
        let register = log::RegisterDevice { info: Some(info), blank: true, ..Default::default() };
        self.world.apply(Kind::RegisterDevice(register));
        self.world.alive.insert(disk(n), String::new());
    }

    /// The bytes before replication that fill all disks to `percent`.
    pub fn share(&self, percent: u64) -> u64 {
        let raw: u64 = self.world.state.devices.values().map(|device| device.capacity).sum();
        raw / 3 / 100 * percent
    }

    /// Writes to many small volumes.
    pub fn write_evenly(&mut self, bytes: u64) {
        self.shards.iter_mut().for_each(|shard| *shard += bytes / u64::from(SHARDS_PER_POOL));
    }

    pub fn write_volume(&mut self, n: u8, bytes: u64) {
        let volume = VolumeId::from_bytes(u128::from(n).to_be_bytes());
        for index in (0..SHARDS_PER_VOLUME).map(ChunkIndex) {
            let shard = chunk_shard(ChunkKey { volume, index });
            self.shards[shard.0 as usize] += bytes / u64::from(SHARDS_PER_VOLUME);
        }
    }

    fn size(&self, copyset: &Copyset) -> u64 {
        let shards = self.own_shards.get(&copyset.pool).unwrap_or(&self.shards);
        shards[copyset.shards.first as usize..copyset.shards.end as usize].iter().sum()
    }

    fn used(&self, id: DeviceId) -> u64 {
        let stored = |(_, copyset): (_, &Copyset)| match copyset.voters.contains(&id) {
            true => self.size(copyset),
            false => self.size(copyset) / 2,
        };
        self.world.state.copysets.on_device(id).map(stored).sum()
    }

    /// The usage of the fullest live disk, in percent.
    pub fn fullest(&self) -> f64 {
        let capacity = |id: &DeviceId| self.world.state.devices[id].capacity as f64;
        let fills = self.world.alive.keys().map(|id| self.used(*id) as f64 * 100.0 / capacity(id));
        fills.fold(0.0, f64::max)
    }

    pub fn replicas_on(&self, n: u8) -> usize {
        self.world.state.copysets.on_device(disk(n)).count()
    }

    pub fn copysets(&self) -> usize {
        self.world.state.copysets.len()
    }

    pub fn status(&mut self) -> proto::ClusterStatus {
        self.report();
        cluster_status(self.world.view(), &[])
    }

    /// Every live device reports. The first live voter of each copyset is its leader.
    pub fn report(&mut self) {
        let mut reports: BTreeMap<DeviceId, (u64, BTreeMap<CopysetId, Report>)> =
            self.world.alive.keys().map(|id| (*id, Default::default())).collect();
        for (id, copyset) in self.world.state.copysets.iter() {
            let size = self.size(copyset);
            let shards = copyset.shards.first as usize..copyset.shards.end as usize;
            let counted = size + self.overcounted[shards].iter().sum::<u64>();
            let leader = copyset.voters.iter().find(|voter| reports.contains_key(voter));
            for voter in &copyset.voters {
                let Some((used, replicas)) = reports.get_mut(voter) else { continue };
                let percent = 100 - self.noise_percent + self.rng.below(2 * self.noise_percent + 1);
                let bytes = self.reports_sizes.then_some(counted * percent / 100);
                let mut report = Report { term: 1, bytes, ..Report::default() };
                if leader == Some(voter) {
                    report.leader = true;
                    report.voters = copyset.voters.clone();
                    report.config_index = copyset.config_index;
                }
                *used += size;
                replicas.insert(*id, report);
            }
            if let Some((used, _)) = copyset.joining.and_then(|it| reports.get_mut(&it.add)) {
                *used += size / 2;
            }
        }
        for (id, (used, mut replicas)) in reports {
            let used = used + self.unfreed.remove(&id).unwrap_or(0);
            let counted: u64 = replicas.values().filter_map(|report| report.bytes).sum();
            let scale = (used as f64 / counted.max(1) as f64).min(1.0);
            for bytes in replicas.values_mut().filter_map(|report| report.bytes.as_mut()) {
                *bytes = (*bytes as f64 * scale) as u64;
            }
            let seen = ObservedDevice {
                at: self.world.now,
                up_since: Duration::ZERO,
                capacity: self.world.state.devices[&id].capacity,
                used,
                latency: CommitLatency::default(),
                is_wal_full: false,
                io_path: String::new(),
                records: None,
                replicas,
            };
            self.world.soft_state.devices.insert(id, seen);
        }
    }

    /// Runs the schedulers once, and completes splits and some copies. Returns whether it is idle.
    pub fn step(&mut self) -> bool {
        self.world.now += STEP;
        self.report();
        let commands = plan(self.world.view()).commands;
        let mut is_idle = commands.is_empty();
        for command in commands {
            if let Kind::BeginReplacement(replacement) = &command {
                self.copies += 1;
                self.setbacks += usize::from(!self.is_progress(replacement));
            }
            self.aborts += usize::from(matches!(command, Kind::AbandonReplacement(_)));
            self.world.apply(command);
        }
        let changing = self.world.state.copysets.iter().filter(|(_, it)| !it.is_stable());
        let changing: Vec<_> = changing.map(|(id, it)| (*id, it.splitting, it.joining)).collect();
        for (id, splitting, joining) in changing {
            is_idle = false;
            if splitting.is_some() {
                self.finish_split(id);
                if self.doubles_at_once {
                    self.finish_doubling(id);
                }
            }
            if let Some(joining) = joining.filter(|_| self.rng.below(3) > 0) {
                self.arrive(id, joining);
            }
        }
        is_idle
    }

    fn finish_split(&mut self, id: CopysetId) {
        let child = self.world.state.copysets[&id].splitting.expect("begun");
        self.world.apply(Kind::FinishSplit(log::FinishSplit { copyset: id.0, child: child.0 }));
    }

    /// Splits the stable copysets of the pool that are larger than the one that was just split.
    fn finish_doubling(&mut self, split: CopysetId) {
        let copysets = &self.world.state.copysets;
        let half = &copysets[&split];
        let is_due = |it: &Copyset| it.is_stable() && it.shards.len() > half.shards.len();
        let due = copysets.of_pool(half.pool).filter(|(_, it)| is_due(it)).map(|(id, _)| id);
        for id in Vec::from_iter(due) {
            self.world.apply(Kind::BeginSplit(id.0));
            self.finish_split(id);
        }
    }

    /// Whether a move, by the real sizes, lowers the highest fills, or else evens out the replica
    /// counts without adding to those fills. Every sequence of such moves ends. This assumes one
    /// pool, and that all disks are alive.
    fn is_progress(&self, replacement: &log::Replacement) -> bool {
        let state = &self.world.state;
        let [source, target] =
            [&replacement.remove, &replacement.add].map(|id| DeviceId::from_wire(id).expect("id"));
        let capacity = |id: DeviceId| state.devices[&id].capacity as f64;
        let bytes = self.size(&state.copysets[&CopysetId(replacement.copyset)]);
        let source_fill = self.used(source) as f64 * 100.0 / capacity(source);
        let target_fill = (self.used(target) + bytes) as f64 * 100.0 / capacity(target);
        // Halfway between the balancer's two thresholds.
        let high_fill = self.shards.iter().sum::<u64>() as f64 / self.share(1) as f64 + 1.5;
        if bytes > 0 && source_fill.max(target_fill) > high_fill {
            return target_fill < source_fill;
        }
        let replicas = |id: DeviceId| state.copysets.on_device(id).count() as f64;
        (replicas(target) + 0.5) / capacity(target) < (replicas(source) - 0.5) / capacity(source)
    }

    pub fn arrive(&mut self, id: CopysetId, joining: Joining) {
        let copyset = &self.world.state.copysets[&id];
        *self.unfreed.entry(joining.remove).or_default() += self.size(copyset);
        let mut voters = copyset.voters.clone();
        voters.retain(|voter| *voter != joining.remove);
        voters.push(joining.add);
        self.world.apply(Kind::ObserveMembership(log::ObservedMembership {
            copyset: id.0,
            config_index: copyset.config_index + 2,
            voters: ids_to_wire(&voters),
        }));
    }

    /// Runs until the schedulers have been idle for several steps. Returns the number of copies.
    pub fn converge(&mut self) -> usize {
        let before = self.copies;
        let mut idle = 0;
        for _ in 0..2000 {
            idle = if self.step() { idle + 1 } else { 0 };
            if idle == 4 {
                self.world.check();
                return self.copies - before;
            }
        }
        panic!("the plans do not converge: {} copies", self.copies - before);
    }
}
