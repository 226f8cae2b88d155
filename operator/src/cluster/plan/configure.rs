//! Plans the parts of a spec that are stored in the MDS: the default pool, the scrub schedule and
//! the encryption of connections. Pure.

use curve_api::feature_level::Feature;
use curve_api::proto::{EncryptionMode, FailureDomain};
use curve_client::CreatePool;
use curve_types::DEFAULT_POOL;
use kube::ResourceExt;

use super::{Action, Plan};
use crate::cluster::observe::dereference::Observed;
use crate::cluster::observe::health::EngineStatus;
use crate::cluster::status::blocker::Blocker;
use crate::cluster::validate::ValidatedCluster;
use crate::crd::DataEncryption;

/// Creates the default pool if the cluster has no pools, or changes its failure domain to `disk`
/// while it has no copysets.
pub fn default_pool(
    engine: &EngineStatus,
    validated: &ValidatedCluster,
    observed: &Observed,
) -> Option<Action<'static>> {
    let status = engine.as_ref().ok()?;
    let is_missing = status.pools.is_empty() && observed.pools.is_empty();
    let mut unplaced = status
        .pools
        .iter()
        .filter(|found| found.copysets == 0)
        .filter_map(|found| found.pool.as_ref());
    let needs_disk = validated.shares_nodes()
        && observed.pools.iter().all(|pool| pool.name_any() != DEFAULT_POOL)
        && unplaced
            .any(|pool| pool.name == DEFAULT_POOL && pool.failure_domain() != FailureDomain::Disk);
    if !is_missing && !needs_disk {
        return None;
    }
    let pool = CreatePool {
        name: DEFAULT_POOL.into(),
        replicas: curve_types::REPLICAS_MIN,
        failure_domain: match validated.shares_nodes() {
            true => FailureDomain::Disk,
            false => FailureDomain::Host,
        },
        device_class: String::new(),
        overcommit_percent: None,
        allows_single_replica: false,
    };
    Some(Action::CreatePool(pool))
}

/// Applies `spec.scrub`, if set.
pub fn scrub_windows<'a>(
    engine: &EngineStatus,
    cluster: &'a ValidatedCluster,
) -> Option<Action<'a>> {
    let (status, wanted) = (engine.as_ref().ok()?, cluster.scrub.as_ref()?);
    let is_set = status.scrub_schedule == wanted.schedule
        && status.scrub_window_secs == wanted.window.as_secs();
    (!is_set).then_some(Action::SetScrubWindows(wanted))
}

/// Applies `spec.security.dataEncryption`, if set, and follows that or the default of the MDS until it
/// is in effect.
pub fn encryption(engine: &EngineStatus, cluster: &ValidatedCluster, plan: &mut Plan<'_>) {
    let Ok(engine) = engine else { return };
    let status = engine.encryption.clone().unwrap_or_default();
    let wanted = cluster.data_encryption.map(|it| it == DataEncryption::Required);
    let awaits_default = engine.features.as_ref().is_some_and(|features| {
        let has_default = |level| Feature::EncryptionByDefault.is_enabled_at(level);
        has_default(features.supported) && !has_default(features.level)
    });
    // The MDS must know of `Disabled` before the feature level rises.
    if awaits_default && wanted == Some(false) && !status.mode().is_on() {
        plan.actions.push(Action::DeclineEncryption);
    }
    if let Some(is_wanted) = wanted.filter(|is_wanted| status.mode().is_on() != *is_wanted) {
        plan.actions.push(Action::SetEncryption(is_wanted));
    } else if status.mode() == EncryptionMode::Enabling {
        plan.blockers.push(Blocker::EncryptionPending(match status.waiting_for.as_str() {
            "" => "the connections are being replaced".to_owned(),
            obstacles => obstacles.to_owned(),
        }));
    }
}

/// Why `spec.security.clusterKeyGeneration` is not in effect yet.
pub fn pending_rotation(engine: &EngineStatus, cluster: &ValidatedCluster) -> Option<Blocker> {
    let keys = engine.as_ref().ok()?.keys.clone().unwrap_or_default();
    let generation = cluster.cluster_key_generation;
    let why = match keys.cluster_key_count < generation {
        true => "the MDS leader has not read the new cluster key yet".to_owned(),
        false => keys.rotation_waiting_for,
    };
    (generation != 1 && !why.is_empty()).then_some(Blocker::KeyRotationPending(why))
}
