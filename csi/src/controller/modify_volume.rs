//! ControllerModifyVolume: applies the IO limits and the pool of a VolumeAttributesClass to an existing
//! volume. Attached clients get the new limits from the MDS, which also moves the volume.

use std::sync::Arc;
use std::time::Duration;

use csi_proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use curve_types::VolumeId;
use tokio::time::{Instant, sleep};

use super::Context;
use super::claims::{Change, not_yet};
use crate::clusters::Cluster;
use crate::error::CsiError;
use crate::handle::require_volume_id;
use crate::parameters::Attributes;
use crate::volumes::VolumeInfo;

/// How long one call waits for a move. Other calls for the volume queue meanwhile, and the resizer gives
/// up after 10 s.
const MOVE_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn modify_volume(
    context: Arc<Context>,
    request: ControllerModifyVolumeRequest,
) -> Result<ControllerModifyVolumeResponse, CsiError> {
    require_volume_id(&request.volume_id)?;
    let Attributes { pool, limits } = Attributes::parse(&request.mutable_parameters)?;
    let (handle, cluster, info) = context.volume(&request.volume_id).await?;
    let has_new_limits = limits.apply_to(info.limits) != info.limits;
    let pool = pool.filter(|pool| *pool != info.pool || info.pool_move.is_some());
    if has_new_limits || pool.is_some() {
        context.check_tenant(&cluster, handle.volume, Change::Modify).await?;
    }
    if has_new_limits {
        let step = "set the volume's limits";
        let set = context.clusters.call(&cluster, step, |service| async move {
            service.set_limits(handle.volume, limits).await
        });
        set.await?;
    }
    if let Some(pool) = &pool {
        move_to_pool(&context, &cluster, handle.volume, pool).await?;
    }
    Ok(ControllerModifyVolumeResponse {})
}

/// An unfinished move is reported with a final code. After any other, the resizer would repeat this
/// class until it succeeds, and the claim could not name another one to cancel the move.
pub(super) async fn move_to_pool(
    context: &Context,
    cluster: &Cluster,
    id: VolumeId,
    pool: &str,
) -> Result<VolumeInfo, CsiError> {
    let deadline = Instant::now() + MOVE_WAIT;
    loop {
        let moved = context.clusters.call(cluster, "move the volume", |service| async move {
            service.move_to_pool(id, pool).await
        });
        let info = match moved.await {
            Ok(info) => info,
            Err(error) => {
                return Err(
                    not_yet(context.claims.as_ref(), cluster, ("CurvePool", pool), error).await
                );
            }
        };
        match &info.pool_move {
            None => return Ok(info),
            Some(moving) if Instant::now() >= deadline => {
                return Err(CsiError::Precondition {
                    reason: format!("the volume is still {moving}"),
                });
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
