//! The Curve operator: turns Curve's custom resources into running pods, pools, file systems,
//! tenants, warm-ups, iSCSI gateways, snapshots and backups. It also moves pods off lost nodes, and
//! paces the update of agents.
//!
//! One directory per controller, each a pipeline: dereference (client) -> validate (pure) ->
//! build (pure) -> apply (client) -> update_status.

mod agents;
pub mod api;
mod backup;
mod claim_selection;
pub mod cluster;
mod condition;
pub mod context;
pub mod crd;
pub mod file_system;
#[cfg(test)]
mod fixtures;
pub mod iscsi;
pub mod metrics;
mod node_loss;
pub mod node_tasks;
pub mod not_ready;
mod object;
mod patch;
pub mod pool;
pub mod run;
#[cfg(test)]
mod scenario;
mod security;
mod snapshot_schedule;
mod tenant;
mod warmup;
