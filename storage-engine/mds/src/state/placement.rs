//! Commands that span devices, pools and copysets, or that affect the volumes stored on them.

use std::collections::BTreeSet;

use curve_types::{ClusterId, CopysetId, DeviceId, METADATA_CLASS, PoolId};

use super::pools::METADATA_POOL;
use super::refusal::{Applied, device_id, done, validate_name, volume_id};
use super::{Device, FailureDomain, Reason, Refusal, Scheduler, State};
use crate::log::{self, DeviceInfo, RegisterDevice, WireId, answer};

impl State {
    /// Grants an id to a blank device or readmits a known one.
    pub(super) fn register_device(&mut self, register: RegisterDevice) -> Applied {
        let info = register.info.unwrap_or_default();
        validate_name("name", &info.name)?;
        validate_name("host", &info.host)?;
        let id = device_id(&info.device_id)?;
        let Some(cluster) = &self.cluster else {
            return Err(Refusal::new(Reason::Precondition, "the cluster is not formed yet"));
        };
        if !register.blank {
            let claimed = ClusterId::from_wire(&register.cluster_id);
            if claimed != Some(cluster.id) {
                let claimed = claimed.map_or("none".to_owned(), |id| id.to_string());
                let message = format!(
                    "device {id} ({}) belongs to cluster {claimed}; this is cluster {:?}, {}: \
                     return it to its cluster, or wipe it to use it here",
                    info.name, cluster.name, cluster.id
                );
                return Err(Refusal::new(Reason::Precondition, message));
            }
            if !self.devices.contains_key(&id) {
                let reason = match self.copysets.restorations().is_empty() {
                    true => "its replicas were rebuilt elsewhere:",
                    false => {
                        "or was added after the state that was restored, and may have the only \
                         replicas of some data. If all copysets are healthy,"
                    }
                };
                let message = format!(
                    "device {id} ({}) is no longer part of cluster {:?}, {reason} wipe it so that \
                     it joins as a new device",
                    info.name, cluster.name
                );
                return Err(Refusal::new(Reason::NotFound, message));
            }
        }
        // A cluster with a device cannot be restored.
        self.restore_parts = Vec::new();
        if info.device_class == METADATA_CLASS {
            self.pools.ensure_metadata();
        }
        self.devices.register(id, info);
        self.choose_metadata_domain();
        self.add_partitions();
        Ok(answer::Kind::DeviceId(id.to_wire()))
    }

    pub(super) fn observe_device(&mut self, info: DeviceInfo) -> Applied {
        self.devices.observe(info)?;
        self.choose_metadata_domain();
        done()
    }

    /// Marks a corrupt or reverted device as superseded before it is wiped. The leader has checked
    /// that the other replicas are up; this rechecks that they have not been given up since.
    pub(super) fn give_up_device(&mut self, id: DeviceId) -> Applied {
        self.copysets.check_expendable(id, &self.devices)?;
        self.devices.supersede(id);
        done()
    }

    pub(super) fn forget_device(&mut self, id: DeviceId) -> Applied {
        let has_replicas = self.copysets.on_device(id).next().is_some();
        let answer = self.devices.remove(id, has_replicas)?;
        self.wal_ends.forget(id);
        Ok(answer)
    }

    pub(super) fn create_pool(&mut self, create: log::CreatePool) -> Applied {
        let has_copysets = |id| self.copysets.of_pool(id).next().is_some();
        let id = self.pools.create(create, self.feature_level, has_copysets)?;
        self.choose_metadata_domain();
        Ok(answer::Kind::Pool(id.0))
    }

    /// The metadata pool has no settings of its own. It is placed by disk if another pool is and
    /// the cluster has too few hosts, and by host again once its servers are on enough of them.
    /// Must be called after a pool is created or a device changes.
    fn choose_metadata_domain(&mut self) {
        let Some((id, pool)) = self.pools.metadata() else {
            return;
        };
        let has_enough_hosts = |counts: &dyn Fn(&Device) -> bool| {
            let hosts = self.devices.values().filter(|device| counts(device));
            let hosts: BTreeSet<&str> = hosts.map(|device| device.host.as_str()).collect();
            hosts.len() >= pool.replicas as usize
        };
        let is_asked_for =
            self.pools.for_volumes().any(|(_, pool)| pool.failure_domain == FailureDomain::Disk);
        let domain = if has_enough_hosts(&|device| device.suits(pool)) {
            FailureDomain::Host
        } else if self.copysets.of_pool(id).next().is_some() {
            pool.failure_domain
        } else if is_asked_for && !has_enough_hosts(&|device| !device.superseded) {
            FailureDomain::Disk
        } else {
            FailureDomain::Host
        };
        self.pools.set_failure_domain(id, domain);
    }

