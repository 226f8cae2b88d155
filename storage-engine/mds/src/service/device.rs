//! The `MdsDevice` service for chunkservers and metaservers: registration, heartbeats, and approval
//! to wipe a corrupt or reverted device.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto;
use curve_api::proto::mds_device_server::MdsDevice;
use curve_api::proto::{
    Build, GiveUpRequest, GiveUpResponse, HeartbeatRequest, HeartbeatResponse, MdsCopy,
    RegisterRequest, RegisterResponse, ReplicaReport,
};
use curve_types::{ClusterId, CopysetId, DeviceId};
use curve_wire::pki::Role;
use tonic::{Code, Request, Response, Status};

use super::caller::Caller;
use super::{Service, bad_id};
use crate::leader::reverted::known_wal_batch;
use crate::leader::start_cluster;
use crate::log::{self, WireId, answer, command::Kind, ids_from_wire};
use crate::node::outdated::Knowledge;
use crate::node::{check_cluster, cluster_id, not_found};
use crate::plan::{
    discarded_replicas, droppable_replicas, feature_level, heartbeat_response, may_give_up,
};
use crate::state::Device;
use crate::view::latest_copy::copy_for;
use crate::view::wipe_requests::RefusedWipe;
use crate::view::{DOWN_AFTER, Heartbeat, LogEnd, Report};

