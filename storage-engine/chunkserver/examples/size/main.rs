//! `cargo xtask bench size`: one chunkserver on a large, old disk. `docs/sizing.md` has the method.
//!
//! Each measurement runs in a process of its own, so that its peak memory is known.

mod device;
mod load;
mod rebuild;
mod server;

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use curve_types::ByteSize;

/// The same allocator as the `curve` binary.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A child prints this when it may be killed.
const DONE: &str = "done";

#[derive(Parser, Clone)]
struct Args {
    /// An empty directory for the sparse device files.
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    size: ByteSize,
    #[arg(long)]
    seconds: u64,
    #[arg(long)]
    copysets: u32,
    /// The part of the chunks that is written between two snapshots.
    #[arg(long)]
    changed_percent: u32,
    #[arg(long, hide = true)]
    role: Option<Role>,
}

#[derive(clap::ValueEnum, Clone, Copy)]
enum Role {
    LoadEmpty,
    LoadFull,
    Restart,
    Receive,
}

impl Args {
    /// The operator's default request.
    fn memory_target(&self) -> u64 {
        (512 << 20) + (self.size.0 >> 38 << 26)
    }
}

/// Is killed when it is dropped.
struct Worker(Child);

impl Worker {
    fn spawn(role: &str) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args_os().skip(1).take_while(|arg| arg != "--role"));
        Ok(Self(command.args(["--role", role]).stdout(Stdio::piped()).spawn()?))
    }

    /// Prints the worker's output until it is done.
    fn follow(&mut self) -> Result<()> {
        let lines = BufReader::new(self.0.stdout.as_mut().context("it has no output")?).lines();
        let mut lines = lines.map_while(Result::ok);
        let is_done = lines.any(|line| {
            if line != DONE {
                println!("{line}");
            }
            line == DONE
        });
        ensure!(is_done, "a measurement failed");
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A field of `/proc/PID/status` that is a size.
fn memory(pid: u32, field: &str) -> Result<ByteSize> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kib: u64 = line.context("no such field")?.trim().trim_end_matches(" kB").parse()?;
    Ok(ByteSize(kib << 10))
}

fn peak_memory() -> Result<ByteSize> {
    memory(std::process::id(), "VmHWM")
}

async fn run_all(args: &Args) -> Result<()> {
    let (size, target) = (args.size, ByteSize(args.memory_target()));
    println!("device of {size}, {} copysets, memory target {target}", args.copysets);
    device::create(args, device::EMPTY).await?;
    Worker::spawn("load-empty")?.follow()?;
    std::fs::remove_file(args.dir.join(device::EMPTY))?;
    let began = Instant::now();
    device::create(args, device::FULL).await?;
    println!("built in {:.0?}", began.elapsed());
    Worker::spawn("load-full")?.follow()?;
    Worker::spawn("restart")?.follow()
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    match args.role {
        None => run_all(&args).await,
        Some(Role::LoadEmpty) => load::run(&args, device::EMPTY).await,
        Some(Role::LoadFull) => load::run(&args, device::FULL).await,
        Some(Role::Restart) => rebuild::restart_and_send(&args).await,
        Some(Role::Receive) => rebuild::receive(&args).await,
    }
}
