//! `curve`: the storage engine's server roles and its CLI. Wiring only: each role is implemented in
//! its own crate.

mod agent;
mod backup;
mod bucket_access;
mod chunkserver;
mod cluster;
mod copyset;
mod dashboard;
mod demo;
mod disk;
mod disk_server;
mod feature_level;
mod file_system;
mod health;
mod holder;
mod inventory;
mod iscsi;
mod lifetime;
mod manifests;
mod mds;
mod metaserver;
mod must_gather;
mod no_cluster;
mod node_directories;
mod output;
mod playground;
mod plugin;
mod pool;
mod progress;
mod restore;
mod scheduler;
mod scrub;
mod status;
mod tenant;
mod top;
mod volume;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::no_cluster::NoCluster;
use crate::output::print_error;
use crate::playground::BadPlan;

/// Frames of 4 KiB to a few MiB are allocated and freed on every thread. Compared with glibc's
/// allocator, jemalloc cut the CPU time of a 4 KiB write at queue depth 32 from 217 to 187 µs, and
/// a chunkserver's RSS by about a third. mimalloc saved no CPU time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exit status for usage errors, the same as clap's.
const USAGE: u8 = 2;

/// Curve: replicated block storage and shared file systems.
#[derive(Parser)]
#[command(name = "curve", version, propagate_version = true)]
#[command(after_help = "Example:
  curve playground start --dir /var/tmp/curve > /tmp/playground.json &
  until grep -s '\"ready\":true' /tmp/playground.json; do sleep 1; done
  export CURVE_CONFIG=/var/tmp/curve/client.toml
  curve volume create data --size 1Gi
  curve volume export data --nbd unix:/tmp/data.sock")]
struct Cli {
    /// Exit when the process with this ID exits. Set for a playground's child processes.
    #[arg(long, hide = true, global = true)]
    parent_pid: Option<i32>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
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
    /// Create, list, resize, delete, export, attach, back up and restore volumes.
    Volume(volume::Args),
    /// List, verify and delete the backups in an S3 bucket.
    Backup(backup::Args),
    /// Create, list, mount and delete file systems.
    Fs(file_system::Args),
    /// Create, list and delete pools.
    Pool(pool::Args),
    /// Manage tenants: their namespaces, quotas, rate limits and credentials.
    Tenant(tenant::Args),
    /// Save the MDS state, and recover from the loss of all MDS or of Kubernetes' objects.
    Cluster(restore::Args),
    /// List copysets, and recover those that have permanently lost their quorum.
    Copyset(copyset::Args),
    /// List, drain and replace disks.
    Disk(disk::Args),
    /// Pause and resume background repair, draining, balancing and scrubbing.
    Scheduler(scheduler::Args),
    /// Verify checksums, repair corrupt blocks and compare replicas.
    Scrub(scrub::Args),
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

fn main() -> ExitCode {
    let cli: Cli = plugin::parse(file_system::background::arguments());
    if let Some(parent) = cli.parent_pid
        && let Err(error) = lifetime::end_with_parent(parent)
    {
        print_error(&error);
        return ExitCode::FAILURE;
    }
    let result = match cli.command {
        Command::Mds(args) => mds::run(*args),
        Command::Chunkserver(args) => chunkserver::run(*args),
        Command::Metaserver(args) => metaserver::run(*args),
        Command::Agent(args) => agent::run(args),
        Command::Holder(args) => holder::run(args),
        Command::Iscsi(args) => iscsi::run(args),
        Command::Health(args) => health::run(args),
        Command::Playground(args) => playground::run(args),
        Command::Demo(args) => demo::run(args),
        Command::Volume(args) => volume::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Fs(args) => file_system::run(args),
        Command::Pool(args) => pool::run(args),
        Command::Tenant(args) => tenant::run(args),
        Command::Cluster(args) => restore::run(args),
        Command::Copyset(args) => copyset::run(args),
        Command::Disk(args) => disk::run(args),
        Command::Scheduler(args) => scheduler::run(args),
        Command::Scrub(args) => scrub::run(args),
        Command::FeatureLevel(args) => feature_level::run(args),
        Command::Status(args) => status::run(args),
        Command::Top(args) => top::run(args),
        Command::Dashboard(args) => dashboard::run(args),
        Command::MustGather(args) => must_gather::run(args),
        Command::Completion { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "curve", &mut std::io::stdout());
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            let usage = error.is::<NoCluster>() || error.is::<BadPlan>();
            if usage { ExitCode::from(USAGE) } else { ExitCode::FAILURE }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_an_example_in_its_help() {
        fn check(command: &mut clap::Command, path: &str) {
            let path = format!("{path} {}", command.get_name());
            let help = command.render_long_help().to_string();
            assert!(help.contains("Example:\n  "), "{path}:\n{help}");
            for verb in command.get_subcommands_mut().filter(|verb| verb.get_name() != "help") {
                check(verb, &path);
            }
        }
        check(&mut Cli::command(), "");
    }
}
