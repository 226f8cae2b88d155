//! Recognizes the pools and servers that are new, and only need time. They raise no alarm. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_types::{DeviceId, PoolId};

use crate::state::{Device, Pool};
use crate::view::ClusterView;
use crate::view::delays::DueWork;

/// A pool forms within seconds, but the pods of its servers can start this far apart.
const GRACE: Duration = Duration::from_secs(60);

fn is_device_new(view: ClusterView<'_>) -> bool {
    view.now.saturating_sub(view.soft_state.devices_changed) <= GRACE
}

/// Whether the server has just registered, and is formatting its device. A capacity arrives with the
/// first heartbeat.
pub fn is_starting(view: ClusterView<'_>, id: DeviceId, device: &Device) -> bool {
    device.capacity == 0 && !view.soft_state.devices.contains_key(&id) && is_device_new(view)
}

/// The pools that have never had data, and whose copysets are about to form.
pub fn forming_pools(view: ClusterView<'_>) -> BTreeSet<PoolId> {
    let state = view.state;
    let is_forming = |(id, pool): &(&PoolId, &Pool)| {
        let delay = view.soft_state.delays.of(DueWork::PoolSetup(**id), view.now);
        state.capacity().check_ready(**id).is_err()
            && state.volumes.values().all(|volume| volume.pool != **id)
            && (delay <= GRACE || is_device_new(view))
            && can_form(view, **id, pool)
    };
    state.pools.iter().filter(is_forming).map(|(id, _)| *id).collect()
}

fn can_form(view: ClusterView<'_>, id: PoolId, pool: &Pool) -> bool {
    let voters = Vec::from_iter(view.state.copysets.of_pool(id).flat_map(|(_, it)| &it.voters));
    if !voters.is_empty() {
        return voters.iter().all(|voter| view.is_up(**voter));
    }
    let suited = view.state.devices.values().filter(|device| device.suits(pool));
    let domains = BTreeSet::from_iter(suited.map(|device| device.domain(pool.failure_domain)));
    // The first metaserver creates its pool, while the others are still starting.
    !pool.stores_volumes() || domains.len() >= pool.replicas as usize
}
