//! Volumes of all kinds, with their indexes. No other code can obtain a mutable record.
//!
//! A volume is *live* until its deletion begins. Its record remains until its chunks are freed.

mod file_systems;
mod index;
mod moves;
mod paths;
mod sessions;
mod snapshots;
mod volume;

use std::collections::BTreeMap;
use std::ops::Bound;

use curve_api::policy::is_staging_volume;
use curve_api::proto::Origin;
use curve_types::{Epoch, LimitsChange, PoolId, VolumeId};

pub(super) use file_systems::DATA_SIZE;
pub use file_systems::FileSystem;
use index::{Index, Names};
pub use moves::Move;
#[cfg(test)]
pub(super) use sessions::REVOKED_MAX;
pub use sessions::{Publication, Session};
pub use volume::{PendingRestore, Snapshot, Volume, VolumeKind};

use super::limits::{load_limits, validate_limits};
use super::refusal::{Applied, Reason, Refusal, done, invalid, validate_name, volume_id};
use crate::log::{self, WireId, answer};

/// Most origins of one file system. An origin is needed only until the directory's first backup, and a
/// schedule selects at most 2,000 claims.
const ORIGINS_MAX: usize = 2048;

#[derive(Clone, PartialEq, Debug)]
pub struct Volumes {
    by_id: BTreeMap<VolumeId, Volume>,
    index: Index,
    /// Session ids are unique across volumes.
    next_session: u64,
}

read_access!(Volumes, by_id: BTreeMap<VolumeId, Volume>);

impl Default for Volumes {
    fn default() -> Self {
        Self::load(BTreeMap::new(), 1)
    }
}

impl Volumes {
    pub(super) fn load(by_id: BTreeMap<VolumeId, Volume>, next_session: u64) -> Self {
        Self { index: Index::of(&by_id), by_id, next_session }
    }

    pub(super) fn next_session(&self) -> u64 {
        self.next_session
    }

    pub fn live(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        self.by_id.get(&id).filter(|volume| !volume.deleting).ok_or_else(|| unknown_volume(id))
    }

    /// The caller must not change the name, kind or tenant, which are indexed.
    fn live_mut(&mut self, id: VolumeId) -> Result<&mut Volume, Refusal> {
        self.by_id.get_mut(&id).filter(|volume| !volume.deleting).ok_or_else(|| unknown_volume(id))
    }

    /// A live block volume or snapshot.
    pub fn by_name(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.named(&self.index.blocks, name).or_else(|| self.named(&self.index.snapshots, name))
    }

