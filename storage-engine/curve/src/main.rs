//! `curve`: the storage engine's server roles and its CLI.
//!
//! `command` mirrors `curve --help`: it parses flags, calls the crate that implements the command,
//! and prints the result. The other modules are shared by several commands.

/// Like the next macro, replaces the standard one in all modules, so that no command can print
/// foreign text unescaped.
macro_rules! println {
    ($($argument:tt)+) => {
        std::println!("{}", curve_wire::terminal::escape(&format!($($argument)+)))
    };
}

macro_rules! eprintln {
    ($($argument:tt)+) => {
        std::eprintln!("{}", curve_wire::terminal::escape(&format!($($argument)+)))
    };
}

mod bucket_access;
mod claim_names;
mod command;
mod connection;
mod consent;
mod disk_server;
mod lifetime;
mod moved_volumes;
mod node_directories;
mod node_name;
mod output;
mod plugin;
mod pods;
mod progress;

use std::process::ExitCode;

use clap::Parser;
use curve_playground::BadPlan;
use nix::sys::stat::{Mode, umask};

use crate::command::Command;
use crate::command::backup::run::Skipped;
use crate::connection::NoCluster;
use crate::output::print_error;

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

fn main() -> ExitCode {
    // For every file, directory and socket that Curve or a library creates.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let cli: Cli = plugin::parse(command::fs::background::arguments());
    if let Some(parent) = cli.parent_pid
        && let Err(error) = lifetime::end_with_parent(parent)
    {
        print_error(&error);
        return ExitCode::FAILURE;
    }
    match cli.command.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<Skipped>() => ExitCode::from(curve_backup::EXIT_SKIPPED),
        Err(error) => {
            print_error(&error);
            let usage = error.is::<NoCluster>() || error.is::<BadPlan>();
            if usage { ExitCode::from(USAGE) } else { ExitCode::FAILURE }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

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