    /// Succeeds if the pool does not exist. Devices drop its replicas at their next heartbeat.
    pub(super) fn delete_pool(&mut self, name: &str) -> Applied {
        let Some((id, _)) = self.pools.by_name(name) else {
            return done();
        };
        if name == METADATA_POOL {
            let message = format!("pool {name:?} belongs to the metaservers and cannot be deleted");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        // Volumes being deleted do not block: their chunks go away with the copysets, which may
        // never be reachable again.
        let volumes = self.volumes.in_pool(id).filter(|volume| !volume.deleting).count();
        if volumes > 0 {
            let message = format!(
                "pool {name:?} contains {volumes} volumes and snapshots: delete them first"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        self.volumes.forget_pool(id);
        self.copysets.remove_pool(id);
        self.scrubs.retain(|copyset| self.copysets.contains_key(copyset));
        self.pools.remove(id);
        done()
    }

    /// Whether a split may start in the pool. A command for all copysets of a volume would miss the
    /// new copyset, so pending ones finish before the split and new ones wait for it.
    pub fn may_split(&self, pool: PoolId) -> Result<(), Refusal> {
        let refusal = |message: String| Err(Refusal::new(Reason::NotReady, message));
        if self.copysets.is_splitting(pool) {
            return refusal(format!("a copyset of pool {pool} is being split"));
        }
        match self.volumes.in_pool(pool).find(|volume| volume.has_pending_work()) {
            Some(volume) => refusal(format!(
                "volume {:?} has a pending fence, restore, deletion or snapshot",
                volume.qualified_name()
            )),
            None => Ok(()),
        }
    }

    pub(super) fn begin_split(&mut self, id: u32) -> Applied {
        self.may_split(self.copysets.check_splittable(id)?)?;
        self.copysets.begin_split(id)
    }

    /// Resumes a split that a restored copy lacks. The new copyset missed the fences sent since the
    /// restore, so they are sent again.
    pub(super) fn resume_split(&mut self, split: log::FinishSplit) -> Applied {
        let pool = self.copysets.resume_split(split)?;
        self.volumes.repeat_fences(pool);
        done()
    }

    /// Forces a copyset that has permanently lost its quorum to continue from one replica.
    pub(super) fn recover_copyset(&mut self, recover: log::RecoverCopyset) -> Applied {
        let id = CopysetId(recover.copyset);
        let pool = self.copysets.recover(recover)?;
        if self.pools[&pool].is_local() {
            // The survivor may be the target of a move.
            self.scrubs.restart(id);
        }
        self.note_lost_entries(pool);
        done()
    }

    /// Recovers a copyset from the data that its parent has kept, having missed their split.
    pub(super) fn repeat_split(&mut self, repeat: log::RepeatSplit) -> Applied {
        let pool = self.copysets.repeat_split(repeat)?;
        self.note_lost_entries(pool);
        done()
    }

    /// A recovered copyset may lack committed fences and revocations. So every volume of the pool
    /// is fenced again, and a volume with revoked sessions gets a new epoch, which ends all of its
    /// sessions.
    fn note_lost_entries(&mut self, pool: PoolId) {
        self.volumes.fail_restores(pool);
        self.volumes.cancel_moves_of(pool);
        self.volumes.replace_revocations(pool);
        self.volumes.repeat_fences(pool);
    }

    /// Records a copyset's voters. A local copyset that has moved is scrubbed, as soon as scrubs are
    /// not paused: blocks that its old disk could not read are lost, and only a scrub reports them.
    pub(super) fn observe_membership(&mut self, observed: log::ObservedMembership) -> Applied {
        let id = CopysetId(observed.copyset);
        let local = self.copysets.get(&id).filter(|copyset| self.is_local(copyset));
        let before = local.map(|copyset| copyset.voters.clone());
        let answer = self.copysets.observe_membership(observed)?;
        if before.is_some_and(|before| before != self.copysets[&id].voters) {
            self.scrubs.restart(id);
        }
        Ok(answer)
    }

    /// Requests a scrub of a volume's copysets, or of all.
    pub(super) fn request_scrub(&mut self, request: log::RequestScrub) -> Applied {
        if self.paused.contains(&Scheduler::Scrub) {
            let message =
                "scrub is paused by command: resume it with `curve scheduler resume scrub`";
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let mut ids: Vec<CopysetId> = if request.volume_id.is_empty() {
            self.copysets.keys().copied().collect()
        } else {
            let id = volume_id(&request.volume_id)?;
            self.copysets.of_volume(id, self.volumes.live(id)?).into_iter().collect()
        };
        ids.retain(|id| {
            let copyset = self.copysets.get(id).filter(|copyset| copyset.active);
            copyset.is_some_and(|copyset| self.is_scrubbed(copyset.pool, request.with_metadata))
        });
        self.scrubs.request(ids)
    }
}
