//! Tenants: who owns each volume, and quotas.
//!
//! A block volume is charged with its size. A file system is charged with the sizes of its file
//! volumes or with its reported usage, whichever is more. It cannot grow beyond its *ceiling*, the
//! quota less all other charges, which its metaservers enforce.

use curve_types::VolumeId;
use curve_wire::policy::{DEFAULT_TENANT, Resource, tenant_name};
use curve_wire::proto::{QuotaCeiling, Tenant, TenantStatus, TenantUsage};

use super::apply::{Applied, done, volume_id};
use super::policies::invalid;
use super::{Reason, Refusal, State, Volume, VolumeKind};
use crate::log;

fn sum(charges: impl Iterator<Item = TenantUsage>) -> TenantUsage {
    charges.fold(TenantUsage::default(), |sum, more| TenantUsage {
        bytes: sum.bytes.saturating_add(more.bytes),
        volumes: sum.volumes + more.volumes,
        snapshots: sum.snapshots + more.snapshots,
        inodes: sum.inodes.saturating_add(more.inodes),
    })
}

impl Volume {
    fn charge(&self) -> TenantUsage {
        let none = TenantUsage::default();
        match self.kind() {
            VolumeKind::Block if self.snapshot.is_some() => TenantUsage { snapshots: 1, ..none },
            VolumeKind::Block => TenantUsage { bytes: self.size, volumes: 1, ..none },
            VolumeKind::FileSystem => {
                let used = self.policy.as_ref().and_then(|policy| policy.usage).unwrap_or_default();
                let claimed = self.directories.values().copied().fold(0, u64::saturating_add);
                let volumes = self.directories.len() as u64;
                TenantUsage { bytes: claimed.max(used.bytes), volumes, inodes: used.inodes, ..none }
            }
            VolumeKind::FileData | VolumeKind::FileCache => none,
        }
    }
}

impl State {
    /// The stored form of a name that a user gave.
    pub fn stored_tenant(&self, name: &str) -> Result<String, Refusal> {
        match name {
            "" | DEFAULT_TENANT => Ok(String::new()),
            _ if self.tenants.contains_key(name) => Ok(name.to_owned()),
            _ => Err(Refusal::new(Reason::NotFound, format!("tenant {name:?} does not exist"))),
        }
    }

    pub fn tenant_of_namespace(&self, namespace: &str) -> &str {
        let mut all = self.tenants.values();
        all.find(|tenant| tenant.namespaces.iter().any(|own| own == namespace))
            .map_or("", |tenant| &tenant.name)
    }

    pub fn check_namespace(&self, namespace: &str, id: VolumeId) -> Result<(), Refusal> {
        let (volume, tenant) = (self.found(id)?, self.tenant_of_namespace(namespace));
        if volume.tenant == tenant {
            return Ok(());
        }
        let kind = if volume.is_file_system() { "file system" } else { "volume" };
        let (name, tenant) = (volume.display_name(), tenant_name(tenant));
        let message = format!(
            "{kind} {name:?} does not belong to tenant {tenant:?} of namespace {namespace}"
        );
        Err(Refusal::new(Reason::Precondition, message))
    }

    pub fn owned_by<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a Volume> {
        self.volumes.values().filter(move |volume| volume.tenant == tenant && !volume.deleting)
    }

    pub fn tenant_status(&self, stored: &str) -> TenantStatus {
        let default = || Tenant { name: DEFAULT_TENANT.to_owned(), ..Tenant::default() };
        TenantStatus {
            tenant: Some(self.tenants.get(stored).cloned().unwrap_or_else(default)),
            usage: Some(sum(self.owned_by(stored).map(Volume::charge))),
        }
    }

    pub fn ceiling(&self, file_system: &Volume) -> QuotaCeiling {
        let Some(quota) = self.tenants.get(&file_system.tenant).and_then(|tenant| tenant.quota)
        else {
            return QuotaCeiling::default();
        };
        let others = self.owned_by(&file_system.tenant).filter(|it| it.name != file_system.name);
        let others = sum(others.map(Volume::charge));
        let left = |max: Option<u64>, used| max.map_or(0, |max| max.saturating_sub(used).max(1));
        QuotaCeiling {
            bytes_max: left(quota.bytes, others.bytes),
            inodes_max: left(quota.inodes, others.inodes),
        }
    }

    pub(super) fn check_quota(&self, name: &str, more: TenantUsage) -> Result<(), Refusal> {
        let Some(tenant) = self.tenants.get(name) else { return Ok(()) };
        let resources = Resource::all(sum(self.owned_by(name).map(Volume::charge)), tenant.quota);
        for (resource, Resource { used: more, .. }) in
            resources.iter().zip(Resource::all(more, None))
        {
            if more > 0
                && resource.quota.is_some_and(|max| resource.used.saturating_add(more) > max)
            {
                let message = format!(
                    "tenant {name:?} would exceed its quota of {}: {} requested, {resource} used",
                    resource.name,
                    resource.text(more)
                );
                return Err(Refusal::new(Reason::Exhausted, message));
            }
        }
        Ok(())
    }

