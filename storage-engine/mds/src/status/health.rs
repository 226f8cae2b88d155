//! Builds the cluster status shown by `curve status` and the CurveCluster's conditions, from the
//! replicated state and the leader's soft state. Pure.

use std::collections::{BTreeMap, BTreeSet};

use curve_api::proto::{self, RecordsFill};
use curve_types::{ByteSize, CopysetId, DeviceId, PoolId, SessionId};

use super::backlog::Backlogs;
use super::jobs::job_messages;
use super::loss_risk::LossRisks;
use super::pool_usage::PoolUsage;
use super::scrubs::finding_messages;
use super::startup::{forming_pools, is_starting};
use crate::log::WireId;
use crate::plan::{can_evacuate, feature_level, needed_discarded};
use crate::state::{Copyset, Device, FailureDomain, Pool, State};
use crate::view::foreign_servers::foreign_servers_message;
use crate::view::latest_copy::size_message;
use crate::view::{
    ClusterView, Condition, DOWN_AFTER, Member, format_hms, local_volumes, wipe_requests,
};

/// A device this full causes a warning, because rebuilds need free space.
const NEARLY_FULL_PERCENT: u64 = 85;

pub fn cluster_status(view: ClusterView<'_>, members: &[Member]) -> proto::ClusterStatus {
    let state = view.state;
    let forming = forming_pools(view);
    let counts = Counts::of(view, &forming);
    let (pool_warnings, pool_notes) = pool_messages(state, &forming);
    let usages = PoolUsage::of_pools(view);
    let risks = LossRisks::of(view);
    let (local_health, local_messages) = local_volumes::problems(view);
    let mut messages = server_messages(view, members);
    messages.extend(counts.messages(view));
    messages.extend(local_messages);
    messages.extend(local_volumes::orphan_messages(view));
    messages.extend(crate::view::moves::messages(view));
    messages.extend(placement_messages(view));
    messages.extend(pool_warnings);
    messages.extend(fill_messages(state, &usages));
    messages.extend(full_messages(view));
    messages.extend(crate::view::file_room::messages(view));
    messages.extend(risks.warnings.messages());
    messages.extend(records_messages(view));
    messages.extend(damage_messages(view));
    messages.extend(slow_messages(view));
    messages.extend(full_wal_messages(view));
    let growths = pending_growths(view, members);
    messages.extend(growths.iter().map(|it| format!("{} has not grown: {}", it.name, it.reason)));
    messages.extend(finding_messages(view));
    messages.extend(job_messages(view));
    messages.extend(paused_message(state));
    messages.extend(size_message(view));
    let keys = view.soft_state.keys.clone();
    messages.extend(keys.iter().flat_map(|keys| [&keys.problems[..], &keys.warnings].concat()));
    let pools: Vec<_> = usages.iter().map(|(id, fill)| pool_status(view, *id, fill)).collect();
    let worst = pools.iter().map(|pool| pool.fill()).fold(local_health, Ord::max);
    let (scrub_schedule, scrub_window_secs) = state.scrubs.windows();
    let clients = Clients::count(view);
    let backlogs = Backlogs::of(view);
    let health = if is_awaiting_heartbeats(view) {
        messages = vec!["a new MDS leader is waiting for the chunkservers to report".to_owned()];
        proto::Health::Unknown
    } else if counts.unavailable > 0 || worst == proto::Health::Error || has_full_records(view) {
        proto::Health::Error
    } else if !messages.is_empty() {
        proto::Health::Warn
    } else {
        proto::Health::Ok
    };
    // The administrator chose these, so they leave the health alone and block no rollout.
    messages.extend(single_host_message(state));
    messages.extend(risks.notes.messages());
    messages.extend(crate::plan::zone_messages(view));
    messages.extend(pool_notes);
    proto::ClusterStatus {
        cluster_name: state.cluster.as_ref().map(|c| c.name.clone()).unwrap_or_default(),
        cluster_id: state.cluster.as_ref().map(|c| c.id.to_wire()).unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        health: health.into(),
        messages,
        mds: members.iter().map(mds_status).collect(),
        devices: device_statuses(view, &backlogs),
        pools,
        copysets_whole: counts.healthy,
        copysets_degraded: counts.degraded,
        copysets_unavailable: counts.unavailable,
        copysets_lagging: counts.lagging,
        has_foreign_servers: foreign_servers_message(view).is_some(),
        rebuild: Some(backlogs.rebuild),
        moves: Some(backlogs.moves),
        attached_volumes: clients.volumes,
        mounts: clients.mounts,
        rates: Some(clients.rates),
        paused_schedulers: paused(state),
        scrub_schedule,
        scrub_window_secs,
        features: Some(feature_level::status(view, members)),
        encryption: Some(crate::plan::encryption::status(view, members)),
        keys,
        growths,
    }
}

