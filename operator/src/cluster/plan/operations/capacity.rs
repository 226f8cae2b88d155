//! Whether the other servers can take over the replicas of some. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::{ClusterStatus, DeviceStatus, Duty, FailureDomain, Pool, PoolStatus};
use curve_types::{ByteSize, METADATA_CLASS};

/// Above this, the MDS warns that a device has too little space for rebuilds.
const FULL_PERCENT: u64 = 85;
/// The share of a device that the MDS counts as a pool's capacity.
const USABLE_PERCENT: u64 = 95;

/// If the servers leave `for_good`, the provisioned size of the volumes must fit too.
pub fn check(
    status: &ClusterStatus,
    leaving: &BTreeSet<&str>,
    for_good: bool,
) -> Result<(), String> {
    let placed = status.pools.iter().filter(|usage| usage.copysets > 0);
    let mut pools = placed.filter_map(|usage| Some((usage.pool.as_ref()?, usage)));
    pools.try_for_each(|(pool, usage)| check_pool(status, pool, usage, leaving, for_good))
}

fn check_pool(
    status: &ClusterStatus,
    pool: &Pool,
    usage: &PoolStatus,
    leaving: &BTreeSet<&str>,
    for_good: bool,
) -> Result<(), String> {
    let Pool { name, replicas, device_class, overcommit_percent, .. } = pool;
    let devices = status.devices.iter().filter(|device| match device_class.is_empty() {
        true => device.device_class != METADATA_CLASS,
        false => device.device_class == *device_class,
    });
    let leaves = |device: &DeviceStatus| leaving.contains(device.name.as_str());
    if !devices.clone().any(|device| leaves(device) && device.replicas > 0) {
        return Ok(());
    }
    let (noun, domain_of): (_, fn(&DeviceStatus) -> &str) = match pool.failure_domain() {
        FailureDomain::Zone => ("zones", |device| &device.zone),
        FailureDomain::Disk => ("disks", |device| &device.name),
        FailureDomain::Host | FailureDomain::Unspecified => ("hosts", |device| &device.host),
    };
    let mut domains = BTreeMap::<&str, u64>::new();
    for device in devices.clone().filter(|one| one.up && one.duty() == Duty::Serve && !leaves(one))
    {
        *domains.entry(domain_of(device)).or_default() += device.capacity;
    }
    domains.remove("");
    let count = domains.len();
    if count < *replicas as usize {
        return Err(format!(
            "pool {name} needs {replicas} {noun}, but only {count} would remain up"
        ));
    }
    let raw: u64 = domains.values().sum();
    let logical = logical_capacity(domains.into_values().collect(), *replicas);
    let provisionable =
        (logical / 100 * USABLE_PERCENT / 100).saturating_mul((*overcommit_percent).into());
    let limits = [
        ("stored", usage.used, logical / 100 * FULL_PERCENT),
        // Other pools may share the devices.
        (
            "on its disks",
            devices.filter(|one| one.up).map(|one| one.used).sum(),
            raw / 100 * FULL_PERCENT,
        ),
        ("provisioned", if for_good { usage.provisioned } else { 0 }, provisionable),
    ];
    let Some((what, bytes, limit)) = limits.into_iter().find(|(_, bytes, limit)| bytes > limit)
    else {
        return Ok(());
    };
    let (bytes, limit) = (ByteSize(bytes), ByteSize(limit));
    Err(format!("pool {name} has {bytes} {what}, but the remaining disks allow only {limit}"))
}

/// A domain stores at most one replica, so the `n` largest leave `replicas - n` to the others.
fn logical_capacity(mut domains: Vec<u64>, replicas: u32) -> u64 {
    domains.sort_unstable();
    let bound =
        |n: u32| domains.iter().rev().skip(n as usize).sum::<u64>() / u64::from(replicas - n);
    (0..replicas).map(bound).min().unwrap_or(0)
}
