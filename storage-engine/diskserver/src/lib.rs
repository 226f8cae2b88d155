//! Code shared by chunkservers and metaservers: a device, the copyset replicas on it, and the
//! protocol with the MDS, which places copysets.
//!
//! `device` registers and opens the disk, `heartbeat` and `orders` talk to the MDS, `mds_copy`
//! stores a backup of its state, and `server` runs the process. `state` tracks fences and sessions,
//! `replicas` finds the target of a request, `authorize` checks permissions, and `leader` calls Raft.
//! The `DiskServer` implementation defines what copysets store.

mod addresses;
pub mod authorize;
mod device;
mod heartbeat;
pub mod leader;
mod mds_copy;
mod options;
mod orders;
mod replica_sizes;
mod replicas;
mod server;
mod state;

pub use addresses::AddressBook;
pub use curve_raft::ReadPolicy;
pub use curve_store::StoreOptions;
pub use device::{DeviceError, OpenDevice, erase_device};
pub use options::DiskServerOptions;
pub use orders::CopysetSpace;
pub use replicas::Replicas;
pub use server::{DiskServer, DiskServerError, run, shut_down};
pub use state::CopysetState;
