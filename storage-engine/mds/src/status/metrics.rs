//! MDS metrics, computed for each scrape. A follower reports only that it is a follower, so that
//! sums over all processes are correct.

mod policies;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use curve_api::proto::{ClusterStatus, DeviceStatus, Duty, Health, KeyStatus, PoolStatus};
use curve_types::VolumeId;
use curve_wire::telemetry::{Exposition, Labels, Registry, on_scrape};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::health::cluster_status;
use super::loss_risk::LossRisks;
use crate::node::{Node, chunkservers};
use crate::state::{Comparison, Volume, VolumeKind};
use crate::view::ClusterView;
use crate::view::local_volumes::is_unavailable;

/// The shortest time between two usage queries, each of which visits every chunk of the cluster.
const USAGE_PAUSE: Duration = Duration::from_secs(30);

/// The bytes that each volume uses. A scrape starts the query whose result the next one reports.
#[derive(Default)]
pub struct Usage {
    bytes: Mutex<BTreeMap<VolumeId, u64>>,
    scraped: Notify,
}

impl Usage {
    /// Runs until dropped.
    pub async fn refresh(&self, node: &Arc<Node>) {
        loop {
            self.scraped.notified().await;
            if node.leader_term().is_ok() {
                *self.bytes.lock() = chunkservers::usage(node, &[]).await;
                tokio::time::sleep(USAGE_PAUSE).await;
            } else {
                self.bytes.lock().clear();
            }
        }
    }
}

pub fn register(node: &Arc<Node>, registry: &mut Registry) -> Arc<Usage> {
    let (node, usage) = (node.clone(), Arc::<Usage>::default());
    let shared = usage.clone();
    on_scrape(registry, move |out| {
        usage.scraped.notify_one();
        // A leader without a quorum keeps its role, but accepts no heartbeats.
        let has_quorum = node.group.report().is_some_and(|report| report.has_quorum());
        let term = node.leader_term().ok().filter(|_| has_quorum).unwrap_or(0);
        out.gauge("curve_mds_leader", "1 on the MDS leader, 0 on followers.", term.min(1))?;
        out.gauge("curve_mds_term", "Raft term on the MDS leader, 0 on followers.", term)?;
        let help = "Age of the oldest last scrub among all copysets, measured from its start.";
        let age = if term == 0 { 0 } else { node.with_view(oldest_scrub_age_secs) };
        out.gauge("curve_mds_oldest_scrub_age_seconds", help, age)?;
        if term == 0 {
            return Ok(());
        }
        let members = node.members();
        let status = node.with_view(|view| cluster_status(view, &members));
        // Otherwise the servers have not reported to this leader yet.
        if status.health() != Health::Unknown {
            write_replication(out, &status)?;
            write_servers(out, &status)?;
            write_pools(out, &status.pools)?;
            node.with_view(|view| write_loss_risks(out, view))?;
            let help = "Local volumes and their snapshots that are unavailable or lost.";
            let unavailable = node.with_view(count_unavailable_local_volumes);
            out.gauge("curve_mds_local_volumes_unavailable", help, unavailable)?;
        }
        node.with_view(|view| write_scrubs(out, view).and(write_volume_counts(out, view)))?;
        write_keys(out, &status.keys.unwrap_or_default())?;
        policies::write(out, &node.state.read())?;
        write_volumes(out, &node, &usage)
    });
    shared
}

fn count<T>(all: impl IntoIterator<Item = T>, wanted: impl Fn(T) -> bool) -> u64 {
    all.into_iter().map(|one| u64::from(wanted(one))).sum()
}

fn count_unavailable_local_volumes(view: ClusterView<'_>) -> u64 {
    let volumes = view.state.volumes.values().filter(|it| !it.deleting && !it.is_part_of_move());
    count(volumes, |volume| is_unavailable(view, volume))
}

