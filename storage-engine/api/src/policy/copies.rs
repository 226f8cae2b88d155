//! The schedule of metadata copies, and the state of a restore from one.

use std::fmt;

use curve_types::{VolumeId, duration_text};

use super::parse_age;
use crate::proto::{CopySchedule, DataPolicy, FileSystemRestore, MetadataCopy, RestoreProgress};

const EVERY_SECS_DEFAULT: u64 = 3600;
const KEEP_DEFAULT: u32 = 24;
/// A copy keeps the deleted blocks of the pool as well, where space is scarce.
const KEEP_DEFAULT_WITH_POOL: u32 = 2;
/// Each new copy reads the indexes of all others.
const KEEP_MAX: u32 = 1000;
/// The interval that turns copies off.
const OFF: &str = "off";

impl CopySchedule {
    pub fn default_for(has_pool: bool) -> Self {
        let keep = if has_pool { KEEP_DEFAULT_WITH_POOL } else { KEEP_DEFAULT };
        Self { every_secs: EVERY_SECS_DEFAULT, keep }
    }

    /// Parses an interval into seconds, or `off` into 0. The error names the field.
    pub fn parse_interval(field: &str, text: &str) -> Result<u64, String> {
        if text.trim().eq_ignore_ascii_case(OFF) {
            return Ok(0);
        }
        parse_age(field, text).map_err(|error| format!("{error}, or {OFF}"))
    }

    pub fn is_on(&self) -> bool {
        self.every_secs != 0
    }

    pub fn validate(&self) -> Result<(), String> {
        if self.is_on() {
            parse_age("every", &duration_text(self.every_secs))?;
        }
        match self.keep {
            1..=KEEP_MAX => Ok(()),
            keep => Err(format!("keep is {keep}: expected 1 to {KEEP_MAX} copies")),
        }
    }
}

impl fmt::Display for CopySchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_on() {
            true => write!(f, "every {}, keeping {}", duration_text(self.every_secs), self.keep),
            false => f.write_str(OFF),
        }
    }
}

impl MetadataCopy {
    /// Whether its header could not be read, so that only its number and origin are known.
    pub fn is_corrupt(&self) -> bool {
        self.index.is_none()
    }

    /// The id in the names of its objects.
    pub fn origin_id(&self) -> VolumeId {
        VolumeId::from_bytes(self.origin[..].try_into().unwrap_or_default())
    }

    /// Whether a user means its file system by this name or id.
    pub fn is_of(&self, source: &str) -> bool {
        self.name == source || source.parse().is_ok_and(|id: VolumeId| id == self.origin_id())
    }
}

impl FileSystemRestore {
    /// Whether it is loaded and, if that was asked for, owns the objects.
    pub fn is_complete(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| {
            progress.is_loaded && (progress.owns_objects || !self.takes_over)
        })
    }
}

impl fmt::Display for FileSystemRestore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MetadataCopy { number, name, .. } = self.copy.clone().unwrap_or_default();
        let RestoreProgress {
            segments, total_segments, is_loaded, error, skipped_segments, ..
        } = self.progress.clone().unwrap_or_default();
        let copy = format!("copy {number} of {name}");
        if self.is_complete() {
            write!(f, "restored from {copy}")?;
            return match skipped_segments {
                0 => Ok(()),
                count => write!(f, ", without {count} damaged segments"),
            };
        }
        match is_loaded {
            true => write!(f, "taking over the objects of {copy}")?,
            false => write!(f, "loading {copy}: {segments} of {total_segments} segments")?,
        }
        if error.is_empty() { Ok(()) } else { write!(f, ": {error}") }
    }
}

impl DataPolicy {
    fn restore_progress(&self) -> Option<RestoreProgress> {
        Some(self.restore.as_ref()?.progress.clone().unwrap_or_default())
    }

    /// Whether a restore has not loaded all records yet.
    pub fn is_loading(&self) -> bool {
        self.restore_progress().is_some_and(|progress| !progress.is_loaded)
    }

    /// Whether the objects in the bucket belong to another file system.
    pub fn is_read_only(&self) -> bool {
        self.is_displaced || self.restore_progress().is_some_and(|progress| !progress.owns_objects)
    }

    /// The schedule, if the file system makes copies.
    pub fn active_copies(&self) -> Option<CopySchedule> {
        self.copies.filter(|schedule| schedule.is_on() && !self.is_read_only())
    }

    pub fn last_copy(&self) -> Option<&MetadataCopy> {
        self.copy_status.as_ref()?.last.as_ref()
    }
}
