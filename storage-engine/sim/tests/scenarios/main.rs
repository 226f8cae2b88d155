//! Scripted scenarios on a simulated cluster, one module per subject.

mod budgets;
mod catch_up;
mod chunkserver;
mod corrupt_blocks;
mod crashes;
mod disasters;
mod encryption_default;
mod failover;
mod file_space;
mod local_volumes;
mod metaserver;
mod mount;
mod mount_timers;
mod namespace;
mod near_reads;
mod new_and_drained_disks;
mod pool_moves;
mod power_loss;
mod probes;
mod steps;
mod volume_snapshots;
mod writers;
