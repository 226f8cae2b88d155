//! The condition of a volume in its cluster. A replicated volume is spread over the copysets of its
//! pool, so it shares the pool's health. A local one depends on its own disk.

use csi_proto::csi::v1::VolumeCondition;
use curve_api::proto::{LocalPlacement, LocalState};

use super::Context;
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::volumes::{PoolHealth, VolumeInfo};

/// The health of every pool of a cluster.
pub async fn pools(context: &Context, cluster: &Cluster) -> Result<Vec<PoolHealth>, CsiError> {
    let step = "report the health of its pools";
    context.clusters.call(cluster, step, |service| async move { service.pool_health().await }).await
}

/// Describes the volume's worst problem, if it has one.
pub fn of(volume: &VolumeInfo, pools: &[PoolHealth]) -> VolumeCondition {
    let pool = pools.iter().find(|pool| pool.name == volume.pool);
    let problem = match volume.deleting {
        true => Some("the volume is being deleted".to_owned()),
        false => volume.local.as_ref().map_or_else(|| pool.and_then(problem), local_problem),
    };
    let abnormal = problem.is_some();
    let message = problem.unwrap_or_else(|| "all replicas are available".to_owned());
    VolumeCondition { abnormal, message }
}

fn local_problem(place: &LocalPlacement) -> Option<String> {
    let problem = match place.state() {
        LocalState::Available => return None,
        LocalState::Unavailable => "is unavailable, and its IO waits",
        LocalState::Lost => "is lost",
    };
    Some(format!("its only replica, on {}, {problem}: see `curve status`", place.chunkserver))
}

fn problem(pool: &PoolHealth) -> Option<String> {
    let PoolHealth { name, copysets, degraded, unavailable, nearly_full } = pool;
    let problem = if *unavailable > 0 {
        format!("has no quorum in {unavailable} of {copysets} copysets, whose IO waits")
    } else if *nearly_full {
        "is nearly full, and writes will wait when it is full".to_owned()
    } else if *degraded > 0 {
        format!("lacks replicas in {degraded} of {copysets} copysets")
    } else {
        return None;
    };
    Some(format!("pool {name} {problem}: see `curve status`"))
}