/// The servers that are down, or that belong to another cluster.
fn server_messages(view: ClusterView<'_>, members: &[Member]) -> Vec<String> {
    let mut messages = Vec::new();
    messages.extend(foreign_servers_message(view));
    messages.extend(mds_message(members));
    messages.extend(down_message(view, "chunkserver"));
    messages.extend(down_message(view, "metaserver"));
    messages.extend(wipe_requests::messages(view));
    messages
}

/// The replicas that are not, or cannot be, placed as their pool requires.
fn placement_messages(view: ClusterView<'_>) -> Vec<String> {
    let mut messages = Vec::new();
    messages.extend(colocation_message(view));
    messages.extend(unknown_zone_message(view.state));
    messages.extend(stuck_messages(view));
    messages
}

fn paused(state: &State) -> Vec<String> {
    state.paused.iter().map(ToString::to_string).collect()
}

/// Reminds the administrator of paused schedulers.
fn paused_message(state: &State) -> Option<String> {
    (!state.paused.is_empty()).then(|| format!("{} paused by command", paused(state).join(", ")))
}

/// Devices that have not been superseded.
fn current(state: &State) -> impl Iterator<Item = (DeviceId, &Device)> {
    let all = state.devices.iter().filter(|(_, device)| !device.superseded);
    all.map(|(id, device)| (*id, device))
}

/// True right after a leader change, until every device has had time to report.
pub fn is_awaiting_heartbeats(view: ClusterView<'_>) -> bool {
    let has_reported = |id: DeviceId| view.soft_state.devices.contains_key(&id);
    let mut known = current(view.state);
    view.now.saturating_sub(view.soft_state.since) <= DOWN_AFTER
        && known.any(|(id, _)| !has_reported(id))
}

/// Attachment counts and total IO rates.
#[derive(Default)]
struct Clients {
    volumes: u32,
    /// Mounts of one file system that share a node's attachment count once.
    mounts: u32,
    rates: proto::IoRates,
}

impl Clients {
    fn count(view: ClusterView<'_>) -> Self {
        let mut all = Self::default();
        for volume in view.state.volumes.values() {
            let is_live = |id: &SessionId| view.soft_state.is_live(*id, view.now);
            let live: Vec<_> = volume.sessions.iter().filter(|(id, _)| is_live(id)).collect();
            if volume.is_file_system() {
                all.mounts += live.iter().filter(|(_, session)| !session.background).count() as u32;
                // File IO is counted on the data volume; IO to a bucket is not counted.
                continue;
            }
            all.volumes += u32::from(!live.is_empty() && !volume.belongs_to_file_system());
            let rates = live.iter().filter_map(|(id, _)| view.soft_state.rates(**id, view.now));
            all.rates = rates.chain([all.rates]).sum();
        }
        all
    }
}

#[derive(Default)]
struct Counts {
    healthy: u32,
    /// Of the healthy ones.
    lagging: u32,
    degraded: u32,
    unavailable: u32,
}

