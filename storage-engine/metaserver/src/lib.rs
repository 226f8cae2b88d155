//! The metaserver: stores the inodes, directories and block maps of file systems.
//!
//! Server: `server` wires it up, `service` handles requests from mounts, `leases` keeps their
//! caches coherent, `machine` is the Raft state machine, `table` its LSM tree, `gc` finds
//! background work, `scrub` hashes the records, `space` and `admission` keep the disk from
//! filling up.
//! The leader keeps `orphan_reports`, `timeouts`, `deadlocks` and `fetch_claims` in memory, and
//! `screen` applies that to mutations.
//!
//! Operations are pure functions over a `transaction` of `key`s and `record`s, and do not know
//! which partition stores a record. A command passes through `batch`, `two_phase` (with
//! `record_locks`) and `mutation`, which dispatches to `namespace`, `content`, `blocks`, `quota`
//! and the rest. `delegation` applies write-backs, and `query` and `read` serve queries.
//! `snapshots` keeps the old versions of what all those write, and `clone` copies them. `export`
//! and `import` take them to and from a metadata copy.

mod acl;
mod admission;
mod batch;
mod blocks;
mod cache_index;
mod clone;
mod content;
mod deadlocks;
mod delegation;
mod errno;
mod export;
mod fetch_claims;
mod file_locks;
mod fragmented;
mod free_blocks;
mod gc;
mod grants;
mod growth;
mod import;
mod inline;
mod key;
mod leases;
mod machine;
mod mutation;
mod namespace;
mod orphan_reports;
mod orphans;
mod query;
mod quota;
mod read;
mod record;
mod record_locks;
mod repair;
mod screen;
mod scrub;
mod server;
mod service;
mod snapshots;
mod space;
mod table;
mod timeouts;
mod transaction;
mod trash;
mod two_phase;

pub use batch::{Outcome, execute_command};
pub use blocks::{borrowed, garbage, reserved, shared, shared_blocks};
pub use cache_index::{file_pins, list_cached};
pub use content::slices;
pub use errno::Errno;
pub use export::export;
pub use file_locks::{
    ABANDONED_LOCK_TIMEOUT_NS, LOCK_TIMEOUT_NS, conflicting_lock, time_for_lock, try_set,
};
pub use fragmented::{COMPACTION_DELAY_NS, fragmented};
pub use free_blocks::{QUARANTINE_NS, REUSED_FROM};
pub use grants::GRANT_TIMEOUT_NS;
pub use growth::Growth;
pub use inline::{COLD_AFTER_NS, inline_bytes, packable};
pub use key::{Key, NameHash, VersionKey};
pub use orphans::{ORPHAN_TIMEOUT_NS, orphans, orphans_among};
pub use quota::{mark_for_level, quota_of, quota_share};
pub use read::{attributes, list, look_up, parent, stored_attributes, target, xattr, xattr_names};
pub use record_locks::RecordView;
pub use server::{MetaServer, MetaServerOptions, run};
pub use snapshots::changes::changed_ranges;
pub use snapshots::view::SnapshotView;
pub use snapshots::{UNNAMED_TIMEOUT_NS, due_snapshots, snapshot_bytes};
pub use transaction::{Abort, Records, Scan, Versions, WriteSet};
pub use two_phase::unfinished;
