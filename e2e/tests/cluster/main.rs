//! End-to-end tests on the local Kubernetes cluster.

mod chaos_identity;
mod chaos_io;
mod chaos_move;
mod chaos_node;
mod chaos_pool;
mod chaos_strangers;
mod chart_upgrade;
mod csi_block_faults;
mod csi_file_faults;
mod csi_files;
mod csi_refusals;
mod csi_shared_disk;
mod csi_snapshots;
mod csi_volumes;
mod databases;
mod operator_access;
mod operator_backup;
mod operator_changes;
mod operator_disks;
mod operator_drain;
mod operator_iscsi;
mod operator_lifecycle;
mod operator_metrics;
mod operator_refusals;
mod scale;