/// Replicas that one heartbeat may report: all copysets of several pools.
const REPLICAS_MAX: usize = 16_384;
/// A device may register at another address once it has missed a heartbeat. Waiting until it is down
/// would prolong the restart of every pod.
const MOVED_AFTER: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl MdsDevice for Service {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let caller = Caller::require(&request, &[Role::Chunkserver])?;
        let mut request = request.into_inner();
        let copy = request.copy.take();
        caller.require_name("name", &request.name)?;
        validate_address(&request.address)?;
        self.0.leader_term()?;
        if let Some(copy) = &copy {
            self.compare_copy(&request, copy).await?;
        }
        let build = Build::reported(request.build);
        feature_level::admit(&self.0.state.read(), &request.name, &build)?;
        let blank = request.device_id.is_empty();
        let id = match DeviceId::from_wire(&request.device_id) {
            Some(id) => id,
            None if blank => DeviceId::random(),
            None => return Err(bad_id("device_id", &request.device_id)),
        };
        self.check_not_served_elsewhere(id, &request.address)?;
        if blank {
            start_cluster(&self.0, &build).await?;
        }
        // Update now: the device's last heartbeat may have come from a newer build.
        self.0.soft_state().device_builds.insert(id, build);
        let known = self.0.state.read().devices.get(&id).cloned();
        let zone = match &known {
            Some(known) => known.zone_after_report(&request.host, request.zone),
            None => request.zone,
        };
        let info = log::DeviceInfo {
            device_id: id.to_wire(),
            name: request.name.clone(),
            host: request.host,
            zone,
            device_class: request.device_class,
            size: request.size,
            capacity: 0,
            address: request.address,
        };
        let cluster_id = request.cluster_id;
        let claimed = ClusterId::from_wire(&cluster_id);
        let register = log::RegisterDevice { info: Some(info.clone()), blank, cluster_id };
        let answer = self.0.mutate(&request.request_id, Kind::RegisterDevice(register)).await;
        if let Some(claimed) = claimed.filter(|_| is_refused(&answer)) {
            let now = self.0.now();
            self.0.soft_state().foreign_servers.on_refused(info, claimed, copy, now);
        }
        let answer = answer?;
        let answer::Kind::DeviceId(granted) = answer else { return Err(unexpected()) };
        if known.is_none() {
            let mut soft_state = self.0.soft_state();
            soft_state.devices_changed = self.0.now();
            tracing::info!(name = request.name, device = %id, blank, "registered a device");
        }
        self.admission(id, granted).map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let caller = Caller::require(&request, &[Role::Chunkserver])?;
        let beat = request.into_inner();
        let raw = &beat.device_id;
        let id = DeviceId::from_wire(raw).ok_or_else(|| bad_id("device_id", raw))?;
        let build = Build::reported(beat.build);
        self.record_if_old(&caller, id, &build);
        // Confirm leadership: a deposed leader would issue stale orders, and keep this report from
        // its successor.
        let term = self.0.confirm_leadership().await?;
        let heartbeat = Heartbeat {
            capacity: beat.capacity,
            used: beat.used,
            commit: (beat.commit_us > 0).then(|| Duration::from_micros(beat.commit_us)),
            is_wal_full: beat.is_wal_full,
            io_path: beat.io_path,
            records: beat.records,
            replicas: reports_from_wire(beat.replicas)?,
        };
        let known = self.0.state.read().devices.get(&id).cloned();
        let known = known.ok_or_else(|| not_found("device", id))?;
        caller.require_name("name of the device", &known.name)?;
        validate_address(&beat.address)?;
        let last_copyset = heartbeat.replicas.keys().next_back().copied();
        let version = beat.copy_version.max(beat.newest_copy_version);
        let knowledge = Knowledge { server: &known.name, version, last_copyset };
        self.0.outdated.compare(term, &self.0.state.read(), &knowledge)?;
        if let Some(refusal) = self.check_wal_batch(id, beat.wal_batch) {
            return Ok(Response::new(refusal));
        }
        // A server that was partitioned while the level rose returns without registering.
        feature_level::admit(&self.0.state.read(), &known.name, &build)?;
        let zone = known.zone_after_report(&beat.host, beat.zone);
        let reported = Device {
            host: beat.host,
            zone,
            address: beat.address,
            capacity: beat.capacity,
            ..known.clone()
        };
        if reported != known {
            self.0.command(Kind::ObserveDevice(info_to_wire(id, reported))).await?;
        }
        self.0.soft_state().device_builds.insert(id, build);
        self.0.soft_state().device_encryption.insert(id, beat.encryption.unwrap_or_default());
        self.0.soft_state().growths.insert(id, beat.growth);
        self.0.soft_state().stored_copies.insert(id, beat.copy_version);
        self.0.soft_state().lost_blocks.on_report(id, beat.lost_blocks);
        self.0.peers.discovery.record(id, &beat.listen_metrics);
        self.record_heartbeat(id, heartbeat);
        if let Some(bytes) = beat.file_bytes {
            let state = self.0.state.read();
            self.0.soft_state().file_room.on_report(&state, id, bytes);
        }
        let term = self.0.state.read().term_of_cluster(term);
        super::state_copy::refresh(&self.0);
        let peer_key = self.peer_key();
        let response = self.0.with_view(|view| HeartbeatResponse {
            peer_key,
            copy: copy_for(view, id, beat.copy_version),
            nodes: (view.state.nodes.listed_unix_secs != beat.known_nodes)
                .then(|| view.state.nodes.clone()),
            ..heartbeat_response(view, id, beat.known_topology, term)
        });
        Ok(Response::new(response))
    }

    async fn give_up(
        &self,
        request: Request<GiveUpRequest>,
    ) -> Result<Response<GiveUpResponse>, Status> {
        let caller = Caller::require(&request, &[Role::Chunkserver])?;
        self.0.confirm_leadership().await?;
        let GiveUpRequest { device_id: raw, cluster_id, reverted_at } = request.into_inner();
        let id = DeviceId::from_wire(&raw).ok_or_else(|| bad_id("device_id", &raw))?;
        let name = {
            let state = self.0.state.read();
            check_cluster(&state, &cluster_id)?;
            state.devices.get(&id).map(|device| device.name.clone())
        };
        let is_reverted = reverted_at.is_some();
        // A restore accepts reverted disks, and its state may lack one that has the only replicas.
        if reverted_at.is_some_and(|at| at != self.0.state.read().restorations()) {
            return Err(Status::not_found("the MDS was restored: register the device again"));
        }
        // A device that was removed from the state has no replica that counts.
        let Some(name) = name else { return Ok(Response::new(GiveUpResponse {})) };
        caller.require_name("name of the device", &name)?;
        // After this wait, every device that counts as up has reported since the request, so one
        // that failed at the same time is not counted.
        tokio::time::sleep(DOWN_AFTER).await;
        if let Err(reason) = self.0.with_view(|view| may_give_up(view, id)) {
            let refused = RefusedWipe { at: self.0.now(), is_reverted, reason: reason.clone() };
            self.0.soft_state().refused_wipes.insert(id, refused);
            return Err(Status::failed_precondition(reason));
        }
        self.0.command(Kind::GiveUpDevice(id.to_wire())).await?;
        tracing::warn!(name, device = %id, is_reverted, "approved wiping and rebuilding a device");
        Ok(Response::new(GiveUpResponse {}))
    }
}

