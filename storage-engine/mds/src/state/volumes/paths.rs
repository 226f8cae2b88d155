//! The records of claims, by the paths that `claims.proto` defines: the rate limits of a file claim,
//! the time of the last backup, and a namespace that may mount another tenant's snapshot.

use curve_api::claims::split_path;
use curve_types::{LimitsChange, VolumeLimits};

use super::{Volume, Volumes};
use crate::log::{self, update_path::Change};
use crate::state::limits::{load_limits, store_limits, validate_limits};
use crate::state::refusal::{Applied, done, invalid, volume_id};

/// Linux's `PATH_MAX`.
const PATH_LEN_MAX: usize = 4096;

impl Volumes {
    pub(in crate::state) fn update_path(&mut self, update: log::UpdatePath) -> Applied {
        let log::UpdatePath { volume_id: id, path, change } = update;
        let volume = self.live_mut(volume_id(&id)?)?;
        if path.len() > PATH_LEN_MAX || path.is_empty() == volume.is_file_system() {
            return Err(invalid(format!(
                "path is {path:?}: expected one of a claim of {:?}",
                volume.name
            )));
        }
        let mut record = volume.paths.get(&path).cloned().unwrap_or_default();
        match change.ok_or_else(|| invalid("the change is empty".to_owned()))? {
            Change::Limits(change) => {
                let limits = LimitsChange::from(change).apply_to(load_limits(record.limits));
                validate_limits(limits)?;
                record.limits = store_limits(limits);
            }
            Change::BackedUpUnixMs(time) => {
                record.backed_up_unix_ms = time.max(record.backed_up_unix_ms)
            }
            Change::Reader(namespace) if split_path(&path).0.is_some() => {
                record.reader = Some(namespace)
            }
            Change::Reader(_) => {
                return Err(invalid(format!("path is {path:?}: expected a snapshot")));
            }
            Change::Forget(_) => record = log::PathRecord::default(),
        }
        match record == log::PathRecord::default() {
            true => volume.paths.remove(&path),
            false => volume.paths.insert(path, record),
        };
        done()
    }
}

impl Volume {
    /// The rate limits of a claim.
    pub fn limits_at(&self, path: &str) -> VolumeLimits {
        match path {
            "" => self.limits,
            _ => load_limits(self.paths.get(path).and_then(|record| record.limits)),
        }
    }

    /// The newest backup of a claim, or of a directory that contained it then. 0 if there is none.
    pub fn backed_up_unix_ms(&self, path: &str, created_unix_ms: u64) -> u64 {
        let time = |path: &str| self.paths.get(path).map(|record| record.backed_up_unix_ms);
        let ancestors = path.match_indices('/').filter_map(|(at, _)| time(&path[..at.max(1)]));
        ancestors.filter(|time| *time > created_unix_ms).chain(time(path)).max().unwrap_or(0)
    }

    /// Whether a namespace may mount a path that its tenant does not own.
    pub fn is_shared_with(&self, path: &str, namespace: &str) -> bool {
        self.paths.get(path).is_some_and(|record| record.reader.as_deref() == Some(namespace))
    }
}
