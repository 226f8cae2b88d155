//! The progress of moves to other pools, for replies, health and the clients' rate limits. Pure.

use curve_api::proto::PoolMove;
use curve_types::{BLOCK_SIZE, VolumeLimits};

use super::{ClusterView, SoftState, local_volumes};
use crate::state::Volume;

/// What the leader's attempts at one move report.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Of the running round.
    pub percent: u32,
    /// Bytes per second.
    pub write_limit: Option<u64>,
    /// Why the last attempt failed. Cleared when the next one makes progress.
    pub problem: String,
    /// An attempt is in the last round. Otherwise the volume must not be sealed.
    pub is_switching: bool,
}

/// `None` unless the volume is moving.
pub fn describe(view: ClusterView<'_>, volume: &Volume) -> Option<PoolMove> {
    let moving = volume.moving?;
    let target = view.state.volumes.get(&moving.target)?;
    let progress = view.soft_state.moves.get(&moving.target).cloned().unwrap_or_default();
    let is_waiting = [volume, target].iter().any(|it| local_volumes::is_unavailable(view, it));
    Some(PoolMove {
        pool: view.state.pools[&target.pool].name.clone(),
        host: local_volumes::placement(view, target).unwrap_or_default().host,
        round: moving.round,
        percent: progress.percent,
        write_limit: progress.write_limit.unwrap_or(0),
        problem: match is_waiting && moving.round > 0 {
            true => "a chunkserver with its only replica is down".to_owned(),
            false => progress.problem,
        },
    })
}

/// One message for each move that fails.
pub fn messages(view: ClusterView<'_>) -> impl Iterator<Item = String> {
    view.state.volumes.moving().filter_map(move |(_, volume, ..)| {
        let PoolMove { pool, problem, .. } = describe(view, volume)?;
        let name = &volume.name;
        (!problem.is_empty())
            .then(|| format!("volume {name} cannot move to pool {pool} now: {problem}"))
    })
}

/// The volume's rate limits, lowered as far as its move needs.
pub fn limits(soft_state: &SoftState, volume: &Volume) -> VolumeLimits {
    let limit = volume.moving.and_then(|moving| soft_state.moves.get(&moving.target)?.write_limit);
    let Some(bytes) = limit else { return volume.limits };
    let lower = |own: u64, limit: u64| if own == 0 { limit } else { own.min(limit) };
    VolumeLimits {
        write_bytes_per_second: lower(volume.limits.write_bytes_per_second, bytes),
        // The smallest write changes a whole block.
        write_iops: lower(volume.limits.write_iops, bytes / BLOCK_SIZE),
        burst_seconds: 0,
        ..volume.limits
    }
}
