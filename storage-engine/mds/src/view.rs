//! The leader's soft state, built from heartbeats and session renewals and never stored, and the
//! `ClusterView` that combines it with the replicated state. A new leader starts with empty soft
//! state and gives every device and session a full timeout to report.
//!
//! Each module has a part of the soft state, or facts that are derived from the view. All are pure.

pub mod claims;
pub mod delays;
pub mod file_room;
pub mod foreign_servers;
pub mod job_problems;
pub mod latest_copy;
pub mod local_volumes;
pub mod locality;
pub mod lost_blocks;
pub mod moves;
pub mod sizes;
pub mod slow_disk;
pub mod tenant_rates;
pub mod wipe_requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use curve_api::proto::{
    Build, EncryptionReport, IoRates, PendingGrowth, RecordsDisk, RecordsFill, ScrubReport,
};
use curve_types::{CopysetId, DeviceId, SessionId, VolumeId};

use self::foreign_servers::ForeignServers;
use self::latest_copy::Copies;
use self::slow_disk::CommitLatency;
use self::tenant_rates::TenantBuckets;
use self::wipe_requests::RefusedWipe;
use crate::state::{Copyset, Device, Joining, Pool, Scheduler, State};

/// Time without a heartbeat after which a device is down. Devices report every second, so three
/// heartbeats are missing and a fourth is late.
pub const DOWN_AFTER: Duration = Duration::from_secs(5);
/// A session that is not renewed for this long no longer blocks other attachments. Agents renew
/// after a third of it.
pub const SESSION_LEASE: Duration = Duration::from_secs(30);

/// Grace period in which a copyset created by a split needs neither a leader nor reports.
const SPLIT_GRACE: Duration = Duration::from_secs(5);

/// A voter counts as lagging once it has been behind its leader's log for this long. Under load, every
/// voter is behind for shorter periods.
const LAGGING_AFTER: Duration = Duration::from_secs(3);

/// A monotonic timestamp: the time since the process started.
pub type Moment = Duration;

/// Formats a duration as `00:02:13`.
pub fn format_hms(duration: Duration) -> String {
    let seconds = duration.as_secs();
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// One MDS as its leader sees it.
pub struct Member {
    pub name: String,
    pub device: DeviceId,
    pub up: bool,
    pub leader: bool,
    /// `None` while the MDS is down.
    pub build: Option<Build>,
    /// Its feature level hold.
    pub hold: Option<u32>,
    /// `None` while the MDS is down.
    pub encryption: Option<EncryptionReport>,
    pub growth: Option<PendingGrowth>,
}

/// One replica, as its device last reported it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    pub leader: bool,
    pub term: u64,
    pub applied: u64,
    /// Reported only by a leader, as are the next three fields.
    pub voters: Vec<DeviceId>,
    pub learners: BTreeSet<DeviceId>,
    pub caught_up: BTreeSet<DeviceId>,
    pub config_index: u64,
    /// Copysets that were split from this one, oldest first.
    pub children: Vec<CopysetId>,
    /// The leader according to this replica.
    pub leader_id: Option<DeviceId>,
    /// Progress of the latest scrub order that it received.
    pub scrub: Option<ScrubReport>,
    /// `None` for a blank replica.
    pub log_end: Option<LogEnd>,
    /// The newest configuration in its log has another voter.
    pub has_other_voters: bool,
    /// It has corrupt records, which its metaserver is rebuilding. Its log and its vote still count.
    pub is_damaged: bool,
    /// Bytes of the latest Raft snapshot that have arrived.
    pub snapshot_received: u64,
    /// Its share of the device's used bytes, if the server has measured that.
    pub bytes: Option<u64>,
}

impl Report {
    /// Whether this leader's group runs without the device. The report of a deposed leader can be
    /// behind the state, and then proves nothing.
    pub fn excludes(&self, device: DeviceId, copyset: &Copyset) -> bool {
        let is_member = self.voters.contains(&device) || self.learners.contains(&device);
        !is_member && self.config_index >= copyset.config_index
    }

    /// Keeps the repairs that `earlier` reported for scrub `number`. A chunkserver that restarts
    /// reads its replica again, and does not find the blocks that it has already repaired. The
    /// counts are not added, because a crash can undo a repair, which is then counted again.
    fn keep_repairs(&mut self, earlier: &Self, number: u64) {
        let is_of_scrub = |scrub: &ScrubReport| scrub.number == number;
        let repaired = earlier.scrub.filter(is_of_scrub).map_or(0, |scrub| scrub.repaired);
        if repaired > 0 {
            let unstarted = ScrubReport { number, ..ScrubReport::default() };
            let scrub = self.scrub.filter(is_of_scrub).unwrap_or(unstarted);
            self.scrub = Some(ScrubReport { repaired: repaired.max(scrub.repaired), ..scrub });
        }
    }
}

