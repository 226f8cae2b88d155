//! `curve demo`: a guided run of a playground, which needs no root and no Kubernetes. It uses the
//! other commands as child processes, as a user would.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::fill;
use curve_client::{AttachOptions, BlockDevice, ClientConfig, Volume};
use curve_types::BLOCK_SIZE;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::connection;
use crate::lifetime;
use crate::output::shell_word;

const VOLUME: &str = "demo";
const FILE_SYSTEM: &str = "demo-files";
/// Written before the kill, and as much again after it.
const MIB_WRITTEN: u64 = 32;
const BLOCKS_PER_MIB: u64 = (1 << 20) / BLOCK_SIZE;
const FILES: u64 = 100;

#[derive(clap::Args)]
#[command(after_help = "Example:
  curve demo")]
pub struct Args {
    /// Where to create the cluster's directory, which is removed at the end. It needs 2 GiB, and
    /// 1 GiB more for a file system.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Only print the dashboard's URL, and do not start a browser.
    #[arg(long)]
    no_open: bool,
}

pub fn run(args: Args) -> Result<()> {
    lifetime::run_command(async move {
        let stop = lifetime::stop_signal()?;
        let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
        let dir = tempfile::Builder::new().prefix("curve-demo.").tempdir_in(&args.dir);
        let dir = dir.with_context(|| format!("create a directory in --dir {:?}", args.dir))?;
        let mut demo = Demo { dir: dir.path().canonicalize()?, running: Vec::new() };
        let outcome = tokio::select! {
            () = stop => Ok(()),
            _ = hangup.recv() => Ok(()),
            failed = demo.show(args.no_open) => failed,
        };
        while !demo.running.is_empty() {
            demo.stop_last().await?;
        }
        outcome.and(dir.close().context("remove the cluster's directory"))
    })
}

struct Demo {
    dir: PathBuf,
    /// In the order in which they were started.
    running: Vec<Child>,
}

impl Demo {
    /// Ends only with an error.
    async fn show(&mut self, no_open: bool) -> Result<()> {
        let has_fuse = Uid::effective().is_root() && File::open("/dev/fuse").is_ok();
        println!("Starting a cluster with three chunkservers in {}", self.dir.display());
        let mut playground = self.command(&["playground", "start", "--device-size", "512Mi"]);
        playground.args(["--metaservers", if has_fuse { "3" } else { "0" }]);
        self.start(playground.arg("--dir").arg(&self.dir), "playground").await?;
        self.show_volume().await?;
        if has_fuse && self.create_file_system().await? {
            self.show_files().await?;
        } else {
            println!("Skipping the file system: mounting it needs root and FUSE.");
        }

        let config = shell_word(&self.config().to_string_lossy());
        let program = shell_word(&std::env::current_exe()?.to_string_lossy());
        println!("\nThe cluster keeps running. In another terminal, try:");
        println!("  {program} status --config {config}");
        println!("Ctrl-C stops it and removes its data. Its dashboard is at:");
        let mut dashboard = self.command(&["dashboard"]);
        dashboard.args(no_open.then_some("--no-open"));
        self.running.push(dashboard.spawn().context("start the dashboard")?);
        let ended = self.running[0].wait().await?;
        anyhow::bail!("the playground has ended ({ended})")
    }

    async fn show_volume(&self) -> Result<()> {
        self.run(&["volume", "create", VOLUME, "--size", "128Mi"]).await?;
        let mds = connection::connect(&ClientConfig::load(&self.config())?)?;
        let options = AttachOptions { node: VOLUME.to_owned(), ..AttachOptions::default() };
        let session = mds.attach(VOLUME, &options).await?;
        let volume = Volume::open(mds.clone(), session.clone()).await?;
        let data = |mib: u64| fill(mib * BLOCKS_PER_MIB, BLOCKS_PER_MIB, 1);
        println!("Writing {} MiB to a volume with three replicas", 2 * MIB_WRITTEN);
        for mib in 0..2 * MIB_WRITTEN {
            if mib == MIB_WRITTEN {
                self.kill("chunkserver-0")?;
            }
            volume.write(mib << 20, data(mib)).await?;
        }
        for mib in 0..2 * MIB_WRITTEN {
            ensure!(volume.read(mib << 20, 1 << 20).await? == data(mib), "MiB {mib} differs");
        }
        println!("  Every write succeeded, and all data reads back correctly.");
        volume.close();
        Ok(mds.detach(session.id, session.volume).await?)
    }

    /// Returns false if it cannot be mounted, as in a container without `CAP_SYS_ADMIN`.
    async fn create_file_system(&mut self) -> Result<bool> {
        self.run(&["fs", "create", FILE_SYSTEM]).await?;
        fs::create_dir(self.mount_point())?;
        Ok(self.mount().await.inspect_err(|error| println!("{error:#}")).is_ok())
    }

    async fn show_files(&mut self) -> Result<()> {
        let at = self.mount_point();
        let path = |nth: u64| at.join(format!("file-{nth}"));
        println!("Writing {FILES} files to a shared file system");
        for nth in 0..FILES {
            if nth == FILES / 2 {
                self.kill("metaserver-0")?;
            }
            tokio::fs::write(path(nth), fill(nth, nth, 1)).await?;
        }
        // A new mount has nothing in its caches.
        self.stop_last().await?;
        self.mount().await?;
        for nth in 0..FILES {
            ensure!(tokio::fs::read(path(nth)).await? == fill(nth, nth, 1), "file {nth} differs");
        }
        println!("  A new mount at {} reads all files back correctly.", at.display());
        Ok(())
    }

    fn config(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.join("files")
    }

    async fn mount(&mut self) -> Result<()> {
        let mut mount = self.command(&["fs", "mount", FILE_SYSTEM]);
        self.start(mount.arg(self.mount_point()), "mount").await
    }

    fn kill(&self, server: &str) -> Result<()> {
        let pids: BTreeMap<String, i32> =
            serde_json::from_slice(&fs::read(self.dir.join("pids.json"))?)?;
        let pid = pids.get(server).with_context(|| format!("{server} is not running"))?;
        println!("  Halfway: kill -9 {server}, which the playground then restarts");
        Ok(kill(Pid::from_raw(*pid), Signal::SIGKILL)?)
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.args(["--parent-pid", &std::process::id().to_string()]).args(args);
        // Ctrl-C must reach only this process, which stops its children in order.
        command.env("CURVE_CONFIG", self.config()).stdin(Stdio::null()).process_group(0);
        command
    }

    async fn run(&self, args: &[&str]) -> Result<()> {
        let output = self.command(args).output().await?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "curve {}: {}", args.join(" "), error.trim());
        Ok(())
    }

    /// Starts a command that prints a line when it is ready.
    async fn start(&mut self, command: &mut Command, name: &str) -> Result<()> {
        let log = self.dir.join(format!("{name}.log"));
        command.stdout(Stdio::piped()).stderr(File::create(&log)?);
        let mut child = command.spawn().with_context(|| format!("start the {name}"))?;
        let stdout = child.stdout.take().context("the child has no output")?;
        self.running.push(child);
        let line = BufReader::new(stdout).lines().next_line().await?;
        ensure!(line.is_some(), "the {name} did not start: {}", last_lines(&log));
        Ok(())
    }

    async fn stop_last(&mut self) -> Result<()> {
        let Some(child) = self.running.last_mut() else { return Ok(()) };
        if let Some(pid) = child.id() {
            kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM)?;
        }
        child.wait().await?;
        self.running.pop();
        Ok(())
    }
}

/// The end of a log, which goes away with the directory.
fn last_lines(log: &Path) -> String {
    const LINES: usize = 10;
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}