    /// A new volume must not reveal or copy another tenant's.
    pub(super) fn check_new_owner(
        &self,
        create: &log::CreateVolume,
        source: Option<VolumeId>,
    ) -> Result<(), Refusal> {
        let tenant = self.stored_tenant(&create.tenant)?;
        let is_foreign = |volume: &Volume| volume.tenant != tenant;
        let message = if source.and_then(|id| self.volumes.get(&id)).is_some_and(is_foreign) {
            format!("the source does not belong to tenant {:?}", tenant_name(&tenant))
        } else if self.volume_by_name(&create.name).is_some_and(|(_, volume)| is_foreign(volume)) {
            format!("another tenant has a volume named {:?}: choose another name", create.name)
        } else {
            return Ok(());
        };
        Err(Refusal::new(Reason::Precondition, message))
    }

    pub(super) fn set_tenant(&mut self, set: log::SetTenant) -> Applied {
        let mut tenant = set.tenant.unwrap_or_default();
        tenant.validate().map_err(invalid)?;
        for namespace in &tenant.namespaces {
            let other = self.tenant_of_namespace(namespace);
            if !other.is_empty() && other != tenant.name {
                let message =
                    format!("namespace {namespace} belongs to tenant {other:?}: remove it there");
                return Err(Refusal::new(Reason::Precondition, message));
            }
        }
        let adopted: Vec<_> =
            set.adopted_volumes.iter().map(volume_id).collect::<Result<_, _>>()?;
        for id in adopted {
            self.give(&self.with_dependents(id), &tenant.name);
        }
        tenant.id = self.tenants.get(&tenant.name).map_or(self.version, |old| old.id);
        self.tenants.insert(tenant.name.clone(), tenant);
        done()
    }

    pub(super) fn delete_tenant(&mut self, name: &str) -> Applied {
        if name.is_empty() || name == DEFAULT_TENANT {
            return Err(invalid("the default tenant cannot be deleted".to_owned()));
        }
        if let Some(volume) = self.owned_by(name).next() {
            let (_, owned) = VolumeKind::parse(&volume.name);
            let message = format!(
                "tenant {name:?} still owns {owned:?}: delete that, or assign it to another tenant"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.tenants.remove(name);
        done()
    }

    /// Fences the sessions of the previous owner, unless that is the default tenant.
    pub(super) fn assign(&mut self, assign: log::Assign) -> Applied {
        let (id, tenant) = (volume_id(&assign.volume_id)?, self.stored_tenant(&assign.tenant)?);
        let volume = self.found(id)?;
        if volume.tenant == tenant {
            return done();
        }
        if volume.is_file_system() {
            volume.check_format()?;
        }
        let (ids, needs_fence) = (self.with_dependents(id), !volume.tenant.is_empty());
        if needs_fence {
            for id in &ids {
                self.check_usable(*id, true)?;
            }
            volume.check_unused(&assign.live_sessions)?;
        }
        self.check_quota(&tenant, sum(ids.iter().map(|id| self.volumes[id].charge())))?;
        self.give(&ids, &tenant);
        for id in ids.into_iter().filter(|_| needs_fence) {
            self.live_volume(id)?.raise_epoch();
        }
        done()
    }

    /// A volume with its snapshots, or a file system with its hidden volumes.
    fn with_dependents(&self, id: VolumeId) -> Vec<VolumeId> {
        let Ok(volume) = self.found(id) else { return Vec::new() };
        let snapshots = self
            .snapshots_after("")
            .filter(|(_, it, _)| it.origin() == Some(id) && it.tenant == volume.tenant);
        snapshots.map(|(id, ..)| id).chain(self.hidden_volumes(id)).chain([id]).collect()
    }

    fn give(&mut self, ids: &[VolumeId], tenant: &str) {
        for id in ids {
            let Ok(volume) = self.live_volume(*id) else { continue };
            tenant.clone_into(&mut volume.tenant);
            if volume.is_file_system() {
                volume.policy.get_or_insert_default();
            }
        }
    }

    pub(super) fn charge_directory(&mut self, charge: log::ChargeDirectory) -> Applied {
        let id = volume_id(&charge.volume_id)?;
        let mut volume = self.found(id)?.clone();
        let (before, old) = (volume.charge(), volume.directories.remove(&charge.name));
        if charge.size > 0 {
            volume.directories.insert(charge.name, charge.size.max(old.unwrap_or(0)));
            let (bytes, volumes) = (volume.charge().bytes - before.bytes, old.is_none().into());
            self.check_quota(
                &volume.tenant,
                TenantUsage { bytes, volumes, ..TenantUsage::default() },
            )?;
        }
        *self.live_volume(id)? = volume;
        done()
    }
}
