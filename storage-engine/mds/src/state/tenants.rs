//! Tenants, their namespaces and their quotas.
//!
//! A block volume is charged with its size. A file system is charged with the sizes of its file
//! volumes or with its reported usage, whichever is more. It cannot grow beyond its *ceiling*, the
//! quota less all other charges, which its metaservers enforce.

use std::collections::BTreeMap;

use curve_api::policy::{DEFAULT_TENANT, Resource, tenant_name};
use curve_api::proto::{QuotaCeiling, Tenant, TenantStatus, TenantUsage};
use curve_types::VolumeId;

use super::refusal::{Applied, Reason, Refusal, done, invalid};
use super::volumes::{Volume, Volumes};

/// All tenants but the default one, whose stored name is empty. Usage is not stored, but summed
/// over a tenant's volumes.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Tenants {
    by_name: BTreeMap<String, Tenant>,
    /// The name of the tenant that each namespace belongs to. Derived.
    by_namespace: BTreeMap<String, String>,
}

read_access!(Tenants, by_name: BTreeMap<String, Tenant>);

impl Tenants {
    pub(super) fn load(tenants: impl IntoIterator<Item = Tenant>) -> Self {
        let mut all = Self::default();
        tenants.into_iter().for_each(|tenant| all.add(tenant));
        all
    }

    /// The stored form of a name that a user gave.
    pub fn resolve(&self, name: &str) -> Result<String, Refusal> {
        match name {
            "" | DEFAULT_TENANT => Ok(String::new()),
            _ if self.by_name.contains_key(name) => Ok(name.to_owned()),
            _ => Err(Refusal::new(Reason::NotFound, format!("tenant {name:?} does not exist"))),
        }
    }

    /// The start of the node names of the sessions that a tenant's credentials open. No Kubernetes
    /// node has such a name.
    pub fn node_prefix(tenant: &str) -> String {
        format!("{}_", tenant_name(tenant))
    }

    /// The stored name of the tenant that a namespace belongs to.
    pub fn of_namespace(&self, namespace: &str) -> &str {
        self.by_namespace.get(namespace).map_or("", String::as_str)
    }

    /// Checks that the volume belongs to the tenant of the namespace.
    pub fn check_namespace(&self, namespace: &str, volume: &Volume) -> Result<(), Refusal> {
        let tenant = self.of_namespace(namespace);
        if volume.tenant == tenant {
            return Ok(());
        }
        let kind = if volume.is_file_system() { "file system" } else { "volume" };
        let message = format!(
            "{kind} {:?} does not belong to tenant {:?} of namespace {namespace}",
            volume.display_name(),
            tenant_name(tenant)
        );
        Err(Refusal::new(Reason::Precondition, message))
    }

    pub(super) fn check_pool(&self, name: &str, pool: &str) -> Result<(), Refusal> {
        self.check(name, |tenant| tenant.check_pool(pool))
    }

    pub(super) fn check_encryption(&self, name: &str, volume: &Volume) -> Result<(), Refusal> {
        self.check(name, |tenant| {
            tenant.check_encryption(&volume.display_name(), volume.key.is_some())
        })
    }

    fn check(
        &self,
        name: &str,
        rule: impl FnOnce(&Tenant) -> Result<(), String>,
    ) -> Result<(), Refusal> {
        self.by_name
            .get(name)
            .map_or(Ok(()), rule)
            .map_err(|why| Refusal::new(Reason::Precondition, why))
    }

    pub fn status(&self, stored: &str, volumes: &Volumes) -> TenantStatus {
        let default = || Tenant { name: DEFAULT_TENANT.to_owned(), ..Tenant::default() };
        TenantStatus {
            tenant: Some(self.by_name.get(stored).cloned().unwrap_or_else(default)),
            usage: Some(usage(stored, volumes)),
        }
    }

    pub fn ceiling(&self, file_system: VolumeId, volumes: &Volumes) -> QuotaCeiling {
        let tenant = volumes.get(&file_system).and_then(|it| self.by_name.get(&it.tenant));
        let Some(Tenant { name, quota: Some(quota), .. }) = tenant else {
            return QuotaCeiling::default();
        };
        let others = volumes.owned_by(name).filter(|(id, _)| *id != file_system);
        let others = total_charge(others.map(|(_, volume)| volume));
        let left = |max: Option<u64>, used| max.map_or(0, |max| max.saturating_sub(used).max(1));
        QuotaCeiling {
            bytes_max: left(quota.bytes, others.bytes),
            inodes_max: left(quota.inodes, others.inodes),
        }
    }

