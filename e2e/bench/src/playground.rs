//! The playground under test, and the resource usage of its processes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use xtask::{command, mount};

use crate::processes::{self, Used};

/// A child process that gets SIGTERM and is reaped on drop.
pub struct Running(pub Child);

impl Running {
    /// Discards its output.
    pub fn start(command: &mut Command) -> Result<Self> {
        Self::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Appends its output to `log`.
    pub fn logged(command: &mut Command, log: &Path) -> Result<Self> {
        let file = fs::File::options().create(true).append(true).open(log);
        let file = file.with_context(|| format!("open {}", log.display()))?;
        Self::spawn(command.stdout(file.try_clone()?).stderr(file))
    }

    fn spawn(command: &mut Command) -> Result<Self> {
        command.spawn().map(Self).with_context(|| format!("start {}", command::describe(command)))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id() as i32), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// A mount that is unmounted on drop.
pub struct Mount {
    pub at: PathBuf,
    pub process: Running,
}

impl Mount {
    /// Appends `at` to the command of a FUSE client that stays in the foreground, and runs it.
    /// Returns once it has mounted.
    pub fn start(client: &mut Command, at: PathBuf) -> Result<Self> {
        Self::run(client.arg(&at), at)
    }

    /// Like `start`, for a client that knows where to mount.
    pub fn run(client: &mut Command, at: PathBuf) -> Result<Self> {
        fs::create_dir_all(&at).with_context(|| format!("create {}", at.display()))?;
        let underlying = fs::metadata(&at)?.dev();
        let mut mount = Self { process: Running::start(client)?, at };
        let name = command::describe(client);
        command::wait_until(&name, Duration::from_secs(60), || {
            if let Some(status) = mount.process.0.try_wait()? {
                bail!("{name} ended with {status}");
            }
            let is_mounted = fs::metadata(&mount.at)?.dev() != underlying;
            Ok(if is_mounted { Ok(()) } else { Err("it has not mounted".to_owned()) })
        })?;
        Ok(mount)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A lazy unmount also works if the mount process has died.
        let _ = umount2(&self.at, MntFlags::MNT_DETACH);
    }
}

/// Replicas of each block; the playground has as many chunkservers.
pub const REPLICAS: u32 = 3;
/// Time without heartbeats after which replicas are rebuilt elsewhere. A short value is safe: if a
/// chunkserver only stalls, there is no spare one to rebuild on.
const OUT_AFTER_SECONDS: u32 = 5;

/// Resource usage of a playground and of a volume's client.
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
    /// Starts a playground below `dir` and waits until it is ready. `device_size` is per
    /// chunkserver.
    pub fn start(curve: &Path, dir: &Path, device_size: u64, metaservers: u32) -> Result<Self> {
        Self::start_by(
            Command::new(curve).args(["playground", "start"]),
            curve,
            dir,
            device_size,
            metaservers,
        )
    }

    /// `start` is `curve playground start`, possibly with further options.
    pub fn start_by(
        start: &mut Command,
        curve: &Path,
        dir: &Path,
        device_size: u64,
        metaservers: u32,
    ) -> Result<Self> {
        let dir = dir.join("playground");
        let mut child = start
            .args(["--mds", "1"])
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
        let playground = Self { process, curve: curve.to_owned(), config: dir.join("client.toml") };
        // The peers in the comparisons do not encrypt either.
        playground.curve(&["encryption", "disable"])?;
        println!("started a playground with encryption on the network disabled");
        Ok(playground)
    }

    /// Restarts the servers without their supervisor, which can only run its own binary. `curve`
    /// returns the command of a chunkserver, such as the binary under a profiler. Only the MDS
    /// belongs to the returned playground. Does not wait for them.
    pub fn restart_chunkservers_by(
        self,
        curve: impl Fn() -> Command,
    ) -> Result<(Self, Vec<Running>)> {
        let mut servers = Vec::new();
        for (name, pid) in self.pids()? {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline"));
            let line = line.with_context(|| format!("read the arguments of {name}"))?;
            let mut server = if name == "mds-0" { Command::new(&self.curve) } else { curve() };
            // Replaces the program and its `--parent-pid`, so that no server outlives a killed run.
            server.args(["--parent-pid", &std::process::id().to_string()]);
            server.args(line.split_terminator('\0').skip(3));
            servers.push((server, self.dir().join(format!("log/{name}.log"))));
        }
        drop(self.process);
        let started = servers.iter_mut().map(|(server, log)| Running::logged(server, log));
        let mut started = started.collect::<Result<Vec<_>>>()?;
        // The names are sorted.
        Ok((Self { process: started.pop().context("no MDS ran")?, ..self }, started))
    }

    /// Waits until the servers have prezeroed their new device files. That background IO would
    /// distort both the measurement and the baseline.
    pub fn wait_until_quiet(&self) -> Result<()> {
        println!("waiting until the servers have prezeroed their devices");
        processes::wait_until_quiet(self.process.0.id())
    }

    pub fn dir(&self) -> &Path {
        self.config.parent().expect("the file lies in the playground's directory")
    }

    /// The names and ports of the servers, and the S3 bucket.
    pub fn plan(&self) -> Result<serde_json::Value> {
        let text = fs::read(self.dir().join("playground.json")).context("read the plan")?;
        serde_json::from_slice(&text).context("parse the playground's plan")
    }

    /// Process ids by name.
    fn pids(&self) -> Result<BTreeMap<String, u32>> {
        let text = fs::read(self.dir().join("pids.json")).context("read the playground's pids")?;
        serde_json::from_slice(&text).context("parse the playground's pids")
    }

    pub fn chunkservers(&self) -> Result<Vec<u32>> {
        self.servers("chunkserver")
    }

    /// The process ids of the servers of one kind.
    pub fn servers(&self, kind: &str) -> Result<Vec<u32>> {
        let named = self.pids()?.into_iter();
        Ok(named.filter(|(name, _)| name.starts_with(kind)).map(|(_, pid)| pid).collect())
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
        command::output(&mut self.command(args))
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut curve = Command::new(&self.curve);
        curve.args(args).env("CURVE_CONFIG", &self.config);
        curve
    }

    /// Deletes the last chunkserver's device and kills it, so that it restarts with a blank device.
    pub fn lose_device(&self) -> Result<()> {
        let pids = self.pids()?;
        let last = pids.iter().rfind(|(name, _)| name.starts_with("chunkserver"));
        let (name, pid) = last.context("no chunkserver runs")?;
        fs::remove_file(self.dir().join(name).join("device")).context("remove a device")?;
        kill(Pid::from_raw(*pid as i32), Signal::SIGKILL).context("kill a chunkserver")
    }

    pub fn export(&self, volume: &str, size: u64, socket: &Path) -> Result<Running> {
        self.curve(&["volume", "create", volume, "--size", &size.to_string()])?;
        self.export_existing(volume, socket)
    }

    pub fn export_existing(&self, volume: &str, socket: &Path) -> Result<Running> {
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
        Ok(Mount { at, process: Running(process) })
    }
}