impl Counts {
    fn of(view: ClusterView<'_>, forming: &BTreeSet<PoolId>) -> Self {
        let mut counts = Self::default();
        let all = view.state.replicated_copysets();
        for (id, copyset) in all.filter(|(_, copyset)| !forming.contains(&copyset.pool)) {
            match view.shown_condition(id, copyset) {
                Condition::Healthy => {
                    counts.healthy += 1;
                    counts.lagging += u32::from(view.soft_state.is_lagging(id, view.now));
                }
                Condition::Degraded { .. } => counts.degraded += 1,
                Condition::Unavailable => counts.unavailable += 1,
            }
        }
        counts
    }

    fn messages(&self, view: ClusterView<'_>) -> Vec<String> {
        let total = self.healthy + self.degraded + self.unavailable;
        let mut messages = Vec::new();
        if self.unavailable > 0 {
            messages.push(format!(
                "{} of {total} copysets are unavailable: fewer than a quorum of their replicas \
                 are up, or they are electing a leader (`curve copyset list`)",
                self.unavailable
            ));
        }
        if self.degraded > 0 {
            let (have, want) = fewest_replicas(view);
            let mut message =
                format!("{} of {total} copysets have {have} of {want} replicas", self.degraded);
            let joining = view.state.copysets.values().filter_map(|copyset| copyset.joining);
            let lost = joining.filter(|joining| !view.is_move(*joining)).count();
            if lost > 0 {
                message.push_str(&format!("; {lost} replicas are being re-created"));
            }
            messages.push(message);
        }
        if self.lagging > 0 {
            messages.push(format!(
                "{} of {total} copysets have a replica that is catching up: their latest writes \
                 have one copy fewer",
                self.lagging
            ));
        }
        messages
    }
}

/// Live and wanted replicas of the most degraded copyset.
fn fewest_replicas(view: ClusterView<'_>) -> (usize, usize) {
    let missing = |(id, copyset): (&CopysetId, &Copyset)| match view.shown_condition(*id, copyset) {
        Condition::Degraded { replicas } => {
            Some((replicas, view.state.pools[&copyset.pool].replicas as usize))
        }
        _ => None,
    };
    let all = view.state.copysets.iter().filter_map(missing);
    all.max_by_key(|(have, want)| want - have).unwrap_or_default()
}

fn mds_message(members: &[Member]) -> Option<String> {
    let down: Vec<&str> = members.iter().filter(|m| !m.up).map(|m| m.name.as_str()).collect();
    (!down.is_empty())
        .then(|| format!("{} of {} mds down ({})", down.len(), members.len(), down.join(", ")))
}

/// Reports a down server of this component until all of its replicas have been rebuilt elsewhere.
fn down_message(view: ClusterView<'_>, component: &str) -> Option<String> {
    let servers = || current(view.state).filter(|(_, device)| device.component() == component);
    let matters =
        |id: DeviceId| !view.is_out(id) || view.state.copysets.on_device(id).next().is_some();
    let down: Vec<_> = servers()
        .filter(|(id, _)| view.soft_state.is_down(*id, view.now) && matters(*id))
        .filter(|(id, device)| !is_starting(view, *id, device))
        .collect();
    if down.is_empty() {
        return None;
    }
    let shown: Vec<String> = down
        .iter()
        .map(|(id, device)| {
            format!("{}, since {}", device.name, format_hms(view.soft_state.silence(*id, view.now)))
        })
        .collect();
    let total = servers().count();
    let mut message = format!("{} of {total} {component}s down ({})", down.len(), shown.join("; "));
    let stuck: Vec<&str> = down
        .iter()
        .filter(|(id, _)| !can_evacuate(view, *id))
        .map(|(_, device)| device.name.as_str())
        .collect();
    if !stuck.is_empty() {
        message.push_str(&format!(
            "; no other {component} can take the replicas of {}, for lack of space or of another \
             failure domain: add a {component} or bring this one back",
            stuck.join(", ")
        ));
    }
    Some(message)
}

