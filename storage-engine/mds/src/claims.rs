//! The Kubernetes claims of volumes and file systems, as the operator last reported them. They are
//! only displayed, so every MDS keeps them in memory instead of in the replicated state.

use curve_types::VolumeId;
use curve_wire::proto::VolumeClaim;
use parking_lot::RwLock;

/// Sorted by volume.
#[derive(Default)]
pub struct Claims(RwLock<Vec<VolumeClaim>>);

impl Claims {
    pub fn replace(&self, mut claims: Vec<VolumeClaim>) {
        claims
            .sort_by_cached_key(|it| (it.volume_id.clone(), it.namespace.clone(), it.name.clone()));
        *self.0.write() = claims;
    }

    pub fn all(&self) -> Vec<VolumeClaim> {
        self.0.read().clone()
    }

    /// The first, if several PersistentVolumes refer to the volume.
    pub fn of(&self, volume: VolumeId) -> Option<VolumeClaim> {
        let (all, id) = (self.0.read(), volume.to_bytes());
        let first = all.get(all.partition_point(|claim| claim.volume_id[..] < id[..]));
        first.filter(|claim| claim.volume_id[..] == id).cloned()
    }
}