/// The last entry of a replica's log. Of two logs, the one with the greater `LogEnd` contains every
/// entry of the other that can be committed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogEnd {
    pub term: u64,
    pub leader: DeviceId,
    pub index: u64,
    /// Acknowledged entries after this one were truncated because of corruption.
    pub incomplete: bool,
    /// Index of the newest configuration in the log.
    pub config_index: u64,
}

/// A device, as it last reported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedDevice {
    pub at: Moment,
    /// Start of the current uninterrupted run of heartbeats.
    pub up_since: Moment,
    pub capacity: u64,
    pub used: u64,
    pub latency: CommitLatency,
    pub is_wal_full: bool,
    pub io_path: String,
    pub records: Option<RecordsDisk>,
    pub replicas: BTreeMap<CopysetId, Report>,
}

impl ObservedDevice {
    /// `now` may predate `at` if the caller read the clock before the heartbeat arrived.
    fn is_fresh(&self, now: Moment) -> bool {
        now.saturating_sub(self.at) <= DOWN_AFTER
    }

    /// Whether at least `percent` of the capacity is used. A capacity of 0 means unknown, not full.
    pub fn is_filled(&self, percent: u64) -> bool {
        self.capacity > 0 && self.used >= self.share_of_capacity(percent)
    }

    pub fn fill(&self) -> curve_api::proto::DeviceFill {
        curve_api::proto::DeviceFill::of(self.capacity, self.used)
    }

    /// `Ample` for a chunkserver.
    pub fn records_fill(&self) -> RecordsFill {
        self.records.map_or(RecordsFill::Ample, |disk| disk.fill())
    }

    pub fn share_of_capacity(&self, percent: u64) -> u64 {
        self.capacity / 100 * percent
    }
}

/// A session's last renewal, with the IO rates that its client reported.
#[derive(Clone, Copy, Debug, Default)]
pub struct Renewal {
    pub at: Moment,
    pub rates: IoRates,
}

#[derive(Clone, Debug, Default)]
pub struct SoftState {
    /// When this process became the leader.
    pub since: Moment,
    pub devices: BTreeMap<DeviceId, ObservedDevice>,
    pub sessions: BTreeMap<SessionId, Renewal>,
    /// The build that each server and client last reported.
    pub device_builds: BTreeMap<DeviceId, Build>,
    pub session_builds: BTreeMap<SessionId, Build>,
    /// When each server from before version 0.3.0 last sent a heartbeat, and why it is refused.
    pub old_servers: BTreeMap<DeviceId, (Moment, String)>,
    pub device_encryption: BTreeMap<DeviceId, EncryptionReport>,
    pub growths: BTreeMap<DeviceId, Option<PendingGrowth>>,
    /// The highest WAL batch that each device has reported to this leader.
    pub wal_ends: BTreeMap<DeviceId, u64>,
    pub refused_wipes: BTreeMap<DeviceId, RefusedWipe>,
    /// As of the last round of `leader::key_rotation`.
    pub keys: Option<curve_api::proto::KeyStatus>,
    /// When a new device last registered.
    pub devices_changed: Moment,
    /// Snapshots that this leader is taking. Any other unready snapshot is abandoned.
    pub snapshots_in_progress: BTreeSet<VolumeId>,
    /// The moves to other pools, by their target.
    pub moves: BTreeMap<VolumeId, moves::Progress>,
    /// When each copyset was created by a split.
    pub split: BTreeMap<CopysetId, Moment>,
    /// Since when each copyset's leader has continuously reported a voter that is behind.
    pub behind: BTreeMap<CopysetId, Moment>,
    pub copies: Copies,
    /// The version of the state's copy that each device stores.
    pub stored_copies: BTreeMap<DeviceId, u64>,
    pub delays: delays::Delays,
    pub job_problems: job_problems::JobProblems,
    pub lost_blocks: lost_blocks::LostBlocks,
    pub directories: claims::Directories,
    pub foreign_servers: ForeignServers,
    pub tenant_buckets: TenantBuckets,
    pub file_room: file_room::FileRoom,
}

