//! Splits copysets as disks are added, so that there are enough replicas to balance over all disks.
//! One split runs at a time per pool; `balance` then moves replicas.

use std::time::Duration;

use curve_types::PoolId;

use super::balance::is_pool_healthy;
use super::placement::copyset_count;
use crate::log::command::Kind;
use crate::state::{Copyset, Pool};
use crate::view::ClusterView;

/// Uptime before a device counts towards splits, which are not undone if it leaves.
const UPTIME_MIN: Duration = Duration::from_secs(30);

/// One entry per pool that needs a split, for the first of its largest copysets. The entry is
/// `None` while all of those are moving: splitting smaller ones instead would leave them large
/// forever.
pub fn plan_splits(view: ClusterView<'_>) -> Vec<Option<Kind>> {
    let wants = |(id, pool): &(&PoolId, &Pool)| {
        let candidates = view.candidates(pool);
        let steady = candidates.filter(|(device, _)| view.is_up_for(*device, UPTIME_MIN)).count();
        let copysets = view.state.copysets_of(**id).count() as u32;
        pool.stores_volumes()
            && copysets > 0
            && copysets < copyset_count(steady as u32)
            && view.state.may_split(**id).is_ok()
            && is_pool_healthy(view, **id)
    };
    let largest = |(id, _): (&PoolId, _)| {
        let copysets = || view.state.copysets_of(*id);
        let most = copysets().map(|(_, copyset)| copyset.shards.len()).max()?;
        let able = |copyset: &Copyset| copyset.shards.len() == most && copyset.joining.is_none();
        let first = copysets().find(|(_, copyset)| able(copyset));
        first.map(|(copyset, _)| Kind::BeginSplit(copyset.0))
    };
    view.state.pools.iter().filter(wants).map(largest).collect()
}
