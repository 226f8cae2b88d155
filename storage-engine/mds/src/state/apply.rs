//! Command dispatch and deduplication, and the commands about the MDS group itself.

use bytes::Bytes;
use curve_types::{ClusterId, DeviceId, VolumeId};
use curve_wire::feature_level::Feature;

use super::{Cluster, NAME_LEN_MAX, Pool, Reason, Refusal, State};
use crate::log::{self, Answer, Command, Empty, WireId, answer, command::Kind};

/// The result of applying a command.
pub(super) type Applied = Result<answer::Kind, Refusal>;

/// Name of the pool that a new cluster has.
pub const DEFAULT_POOL: &str = "default";

impl State {
    /// Applies one log command. An invalid one is refused identically on every replica.
    pub fn apply(&mut self, command: Command) -> Answer {
        let Command { request_id, now_unix_ms, kind } = command;
        let Some(kind) = kind else {
            return refused(Refusal::new(Reason::Invalid, "the command is empty"));
        };
        let tag = kind_tag(&kind);
        if let Some((known, answer)) = self.replies.get(&request_id) {
            if *known == tag {
                return answer.clone();
            }
            let message = "request_id was already used for a different kind of request";
            return refused(Refusal::new(Reason::Invalid, message));
        }
        match self.execute(kind, now_unix_ms) {
            Ok(kind) => {
                self.version = self.version.saturating_add(1);
                let answer = Answer { kind: Some(kind) };
                if !request_id.is_empty() {
                    self.replies.insert(request_id, tag, answer.clone());
                }
                answer
            }
            Err(refusal) => refused(refusal),
        }
    }

    fn execute(&mut self, kind: Kind, now_unix_ms: u64) -> Applied {
        match kind {
            Kind::FormCluster(form) => self.form_cluster(form),
            Kind::ReplaceMds(member) => self.replace_mds(member),
            Kind::RegisterDevice(register) => self.register_device(register),
            Kind::ObserveDevice(facts) => self.observe_device(facts),
            Kind::ForgetDevice(id) => self.forget_device(device_id(&id)?),
            Kind::GiveUpDevice(id) => self.give_up_device(device_id(&id)?),
            Kind::SetDuty(set) => self.set_duty(set),
            Kind::RecoverCopyset(recover) => self.recover_copyset(recover),
            Kind::RefillCopyset(refill) => self.refill_copyset(refill),
            Kind::SettleVoid(settle) => self.settle_void(settle),
            Kind::RestoreCluster(copy) => self.restore_cluster(&copy),
            Kind::RestorePart(part) => self.restore_part(part),
            Kind::ResumeSplit(split) => self.resume_split(split),
            Kind::CreatePool(create) => self.create_pool(create),
            Kind::DeletePool(name) => self.delete_pool(&name),
            Kind::AddCopysets(add) => self.add_copysets(add),
            Kind::ActivateCopysets(ids) => self.activate_copysets(ids),
            Kind::RecreateCopyset(recreate) => self.recreate_copyset(recreate),
            Kind::BeginReplacement(replacement) => self.begin_replacement(replacement),
            Kind::AbandonReplacement(replacement) => self.abandon_replacement(replacement),
            Kind::ObserveMembership(observed) => self.observe_membership(observed),
            Kind::CreateVolume(create) => self.create_volume(create, now_unix_ms),
            Kind::CreateFileSystem(create) => self.create_file_system(create, now_unix_ms),
            Kind::ChangeKeys(change) => self.change_keys(change),
            Kind::SetMountDefaults(set) => self.set_mount_defaults(set),
            Kind::UpgradeFileSystem(id) => self.upgrade_file_system(id),
            Kind::SetTenant(set) => self.set_tenant(set),
            Kind::DeleteTenant(name) => self.delete_tenant(&name),
            Kind::Assign(assign) => self.assign(assign),
            Kind::ChargeDirectory(charge) => self.charge_directory(charge),
            Kind::AddBucket(add) => self.add_bucket(add),
            Kind::ChangePolicy(change) => self.change_policy(change, now_unix_ms),
            Kind::ForgetBucket(id) => self.forget_bucket(volume_id(&id)?),
            Kind::ResizeVolume(resize) => self.resize_volume(resize),
            Kind::DeleteVolume(delete) => self.delete_volume(delete),
            Kind::ForgetVolume(id) => self.forget_volume(volume_id(&id)?),
            Kind::Publish(publish) => self.publish(publish),
            Kind::Unpublish(unpublish) => self.unpublish(unpublish),
            Kind::OpenSession(open) => self.open_session(open),
            Kind::CloseSession(close) => self.close_session(close),
            Kind::Fenced(fenced) => self.fenced(fenced),
            Kind::SetLimits(set) => self.set_limits(set),
            Kind::BeginSnapshots(begin) => self.begin_snapshots(begin, now_unix_ms),
            Kind::SnapshotsReady(ids) => self.snapshots_ready(ids),
            Kind::AbandonSnapshots(ids) => self.abandon_snapshots(ids),
            Kind::Rollback(rollback) => self.roll_back(rollback),
            Kind::Restored(restored) => self.restored(restored),
            Kind::PreferLeader(prefer) => self.prefer_leader(prefer),
            Kind::PauseSchedulers(pause) => self.pause_schedulers(pause),
            Kind::SetScrubSchedule(set) => self.set_scrub_schedule(set),
            Kind::RequestScrub(request) => self.request_scrub(request),
            Kind::BeginScrub(id) => self.begin_scrub(id, now_unix_ms),
            Kind::EndScrub(end) => self.end_scrub(end, now_unix_ms),
            Kind::BeginSplit(id) => self.begin_split(id),
            Kind::FinishSplit(finish) => self.finish_split(finish),
            Kind::RaiseFeatureLevel(level) => {
                self.feature_level = self.feature_level.max(level);
                done()
            }
        }
    }

