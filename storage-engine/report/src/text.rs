//! Numbers, IDs and states as users read them.

use curve_api::proto::{Backlog, DeviceStatus, Duty, FailureDomain, Health};
use curve_types::ByteSize;

/// Names that a table cell shows before it counts the rest.
pub const NAMES_SHOWN: usize = 2;

/// Formats a count compactly: 640, 1.1k, 12k.
pub fn count_text(count: u64) -> String {
    match count {
        ..1000 => count.to_string(),
        1000..10_000 => format!("{:.1}k", count as f64 / 1e3),
        10_000..1_000_000 => format!("{}k", count / 1000),
        _ => format!("{:.1}M", count as f64 / 1e6),
    }
}

/// Empty for 0, which means that there was no IO.
pub fn latency_text(micros: u64) -> String {
    if micros == 0 { String::new() } else { format!("{:.1} ms", micros as f64 / 1e3) }
}

/// Formats a binary UUID. Returns an empty string if it is nil or malformed.
pub fn id_text(bytes: &[u8]) -> String {
    match uuid::Uuid::from_slice(bytes) {
        Ok(id) if !id.is_nil() => id.to_string(),
        _ => String::new(),
    }
}

/// `2026-01-31T12:34:56Z`
pub fn time_text(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).map_or_else(|_| String::new(), |time| time.to_string())
}

/// How long ago a time was, in its largest unit: `40s ago`, `5m ago`, `30h ago`, `3d ago`.
pub fn age_text(unix_ms: u64) -> String {
    match jiff::Timestamp::now().as_second().unsigned_abs().saturating_sub(unix_ms / 1000) {
        secs @ ..120 => format!("{secs}s ago"),
        secs @ ..7200 => format!("{}m ago", secs / 60),
        secs @ ..172_800 => format!("{}h ago", secs / 3600),
        secs => format!("{}d ago", secs / 86_400),
    }
}

/// The health's name in JSON output.
pub fn health_name(health: i32) -> &'static str {
    match Health::try_from(health) {
        Ok(Health::Ok) => "ok",
        Ok(Health::Warn) => "warn",
        Ok(Health::Error) => "error",
        Ok(Health::Unknown) | Err(_) => "unknown",
    }
}

pub fn backlog_text(Backlog { replicas, bytes }: Backlog) -> String {
    let noun = if replicas == 1 { "replica" } else { "replicas" };
    format!("{replicas} {noun} left, about {}", ByteSize(bytes))
}

/// The disk's state in human-readable output.
pub fn disk_state(disk: &DeviceStatus) -> String {
    let left = disk.replicas;
    match disk.duty() {
        Duty::Serve if disk.up => "up".to_owned(),
        Duty::Serve => format!("down for {} s", disk.silent_ms / 1000),
        _ if left == 0 => "drained".to_owned(),
        _ if disk.stuck => format!("stuck, {left} replicas left"),
        _ => format!("draining, {left} replicas left"),
    }
}

/// The failure domain's name, as in `--failure-domain`.
pub fn domain_name(domain: i32) -> &'static str {
    match FailureDomain::try_from(domain) {
        Ok(FailureDomain::Zone) => "zone",
        Ok(FailureDomain::Disk) => "disk",
        Ok(FailureDomain::Host | FailureDomain::Unspecified) | Err(_) => "host",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_read_as_dates() {
        assert_eq!(time_text(0), "1970-01-01T00:00:00Z");
        assert_eq!(time_text(1_769_862_896_789), "2026-01-31T12:34:56Z");
        assert_eq!(time_text(u64::MAX), "");
    }
}