fn write_replication(out: &mut Exposition<'_>, status: &ClusterStatus) -> fmt::Result {
    let copysets = [
        ("whole", status.copysets_whole.into()),
        ("degraded", status.copysets_degraded.into()),
        ("unavailable", status.copysets_unavailable.into()),
    ];
    out.gauges_by("curve_mds_copysets", "Copysets by state.", "state", copysets)?;
    let help = "Copysets in the state whole that have a replica that is catching up.";
    out.gauge("curve_mds_copysets_lagging", help, status.copysets_lagging.into())?;
    let backlogs = [
        ("rebuild", status.rebuild.unwrap_or_default()),
        ("move", status.moves.unwrap_or_default()),
    ];
    out.gauges_by(
        "curve_mds_rebuild_remaining_replicas",
        "Replicas that remain to be rebuilt or moved.",
        "kind",
        backlogs.map(|(kind, left)| (kind, left.replicas.into())),
    )?;
    out.gauges_by(
        "curve_mds_rebuild_remaining_bytes",
        "Estimated bytes that remain to be rebuilt or moved.",
        "kind",
        backlogs.map(|(kind, left)| (kind, left.bytes)),
    )
}

fn write_servers(out: &mut Exposition<'_>, status: &ClusterStatus) -> fmt::Result {
    let (devices, states) = (&status.devices, [("up", true), ("down", false)]);
    let mds = states.map(|(state, up)| (state, count(&status.mds, |mds| mds.up == up)));
    out.gauges_by("curve_mds_members", "MDS by state.", "state", mds)?;
    let servers = states.map(|(state, up)| (state, count(devices, |device| device.up == up)));
    let help = "Chunkservers and metaservers by state.";
    out.gauges_by("curve_mds_chunkservers", help, "state", servers)?;
    let draining = devices.iter().filter(|device| device.duty() != Duty::Serve);
    out.gauges_by(
        "curve_mds_draining_replicas",
        "Replicas remaining on a draining chunkserver.",
        "chunkserver",
        draining.map(|device| (device.name.as_str(), device.replicas.into())),
    )?;
    let mut each = |name, help, of: fn(&DeviceStatus) -> u64| {
        let labels =
            |it: &DeviceStatus| vec![("server", it.name.clone()), ("host", it.host.clone())];
        out.gauges(name, help, devices.iter().map(|device| (labels(device), of(device))))
    };
    each("curve_mds_server_up", "1 if a chunkserver or metaserver sends heartbeats.", |it| {
        it.up.into()
    })?;
    each("curve_mds_server_slow", "1 if a server's disk is much slower than the others.", |it| {
        it.slow.into()
    })?;
    let fills = devices.iter().filter_map(|it| Some((it.name.as_str(), it.records?.fill() as u64)));
    out.gauges_by(
        "curve_mds_records_fill_level",
        "A metaserver's records disk: 1 nearly full, 2 refuses new files, 3 also refuses writes.",
        "server",
        fills,
    )
}

pub fn write_pools(out: &mut Exposition<'_>, pools: &[PoolStatus]) -> fmt::Result {
    let mut each = |name, help, of: fn(&PoolStatus) -> u64| {
        let series = pools.iter().filter_map(|it| Some((it.pool.as_ref()?.name.as_str(), of(it))));
        out.gauges_by(name, help, "pool", series)
    };
    each(
        "curve_mds_pool_capacity_bytes",
        "Logical capacity of a pool, before replication.",
        |it| it.logical_capacity,
    )?;
    each("curve_mds_pool_used_bytes", "Logical bytes used in a pool, before replication.", |it| {
        it.used
    })?;
    each("curve_mds_pool_provisioned_bytes", "Sum of the sizes of a pool's volumes.", |it| {
        it.provisioned
    })?;
    each(
        "curve_mds_pool_provisioned_limit_bytes",
        "Limit on the total size of a pool's volumes: capacity times overcommit.",
        |it| it.provisioned_limit,
    )?;
    each(
        "curve_mds_pool_fill_level",
        "For a pool that can run out of space: 1 from 75 % used, 2 from 90 %. Otherwise 0.",
        |it| match it.fill() {
            Health::Error => 2,
            Health::Warn => 1,
            Health::Ok | Health::Unknown => 0,
        },
    )
}

