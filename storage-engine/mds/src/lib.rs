//! The metadata service (MDS): devices, pools, copyset placement, volumes and their sessions. It is
//! one Raft group whose leader serves all requests, and it is never on the data path.
//!
//! `state` is the replicated state with its pure `apply`, `view` the leader's soft state from
//! heartbeats, `plan` the pure schedulers, `leader` the loop that executes their plans, `service`
//! the gRPC services, and `membership` the bootstrap of the group itself.

mod backlog;
mod chunkservers;
mod claims;
mod copysets;
mod discovery;
mod encryption;
mod encryption_file;
mod feature_level;
mod feature_level_hold;
mod file_room;
mod growth;
mod health;
mod keys;
mod killed_restores;
mod leader;
mod local_volumes;
mod locality;
mod log;
mod loss_risk;
mod manifests;
mod membership;
mod metrics;
mod node;
mod options;
mod outdated;
mod peers;
mod plan;
mod pool_usage;
mod reverted;
mod run;
mod scrubs;
mod service;
mod sizes;
mod slow_disk;
mod snapshots;
mod state;
mod state_copy;
mod state_machine;
mod tenant_rates;
#[cfg(test)]
mod testing;
mod view;
mod wipe_requests;

pub use curve_raft::ReadPolicy;
pub use keys::{MasterKeyOptions, VaultOptions};
pub use options::{
    DEVICE_SIZE_DEFAULT, MdsOptions, OUT_AFTER_DEFAULT, OptionsError, ParsePeerError, Peer,
};
pub use run::{Listeners, RunError, run, serve};
pub use state::validate_name;
pub use state_copy::{STATE_BYTES_MAX, StateFile, StateFileError};
