//! The controllers of the resources inside a cluster: pools, file systems, tenants, warm-ups and iSCSI
//! targets. Each makes its requests in its top module, and decides in a pure `plan`.

pub mod file_system;
pub mod iscsi;
pub mod pool;
pub mod tenant;
pub mod warmup;