fn write_keys(out: &mut Exposition<'_>, keys: &KeyStatus) -> fmt::Result {
    let help = "Problems and warnings that `curve keys` reports.";
    out.gauge("curve_mds_key_problems", help, (keys.problems.len() + keys.warnings.len()) as u64)?;
    let Some(secs) = keys.vault_token_remaining_secs else { return Ok(()) };
    let help = "Time until the Vault token expires, if the MDS cannot prevent that.";
    out.gauge("curve_mds_vault_token_remaining_seconds", help, secs)
}

fn write_loss_risks(out: &mut Exposition<'_>, view: ClusterView<'_>) -> fmt::Result {
    let losses = LossRisks::of(view).warnings;
    out.gauges_by(
        "curve_mds_unrepairable_losses",
        "Disks and hosts whose loss could not be repaired for lack of space.",
        "kind",
        [("disk", losses.disks.len() as u64), ("host", losses.hosts.len() as u64)],
    )
}

fn write_volume_counts(out: &mut Exposition<'_>, view: ClusterView<'_>) -> fmt::Result {
    let state_of = |volume: &Volume| match volume {
        Volume { deleting: true, .. } => "deleting",
        Volume { kind: VolumeKind::Snapshot(_), .. } => "snapshot",
        _ if volume.sessions.is_empty() => "idle",
        _ => "attached",
    };
    let volumes = view
        .state
        .volumes
        .values()
        .filter(|it| !it.belongs_to_file_system() && !it.is_part_of_move());
    let counts = ["attached", "idle", "deleting", "snapshot"]
        .map(|state| (state, count(volumes.clone(), |volume| state_of(volume) == state)));
    out.gauges_by("curve_mds_volumes", "Volumes by state.", "state", counts)
}

fn write_volumes(out: &mut Exposition<'_>, node: &Node, usage: &Usage) -> fmt::Result {
    let state = node.state.read();
    let volumes = state.volumes.iter().filter(|(_, it)| it.is_block() && !it.deleting);
    let volumes = volumes.map(|(id, volume)| {
        let claim = node.claims.of(*id).unwrap_or_default();
        let labels = vec![
            ("volume", id.to_string()),
            ("name", volume.name.clone()),
            ("pool", state.pools[&volume.pool].name.clone()),
            ("namespace", claim.namespace),
            ("claim", claim.name),
        ];
        (*id, labels, volume.size)
    });
    let volumes: Vec<(VolumeId, Labels, u64)> = volumes.collect();
    drop(state);
    let sizes = volumes.iter().map(|(_, labels, size)| (labels.clone(), *size));
    out.gauges("curve_mds_volume_size_bytes", "Size of a volume.", sizes)?;
    let bytes = usage.bytes.lock();
    let used = volumes.into_iter().filter_map(|(id, labels, _)| Some((labels, *bytes.get(&id)?)));
    out.gauges(
        "curve_mds_volume_used_bytes",
        "Bytes that a volume stores, before replication.",
        used,
    )
}

fn write_scrubs(out: &mut Exposition<'_>, view: ClusterView<'_>) -> fmt::Result {
    let scrubs = || view.state.scrubs.values();
    let states = [
        ("requested", count(scrubs(), |scrub| scrub.requested)),
        ("running", count(scrubs(), |scrub| scrub.running.is_some())),
    ];
    let help = "Copysets with a requested or running scrub, by state.";
    out.gauges_by("curve_mds_scrubs", help, "state", states)?;
    let last = || scrubs().filter_map(|scrub| scrub.last.as_ref());
    let findings = [
        ("repaired", last().map(|last| last.total(|found| found.repaired)).sum()),
        ("lost", last().map(|last| last.lost()).sum()),
        ("unrepaired", last().map(|last| last.total(|found| found.unrepaired)).sum()),
        ("differing", count(last(), |last| last.comparison() == Comparison::Differ)),
    ];
    let help = "Findings of each copyset's last scrub: corrupt blocks by outcome, and copysets \
                whose replicas differ.";
    out.gauges_by("curve_mds_scrub_findings", help, "kind", findings)
}

fn oldest_scrub_age_secs(view: ClusterView<'_>) -> u64 {
    let last = view.state.scrubs.values().filter_map(|scrub| scrub.last.as_ref());
    last.map(|last| view.now_unix_ms.saturating_sub(last.began_unix_ms) / 1000).max().unwrap_or(0)
}
