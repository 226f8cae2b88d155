//! The chunkserver: serves the replicas of many copysets on one disk.
//!
//! `machine` is a copyset's replicated state machine, `service` handles data-plane requests,
//! `fairness` limits each volume's in-flight requests, `scrub` and `repair` detect and repair
//! corruption, and `server` wires them together. Device setup and communication with the MDS are in
//! `curve_diskserver`.

mod admission;
mod digest;
mod fairness;
mod freezes;
mod machine;
mod metrics;
mod reads;
mod repair;
mod scrub;
mod server;
mod service;

pub use server::{BlockServer, run};