/// Reports copysets with two replicas in one failure domain.
fn colocation_message(view: ClusterView<'_>) -> Option<String> {
    let (mut copysets, mut names) = (0, BTreeSet::new());
    for copyset in view.state.copysets.values() {
        let colocated =
            copyset.voters.iter().filter(|voter| view.shares_failure_domain(copyset, **voter));
        let found = colocated.filter_map(|voter| view.state.devices.get(voter));
        let found: Vec<_> = found.map(|device| (&device.name, &device.host)).collect();
        copysets += usize::from(!found.is_empty());
        names.extend(found);
    }
    let shown: Vec<String> =
        names.into_iter().map(|(name, host)| format!("{name} on {host}")).collect();
    (copysets > 0).then(|| {
        format!(
            "{copysets} of {} copysets have two replicas on one host or in one zone ({}): they \
             move once a chunkserver in another failure domain has space",
            view.state.copysets.len(),
            shown.join(", ")
        )
    })
}

/// Reports devices without a zone that a pool with the failure domain `zone` has or could use.
fn unknown_zone_message(state: &State) -> Option<String> {
    let is_by_zone = |pool: &Pool| pool.failure_domain == FailureDomain::Zone;
    let matters = |(id, device): &(DeviceId, &Device)| {
        !device.has_zone()
            && (state.pools.values().any(|pool| is_by_zone(pool) && device.is_offered_to(pool))
                || state
                    .copysets
                    .on_device(*id)
                    .any(|(_, found)| is_by_zone(&state.pools[&found.pool])))
    };
    let shown = current(state).filter(matters);
    let shown: Vec<String> = shown.map(|(_, it)| format!("{} on {}", it.name, it.host)).collect();
    (!shown.is_empty()).then(|| {
        format!(
            "the zone of {} is unknown: pools with failure domain zone place no replicas there, \
             and existing ones may share a zone; label the nodes with topology.kubernetes.io/zone",
            shown.join(", ")
        )
    })
}

/// Reports pools with the failure domain `disk` in which a copyset's quorum depends on one host.
fn single_host_message(state: &State) -> Option<String> {
    let (mut pools, mut hosts) = (BTreeSet::new(), BTreeSet::new());
    for copyset in state.copysets.values() {
        let pool = &state.pools[&copyset.pool];
        if pool.failure_domain != FailureDomain::Disk {
            continue;
        }
        let devices = || copyset.voters.iter().filter_map(|voter| state.devices.get(voter));
        for Device { host, .. } in devices() {
            if devices().filter(|other| other.host != *host).count() < copyset.quorum() {
                pools.insert(pool.name.as_str());
                hosts.insert(host.as_str());
            }
        }
    }
    (!pools.is_empty()).then(|| {
        format!(
            "the cluster does not survive the loss of the node {} (failure domain disk: {})",
            Vec::from_iter(hosts).join(" or "),
            Vec::from_iter(pools).join(", ")
        )
    })
}

/// Whether the device is draining and other devices cannot take all of its replicas.
fn is_stuck(view: ClusterView<'_>, id: DeviceId) -> bool {
    view.is_drained(id) && !can_evacuate(view, id)
}

/// Reports stuck drains. `down_message` covers devices that are down.
fn stuck_messages(view: ClusterView<'_>) -> impl Iterator<Item = String> {
    let stuck = current(view.state).filter(move |(id, _)| view.is_up(*id) && is_stuck(view, *id));
    stuck.map(move |(id, device)| {
        let (name, left) = (&device.name, view.state.copysets.on_device(id).count());
        format!(
            "chunkserver {name} cannot be drained: other chunkservers cannot take all of its \
             {left} remaining replicas, for lack of space or of another failure domain: add a \
             chunkserver, or cancel the drain with `curve disk undrain {name}`"
        )
    })
}

/// The warnings and the notes about pools that are not ready. One that is forming gets only a note,
/// unless the cluster has no other.
fn pool_messages(state: &State, forming: &BTreeSet<PoolId>) -> (Vec<String>, Vec<String>) {
    let problem = |id: &PoolId| Some((*id, state.capacity().check_ready(*id).err()?.message));
    let unready = Vec::from_iter(state.pools.keys().filter_map(problem));
    let has_ready_pool = unready.len() < state.pools.len();
    let (mut warnings, mut notes) = (Vec::new(), Vec::new());
    for (id, message) in unready {
        let is_note = has_ready_pool && forming.contains(&id);
        if is_note { &mut notes } else { &mut warnings }.push(message);
    }
    (warnings, notes)
}

