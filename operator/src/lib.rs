//! The Curve operator: turns Curve's custom resources into running pods, pools, file systems,
//! tenants, warm-ups, iSCSI gateways, snapshots and backups. It also moves pods off lost nodes, and
//! paces the update of agents. Every controller observes, decides in a pure plan, and executes that.
//!
//! A module imports only from the layers listed after its own:
//!
//! 1. `run`: leader election, watches, and the client of the MDS.
//! 2. The controllers that need a cluster: `storage` (pools, file systems, tenants, warm-ups, iSCSI),
//!    `protection` (snapshots, backups, restores) and `nodes` (agents, lost nodes).
//! 3. `cluster`: the controller of CurveCluster.
//! 4. `context`, which all controllers share, with `metrics` and `api`, the calls to an MDS.
//! 5. `pki`: CAs and certificates.
//! 6. `kubernetes`: requests to the API server, and the built-in objects.
//! 7. `crd`: the resources that users write; and `node_tasks`: what Jobs do on a node.

pub mod api;
pub mod cluster;
pub mod context;
pub mod crd;
mod kubernetes;
pub mod metrics;
pub mod node_tasks;
mod nodes;
mod pki;
mod protection;
pub mod run;
mod storage;
#[cfg(test)]
mod testing;

pub use kubernetes::address_family;
