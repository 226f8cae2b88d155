//! The MDS client: one method per RPC, sent to the current leader.
//!
//! `leader` finds the leader and retries; `admin`, `volumes`, `file_systems` and `devices` group
//! the calls by service. A mutation's request id is generated once per call, so retries are
//! idempotent.

mod admin;
mod claims;
mod devices;
mod error;
mod file_systems;
mod keys;
mod leader;
mod monitoring;
mod tenants;
mod topology;
mod volumes;

pub use admin::CreatePool;
pub use error::{MdsError, MdsErrorKind};
pub use file_systems::FileStore;
pub use keys::DataKey;
pub use leader::MdsClient;
pub use tenants::Owners;
pub(crate) use topology::{Route, TopologyWatch};
pub use volumes::{AttachOptions, CreateVolume, VolumeBy};

use bytes::Bytes;

fn request_id() -> Bytes {
    Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes())
}
