//! Metrics of tenants, shared caches, lifecycle rules and metadata copies.

use std::fmt;

use curve_api::policy::Resource;
use curve_api::proto::DataPolicy;
use curve_wire::telemetry::Exposition;

use crate::state::State;

pub fn write(out: &mut Exposition<'_>, state: &State) -> fmt::Result {
    let mut resources = Vec::new();
    for stored in [""].into_iter().chain(state.tenants.keys().map(String::as_str)) {
        let status = state.tenants.status(stored, &state.volumes);
        let tenant = status.tenant.unwrap_or_default();
        resources.extend(Resource::all(status.usage.unwrap_or_default(), tenant.quota).map(|it| {
            (vec![("tenant", tenant.name.clone()), ("resource", it.name.to_owned())], it)
        }));
    }
    let used = resources.iter().map(|(labels, it)| (labels.clone(), it.used));
    out.gauges(
        "curve_mds_tenant_used",
        "Bytes, volumes, snapshots or inodes charged to a tenant.",
        used,
    )?;
    let quotas = resources.into_iter().filter_map(|(labels, it)| Some((labels, it.quota?)));
    out.gauges("curve_mds_tenant_quota", "A tenant's quota of a resource, if it has one.", quotas)?;

    let mut each = |name, help, of: fn(&DataPolicy) -> Option<u64>| {
        let series = state
            .volumes
            .file_systems_after("")
            .filter_map(|(_, it)| Some((it.name.as_str(), of(it.policy()?)?)));
        out.gauges_by(name, help, "file_system", series)
    };
    each("curve_mds_shared_cache_size_bytes", "Size of a shared cache.", |it| {
        Some(it.cache.as_ref()?.size)
    })?;
    each("curve_mds_shared_cache_used_bytes", "Bytes in a shared cache.", |it| {
        Some(it.cache.as_ref().and(it.usage)?.cached_bytes)
    })?;
    each(
        "curve_mds_lifecycle_failed",
        "1 if the last run of the lifecycle rules had an error.",
        |it| Some((!it.last_run.as_ref()?.error.is_empty()).into()),
    )?;
    each(
        "curve_mds_metadata_copy_interval_seconds",
        "How often a file system stores a copy of its metadata in its bucket.",
        |it| Some(it.active_copies()?.every_secs),
    )?;
    let times = state.volumes.file_systems_after("").filter_map(|(_, it)| {
        let policy = it.policy().filter(|policy| policy.active_copies().is_some())?;
        let unix_ms = policy.last_copy().map_or(it.created_unix_ms, |copy| copy.created_unix_ms);
        Some((it.name.as_str(), unix_ms / 1000))
    });
    out.gauges_by(
        "curve_mds_metadata_copy_timestamp_seconds",
        "The time of a file system's last metadata copy, or of its creation if it has none.",
        "file_system",
        times,
    )
}