impl SoftState {
    /// The soft state of a newly elected leader.
    pub fn begin(now: Moment) -> Self {
        Self { since: now, devices_changed: now, ..Self::default() }
    }

    pub fn on_heartbeat(&mut self, state: &State, id: DeviceId, now: Moment, heartbeat: Heartbeat) {
        let Heartbeat { capacity, used, commit, is_wal_full, io_path, records, mut replicas } =
            heartbeat;
        for (copyset, earlier) in self.devices.get(&id).iter().flat_map(|seen| &seen.replicas) {
            let running = state.scrubs.get(copyset).and_then(|scrub| scrub.running);
            if let (Some(running), Some(report)) = (running, replicas.get_mut(copyset)) {
                report.keep_repairs(earlier, running.number);
            }
        }
        for (copyset, report) in replicas.iter().filter(|(_, report)| report.leader) {
            if report.voters.iter().all(|voter| report.caught_up.contains(voter)) {
                self.behind.remove(copyset);
            } else {
                self.behind.entry(*copyset).or_insert(now);
            }
        }
        // Compare latency only with disks of the same class.
        let class = |id: &DeviceId| state.devices.get(id).map(|device| &device.class);
        let same_class = |other: &DeviceId| *other != id && class(other) == class(&id);
        let others = self.devices.iter();
        let others = others.filter(|(other, seen)| same_class(other) && seen.is_fresh(now));
        let others = CommitLatency::median(others.map(|(_, seen)| seen.latency));
        let before = self.devices.get(&id).filter(|seen| seen.is_fresh(now));
        let up_since = before.map_or(now, |seen| seen.up_since);
        let latency =
            before.map(|seen| seen.latency).unwrap_or_default().after(commit, others, now);
        self.devices.insert(
            id,
            ObservedDevice {
                at: now,
                up_since,
                capacity,
                used,
                latency,
                is_wal_full,
                io_path,
                records,
                replicas,
            },
        );
    }

    /// Whether a voter is catching up, so that stopping another one would pause the copyset.
    pub fn is_lagging(&self, copyset: CopysetId, now: Moment) -> bool {
        self.behind.get(&copyset).is_some_and(|since| now.saturating_sub(*since) > LAGGING_AFTER)
    }

    pub fn silence(&self, device: DeviceId, now: Moment) -> Duration {
        now.saturating_sub(self.devices.get(&device).map_or(self.since, |seen| seen.at))
    }

    /// Whether this leader has received a recent heartbeat.
    pub fn is_up(&self, device: DeviceId, now: Moment) -> bool {
        self.devices.get(&device).is_some_and(|seen| seen.is_fresh(now))
    }

    /// Whether heartbeats are overdue. Right after a leader change a device is neither up nor down.
    pub fn is_down(&self, device: DeviceId, now: Moment) -> bool {
        self.silence(device, now) > DOWN_AFTER
    }

    /// Heartbeats can be reordered, so the highest number counts.
    pub fn on_wal_batch(&mut self, device: DeviceId, batch: u64) {
        let highest = self.wal_ends.entry(device).or_default();
        *highest = batch.max(*highest);
    }

    pub fn on_renewal(&mut self, session: SessionId, now: Moment, rates: Option<IoRates>) {
        let renewal = self.sessions.entry(session).or_default();
        *renewal = Renewal { at: now, rates: rates.unwrap_or(renewal.rates) };
    }

    pub fn session_age(&self, session: SessionId, now: Moment) -> Duration {
        now.saturating_sub(self.sessions.get(&session).map_or(self.since, |renewal| renewal.at))
    }

    /// The IO rates of a live session.
    pub fn rates(&self, session: SessionId, now: Moment) -> Option<IoRates> {
        let renewal = self.sessions.get(&session).filter(|_| self.is_live(session, now));
        renewal.map(|renewal| renewal.rates)
    }

    pub fn is_live(&self, session: SessionId, now: Moment) -> bool {
        self.session_age(session, now) <= SESSION_LEASE
    }

    /// The copyset's leader and its report: of the replicas that claim leadership, the one with the
    /// highest term.
    pub fn leader_of(&self, id: CopysetId, now: Moment) -> Option<(DeviceId, &Report)> {
        self.leaders_of(id, now).max_by_key(|(_, report)| report.term)
    }

    fn leaders_of(&self, id: CopysetId, now: Moment) -> impl Iterator<Item = (DeviceId, &Report)> {
        self.devices
            .iter()
            .filter(move |(_, seen)| seen.is_fresh(now))
            .filter_map(move |(device, seen)| Some((*device, seen.replicas.get(&id)?)))
            .filter(|(_, report)| report.leader)
    }

