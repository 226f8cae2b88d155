//! The Curve operator: turns Curve's custom resources into running pods, pools, file systems and
//! iSCSI gateways.
//!
//! One directory per controller, each a pipeline: dereference (client) -> validate (pure) ->
//! build (pure) -> apply (client) -> update_status.

pub mod api;
pub mod cluster;
mod condition;
pub mod context;
pub mod crd;
pub mod file_system;
#[cfg(test)]
mod fixtures;
pub mod iscsi;
pub mod metrics;
mod object;
mod patch;
pub mod pool;
pub mod run;
#[cfg(test)]
mod scenario;
