//! Applies the parts of a spec that are stored in the MDS: the default pool, the scrub schedule and
//! the encryption of connections.

use curve_client::CreatePool;
use curve_wire::feature_level::Feature;
use curve_wire::proto::{ClusterStatus, EncryptionMode, FailureDomain};
use kube::ResourceExt;

use super::dereference::Observed;
use super::health::EngineStatus;
use super::validate::ValidatedCluster;
use crate::api::{ApiError, ClusterApi, Target};
use crate::crd::DataEncryption;

/// Name of the pool that a cluster has without any CurvePool.
const DEFAULT_POOL: &str = "default";

/// Creates the default pool if the cluster has no pools, or changes its failure domain to `disk`
/// while it has no copysets. Returns whether it did.
pub async fn ensure_default_pool(
    api: &dyn ClusterApi,
    target: &Target,
    engine: &EngineStatus,
    validated: &ValidatedCluster,
    observed: &Observed,
) -> bool {
    let Ok(status) = engine else { return false };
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
        return false;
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
    // A new cluster refuses `disk` for a few seconds, until it has raised its feature level.
    let made = api.create_pool(target, &pool).await;
    if let Err(error) = &made {
        tracing::warn!(%error, "failed to create the default pool; will retry");
    }
    made.is_ok()
}

/// Applies `spec.scrub`, if set. Returns the reason if the MDS rejects it.
pub async fn ensure_scrub_windows(
    api: &dyn ClusterApi,
    target: &Target,
    engine: &EngineStatus,
    validated: &ValidatedCluster,
) -> Option<String> {
    let (status, wanted) = (engine.as_ref().ok()?, validated.scrub.as_ref()?);
    let window_secs = wanted.window.as_secs();
    if status.scrub_schedule == wanted.schedule && status.scrub_window_secs == window_secs {
        return None;
    }
    match api.set_scrub_schedule(target, &wanted.schedule, window_secs).await {
        Ok(()) => None,
        Err(ApiError::Refused(why)) => Some(why),
        Err(error) => {
            tracing::warn!(%error, "failed to set the scrub schedule; will retry");
            None
        }
    }
}

/// Applies `spec.security.dataEncryption`, if set. Returns why it, or the default of the MDS, is not
/// in effect yet.
pub async fn ensure_encryption(
    api: &dyn ClusterApi,
    target: &Target,
    engine: &EngineStatus,
    validated: &ValidatedCluster,
) -> Option<String> {
    let engine = engine.as_ref().ok()?;
    let status = engine.encryption.clone().unwrap_or_default();
    let wanted = validated.data_encryption.map(|it| it == DataEncryption::Required);
    let awaits_default = engine.features.as_ref().is_some_and(|features| {
        let has_default = |level| Feature::EncryptionByDefault.is_enabled_at(level);
        has_default(features.supported) && !has_default(features.level)
    });
    // The MDS must know of `Disabled` before the feature level rises.
    if awaits_default
        && wanted == Some(false)
        && !status.mode().is_on()
        && let Err(error) = api.set_encryption(target, false).await
    {
        tracing::warn!(%error, "failed to decline encryption; will retry");
    }
    if let Some(is_wanted) = wanted.filter(|is_wanted| status.mode().is_on() != *is_wanted) {
        return Some(match api.set_encryption(target, is_wanted).await {
            Ok(()) => "the connections are being replaced".to_owned(),
            Err(ApiError::Refused(why)) => why,
            Err(error) => error.to_string(),
        });
    }
    match (status.mode(), status.waiting_for.as_str()) {
        (EncryptionMode::Enabling, "") => Some("the connections are being replaced".to_owned()),
        (EncryptionMode::Enabling, obstacles) => Some(obstacles.to_owned()),
        (EncryptionMode::Disabled | EncryptionMode::Required, _) => None,
    }
}

/// Why `spec.security.clusterKeyGeneration` is not in effect yet.
pub fn pending_rotation(cluster: &ValidatedCluster, engine: &ClusterStatus) -> Option<String> {
    let (generation, keys) =
        (cluster.cluster_key_generation, engine.keys.clone().unwrap_or_default());
    if generation == 1 {
        None
    } else if !cluster.can_rotate_cluster_key {
        Some("the cluster key can be rotated only from feature level 2 on".to_owned())
    } else if keys.cluster_key_count < generation {
        Some("the MDS leader has not read the new cluster key yet".to_owned())
    } else {
        Some(keys.rotation_waiting_for).filter(|why| !why.is_empty())
    }
}
