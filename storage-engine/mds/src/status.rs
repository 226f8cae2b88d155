//! Reports about the cluster, computed from a `ClusterView`. Nothing here changes the cluster.
//!
//! `health` builds `curve status` with the estimates of `backlog`, `loss_risk` and `pool_usage`,
//! the problems that `jobs` finds, and the exceptions of `startup`.
//! `copysets` and `scrubs` build the replies of their commands, and `metrics` answers scrapes.

mod backlog;
pub mod copysets;
pub mod health;
pub mod jobs;
mod loss_risk;
pub mod metrics;
pub mod pool_usage;
pub mod scrubs;
mod startup;
#[cfg(test)]
mod tests;
