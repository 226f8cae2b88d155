//! Copysets: their formation, changes of members, forced recovery and splits.

mod copyset;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use curve_api::file::PARTITIONS_MAX;
use curve_types::{
    CHUNK_SIZE, ChunkIndex, ChunkKey, CopysetId, DeviceId, PoolId, SHARDS_PER_POOL,
    SHARDS_PER_VOLUME, ShardRange, StripeUnit, VolumeId, chunk_shard,
};

pub use copyset::{Copyset, Joining};

use super::devices::Devices;
use super::pools::{Pool, Pools};
use super::refusal::{Applied, Reason, Refusal, device_id, done, malformed};
use super::volumes::Volume;
use crate::log::{self, ids_from_wire};

/// The ids that a restore from a copy skips. The lost cluster may have allocated them.
pub(super) const GAP: u32 = 1 << 20;

/// The copysets of all pools. Those of a replicated pool, if it has any, cover each shard exactly
/// once. Each one of a local pool has all shards of its own volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copysets {
    by_id: BTreeMap<CopysetId, Copyset>,
    next_id: u32,
    /// For each restore from a copy, the first id that the copy had not allocated.
    restorations: Vec<u32>,
}

read_access!(Copysets, by_id: BTreeMap<CopysetId, Copyset>, writable in tests);

impl Default for Copysets {
    fn default() -> Self {
        // Id 0 is the MDS's own group.
        Self::load(BTreeMap::new(), 1, Vec::new())
    }
}

impl Copysets {
    pub(super) fn load(
        by_id: BTreeMap<CopysetId, Copyset>,
        next_id: u32,
        restorations: Vec<u32>,
    ) -> Self {
        Self { by_id, next_id, restorations }
    }

    pub(super) fn next_id(&self) -> u32 {
        self.next_id
    }

    pub(super) fn restorations(&self) -> &[u32] {
        &self.restorations
    }

