//! Computes the MDS request and the status of a CurvePool. Pure.

use curve_api::proto::{self, ClusterStatus, Health};
use curve_client::CreatePool;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::cluster::health;
use crate::crd::{CurvePool, CurvePoolStatus, FailureDomain, Phase, quantity};
use crate::kubernetes::condition::{ConditionState, set_ready};
use crate::storage::quorum;

/// Result of talking to the metadata service.
#[derive(Debug)]
pub enum Outcome {
    NoCluster,
    Unreachable(String),
    Refused(String),
    /// With the message about its copysets that have no quorum.
    Created(Box<ClusterStatus>, Option<String>),
    Deleted,
}

/// The MDS request that creates the pool.
pub fn pool_spec(pool: &CurvePool) -> CreatePool {
    CreatePool {
        name: pool.name_any(),
        replicas: pool.spec.replicas.unsigned_abs(),
        failure_domain: match pool.spec.failure_domain {
            FailureDomain::Host => proto::FailureDomain::Host,
            FailureDomain::Zone => proto::FailureDomain::Zone,
            FailureDomain::Disk => proto::FailureDomain::Disk,
        },
        device_class: pool.spec.device_class.clone().unwrap_or_default(),
        overcommit_percent: Some(pool.spec.overcommit_percent.unsigned_abs()),
        allows_single_replica: pool.spec.allow_single_replica.unwrap_or(false),
    }
}

/// The status after one reconciliation.
pub fn summarize(
    pool: &CurvePool,
    old: &CurvePoolStatus,
    outcome: &Outcome,
    generation: Option<i64>,
    now: Timestamp,
) -> CurvePoolStatus {
    let mut status = CurvePoolStatus { observed_generation: generation, ..old.clone() };
    let (phase, state) = match outcome {
        Outcome::NoCluster => {
            let message = format!("CurveCluster {} not found in this namespace", pool.spec.cluster);
            (Phase::Pending, ConditionState::no("NoCluster", message))
        }
        Outcome::Unreachable(reason) => {
            let message = format!("the MDS is unreachable: {reason}");
            (Phase::Pending, ConditionState::no("MdsUnreachable", message))
        }
        Outcome::Refused(reason) => (Phase::Failed, ConditionState::no("Refused", reason.clone())),
        Outcome::Deleted => (Phase::Deleting, ConditionState::no("Deleted", "the pool is deleted")),
        Outcome::Created(engine, outage) => {
            let described = describe(pool, engine, &mut status);
            let degraded = |why| (Phase::Degraded, ConditionState::no(quorum::REASON, why));
            outage.as_deref().map_or(described, degraded)
        }
    };
    let deleting = pool.metadata.deletion_timestamp.is_some();
    status.phase = if deleting { Phase::Deleting } else { phase };
    set_ready(&mut status.conditions, state, generation, now);
    status
}

fn describe(
    pool: &CurvePool,
    engine: &ClusterStatus,
    status: &mut CurvePoolStatus,
) -> (Phase, ConditionState) {
    let name = pool.name_any();
    let found = engine.pools.iter().find(|p| p.pool.as_ref().is_some_and(|p| p.name == name));
    let Some(found) = found else {
        return (Phase::Pending, ConditionState::no("Creating", "the pool is being created"));
    };
    status.capacity = quantity(found.logical_capacity);
    status.used = quantity(found.used);
    status.provisioned = quantity(found.provisioned);
    status.copysets = Some(found.copysets);
    if found.fill() == Health::Error {
        let message = "writes will soon wait or fail: add chunkservers, or free space";
        return (Phase::Degraded, ConditionState::no("PoolNearlyFull", message));
    }
    // A local pool gets its copysets with its volumes.
    if found.copysets > 0 || pool.spec.replicas == 1 && found.logical_capacity > 0 {
        let limit = quantity(found.provisioned_limit);
        let message = format!("{} copysets, provisioning limit {limit}", found.copysets);
        return (Phase::Ready, ConditionState::yes("Serving", message));
    }
    let domain = match pool.spec.failure_domain {
        FailureDomain::Host => "hosts",
        FailureDomain::Zone => "zones",
        FailureDomain::Disk => "disks",
    };
    let class = pool.spec.device_class.as_deref();
    let up = health::up(engine);
    let fitting = engine.devices.iter().filter(|device| {
        up.contains(&device.name) && class.is_none_or(|class| class == device.device_class)
    });
    let domains: std::collections::BTreeSet<&str> = fitting
        .map(|device| match pool.spec.failure_domain {
            FailureDomain::Host => device.host.as_str(),
            FailureDomain::Zone => device.zone.as_str(),
            FailureDomain::Disk => device.name.as_str(),
        })
        // A device whose zone is unknown is in no zone.
        .filter(|domain| !domain.is_empty())
        .collect();
    let message = format!(
        "{} replicas need chunkservers on {} different {domain}{}; found {}",
        pool.spec.replicas,
        pool.spec.replicas,
        class.map(|class| format!(" with device class {class}")).unwrap_or_default(),
        domains.len()
    );
    (Phase::Pending, ConditionState::no("NotEnoughDomains", message))
}

#[cfg(test)]
mod tests;