fn fill_messages(state: &State, usages: &BTreeMap<PoolId, PoolUsage>) -> Vec<String> {
    usages.iter().filter_map(|(id, fill)| fill.message(&state.pools.get(id)?.name)).collect()
}

fn full_messages(view: ClusterView<'_>) -> Vec<String> {
    let full = |(id, device): (DeviceId, &Device)| {
        let seen = view.soft_state.devices.get(&id)?;
        seen.is_filled(NEARLY_FULL_PERCENT).then(|| {
            let (name, used) = (&device.name, ByteSize(seen.used));
            let capacity = ByteSize(seen.capacity);
            match seen.fill() {
                proto::DeviceFill::Room => {
                    format!("chunkserver {name} is nearly full: {used} of {capacity}")
                }
                _ => format!(
                    "chunkserver {name} is full: {used} of {capacity}; writes that need space \
                     wait or fail"
                ),
            }
        })
    };
    current(view.state).filter_map(full).collect()
}

/// Whether a metaserver's lack of space makes a partition refuse new files.
fn has_full_records(view: ClusterView<'_>) -> bool {
    view.soft_state.devices.iter().any(|(id, seen)| {
        seen.records_fill() >= RecordsFill::Full
            && view.state.copysets.on_device(*id).next().is_some()
    })
}

fn records_messages(view: ClusterView<'_>) -> Vec<String> {
    let short = |(id, device): (DeviceId, &Device)| {
        view.state.copysets.on_device(id).next()?;
        let disk = view.soft_state.devices.get(&id)?.records?;
        let (state, effect) = match disk.fill() {
            RecordsFill::Ample => return None,
            RecordsFill::Nearly => ("nearly full", "new files will soon be refused"),
            RecordsFill::Full => ("full", "new files are refused"),
            RecordsFill::Exhausted => ("full", "new files and writes are refused"),
        };
        Some(format!(
            "the records disk of metaserver {} is {state} ({} of {} free, of which {} is reserved) \
             and {effect}: remove files or enlarge the disk",
            device.name,
            ByteSize(disk.available),
            ByteSize(disk.size),
            ByteSize(disk.available.saturating_sub(disk.headroom)),
        ))
    };
    current(view.state).filter_map(short).collect()
}

fn damage_messages(view: ClusterView<'_>) -> impl Iterator<Item = String> {
    current(view.state).filter_map(move |(id, device)| {
        let replicas = view.state.copysets.on_device(id);
        let count = replicas.filter(|(copyset, _)| view.is_damaged(id, *copyset)).count();
        (count > 0 && view.is_up(id)).then(|| {
            format!(
                "metaserver {} has corrupt records in {count} copysets, and is rebuilding them from \
                 the other replicas, which needs room for a second copy",
                device.name
            )
        })
    })
}

fn slow_messages(view: ClusterView<'_>) -> Vec<String> {
    let slow = |(id, device): (DeviceId, &Device)| {
        let commit = view.slow(id).filter(|_| view.is_up(id))?;
        let (name, now) = (&device.name, commit.as_millis());
        Some(format!(
            "chunkserver {name} has a slow disk (commit latency {now} ms): it gets no leadership \
             until its latency has been normal for a minute"
        ))
    };
    current(view.state).filter_map(slow).collect()
}

fn full_wal_messages(view: ClusterView<'_>) -> Vec<String> {
    let full = current(view.state).filter(|(id, _)| view.is_up(*id) && view.is_wal_full(*id));
    let message = |(_, device): (DeviceId, &Device)| {
        format!(
            "{} {} has a full WAL and gets no leadership: restart the servers of its unavailable \
             copysets, or check its disk if it has none",
            device.component(),
            device.name
        )
    };
    full.map(message).collect()
}

