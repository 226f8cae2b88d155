//! Metadata of file systems: what directories hold, and what is known of each file.
//!
//! `machine` is what a copyset of a metadata pool replicates, `table` where a device keeps it,
//! `service` what mounts may ask, `overdue` finds what is to be deleted, `server` puts it together.
//!
//! `key` and `record` are what a partition stores, `transaction` the records as one change sees
//! them, `change`, `names`, `acl`, `content`, `blocks`, `fragmented`, `locks`, `quota`, `unnamed` and `repair` what may
//! be done to them, `delegation` what mounts may do before they tell of it, `together` how several changes are one
//! command, `read` what may be asked: pure functions, which do not know whether a record lies here or in another
//! partition. `intents` and `holds` bring them those that lie in others.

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
