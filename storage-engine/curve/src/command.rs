//! The commands of `curve --help`. Each has a module of its name, with its flags and its output.

mod agent;
pub mod backup;
mod chunkserver;
mod claim;
mod cluster;
mod copyset;
mod dashboard;
mod demo;
pub mod disk;
mod encryption;
mod feature_level;
pub mod fs;
mod health;
mod holder;
mod iscsi;
mod keys;
mod mds;
mod metaserver;
mod must_gather;
mod playground;
mod pool;
mod scheduler;
pub mod scrub;
mod standby;
mod status;
mod tenant;
mod top;
mod volume;

use anyhow::Result;
use clap::{CommandFactory, Subcommand};
use clap_complete::Shell;

use crate::Cli;

#[derive(Subcommand)]
pub enum Command {
    /// Run a metadata service (MDS) replica, which manages the cluster.
    Mds(Box<mds::Args>),
    /// Run a chunkserver, which stores block data on one disk.
    Chunkserver(Box<chunkserver::Args>),
    /// Run a metaserver, which stores file system metadata.
    Metaserver(Box<metaserver::Args>),
    /// Run the node agent, which attaches volumes and mounts file systems.
    Agent(agent::Args),
    /// Run the holder, which keeps this node's devices and mounts open across agent restarts.
    Holder(holder::Args),
    /// Serve volumes to iSCSI initiators.
    Iscsi(iscsi::Args),
    /// Exit 0 if a local server is healthy; for readiness probes.
    Health(health::Args),
    /// Run a complete cluster on loopback, for evaluation, tests and benchmarks.
    Playground(playground::Args),
    /// Start a cluster, kill servers while it is written to, verify the data, and show the dashboard.
    Demo(demo::Args),
    /// Show the size, usage, IO, snapshots and last backup of Kubernetes claims.
    Claim(claim::Args),
    /// Create, list, resize, move, delete, export, attach, back up and restore volumes.
    Volume(volume::Args),
    /// Back up and restore file systems, and list, verify and delete all backups in an S3 bucket.
    Backup(backup::Args),
    /// Keep copies of another cluster's backups ready for a failover.
    Standby(standby::Args),
    /// Create, list, mount and delete file systems.
    Fs(fs::Args),
    /// Create, list and delete pools.
    Pool(pool::Args),
    /// Manage tenants: their namespaces, quotas, rate limits and credentials.
    Tenant(tenant::Args),
    /// Save the MDS state, and recover from the loss of all MDS or of Kubernetes' objects.
    Cluster(cluster::Args),
    /// List copysets, and recover those that have permanently lost their quorum.
    Copyset(copyset::Args),
    /// List, drain and replace disks.
    Disk(disk::Args),
    /// Pause and resume background repair, draining, balancing and scrubbing.
    Scheduler(scheduler::Args),
    /// Verify checksums, repair corrupt blocks and compare replicas.
    Scrub(scrub::Args),
    /// Turn TLS for data and Raft connections on or off.
    Encryption(encryption::Args),
    /// Show the keys that protect data at rest, and the progress of a rotation. Fails if one is
    /// missing.
    Keys(keys::Args),
    /// Show the versions in use, and hold or release the cluster's feature level.
    FeatureLevel(feature_level::Args),
    /// Show cluster health, capacity and IO rates.
    Status(status::Args),
    /// Show the busiest volumes and file systems, with their claims and pods.
    Top(top::Args),
    /// Serve a read-only web page of the cluster on this machine.
    Dashboard(dashboard::Args),
    /// Write a support bundle with status, metrics and logs, and without secrets.
    MustGather(must_gather::Args),
    /// Print a shell completion script.
    #[command(after_help = "Example:
  source <(curve completion bash)")]
    Completion { shell: Shell },
}

impl Command {
    pub fn run(self) -> Result<()> {
        match self {
            Self::Mds(args) => mds::run(*args),
            Self::Chunkserver(args) => chunkserver::run(*args),
            Self::Metaserver(args) => metaserver::run(*args),
            Self::Agent(args) => agent::run(args),
            Self::Holder(args) => holder::run(args),
            Self::Iscsi(args) => iscsi::run(args),
            Self::Health(args) => health::run(args),
            Self::Playground(args) => playground::run(args),
            Self::Demo(args) => demo::run(args),
            Self::Claim(args) => claim::run(args),
            Self::Volume(args) => volume::run(args),
            Self::Backup(args) => backup::run(args),
            Self::Standby(args) => standby::run(args),
            Self::Fs(args) => fs::run(args),
            Self::Pool(args) => pool::run(args),
            Self::Tenant(args) => tenant::run(args),
            Self::Cluster(args) => cluster::run(args),
            Self::Copyset(args) => copyset::run(args),
            Self::Disk(args) => disk::run(args),
            Self::Scheduler(args) => scheduler::run(args),
            Self::Scrub(args) => scrub::run(args),
            Self::Encryption(args) => encryption::run(args),
            Self::Keys(args) => keys::run(args),
            Self::FeatureLevel(args) => feature_level::run(args),
            Self::Status(args) => status::run(args),
            Self::Top(args) => top::run(args),
            Self::Dashboard(args) => dashboard::run(args),
            Self::MustGather(args) => must_gather::run(args),
            Self::Completion { shell } => {
                let mut command = Cli::command();
                clap_complete::generate(shell, &mut command, "curve", &mut std::io::stdout());
                Ok(())
            }
        }
    }
}