    fn form_cluster(&mut self, form: log::FormCluster) -> Applied {
        if let Some(cluster) = &self.cluster {
            let message = format!("the group already serves cluster {}", cluster.id);
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let id = ClusterId::from_wire(&form.cluster_id).ok_or_else(|| malformed("cluster_id"))?;
        validate_name("cluster name", &form.name)?;
        for member in form.members {
            let device = device_id(&member.device_id)?;
            self.members.insert(member.name, device);
        }
        self.cluster = Some(Cluster { id, name: form.name });
        self.insert_pool(Pool::of_class(DEFAULT_POOL, ""));
        done()
    }

    fn replace_mds(&mut self, member: log::MdsMember) -> Applied {
        let device = device_id(&member.device_id)?;
        let may_grow = self.has_feature(Feature::MdsGrowth);
        if !may_grow && !self.members.contains_key(&member.name) {
            let known: Vec<&str> = self.members.keys().map(String::as_str).collect();
            let (name, known) = (&member.name, known.join(", "));
            let message = format!("name is {name:?}: expected an MDS of this cluster: {known}");
            return Err(Refusal::new(Reason::NotFound, message));
        }
        self.members.insert(member.name, device);
        done()
    }
}

pub(super) fn done() -> Applied {
    Ok(answer::Kind::Done(Empty {}))
}

fn refused(refusal: Refusal) -> Answer {
    let Refusal { reason, message } = refusal;
    Answer { kind: Some(answer::Kind::Refused(log::Refusal { code: reason as u32, message })) }
}

pub(super) fn malformed(field: &str) -> Refusal {
    Refusal::new(Reason::Invalid, format!("{field} must be 16 bytes that are not all zero"))
}

pub(super) fn device_id(raw: &Bytes) -> Result<DeviceId, Refusal> {
    DeviceId::from_wire(raw).ok_or_else(|| malformed("device_id"))
}

pub(super) fn volume_id(raw: &Bytes) -> Result<VolumeId, Refusal> {
    VolumeId::from_wire(raw).ok_or_else(|| malformed("volume id"))
}

/// Names appear in addresses, labels and file names: letters, digits, `-`, `_` and `.`, beginning
/// and ending with a letter or digit.
pub fn validate_name(field: &str, name: &str) -> Result<(), Refusal> {
    let inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let valid = name.len() <= NAME_LEN_MAX
        && name.chars().all(inner)
        && edge(name.chars().next())
        && edge(name.chars().next_back());
    if valid {
        return Ok(());
    }
    let shown: String = name.chars().take(NAME_LEN_MAX).collect();
    let message = format!(
        "{field} is {shown:?}: expected 1 to {NAME_LEN_MAX} letters, digits, '-', '_' or '.', \
         beginning and ending with a letter or digit"
    );
    Err(Refusal::new(Reason::Invalid, message))
}

impl Reason {
    /// Inverse of `self as u32`.
    pub fn from_code(code: u32) -> Self {
        let all = [
            Self::NotFound,
            Self::AlreadyExists,
            Self::Precondition,
            Self::Exhausted,
            Self::Forbidden,
            Self::NotReady,
        ];
        all.into_iter().find(|reason| *reason as u32 == code).unwrap_or(Self::Invalid)
    }
}

/// Identifies a command kind in the reply cache: its field number in `log.proto`.
fn kind_tag(kind: &Kind) -> u32 {
    match kind {
        Kind::FormCluster(_) => 10,
        Kind::ReplaceMds(_) => 11,
        Kind::RegisterDevice(_) => 12,
        Kind::ObserveDevice(_) => 13,
        Kind::ForgetDevice(_) => 14,
        Kind::CreatePool(_) => 20,
        Kind::DeletePool(_) => 21,
        Kind::AddCopysets(_) => 22,
        Kind::ActivateCopysets(_) => 23,
        Kind::RecreateCopyset(_) => 24,
        Kind::BeginReplacement(_) => 25,
        Kind::AbandonReplacement(_) => 26,
        Kind::ObserveMembership(_) => 27,
        Kind::PreferLeader(_) => 28,
        Kind::PauseSchedulers(_) => 29,
        Kind::CreateVolume(_) => 30,
        Kind::ResizeVolume(_) => 31,
        Kind::DeleteVolume(_) => 32,
        Kind::ForgetVolume(_) => 33,
        Kind::Publish(_) => 34,
        Kind::Unpublish(_) => 35,
        Kind::OpenSession(_) => 36,
        Kind::CloseSession(_) => 37,
        Kind::Fenced(_) => 38,
        Kind::SetLimits(_) => 39,
        Kind::BeginSnapshots(_) => 40,
        Kind::SnapshotsReady(_) => 41,
        Kind::Restored(_) => 42,
        Kind::Rollback(_) => 43,
        Kind::AbandonSnapshots(_) => 44,
        Kind::SetScrubSchedule(_) => 45,
        Kind::RequestScrub(_) => 46,
        Kind::BeginScrub(_) => 47,
        Kind::EndScrub(_) => 48,
        Kind::BeginSplit(_) => 49,
        Kind::FinishSplit(_) => 50,
        Kind::SetDuty(_) => 51,
        Kind::RecoverCopyset(_) => 52,
        Kind::RefillCopyset(_) => 53,
        Kind::SettleVoid(_) => 54,
        Kind::RestoreCluster(_) => 55,
        Kind::RestorePart(_) => 150,
        Kind::ResumeSplit(_) => 56,
        Kind::GiveUpDevice(_) => 60,
        Kind::CreateFileSystem(_) => 61,
        Kind::ChangeKeys(_) => 62,
        Kind::ForgetBucket(_) => 63,
        Kind::SetMountDefaults(_) => 64,
        Kind::RaiseFeatureLevel(_) => 65,
        Kind::UpgradeFileSystem(_) => 66,
        Kind::SetTenant(_) => 67,
        Kind::DeleteTenant(_) => 68,
        Kind::Assign(_) => 69,
        Kind::ChargeDirectory(_) => 70,
        Kind::AddBucket(_) => 71,
        Kind::ChangePolicy(_) => 72,
    }
}
