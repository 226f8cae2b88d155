//! Pools and their settings. Their copysets are in `copysets`.

use std::collections::BTreeMap;

use curve_types::{DEFAULT_POOL, METADATA_CLASS, PoolId, REPLICAS_MIN};

use super::refusal::{Reason, Refusal, validate_name};
use crate::log;

/// The metaservers' pool, created when the first one registers.
pub(super) const METADATA_POOL: &str = "metadata";
/// Most replicas a pool may have: seven survive three losses.
const REPLICAS_MAX: u32 = 7;
/// Provisioning is limited to the pool's capacity.
const NO_OVERCOMMIT: u32 = 100;
/// Twenty times the capacity, which is LINSTOR's default limit. A larger value is probably a typo.
const OVERCOMMIT_PERCENT_MAX: u32 = 2000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureDomain {
    Host,
    Zone,
    Disk,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    pub name: String,
    pub replicas: u32,
    pub failure_domain: FailureDomain,
    /// Required device class; empty means any except the metadata class.
    pub class: String,
    /// Provisioning limit, in percent of the logical capacity.
    pub overcommit_percent: u32,
}

/// All pools. Their names are unique, and their ids are never reused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pools {
    by_id: BTreeMap<PoolId, Pool>,
    next_id: u32,
}

read_access!(Pools, by_id: BTreeMap<PoolId, Pool>);

impl Default for Pools {
    fn default() -> Self {
        Self::load(BTreeMap::new(), 1)
    }
}

impl Pools {
    pub(super) fn load(by_id: BTreeMap<PoolId, Pool>, next_id: u32) -> Self {
        Self { by_id, next_id }
    }

    pub(super) fn next_id(&self) -> u32 {
        self.next_id
    }

    pub fn by_name(&self, name: &str) -> Option<(PoolId, &Pool)> {
        self.by_id.iter().find(|(_, pool)| pool.name == name).map(|(id, pool)| (*id, pool))
    }

    /// Pools that can contain block volumes.
    pub fn for_volumes(&self) -> impl Iterator<Item = (PoolId, &Pool)> {
        let pools = self.by_id.iter().filter(|(_, pool)| pool.stores_volumes());
        pools.map(|(id, pool)| (*id, pool))
    }

    /// The metaservers' pool.
    pub(super) fn metadata(&self) -> Option<(PoolId, &Pool)> {
        self.by_id.iter().find(|(_, pool)| !pool.stores_volumes()).map(|(id, pool)| (*id, pool))
    }

    pub(super) fn find(&self, id: PoolId) -> Result<&Pool, Refusal> {
        let missing = || Refusal::new(Reason::NotFound, format!("pool {id} does not exist"));
        self.by_id.get(&id).ok_or_else(missing)
    }

    /// The pool for block volumes that has this name.
    pub fn resolve(&self, name: &str) -> Result<PoolId, Refusal> {
        let missing = || {
            let known: Vec<&str> = self.for_volumes().map(|(_, pool)| pool.name.as_str()).collect();
            let message = format!("pool is {name:?}: expected one of {}", known.join(", "));
            Refusal::new(Reason::NotFound, message)
        };
        let found = self.for_volumes().find(|(_, pool)| pool.name == name);
        found.map(|(id, _)| id).ok_or_else(missing)
    }

