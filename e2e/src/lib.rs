//! Support code for the end-to-end tests: kubectl, workloads, process control and polling. The
//! tests are in `tests/`, one module per subject.

pub mod engine;
pub mod facts;
pub mod history;
pub mod iscsi;
pub mod journey;
pub mod kubectl;
pub mod length;
pub mod load;
pub mod manual;
pub mod metrics;
pub mod mount;
pub mod node;
pub mod playground;
pub mod posix;
pub mod postgres;
pub mod prometheus;
pub mod random;
pub mod s3_gate;
pub mod s3_proxy;
pub mod s3_server;
pub mod serial;
pub mod sharing;
pub mod token_review;
pub mod traffic;
pub mod uncommitted;
pub mod verifier;
pub mod vm;
pub mod wait;
pub mod workload;