impl Service {
    fn peer_key(&self) -> bytes::Bytes {
        self.0.cluster_keys.chunkserver_key(&self.0.state.read()).0.to_vec().into()
    }

    /// A leader that does not serve yet needs to know that an old server runs; see `plan::floor`.
    fn record_if_old(&self, caller: &Caller, id: DeviceId, build: &Build) {
        let state = self.0.state.read();
        if let Some(Device { name, .. }) = state.devices.get(&id)
            && let Err(refusal) = build.check_floor(name)
            && caller.require_name("name of the device", name).is_ok()
        {
            self.0.soft_state().old_servers.insert(id, (self.0.now(), refusal));
        }
    }

    /// The reply to a registration that has been logged.
    fn admission(&self, id: DeviceId, granted: bytes::Bytes) -> Result<RegisterResponse, Status> {
        let peer_key = self.peer_key();
        self.0.with_view(|view| {
            Ok(RegisterResponse {
                device_id: granted,
                cluster_id: cluster_id(view.state)?.to_wire(),
                peer_key,
                discarded: discarded_replicas(view, id),
                droppable: droppable_replicas(view, id),
                known_wal_batch: known_wal_batch(view, id),
                restorations: view.state.restorations(),
                feature_level: view.state.feature_level,
                encryption: view.state.encryption.into(),
            })
        })
    }

    /// A device that the state lacks registers with its copy, and may have joined after that state.
    async fn compare_copy(&self, request: &RegisterRequest, copy: &MdsCopy) -> Result<(), Status> {
        let term = self.0.confirm_leadership().await?;
        let state = self.0.state.read();
        if check_cluster(&state, &request.cluster_id).is_err() {
            return Ok(());
        }
        let version = copy.version.max(copy.newest.unwrap_or_default().version);
        let knowledge = Knowledge { server: &request.name, version, last_copyset: None };
        self.0.outdated.compare(term, &state, &knowledge)
    }

    /// A copy of an idle server's disk would overtake the original, which then looked reverted. The
    /// error is retryable, because the server itself may have restarted at another address.
    fn check_not_served_elsewhere(&self, id: DeviceId, address: &str) -> Result<(), Status> {
        let serving = self.0.with_view(|view| {
            let is_recent = view.soft_state.silence(id, view.now) < MOVED_AFTER;
            Some(view.state.devices.get(&id).filter(|_| is_recent)?.address.clone())
        });
        match serving.filter(|serving| serving != address) {
            Some(other) => {
                Err(Status::unavailable(format!("device {id} is being served at {other}")))
            }
            None => Ok(()),
        }
    }

    /// Records the number, or returns the reply for one that has gone back. That proves no revert
    /// here, because the heartbeat may have been delayed, but then its sender has stopped waiting.
    fn check_wal_batch(&self, id: DeviceId, batch: u64) -> Option<HeartbeatResponse> {
        let known = self.0.with_view(|view| known_wal_batch(view, id));
        self.0.soft_state().on_wal_batch(id, batch);
        let refusal = HeartbeatResponse { known_wal_batch: Some(known), ..Default::default() };
        // Earlier versions report 0.
        (1..known).contains(&batch).then_some(refusal)
    }