    pub fn of_pool(&self, pool: PoolId) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let of_pool = move |(_, copyset): &(&CopysetId, &Copyset)| copyset.pool == pool;
        self.by_id.iter().filter(of_pool).map(|(id, copyset)| (*id, copyset))
    }

    /// Copysets with a present or joining replica on the device.
    pub fn on_device(&self, device: DeviceId) -> impl Iterator<Item = (CopysetId, &Copyset)> {
        let here = move |(_, copyset): &(&CopysetId, &Copyset)| copyset.is_on(device);
        self.by_id.iter().filter(here).map(|(id, copyset)| (*id, copyset))
    }

    /// Every copyset that may store a chunk of the volume, regardless of its size.
    pub fn of_volume(&self, id: VolumeId, volume: &Volume) -> BTreeSet<CopysetId> {
        self.of_chunks(id, volume, SHARDS_PER_VOLUME)
    }

    /// Like `of_volume`, but omits those that a small volume does not reach.
    pub fn with_data(&self, id: VolumeId, volume: &Volume) -> BTreeSet<CopysetId> {
        let mut chunks = u64::from(SHARDS_PER_VOLUME);
        if volume.stripe_unit == StripeUnit::default() {
            chunks = chunks.min(volume.size.div_ceil(CHUNK_SIZE));
        }
        self.of_chunks(id, volume, chunks as u32)
    }

    /// The one that stores a chunk of the volume.
    pub fn of_chunk(&self, volume: &Volume, key: ChunkKey) -> Option<CopysetId> {
        let mut all = self.of_pool(volume.pool);
        let find = || all.find(|(_, it)| it.shards.contains(chunk_shard(key))).map(|(id, _)| id);
        volume.local_copyset.or_else(find)
    }

    fn of_chunks(&self, id: VolumeId, volume: &Volume, count: u32) -> BTreeSet<CopysetId> {
        if let Some(copyset) = volume.local_copyset {
            return [copyset].into();
        }
        let shards: Vec<_> = (0..count)
            .map(|index| chunk_shard(ChunkKey { volume: id, index: ChunkIndex(index) }))
            .collect();
        self.of_pool(volume.pool)
            .filter(|(_, copyset)| shards.iter().any(|shard| copyset.shards.contains(*shard)))
            .map(|(id, _)| id)
            .collect()
    }

    /// The copysets of a file system's partitions, up to the first that would repeat. Partitions
    /// must not share a copyset: mounts keep leases and sequence numbers per partition, while
    /// metaservers keep both per copyset.
    pub fn of_partitions(&self, volume: VolumeId, pool: PoolId) -> Vec<CopysetId> {
        let mut found = Vec::new();
        for partition in 0..PARTITIONS_MAX {
            let shard = chunk_shard(ChunkKey { volume, index: ChunkIndex(partition.into()) });
            match self.of_pool(pool).find(|(_, copyset)| copyset.shards.contains(shard)) {
                Some((id, _)) if !found.contains(&id) => found.push(id),
                _ => break,
            }
        }
        found
    }

    /// Whether the id was given to a copyset or skipped by a restore.
    pub fn was_allocated(&self, id: CopysetId) -> bool {
        id.0 < self.next_id
    }

    /// Whether the copyset may have been created after a restored copy was made. If so, it may have
    /// the only copy of its data.
    pub fn may_have_missed(&self, id: CopysetId) -> bool {
        self.restorations.iter().any(|first| (*first..first.saturating_add(GAP)).contains(&id.0))
    }

    /// Whether a replica of this copyset belongs to one that a restored state lacks.
    pub fn is_missed(&self, id: CopysetId) -> bool {
        self.may_have_missed(id) && !self.by_id.contains_key(&id)
    }

    pub(super) fn find(&self, id: u32) -> Result<&Copyset, Refusal> {
        self.by_id.get(&CopysetId(id)).ok_or_else(|| unknown_copyset(id))
    }

    fn find_mut(&mut self, id: u32) -> Result<&mut Copyset, Refusal> {
        self.by_id.get_mut(&CopysetId(id)).ok_or_else(|| unknown_copyset(id))
    }

    fn allocate_id(&mut self) -> CopysetId {
        let id = CopysetId(self.next_id);
        self.next_id += 1;
        id
    }

    fn add(&mut self, id: CopysetId, copyset: Copyset) {
        let replaced = self.by_id.insert(id, copyset);
        debug_assert!(replaced.is_none(), "copyset id {id} was allocated twice");
    }

    /// Creates all copysets of a pool at once.
    pub(super) fn create(
        &mut self,
        add: log::AddCopysets,
        pools: &Pools,
        devices: &Devices,
    ) -> Applied {
        let id = PoolId(add.pool);
        let pool = pools.find(id)?;
        if self.of_pool(id).next().is_some() {
            let message = format!("pool {:?} already has copysets", pool.name);
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let mut copysets = Vec::new();
        let mut next_shard = 0;
        for placement in &add.placements {
            let voters = validate_voters(&placement.voters, pool, devices)?;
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
            let new = self.allocate_id();
            self.add(new, copyset);
        }
        debug_assert!(self.covers_pool(id), "new copysets do not cover pool {id}");
        done()
    }

    /// Creates the copyset of a new local volume.
    pub(super) fn create_local(&mut self, pool: PoolId, device: DeviceId) -> CopysetId {
        let id = self.allocate_id();
        self.add(id, Copyset::planned(pool, ShardRange::ALL, vec![device]));
        id
    }

    pub(super) fn remove_local(&mut self, id: CopysetId) {
        self.by_id.remove(&id);
    }

    pub(super) fn activate(&mut self, ids: log::CopysetIds) -> Applied {
        for id in ids.ids {
            self.find_mut(id)?.active = true;
        }
        done()
    }

    /// Re-creates a copyset whose group never formed. It gets a new id, so that the old devices
    /// cannot form it later.
    pub(super) fn recreate(
        &mut self,
        recreate: log::RecreateCopyset,
        pools: &Pools,
        devices: &Devices,
    ) -> Applied {
        let id = CopysetId(recreate.copyset);
        let old = self.find(recreate.copyset)?;
        if old.active {
            let message = format!("copyset {id} is in use: its replicas can only be replaced");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let voters = validate_voters(&recreate.voters, &pools[&old.pool], devices)?;
        let copyset = Copyset::planned(old.pool, old.shards, voters);
        self.by_id.remove(&id);
        let new = self.allocate_id();
        self.add(new, copyset);
        done()
    }

    pub(super) fn remove_pool(&mut self, pool: PoolId) {
        self.by_id.retain(|_, copyset| copyset.pool != pool);
    }

    pub(super) fn begin_replacement(
        &mut self,
        replacement: log::Replacement,
        pools: &Pools,
        devices: &Devices,
    ) -> Applied {
        let add = device_id(&replacement.add)?;
        let remove = device_id(&replacement.remove)?;
        let joins = devices.find(add)?;
        let id = CopysetId(replacement.copyset);
        let copyset = self.find_mut(replacement.copyset)?;
        let kind = pools[&copyset.pool].failure_domain;
        let domain = joins.domain(kind);
        let kept = || copyset.voters.iter().filter(|voter| **voter != remove);
        let clash = kept()
            .any(|voter| devices.get(voter).is_some_and(|device| device.domain(kind) == domain));
        let refusal = if !copyset.is_stable() {
            Some(format!("copyset {id} is being formed, moved, split or recovered"))
        } else if !copyset.voters.contains(&remove) || copyset.voters.contains(&add) {
            Some(format!("copyset {id} has no replica on {remove} or has one on {add}"))
        } else if copyset.discarded.contains(&add) {
            Some(format!("device {add} has not yet dropped its discarded replica of copyset {id}"))
        } else if clash {
            Some(format!("copyset {id} has a replica in {} {domain:?} already", kind.as_str()))
        } else {
            None
        };
        if let Some(message) = refusal {
            return Err(Refusal::new(Reason::Precondition, message));
        }
        copyset.joining = Some(Joining { add, remove });
        copyset.first_members = false;
        done()
    }

    pub(super) fn abandon_replacement(&mut self, replacement: log::Replacement) -> Applied {
        let add = device_id(&replacement.add)?;
        let copyset = self.find_mut(replacement.copyset)?;
        if copyset.joining.is_some_and(|joining| joining.add == add) {
            copyset.joining = None;
        }
        done()
    }

    /// Records the voters of a committed configuration, as reported by the copyset's leader.
    pub(super) fn observe_membership(&mut self, observed: log::ObservedMembership) -> Applied {
        let voters: Vec<DeviceId> =
            ids_from_wire(&observed.voters).ok_or_else(|| malformed("voters"))?;
        let copyset = self.find_mut(observed.copyset)?;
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

    /// Makes a voter the preferred leader by moving it to the front.
    pub(super) fn prefer_leader(&mut self, prefer: log::PreferLeader) -> Applied {
        let device = device_id(&prefer.device)?;
        let copyset = self.find_mut(prefer.copyset)?;
        let at = copyset.voters.iter().position(|voter| *voter == device);
        let Some(at) = at.filter(|_| copyset.active) else {
            let id = prefer.copyset;
            let message = format!("copyset {id} is not formed yet or has no voter {device}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        copyset.voters.swap(0, at);
        done()
    }

    /// Discards every replica except the survivor's, and returns the pool.
    pub(super) fn recover(&mut self, recover: log::RecoverCopyset) -> Result<PoolId, Refusal> {
        let survivor = device_id(&recover.survivor)?;
        let former: Vec<DeviceId> =
            ids_from_wire(&recover.former_members).ok_or_else(|| malformed("former_members"))?;
        let copyset = self.find_mut(recover.copyset)?;
        if !copyset.active || copyset.discarded.contains(&survivor) && !recover.clears_mark {
            let id = recover.copyset;
            let message =
                format!("copyset {id} is not formed, or its replica on {survivor} was discarded");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let others = Vec::from_iter(copyset.members().chain(former).filter(|it| *it != survivor));
        copyset.discarded.extend(others);
        copyset.discarded.remove(&survivor);
        copyset.joining = None;
        copyset.voters = vec![survivor];
        copyset.recovering = Some(recover.config_index);
        // The survivor may not have seen later configurations.
        copyset.config_index = recover.config_index;
        copyset.first_members = false;
        let pool = copyset.pool;
        let id = CopysetId(recover.copyset);
        self.pass_members_on(id);
        if let Some(parent) = self.repeating_parent(id) {
            // A replica has returned, and the parent can no longer split.
            self.find_mut(parent.0)?.splitting = None;
        }
        Ok(pool)
    }

    /// Sets the replicas that are to join the survivor, which has taken over.
    pub(super) fn refill(
        &mut self,
        refill: log::RecreateCopyset,
        pools: &Pools,
        devices: &Devices,
    ) -> Applied {
        let voters: Vec<DeviceId> =
            ids_from_wire(&refill.voters).ok_or_else(|| malformed("voters"))?;
        let id = refill.copyset;
        let copyset = self.find_mut(id)?;
        let pool = &pools[&copyset.pool];
        let known = voters.iter().filter_map(|voter| devices.get(voter));
        let domains: BTreeSet<_> = known.map(|device| device.domain(pool.failure_domain)).collect();
        let fits = copyset.recovering.is_some()
            && copyset.splitting.is_none()
            && voters.first() == copyset.voters.first()
            && domains.len() == voters.len()
            && voters.len() <= pool.replicas as usize
            && !voters.iter().any(|voter| copyset.discarded.contains(voter));
        if !fits {
            let message = format!("copyset {id} cannot be rebuilt on these devices");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        copyset.voters = voters;
        done()
    }

    /// Clears the marks of devices that have dropped their discarded replica, have rejoined or left,
    /// or are about to become the survivor.
    pub(super) fn confirm_dropped(&mut self, confirm: log::ConfirmDropped) -> Applied {
        let devices: Vec<DeviceId> =
            ids_from_wire(&confirm.devices).ok_or_else(|| malformed("devices"))?;
        let copyset = self.find_mut(confirm.copyset)?;
        copyset.discarded.retain(|device| !devices.contains(device));
        done()
    }

    /// Checks that every copyset with a vote on the device keeps a quorum without it.
    pub(super) fn check_expendable(&self, id: DeviceId, devices: &Devices) -> Result<(), Refusal> {
        let stays = |other: &&DeviceId| {
            **other != id && devices.get(*other).is_some_and(|device| !device.superseded)
        };
        for (copyset, found) in self.on_device(id) {
            if found.recovering.is_some()
                || found.voters.iter().filter(stays).count() < found.quorum()
            {
                let message = format!("copyset {copyset} needs its replica on device {id}");
                return Err(Refusal::new(Reason::Precondition, message));
            }
        }
        Ok(())
    }

    /// Skips `GAP` ids for a restore. Any membership may have changed since the copy was made.
    pub(super) fn leave_gap(&mut self) {
        self.restorations.push(self.next_id);
        self.next_id = self.next_id.saturating_add(GAP);
        for copyset in self.by_id.values_mut() {
            copyset.first_members = false;
        }
    }

    /// Whether each shard of the pool belongs to exactly one copyset.
    fn covers_pool(&self, pool: PoolId) -> bool {
        let mut ranges = Vec::from_iter(self.of_pool(pool).map(|(_, copyset)| copyset.shards));
        ranges.sort_by_key(|range| range.first);
        let extend = |end: u32, range: &ShardRange| {
            (range.first == end && range.first < range.end).then_some(range.end)
        };
        ranges.iter().try_fold(0, extend) == Some(SHARDS_PER_POOL)
    }

    pub(super) fn check_invariants(&self, pools: &Pools) {
        for pool in BTreeSet::from_iter(self.by_id.values().map(|copyset| copyset.pool)) {
            assert!(pools.contains_key(&pool), "pool {pool} is gone but has copysets");
            let is_covered = pools[&pool].is_local() || self.covers_pool(pool);
            assert!(is_covered, "pool {pool} has a shard in no copyset or in two");
        }
        for (id, copyset) in &self.by_id {
            assert!((1..self.next_id).contains(&id.0), "copyset id {id} was never allocated");
            assert!(!copyset.voters.is_empty(), "copyset {id} has no voters");
            if let Some(child) = copyset.splitting {
                let is_reserved = self.was_allocated(child) && !self.by_id.contains_key(&child);
                let is_valid = is_reserved || self.repeating_parent(child) == Some(*id);
                assert!(is_valid, "copyset {id} splits into {child}, whose id is not reserved");
            }
        }
    }

    pub fn is_splitting(&self, pool: PoolId) -> bool {
        self.of_pool(pool).any(|(_, copyset)| copyset.splitting.is_some())
    }

    /// The parent that is splitting this copyset off again.
    pub fn repeating_parent(&self, id: CopysetId) -> Option<CopysetId> {
        let parent = self.by_id.get(&id)?.split_from?;
        (self.by_id.get(&parent)?.splitting == Some(id)).then_some(parent)
    }

    /// The child of a copyset's running split, and the shards that it takes.
    pub fn running_split(&self, id: CopysetId) -> Option<(CopysetId, ShardRange)> {
        let copyset = self.by_id.get(&id)?;
        let child = copyset.splitting?;
        match self.by_id.contains_key(&child) {
            true => Some((child, self.original_shards(child))),
            false => copyset.shards.halves().map(|(_, upper)| (child, upper)),
        }
    }

    /// The shards of a copyset before any of its own splits, which may have to be repeated too.
    fn original_shards(&self, id: CopysetId) -> ShardRange {
        let ShardRange { first, end } = self.by_id[&id].shards;
        let children = self.by_id.iter().filter(|(_, it)| it.split_from == Some(id));
        let ends = children.map(|(child, _)| self.original_shards(*child).end);
        ShardRange { first, end: ends.fold(end, u32::max) }
    }

    /// Whether the state was restored after this copyset id was allocated.
    fn is_restored_since(&self, id: CopysetId) -> bool {
        self.restorations.last().is_some_and(|first| id.0 < first.saturating_add(GAP))
    }

    /// Checks that the copyset can be split, and returns its pool.
    pub(super) fn check_splittable(&self, id: u32) -> Result<PoolId, Refusal> {
        let copyset = self.find(id)?;
        if !copyset.is_stable() || copyset.shards.halves().is_none() {
            let message = format!(
                "copyset {id} is being formed, moved, split or recovered, or has only one shard"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        Ok(copyset.pool)
    }

    /// Allocates the id of the copyset that takes the upper half of the shards. The caller has
    /// called `check_splittable`.
    pub(super) fn begin_split(&mut self, id: u32) -> Applied {
        let child = self.allocate_id();
        let copyset = self.find_mut(id)?;
        debug_assert!(copyset.is_stable(), "copyset {id} is split during another change");
        copyset.splitting = Some(child);
        done()
    }

    /// Resumes a split that happened after a restored copy was made, and returns the pool.
    pub(super) fn resume_split(&mut self, split: log::FinishSplit) -> Result<PoolId, Refusal> {
        let child = CopysetId(split.child);
        let is_known = self.by_id.contains_key(&child)
            || self.by_id.values().any(|copyset| copyset.splitting == Some(child));
        let is_missed = self.may_have_missed(child) && !is_known;
        let copyset = self.find_mut(split.copyset)?;
        if !is_missed || copyset.splitting.is_some() {
            let message =
                format!("copyset {child} is already known, or another split is in progress");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        copyset.splitting = Some(child);
        // Only a stable copyset is split, so any move recorded in the copy had ended.
        copyset.joining = None;
        Ok(copyset.pool)
    }

    /// Records a split that the copyset has committed; lagging replicas split when they reach that
    /// entry. The command names the new copyset, so that a late one from a deposed leader cannot
    /// finish a later split.
    pub(super) fn finish_split(&mut self, finish: log::FinishSplit) -> Applied {
        let log::FinishSplit { copyset: id, child: new } = finish;
        let is_repeated = self.repeating_parent(CopysetId(new)) == Some(CopysetId(id));
        let copyset = self.find_mut(id)?;
        if is_repeated {
            copyset.splitting = None;
            return done();
        }
        let named = copyset.splitting.filter(|splitting| splitting.0 == new);
        let Some((new, (lower, upper))) = named.zip(copyset.shards.halves()) else {
            let message = format!("copyset {new} is not being split from copyset {id}");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        copyset.shards = lower;
        copyset.splitting = None;
        let pool = copyset.pool;
        let mut child =
            Copyset { shards: upper, split_from: Some(CopysetId(id)), ..copyset.clone() };
        // After a recovery or a cluster restore, the new copyset may have formed long ago.
        child.first_members = child.recovering.is_none() && !self.is_restored_since(new);
        // Give the new copyset a different preferred leader.
        child.voters.rotate_left(1);
        self.add(new, child);
        debug_assert!(self.covers_pool(pool), "the split of copyset {id} has lost shards");
        done()
    }

    /// Discards the replicas of a copyset, and has its parent split again. Returns the pool.
    pub(super) fn repeat_split(&mut self, repeat: log::RepeatSplit) -> Result<PoolId, Refusal> {
        let former: Vec<DeviceId> =
            ids_from_wire(&repeat.former_members).ok_or_else(|| malformed("former_members"))?;
        let id = CopysetId(repeat.child);
        let is_idle = |it: &Copyset| it.joining.is_none() && it.splitting.is_none();
        let parent = self.find(id.0)?.split_from;
        let Some(parent) = parent.filter(|it| self.by_id.get(it).is_some_and(is_idle)) else {
            let message = format!("copyset {id} has no parent, or that is being moved or split");
            return Err(Refusal::new(Reason::Precondition, message));
        };
        self.find_mut(id.0)?.discarded.extend(former);
        self.find_mut(parent.0)?.splitting = Some(id);
        self.pass_members_on(parent);
        Ok(self.by_id[&id].pool)
    }

    /// If the copyset is repeating a split, gives the child its members, on which that split
    /// creates the new replicas. The child's other replicas are discarded.
    fn pass_members_on(&mut self, id: CopysetId) {
        let Copyset { voters, config_index, recovering, splitting, .. } = self.by_id[&id].clone();
        let Some(child_id) = splitting else { return };
        let Some(child) = self.by_id.get_mut(&child_id) else { return };
        child.discarded.extend(Vec::from_iter(child.members()));
        child.discarded.retain(|device| !voters.contains(device));
        child.voters = voters;
        if recovering.is_some() && child.splitting.is_some() {
            // The end of its own split rotates the voters, and the survivor must stay the first.
            child.voters.truncate(1);
        }
        child.config_index = config_index;
        child.recovering = recovering;
        child.joining = None;
        child.first_members = false;
        self.pass_members_on(child_id);
    }
}

#[cfg(test)]
impl Copysets {
    /// Adds a copyset without a command, and marks its id as allocated.
    pub fn insert(&mut self, id: CopysetId, copyset: Copyset) {
        self.next_id = self.next_id.max(id.0 + 1);
        self.add(id, copyset);
    }
}

fn unknown_copyset(id: u32) -> Refusal {
    Refusal::new(Reason::NotFound, format!("copyset {id} does not exist"))
}

/// Requires one known device per replica, each in a different failure domain.
fn validate_voters(
    raw: &[Bytes],
    pool: &Pool,
    devices: &Devices,
) -> Result<Vec<DeviceId>, Refusal> {
    let voters: Vec<DeviceId> = ids_from_wire(raw).ok_or_else(|| malformed("voters"))?;
    let mut domains = BTreeSet::new();
    for voter in &voters {
        let device = devices.find(*voter)?;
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