    /// Drops entries of devices, sessions and copysets that no longer exist.
    pub fn retain_known(&mut self, state: &State) {
        self.devices.retain(|id, _| state.devices.contains_key(id));
        self.device_encryption.retain(|id, _| state.devices.contains_key(id));
        self.growths.retain(|id, _| state.devices.contains_key(id));
        self.wal_ends.retain(|id, _| state.devices.contains_key(id));
        self.stored_copies.retain(|id, _| state.devices.contains_key(id));
        self.refused_wipes.retain(|id, _| state.devices.contains_key(id));
        let open: BTreeSet<SessionId> =
            state.volumes.values().flat_map(|volume| volume.sessions.keys().copied()).collect();
        self.sessions.retain(|id, _| open.contains(id));
        self.device_builds.retain(|id, _| state.devices.contains_key(id));
        self.session_builds.retain(|id, _| open.contains(id));
        self.directories.mounts.retain(|id, _| open.contains(id));
        self.directories.usage.retain(|id, _| state.volumes.live(*id).is_ok());
        self.behind.retain(|id, _| state.copysets.contains_key(id));
        self.split.retain(|id, _| state.copysets.contains_key(id));
        self.moves.retain(|target, _| state.volumes.live(*target).is_ok());
        self.tenant_buckets.retain_known(state);
    }
}

/// The part of a heartbeat that goes into the soft state.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    pub capacity: u64,
    pub used: u64,
    /// Average commit latency since the last heartbeat.
    pub commit: Option<Duration>,
    pub is_wal_full: bool,
    pub io_path: String,
    pub records: Option<RecordsDisk>,
    pub replicas: BTreeMap<CopysetId, Report>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    Healthy,
    /// A quorum, but fewer replicas than wanted.
    Degraded {
        replicas: usize,
    },
    Unavailable,
}

/// The input of all schedulers: replicated state, soft state, time and settings.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub state: &'a State,
    pub soft_state: &'a SoftState,
    pub now: Moment,
    /// `now` as wall-clock time.
    pub now_unix_ms: u64,
    /// Time without a heartbeat after which a device's replicas are rebuilt elsewhere.
    pub out_after: Duration,
}

impl<'a> ClusterView<'a> {
    pub fn is_up(&self, device: DeviceId) -> bool {
        self.soft_state.is_up(device, self.now)
    }

    /// Whether the device has been up for `time`, capped at the out timeout: a cluster that
    /// replaces devices early also trusts them early.
    pub fn is_up_for(&self, device: DeviceId, time: Duration) -> bool {
        let time = time.min(self.timeout());
        let seen = self.soft_state.devices.get(&device);
        self.is_up(device)
            && seen.is_some_and(|seen| self.now.saturating_sub(seen.up_since) >= time)
    }

    /// Time without a heartbeat after which a device that is not draining is out.
    fn timeout(&self) -> Duration {
        self.out_after.max(DOWN_AFTER)
    }

    /// The commit latency of a device that is marked slow (`slow_disk`).
    pub fn slow(&self, device: DeviceId) -> Option<Duration> {
        self.soft_state.devices.get(&device)?.latency.slow()
    }

    /// Whether the device's WAL has been full for a while, so that it rejects writes or soon will.
    pub fn is_wal_full(&self, device: DeviceId) -> bool {
        self.soft_state.devices.get(&device).is_some_and(|seen| seen.is_wal_full)
    }

    /// Whether leadership is to move off the device.
    pub fn is_unfit_to_lead(&self, device: DeviceId) -> bool {
        self.slow(device).is_some() || self.is_wal_full(device) || self.is_drained(device)
    }

    /// Whether the device's replicas are to be rebuilt elsewhere: it was wiped, or has been down
    /// too long. A draining device is out as soon as it is down, since its replicas must move
    /// anyway.
    pub fn is_out(&self, id: DeviceId) -> bool {
        let is_draining = self.is_drained(id) && !self.state.paused.contains(&Scheduler::Drain);
        let timeout = if is_draining { DOWN_AFTER } else { self.timeout() };
        self.is_wiped(id) || self.soft_state.silence(id, self.now) > timeout
    }

    /// Whether the local volumes on the device are given up: it was wiped, or it is being taken out
    /// of service and has been down for long. Any other device may still return.
    pub fn is_lost(&self, id: DeviceId) -> bool {
        let is_silent = self.soft_state.silence(id, self.now) > self.timeout();
        self.is_wiped(id) || self.is_drained(id) && is_silent
    }

