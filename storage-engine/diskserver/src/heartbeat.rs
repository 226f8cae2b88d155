//! Tells the MDS what is here and takes its orders, once a second. IO never waits for this: while
//! no MDS answers, everything stays as it was last ordered.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_client::{MdsClient, MdsErrorKind};
use curve_raft::GroupReport;
use curve_types::{BLOCK_SIZE, DeviceId};
use curve_wire::proto::{
    Build, DeviceMap, HeartbeatRequest, LogEnd, RegisterRequest, ReplicaReport, ScrubReport,
};
use tokio::time::{Instant, MissedTickBehavior};

use crate::copy::{ADMISSION_PAUSE, CopyKeeper};
use crate::device;
use crate::orders::Orders;
use crate::{DiskServer, DiskServerOptions};

/// Often enough that the MDS tells a dead chunkserver from a slow one within seconds.
const PERIOD: Duration = Duration::from_secs(1);
/// A heartbeat that is older than this says nothing new.
const DEADLINE: Duration = Duration::from_secs(5);

/// Beats until dropped.
pub(crate) async fn beat(
    server: Arc<impl DiskServer>,
    options: DiskServerOptions,
    mds: MdsClient,
    copy: Arc<CopyKeeper>,
) {
    let mds = mds.with_deadline(DEADLINE);
    let mut orders = Orders::new(server.clone());
    let mut ticks = tokio::time::interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut silent = false;
    let mut shown: Option<Instant> = None;
    let speed = || [server.store().commits(), server.store().deferred_writes()];
    let mut speeds = speed();
    loop {
        ticks.tick().await;
        let reports = server.host().reports();
        server.observe(&reports);
        let before = std::mem::replace(&mut speeds, speed());
        // Small writes wait for the log's device alone, until the other one has too many.
        let means = speeds.iter().zip(&before).map(|(now, before)| now.mean_since(before));
        let commit = means.max().flatten();
        let copy_version = copy.copy().map_or(0, |copy| copy.version);
        let request = request(&*server, &options, &reports, commit, copy_version);
        match mds.heartbeat(request).await {
            Ok(response) => {
                if std::mem::take(&mut silent) {
                    tracing::info!("the MDS answers again");
                }
                if let Some(devices) = response.devices {
                    let version = devices.version;
                    server.addresses().replace(version, addresses(devices));
                }
                orders.carry_out(response.host, response.drop).await;
                orders.recover(response.recover);
                orders.lead(response.changes, response.transfers, &reports);
                server.scrub(response.scrubs);
                response.copy.into_iter().for_each(|newer| copy.replace(newer));
            }
            Err(error) if error.kind == MdsErrorKind::NotFound => {
                if shown.is_none_or(|at| at.elapsed() >= ADMISSION_PAUSE) {
                    shown = Some(Instant::now());
                    show_copy(&*server, &options, &mds, &copy).await;
                }
            }
            Err(error) if silent => tracing::debug!(%error, "no answer to a heartbeat"),
            Err(error) => {
                silent = true;
                tracing::warn!(%error, "no answer to a heartbeat; IO goes on");
            }
        }
    }
}

/// MDS that do not know a device may have lost all they knew.
async fn show_copy(
    server: &impl DiskServer,
    options: &DiskServerOptions,
    mds: &MdsClient,
    copy: &CopyKeeper,
) {
    let superblock = server.store().superblock();
    let request = RegisterRequest {
        device_id: id_bytes(superblock.device),
        cluster_id: Bytes::copy_from_slice(&superblock.cluster.to_bytes()),
        copy: copy.copy(),
        ..device::request(options, superblock.size)
    };
    if let Err(error) = mds.register(request).await {
        tracing::warn!(%error, "the MDS do not know this device; IO goes on");
    }
}

fn request(
    server: &impl DiskServer,
    options: &DiskServerOptions,
    reports: &[GroupReport],
    commit: Option<Duration>,
    copy_version: u64,
) -> HeartbeatRequest {
    let usage = server.store().usage();
    let mut scrubs = server.scrub_reports();
    let usable = usage.data_blocks_total.saturating_sub(usage.data_blocks_reserve);
    HeartbeatRequest {
        device_id: id_bytes(server.store().superblock().device),
        address: options.advertise.clone(),
        host: options.host.clone(),
        zone: options.zone.clone(),
        capacity: usable * BLOCK_SIZE,
        used: usage.occupied_blocks() * BLOCK_SIZE,
        replicas: reports
            .iter()
            .map(|report| ReplicaReport {
                left: if report.is_leader { server.left(report.id) } else { Vec::new() },
                ..replica(report, scrubs.remove(&report.id))
            })
            .collect(),
        known_topology: server.addresses().version(),
        commit_us: commit.map_or(0, |commit| commit.as_micros().max(1) as u64),
        copy_version,
        build: Some(Build::own()),
    }
}

fn replica(report: &GroupReport, scrub: Option<ScrubReport>) -> ReplicaReport {
    let leader = report.is_followed();
    let ids = |ids: &std::collections::BTreeSet<DeviceId>| match leader {
        true => ids.iter().copied().map(id_bytes).collect(),
        false => Vec::new(),
    };
    ReplicaReport {
        copyset: report.id.0,
        leader,
        term: report.term,
        applied: report.applied.unwrap_or(0),
        voters: ids(&report.voters),
        learners: ids(&report.learners),
        caught_up: ids(&report.caught_up),
        config_index: report.config_index.unwrap_or(0),
        leader_id: report.leader.map(id_bytes).unwrap_or_default(),
        scrub,
        log_end: report.last.map(|last| LogEnd {
            term: last.term,
            leader_id: id_bytes(last.node),
            index: last.index,
            incomplete: report.incomplete,
            config_index: report.newest_config.unwrap_or(0),
        }),
        left: Vec::new(),
    }
}

fn id_bytes(id: DeviceId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

fn addresses(map: DeviceMap) -> HashMap<DeviceId, String> {
    let devices = map.devices.into_iter();
    devices
        .filter_map(|device| {
            let id: [u8; 16] = device.device_id[..].try_into().ok()?;
            Some((DeviceId::from_bytes(id), device.address))
        })
        .collect()
}
