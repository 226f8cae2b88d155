//! The playground that is measured, and what its processes use.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::processes::{self, Used};
use crate::{command, mount};

/// A child that is asked to stop, and then waited for, when dropped.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id() as i32), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// A mounted file system, until the value goes away.
pub struct Mount {
    pub at: PathBuf,
    _process: Running,
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Also that of a process which has died.
        let _ = umount2(&self.at, MntFlags::MNT_DETACH);
    }
}

/// Replicas of each block; the playground has as many chunkservers.
pub const REPLICAS: u32 = 3;
/// Silence after which replicas are re-created elsewhere: while a chunkserver stalls there is no
/// elsewhere.
const OUT_AFTER_SECONDS: u32 = 5;

/// What a playground and the client of a volume use.
#[derive(Clone, Copy)]
pub struct UsedBy {
    pub all: Used,
    pub chunkservers: Used,
    pub client: Used,
}

impl UsedBy {
    pub fn since(self, earlier: Self) -> Self {
        Self {
            all: self.all - earlier.all,
            chunkservers: self.chunkservers - earlier.chunkservers,
            client: self.client - earlier.client,
        }
    }
}

pub struct Playground {
    process: Running,
    curve: PathBuf,
    config: PathBuf,
}

impl Playground {
    /// Below `dir`; returns when volumes can be used. `device_size` is that of each chunkserver.
    pub fn start(curve: &Path, dir: &Path, device_size: u64, metaservers: u32) -> Result<Self> {
        let dir = dir.join("playground");
        let mut child = Command::new(curve)
            .args(["playground", "start", "--mds", "1"])
            .args(["--chunkservers", &REPLICAS.to_string()])
            .args(["--metaservers", &metaservers.to_string()])
            .args(if metaservers > 0 { &["--s3", "embedded"][..] } else { &[] })
            .args(["--out-after-secs", &OUT_AFTER_SECONDS.to_string()])
            .args(["--device-size", &device_size.to_string(), "--dir"])
            .arg(&dir)
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {}", curve.display()))?;
        let stdout = child.stdout.take().context("the playground's stdout")?;
        let process = Running(child);
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).context("read from the playground")?;
        ensure!(line.contains("\"ready\":true"), "the playground did not become ready: {line}");
        Ok(Self { process, curve: curve.to_owned(), config: dir.join("client.toml") })
    }

    /// Servers write each block of a new device file once, in the background. That takes the disk from
    /// what is measured, and from what is measured beside it.
    pub fn wait_until_quiet(&self) -> Result<()> {
        const QUIET_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
        const PATIENCE: Duration = Duration::from_secs(300);
        println!("waiting until the servers have written their new devices once");
        let deadline = Instant::now() + PATIENCE;
        let mut before = self.used_by_servers()?;
        loop {
            std::thread::sleep(Duration::from_secs(1));
            let now = self.used_by_servers()?;
            if (now - before).written < QUIET_BYTES_PER_SECOND {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the servers still write after {PATIENCE:?}");
            before = now;
        }
    }

    fn dir(&self) -> &Path {
        self.config.parent().expect("the file lies in the playground's directory")
    }

    /// Process ids by name.
    fn pids(&self) -> Result<BTreeMap<String, u32>> {
        let text = fs::read(self.dir().join("pids.json")).context("read the playground's pids")?;
        serde_json::from_slice(&text).context("parse the playground's pids")
    }

    pub fn chunkservers(&self) -> Result<Vec<u32>> {
        let named = self.pids()?.into_iter();
        Ok(named.filter(|(name, _)| name.starts_with("chunkserver")).map(|(_, pid)| pid).collect())
    }

    fn used_by_servers(&self) -> Result<Used> {
        processes::used(&processes::family(self.process.0.id()))
    }

    pub fn used(&self, export: &Running) -> Result<UsedBy> {
        let client = processes::used(&processes::family(export.0.id()))?;
        let all = self.used_by_servers()? + client;
        Ok(UsedBy { all, chunkservers: processes::used(&self.chunkservers()?)?, client })
    }

    /// Runs `curve` with these arguments for this cluster, and returns what it prints.
    pub fn curve(&self, args: &[&str]) -> Result<String> {
        let mut curve = Command::new(&self.curve);
        command::output(curve.args(args).env("CURVE_CONFIG", &self.config))
    }

    /// Takes the last chunkserver's device away: it begins anew with a blank one.
    pub fn lose_device(&self) -> Result<()> {
        let pids = self.pids()?;
        let last = pids.iter().rfind(|(name, _)| name.starts_with("chunkserver"));
        let (name, pid) = last.context("no chunkserver runs")?;
        fs::remove_file(self.dir().join(name).join("device")).context("remove a device")?;
        kill(Pid::from_raw(*pid as i32), Signal::SIGKILL).context("kill a chunkserver")
    }

    pub fn export(&self, volume: &str, size: u64, socket: &Path) -> Result<Running> {
        self.curve(&["volume", "create", volume, "--size", &size.to_string()])?;
        let export = Command::new(&self.curve)
            .args(["volume", "export", volume, "--config"])
            .arg(&self.config)
            .arg("--nbd")
            .arg(format!("unix:{}", socket.display()))
            .stdout(Stdio::null())
            .spawn()
            .context("export the volume")?;
        let mut export = Running(export);
        let deadline = Instant::now() + Duration::from_secs(30);
        while !socket.exists() {
            if let Some(status) = export.0.try_wait()? {
                bail!("the export ended with {status}");
            }
            ensure!(Instant::now() < deadline, "no NBD socket after 30 s");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(export)
    }

    pub fn mount(&self, file_system: &str, at: PathBuf, options: &[&str]) -> Result<Mount> {
        let process = mount::start(&self.curve, &self.config, file_system, &at, options)?;
        Ok(Mount { at, _process: Running(process) })
    }
}
