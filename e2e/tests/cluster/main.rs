//! End-to-end tests on the local Kubernetes cluster.

mod chaos_identity;
mod chaos_io;
mod chaos_move;
mod chaos_node;
mod chaos_strangers;
mod csi_files;
mod csi_refusals;
mod csi_snapshots;
mod csi_volumes;
mod operator_access;
mod operator_lifecycle;
mod operator_metrics;
mod operator_refusals;
