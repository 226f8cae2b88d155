//! The metadata layer: all communication with the metaservers. It knows nothing of open files or
//! file data.
//!
//! `session` routes queries and mutations to partitions, using `batch`, `clock`, `placement`, `two_phase`
//! and `writeback`. On top of it are `tree` and `quota`, then `paths`, `trash`, `delegation`,
//! `grants`, `lease`, `lifecycle`, `snapshots` and `clone`. `client` is the interface for callers
//! that do not mount.

pub mod access;
mod batch;
mod client;
mod clock;
pub mod clone;
pub mod delegation;
pub mod grants;
pub mod lease;
pub mod lifecycle;
pub mod paths;
mod placement;
pub mod quota;
mod session;
pub mod snapshots;
pub mod trash;
pub mod tree;
pub mod two_phase;
pub mod uploads;
pub mod writeback;

pub use self::client::{CloneRequest, MetadataClient};
pub use self::lifecycle::KEEPALIVE_PERIOD;
pub use self::quota::{Space, claim_inodes_max, resized_inodes_max};
pub use self::session::{MetadataSession, Partition, PriorReplies};
