//! Commands that create, enlarge or move volumes or change their owner. They span volumes, the capacity
//! of pools and the quotas of tenants.

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::policy::tenant_name;
use curve_api::proto::{DataPolicy, Origin, TenantUsage, policy_change};
use curve_types::{ByteSize, CHUNK_SIZE, Epoch, PoolId, VOLUME_SIZE_MAX, VolumeId};

use super::Tenants;
use super::limits::{load_limits, validate_limits};
use super::refusal::{Applied, device_id, done, validate_name, volume_id};
use super::tenants::total_charge;
use super::volumes::DATA_SIZE;
use super::{Capacity, FileSystem, PendingRestore, Reason, Refusal, State, Volume, VolumeKind};
use crate::log::command::Kind;
use crate::log::{self, WireId, answer, ids_to_wire};

/// Smallest volume. A file system needs about that much anyway.
const VOLUME_SIZE_MIN: u64 = 1 << 20;
/// Volumes are addressed in sectors of this size.
const SECTOR: u64 = 512;

impl State {
    /// Refuses a command that provisions more than `capacity` has left. The leader calls this before
    /// it logs the command, and leaves every other refusal to the command itself.
    pub fn check_provisioning(&self, capacity: Capacity<'_>, kind: &Kind) -> Result<(), Refusal> {
        let live = |id| self.volumes.live(volume_id(id).ok()?).ok();
        let room_for = |begin: &log::BeginMove, size| {
            let pool = self.pools.resolve_replicated(&begin.pool).ok()?;
            capacity.check_ready(pool).ok()?;
            Some(capacity.check_room(pool, size))
        };
        let check = || match kind {
            Kind::CreateVolume(create) if self.volumes.by_name(&create.name).is_none() => {
                let (_, volume) = self.plan_volume(create.clone(), 0).ok()?;
                capacity.check_ready(volume.pool).ok()?;
                // The placement of a new local volume has checked its disk.
                let is_placed = self.pools[&volume.pool].is_local() && volume.source().is_none();
                let own = (!is_placed).then(|| capacity.check_growth(&volume, volume.size))?;
                let next = create.then_move.as_ref().and_then(|it| room_for(it, volume.size));
                Some(own.and(next.unwrap_or(Ok(()))))
            }
            Kind::ResizeVolume(resize) => {
                let volume = live(&resize.volume_id).filter(|it| it.is_block())?;
                let more = resize.size.checked_sub(volume.size).filter(|more| *more > 0)?;
                validate_size(resize.size).ok().map(|()| capacity.check_growth(volume, more))
            }
            Kind::BeginMove(begin) => room_for(begin, live(&begin.volume_id)?.size),
            Kind::ChangePolicy(log::ChangePolicy { volume_id, change: Some(change), .. }) => {
                let Some(policy_change::Kind::Cache(new)) = &change.kind else { return None };
                let old = live(volume_id)?.policy().and_then(|policy| policy.cache.as_ref());
                let old_size = old.filter(|old| old.pool == new.pool).map_or(0, |old| old.size);
                let more = new.size.checked_sub(old_size).filter(|more| *more > 0)?;
                Some(capacity.check_room(self.pools.resolve_replicated(&new.pool).ok()?, more))
            }
            _ => None,
        };
        check().unwrap_or(Ok(()))
    }

