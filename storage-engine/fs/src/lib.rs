//! Client side of a Curve file system, free of kernel types. Names and attributes come from the
//! metaservers, file data from blocks in a pool or an S3 bucket.
//!
//! | entry point | used by | for |
//! |---|---|---|
//! | [`MetadataClient`] | operator, CSI controller, CLI | directories, quotas, snapshots and clones |
//! | [`FileSystem`] | the FUSE server | a mount: namespace, file I/O, locks, crash recovery |
//! | [`Maintenance`] | metaservers, CLI | fsck, garbage collection, compaction, data policies |
//! | [`SnapshotReader`], [`TreeWriter`] | backups | copying trees out and in |
//! | [`export()`] | CLI | writing a tree to a bucket as plain objects |
//!
//! A module imports only from the layers listed after its own:
//!
//! 1. `mount`, `maintenance` and `transfer`, which do not import each other.
//! 2. `data_path`: reads, uploads and compacts the blocks of a file; below it, `shared_cache`.
//! 3. `metadata`: queries and mutations, batching, write-back, two-phase commit, leases.
//! 4. `attachment` (MDS sessions) and `cache` (attributes and directory entries).
//! 5. `blocks`, `kernel_cache`, `memory`, `metrics` and `spool`.
//! 6. `outage` and `volume`, then `error`, `inode`, `request` and `tasks`.

mod attachment;
mod blocks;
mod cache;
mod data_path;
mod error;
mod inode;
mod kernel_cache;
mod maintenance;
mod memory;
mod metadata;
mod metrics;
mod mount;
mod outage;
mod request;
mod shared_cache;
mod spool;
mod tasks;
mod transfer;
mod volume;

pub use attachment::Sessions;
pub use curve_bucket::{BucketError, DiskCache, DiskCacheOptions};
pub use error::FsError;
pub use kernel_cache::Invalidate;
pub use maintenance::{
    CheckError, Fault, Garbage, Maintenance, Restored, Scope, Trashed, TreeUsage, listed_paths,
    run_background_work,
};
pub use memory::RequestMemory;
pub use metadata::paths::Entry;
pub use metadata::snapshots::SnapshotError;
pub use metadata::{CloneRequest, MetadataClient, Space, claim_inodes_max, resized_inodes_max};
pub use metrics::{AttachmentMetrics, FileSystemMetrics, Op};
pub use mount::{
    Closed, FileSystem, PageDrops, Position, SnapshotFile, View, Wait, Write, WriteMode, Written,
};
pub use request::MOUNTS_MAX;
pub use spool::page_len;
pub use transfer::{ExportError, ExportRequest, Exported, SnapshotReader, TreeWriter, export};
