//! The CSI drivers `block.csi.curve.io` and `file.csi.curve.io`. They translate Kubernetes volume
//! requests into calls to a cluster's MDS and to the node's agent. Code specific to the file driver
//! is in `files`.
//!
//! `controller`, `group_controller` and `node` have one file per RPC, each structured as parse,
//! plan (pure), execute. `volumes` and `attachments` are the interfaces to the MDS and the agent.
//! Every RPC goes through `rpc`, which deduplicates retries, logs and records metrics. The driver
//! is stateless: volume state is in the MDS, the agent and the node's mount table.

pub mod attachments;
pub mod capability;
pub mod clusters;
pub mod controller;
pub mod error;
pub mod files;
pub mod group_controller;
pub mod handle;
pub mod health;
pub mod identity;
pub mod limits;
pub mod names;
pub mod node;
pub mod parameters;
pub mod registration;
pub mod rpc;
pub mod server;
pub mod size;
pub mod snapshot_metadata;
pub mod volumes;

/// Name of the block driver.
pub const BLOCK_DRIVER: &str = "block.csi.curve.io";
/// Name of the file driver.
pub const FILE_DRIVER: &str = "file.csi.curve.io";
/// Version reported by the Identity service.
pub const DRIVER_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The only topology key, which kubelet turns into a label of each node that runs the node plugin.
/// The provisioner publishes capacity only for such segments, and the PersistentVolumes of version
/// 0.1.0 have a node affinity on the label. New replicated volumes have no topology.
pub const TOPOLOGY_KEY: &str = curve_types::LABEL_ATTACHABLE;
/// Value of `TOPOLOGY_KEY` wherever the node plugin runs.
pub const TOPOLOGY_VALUE: &str = "true";
