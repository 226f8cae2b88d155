//! Incremental backups of snapshots in S3, and standbys that follow them. `FORMAT.md` describes the
//! objects.
//!
//! * `run` makes the backups of several sources, and `group` keeps their recovery points.
//! * `series`, `summary` and `lineage` list and find backups, and `retention` deletes them.
//! * `volume` and `upload` write the backup of a volume; `index`, `download` and `restore` read it.
//! * `files` does both for the snapshots of file systems.
//! * `standby` applies each new recovery point to another cluster.

mod commit;
mod compression;
mod download;
mod error;
mod files;
mod format;
mod group;
mod index;
mod intent;
mod inventory;
mod keep;
mod keys;
mod layer;
mod lineage;
mod markers;
mod name;
mod restore;
mod retention;
mod run;
mod series;
pub mod standby;
mod summary;
mod task;
#[cfg(test)]
mod tests;
mod upload;
mod volume;

pub use self::error::BackupError;
pub use self::files::{FileSource, FileTarget, Replaced, restore_files};
pub use self::format::{Manifest, Tree};
pub use self::group::{Group, Member, Point, PointKey, time_of};
pub use self::keep::Keep;
pub use self::name::{BackupRef, Followed, SeriesName, snapshot_prefix};
pub use self::restore::{NewVolume, restore_new, restore_over};
pub use self::run::{INSTANT_LEN_MAX, Outcome, Request, Run, Source};
pub use self::series::{Backup, Series};
pub use self::volume::BackupOptions;

/// Segments that are transferred at a time. Each needs up to 14 MiB of memory.
const SEGMENTS_IN_FLIGHT: usize = 8;
/// The exit status of a run that has only skipped groups. It is `EX_TEMPFAIL` of `sysexits.h`.
pub const EXIT_SKIPPED: u8 = 75;
