//! Multi-Raft: many groups in one process, sharing one write-ahead log (WAL) and one set of
//! connections.
//!
//! `host` starts and stops groups and routes frames to them, `group` is the callers' handle, and
//! `machine` has the traits that they implement. This crate does not interpret commands or know
//! what a copyset stores, and it looks up peer addresses through `Resolve`.

mod append_batching;
mod blocking;
mod catch_up;
mod codec;
mod comparison;
mod core;
mod deferral;
mod divergence;
mod election;
mod fork;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod handle;
mod history;
mod history_check;
mod host;
mod inbox;
mod lease;
mod log;
mod machine;
mod metrics;
mod network;
mod nonce;
mod options;
mod peers;
mod purge;
mod quorum_ack;
mod rate_limit;
mod reconnect_gate;
mod replica;
mod runtime;
mod snapshot;
mod types;
mod vote_guard;
mod wal_admission;
pub mod witness;

pub use blocking::{block_in_place, in_thread};
pub use group::{ChangeError, GroupHandle, Leadership, ProposeError, ReadError, TransferError};
pub use host::{HostError, RaftHost, WeakHost};
pub use machine::{
    Answer, NoParts, RepairFuture, SnapshotSink, SnapshotSource, Split, StateMachine,
};
pub use options::{Factory, GroupReport, HostOptions, ReadPolicy, Resolve, Timing};
pub use peers::DialError;

/// Re-exports the store types needed to open a device and implement a `StateMachine`, for crates
/// that may not depend on the store.
pub mod device {
    pub use curve_store::{
        Apply, DeviceState, Disk, FileDisk, FormatOptions, Group, Growth, LogEntry, LogPosition,
        Obstacle, RecoveredGroup, Store, StoreError, StoreOptions, Superblock, format, inspect,
        raw, simulate::open_or_create,
    };
}

#[cfg(test)]
mod tests;
