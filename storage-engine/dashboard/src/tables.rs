//! The dashboard's tables of pools, servers, claims and volumes.

use curve_api::proto::{ClusterStatus, DeviceStatus, Duty, PoolStatus};
use curve_report::claims::{Claim, Figures, Namespace};
use curve_report::inventory::Entry;
use curve_report::text::{
    NAMES_SHOWN, age_text, count_text, disk_state, domain_name, health_name, latency_text,
};
use curve_types::{ByteSize, METADATA_CLASS, abbreviate};
use maud::{Html, html};

use crate::model::Model;

/// Keeps the page quick to reload.
const LIVE_ROWS_MAX: usize = 50;

fn table(title: &str, head: &[&str], rows: Vec<Html>) -> Html {
    html! {
        section {
            h2 { (title) }
            @if rows.is_empty() {
                p.muted { "None yet." }
            } @else {
                table {
                    thead { tr { @for name in head { th { (name) } } } }
                    tbody { @for row in rows { tr { (row) } } }
                }
            }
        }
    }
}

fn usage(used: u64, total: u64) -> Html {
    html! {
        progress aria-label="Used" max=(total.max(1)) value=(used) {}
        (ByteSize(used)) span.muted { " of " (ByteSize(total)) }
    }
}

pub fn pools(status: &ClusterStatus) -> Html {
    let row = |status: &PoolStatus| {
        let pool = status.pool.clone().unwrap_or_default();
        html! {
            td.name { (pool.name) }
            td { (pool.replicas) " by " (domain_name(pool.failure_domain)) }
            td { (status.copysets) }
            // A metaserver's device holds only its log.
            @if pool.device_class == METADATA_CLASS {
                td.muted colspan="2" { "file system metadata" }
            } @else {
                td.(health_name(status.fill)) { (usage(status.used, status.logical_capacity)) }
                td { (usage(status.provisioned, status.provisioned_limit)) }
            }
        }
    };
    table(
        "Pools",
        &["Pool", "Replicas", "Copysets", "Used", "Provisioned"],
        status.pools.iter().map(row).collect(),
    )
}

pub fn servers(status: &ClusterStatus) -> Html {
    let row = |device: &DeviceStatus| {
        let class = if !device.up {
            "error"
        } else if device.slow || device.duty() != Duty::Serve {
            "warn"
        } else {
            "ok"
        };
        html! {
            td.name { (device.host) }
            td.name { (device.zone) }
            td.name { (device.name) }
            td.state.(class) { (disk_state(device)) @if device.slow { ", slow" } }
            td { @if device.device_class != METADATA_CLASS { (usage(device.used, device.capacity)) } }
            td { (device.replicas) }
            td { (device.leaders) }
        }
    };
    table(
        "Nodes and disks",
        &["Node", "Zone", "Server", "State", "Used", "Replicas", "Leaders"],
        status.devices.iter().map(row).collect(),
    )
}

fn figures(Figures { size, used, snapshots, rates, backed_up_unix_ms }: Figures) -> Html {
    html! {
        td { @match used { Some(used) => (usage(used, size)), None => (ByteSize(size)) } }
        td { (count_text(rates.reads.saturating_add(rates.writes))) }
        td { (ByteSize(rates.read_bytes.saturating_add(rates.written_bytes))) "/s" }
        td { @if let Some(snapshots) = snapshots { (snapshots) } }
        td { @match backed_up_unix_ms { Some(time) => (age_text(time)), None => span.muted { "none" } } }
    }
}

pub fn claims(model: &Model, is_live: bool) -> Html {
    let of_claim = |Claim { claim, details, figures: own }: &Claim| {
        html! {
            td.name { (claim.full_name()) @if claim.is_of_files() { span.muted { " files" } } }
            td.name { (details.store) @if let Some(moving) = &details.pool_move { span.muted { " " (moving) } } }
            (figures(*own))
        }
    };
    let of_namespace = |Namespace { name, claims, total }: &Namespace| {
        html! {
            td.name colspan="2" { b { (name) } span.muted { " " (claims.len()) @if claims.len() == 1 { " claim" } @else { " claims" } } }
            (figures(*total))
        }
    };
    // Every namespace is shown, each with its share of the rows.
    let limit = if is_live { LIVE_ROWS_MAX / model.namespaces.len().max(1) } else { usize::MAX };
    let rows = model.namespaces.iter().flat_map(|namespace| {
        [of_namespace(namespace)]
            .into_iter()
            .chain(namespace.claims.iter().take(limit).map(of_claim))
    });
    let head = ["Claim", "Stored in", "Used", "IOPS", "Throughput", "Snapshots", "Last backup"];
    html! {
        (table("Claims", &head, rows.collect()))
        @if model.namespaces.iter().any(|namespace| namespace.claims.len() > limit) {
            p { "These are the largest. " a href="paused" { "Show all claims" } }
        }
    }
}

pub fn volumes(model: &Model, is_live: bool) -> Html {
    let names =
        |all: &[String]| if is_live { abbreviate(all, NAMES_SHOWN) } else { all.join(", ") };
    let row = |entry: &Entry| {
        html! {
            td.name { (entry.name) @if entry.is_file_system { span.muted { " file system" } } }
            td.name { (names(&entry.claim_names())) }
            td.name { (names(&entry.pods)) }
            td.name { (names(&entry.nodes)) }
            td {
                @match (model.usage.get(entry.data_volume.as_ref().unwrap_or(&entry.id)), entry.size) {
                    (Some(used), Some(size)) if !entry.is_file_system => (usage(*used, size)),
                    (Some(used), None) if entry.data_volume.is_some() => (ByteSize(*used)),
                    _ => span.muted { "in " (entry.store) },
                }
            }
            @if let Some(rates) = entry.rates.filter(|_| !entry.nodes.is_empty()) {
                td { (count_text(entry.iops())) }
                td { (ByteSize(rates.read_bytes.saturating_add(rates.written_bytes))) "/s" }
                td { (latency_text(rates.read_us_p99.max(rates.write_us_p99))) }
            } @else {
                td colspan="3" {}
            }
        }
    };
    let (total, limit) = (model.volumes.len(), if is_live { LIVE_ROWS_MAX } else { usize::MAX });
    let head = ["Volume", "Claim", "Pods", "Nodes", "Used", "IOPS", "Throughput", "p99"];
    html! {
        (table("Volumes", &head, model.volumes.iter().take(limit).map(row).collect()))
        @if total > limit {
            p { "These are the " (limit) " busiest. " a href="paused" { "Show all " (total) } }
        }
    }
}
