//! What the end-to-end tests share: driving kubectl, workloads, the engine's processes, and
//! waiting with a reason. Tests are in `tests/`, one target per subject.

pub mod engine;
pub mod history;
pub mod kubectl;
pub mod load;
pub mod metrics;
pub mod mount;
pub mod playground;
pub mod posix;
pub mod random;
pub mod s3_proxy;
pub mod s3_server;
pub mod sharing;
pub mod wait;
pub mod workload;
