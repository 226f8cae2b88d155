//! Command dispatch and deduplication, and the invariants that hold between commands.

use curve_api::proto::EncryptionMode;
use curve_types::ClusterId;

use super::refusal::{Applied, device_id, done, malformed, validate_name, volume_id};
use super::{Cluster, Reason, Refusal, State};
use crate::log::{self, Answer, Command, WireId, answer, command::Kind};

/// Builds with debug assertions check the whole state at intervals that grow with its size, so that
/// a command pays for about this many records.
const RECORDS_CHECKED_PER_COMMAND: u64 = 64;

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
        // Client IO must neither cause new copies nor make a saved state look stale.
        let changes_copies = !matches!(kind, Kind::RecordWalEnds(_));
        match self.execute(kind, now_unix_ms) {
            Ok(kind) => {
                self.version = self.version.saturating_add(changes_copies.into());
                let answer = Answer { kind: Some(kind) };
                if !request_id.is_empty() {
                    self.replies.insert(request_id, tag, answer.clone());
                }
                if cfg!(debug_assertions) && self.is_check_due() {
                    self.check_invariants();
                }
                answer
            }
            Err(refusal) => refused(refusal),
        }
    }

    fn execute(&mut self, kind: Kind, now_unix_ms: u64) -> Applied {
        let pools = &self.pools;
        let devices = &self.devices;
        match kind {
            Kind::FormCluster(form) => self.form_cluster(form),
            Kind::ReplaceMds(member) => self.replace_mds(member),
            Kind::RegisterDevice(register) => self.register_device(register),
            Kind::ObserveDevice(info) => self.observe_device(info),
            Kind::ForgetDevice(id) => self.forget_device(device_id(&id)?),
            Kind::GiveUpDevice(id) => self.give_up_device(device_id(&id)?),
            Kind::RecordWalEnds(ends) => self.wal_ends.record(ends, devices),
            Kind::SetAdminState(set) => self.devices.set_admin_state(set),
            Kind::RecoverCopyset(recover) => self.recover_copyset(recover),
            Kind::RefillCopyset(refill) => self.copysets.refill(refill, pools, devices),
            Kind::ConfirmDropped(confirm) => self.copysets.confirm_dropped(confirm),
            Kind::RestoreCluster(copy) => self.restore_cluster(&copy),
            Kind::RestorePart(part) => self.restore_part(part),
            Kind::ResumeSplit(split) => self.resume_split(split),
            Kind::RepeatSplit(repeat) => self.repeat_split(repeat),
            Kind::CreatePool(create) => self.create_pool(create),
            Kind::DeletePool(name) => self.delete_pool(&name),
            Kind::AddCopysets(add) => self.copysets.create(add, pools, devices),
            Kind::ActivateCopysets(ids) => self.copysets.activate(ids),
            Kind::RecreateCopyset(recreate) => self.copysets.recreate(recreate, pools, devices),
            Kind::BeginReplacement(begin) => self.copysets.begin_replacement(begin, pools, devices),
            Kind::AbandonReplacement(abandon) => self.copysets.abandon_replacement(abandon),
            Kind::ObserveMembership(observed) => self.observe_membership(observed),
            Kind::CreateVolume(create) => self.create_volume(create, now_unix_ms),
            Kind::CreateFileSystem(create) => self.create_file_system(create, now_unix_ms),
            Kind::ChangeKeys(change) => self.volumes.change_keys(change),
            Kind::SetMountDefaults(set) => self.volumes.set_mount_defaults(set),
            Kind::UpgradeFileSystem(id) => self.volumes.upgrade_file_system(id),
            Kind::SetTenant(set) => self.set_tenant(set),
            Kind::DeleteTenant(name) => self.tenants.delete(&name, &self.volumes),
            Kind::RevokeTenant(name) => self.revoke_tenant(&name),
            Kind::Assign(assign) => self.assign(assign),
            Kind::ChargeDirectory(charge) => self.charge_directory(charge),
            Kind::AddBucket(add) => self.volumes.add_bucket(add),
            Kind::ChangePolicy(change) => self.change_policy(change, now_unix_ms),
            Kind::ForgetBucket(id) => self.volumes.forget_bucket(volume_id(&id)?),
            Kind::ResizeVolume(resize) => self.resize_volume(resize),
            Kind::DeleteVolume(delete) => self.volumes.delete(delete),
            Kind::ForgetVolume(id) => self.forget_volume(volume_id(&id)?),
            Kind::Publish(publish) => self.volumes.publish(publish),
            Kind::Unpublish(unpublish) => self.volumes.unpublish(unpublish),
            Kind::OpenSession(open) => self.volumes.open_session(open),
            Kind::CloseSession(close) => self.volumes.close_session(close),
            Kind::Fenced(fenced) => self.volumes.fenced(fenced),
            Kind::SetLimits(set) => self.volumes.set_limits(set),
            Kind::BeginSnapshots(begin) => self.begin_snapshots(begin, now_unix_ms),
            Kind::SnapshotsReady(ids) => self.volumes.snapshots_ready(ids),
            Kind::AbandonSnapshots(ids) => self.volumes.abandon_snapshots(ids),
            Kind::Rollback(rollback) => self.volumes.roll_back(rollback),
            Kind::Restored(restored) => self.volumes.restored(restored),
            Kind::BeginMove(begin) => self.begin_move(begin),
            Kind::MoveStep(step) => self.volumes.move_step(step, self.version),
            Kind::UpdatePath(update) => self.volumes.update_path(update),
            Kind::PreferLeader(prefer) => self.copysets.prefer_leader(prefer),
            Kind::PauseSchedulers(pause) => self.paused.set(pause),
            Kind::SetScrubSchedule(set) => self.scrubs.set_schedule(set),
            Kind::RequestScrub(request) => self.request_scrub(request),
            Kind::BeginScrub(id) => self.begin_scrub(id, now_unix_ms),
            Kind::EndScrub(end) => self.scrubs.end(end, now_unix_ms),
            Kind::BeginSplit(id) => self.begin_split(id),
            Kind::FinishSplit(finish) => self.copysets.finish_split(finish),
            Kind::SetEncryption(mode) => self.set_encryption(mode),
            Kind::RecordRestore(record) => self.volumes.record_restore(record, now_unix_ms),
            Kind::DeleteStagingVolume(id) => self.volumes.delete_staging(volume_id(&id)?),
            Kind::RetireKeys(retired) => {
                self.retire_keys(retired.keys);
                done()
            }
            Kind::ChangeNodes(change) => self.change_nodes(change),
            Kind::PutStandbyRecord(change) => self.standby_records.put(change),
            Kind::RewrapKeys(rewrap) => self.volumes.rewrap_keys(rewrap),
            Kind::ResealBucket(reseal) => self.volumes.reseal_bucket(reseal),
            Kind::SwitchClusterKey(name) => self.switch_cluster_key(name),
            Kind::RaiseFeatureLevel(level) => self.raise_feature_level(level),
        }
    }

    fn replace_mds(&mut self, member: log::MdsMember) -> Applied {
        self.members.set(member, self.accepts_additional_mds())
    }

    fn begin_scrub(&mut self, copyset: u32, now_unix_ms: u64) -> Applied {
        self.copysets.find(copyset)?;
        self.scrubs.begin(copyset, now_unix_ms)
    }

    fn raise_feature_level(&mut self, level: u32) -> Applied {
        self.feature_level = self.feature_level.max(level);
        done()
    }

    fn switch_cluster_key(&mut self, name: String) -> Applied {
        // The first entry only records the key that all sessions already have.
        let first_session = self.cluster_key.as_ref().map_or(0, |_| self.volumes.next_session());
        self.cluster_key = Some(log::ClusterKeySwitch { name, first_session });
        done()
    }

    /// `Required` is reached only through `Enabling`, and left only for `Disabled`.
    fn set_encryption(&mut self, mode: i32) -> Applied {
        match (self.encryption, mode.try_into().map_err(|_| malformed("encryption mode"))?) {
            (EncryptionMode::Required, EncryptionMode::Enabling) => {}
            (EncryptionMode::Disabled, EncryptionMode::Required) => {
                return Err(Refusal::new(
                    Reason::Precondition,
                    "encryption was disabled meanwhile",
                ));
            }
            (_, mode) => self.encryption = mode,
        }
        done()
    }

    fn form_cluster(&mut self, form: log::FormCluster) -> Applied {
        if let Some(cluster) = &self.cluster {
            let message = format!("the group already serves cluster {}", cluster.id);
            return Err(Refusal::new(Reason::AlreadyExists, message));
        }
        let id = ClusterId::from_wire(&form.cluster_id).ok_or_else(|| malformed("cluster_id"))?;
        validate_name("cluster name", &form.name)?;
        for member in form.members {
            self.members.set(member, true)?;
        }
        self.cluster = Some(Cluster { id, name: form.name });
        self.pools.create_default();
        done()
    }

    fn is_check_due(&self) -> bool {
        let records = (self.devices.len() + self.copysets.len() + self.volumes.len()) as u64;
        self.version.is_multiple_of(1 + records / RECORDS_CHECKED_PER_COMMAND)
    }

    /// Panics if the state is inconsistent. No command can make it so, but a damaged copy can, and
    /// every replica would panic at the same log entry. So release builds never call this.
    pub(super) fn check_invariants(&self) {
        self.devices.check_invariants();
        self.wal_ends.check_invariants(&self.devices);
        self.pools.check_invariants();
        self.copysets.check_invariants(&self.pools);
        self.volumes.check_invariants();
        self.tenants.check_invariants();
        self.scrubs.check_invariants();
        self.check_local_invariants();
        for (id, volume) in self.volumes.iter() {
            assert!(self.pools.contains_key(&volume.pool), "volume {id} has lost its pool");
            let has_tenant = self.tenants.resolve(&volume.tenant).is_ok();
            assert!(has_tenant || volume.deleting, "volume {id} has lost its tenant");
        }
    }
}

fn refused(refusal: Refusal) -> Answer {
    let Refusal { reason, message } = refusal;
    Answer { kind: Some(answer::Kind::Refused(log::Refusal { code: reason as u32, message })) }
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
        Kind::SetAdminState(_) => 51,
        Kind::RecoverCopyset(_) => 52,
        Kind::RefillCopyset(_) => 53,
        Kind::ConfirmDropped(_) => 54,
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
        Kind::SetEncryption(_) => 170,
        Kind::RevokeTenant(_) => 171,
        Kind::ChangeNodes(_) => 172,
        Kind::RewrapKeys(_) => 200,
        Kind::ResealBucket(_) => 201,
        Kind::SwitchClusterKey(_) => 202,
        Kind::RecordWalEnds(_) => 220,
        Kind::RepeatSplit(_) => 221,
        Kind::RecordRestore(_) => 260,
        Kind::RetireKeys(_) => 261,
        Kind::DeleteStagingVolume(_) => 262,
        Kind::PutStandbyRecord(_) => 263,
        Kind::BeginMove(_) => 270,
        Kind::MoveStep(_) => 271,
        Kind::UpdatePath(_) => 272,
    }
}
