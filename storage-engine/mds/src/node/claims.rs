//! The Kubernetes claims of volumes and file systems, and the other objects that refer to them, as
//! the operator last reported them. The operator repeats its report, so every MDS keeps it in memory
//! instead of in the replicated state.

use std::time::Duration;

use curve_types::VolumeId;
use curve_wire::proto::{Reference, VolumeClaim};
use parking_lot::RwLock;

use crate::view::Moment;

/// The operator reports every 20 s. An older report may lack new claims.
const REPORT_AGE_MAX: Duration = Duration::from_mins(1);

#[derive(Default)]
pub struct Claims {
    reported_at: RwLock<Option<Moment>>,
    /// Sorted by volume.
    bound: RwLock<Vec<VolumeClaim>>,
    references: RwLock<Vec<Reference>>,
}

impl Claims {
    pub fn replace(
        &self,
        mut claims: Vec<VolumeClaim>,
        references: Option<Vec<Reference>>,
        now: Moment,
    ) {
        claims
            .sort_by_cached_key(|it| (it.volume_id.clone(), it.namespace.clone(), it.name.clone()));
        if let Some(references) = references {
            *self.references.write() = references;
        }
        *self.bound.write() = claims;
        *self.reported_at.write() = Some(now);
    }

    /// `None` until the first report.
    pub fn is_stale(&self, now: Moment) -> Option<bool> {
        self.reported_at.read().map(|at| now.saturating_sub(at) > REPORT_AGE_MAX)
    }

    pub fn all(&self) -> Vec<VolumeClaim> {
        self.bound.read().clone()
    }

    /// The first, if several PersistentVolumes refer to the volume.
    pub fn of(&self, volume: VolumeId) -> Option<VolumeClaim> {
        let (all, id) = (self.bound.read(), volume.to_bytes());
        let first = all.get(all.partition_point(|claim| claim.volume_id[..] < id[..]));
        first.filter(|claim| claim.volume_id[..] == id).cloned()
    }

    /// The Kubernetes objects that refer to a volume, or to a file system of this name. Only those
    /// of one of its snapshots, unless `snapshot` is empty.
    pub fn objects(&self, id: VolumeId, file_system: Option<&str>, snapshot: &str) -> Vec<String> {
        let (bound, references, id) = (self.bound.read(), self.references.read(), id.to_bytes());
        let claims = bound.iter().filter(|it| it.volume_id[..] == id && snapshot.is_empty());
        let others = references.iter().filter(|it| {
            (it.volume_id[..] == id || Some(&*it.file_system) == file_system)
                && (snapshot.is_empty() || it.snapshot == snapshot)
        });
        let claims = claims.map(|it| format!("PersistentVolumeClaim {}/{}", it.namespace, it.name));
        claims.chain(others.map(|it| it.object.clone())).collect()
    }
}
