//! Scripts for several hosts in simulated time, with the timeouts of production.

mod backlog;
mod cluster;
mod conformance;
mod corruption;
mod divergence;
mod failure;
mod full_wal;
mod key_value;
mod membership;
mod reads;
mod recovery;
mod replication;
mod reverted;
mod split;
mod sync;
mod unauthorized;