    /// Live block volumes in name order, starting after `name`.
    pub fn blocks_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        self.named_after(&self.index.blocks, name)
    }

    fn named(&self, names: &Names, name: &str) -> Option<(VolumeId, &Volume)> {
        let id = *names.get(name)?;
        Some((id, self.by_id.get(&id)?))
    }

    fn named_after<'a>(
        &'a self,
        names: &'a Names,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let after = names.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        after.filter_map(|(_, id)| Some((*id, self.by_id.get(id)?)))
    }

    /// A tenant's live volumes in id order.
    pub fn owned_by<'a>(
        &'a self,
        tenant: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume)> + use<'a> {
        let owned = self.index.by_tenant.get(tenant).into_iter().flatten();
        owned.filter_map(|id| Some((*id, self.by_id.get(id)?)))
    }

    pub fn in_pool(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        self.by_id.values().filter(move |volume| volume.pool == pool)
    }

    /// For messages: the quoted name, or the id if the volume no longer exists.
    pub(super) fn name_of(&self, id: VolumeId) -> String {
        let found = self.by_id.get(&id);
        found.map_or_else(|| id.to_string(), |volume| format!("{:?}", volume.qualified_name()))
    }

    /// Refuses ids that are in use or listed twice. The leader draws ids at random, so it never
    /// logs such a command.
    pub(super) fn check_new_ids(&self, ids: &[VolumeId]) -> Result<(), Refusal> {
        for (at, id) in ids.iter().enumerate() {
            if self.by_id.contains_key(id) || ids[..at].contains(id) {
                return Err(Refusal::new(Reason::Invalid, format!("volume id {id} is in use")));
            }
        }
        Ok(())
    }

    /// Adds a live volume. The caller has checked that its id and name are free.
    pub(super) fn add(&mut self, id: VolumeId, volume: Volume) {
        let is_name_free = self.index.add(id, &volume);
        debug_assert!(is_name_free, "two volumes are named {:?}", volume.name);
        let replaced = self.by_id.insert(id, volume);
        assert!(replaced.is_none(), "volume {id} was added twice");
    }

    /// Volumes never shrink, so a smaller size changes nothing.
    pub(super) fn grow(&mut self, id: VolumeId, size: u64) {
        self.by_id.entry(id).and_modify(|volume| volume.size = volume.size.max(size));
    }

    pub(super) fn set_limits(&mut self, set: log::SetLimits) -> Applied {
        let id = volume_id(&set.volume_id)?;
        let volume = self.live_mut(id)?;
        let change = LimitsChange::from(set.change.unwrap_or_default());
        let limits = change.apply_to(volume.limits);
        validate_limits(limits)?;
        volume.limits = limits;
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// A live volume with its snapshots, or a file system with its hidden volumes.
    pub(super) fn with_dependents(&self, id: VolumeId) -> Vec<VolumeId> {
        let Ok(volume) = self.live(id) else { return Vec::new() };
        let snapshots = self
            .snapshots_after("")
            .filter(|(_, it, snapshot)| snapshot.volume == id && it.tenant == volume.tenant);
        snapshots.map(|(id, ..)| id).chain(self.hidden_volumes(volume)).chain([id]).collect()
    }

    /// Changes the tenant of those volumes that are live.
    pub(super) fn transfer(&mut self, ids: &[VolumeId], tenant: &str) {
        for id in ids {
            let Some(volume) = self.by_id.get_mut(id).filter(|volume| !volume.deleting) else {
                continue;
            };
            self.index.remove(*id, volume);
            tenant.clone_into(&mut volume.tenant);
            self.index.add(*id, volume);
            if let Some(file_system) = volume.file_system_mut() {
                file_system.policy.get_or_insert_default();
            }
        }
    }

    /// Succeeds if the volume does not exist. The name is free at once, the space once every
    /// copyset has dropped the chunks.
    pub(super) fn delete(&mut self, delete: log::DeleteVolume) -> Applied {
        let id = volume_id(&delete.volume_id)?;
        let Ok(volume) = self.live(id) else { return done() };
        if volume.is_part_of_move() {
            return Err(invalid(format!("volume {id} belongs to a move: cancel that instead")));
        }
        volume.check_unused(&delete.live_sessions)?;
        self.check_not_restored_from(id)?;
        for hidden in self.hidden_volumes(volume) {
            self.begin_deletion(hidden);
        }
        self.begin_deletion(id);
        done()
    }

    /// Frees the name and ends all sessions. The record remains until the chunks are dropped.
    pub(super) fn begin_deletion(&mut self, id: VolumeId) {
        self.cancel_move(id);
        let Some(volume) = self.by_id.get_mut(&id).filter(|volume| !volume.deleting) else {
            return;
        };
        self.index.remove(id, volume);
        volume.deleting = true;
        volume.sessions.clear();
        if let Some(file_system) = volume.file_system_mut() {
            file_system.sources.clear();
            // The objects are another file system's, even if a takeover has got halfway.
            if file_system.policy.take().is_some_and(|policy| policy.is_read_only()) {
                file_system.bucket = None;
            }
        }
    }

    /// Removes the record after every copyset has dropped the chunks.
    pub(super) fn forget(&mut self, id: VolumeId) -> Applied {
        if self.by_id.get(&id).is_some_and(|volume| volume.deleting) {
            self.by_id.remove(&id);
        }
        done()
    }

    /// Removes the records of a pool that has no live volumes.
    pub(super) fn forget_pool(&mut self, pool: PoolId) {
        self.by_id.retain(|id, volume| {
            assert!(volume.pool != pool || volume.deleting, "live volume {id} lost its pool");
            volume.pool != pool
        });
    }

    /// Advances the session ids and all epochs for a restore from a copy. Ends all sessions,
    /// because it is unknown which were fenced since.
    pub(super) fn leave_gap(&mut self, gap: u32) {
        let gap = u64::from(gap);
        self.next_session = self.next_session.saturating_add(gap);
        for volume in self.by_id.values_mut() {
            if let Some(restore) = &mut volume.restoring {
                // The restore may have finished and the volume been written since; at a new epoch
                // the copysets would repeat it.
                restore.began_at.get_or_insert(volume.epoch);
            }
            volume.advance_epoch(Epoch::of_attachment(volume.epoch.attachment() + 1 + gap));
        }
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.index == Index::of(&self.by_id), "the index disagrees with the volumes");
        self.check_move_invariants();
        for (id, volume) in &self.by_id {
            volume.check_session_invariants(self.next_session);
            if let Some((snapshot, epoch)) = volume.pending_restore().filter(|_| !volume.deleting) {
                let source = self.live(snapshot).ok().and_then(Volume::snapshot);
                assert!(source.is_some_and(|it| it.ready), "volume {id} has lost its source");
                assert!(epoch <= volume.epoch, "volume {id} is restored at a future epoch");
            }
        }
    }

    /// Replaces the wrapping of data keys after a rotation. The keys themselves stay.
    pub(super) fn rewrap_keys(&mut self, rewrap: log::RewrapKeys) -> Applied {
        let by_id = BTreeMap::from_iter(rewrap.keys.iter().map(|key| (&key.id, key)));
        for volume in self.by_id.values_mut() {
            let Some(key) = &mut volume.key else { continue };
            let Some(new) = by_id.get(&key.id) else { continue };
            (**key).clone_from(new);
            // The header of the next metadata copy takes the new wrapping to the bucket.
            let policy = volume.file_system_mut().and_then(|it| it.policy.as_mut());
            if let Some(policy) = policy.filter(|it| it.active_copies().is_some()) {
                policy.copy_request += 1;
            }
        }
        done()
    }

    /// Stores S3 keys that a newer cluster key encrypts, also for a deleted file system whose objects
    /// are still being removed.
    pub(super) fn reseal_bucket(&mut self, reseal: log::ResealBucket) -> Applied {
        let volume = self.by_id.get_mut(&volume_id(&reseal.volume_id)?);
        if let Some((settings, new)) = volume.and_then(Volume::file_system_mut).zip(reseal.bucket) {
            let all = settings.bucket.iter_mut().chain(settings.sources.values_mut());
            all.filter(|it| it.sha256() == reseal.old_sha256).for_each(|it| it.clone_from(&new));
        }
        done()
    }

    /// Spares a volume whose restore has finished meanwhile.
    pub(super) fn delete_staging(&mut self, id: VolumeId) -> Applied {
        if self.live(id).is_ok_and(|volume| volume.is_block() && is_staging_volume(&volume.name)) {
            self.begin_deletion(id);
        }
        done()
    }

    /// Records what a volume or directory was restored from, so that its backups continue the series.
    pub(super) fn record_restore(&mut self, record: log::RecordRestore, now_ms: u64) -> Applied {
        let log::RecordRestore { volume_id: id, origin, name, limits } = record;
        let id = volume_id(&id)?;
        let mut volume = self.live(id)?.clone();
        if volume.is_block() {
            volume.origins.clear();
        } else if !volume.is_file_system() {
            return Err(invalid(format!(
                "volume is {:?}: expected a block volume or a file system",
                volume.name
            )));
        } else if volume.origins.len() >= ORIGINS_MAX {
            volume.origins.remove(0);
        }
        volume.origins.push(Origin { restored_unix_ms: now_ms, ..origin.unwrap_or_default() });
        if !name.is_empty() {
            validate_name("volume name", &name)?;
            if !volume.is_block() || !is_staging_volume(&volume.name) {
                return Err(invalid(format!(
                    "volume is {:?}: expected a staging volume",
                    volume.name
                )));
            }
            if self.by_name(&name).is_some() {
                return Err(Refusal::new(Reason::AlreadyExists, format!("volume {name:?} exists")));
            }
            (volume.name, volume.limits) = (name, load_limits(limits));
            validate_limits(volume.limits)?;
        }
        if let Some(old) = self.by_id.remove(&id) {
            self.index.remove(id, &old);
        }
        self.add(id, volume);
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }
}

#[cfg(test)]
impl Volumes {
    pub fn insert(&mut self, id: VolumeId, volume: Volume) {
        self.add(id, volume);
    }

    pub fn remove(&mut self, id: VolumeId) {
        self.begin_deletion(id);
        self.by_id.remove(&id);
    }

    pub fn get_mut(&mut self, id: &VolumeId) -> Option<&mut Volume> {
        self.by_id.get_mut(id)
    }
}

fn unknown_volume(id: VolumeId) -> Refusal {
    Refusal::new(Reason::NotFound, format!("volume {id} does not exist"))
}
