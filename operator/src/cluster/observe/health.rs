//! Derives health information from the status that the MDS reports. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::{ClusterStatus, DeviceStatus, FailureDomain};
use curve_types::METADATA_CLASS;

use crate::crd::CopysetCounts;

/// The status reported by the MDS, or the error from querying it.
pub type EngineStatus = Result<ClusterStatus, String>;

/// Excludes metaservers, which the MDS lists as devices of their own class.
pub fn chunkservers(status: &ClusterStatus) -> impl Iterator<Item = &DeviceStatus> {
    status.devices.iter().filter(|device| device.device_class != METADATA_CLASS)
}

/// Chunkservers by process name. A wiped device leaves a stale entry with the same name; the entry
/// that is up wins.
fn by_name(status: &ClusterStatus) -> BTreeMap<&str, &DeviceStatus> {
    let mut devices = BTreeMap::new();
    for device in chunkservers(status) {
        let known = devices.entry(device.name.as_str()).or_insert(device);
        if device.up {
            *known = device;
        }
    }
    devices
}

/// Whether the chunkserver is marked out and all its replicas were rebuilt elsewhere. Its local
/// volumes cannot be, and do not depend on any other server.
pub fn is_replaced(device: &DeviceStatus) -> bool {
    device.out && device.replicas == device.local_replicas
}

/// Names of all chunkservers and metaservers that ever registered.
pub fn registered(status: &ClusterStatus) -> BTreeSet<String> {
    status.devices.iter().map(|device| device.name.clone()).collect()
}

/// Names of chunkservers that are up.
pub fn up(status: &ClusterStatus) -> BTreeSet<String> {
    let devices = by_name(status);
    devices.iter().filter(|(_, device)| device.up).map(|(name, _)| (*name).to_owned()).collect()
}

/// Chunkservers that are down, with the milliseconds since their last heartbeat.
pub fn down(status: &ClusterStatus) -> BTreeMap<String, u64> {
    let devices = by_name(status);
    let down = devices.iter().filter(|(_, device)| !device.up);
    down.map(|(name, device)| ((*name).to_owned(), device.silent_ms)).collect()
}

/// Chunkservers that are down and whose data has been rebuilt elsewhere.
pub fn replaced(status: &ClusterStatus) -> BTreeSet<String> {
    let devices = by_name(status);
    let gone = devices.iter().filter(|(_, device)| !device.up && is_replaced(device));
    gone.map(|(name, _)| (*name).to_owned()).collect()
}

pub fn copysets(status: &ClusterStatus) -> CopysetCounts {
    CopysetCounts {
        whole: status.copysets_whole,
        degraded: status.copysets_degraded,
        unavailable: status.copysets_unavailable,
    }
}

/// Why it is unsafe to stop another process now, or `None` if it is safe.
pub fn reason_not_to_stop(status: &ClusterStatus) -> Option<String> {
    let mds_down: Vec<&str> =
        status.mds.iter().filter(|mds| !mds.up).map(|mds| mds.name.as_str()).collect();
    if !mds_down.is_empty() {
        return Some(format!("mds {} is down", mds_down.join(", ")));
    }
    let CopysetCounts { whole, degraded, unavailable } = copysets(status);
    if degraded + unavailable > 0 {
        let all = whole + degraded + unavailable;
        return Some(format!(
            "{} of {all} copysets are not fully replicated",
            degraded + unavailable
        ));
    }
    if status.copysets_lagging > 0 {
        return Some(format!("replicas of {} copysets are catching up", status.copysets_lagging));
    }
    let replaced = replaced(status);
    let missing: Vec<String> =
        down(status).into_keys().filter(|name| !replaced.contains(name)).collect();
    if missing.is_empty() {
        return None;
    }
    Some(format!("chunkserver {} is down", missing.join(", ")))
}

pub fn has_local_pool(status: &ClusterStatus) -> bool {
    status.pools.iter().filter_map(|found| found.pool.as_ref()).any(|pool| pool.replicas == 1)
}

/// Whether the cluster can store data. An MDS that has lost its state reports that it cannot.
pub fn has_storage(status: &ClusterStatus) -> bool {
    let CopysetCounts { whole, degraded, unavailable } = copysets(status);
    whole + degraded + unavailable > 0 || has_local_pool(status)
}

/// Whether replicas of the same data may share a node in some pool.
pub fn has_pool_by_disk(status: &ClusterStatus) -> bool {
    let mut pools = status.pools.iter().filter_map(|found| found.pool.as_ref());
    pools.any(|pool| pool.failure_domain() == FailureDomain::Disk)
}