    /// Like `resolve`, for the blocks of a file system.
    pub(super) fn resolve_replicated(&self, name: &str) -> Result<PoolId, Refusal> {
        let id = self.resolve(name)?;
        if self.by_id[&id].is_local() {
            let message = format!(
                "pool is {name:?}, which has one replica and stores only block volumes: expected \
                 a pool with 3 or more replicas"
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        Ok(id)
    }

    /// Like `resolve`, but an empty name means `default`.
    pub fn resolve_or(&self, name: &str, default: PoolId) -> Result<PoolId, Refusal> {
        if name.is_empty() { Ok(default) } else { self.resolve(name) }
    }

    /// Creates a pool, or changes the overcommit of an existing one. Existing volumes are
    /// unaffected. A pool without copysets may also change to the failure domain `disk`, because
    /// the default pool exists before anything is known about the hosts.
    pub(super) fn create(
        &mut self,
        create: log::CreatePool,
        feature_level: u32,
        has_copysets: impl FnOnce(PoolId) -> bool,
    ) -> Result<PoolId, Refusal> {
        let keeps_overcommit = create.overcommit_percent == 0;
        let pool = validate_pool(create, feature_level)?;
        let Some((id, existing)) = self.by_name(&pool.name) else {
            return Ok(self.add(pool));
        };
        let Pool { overcommit_percent, mut failure_domain, .. } = *existing;
        if pool.failure_domain != FailureDomain::Disk || has_copysets(id) {
            failure_domain = pool.failure_domain;
        }
        if *existing != (Pool { overcommit_percent, failure_domain, ..pool.clone() }) {
            let message = format!(
                "pool {:?} exists with other properties: {} replicas by {}, device class {:?}",
                existing.name,
                existing.replicas,
                existing.failure_domain.as_str(),
                existing.class
            );
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let pool = if keeps_overcommit { Pool { overcommit_percent, ..pool } } else { pool };
        self.by_id.insert(id, pool);
        Ok(id)
    }

    pub(super) fn create_default(&mut self) {
        self.add(Pool::of_class(DEFAULT_POOL, ""));
    }

    /// Creates the metaservers' pool unless it exists.
    pub(super) fn ensure_metadata(&mut self) {
        if self.metadata().is_none() {
            self.add(Pool::of_class(METADATA_POOL, METADATA_CLASS));
        }
    }

    fn add(&mut self, pool: Pool) -> PoolId {
        let id = PoolId(self.next_id);
        self.next_id += 1;
        let replaced = self.by_id.insert(id, pool);
        debug_assert!(replaced.is_none(), "pool id {id} was allocated twice");
        id
    }

    pub(super) fn set_failure_domain(&mut self, id: PoolId, domain: FailureDomain) {
        self.by_id.entry(id).and_modify(|pool| pool.failure_domain = domain);
    }

    pub(super) fn remove(&mut self, id: PoolId) {
        self.by_id.remove(&id);
    }

    pub(super) fn leave_gap(&mut self, gap: u32) {
        self.next_id = self.next_id.saturating_add(gap);
    }

    pub(super) fn check_invariants(&self) {
        for id in self.by_id.keys() {
            assert!(id.0 < self.next_id, "pool id {id} will be allocated again");
        }
    }
}

impl Pool {
    /// Whether its copysets store blocks rather than metadata. Only such pools are split.
    pub fn stores_volumes(&self) -> bool {
        self.class != METADATA_CLASS
    }

    /// Whether it stores local volumes, each of which has one replica in a copyset of its own.
    pub fn is_local(&self) -> bool {
        self.replicas == 1
    }

    /// With three replicas on different hosts, and no overcommit.
    fn of_class(name: &str, class: &str) -> Self {
        Self {
            name: name.to_owned(),
            replicas: REPLICAS_MIN,
            failure_domain: FailureDomain::Host,
            class: class.to_owned(),
            overcommit_percent: NO_OVERCOMMIT,
        }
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

fn validate_pool(create: log::CreatePool, feature_level: u32) -> Result<Pool, Refusal> {
    validate_name("pool name", &create.name)?;
    if !create.device_class.is_empty() {
        validate_name("device_class", &create.device_class)?;
    }
    if create.name == METADATA_POOL || create.device_class == METADATA_CLASS {
        let message = format!(
            "pool name is {:?} and device_class {:?}: {METADATA_POOL:?} is reserved for the pool \
             of metaservers, which is created when the first one registers",
            create.name, create.device_class
        );
        return Err(Refusal::new(Reason::Invalid, message));
    }
    let is_local = create.replicas == 1 && create.allows_single_replica;
    let pool = Pool {
        replicas: if is_local { 1 } else { validate_replicas(create.replicas)? },
        failure_domain: FailureDomain::from_code(create.failure_domain)?,
        class: create.device_class,
        overcommit_percent: load_overcommit(create.overcommit_percent)?,
        name: create.name,
    };
    if is_local && pool.failure_domain != FailureDomain::Host {
        let domain = pool.failure_domain.as_str();
        let message = format!("failure_domain is {domain}: expected host with one replica");
        return Err(Refusal::new(Reason::Invalid, message));
    }
    super::replay::check_failure_domain(pool.failure_domain, feature_level)?;
    Ok(pool)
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
