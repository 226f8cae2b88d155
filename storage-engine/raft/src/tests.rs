//! Cluster tests: several hosts in one process, with simulated disks and real TCP.

mod backlog;
pub(crate) mod cluster;
mod conformance;
mod corruption;
mod divergence;
mod failure;
mod full_wal;
mod measure;
mod membership;
mod reads;
mod recovery;
mod replication;
mod reverted;
mod split;
mod sync;
mod unauthorized;
