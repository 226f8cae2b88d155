//! Incremental backups of volume snapshots in S3. `FORMAT.md` describes the objects.
//!
//! `series` reads and deletes backups, `upload` writes one, and `volume` connects both to a cluster.

mod error;
mod format;
mod layer;
mod name;
mod series;
#[cfg(test)]
mod tests;
mod upload;
mod volume;

pub use self::error::BackupError;
pub use self::format::Manifest;
pub use self::name::{BackupRef, SeriesName, snapshot_prefix};
pub use self::series::{Backup, Series};
pub use self::volume::{BackupOptions, back_up, restore_new, restore_over};

/// Segments that are transferred at a time. Each needs up to 12 MiB of memory.
const SEGMENTS_IN_FLIGHT: usize = 8;
