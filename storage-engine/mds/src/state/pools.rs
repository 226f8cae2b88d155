//! Commands about pools and their copysets.

use std::collections::BTreeSet;

use curve_types::{
    CopysetId, DeviceId, METADATA_CLASS, PoolId, REPLICAS_MIN, SHARDS_PER_POOL, ShardRange,
};
use curve_wire::feature_level::Feature;

use super::apply::{Applied, device_id, done, malformed, validate_name};
use super::devices::unknown_device;
use super::file_systems::METADATA_POOL;
use super::{Copyset, Device, FailureDomain, Joining, Pool, Reason, Refusal, State, Volume};
use crate::log::{self, answer, ids_from_wire};

/// Most replicas a pool may have: seven survive three losses.
const REPLICAS_MAX: u32 = 7;
/// Provisioning is limited to the pool's capacity.
pub(super) const NO_OVERCOMMIT: u32 = 100;
/// Twenty times the capacity, which is LINSTOR's default limit. A larger value is probably a typo.
const OVERCOMMIT_PERCENT_MAX: u32 = 2000;

impl State {
    /// Creates a pool, or changes the overcommit of an existing one. Existing volumes are
    /// unaffected. A pool without copysets may also change to the failure domain `disk`, because
    /// the default pool exists before anything is known about the hosts.
    pub(super) fn create_pool(&mut self, create: log::CreatePool) -> Applied {
        validate_name("pool name", &create.name)?;
        if !create.device_class.is_empty() {
            validate_name("device_class", &create.device_class)?;
        }
        if create.name == METADATA_POOL || create.device_class == METADATA_CLASS {
            let message = format!(
                "pool name is {:?} and device_class {:?}: {METADATA_POOL:?} is reserved for the \
                 pool of metaservers, which is created when the first one registers",
                create.name, create.device_class
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        let keeps_overcommit = create.overcommit_percent == 0;
        let pool = Pool {
            replicas: validate_replicas(create.replicas)?,
            failure_domain: FailureDomain::from_code(create.failure_domain)?,
            class: create.device_class,
            overcommit_percent: load_overcommit(create.overcommit_percent)?,
            name: create.name,
        };
        let is_by_disk = pool.failure_domain == FailureDomain::Disk;
        if is_by_disk && !self.has_feature(Feature::DiskDomain) {
            let needed = Feature::DiskDomain.level();
            let message = format!(
                "failure_domain is disk, which needs feature level {needed}; the \
                 cluster is at level {} until a chunkserver has registered and all of its \
                 processes are upgraded (`curve feature-level show`)",
                self.feature_level
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if let Some((id, existing)) = self.pool_by_name(&pool.name) {
            let Pool { overcommit_percent, mut failure_domain, .. } = *existing;
            if !is_by_disk || self.copysets_of(id).next().is_some() {
                failure_domain = pool.failure_domain;
            }
            if *existing == (Pool { overcommit_percent, failure_domain, ..pool.clone() }) {
                let pool =
                    if keeps_overcommit { Pool { overcommit_percent, ..pool } } else { pool };
                self.pools.insert(id, pool);
                self.choose_metadata_domain();
                return Ok(answer::Kind::Pool(id.0));
            }
            let message = format!(
                "pool {:?} exists with other properties: {} replicas by {}, device class {:?}",
                existing.name,
                existing.replicas,
                existing.failure_domain.as_str(),
                existing.class
            );
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let id = self.insert_pool(pool);
        self.choose_metadata_domain();
        Ok(answer::Kind::Pool(id.0))
    }

    /// The metadata pool has no settings of its own. It is placed by disk if another pool is and
    /// the cluster has too few hosts, and by host again once its servers are on enough of them.
    /// Must be called after a pool is created or a device changes. Changes nothing without
    /// [`Feature::DiskDomain`], where no pool is placed by disk.
    pub(super) fn choose_metadata_domain(&mut self) {
        let Some((id, pool)) = self.pools.iter().find(|(_, pool)| !pool.stores_volumes()) else {
            return;
        };
        let has_enough_hosts = |counts: &dyn Fn(&Device) -> bool| {
            let hosts = self.devices.values().filter(|device| counts(device));
            let hosts: BTreeSet<&str> = hosts.map(|device| device.host.as_str()).collect();
            hosts.len() >= pool.replicas as usize
        };
        let is_asked_for =
            self.volume_pools().any(|(_, pool)| pool.failure_domain == FailureDomain::Disk);
        let domain = if has_enough_hosts(&|device| device.suits(pool)) {
            FailureDomain::Host
        } else if self.copysets_of(*id).next().is_some() {
            pool.failure_domain
        } else if is_asked_for && !has_enough_hosts(&|device| !device.superseded) {
            FailureDomain::Disk
        } else {
            FailureDomain::Host
        };
        self.pools.entry(*id).and_modify(|pool| pool.failure_domain = domain);
    }

    pub(super) fn insert_pool(&mut self, pool: Pool) -> PoolId {
        let id = PoolId(self.next_pool);
        self.next_pool += 1;
        self.pools.insert(id, pool);
        id
    }

    /// Succeeds if the pool does not exist. Devices drop its replicas at their next heartbeat.
    pub(super) fn delete_pool(&mut self, name: &str) -> Applied {
        let Some((id, _)) = self.pool_by_name(name) else {
            return done();
        };
        if name == METADATA_POOL {
            let message = format!("pool {name:?} belongs to the metaservers and cannot be deleted");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        // Volumes being deleted do not block: their chunks go away with the copysets, which may
        // never be reachable again.
        let is_left = |volume: &&Volume| volume.pool == id && !volume.deleting;
        let volumes = self.volumes.values().filter(is_left).count();
        if volumes > 0 {
            let message = format!(
                "pool {name:?} contains {volumes} volumes and snapshots: delete them first"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.volumes.retain(|_, volume| volume.pool != id);
        self.copysets.retain(|_, copyset| copyset.pool != id);
        self.forget_scrubs();
        self.pools.remove(&id);
        done()
    }

    /// Creates all copysets of a pool at once.
    pub(super) fn add_copysets(&mut self, add: log::AddCopysets) -> Applied {
        let id = PoolId(add.pool);
        let Some(pool) = self.pools.get(&id) else {
            return Err(Refusal::new(Reason::NotFound, format!("pool {id} does not exist")));
        };
        if self.copysets_of(id).next().is_some() {
            let message = format!("pool {:?} already has copysets", pool.name);
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let mut copysets = Vec::new();
        let mut next_shard = 0;
        for placement in &add.placements {
            let voters = self.validate_voters(pool, &placement.voters)?;
            let shards = ShardRange { first: placement.shard_first, end: placement.shard_end };
            if shards.first != next_shard || shards.end <= shards.first {
                return Err(Refusal::new(Reason::Invalid, "shard ranges must be contiguous"));
            }
            next_shard = shards.end;
            copysets.push(Copyset::planned(id, shards, voters));
        }
        if next_shard != SHARDS_PER_POOL {
            let message = format!("shard ranges end at {next_shard}, not at {SHARDS_PER_POOL}");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        for copyset in copysets {
            self.insert_copyset(copyset);
        }
        done()
    }

    fn insert_copyset(&mut self, copyset: Copyset) {
        self.copysets.insert(CopysetId(self.next_copyset), copyset);
        self.next_copyset += 1;
    }

    pub(super) fn activate_copysets(&mut self, ids: log::CopysetIds) -> Applied {
        for id in ids.ids {
            self.copyset_mut(id)?.active = true;
        }
        done()
    }

    /// Re-creates a copyset whose group never formed. It gets a new id, so that the old devices
    /// cannot form it later.
    pub(super) fn recreate_copyset(&mut self, recreate: log::RecreateCopyset) -> Applied {
        let id = CopysetId(recreate.copyset);
        let old = self.copyset_mut(recreate.copyset)?.clone();
        if old.active {
            let message = format!("copyset {id} is in use: its replicas can only be replaced");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let pool = &self.pools[&old.pool];
        let voters = self.validate_voters(pool, &recreate.voters)?;
        self.copysets.remove(&id);
        self.insert_copyset(Copyset::planned(old.pool, old.shards, voters));
        done()
    }

    pub(super) fn begin_replacement(&mut self, replacement: log::Replacement) -> Applied {
        let add = device_id(&replacement.add)?;
        let remove = device_id(&replacement.remove)?;
        let joins = self.devices.get(&add).ok_or_else(|| unknown_device(add))?.clone();
        let id = CopysetId(replacement.copyset);
        let copyset = self.copyset_mut(replacement.copyset)?.clone();
        let kind = self.pools[&copyset.pool].failure_domain;
        let domain = joins.domain(kind);
        let kept = || copyset.voters.iter().filter(|voter| **voter != remove);
        let clash = kept().any(|voter| {
            self.devices.get(voter).is_some_and(|device| device.domain(kind) == domain)
        });
        let refusal = if !copyset.is_stable() {
            Some(format!("copyset {id} is being formed, moved, split or recovered"))
        } else if !copyset.voters.contains(&remove) || copyset.voters.contains(&add) {
            Some(format!("copyset {id} has no replica on {remove} or has one on {add}"))
        } else if copyset.void.contains(&add) {
            Some(format!("device {add} has not yet dropped its discarded replica of copyset {id}"))
        } else if clash {
            Some(format!("copyset {id} has a replica in {} {domain:?} already", kind.as_str()))
        } else {
            None
        };
        if let Some(message) = refusal {
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let copyset = self.copyset_mut(replacement.copyset)?;
        (copyset.joining, copyset.first_members) = (Some(Joining { add, remove }), false);
        done()
    }

    pub(super) fn abandon_replacement(&mut self, replacement: log::Replacement) -> Applied {
        let add = device_id(&replacement.add)?;
        let copyset = self.copyset_mut(replacement.copyset)?;
        if copyset.joining.is_some_and(|joining| joining.add == add) {
            copyset.joining = None;
        }
        done()
    }

    /// Records the voters of a committed configuration, as reported by the copyset's leader.
    pub(super) fn observe_membership(&mut self, observed: log::ObservedMembership) -> Applied {
        let voters: Vec<DeviceId> =
            ids_from_wire(&observed.voters).ok_or_else(|| malformed("voters"))?;
        let copyset = self.copyset_mut(observed.copyset)?;
        if copyset.splitting.is_some() {
            // The new copyset must inherit the currently recorded members, not later ones.
            return Err(Refusal::new(Reason::NotReady, "the copyset is being split"));
        }
        let is_given_up = copyset.recovering.is_some_and(|from| observed.config_index <= from);
        if observed.config_index < copyset.config_index || is_given_up || voters.is_empty() {
            return Err(Refusal::new(Reason::Precondition, "the membership report is stale"));
        }
        copyset.config_index = observed.config_index;
        copyset.recovering = None;
        if copyset.joining.is_some_and(|joining| {
            voters.contains(&joining.add) || !voters.contains(&joining.remove)
        }) {
            copyset.joining = None;
        }
        copyset.take_voters(voters);
        done()
    }

    /// Whether a split may start in the pool. A command for all copysets of a volume would miss the
    /// new copyset, so pending ones finish before the split and new ones wait for it.
    pub fn may_split(&self, pool: PoolId) -> Result<(), Refusal> {
        let has_pending_work = |volume: &Volume| {
            let is_unready = volume.snapshot.as_ref().is_some_and(|snapshot| !snapshot.ready);
            volume.needs_fence() || volume.restoring.is_some() || volume.deleting || is_unready
        };
        let refusal = |message: String| Err(Refusal::new(Reason::NotReady, message));
        if self.is_splitting(pool) {
            return refusal(format!("a copyset of pool {pool} is being split"));
        }
        match self.volumes.values().find(|volume| volume.pool == pool && has_pending_work(volume)) {
            Some(volume) => refusal(format!(
                "volume {:?} has a pending fence, restore, deletion or snapshot",
                volume.name
            )),
            None => Ok(()),
        }
    }

    pub fn is_splitting(&self, pool: PoolId) -> bool {
        self.copysets_of(pool).any(|(_, copyset)| copyset.splitting.is_some())
    }

    /// Allocates the id of the copyset that takes the upper half of the shards.
    pub(super) fn begin_split(&mut self, id: u32) -> Applied {
        let copyset = self.copyset_mut(id)?.clone();
        if !copyset.is_stable() || copyset.shards.halves().is_none() {
            let message = format!(
                "copyset {id} is being formed, moved, split or recovered, or has only one shard"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.may_split(copyset.pool)?;
        let new = CopysetId(self.next_copyset);
        self.next_copyset += 1;
        self.copyset_mut(id)?.splitting = Some(new);
        done()
    }

    /// Records a split that the copyset has committed; lagging replicas split when they reach that
    /// entry. The command names the new copyset, so that a late one from a deposed leader cannot
    /// finish a later split.
    pub(super) fn finish_split(&mut self, finish: log::FinishSplit) -> Applied {
        let log::FinishSplit { copyset: id, left: new } = finish;
        let copyset = self.copyset_mut(id)?;
        let named = copyset.splitting.filter(|splitting| splitting.0 == new);
        let Some((new, (kept, left))) = named.zip(copyset.shards.halves()) else {
            let message = format!("copyset {new} is not being split from copyset {id}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        (copyset.shards, copyset.splitting) = (kept, None);
        let mut other =
            Copyset { shards: left, split_from: Some(CopysetId(id)), ..copyset.clone() };
        // After a recovery or a cluster restore, the new copyset may have formed long ago.
        other.first_members = other.recovering.is_none() && !self.is_restored_since(new);
        // Give the new copyset a different preferred leader.
        other.voters.rotate_left(1);
        self.copysets.insert(new, other);
        done()
    }

    /// Makes a voter the preferred leader by moving it to the front.
    pub(super) fn prefer_leader(&mut self, prefer: log::PreferLeader) -> Applied {
        let device = device_id(&prefer.device)?;
        let copyset = self.copyset_mut(prefer.copyset)?;
        let at = copyset.voters.iter().position(|voter| *voter == device);
        let Some(at) = at.filter(|_| copyset.active) else {
            let id = prefer.copyset;
            let message = format!("copyset {id} is not formed yet or has no voter {device}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        copyset.voters.swap(0, at);
        done()
    }

    pub(super) fn copyset_mut(&mut self, id: u32) -> Result<&mut Copyset, Refusal> {
        let missing = || Refusal::new(Reason::NotFound, format!("copyset {id} does not exist"));
        self.copysets.get_mut(&CopysetId(id)).ok_or_else(missing)
    }

    /// Requires one known device per replica, each in a different failure domain.
    fn validate_voters(&self, pool: &Pool, raw: &[bytes::Bytes]) -> Result<Vec<DeviceId>, Refusal> {
        let voters: Vec<DeviceId> = ids_from_wire(raw).ok_or_else(|| malformed("voters"))?;
        let mut domains = BTreeSet::new();
        for voter in &voters {
            let device = self.devices.get(voter).ok_or_else(|| unknown_device(*voter))?;
            domains.insert(device.domain(pool.failure_domain));
        }
        if voters.len() != pool.replicas as usize || domains.len() != voters.len() {
            let message = format!(
                "{} replicas in {} failure domains, where {} of each are needed",
                voters.len(),
                domains.len(),
                pool.replicas
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        Ok(voters)
    }
}

impl Pool {
    /// With three replicas on different hosts, and no overcommit.
    pub(super) fn of_class(name: &str, class: &str) -> Self {
        Self {
            name: name.to_owned(),
            replicas: REPLICAS_MIN,
            failure_domain: FailureDomain::Host,
            class: class.to_owned(),
            overcommit_percent: NO_OVERCOMMIT,
        }
    }
}

impl Copyset {
    /// Whether the copyset is formed and no move, split or recovery is in progress.
    pub fn is_stable(&self) -> bool {
        let changing = self.joining.is_some() || self.splitting.is_some();
        self.active && !changing && self.recovering.is_none()
    }

    fn planned(pool: PoolId, shards: ShardRange, voters: Vec<DeviceId>) -> Self {
        Self {
            pool,
            shards,
            voters,
            active: false,
            config_index: 0,
            joining: None,
            splitting: None,
            split_from: None,
            first_members: true,
            recovering: None,
            void: BTreeSet::new(),
        }
    }

    /// Replaces the voters. A new voter takes the position of a removed one, which preserves the
    /// preferred leader.
    fn take_voters(&mut self, voters: Vec<DeviceId>) {
        let mut new = voters.iter().filter(|voter| !self.voters.contains(voter));
        let kept_or_new = self.voters.iter().filter_map(|voter| match voters.contains(voter) {
            true => Some(*voter),
            false => new.next().copied(),
        });
        let mut ordered: Vec<DeviceId> = kept_or_new.collect();
        ordered.extend(new.copied());
        self.voters = ordered;
    }
}

impl FailureDomain {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Zone => "zone",
            Self::Disk => "disk",
        }
    }

    /// The value in both `log.proto` and `mds.proto`.
    pub fn code(self) -> u32 {
        match self {
            Self::Host => 1,
            Self::Zone => 2,
            Self::Disk => 3,
        }
    }

    /// Inverse of `code`; 0, unspecified, means host.
    pub fn from_code(code: u32) -> Result<Self, Refusal> {
        match code {
            0 | 1 => Ok(Self::Host),
            2 => Ok(Self::Zone),
            3 => Ok(Self::Disk),
            other => {
                let message =
                    format!("failure_domain is {other}: expected 1 (host), 2 (zone) or 3 (disk)");
                Err(Refusal::new(Reason::Invalid, message))
            }
        }
    }
}

fn validate_replicas(replicas: u32) -> Result<u32, Refusal> {
    let valid = (REPLICAS_MIN..=REPLICAS_MAX).contains(&replicas) && replicas % 2 == 1;
    if valid {
        return Ok(replicas);
    }
    let message = format!(
        "replicas is {replicas}: expected 3, 5 or 7 (an even number survives no more losses than \
         the odd one below it)"
    );
    Err(Refusal::new(Reason::Invalid, message))
}

/// Validates an overcommit from a command or a stored state. Earlier versions wrote 0, which means
/// no overcommit.
pub(super) fn load_overcommit(percent: u32) -> Result<u32, Refusal> {
    match percent {
        0 => Ok(NO_OVERCOMMIT),
        NO_OVERCOMMIT..=OVERCOMMIT_PERCENT_MAX => Ok(percent),
        other => {
            let message = format!(
                "overcommit_percent is {other}: expected {NO_OVERCOMMIT} (no overcommit) to \
                 {OVERCOMMIT_PERCENT_MAX}"
            );
            Err(Refusal::new(Reason::Invalid, message))
        }
    }
}
