//! The Kubernetes claims of volumes and file systems, and the other objects that refer to them, as
//! the operator last reported them. The operator repeats its report, so every MDS keeps it in memory
//! instead of in the replicated state.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::{Reference, VolumeClaim};
use curve_types::VolumeId;
use parking_lot::RwLock;

use crate::log::WireId;
use crate::state::State;
use crate::view::Moment;

/// The operator reports every 20 s. An older report may lack new claims.
const REPORT_AGE_MAX: Duration = Duration::from_mins(1);

#[derive(Default)]
pub struct Claims {
    reported_at: RwLock<Option<Moment>>,
    /// Sorted by volume.
    bound: RwLock<Vec<VolumeClaim>>,
    references: RwLock<Vec<Reference>>,
    /// The claims of `bound` and of static PersistentVolumes, by volume and path.
    by_path: RwLock<BTreeMap<VolumeId, BTreeMap<String, Vec<VolumeClaim>>>>,
}

impl Claims {
    pub fn replace(
        &self,
        mut claims: Vec<VolumeClaim>,
        references: Option<Vec<Reference>>,
        state: &State,
        now: Moment,
    ) {
        claims
            .sort_by_cached_key(|it| (it.volume_id.clone(), it.namespace.clone(), it.name.clone()));
        if let Some(references) = references {
            *self.references.write() = references;
        }
        let of_static_volume = |reference: &Reference| {
            let (id, _) = state.volumes.file_system_by_name(&reference.file_system)?;
            Some(VolumeClaim { volume_id: id.to_wire(), ..reference.claim.clone()? })
        };
        let mut by_path = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for claim in
            claims.iter().cloned().chain(self.references.read().iter().filter_map(of_static_volume))
        {
            let Some(id) = VolumeId::from_wire(&claim.volume_id) else { continue };
            by_path.entry(id).or_default().entry(claim.path.clone()).or_default().push(claim);
        }
        *self.by_path.write() = by_path;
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

    /// Like `all`, with those of static PersistentVolumes.
    pub fn with_static(&self) -> Vec<(VolumeId, VolumeClaim)> {
        let by_path = self.by_path.read();
        let each =
            by_path.iter().map(|(id, paths)| paths.values().flatten().map(|it| (*id, it.clone())));
        each.flatten().collect()
    }

    /// The first claim of a path.
    pub fn at(&self, volume: VolumeId, path: &str) -> Option<VolumeClaim> {
        self.by_path.read().get(&volume)?.get(path)?.first().cloned()
    }

    pub fn has_any(&self, volume: VolumeId) -> bool {
        self.by_path.read().contains_key(&volume)
    }

    pub fn paths(&self, volume: VolumeId) -> Vec<String> {
        self.by_path
            .read()
            .get(&volume)
            .into_iter()
            .flat_map(|paths| paths.keys().cloned())
            .collect()
    }

    /// The references of the VolumeSnapshotContents.
    pub fn snapshots(&self) -> Vec<Reference> {
        self.references.read().iter().filter(|it| !it.volume_snapshot.is_empty()).cloned().collect()
    }

    /// Adds the claim to each name of a provisioned volume in a message.
    pub fn annotate(&self, state: &State, message: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '@' | '"');
        let annotate = |piece: &str| {
            let word = piece.trim_end_matches(is_separator);
            let name = Some(word.trim_matches('"')).filter(|name| name.starts_with("pvc-"));
            match name.and_then(|name| self.at(state.volumes.by_name(name)?.0, "")) {
                Some(claim) => format!("{word} ({}){}", claim.full_name(), &piece[word.len()..]),
                None => piece.to_owned(),
            }
        };
        message.split_inclusive(is_separator).map(annotate).collect()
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
