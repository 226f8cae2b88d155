//! `curve status`.

use std::time::Duration;

use anyhow::Result;
use curve_api::proto::{self, Duty};
use curve_report::text::{backlog_text, count_text, disk_state, domain_name, health_name, id_text};
use curve_types::{ByteSize, METADATA_CLASS};
use serde_json::{Value, json};

use crate::command::disk::duty_name;
use crate::command::pool::pool_json;
use crate::command::{encryption, feature_level, keys};
use crate::connection::ClusterArgs;
use crate::lifetime;
use crate::output::{self, OutputArgs, rates_json};

/// Short, because the command is interactive.
const DEADLINE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve status -o json | jq .health")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: Args) -> Result<()> {
    lifetime::run_command(async move {
        let status = args.cluster.connect().await?.with_deadline(DEADLINE).status().await?;
        output::print(args.output.output, || status_json(&status), || status_text(&status))
    })
}

fn status_text(status: &proto::ClusterStatus) -> String {
    let mut lines = Vec::new();
    let health = health_name(status.health).to_uppercase();
    let mut head = format!("cluster {}  {}  HEALTH_{health}", status.cluster_name, status.version);
    if !status.messages.is_empty() {
        head += &format!(": {}", status.messages.join("; "));
    }
    lines.push(head);
    let up = status.mds.iter().filter(|mds| mds.up).count();
    let leader = status.mds.iter().find(|mds| mds.leader).map_or("none", |mds| &mds.name);
    lines.push(format!("mds        {up}/{}  leader {leader}", status.mds.len()));
    let (metaservers, chunkservers): (Vec<_>, Vec<_>) =
        status.devices.iter().partition(|device| device.device_class == METADATA_CLASS);
    lines.push(servers_line("block", &chunkservers));
    lines.extend((!metaservers.is_empty()).then(|| servers_line("metadata", &metaservers)));
    lines.push(format!(
        "copysets   {} healthy, {} degraded, {} unavailable",
        status.copysets_whole, status.copysets_degraded, status.copysets_unavailable
    ));
    let drained = status.devices.iter().filter(|device| device.duty() != Duty::Serve);
    let drained = drained.map(|device| format!("{} ({})", device.name, disk_state(device)));
    let drained: Vec<String> = drained.collect();
    if !drained.is_empty() {
        lines.push(format!("drain      {}", drained.join(", ")));
    }
    for (kind, left) in [("rebuild", status.rebuild), ("moves", status.moves)] {
        lines.extend(
            left.filter(|left| left.replicas > 0)
                .map(|left| format!("{kind:<10} {}", backlog_text(left))),
        );
    }
    // The metaservers' pool stores no blocks; the `records` lines have their usage.
    let has_blocks =
        |it: &&proto::PoolStatus| it.pool.iter().all(|pool| pool.device_class != METADATA_CLASS);
    lines.extend(status.pools.iter().filter(has_blocks).map(pool_line));
    lines.extend(status.devices.iter().filter_map(records_line));
    lines.push(clients_line(status));
    lines.extend(status.encryption.as_ref().map(encryption::summary));
    lines.extend(status.features.as_ref().map(feature_level::summary));
    lines.join("\n") + "\n"
}

fn servers_line(label: &str, servers: &[&proto::DeviceStatus]) -> String {
    format!("{label:<10} {}/{} up", servers.iter().filter(|it| it.up).count(), servers.len())
}

fn clients_line(status: &proto::ClusterStatus) -> String {
    let count =
        |count: u32, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
    let rates = status.rates.unwrap_or_default();
    format!(
        "clients    {}, {}   read {}/s {} IOPS   write {}/s {} IOPS",
        count(status.attached_volumes, "attached volume"),
        count(status.mounts, "mount"),
        ByteSize(rates.read_bytes),
        count_text(rates.reads),
        ByteSize(rates.written_bytes),
        count_text(rates.writes),
    )
}

fn records_line(device: &proto::DeviceStatus) -> Option<String> {
    let disk = device.records?;
    let (stored, room) = (ByteSize(disk.stored), ByteSize(disk.headroom));
    Some(format!("records    {}  {stored} stored   {room} free above the reserve", device.name))
}

fn records_json(disk: proto::RecordsDisk) -> Value {
    json!({
        "size": disk.size,
        "available": disk.available,
        "stored": disk.stored,
        "headroom": disk.headroom,
        "fill": match disk.fill() {
            proto::RecordsFill::Ample => "ok",
            proto::RecordsFill::Nearly => "nearly_full",
            proto::RecordsFill::Full => "full",
            proto::RecordsFill::Exhausted => "exhausted",
        },
    })
}

fn pool_line(status: &proto::PoolStatus) -> String {
    let pool = status.pool.clone().unwrap_or_default();
    let percent = |bytes: u64| (bytes * 100).checked_div(status.logical_capacity).unwrap_or(0);
    format!(
        "pool       {}  replicas {} by {}   {} logical  {} used ({} %)  {} provisioned ({} %, \
         limit {} %)",
        pool.name,
        pool.replicas,
        domain_name(pool.failure_domain),
        ByteSize(status.logical_capacity),
        ByteSize(status.used),
        percent(status.used),
        ByteSize(status.provisioned),
        percent(status.provisioned),
        pool.overcommit_percent,
    )
}

