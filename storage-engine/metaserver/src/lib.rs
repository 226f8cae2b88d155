//! The metaserver: stores the inodes, directories and block maps of file systems.
//!
//! Server: `server` wires it up, `service` handles requests from mounts, `leases` keeps their
//! caches coherent, `machine` is the Raft state machine, `table` its LSM tree, `gc` finds
//! background work.
//!
//! Operations are pure functions over a `transaction` of `key`s and `record`s, and do not know
//! which partition stores a record. A command passes through `batch`, `two_phase` (with
//! `record_locks`) and `mutation`, which dispatches to `namespace`, `content`, `blocks`, `quota`
//! and the rest. `delegation` applies write-backs, and `read` serves queries.

mod acl;
mod blocks;
mod change;
mod content;
mod delegation;
mod errno;
mod fragmented;
mod holds;
mod intents;
mod key;
mod leases;
mod locks;
mod machine;
mod names;
mod overdue;
mod quota;
mod read;
mod record;
mod repair;
mod server;
mod service;
mod table;
mod together;
mod transaction;
mod unnamed;

pub use blocks::{borrowed, garbage, reserved, shared};
pub use content::slices;
pub use errno::Errno;
pub use fragmented::{QUIET_FOR_NS, fragmented};
pub use holds::Usable;
pub use intents::unfinished;
pub use key::{Key, NameHash};
pub use locks::{FORGOTTEN_AFTER_NS, LOST_AFTER_NS, blocker};
pub use quota::{quota_of, quota_share};
pub use read::{attributes, list, look_up, parent, stored_attributes, target, xattr, xattr_names};
pub use server::{MetaServer, MetaServerOptions, run};
pub use together::{Outcome, carry_out_all};
pub use transaction::{Records, Stop, Written};
pub use unnamed::{KEPT_FOR_NS, unnamed, unnamed_of};
