//! The controllers of the resources inside a cluster: pools, file systems, tenants, warm-ups and iSCSI
//! targets. Each makes its requests in its top module, and decides in a pure `plan`. `stalls` tells pods
//! why their IO hangs.

pub mod file_system;
pub mod iscsi;
pub mod local_capacity;
pub mod pool;
mod quorum;
pub mod stalls;
pub mod tenant;
pub mod warmup;
