//! The metaserver: stores the inodes, directories and block maps of file systems.
//!
//! The leader's `service` admits a mutation and proposes it to Raft. On every replica, `machine`
//! passes the committed command to `apply`, which runs one of the `ops`, and stores the resulting
//! writes in the `table`. The reply waits until the `leader` has invalidated other mounts' caches.
//!
//! A module imports only from the layers listed after its own:
//!
//! 1. `server`: starts the device's copysets, and runs garbage collection scans, scrubs and repairs.
//! 2. `service` (requests from mounts) and `machine` (the Raft state machine).
//! 3. `replica`: the state of one copyset that those layers share.
//! 4. `leader`: leases, timeouts and other state that is kept only in memory.
//! 5. `table`: a copyset's LSM tree and its Raft snapshots; below it, `space`, which accounts for
//!    the disk.
//! 6. `apply`: batches, two-phase commit, and the dispatch of a mutation.
//! 7. `snapshots`: copy-on-write versions of records, clones, and metadata copies.
//! 8. `ops`: file system operations, as pure functions over a transaction.
//! 9. `record` (keys, values and access to them), then `errno`.

mod apply;
mod errno;
mod leader;
mod machine;
mod ops;
mod record;
mod replica;
mod server;
mod service;
mod snapshots;
mod space;
mod table;

pub use apply::batch::{Outcome, execute_command};
pub use apply::two_phase::unfinished;
pub use errno::Errno;
pub use leader::growth::Growth;
pub use ops::data::blocks::{borrowed, garbage, reserved, shared, shared_blocks};
pub use ops::data::cache_index::{file_pins, list_cached};
pub use ops::data::content::{slices, small_files};
pub use ops::data::fragmented::{COMPACTION_DELAY_NS, fragmented};
pub use ops::data::free_blocks::{QUARANTINE_NS, REUSED_FROM};
pub use ops::data::inline::{COLD_AFTER_NS, inline_bytes, packable};
pub use ops::file_locks::{ABANDONED_LOCK_TIMEOUT_NS, LOCK_TIMEOUT_NS, conflicting_lock, try_set};
pub use ops::grants::GRANT_TIMEOUT_NS;
pub use ops::imported::{compare_import, used_imports};
pub use ops::orphans::{ORPHAN_TIMEOUT_NS, orphans, orphans_among};
pub use ops::quota::{mark_for_level, quota_of, quota_share, snapshot_bytes};
pub use ops::read::{
    attributes, list, look_up, parent, stored_attributes, target, xattr, xattr_names,
};
pub use ops::record_locks::RecordView;
pub use record::access::{Abort, Records, Scan, Versions, WriteSet};
pub use record::key::{Key, NameHash, VersionKey};
pub use server::{MetaServer, MetaServerOptions, run};
pub use snapshots::changes::changed_ranges;
pub use snapshots::export::export;
pub use snapshots::view::SnapshotView;
pub use snapshots::{UNNAMED_TIMEOUT_NS, due_snapshots};
