//! Finds live volumes by name and by tenant. Derived from the records, and never stored.

use std::collections::{BTreeMap, BTreeSet};

use curve_types::VolumeId;

use super::volume::{Volume, VolumeKind};

pub type Names = BTreeMap<String, VolumeId>;

/// Each kind of volume has its own namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Index {
    pub blocks: Names,
    pub snapshots: Names,
    pub file_systems: Names,
    pub file_data: Names,
    pub file_caches: Names,
    /// Has no empty sets.
    pub by_tenant: BTreeMap<String, BTreeSet<VolumeId>>,
}

impl Index {
    pub fn of(volumes: &BTreeMap<VolumeId, Volume>) -> Self {
        let mut index = Self::default();
        for (id, volume) in volumes.iter().filter(|(_, volume)| !volume.deleting) {
            index.add(*id, volume);
        }
        index
    }

    /// Returns false if the name was taken.
    pub fn add(&mut self, id: VolumeId, volume: &Volume) -> bool {
        self.by_tenant.entry(volume.tenant.clone()).or_default().insert(id);
        self.names_of(&volume.kind)
            .and_then(|names| names.insert(volume.name.clone(), id))
            .is_none()
    }

    pub fn remove(&mut self, id: VolumeId, volume: &Volume) {
        if let Some(names) = self.names_of(&volume.kind) {
            let named = names.remove(&volume.name);
            debug_assert_eq!(named, Some(id), "the index lacks the name {:?}", volume.name);
        }
        if let Some(owned) = self.by_tenant.get_mut(&volume.tenant) {
            owned.remove(&id);
            if owned.is_empty() {
                self.by_tenant.remove(&volume.tenant);
            }
        }
    }

    fn names_of(&mut self, kind: &VolumeKind) -> Option<&mut Names> {
        Some(match kind {
            VolumeKind::Block { .. } => &mut self.blocks,
            VolumeKind::Snapshot(_) => &mut self.snapshots,
            VolumeKind::FileSystem(_) => &mut self.file_systems,
            VolumeKind::FileData => &mut self.file_data,
            VolumeKind::FileCache => &mut self.file_caches,
            VolumeKind::MoveTarget | VolumeKind::MoveSnapshot => return None,
        })
    }
}
