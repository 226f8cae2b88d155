//! The health of a cluster whose jobs fail or whose blocks are lost.

use std::time::Duration;

use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{self, CopySchedule, CopyStatus, Health, JobProblem, LifecycleRun};
use curve_types::{CHUNK_SIZE, CopysetId, DeviceId, VolumeId};

use super::health::cluster_status;
use super::jobs::file_system_problems;
use crate::log::{self, WireId, answer, command::Kind};
use crate::plan::{due_work, is_due, plan_default_copies};
use crate::state::State;
use crate::state::tests::file_systems::with_file_system;
use crate::state_copy::{Encoded, StateCopy};
use crate::view::{ClusterView, Heartbeat, Report, SoftState};

const FILES: VolumeId = VolumeId::from_bytes([1; 16]);
const VOLUME: VolumeId = VolumeId::from_bytes([7; 16]);
/// The only copyset with blocks.
const COPYSET: CopysetId = CopysetId(1);

/// Has the file system `a`, and servers that are up.
struct Cluster {
    state: State,
    soft_state: SoftState,
    now: Duration,
}

impl Cluster {
    fn new() -> Self {
        let (state, soft_state) = (with_file_system(), SoftState::default());
        let mut cluster = Self { state, soft_state, now: Duration::ZERO };
        cluster.state.feature_level = 3;
        cluster.apply(Kind::UpgradeFileSystem(FILES.to_wire()));
        cluster.assert_healthy();
        cluster
    }

    fn view(&self) -> ClusterView<'_> {
        let (state, soft_state, now) = (&self.state, &self.soft_state, self.now);
        let now_unix_ms = now.as_millis() as u64;
        ClusterView { state, soft_state, now, now_unix_ms, out_after: Duration::from_mins(10) }
    }

    fn apply(&mut self, kind: Kind) {
        let now_unix_ms = self.view().now_unix_ms;
        let command = log::Command { now_unix_ms, kind: Some(kind), ..Default::default() };
        let answer = self.state.apply(command).kind;
        assert!(!matches!(answer, Some(answer::Kind::Refused(_))), "{answer:?}");
    }

    fn change_policy(&mut self, kind: Change) {
        let change = Some(Box::new(proto::PolicyChange { kind: Some(kind) }));
        self.apply(Kind::ChangePolicy(log::ChangePolicy {
            volume_id: FILES.to_wire(),
            change,
            source: None,
        }));
    }

    fn add_bucket(&mut self) {
        let bucket = Some(log::Bucket { name: "files".into(), ..Default::default() });
        self.apply(Kind::AddBucket(log::AddBucket { volume_id: FILES.to_wire(), bucket }));
        plan_default_copies(&self.state).into_iter().for_each(|command| self.apply(command));
    }

    /// Heartbeats and a step of the leader follow the pause.
    fn pass(&mut self, pause: Duration) {
        self.now += pause;
        for &device in self.state.devices.keys() {
            let replicas = self.state.copysets.on_device(device).map(|(id, copyset)| {
                (id, Report { leader: copyset.voters[0] == device, ..Report::default() })
            });
            let heartbeat = Heartbeat { replicas: replicas.collect(), ..Heartbeat::default() };
            self.soft_state.on_heartbeat(&self.state, device, self.now, heartbeat);
        }
        let due = due_work(self.view());
        self.soft_state.delays.update(due, self.now);
    }

    #[track_caller]
    fn assert_healthy(&mut self) {
        self.pass(Duration::ZERO);
        let status = cluster_status(self.view(), &[]);
        assert_eq!(status.health(), Health::Ok, "{:?}", status.messages);
    }

    #[track_caller]
    fn assert_warns(&mut self, words: &str) {
        self.pass(Duration::ZERO);
        let status = cluster_status(self.view(), &[]);
        assert_eq!(status.health(), Health::Warn, "{:?}", status.messages);
        assert!(status.messages[0].contains(words), "{:?}", status.messages);
        if words.starts_with("file system") {
            let own = file_system_problems(self.view(), FILES, &self.state.volumes[&FILES]);
            assert_eq!(own, status.messages[..1]);
        }
    }

    fn voters(&self) -> Vec<DeviceId> {
        self.state.copysets[&COPYSET].voters.clone()
    }

    /// Every replica finds this many lost blocks.
    fn scrub(&mut self, lost: u64) {
        self.apply(Kind::BeginScrub(COPYSET.0));
        let number = self.state.scrubs[&COPYSET].running.expect("it runs").number;
        let findings = |voter: DeviceId| log::ReplicaFindings {
            device: voter.to_wire(),
            lost,
            digest: Some(1),
            ..Default::default()
        };
        let replicas = self.voters().into_iter().map(findings).collect();
        self.apply(Kind::EndScrub(log::EndScrub {
            copyset: COPYSET.0,
            number,
            index: 1,
            replicas,
        }));
    }
}

#[test]
fn a_lost_block_shows_at_once_with_its_volume_and_is_counted_once() {
    let mut cluster = Cluster::new();
    cluster.apply(Kind::CreateVolume(log::CreateVolume {
        volume_id: VOLUME.to_wire(),
        name: "ledger".to_owned(),
        pool: "default".to_owned(),
        size: 4 << 20,
        ..Default::default()
    }));
    cluster.scrub(0);
    let report = |cluster: &mut Cluster, blocks: &[proto::LostBlock]| {
        for voter in cluster.voters() {
            cluster.soft_state.lost_blocks.on_report(voter, blocks.to_vec());
        }
    };
    let lost =
        proto::LostBlock { copyset: COPYSET.0, volume_id: VOLUME.to_wire(), chunk: 0, block: 9 };
    report(&mut cluster, &[lost]);
    for needs_scrub in [true, false] {
        cluster.assert_warns("1 corrupt block with no intact replica, in volume ledger:");
        assert_eq!(is_due(cluster.view(), COPYSET), needs_scrub);
        cluster.scrub(1);
    }

    // The servers have restarted, or the block was overwritten.
    report(&mut cluster, &[]);
    cluster.assert_warns("the last scrubs found 1 corrupt block with no intact replica");
    assert!(is_due(cluster.view(), COPYSET));
    cluster.scrub(0);
    cluster.assert_healthy();
    assert!(!is_due(cluster.view(), COPYSET));
}

