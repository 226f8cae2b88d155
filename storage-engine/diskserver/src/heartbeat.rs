//! Reports to the MDS once a second and executes the orders in its reply. IO never waits for a
//! heartbeat: while the MDS is unreachable, the last orders stay in effect.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::{
    Build, DeviceMap, HeartbeatRequest, HeartbeatResponse, LogEnd, PendingGrowth, RegisterRequest,
    ReplicaReport, ScrubReport,
};
use curve_client::{MdsClient, MdsErrorKind};
use curve_raft::GroupReport;
use curve_store::{Growth, Obstacle, StoreError};
use curve_types::{BLOCK_SIZE, DeviceId, VolumeId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;
use tokio::time::{Instant, MissedTickBehavior};

use crate::device;
use crate::mds_copy::{ADMISSION_RETRY, MdsCopyStore};
use crate::orders::{Orders, device_id};
use crate::replica_sizes::ReplicaSizes;
use crate::{DiskServer, DiskServerOptions};

/// Short enough for the MDS to tell a dead server from a slow one within seconds.
const PERIOD: Duration = Duration::from_secs(1);
/// A heartbeat is stale after this time.
const DEADLINE: Duration = Duration::from_secs(5);
/// A full WAL is reported after this time. A burst of writes fills it until the next checkpoint.
const FULL_WAL_GRACE: Duration = Duration::from_secs(10);

/// Sends heartbeats until cancelled.
pub(crate) async fn send_heartbeats(
    server: Arc<impl DiskServer>,
    options: DiskServerOptions,
    mds: MdsClient,
    copy: Arc<MdsCopyStore>,
    growth: Growth,
    security: (Encryption, SharedKey),
) {
    let sizes = ReplicaSizes::default();
    let reports = report(server.clone(), options, mds, copy, growth, security, &sizes);
    tokio::join!(sizes.refresh(server.store()), reports);
}

async fn report(
    server: Arc<impl DiskServer>,
    options: DiskServerOptions,
    mds: MdsClient,
    copy: Arc<MdsCopyStore>,
    growth: Growth,
    (encryption, peer_key): (Encryption, SharedKey),
    sizes: &ReplicaSizes,
) {
    let mds = mds.with_deadline(DEADLINE);
    let mut orders = Orders::new(server.clone());
    let mut ticks = tokio::time::interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut failing = false;
    let mut known_nodes = 0;
    let mut last_registered: Option<Instant> = None;
    let speed = || [server.store().commits(), server.store().deferred_writes()];
    let mut speeds = speed();
    let mut wal_full_since: Option<Instant> = None;
    let mut may_grow = None;
    loop {
        ticks.tick().await;
        let reports = server.host().reports();
        server.observe(&reports);
        let before = std::mem::replace(&mut speeds, speed());
        // Report the slower device. Small writes wait only for the WAL device, until the data
        // device falls too far behind.
        let means = speeds.iter().zip(&before).map(|(now, before)| now.mean_since(before));
        let commit = means.max().flatten();
        let mut request = request(&*server, &options, &reports, sizes, commit, &copy);
        request.encryption = Some(encryption.report());
        request.growth = may_grow.and_then(|may_grow| growth.obstacle(may_grow)).map(pending);
        request.known_nodes = known_nodes;
        let is_wal_full = server.host().is_wal_full();
        wal_full_since = is_wal_full.then(|| wal_full_since.unwrap_or_else(Instant::now));
        request.is_wal_full = wal_full_since.is_some_and(|at| at.elapsed() >= FULL_WAL_GRACE);
        let last = request.wal_batch;
        match mds.heartbeat(request).await {
            Ok(HeartbeatResponse { known_wal_batch: Some(known), .. }) => {
                // This stops the process. Further writes could hide the revert from its next start.
                server.store().fail(StoreError::Reverted { last, known });
            }
            Ok(response) => {
                if std::mem::take(&mut failing) {
                    tracing::info!("heartbeats to the MDS resumed");
                }
                if let Some(devices) = response.devices {
                    let version = devices.version;
                    server.addresses().replace(version, addresses(devices));
                }
                encryption.set_mode(response.encryption);
                if let Some(nodes) = response.nodes {
                    known_nodes = nodes.listed_unix_secs;
                    encryption.set_nodes(nodes);
                }
                peer_key.follow(&response.peer_key);
                may_grow = Some(Feature::DeviceGrowth.is_enabled_at(response.feature_level));
                server.on_feature_level(response.feature_level);
                let files = response.file_volumes.iter().filter_map(|id| id[..].try_into().ok());
                let files = Vec::from_iter(files.map(VolumeId::from_bytes));
                server.set_file_volumes(&files);
                *sizes.file_volumes.lock() = Some(files);
                orders.create(response.host).await;
                orders.drop_replicas(response.drop, response.replaced).await;
                orders.recover(response.recover);
                orders.lead(response.changes, response.transfers, &reports);
                server.scrub(response.scrubs);
                response.copy.into_iter().for_each(|update| copy.update(update));
            }
            Err(error) if error.kind == MdsErrorKind::NotFound => {
                if last_registered.is_none_or(|at| at.elapsed() >= ADMISSION_RETRY) {
                    last_registered = Some(Instant::now());
                    reregister_with_copy(&*server, &options, &mds, &copy).await;
                }
            }
            Err(error) if failing => tracing::debug!(%error, "heartbeat to the MDS failed"),
            Err(error) => {
                failing = true;
                tracing::warn!(%error, "heartbeat to the MDS failed; still serving IO");
            }
        }
    }
}

/// Registers again with the stored MDS state copy: an MDS that does not know this device may have
/// lost its state.
async fn reregister_with_copy(
    server: &impl DiskServer,
    options: &DiskServerOptions,
    mds: &MdsClient,
    copy: &MdsCopyStore,
) {
    let superblock = server.store().superblock();
    let request = RegisterRequest {
        device_id: id_bytes(superblock.device),
        cluster_id: Bytes::copy_from_slice(&superblock.cluster.to_bytes()),
        copy: copy.copy(),
        ..device::request(options, superblock.size)
    };
    if let Err(error) = mds.register(request).await {
        tracing::warn!(
            %error,
            "the MDS does not know this device and re-registration failed; still serving IO"
        );
    }
}

fn request(
    server: &impl DiskServer,
    options: &DiskServerOptions,
    reports: &[GroupReport],
    sizes: &ReplicaSizes,
    commit: Option<Duration>,
    copy: &MdsCopyStore,
) -> HeartbeatRequest {
    let usage = server.store().usage();
    let mut scrubs = server.scrub_reports();
    let bytes = sizes.bytes(usage.occupied_blocks());
    let records = server.records_disk();
    let usable = usage.data_blocks_total.saturating_sub(usage.data_blocks_reserve);
    HeartbeatRequest {
        device_id: id_bytes(server.store().superblock().device),
        address: options.advertise.clone(),
        host: options.host.clone(),
        zone: options.current_zone(),
        capacity: usable * BLOCK_SIZE,
        used: usage.occupied_blocks() * BLOCK_SIZE,
        file_bytes: *sizes.file_bytes.lock(),
        replicas: reports
            .iter()
            .map(|report| ReplicaReport {
                children: server.children(report.id),
                is_damaged: server.is_damaged(report.id),
                // A metaserver's records are not on its device.
                bytes: bytes.get(&report.id).copied().filter(|_| records.is_none()),
                ..replica(report, scrubs.remove(&report.id))
            })
            .collect(),
        // After the scrub reports, so that it has the blocks that those count.
        lost_blocks: server.lost_blocks(),
        known_nodes: 0,
        known_topology: server.addresses().version(),
        commit_us: commit.map_or(0, |commit| commit.as_micros().max(1) as u64),
        copy_version: copy.version(),
        newest_copy_version: copy.newest_version(),
        wal_batch: server.store().durable_batch(),
        is_wal_full: false,
        build: Some(Build::own()),
        listen_metrics: options.listen_metrics.to_string(),
        io_path: server.store().io_path().to_owned(),
        records,
        encryption: None,
        growth: None,
    }
}

fn replica(report: &GroupReport, scrub: Option<ScrubReport>) -> ReplicaReport {
    let leader = report.has_quorum();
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
        has_other_voters: report.has_other_voters,
        children: Vec::new(),
        is_damaged: false,
        snapshot_received: report.snapshot_received,
        bytes: None,
    }
}

fn pending(Obstacle { reason, needs_restart }: Obstacle) -> PendingGrowth {
    PendingGrowth { name: String::new(), reason, needs_restart }
}

fn id_bytes(id: DeviceId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

fn addresses(map: DeviceMap) -> HashMap<DeviceId, String> {
    let devices = map.devices.into_iter();
    devices.filter_map(|device| Some((device_id(&device.device_id)?, device.address))).collect()
}
