//! What a host reports about its work: `metrics` for Prometheus, and `witness` for the simulator.

pub(crate) mod metrics;
pub mod witness;