fn pending_growths(view: ClusterView<'_>, members: &[Member]) -> Vec<proto::PendingGrowth> {
    let mds = members.iter().map(|member| (&member.name, member.growth.clone()));
    let up = current(view.state).filter(|(id, _)| view.is_up(*id));
    let devices =
        up.map(|(id, it)| (&it.name, view.soft_state.growths.get(&id).cloned().flatten()));
    mds.chain(devices)
        .filter_map(|(name, growth)| Some(proto::PendingGrowth { name: name.clone(), ..growth? }))
        .collect()
}

fn mds_status(member: &Member) -> proto::MdsStatus {
    proto::MdsStatus {
        name: member.name.clone(),
        device_id: member.device.to_wire(),
        up: member.up,
        leader: member.leader,
    }
}

fn device_statuses(view: ClusterView<'_>, backlogs: &Backlogs) -> Vec<proto::DeviceStatus> {
    let attachments = local_volumes::attachments(view);
    let status = |(id, device)| proto::DeviceStatus {
        local_attachments: attachments.get(&id).copied().unwrap_or(0),
        ..device_status(view, id, device, backlogs)
    };
    let started = current(view.state).filter(|(id, device)| !is_starting(view, *id, device));
    started.map(status).collect()
}

fn device_status(
    view: ClusterView<'_>,
    id: DeviceId,
    device: &Device,
    backlogs: &Backlogs,
) -> proto::DeviceStatus {
    let seen = view.soft_state.devices.get(&id);
    let leads = |copyset: &CopysetId| {
        view.soft_state.leader_of(*copyset, view.now).is_some_and(|(leader, _)| leader == id)
    };
    // A disk is not drained while it has such a replica.
    let discarded = needed_discarded(view, id).count();
    proto::DeviceStatus {
        device_id: id.to_wire(),
        name: device.name.clone(),
        host: device.host.clone(),
        zone: if device.has_zone() { device.zone.clone() } else { String::new() },
        device_class: device.class.clone(),
        up: view.is_up(id),
        silent_ms: view.soft_state.silence(id, view.now).as_millis() as u64,
        out: view.is_out(id),
        capacity: device.capacity,
        used: seen.map_or(0, |seen| seen.used),
        replicas: (view.state.copysets.on_device(id).count() + discarded) as u32,
        leaders: view.state.copysets.on_device(id).filter(|(copyset, _)| leads(copyset)).count()
            as u32,
        address: device.address.clone(),
        duty: device.admin_state.code() as i32,
        stuck: is_stuck(view, id),
        io_path: seen.map(|seen| seen.io_path.clone()).unwrap_or_default(),
        records: seen.and_then(|seen| seen.records),
        slow: view.is_up(id) && view.slow(id).is_some(),
        bytes_to_copy: backlogs.bytes.get(&id).copied().unwrap_or(0),
        discarded_replicas: discarded as u32,
        local_replicas: view.state.local_copysets_on(id) as u32,
        local_attachments: 0,
    }
}

pub fn pool_to_proto(state: &State, id: PoolId) -> proto::Pool {
    let pool = &state.pools[&id];
    proto::Pool {
        id: id.0,
        name: pool.name.clone(),
        replicas: pool.replicas,
        failure_domain: pool.failure_domain.code() as i32,
        device_class: pool.class.clone(),
        overcommit_percent: pool.overcommit_percent,
    }
}

pub fn pool_statuses(view: ClusterView<'_>) -> Vec<proto::PoolStatus> {
    let usages = PoolUsage::of_pools(view);
    usages.iter().map(|(id, fill)| pool_status(view, *id, fill)).collect()
}

fn pool_status(view: ClusterView<'_>, id: PoolId, fill: &PoolUsage) -> proto::PoolStatus {
    let state = view.state;
    proto::PoolStatus {
        pool: Some(pool_to_proto(state, id)),
        logical_capacity: fill.capacity,
        provisioned: fill.provisioned,
        used: fill.used,
        copysets: state.copysets.of_pool(id).count() as u32,
        provisioned_limit: crate::view::file_room::capacity(view).provisioned_limit(id),
        fill: fill.health().into(),
        local_rooms: state.pools[&id].is_local().then(|| crate::plan::local_rooms(view, id)),
    }
}