    /// Succeeds with the existing id if the same volume was created before.
    pub(super) fn create_volume(&mut self, create: log::CreateVolume, now_ms: u64) -> Applied {
        let (device, then_move) = (create.device.clone(), create.then_move.clone());
        let (id, mut volume) = self.plan_volume(create, now_ms)?;
        if let Some((existing, found)) = self.volumes.by_name(&volume.name) {
            let properties =
                |it: &Volume| (it.pool, it.size, it.stripe_unit, it.limits, it.source());
            if found.key.is_some() != volume.key.is_some() {
                let problem = if found.key.is_some() { "encrypted" } else { "not encrypted" };
                let message = format!("volume {:?} exists, and is {problem}", found.name);
                return Err(Refusal::new(Reason::AlreadyExists, message));
            }
            if properties(found) == properties(&volume) {
                return Ok(answer::Kind::VolumeId(existing.to_wire()));
            }
            let message = format!(
                "volume {:?} exists with other properties: {} in pool {:?}, limits: {}, \
                 stripe unit {}, made from {}",
                found.name,
                ByteSize(found.size),
                self.pools[&found.pool].name,
                found.limits,
                found.stripe_unit,
                found.source().map_or("nothing".to_owned(), |source| self.volumes.name_of(source))
            );
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let tenant = volume.tenant.clone();
        let charge = volume.charge();
        self.capacity().check_ready(volume.pool)?;
        self.tenants.check_quota(&tenant, charge, &self.volumes)?;
        self.tenants.check_encryption(&tenant, &volume)?;
        // A clone has its copyset already, so `allocate` changes nothing before `allocate_target` fails.
        let then_move = then_move.filter(|_| volume.source().is_some());
        if then_move.is_none() {
            self.tenants.check_pool(&tenant, &self.pools[&volume.pool].name)?;
        }
        self.allocate(id, &mut volume, &device)?;
        let target =
            then_move.map(|begin| self.allocate_target(id, &volume, &begin)).transpose()?;
        self.volumes.add(id, volume);
        if let Some((target, record)) = target {
            self.volumes.begin_move(id, target, record);
        }
        self.tenants.debug_assert_quota(&tenant, charge, &self.volumes);
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// Checks the id and the room of a new record, and gives a local one a copyset on `device`.
    fn allocate(
        &mut self,
        id: VolumeId,
        volume: &mut Volume,
        device: &Bytes,
    ) -> Result<(), Refusal> {
        let needs_copyset = self.pools[&volume.pool].is_local() && volume.local_copyset.is_none();
        let device = needs_copyset.then(|| device_id(device)).transpose()?;
        match device {
            Some(device) => self.check_local_target(volume.pool, device, volume.size)?,
            None => self.capacity().check_growth(volume, volume.size)?,
        }
        self.volumes.check_new_ids(&[id])?;
        if let Some(device) = device {
            volume.local_copyset = Some(self.copysets.create_local(volume.pool, device));
        }
        Ok(())
    }

    pub(super) fn begin_move(&mut self, begin: log::BeginMove) -> Applied {
        let id = volume_id(&begin.volume_id)?;
        let volume = self.volumes.live(id)?.clone();
        self.volumes.check_usable(id, false)?;
        let (target, record) = self.allocate_target(id, &volume, &begin)?;
        self.volumes.begin_move(id, target, record);
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// Checks a move, and builds the record of its target.
    fn allocate_target(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        begin: &log::BeginMove,
    ) -> Result<(VolumeId, Volume), Refusal> {
        let (target, pool) = (volume_id(&begin.target_id)?, self.pools.resolve(&begin.pool)?);
        if !volume.is_block() || volume.pool == pool || target == id {
            let name = volume.qualified_name();
            let message = format!("volume is {name:?}: expected a block volume of another pool");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        self.tenants.check_pool(&volume.tenant, &self.pools[&pool].name)?;
        self.capacity().check_ready(pool)?;
        let mut record = volume.part_of_move(VolumeKind::MoveTarget, pool);
        self.allocate(target, &mut record, &begin.device)?;
        Ok((target, record))
    }

    /// Checks the pool and the encryption of a volume or file system that is assigned to a tenant.
    fn check_rules(&self, tenant: &str, volume: &Volume) -> Result<(), Refusal> {
        let data = match volume.is_file_system() {
            true => self.volumes.data_volume(volume).map(|id| &self.volumes[&id]),
            false => volume.moving.map_or(Some(volume), |it| self.volumes.get(&it.target)),
        };
        data.map_or(Ok(()), |data| self.tenants.check_pool(tenant, &self.pools[&data.pool].name))?;
        self.tenants.check_encryption(tenant, volume)
    }

    /// Validates a request and builds the record of its block volume.
    fn plan_volume(
        &self,
        create: log::CreateVolume,
        now_ms: u64,
    ) -> Result<(VolumeId, Volume), Refusal> {
        validate_name("volume name", &create.name)?;
        let limits = load_limits(create.limits);
        validate_limits(limits)?;
        let id = volume_id(&create.volume_id)?;
        let source = (!create.source_id.is_empty()).then(|| volume_id(&create.source_id));
        let source = source.transpose()?;
        self.check_new_owner(&create, source)?;
        // On a retried clone the source may be gone, so take defaults from the existing volume.
        let existing = self.volumes.by_name(&create.name).map(|(_, volume)| volume);
        let cloned = existing.filter(|volume| source.is_some() && volume.source() == source);
        let (pool, size) = match (source, cloned) {
            (Some(_), Some(volume)) => {
                let size = if create.size == 0 { volume.size } else { create.size };
                (self.pools.resolve_or(&create.pool, volume.pool)?, size)
            }
            (Some(source), None) => self.validate_source(source, &create.pool, create.size)?,
            (None, _) => (self.pools.resolve(&create.pool)?, create.size),
        };
        validate_size(size)?;
        let model = cloned.or_else(|| self.volumes.get(&source?));
        let stripe_unit = model
            .map_or_else(|| create.stripe_unit.try_into(), |model| Ok(model.stripe_unit))
            .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
        let origin = model
            .and_then(Volume::snapshot)
            .filter(|_| self.has_feature(Feature::RecordedRestores));
        let origin =
            origin.map(|it| Origin { source_id: it.volume.to_wire(), ..Origin::default() });
        let volume = Volume {
            origins: Vec::from_iter(origin),
            // Like an attachment, a restore has its own epoch.
            epoch: source.map_or(Epoch(0), |_| Epoch(0).next_attachment()),
            limits,
            stripe_unit,
            restoring: source.map(|snapshot| PendingRestore { snapshot, began_at: None }),
            tenant: create.tenant,
            key: model.map_or(create.key, |model| model.key.clone()),
            local_copyset: model.and_then(|model| model.local_copyset),
            ..Volume::empty(create.name, VolumeKind::Block { source }, pool, size, now_ms)
        };
        Ok((id, volume))
    }

    /// A new volume must not reveal or copy another tenant's.
    fn check_new_owner(
        &self,
        create: &log::CreateVolume,
        source: Option<VolumeId>,
    ) -> Result<(), Refusal> {
        let tenant = self.tenants.resolve(&create.tenant)?;
        let is_foreign = |volume: &Volume| volume.tenant != tenant;
        let message = if source.and_then(|id| self.volumes.get(&id)).is_some_and(is_foreign) {
            format!("the source does not belong to tenant {:?}", tenant_name(&tenant))
        } else if self.volumes.by_name(&create.name).is_some_and(|(_, volume)| is_foreign(volume)) {
            format!("another tenant has a volume named {:?}: choose another name", create.name)
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::Precondition, message))
    }

    /// Validates a clone request and returns the clone's pool and size.
    fn validate_source(
        &self,
        source: VolumeId,
        pool: &str,
        size: u64,
    ) -> Result<(PoolId, u64), Refusal> {
        let snapshot = self.volumes.usable_snapshot("source", source)?;
        let requested = self.pools.resolve_or(pool, snapshot.pool)?;
        let name = &snapshot.name;
        if requested != snapshot.pool {
            let own = &self.pools[&snapshot.pool].name;
            let message = format!(
                "pool is {pool:?}: expected {own:?}, the pool of snapshot {name:?}, or none"
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        if size != 0 && size < snapshot.size {
            let message = format!(
                "size is {}: expected at least {}, the size of snapshot {name:?}",
                ByteSize(size),
                ByteSize(snapshot.size)
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        Ok((requested, if size == 0 { snapshot.size } else { size }))
    }

    pub(super) fn resize_volume(&mut self, resize: log::ResizeVolume) -> Applied {
        validate_size(resize.size)?;
        let id = volume_id(&resize.volume_id)?;
        let volume = self.volumes.live(id)?;
        volume.check_not_file_system()?;
        if volume.snapshot().is_some() {
            let name = &volume.name;
            let message = format!(
                "{name:?} is a snapshot and cannot be resized: create a larger volume from it"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if resize.size < volume.size {
            let message = format!(
                "size is {} and volume {:?} has {}: a volume can only grow",
                ByteSize(resize.size),
                volume.qualified_name(),
                ByteSize(volume.size)
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        let tenant = volume.tenant.clone();
        let more = TenantUsage { bytes: resize.size - volume.size, ..TenantUsage::default() };
        let grown = Vec::from_iter(volume.moving.map(|it| it.target).into_iter().chain([id]));
        if more.bytes > 0 {
            self.tenants.check_quota(&tenant, more, &self.volumes)?;
            for id in &grown {
                self.capacity().check_growth(self.volumes.live(*id)?, more.bytes)?;
            }
        }
        grown.into_iter().for_each(|id| self.volumes.grow(id, resize.size));
        self.tenants.debug_assert_quota(&tenant, more, &self.volumes);
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// Records all snapshots or none. Returns their ids, or the existing ids if the same snapshots
    /// were taken before.
    pub(super) fn begin_snapshots(&mut self, begin: log::BeginSnapshots, now_ms: u64) -> Applied {
        let reply =
            |ids: &[VolumeId]| answer::Kind::Volumes(log::VolumeIds { ids: ids_to_wire(ids) });
        let is_splitting = |pool| self.copysets.is_splitting(pool);
        let keeps_limits = self.has_feature(Feature::RecordedRestores);
        let wanted = self.volumes.plan_snapshots(begin, now_ms, keeps_limits, is_splitting)?;
        if let Some(existing) = self.volumes.find_retried(&wanted)? {
            return Ok(reply(&existing));
        }
        for (_, snapshot) in &wanted {
            self.volumes.check_snapshot_count(snapshot)?;
            let of_tenant = wanted.iter().filter(|(_, it)| it.tenant == snapshot.tenant);
            let more =
                TenantUsage { snapshots: of_tenant.count() as u64, ..TenantUsage::default() };
            self.tenants.check_quota(&snapshot.tenant, more, &self.volumes)?;
        }
        let ids: Vec<VolumeId> = wanted.iter().map(|(id, _)| *id).collect();
        self.volumes.check_new_ids(&ids)?;
        for (id, snapshot) in wanted {
            self.volumes.add(id, snapshot);
            let added = &self.volumes[&id];
            self.tenants.debug_assert_quota(&added.tenant, added.charge(), &self.volumes);
        }
        Ok(reply(&ids))
    }

    pub(super) fn create_file_system(
        &mut self,
        create: log::CreateFileSystem,
        now_ms: u64,
    ) -> Applied {
        let log::CreateFileSystem {
            volume_id: id,
            name,
            data_volume_id,
            data_pool,
            bucket,
            format,
            policy,
            key,
        } = create;
        validate_name("name of the file system", &name)?;
        let id = volume_id(&id)?;
        if self.volumes.file_system_by_name(&name).is_some() {
            let message = format!("file system {name:?} exists");
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let Some((pool, _)) = self.pools.metadata() else {
            let message = "the cluster has no metaservers, which store file system metadata: \
                           start three of them";
            return Err(Refusal::new(Reason::Precondition, message));
        };
        self.capacity().check_ready(pool)?;
        let policy = policy.map(|policy| *policy);
        let partitions = self.partitions_for(id, pool, policy.as_ref())?;
        if bucket.is_some() {
            self.volumes.check_new_ids(&[id])?;
        } else {
            let data_id = volume_id(&data_volume_id)?;
            let data_pool = self.pools.resolve_replicated(&data_pool)?;
            self.capacity().check_ready(data_pool)?;
            self.volumes.check_new_ids(&[id, data_id])?;
            let data =
                Volume::empty(name.clone(), VolumeKind::FileData, data_pool, DATA_SIZE, now_ms);
            self.volumes.add(data_id, data);
        }
        let size = partitions * CHUNK_SIZE;
        let settings = FileSystem {
            bucket,
            format: format.unwrap_or(self.implied_file_system_format()),
            policy,
            ..FileSystem::default()
        };
        let kind = VolumeKind::FileSystem(Box::new(settings));
        self.volumes.add(id, Volume { key, ..Volume::empty(name, kind, pool, size, now_ms) });
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// The partitions of a new file system. A restored one needs those of its copy.
    fn partitions_for(
        &self,
        file_system: VolumeId,
        pool: PoolId,
        policy: Option<&DataPolicy>,
    ) -> Result<u64, Refusal> {
        let copy = policy.and_then(|policy| policy.restore.as_ref()?.copy.as_ref());
        let needed = copy.map_or(0, |copy| u64::from(copy.partitions));
        let possible = self.copysets.of_partitions(file_system, pool).len() as u64;
        if needed > possible {
            let message = format!(
                "the copy has {needed} partitions, but the metaservers can host {possible}: add \
                 metaservers"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        Ok(self.partitions_wanted(file_system, pool).max(needed))
    }

    /// Enough partitions for each metaserver to lead one. More would only increase cross-partition
    /// operations.
    fn partitions_wanted(&self, file_system: VolumeId, pool: PoolId) -> u64 {
        let servers = self.devices.values().filter(|device| device.suits(&self.pools[&pool]));
        let possible = self.copysets.of_partitions(file_system, pool).len().max(1);
        servers.count().next_power_of_two().min(possible) as u64
    }

    /// Must be called after a device registers. Partitions are never removed.
    pub(super) fn add_partitions(&mut self) {
        let all = self.volumes.file_systems_after("");
        let wanted: Vec<_> =
            all.map(|(id, found)| (id, self.partitions_wanted(id, found.pool))).collect();
        for (id, count) in wanted {
            self.volumes.grow(id, count * CHUNK_SIZE);
        }
    }

    pub(super) fn set_tenant(&mut self, set: log::SetTenant) -> Applied {
        let tenant = set.tenant.unwrap_or_default();
        self.tenants.validate(&tenant)?;
        let adopted: Vec<_> =
            set.adopted_volumes.iter().map(volume_id).collect::<Result<_, _>>()?;
        for id in adopted {
            self.volumes.transfer(&self.volumes.with_dependents(id), &tenant.name);
        }
        self.tenants.set(tenant, self.version);
        done()
    }

    /// Gives the tenant a new id, which its certificates must name, and ends the sessions that they
    /// have opened. Those of agents continue.
    pub(super) fn revoke_tenant(&mut self, name: &str) -> Applied {
        self.tenants.change_id(name, self.version)?;
        let owned: Vec<_> = self.volumes.owned_by(name).map(|(id, _)| id).collect();
        let prefix = Tenants::node_prefix(name);
        for id in owned {
            self.volumes.end_sessions_of(id, |node| node.starts_with(&prefix));
        }
        done()
    }

    /// Fences the sessions of the previous owner, unless that is the default tenant.
    pub(super) fn assign(&mut self, assign: log::Assign) -> Applied {
        let id = volume_id(&assign.volume_id)?;
        let tenant = self.tenants.resolve(&assign.tenant)?;
        let volume = self.volumes.live(id)?;
        if volume.tenant == tenant {
            return done();
        }
        if volume.is_file_system() {
            volume.check_format()?;
        }
        self.check_rules(&tenant, volume)?;
        let ids = self.volumes.with_dependents(id);
        let needs_fence = !volume.tenant.is_empty();
        if needs_fence {
            for id in &ids {
                self.volumes.check_usable(*id, true)?;
            }
            volume.check_unused(&assign.live_sessions)?;
        }
        let charge = total_charge(ids.iter().map(|id| &self.volumes[id]));
        self.tenants.check_quota(&tenant, charge, &self.volumes)?;
        self.volumes.transfer(&ids, &tenant);
        self.tenants.debug_assert_quota(&tenant, charge, &self.volumes);
        for id in ids.into_iter().filter(|_| needs_fence) {
            self.volumes.end_sessions(id)?;
        }
        done()
    }

    /// Records the size of a file volume, which never shrinks. A size of 0 removes it. A view stays
    /// at 0.
    pub(super) fn charge_directory(&mut self, charge: log::ChargeDirectory) -> Applied {
        let id = volume_id(&charge.volume_id)?;
        let mut volume = self.volumes.live(id)?.clone();
        let before = volume.charge();
        let old = volume.directories.remove(&charge.name);
        let mut more = TenantUsage::default();
        if charge.size > 0 {
            let size = match old {
                None => {
                    self.check_rules(&volume.tenant, &volume)?;
                    if charge.is_view { 0 } else { charge.size }
                }
                Some(0) => 0,
                Some(old) => charge.size.max(old),
            };
            volume.directories.insert(charge.name, size);
            more.bytes = volume.charge().bytes - before.bytes;
            more.volumes = old.is_none().into();
            self.tenants.check_quota(&volume.tenant, more, &self.volumes)?;
        }
        self.volumes.set_directories(id, volume.directories)?;
        self.tenants.debug_assert_quota(&volume.tenant, more, &self.volumes);
        done()
    }
}

fn validate_size(size: u64) -> Result<(), Refusal> {
    let valid = (VOLUME_SIZE_MIN..=VOLUME_SIZE_MAX).contains(&size) && size.is_multiple_of(SECTOR);
    if valid {
        return Ok(());
    }
    let message = format!(
        "size is {size} bytes: expected a multiple of {SECTOR} from {} to {}",
        ByteSize(VOLUME_SIZE_MIN),
        ByteSize(VOLUME_SIZE_MAX)
    );
    Err(Refusal::new(Reason::Invalid, message))
}