pub fn status_json(status: &proto::ClusterStatus) -> Value {
    let mds = status.mds.iter().map(|mds| {
        json!({
            "name": mds.name,
            "device_id": id_text(&mds.device_id),
            "up": mds.up,
            "leader": mds.leader,
        })
    });
    let backlog = |left: proto::Backlog| json!({"replicas": left.replicas, "bytes": left.bytes});
    json!({
        "cluster": status.cluster_name,
        "cluster_id": id_text(&status.cluster_id),
        "version": status.version,
        "health": health_name(status.health),
        "messages": status.messages,
        "mds": mds.collect::<Vec<_>>(),
        "devices": status.devices.iter().map(device_json).collect::<Vec<_>>(),
        "pools": status.pools.iter().map(pool_json).collect::<Vec<_>>(),
        "copysets_whole": status.copysets_whole,
        "copysets_degraded": status.copysets_degraded,
        "copysets_unavailable": status.copysets_unavailable,
        "copysets_lagging": status.copysets_lagging,
        "attached_volumes": status.attached_volumes,
        "mounts": status.mounts,
        "rebuild": status.rebuild.map(backlog),
        "moves": status.moves.map(backlog),
        "rates": rates_json(&status.rates.unwrap_or_default()),
        "paused_schedulers": status.paused_schedulers,
        "encryption": status.encryption.as_ref().map(encryption::to_json),
        "keys": status.keys.as_ref().map(keys::to_json),
        "features": status.features.as_ref().map(feature_level::to_json),
    })
}

pub fn device_json(device: &proto::DeviceStatus) -> Value {
    json!({
        "name": device.name,
        "device_id": id_text(&device.device_id),
        "host": device.host,
        "zone": device.zone,
        "device_class": device.device_class,
        "address": device.address,
        "up": device.up,
        "silent_ms": device.silent_ms,
        "out": device.out,
        "capacity": device.capacity,
        "used": device.used,
        "replicas": device.replicas,
        "leaders": device.leaders,
        "duty": duty_name(device.duty),
        "stuck": device.stuck,
        "slow": device.slow,
        "io_path": device.io_path,
        "records": device.records.map(records_json),
    })
}

#[cfg(test)]
mod tests {
    use curve_api::proto::Health;

    use super::*;

    #[test]
    fn the_status_starts_with_health_and_its_reasons() {
        let status = proto::ClusterStatus {
            cluster_name: "demo".into(),
            version: "0.1.0".into(),
            health: Health::Warn.into(),
            messages: vec!["1 of 3 chunkservers down".into()],
            mds: vec![proto::MdsStatus {
                name: "mds-0".into(),
                up: true,
                leader: true,
                ..Default::default()
            }],
            pools: vec![proto::PoolStatus {
                pool: Some(proto::Pool {
                    name: "fast".into(),
                    replicas: 3,
                    overcommit_percent: 200,
                    ..Default::default()
                }),
                logical_capacity: 10 << 30,
                provisioned: 15 << 30,
                used: 8 << 30,
                ..Default::default()
            }],
            devices: vec![proto::DeviceStatus {
                name: "cs-1".into(),
                up: true,
                duty: Duty::Drain.into(),
                replicas: 5,
                ..Default::default()
            }],
            copysets_degraded: 8,
            attached_volumes: 1,
            rates: Some(proto::IoRates {
                reads: 3140,
                read_bytes: 120 << 20,
                writes: 640,
                written_bytes: 48 << 20,
                ..Default::default()
            }),
            ..Default::default()
        };
        let text = status_text(&status);
        assert!(text.starts_with("cluster demo  0.1.0  HEALTH_WARN: 1 of 3 chunkservers down\n"));
        assert!(text.contains("mds        1/1  leader mds-0\n"), "{text}");
        assert!(
            text.contains("1/1 up\ncopysets   0 healthy, 8 degraded, 0 unavailable\n"),
            "{text}"
        );
        assert!(text.contains("drain      cs-1 (draining, 5 replicas left)\n"), "{text}");
        let pool = "10 GiB logical  8 GiB used (80 %)  15 GiB provisioned (150 %, limit 200 %)\n";
        assert!(text.contains(pool), "{text}");
        let clients = "clients    1 attached volume, 0 mounts   read 120 MiB/s 3.1k IOPS   write \
                       48 MiB/s 640 IOPS\n";
        assert!(text.ends_with(clients), "{text}");
        assert_eq!(status_json(&status)["health"], "warn");
    }

    #[test]
    fn metaservers_are_neither_block_servers_nor_a_pool() {
        let device_class = METADATA_CLASS.to_owned();
        let pool = proto::Pool { device_class: device_class.clone(), ..Default::default() };
        let up = proto::DeviceStatus { up: true, ..Default::default() };
        let status = proto::ClusterStatus {
            pools: vec![proto::PoolStatus { pool: Some(pool), ..Default::default() }],
            devices: vec![up, proto::DeviceStatus { device_class, ..Default::default() }],
            ..Default::default()
        };
        let text = status_text(&status);
        assert!(text.contains("block      1/1 up\nmetadata   0/1 up\n"), "{text}");
        assert!(!text.contains("pool"), "{text}");
    }
}
