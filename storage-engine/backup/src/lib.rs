//! Incremental backups of snapshots in S3. `FORMAT.md` describes the objects.
//!
//! `series` and `index` read backups, `lineage` finds the latest, `upload` writes one, `intent` lets it
//! resume, and `retention` deletes them.
//! `volume` and `restore` connect these to a cluster. `files` does all but the
//! deletion for the snapshots of file systems.

mod error;
mod files;
mod format;
mod index;
mod intent;
mod inventory;
mod keys;
mod layer;
mod lineage;
mod name;
mod restore;
mod retention;
mod series;
#[cfg(test)]
mod tests;
mod upload;
mod volume;

pub use self::error::BackupError;
pub use self::files::{FileSource, FileTarget, Replaced, back_up_files, restore_files};
pub use self::format::{Manifest, Tree};
pub use self::name::{BackupRef, SeriesName, snapshot_prefix};
pub use self::restore::{NewVolume, restore_new, restore_over};
pub use self::series::{Backup, Series};
pub use self::volume::{BackupOptions, back_up};

/// Segments that are transferred at a time. Each needs up to 12 MiB of memory.
const SEGMENTS_IN_FLIGHT: usize = 8;
