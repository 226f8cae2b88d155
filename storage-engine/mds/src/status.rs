//! Reports about the cluster, computed from a `ClusterView`. Nothing here changes the cluster.
//!
//! `health` builds `curve status` with the estimates of `backlog`, `loss_risk` and `pool_usage`.
//! `copysets` and `scrubs` build the replies of their commands, and `metrics` answers scrapes.

mod backlog;
pub mod copysets;
pub mod health;
mod loss_risk;
pub mod metrics;
pub mod pool_usage;
pub mod scrubs;
