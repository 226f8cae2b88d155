//! `curve holder`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use curve_agent::holder;
use curve_attach::private_socket;
use curve_wire::telemetry;
use nix::sys::signal::{SigSet, Signal};

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve holder --socket /run/curve/holder.sock")]
pub struct Args {
    /// Unix socket to listen on.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
}

/// A container's first process ignores SIGTERM by default, and the node's shutdown would wait 90 s
/// for it. Must precede all other threads, which inherit the signal mask.
fn exit_on_sigterm() -> nix::Result<()> {
    let signals = SigSet::from(Signal::SIGTERM);
    signals.thread_block()?;
    std::thread::spawn(move || {
        if signals.wait().is_ok() {
            std::process::exit(0);
        }
    });
    Ok(())
}

/// Runs without an async runtime, to keep the process minimal.
pub fn run(args: Args) -> Result<()> {
    exit_on_sigterm().context("listen for SIGTERM")?;
    telemetry::init_logging();
    if let Some(parent) = args.socket.parent() {
        std::fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
    }
    let (listener, _socket) = private_socket::bind_blocking(&args.socket)?;
    tracing::info!(socket = %args.socket.display(), "holder listening");
    holder::hold(&listener);
    Ok(())
}