    /// Records a heartbeat in the soft state. Wakes the leader loop if leadership or membership
    /// changed, or a scrub finished.
    fn record_heartbeat(&self, id: DeviceId, heartbeat: Heartbeat) {
        let now = self.0.now();
        let state = self.0.state.read();
        let mut soft_state = self.0.soft_state();
        let before = soft_state.devices.get(&id);
        let moved = before.is_none_or(|before| {
            let summary = |report: &Report| {
                let scrub = report.scrub.map(|scrub| (scrub.number, scrub.ended, scrub.digest));
                (report.leader, report.config_index, scrub)
            };
            let summaries = |replicas: &BTreeMap<CopysetId, Report>| -> Vec<_> {
                replicas.iter().map(|(id, report)| (*id, summary(report))).collect()
            };
            summaries(&before.replicas) != summaries(&heartbeat.replicas)
        });
        soft_state.on_heartbeat(&state, id, now, heartbeat);
        drop((soft_state, state));
        if moved {
            self.0.wake.notify_one();
        }
    }
}

/// Whether registration failed because the device belongs to another cluster.
fn is_refused(answer: &Result<answer::Kind, Status>) -> bool {
    answer.as_ref().is_err_and(|status| status.code() == Code::FailedPrecondition)
}

fn unexpected() -> Status {
    Status::internal("unexpected reply from the MDS state machine")
}

fn info_to_wire(id: DeviceId, device: Device) -> log::DeviceInfo {
    log::DeviceInfo {
        device_id: id.to_wire(),
        name: device.name,
        host: device.host,
        zone: device.zone,
        device_class: device.class,
        size: device.size,
        capacity: device.capacity,
        address: device.address,
    }
}

fn reports_from_wire(raw: Vec<ReplicaReport>) -> Result<BTreeMap<CopysetId, Report>, Status> {
    if raw.len() > REPLICAS_MAX {
        let message =
            format!("heartbeat reports {} replicas: expected at most {REPLICAS_MAX}", raw.len());
        return Err(Status::invalid_argument(message));
    }
    let ids = |field: &str, raw: &[bytes::Bytes]| {
        ids_from_wire::<DeviceId>(raw).ok_or_else(|| bad_id(field, &[]))
    };
    let mut reports = BTreeMap::new();
    for replica in raw {
        let report = Report {
            leader: replica.leader,
            term: replica.term,
            applied: replica.applied,
            voters: ids("voters", &replica.voters)?,
            learners: ids("learners", &replica.learners)?.into_iter().collect(),
            caught_up: ids("caught_up", &replica.caught_up)?.into_iter().collect(),
            config_index: replica.config_index,
            children: replica.children.into_iter().map(CopysetId).collect(),
            leader_id: DeviceId::from_wire(&replica.leader_id),
            scrub: replica.scrub,
            log_end: replica.log_end.map(log_end),
            has_other_voters: replica.has_other_voters,
            is_damaged: replica.is_damaged,
            snapshot_received: replica.snapshot_received,
            bytes: replica.bytes,
        };
        reports.insert(CopysetId(replica.copyset), report);
    }
    Ok(reports)
}

fn log_end(raw: proto::LogEnd) -> LogEnd {
    let proto::LogEnd { term, leader_id, index, incomplete, config_index } = raw;
    let leader = DeviceId::from_wire(&leader_id).unwrap_or_default();
    LogEnd { term, leader, index, incomplete, config_index }
}

/// `HOST:PORT`; an IPv6 host in brackets.
fn validate_address(address: &str) -> Result<(), Status> {
    let valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0) && address.len() <= 300
    });
    match valid {
        true => Ok(()),
        false => {
            Err(Status::invalid_argument(format!("address is {address:?}: expected HOST:PORT")))
        }
    }
}