    /// The snapshots that the quota leaves for a file system, including those that it has.
    pub fn snapshots_max(&self, file_system: &Volume, volumes: &Volumes) -> Option<u64> {
        let max = self.by_name.get(&file_system.tenant)?.quota?.snapshots?;
        let all = usage(&file_system.tenant, volumes).snapshots;
        Some(max.saturating_sub(all.saturating_sub(file_system.charge().snapshots)))
    }

    pub(super) fn check_quota(
        &self,
        name: &str,
        more: TenantUsage,
        volumes: &Volumes,
    ) -> Result<(), Refusal> {
        let Some(tenant) = self.by_name.get(name) else { return Ok(()) };
        let resources = Resource::all(usage(name, volumes), tenant.quota);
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

    /// Recounts after a change that `check_quota` has admitted. Only the resources in `added` must
    /// be within the quota, which may have been lowered below the usage of the others.
    pub(super) fn debug_assert_quota(&self, name: &str, added: TenantUsage, volumes: &Volumes) {
        let Some(tenant) = self.by_name.get(name).filter(|_| cfg!(debug_assertions)) else {
            return;
        };
        let resources = Resource::all(usage(name, volumes), tenant.quota);
        for (resource, added) in resources.iter().zip(Resource::all(added, None)) {
            let is_within =
                added.used == 0 || resource.quota.is_none_or(|max| resource.used <= max);
            assert!(is_within, "tenant {name:?} was admitted to {resource} {}", resource.name);
        }
    }

    /// Checks the settings of a new or changed tenant. A namespace belongs to at most one tenant.
    pub(super) fn validate(&self, tenant: &Tenant) -> Result<(), Refusal> {
        tenant.validate().map_err(invalid)?;
        for namespace in &tenant.namespaces {
            let other = self.of_namespace(namespace);
            if !other.is_empty() && other != tenant.name {
                let message =
                    format!("namespace {namespace} belongs to tenant {other:?}: remove it there");
                return Err(Refusal::new(Reason::Precondition, message));
            }
        }
        Ok(())
    }

    /// Stores a validated tenant. It keeps its id, or gets `new_id`.
    pub(super) fn set(&mut self, tenant: Tenant, new_id: u64) {
        let id = self.remove(&tenant.name).map_or(new_id, |old| old.id);
        self.add(Tenant { id, ..tenant });
    }

    pub(super) fn change_id(&mut self, name: &str, new_id: u64) -> Result<(), Refusal> {
        let stored = self.resolve(name)?;
        let no_credential = || invalid("the default tenant has no credential".to_owned());
        self.by_name.get_mut(&stored).ok_or_else(no_credential)?.id = new_id;
        Ok(())
    }

    pub(super) fn delete(&mut self, name: &str, volumes: &Volumes) -> Applied {
        if name.is_empty() || name == DEFAULT_TENANT {
            return Err(invalid("the default tenant cannot be deleted".to_owned()));
        }
        if let Some((_, volume)) = volumes.owned_by(name).next() {
            let owned = volume.unqualified_name();
            let message = format!(
                "tenant {name:?} still owns {owned:?}: delete that, or assign it to another tenant"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.remove(name);
        done()
    }

    fn add(&mut self, tenant: Tenant) {
        for namespace in &tenant.namespaces {
            self.by_namespace.insert(namespace.clone(), tenant.name.clone());
        }
        self.by_name.insert(tenant.name.clone(), tenant);
    }

    fn remove(&mut self, name: &str) -> Option<Tenant> {
        let tenant = self.by_name.remove(name)?;
        for namespace in &tenant.namespaces {
            self.by_namespace.remove(namespace);
        }
        Some(tenant)
    }

    pub(super) fn check_invariants(&self) {
        assert!(
            *self == Self::load(self.by_name.values().cloned()),
            "the namespace index is stale"
        );
        for (name, tenant) in &self.by_name {
            for namespace in &tenant.namespaces {
                assert_eq!(self.of_namespace(namespace), name, "{namespace} has two tenants");
            }
        }
    }
}

fn usage(tenant: &str, volumes: &Volumes) -> TenantUsage {
    total_charge(volumes.owned_by(tenant).map(|(_, volume)| volume))
}

pub(super) fn total_charge<'a>(volumes: impl Iterator<Item = &'a Volume>) -> TenantUsage {
    volumes.map(Volume::charge).fold(TenantUsage::default(), |sum, more| TenantUsage {
        bytes: sum.bytes.saturating_add(more.bytes),
        volumes: sum.volumes + more.volumes,
        snapshots: sum.snapshots.saturating_add(more.snapshots),
        inodes: sum.inodes.saturating_add(more.inodes),
    })
}
