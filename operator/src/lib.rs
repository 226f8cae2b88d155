//! The Curve operator: turns Curve's custom resources into running pods, pools, file systems,
//! tenants, warm-ups, iSCSI gateways, snapshots and backups. It also moves pods off lost nodes, and
//! paces the update of agents.
//!
//! One directory per controller. That of `CurveCluster` is a pipeline: dereference (client) ->
//! validate (pure) -> build (pure) -> apply (client) -> update_status. The others make their
//! requests in the top module, decide in a pure `plan`, and have an error enum of their own.

pub mod address_family;
mod agents;
pub mod api;
mod authority;
mod backup;
mod certificates;
mod claim_selection;
pub mod cluster;
mod condition;
pub mod context;
pub mod crd;
mod dependents;
pub mod file_system;
#[cfg(test)]
mod fixtures;
pub mod iscsi;
mod labels;
pub mod metrics;
mod node;
mod node_loss;
pub mod node_tasks;
mod notice;
mod object;
mod patch;
mod pod;
pub mod pool;
mod readiness;
mod request;
pub mod run;
#[cfg(test)]
mod scenario;
mod secret;
mod security;
mod snapshot_schedule;
mod stateful_set;
mod tenant;
mod warmup;
