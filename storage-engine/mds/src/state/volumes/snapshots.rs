//! Snapshots, clones and rollback.
//!
//! A snapshot is created in two steps. `BeginSnapshots` records it, so that any leader can abort
//! it; `SnapshotsReady` makes it usable once every copyset has taken it.

use std::collections::BTreeSet;

use curve_types::{Epoch, PoolId, VolumeId};

use super::{PendingRestore, Snapshot, Volume, VolumeKind, Volumes};
use crate::log::{self, WireId, answer, ids_from_wire};
use crate::state::refusal::{Applied, Reason, Refusal, done, malformed, validate_name, volume_id};

/// Limit on snapshots per request: each blocks writes to its volume until all are taken.
const SNAPSHOTS_MAX: usize = 64;
/// Limit on snapshots per volume: hourly ones for ten days. Each takes space in the tables of every
/// chunk of the volume, also in the chunkservers' memory.
const SNAPSHOTS_PER_VOLUME_MAX: usize = 256;

impl Volumes {
    /// Live snapshots in name order, starting after `name`.
    pub fn snapshots_after<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (VolumeId, &'a Volume, &'a Snapshot)> + use<'a> {
        let records = self.named_after(&self.index.snapshots, name);
        records.filter_map(|(id, volume)| Some((id, volume, volume.snapshot()?)))
    }

    /// Validates a request and builds its snapshot records.
    pub(in crate::state) fn plan_snapshots(
        &self,
        begin: log::BeginSnapshots,
        now_ms: u64,
        keeps_limits: bool,
        is_splitting: impl Fn(PoolId) -> bool,
    ) -> Result<Vec<(VolumeId, Volume)>, Refusal> {
        let count = begin.snapshots.len();
        if !(1..=SNAPSHOTS_MAX).contains(&count) {
            let message = format!("{count} snapshots requested: expected 1 to {SNAPSHOTS_MAX}");
            return Err(Refusal::new(Reason::Invalid, message));
        }
        let mut seen = BTreeSet::new();
        let mut wanted = Vec::new();
        for log::BeginSnapshot { volume_id: origin, name, snapshot_id } in begin.snapshots {
            validate_name("snapshot name", &name)?;
            let id = volume_id(&snapshot_id)?;
            let origin = volume_id(&origin)?;
            let volume = self.live(origin)?;
            volume.check_not_file_system()?;
            if !seen.insert(origin) {
                let message = format!(
                    "volume {:?} is listed twice: expected each once",
                    volume.qualified_name()
                );
                return Err(Refusal::new(Reason::Invalid, message));
            }
            if volume.snapshot().is_some() {
                let name = volume.qualified_name();
                let message = format!(
                    "{name:?} is a snapshot itself: create a volume from it and snapshot that \
                     volume"
                );
                return Err(Refusal::new(Reason::Precondition, message));
            }
            self.check_restored(volume)?;
            if is_splitting(volume.pool) {
                let message =
                    format!("a copyset of {:?} is being split: try again", volume.qualified_name());
                return Err(Refusal::new(Reason::NotReady, message));
            }
            wanted.push((id, volume.snapshot_record(origin, name, now_ms, keeps_limits)));
        }
        Ok(wanted)
    }

    /// The ids of the existing snapshots, if the request is a retry: all its snapshots exist,
    /// belong to these volumes and were taken together. `None` if none of them exists.
    pub(in crate::state) fn find_retried(
        &self,
        wanted: &[(VolumeId, Volume)],
    ) -> Result<Option<Vec<VolumeId>>, Refusal> {
        let found: Vec<(VolumeId, &Volume)> =
            wanted.iter().filter_map(|(_, snapshot)| self.by_name(&snapshot.name)).collect();
        let origins: Vec<_> =
            wanted.iter().map(|(_, record)| (record.origin(), &record.tenant)).collect();
        for (_, volume) in &found {
            let name = &volume.name;
            let refusal = if !origins.contains(&(volume.origin(), &volume.tenant)) {
                let message = format!(
                    "snapshot {name:?} exists and belongs to an earlier volume of that name: \
                     delete it, or choose another name"
                );
                Refusal::new(Reason::AlreadyExists, message)
            } else if volume.is_unready_snapshot() {
                Refusal::new(Reason::NotReady, format!("snapshot {name:?} is being taken"))
            } else if found.len() < wanted.len()
                || volume.created_unix_ms != found[0].1.created_unix_ms
            {
                let message = format!(
                    "snapshot {name:?} exists but was not taken together with the other requested \
                     snapshots: delete it, or choose another name"
                );
                Refusal::new(Reason::AlreadyExists, message)
            } else {
                continue;
            };
            return Err(refusal);
        }
        Ok((!found.is_empty()).then(|| found.iter().map(|(id, _)| *id).collect()))
    }

    pub(in crate::state) fn check_snapshot_count(&self, snapshot: &Volume) -> Result<(), Refusal> {
        let origin = snapshot.origin();
        let is_sibling = |volume: &&Volume| volume.origin() == origin && !volume.deleting;
        let siblings = self.by_id.values().filter(is_sibling).count();
        if siblings < SNAPSHOTS_PER_VOLUME_MAX {
            return Ok(());
        }
        let message = format!(
            "cannot take snapshot {:?}: its volume has {siblings} snapshots and the limit is \
             {SNAPSHOTS_PER_VOLUME_MAX}: delete some",
            snapshot.name
        );
        Err(Refusal::new(Reason::Exhausted, message))
    }

    /// Marks snapshots as usable after all their copysets have taken them.
    pub(in crate::state) fn snapshots_ready(&mut self, ids: log::VolumeIds) -> Applied {
        let ids: Vec<VolumeId> = ids_from_wire(&ids.ids).ok_or_else(|| malformed("volume id"))?;
        for id in &ids {
            if self.live(*id).ok().and_then(|volume| volume.origin()).is_none() {
                let message = format!("snapshot {id} was aborted");
                return Err(Refusal::new(Reason::NotReady, message));
            }
        }
        for id in ids {
            // The volume may have been expanded and written since `begin_snapshots`.
            let origin = self.by_id[&id].origin().and_then(|origin| self.live(origin).ok());
            let size = origin.map(|origin| origin.size);
            let volume = self.live_mut(id)?;
            if let VolumeKind::Snapshot(snapshot) = &mut volume.kind
                && !snapshot.ready
            {
                snapshot.ready = true;
                volume.size = size.unwrap_or(volume.size);
            }
        }
        done()
    }

    /// Deletes the listed snapshots that are not ready, and ignores the others.
    pub(in crate::state) fn abandon_snapshots(&mut self, ids: log::VolumeIds) -> Applied {
        let ids: Vec<VolumeId> = ids_from_wire(&ids.ids).ok_or_else(|| malformed("volume id"))?;
        for id in ids {
            if self.live(id).is_ok_and(Volume::is_unready_snapshot) {
                self.begin_deletion(id);
            }
        }
        done()
    }

    /// Starts restoring a volume from one of its snapshots. The volume is unusable until that
    /// finishes.
    pub(in crate::state) fn roll_back(&mut self, rollback: log::Rollback) -> Applied {
        let id = volume_id(&rollback.volume_id)?;
        let from = volume_id(&rollback.snapshot_id)?;
        let volume = self.live(id)?;
        let name = volume.qualified_name();
        if volume.snapshot().is_some() {
            let message = format!("{name:?} is a snapshot: only a volume can be rolled back");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        let snapshot = self.usable_snapshot("snapshot", from)?;
        if snapshot.origin() != Some(id) {
            let snapshot_name = &snapshot.name;
            let message = format!(
                "snapshot {snapshot_name:?} belongs to another volume: expected a snapshot of \
                 volume {name:?}"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if (snapshot.pool, snapshot.local_copyset) != (volume.pool, volume.local_copyset) {
            let message = format!(
                "snapshot {:?} has stayed in the pool that volume {name:?} has moved from: create a \
                 volume from it instead",
                snapshot.name
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if volume.moving.is_some() {
            let message = format!("volume {name:?} is moving to another pool: cancel that first");
            return Err(Refusal::new(Reason::Precondition, message));
        }
        if volume.is_restored_from(from) {
            self.check_restored(volume)?;
        }
        volume.check_unused(&rollback.live_sessions)?;
        let volume = self.live_mut(id)?;
        volume.raise_epoch();
        // This replaces a running restore, whose snapshot a recovered copyset may lack.
        volume.restoring = Some(PendingRestore { snapshot: from, began_at: None });
        Ok(answer::Kind::VolumeId(id.to_wire()))
    }

    /// Records that every copyset has restored the volume and rejects older epochs.
    pub(in crate::state) fn restored(&mut self, restored: log::Restored) -> Applied {
        let volume = self.live_mut(volume_id(&restored.volume_id)?)?;
        let epoch = Epoch(restored.epoch);
        if volume.pending_restore().is_some_and(|(_, began_at)| began_at == epoch) {
            volume.restoring = None;
            volume.fenced_epoch = epoch;
        }
        done()
    }

    /// A snapshot that is ready. `field` names it in the refusal.
    pub(in crate::state) fn usable_snapshot(
        &self,
        field: &str,
        id: VolumeId,
    ) -> Result<&Volume, Refusal> {
        let volume = self.live(id)?;
        if volume.snapshot().is_none() {
            let name = volume.qualified_name();
            let message = format!(
                "{field} is volume {name:?}: expected a snapshot; take one first, {name}@NAME"
            );
            return Err(Refusal::new(Reason::Invalid, message));
        }
        volume.check_ready()?;
        Ok(volume)
    }

    /// Checks that the volume can be attached or published in this mode now.
    pub(in crate::state) fn check_usable(
        &self,
        id: VolumeId,
        read_only: bool,
    ) -> Result<(), Refusal> {
        let volume = self.live(id)?;
        if volume.snapshot().is_some() && !read_only {
            let name = volume.qualified_name();
            let message = format!(
                "{name:?} is a snapshot and cannot be written: use it read-only, or create a \
                 volume from it"
            );
            return Err(Refusal::new(Reason::Precondition, message));
        }
        volume.check_ready()?;
        self.check_restored(volume)
    }

    fn check_restored(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some((source, _)) = volume.pending_restore() else { return Ok(()) };
        let message = format!(
            "volume {:?} cannot be used yet: it is still being restored from {}",
            volume.qualified_name(),
            self.name_of(source)
        );
        Err(Refusal::new(Reason::NotReady, message))
    }

    /// A snapshot cannot be deleted while a volume is being restored from it.
    pub(super) fn check_not_restored_from(&self, id: VolumeId) -> Result<(), Refusal> {
        let mut live = self.by_id.values().filter(|volume| !volume.deleting);
        let Some(volume) = live.find(|volume| volume.is_restored_from(id)) else { return Ok(()) };
        let message = format!(
            "volume {:?} is still being restored from snapshot {}: try again in a moment",
            volume.qualified_name(),
            self.name_of(id)
        );
        Err(Refusal::new(Reason::Precondition, message))
    }
}

impl Volume {
    /// The volume that this is a snapshot of.
    fn origin(&self) -> Option<VolumeId> {
        self.snapshot().map(|snapshot| snapshot.volume)
    }

    fn is_restored_from(&self, snapshot: VolumeId) -> bool {
        self.restoring.is_some_and(|restore| restore.snapshot == snapshot)
    }

    fn check_ready(&self) -> Result<(), Refusal> {
        if !self.is_unready_snapshot() {
            return Ok(());
        }
        let message = format!("snapshot {:?} is still being taken", self.name);
        Err(Refusal::new(Reason::NotReady, message))
    }

    /// The record of a snapshot of this volume.
    fn snapshot_record(&self, id: VolumeId, name: String, now_ms: u64, keeps_limits: bool) -> Self {
        let volume_name = self.qualified_name().into_owned();
        let full_name = format!("{volume_name}@{name}");
        let is_of_file_data = self.has_file_data();
        let limits = keeps_limits.then_some(self.limits);
        let snapshot =
            Snapshot { volume: id, volume_name, name, ready: false, is_of_file_data, limits };
        Self {
            stripe_unit: self.stripe_unit,
            tenant: self.tenant.clone(),
            key: self.key.clone(),
            local_copyset: self.local_copyset,
            origins: self.origins.clone(),
            moves: self.moves,
            ..Self::empty(full_name, VolumeKind::Snapshot(snapshot), self.pool, self.size, now_ms)
        }
    }
}
