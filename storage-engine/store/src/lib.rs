//! The storage engine of one disk: a write-ahead log (WAL) shared by all Raft groups on the disk,
//! and a redirect-on-write chunk space for each group.
//!
//! The API is synchronous; durability is reported through callbacks on the disk's IO thread. The
//! crate does not depend on Raft, the network or an async runtime. `FORMAT.md` describes the
//! on-disk format.

mod aligned;
mod alloc;
mod apply;
mod batch;
mod blobs;
mod block_set;
mod budget;
mod cache;
mod checkpoint;
mod chunk;
mod chunk_map;
mod codec;
mod committed;
mod core;
mod counts;
mod damage;
mod data;
mod defragment;
mod digest;
mod directory;
mod disk;
mod error;
#[cfg(test)]
mod format_0;
#[cfg(test)]
mod format_1;
#[cfg(test)]
mod format_2;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod growth;
mod health;
mod images;
mod install;
mod ledger;
mod log;
mod log_device;
mod maintenance;
#[cfg(test)]
mod newer_format;
mod options;
mod payload;
mod prezero;
pub mod raw;
mod recover;
mod repair;
mod root;
mod signature;
pub mod simulate;
mod space;
mod split;
mod store;
mod superblock;
mod suspect;
#[cfg(feature = "sim")]
pub mod synthetic;
mod table;
mod trim;
mod usage;
mod view;
mod wal;

#[cfg(feature = "sim")]
pub use crate::{
    disk::Recording, disk::SimDisk, recover::unmarked_payloads, superblock::format_small,
};
pub use apply::Apply;
pub use block_set::BlockSet;
pub use chunk_map::PageKey;
pub use digest::CapturedTables;
pub use disk::{AsyncReads, Disk, FileDisk};
pub use error::StoreError;
pub use group::Group;
pub use growth::{Growth, Obstacle};
pub use install::{ChunkHead, CopyOf, Install, Keep, UnchangedChunks};
pub use log::retention::Retention;
pub use log::{LogEntry, LogPosition, LogState, Vote};
#[cfg(feature = "sim")]
pub use log_device::format_small_with_log;
pub use log_device::{
    check_blank_log, check_log, check_log_size, erase_with_log, format_with_log, with_log,
};
pub use options::StoreOptions;
pub use repair::Repair;
pub use space::{BegunRead, CopyKind, Fetched, UnownedBlocks};
pub use split::NewGroup;
pub use store::{Done, RecoveredGroup, StateProvider, Store};
pub use superblock::{
    DeviceState, FormatOptions, Superblock, check_format, erase, format, inspect,
};
pub use table::Written;
pub use usage::Usage;
pub use view::{ChunkDelta, ChunkView};
pub use wal::writer::Commits;
