//! The metadata service (MDS): devices, pools, copyset placement, volumes and their sessions. It is
//! one Raft group whose leader serves all requests, and it is never on the data path.
//!
//! A mutation enters at `service`. `node` proposes it to the Raft group, and `state_machine` applies
//! it to `state` on every MDS. Heartbeats update `view`, from which `plan` computes the commands that
//! `leader` executes.
//!
//! A module imports only from the layers listed after its own:
//!
//! 1. `run`: starts and stops the process.
//! 2. `service`: the gRPC services, with authorization and request validation.
//! 3. `status`: health, listings and metrics.
//! 4. `leader`: the leader loop, fences, snapshots and key rotation.
//! 5. `membership`: bootstrap and growth of the MDS group.
//! 6. `node`: the context of a process, with its proposals, connections and local files.
//! 7. `plan`: the pure schedulers, and the decisions about upgrades and restores.
//! 8. `view`: the leader's soft state, combined with the replicated state.
//! 9. `options`, `keys` (master and cluster keys) and `state_copy` (backups of the state).
//! 10. `state_machine`, then `state` (the replicated state) and `log` (the format of its commands).

mod keys;
mod leader;
mod log;
mod membership;
mod node;
mod options;
mod plan;
mod run;
mod service;
mod state;
mod state_copy;
mod state_machine;
mod status;
#[cfg(test)]
mod testing;
mod view;

pub use curve_raft::ReadPolicy;
pub use keys::{KubernetesLogin, MasterKeyOptions, VaultOptions};
pub use options::{
    DEVICE_SIZE_DEFAULT, MdsOptions, OUT_AFTER_DEFAULT, OptionsError, ParsePeerError, Peer,
};
pub use run::{RunError, run};
pub use state::validate_name;
pub use state_copy::{STATE_BYTES_MAX, StateFile, StateFileError};
