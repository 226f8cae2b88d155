//! Multi-Raft: many groups in one process, sharing one write-ahead log (WAL) and one set of
//! connections.
//!
//! Callers start a [`RaftHost`], implement [`StateMachine`], and propose and read through a
//! [`GroupHandle`]. This crate does not interpret commands or know what a copyset stores, and it looks
//! up peer addresses through [`Resolve`].
//!
//! A module imports only from those listed after it:
//!
//! 1. `host` starts and stops groups, and routes frames to them. `fuzzing` feeds the decoders.
//! 2. `group`: proposals, read barriers, membership changes and leadership transfers.
//! 3. `election` decides when to campaign. `replication` stores, sends and receives log entries.
//! 4. `revert`: the defence against disks that have lost synced writes.
//! 5. `core`: the openraft instance of a group, and the state that its tasks share.
//! 6. `snapshot` sends and receives snapshots. `state_machine` applies entries and snapshots.
//! 7. `flow_control` (back-pressure), `lease` (reads without a quorum) and `peers` (connections).
//! 8. `codec` (stored and wire formats) and `telemetry`, then `types` and `runtime`.

mod codec;
mod core;
mod election;
mod flow_control;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod host;
mod lease;
mod peers;
mod replication;
mod revert;
mod runtime;
mod snapshot;
mod state_machine;
mod telemetry;
mod types;

pub use self::core::{GroupReport, HostError, Leadership, ReadPolicy, Timing};
pub use group::{ChangeError, GroupHandle, ProposeError, ReadError, TransferError};
pub use host::options::{Factory, HostOptions};
pub use host::{RaftHost, WeakHost};
pub use peers::{DialError, Resolve};
pub use runtime::blocking::{block_in_place, in_thread};
pub use state_machine::{
    Answer, NoParts, NotReady, RepairFuture, SnapshotSink, SnapshotSource, Split, StateMachine,
};
pub use telemetry::witness;

/// Re-exports the store types needed to open a device and implement a `StateMachine`, for crates
/// that may not depend on the store.
pub mod device {
    pub use curve_store::{
        Apply, DeviceState, Disk, FileDisk, FormatOptions, Group, Growth, LogEntry, LogPosition,
        Obstacle, RecoveredGroup, Store, StoreError, StoreOptions, Superblock, erase, format,
        inspect, raw, simulate::open_or_create,
    };
}

#[cfg(test)]
mod tests;