#[test]
fn metadata_copies_start_with_the_bucket_and_warn_if_they_fail_or_never_happen() {
    let mut cluster = Cluster::new();
    cluster.add_bucket();
    cluster.pass(Duration::from_mins(61));
    cluster.assert_healthy();
    cluster.pass(Duration::from_mins(61));
    cluster.assert_warns("file system a has an overdue metadata copy (every 1h, keeping 2)");
    let error = "the bucket is gone".to_owned();
    cluster.change_policy(Change::CopyStatus(CopyStatus { error, ..Default::default() }));
    cluster.assert_warns("file system a cannot copy its metadata: the bucket is gone");
    cluster.change_policy(Change::Copies(CopySchedule { every_secs: 0, keep: 1 }));
    assert_eq!(plan_default_copies(&cluster.state), []);
    cluster.assert_healthy();
}

#[test]
fn a_failed_lifecycle_run_warns_until_the_next_one_succeeds() {
    let mut cluster = Cluster::new();
    let error = "one file is immutable".to_owned();
    cluster.change_policy(Change::LastRun(LifecycleRun { error, ..Default::default() }));
    cluster.assert_warns("file system a cannot apply its lifecycle rules: one file is immutable");
    cluster.change_policy(Change::LastRun(LifecycleRun::default()));
    cluster.assert_healthy();
}

#[test]
fn a_failing_purge_or_collection_warns_while_its_metaserver_reports_it() {
    let mut cluster = Cluster::new();
    for text in ["cannot purge its trash", "cannot collect garbage"] {
        let problem = JobProblem { file_system: FILES.to_wire(), text: text.to_owned() };
        cluster.soft_state.job_problems.on_report("ms-11", vec![problem; 2], cluster.now);
        cluster.soft_state.job_problems.on_report("ms-12", Vec::new(), cluster.now);
        cluster.assert_warns(&format!("file system a {text}"));
    }
    cluster.pass(Duration::from_mins(1));
    cluster.assert_healthy();
}

#[test]
fn scrubs_that_do_not_end_warn_but_a_long_shutdown_does_not() {
    let mut cluster = Cluster::new();
    cluster.pass(Duration::from_secs(1));
    cluster.scrub(0);
    cluster.soft_state = SoftState::default();
    cluster.pass(Duration::from_hours(30 * 24));
    cluster.assert_healthy();
    cluster.pass(Duration::from_hours(25));
    cluster.assert_warns("the scrubs of 1 copysets are overdue");
    // The others have never been scrubbed.
    cluster.pass(Duration::from_hours(6 * 24));
    cluster.assert_warns("the scrubs of 9 copysets are overdue");
}

#[test]
fn a_stalled_rotation_of_the_cluster_key_warns() {
    let mut cluster = Cluster::new();
    let rotation_waiting_for = "mds mds-1 does not have it".to_owned();
    cluster.soft_state.keys = Some(proto::KeyStatus { rotation_waiting_for, ..Default::default() });
    cluster.assert_healthy();
    cluster.pass(Duration::from_mins(6));
    cluster.assert_warns("the new cluster key is not in use: mds mds-1 does not have it");
}

#[test]
fn a_server_that_does_not_store_the_state_warns() {
    let mut cluster = Cluster::new();
    cluster.soft_state.copies.on_made(StateCopy::new(Encoded::of(&cluster.state, 0), None));
    let device = cluster.voters()[0];
    cluster.soft_state.stored_copies.insert(device, 1);
    cluster.assert_healthy();
    cluster.pass(Duration::from_mins(6));
    cluster.assert_warns("the copy of the MDS state is outdated on cs-1");
    cluster.soft_state.stored_copies.insert(device, cluster.state.version);
    cluster.assert_healthy();
}

#[test]
fn a_transfer_of_the_leadership_is_no_outage() {
    let mut cluster = Cluster::new();
    let voters = cluster.voters();
    let mut health = |leader_id| {
        let old_leader = cluster.soft_state.devices.get_mut(&voters[0]).expect("it is up");
        old_leader.replicas.insert(COPYSET, Report { term: 1, leader_id, ..Report::default() });
        cluster_status(cluster.view(), &[]).health()
    };
    assert_eq!([Some(voters[1]), None].map(&mut health), [Health::Ok, Health::Error]);
}

#[test]
fn a_file_system_reports_only_its_own_copysets_without_a_quorum() {
    let mut cluster = Cluster::new();
    cluster.pass(Duration::from_mins(1));
    let volume = &cluster.state.volumes[&FILES];
    let first = cluster.state.copysets.of_partitions(FILES, volume.pool)[0];
    // All metadata copysets have these voters.
    let voters = &cluster.state.copysets[&first].voters;
    cluster.soft_state.devices.remove(&voters[0]);
    assert!(file_system_problems(cluster.view(), FILES, volume).is_empty(), "an election");
    cluster.soft_state.devices.remove(&voters[1]);
    let problems = file_system_problems(cluster.view(), FILES, volume).join("; ");
    let expected = format!("has {} copysets without a quorum", volume.size / CHUNK_SIZE);
    assert!(problems.contains(&expected), "{problems}");
}