    pub fn is_drained(&self, id: DeviceId) -> bool {
        self.state.devices.get(&id).is_some_and(Device::is_drained)
    }

    /// Whether an earlier voter is in the same failure domain, so that this replica must move. This
    /// happens when a chunkserver starts on another host or gets another zone.
    pub fn shares_failure_domain(&self, copyset: &Copyset, voter: DeviceId) -> bool {
        let kind = self.state.pools[&copyset.pool].failure_domain;
        let earlier = copyset.voters.iter().take_while(|earlier| **earlier != voter);
        let mut earlier = earlier.filter_map(|id| self.state.devices.get(id));
        let own = self.state.devices.get(&voter);
        own.is_some_and(|own| earlier.any(|other| own.shares_domain(other, kind)))
    }

    /// Like `SoftState::leader_of`, but ignores replicas discarded by a recovery, which may still
    /// claim leadership, unless they have rejoined.
    pub fn valid_leader_of(
        &self,
        id: CopysetId,
        copyset: &Copyset,
    ) -> Option<(DeviceId, &'a Report)> {
        let all = self.soft_state.leaders_of(id, self.now);
        let valid = all.filter(|(device, report)| {
            !copyset.has_discarded(*device) || self.has_rejoined((id, copyset), *device, report)
        });
        valid.max_by_key(|(_, report)| report.term)
    }

    /// Whether a recorded voter follows this discarded leader, in a newer configuration than the
    /// state's. No recovery order matches that configuration, so they remain one Raft group.
    fn has_rejoined(
        &self,
        (id, copyset): (CopysetId, &Copyset),
        leader: DeviceId,
        leads: &Report,
    ) -> bool {
        let follows = |report: &Report| {
            report.leader_id == Some(leader)
                && report.term == leads.term
                && report.log_end.is_some_and(|end| end.config_index == leads.config_index)
        };
        let voters = copyset.voters.iter().filter(|voter| self.is_up(**voter));
        let mut reports = voters.filter_map(|it| self.soft_state.devices[it].replicas.get(&id));
        leads.config_index > copyset.config_index && reports.any(follows)
    }

    /// Whether a recovering copyset has a leader again. Until the survivor executes the order, it
    /// may still lead its old members.
    pub fn has_survivor_taken_over(&self, id: CopysetId, copyset: &Copyset) -> bool {
        let leader = self.valid_leader_of(id, copyset).zip(copyset.recovering);
        leader.is_some_and(|((_, report), from)| {
            let has_old_voters = report.voters.iter().any(|it| copyset.discarded.contains(it));
            report.config_index > from && !has_old_voters
        })
    }

    /// Whether the source device is live, which makes this a move rather than a rebuild.
    pub fn is_move(&self, joining: Joining) -> bool {
        self.is_up(joining.remove) && !self.is_out(joining.remove)
    }

    /// Whether a split has just created the copyset, so that its replicas may not be reported yet.
    pub fn is_newly_split(&self, id: CopysetId) -> bool {
        self.soft_state.split.get(&id).is_some_and(|at| self.now.saturating_sub(*at) <= SPLIT_GRACE)
    }

    /// Whether a voter follows a leader that was elected after that leader's last heartbeat.
    fn has_unreported_leader(&self, id: CopysetId, copyset: &Copyset) -> bool {
        let report = |voter: &DeviceId| {
            let is_live = copyset.voters.contains(voter) && self.hosts(*voter, id);
            is_live.then(|| &self.soft_state.devices[voter].replicas[&id])
        };
        copyset.voters.iter().filter_map(report).any(|follower| {
            follower.leader_id.as_ref().and_then(report).is_some_and(|it| it.term < follower.term)
        })
    }

    /// The health of a copyset. A moving replica counts on its source device.
    pub fn condition(&self, id: CopysetId, copyset: &Copyset) -> Condition {
        self.condition_with(id, copyset, self.valid_leader_of(id, copyset).is_some())
    }

    /// Like `condition`, for users. A transfer of the leadership is no outage, although the old
    /// leader may report it up to a second before the new one.
    pub fn shown_condition(&self, id: CopysetId, copyset: &Copyset) -> Condition {
        match self.condition(id, copyset) {
            Condition::Unavailable => {
                let has_leader = self.has_unreported_leader(id, copyset);
                self.condition_with(id, copyset, has_leader)
            }
            condition => condition,
        }
    }

