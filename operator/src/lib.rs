//! The Curve operator: turns `CurveCluster`, `CurvePool` and `CurveFileSystem` objects into running
//! pods, pools and file systems.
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
pub mod metrics;
mod object;
mod patch;
pub mod pool;
pub mod run;
#[cfg(test)]
mod scenario;
