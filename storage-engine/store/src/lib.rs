//! The storage engine of one disk: a write-ahead log (WAL) shared by all Raft groups on the disk,
//! and a redirect-on-write chunk space for each group.
//!
//! The API is synchronous; durability is reported through callbacks on the disk's IO thread. The
//! crate does not depend on Raft, the network or an async runtime. `FORMAT.md` describes the
//! on-disk format.
//!
//! A module imports only from the layers listed after its own:
//!
//! 1. `store`: opens a device, and creates and removes its groups.
//! 2. `group`: the handle of one Raft group: append, apply, read, snapshots, splits and repairs.
//! 3. `engine`: the IO thread, the maintenance thread, and the state that they share with handles.
//! 4. `recovery`: loads the last checkpoint and replays the WAL; `legacy` reads format 0 for it.
//! 5. `checkpoint` and `wal`: the encodings of both, the WAL's ring, and the index of each log.
//! 6. `space`: the chunks of one group: writes, reads, copies, and deferred freeing of blocks.
//! 7. `map`: pages and tables that map chunks to blocks, their refcounts, and the allocator.
//! 8. `device`: superblock, root, layout and growth of a formatted disk.
//! 9. `codec` (checksums and fields) and `disk` (direct IO), then the types in `log` and `error`.

mod checkpoint;
mod codec;
mod device;
mod disk;
mod engine;
mod error;
mod group;
mod legacy;
mod log;
mod map;
mod recovery;
mod space;
mod store;
#[cfg(feature = "sim")]
mod testing;
#[cfg(test)]
mod tests;
mod wal;

pub use device::growth::{Growth, Obstacle};
pub use device::log_device::{
    check_blank_log, check_log, check_log_size, erase_with_log, format_with_log, with_log,
};
pub use device::raw;
pub use device::superblock::{
    DeviceState, FormatOptions, Superblock, check_format, erase, format, inspect,
};
#[cfg(feature = "sim")]
pub use device::{log_device::format_small_with_log, superblock::format_small};
pub use disk::{AsyncReads, Commits, Disk, FileDisk};
#[cfg(feature = "sim")]
pub use disk::{Recording, SimDisk};
pub use engine::group_state::StateProvider;
pub use engine::options::StoreOptions;
pub use engine::queue::Done;
pub use engine::simulate;
pub use engine::usage::Usage;
pub use error::StoreError;
pub use group::Group;
pub use group::apply::Apply;
pub use group::content_digest::ContentDigest;
pub use group::digest::CapturedTables;
pub use group::install::{ChunkHead, Install, Keep, UnchangedChunks};
pub use group::repair::Repair;
pub use group::retention::Retention;
pub use group::split::NewGroup;
pub use group::view::{ChunkDelta, ChunkView};
pub use log::{LogEntry, LogPosition, LogState, Vote};
pub use map::block_set::BlockSet;
pub use map::chunk::CopyOf;
pub use map::chunk_map::PageKey;
pub use map::table::Written;
#[cfg(feature = "sim")]
pub use recovery::{last_batch_blocks, unmarked_payloads};
pub use space::{BegunRead, CopyKind, Fetched, UnownedBlocks};
pub use store::{RecoveredGroup, Store};
#[cfg(feature = "fuzzing")]
pub use testing::fuzzing;
#[cfg(feature = "sim")]
pub use testing::synthetic;