    fn condition_with(&self, id: CopysetId, copyset: &Copyset, has_leader: bool) -> Condition {
        let forms = self.is_newly_split(id);
        let hosts = |voter: DeviceId| self.hosts(voter, id) || forms && self.is_up(voter);
        let healthy = copyset.voters.iter().filter(|voter| hosts(**voter)).count();
        let led = forms || has_leader;
        if copyset.recovering.is_some() {
            // Only the survivor is known to be complete.
            return match self.has_survivor_taken_over(id, copyset) {
                true => Condition::Degraded { replicas: 1 },
                false => Condition::Unavailable,
            };
        }
        let is_intact = |voter: &&DeviceId| hosts(**voter) && !self.is_damaged(**voter, id);
        let intact = copyset.voters.iter().filter(is_intact).count();
        if intact == copyset.voters.len() && led {
            Condition::Healthy
        } else if healthy >= copyset.quorum() && intact > 0 && led {
            Condition::Degraded { replicas: intact }
        } else {
            Condition::Unavailable
        }
    }

    /// A wiped device has no replicas, even if it recently reported under its old id.
    fn hosts(&self, id: DeviceId, copyset: CopysetId) -> bool {
        let reported = || self.soft_state.devices[&id].replicas.contains_key(&copyset);
        !self.is_wiped(id) && self.is_up(id) && reported()
    }

    /// Whether the device last reported corrupt records in its replica.
    pub fn is_damaged(&self, id: DeviceId, copyset: CopysetId) -> bool {
        let report = self.soft_state.devices.get(&id).and_then(|seen| seen.replicas.get(&copyset));
        report.is_some_and(|report| report.is_damaged)
    }

    pub fn is_wiped(&self, id: DeviceId) -> bool {
        self.state.devices.get(&id).is_none_or(|device| device.superseded)
    }

    /// Devices that may take replicas of the pool now.
    pub fn candidates(&self, pool: &'a Pool) -> impl Iterator<Item = (DeviceId, &'a Device)> {
        let view = *self;
        let state: &'a State = view.state;
        let ready = move |(id, device): &(&DeviceId, &Device)| {
            device.suits(pool) && device.capacity > 0 && view.is_up(**id)
        };
        state.devices.iter().filter(ready).map(|(id, device)| (*id, device))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reordered_heartbeats_are_tolerated() {
        let (early, late) = (Duration::from_secs(1), Duration::from_millis(1001));
        let device = |n| DeviceId::from_bytes([n; 16]);
        let (mut soft_state, state) = (SoftState::begin(Duration::ZERO), State::default());
        let report = Report { leader: true, ..Report::default() };
        let heartbeat =
            Heartbeat { replicas: [(CopysetId(1), report)].into(), ..Heartbeat::default() };
        soft_state.on_heartbeat(&state, device(1), late, heartbeat.clone());
        soft_state.on_heartbeat(&state, device(1), early, heartbeat);
        soft_state.on_heartbeat(&state, device(2), late, Heartbeat::default());
        soft_state.on_heartbeat(&state, device(3), early, Heartbeat::default());
        assert!((1..=3).all(|n| soft_state.is_up(device(n), early)));
        assert_eq!(
            soft_state.leader_of(CopysetId(1), early).map(|(leader, _)| leader),
            Some(device(1))
        );
        let out_after = DOWN_AFTER;
        let view = ClusterView {
            state: &state,
            soft_state: &soft_state,
            now: early,
            now_unix_ms: 0,
            out_after,
        };
        assert!(view.is_up_for(device(2), Duration::ZERO));
    }

    #[test]
    fn the_required_uptime_is_capped_at_the_out_timeout() {
        let (device, state) = (DeviceId::from_bytes([1; 16]), State::default());
        let mut soft_state = SoftState::begin(Duration::ZERO);
        let mut is_up_for = |now: u64, out_after: u64| {
            let [now, out_after] = [now, out_after].map(Duration::from_secs);
            soft_state.on_heartbeat(&state, device, now, Heartbeat::default());
            let view = ClusterView {
                state: &state,
                soft_state: &soft_state,
                now,
                now_unix_ms: 0,
                out_after,
            };
            view.is_up_for(device, Duration::from_secs(9))
        };
        let found = [0, 4, 8].map(|now| [1, 8, 600].map(|out_after| is_up_for(now, out_after)));
        assert_eq!(found, [[false; 3], [false; 3], [true, true, false]]);
    }
}
