//! Many Raft groups in one process, over one log and one set of connections.
//!
//! `host` starts and stops groups and takes in frames, `group` is what callers hold, `machine` is
//! what they implement. Nothing here knows what a command means, what a copyset stores, or where a
//! peer lives (`Resolve` does).

mod blocking;
mod codec;
mod core;
mod election;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gate;
mod group;
mod handle;
mod heard;
mod host;
mod inbox;
mod lease;
mod log;
mod machine;
mod metrics;
mod network;
mod options;
mod pace;
mod peers;
mod replica;
mod room;
mod runtime;
mod snapshot;
mod thrift;
mod types;
pub mod witness;

pub use blocking::{in_thread, patiently};
pub use group::{ChangeError, GroupHandle, Leadership, ProposeError, ReadError, TransferError};
pub use host::{HostError, RaftHost, WeakHost};
pub use machine::{
    Answer, Division, Mending, NoParts, Part, SnapshotSink, SnapshotSource, StateMachine,
};
pub use options::{Factory, GroupReport, HostOptions, ReadPolicy, Resolve, Timing};
pub use peers::DialError;

/// What the owner of a host needs of the store to open its device and to implement a
/// `StateMachine`, for crates that may not know the store itself.
pub mod device {
    pub use curve_store::{
        Apply, DeviceState, Disk, FileDisk, FormatOptions, Group, LogEntry, LogPosition,
        RecoveredGroup, Store, StoreError, StoreOptions, Superblock, format, inspect,
        simulate::open_or_create,
    };
}

#[cfg(test)]
mod tests;
