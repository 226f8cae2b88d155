//! Records what volumes and directories were restored from, so that their backups continue the series.

use curve_types::VolumeId;
use curve_wire::policy::is_staging_volume;
use curve_wire::proto::Origin;

use super::Volumes;
use crate::log::{self, WireId, answer};
use crate::state::limits::{load_limits, validate_limits};
use crate::state::refusal::{Applied, Reason, Refusal, done, invalid, validate_name, volume_id};

/// Of a file system. An origin is needed only until the directory's first backup, and a schedule
/// selects at most 2,000 claims.
const ORIGINS_MAX: usize = 2048;

impl Volumes {
    /// Spares a volume whose restore has finished meanwhile.
    pub(in crate::state) fn delete_staging(&mut self, id: VolumeId) -> Applied {
        if self.live(id).is_ok_and(|volume| volume.is_block() && is_staging_volume(&volume.name)) {
            self.begin_deletion(id);
        }
        done()
    }

    pub(in crate::state) fn record_restore(
        &mut self,
        record: log::RecordRestore,
        now_ms: u64,
    ) -> Applied {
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
