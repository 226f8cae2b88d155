//! Test harness that starts, kills and restarts a playground, using the real `curve` binary.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use curve_client::{ClientConfig, MdsClient};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use xtask::deploy;
use xtask::paths::Paths;
use xtask::scratch::{self, Scratch};

use crate::length::short_or_long;
use crate::wait;

/// The name of the playground's parent process.
const ITSELF: &str = "playground";

/// `refused TEXT COMMAND…` requires a failure with this text, `holds FILTER ARGS…` a jq filter to be
/// true for a command of the CLI, and `soon COMMAND…` success before `$DEADLINE`, which is
/// the deadline of all waits, in seconds.
const SHELL_FUNCTIONS: &str = r#"
    refused() { local said; ! said=$("${@:2}" 2>&1) && grep -qF -- "$1" <<<"$said"; }
    holds() { local said; said=$($CURVE "${@:2}" -o json) && jq -e "$1" <<<"$said" >/dev/null; }
    soon() {
        local soon_end=$((SECONDS + DEADLINE)) soon_ms=20
        while ((SECONDS < soon_end)); do
            "$@" 2>/dev/null && return
            sleep ${soon_ms}e-3
            soon_ms=$((soon_ms < 700 ? soon_ms * 3 / 2 : 1000))
        done
        "$@"
    }
"#;

/// A smaller device has a smaller WAL, which is quicker to format and to scan. The pool of the short
/// form has 335 MiB.
fn device_size() -> &'static str {
    short_or_long("512Mi", "2Gi")
}

/// The `curve` binary of this checkout, in the profile of this test.
pub fn binary() -> Result<&'static Path> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = BUILT.get_or_init(|| {
        binaries().map(|dir| dir.join("curve")).map_err(|error| format!("{error:#}"))
    });
    built.as_deref().map_err(|error| anyhow::anyhow!("{error}"))
}

/// The directory of this checkout's binaries, built if they are not up to date.
pub fn binaries() -> Result<PathBuf> {
    if let Some(built) = std::env::var_os(xtask::test::PROGRAMS_ENV) {
        return Ok(built.into());
    }
    let mut cargo = deploy::build_command(&Paths::from_env()?, false);
    let built = cargo.arg("--quiet").status().context("run cargo")?;
    ensure!(built.success(), "cargo build failed");
    let test = std::env::current_exe().context("find this test's binary")?;
    Ok(test.ancestors().nth(2).context("find the target directory")?.to_owned())
}

/// A child process that gets SIGTERM on drop, and SIGKILL if that fails to stop it.
pub struct Running(Child);

impl Running {
    pub fn start(command: &mut Command) -> Result<Self> {
        let child = command.stdin(Stdio::null()).spawn();
        child.map(Self).with_context(|| format!("start {}", command.get_program().display()))
    }

    pub fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    /// Sends SIGTERM and waits for the process. Fails unless it exits with status 0.
    pub fn stop(&mut self) -> Result<()> {
        kill(Pid::from_raw(self.pid()), Signal::SIGTERM).context("send SIGTERM")?;
        let status = wait::exit(&mut self.0)?;
        ensure!(status.success(), "it ended with {status} after SIGTERM");
        Ok(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) && self.stop().is_err() {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}

/// A directory on a real disk, for a playground or other test files. On drop, its logs are copied
/// to the log directory of `cargo xtask test`, and it is removed. `CURVE_E2E_KEEP=1` keeps it for
/// inspection.
pub struct Directory {
    pub path: PathBuf,
    name: String,
    /// `None` for a subdirectory. The guard allows one playground at a time, because concurrent ones
    /// would only compete for CPU.
    _owned: Option<(Scratch, MutexGuard<'static, ()>)>,
}

impl Directory {
    /// Runs a Bash script in the directory. `$CURVE` is the CLI for its playground; see also
    /// `SHELL_FUNCTIONS`.
    pub fn bash(&self, script: &str) -> Result<String> {
        let mut bash = Command::new("bash");
        bash.env("CURVE", binary()?).env("CURVE_CONFIG", self.path.join("playground/client.toml"));
        bash.env("DEADLINE", wait::deadline().as_secs().to_string());
        xtask::command::output(
            bash.args(["-exc", &[SHELL_FUNCTIONS, script].concat()]).current_dir(&self.path),
        )
    }

    pub fn create(name: &str) -> Result<Self> {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let scratch = Scratch::create(Path::new(scratch::TESTS_DIR), name)?;
        if std::env::var_os("CURVE_E2E_KEEP").is_some() {
            scratch.keep()?;
        }
        Ok(Self {
            path: scratch.path.clone(),
            name: name.to_owned(),
            _owned: Some((scratch, turn)),
        })
    }

    /// A new directory whose scripts use the same playground.
    pub(crate) fn subdirectory(&self, name: &str) -> Result<Self> {
        let path = self.path.join(name);
        std::fs::create_dir(&path)?;
        std::os::unix::fs::symlink("../playground", path.join("playground"))?;
        Ok(Self { path, name: format!("{}-{name}", self.name), _owned: None })
    }

    /// Saves the logs until the test's next run, so that a rare failure can be diagnosed from one
    /// occurrence.
    fn keep_logs(&self) -> Result<()> {
        let kept = Paths::from_env()?.test_log_dir().join(&self.name);
        let _ = std::fs::remove_dir_all(&kept);
        for dir in ["", "playground/log", "node"].map(|dir| self.path.join(dir)) {
            for file in std::fs::read_dir(dir).into_iter().flatten() {
                let file = file?;
                if file.path().extension().is_some_and(|kind| kind == "log") {
                    std::fs::create_dir_all(&kept)?;
                    std::fs::copy(file.path(), kept.join(file.file_name()))?;
                }
            }
        }
        Ok(())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = self.keep_logs() {
            eprintln!("the logs in {} are not kept: {error:#}", self.path.display());
        }
    }
}

/// A port on which a process of a playground listens.
#[derive(Debug)]
pub struct Port {
    /// The name in `pids.json`, or `playground` for the parent.
    pub process: String,
    pub kind: &'static str,
    pub address: SocketAddr,
}

/// A running playground.
pub struct Playground {
    process: Running,
    dir: PathBuf,
    /// The JSON line that the playground printed when it became ready.
    pub ready: Value,
}

impl Playground {
    /// Starts or restarts the playground in `directory`, and waits until it reports ready.
    pub fn start(directory: &Directory, args: &[&str]) -> Result<Self> {
        Self::start_with(directory, &[], args)
    }

    /// Like `start`, with additional environment variables for all its processes.
    pub fn start_with(directory: &Directory, env: &[(&str, &str)], args: &[&str]) -> Result<Self> {
        Self::start_in(directory.path.join("playground"), env, args)
    }

    /// Like `start_with`, in any directory, so that a test can have several playgrounds.
    pub fn start_in(dir: PathBuf, env: &[(&str, &str)], args: &[&str]) -> Result<Self> {
        let log_path = dir.with_extension("log");
        let log = std::fs::OpenOptions::new().create(true).append(true).open(&log_path)?;
        let mut child = Command::new(binary()?)
            .args(["playground", "start", "--dir"])
            .arg(&dir)
            .args(args)
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .context("start the playground")?;
        let stdout = child.stdout.take().context("the playground's stdout")?;
        let process = Running(child);
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).context("read the playground's stdout")?;
        let ready: Value = serde_json::from_str(&line).with_context(|| {
            let log = std::fs::read_to_string(&log_path).unwrap_or_default();
            format!("the playground said {line:?} and\n{}", tail(&log))
        })?;
        ensure!(ready["ready"] == true, "the playground is not ready: {line}");
        Ok(Self { process, dir, ready })
    }

    /// Starts a playground with small devices, which suffice for the tests and are quick to create.
    pub fn start_small(directory: &Directory) -> Result<Self> {
        Self::start(directory, &["--device-size", device_size()])
    }

    /// Like `start_small`, with one MDS instead of three.
    pub fn start_with_volumes(directory: &Directory) -> Result<Self> {
        Self::start(directory, &["--device-size", device_size(), "--mds", "1"])
    }

    /// Starts the smallest playground that supports file systems.
    pub fn start_with_files(directory: &Directory) -> Result<Self> {
        let args = ["--device-size", device_size(), "--mds", "1", "--metaservers", "3"];
        Self::start(directory, &args)
    }

    /// Like `start_with_files`, with an embedded S3 server that stores new file systems' data.
    pub fn start_with_bucket(directory: &Directory) -> Result<Self> {
        let size = device_size();
        let args = ["--device-size", size, "--mds", "1", "--metaservers", "3", "--s3", "embedded"];
        Self::start(directory, &args)
    }

    pub fn config(&self) -> PathBuf {
        self.dir.join("client.toml")
    }

    /// Returns an MDS client. Must be called within a tokio runtime.
    pub fn mds(&self) -> Result<MdsClient> {
        let config = ClientConfig::load(&self.config())?;
        Ok(MdsClient::connect(&config.mds, config.certificates()?)?)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs `curve ARGS` on this cluster. On failure, the error includes its stderr.
    pub fn curve(&self, args: &[&str]) -> Result<String> {
        self.curve_with(&[], args)
    }

    /// Like `curve`, with additional environment variables.
    pub fn curve_with(&self, env: &[(&str, &str)], args: &[&str]) -> Result<String> {
        let output = Command::new(binary()?)
            .args(args)
            .env("CURVE_CONFIG", self.config())
            .envs(env.iter().copied())
            .output()
            .context("run curve")?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            bail!("curve {}: {}: {}", args.join(" "), output.status, stderr.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub fn status(&self) -> Result<Value> {
        serde_json::from_str(&self.curve(&["status", "-o", "json"])?).context("parse the status")
    }

    /// The names and process ids of the children that are currently running.
    pub fn pids(&self) -> Result<Vec<(String, i32)>> {
        let text = std::fs::read(self.dir.join("pids.json")).context("read pids.json")?;
        let pids: serde_json::Map<String, Value> =
            serde_json::from_slice(&text).context("parse pids.json")?;
        let pid = |(name, pid): (String, Value)| Some((name, pid.as_i64()? as i32));
        Ok(pids.into_iter().filter_map(pid).collect())
    }

    /// Every port of every process, from the plan.
    pub fn ports(&self) -> Result<Vec<Port>> {
        let text = std::fs::read(self.dir.join("playground.json")).context("read the plan")?;
        let plan: Value = serde_json::from_slice(&text).context("parse the plan")?;
        let kinds = ["mds", "chunkservers", "metaservers"];
        let children = kinds.into_iter().flat_map(|kind| plan[kind].as_array());
        let mut found = Vec::new();
        for process in children.flatten().chain([&plan]) {
            let name = process["name"].as_str().unwrap_or(ITSELF);
            for kind in ["grpc", "raft", "data", "metrics"] {
                if let Some(port) = process[kind].as_u64() {
                    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port as u16));
                    found.push(Port { process: name.to_owned(), kind, address });
                }
            }
        }
        Ok(found)
    }

    /// Waits until a child has started for this many times, and returns its log.
    pub fn wait_started(&self, name: &str, times: usize) -> Result<String> {
        let path = self.dir().join(format!("log/{name}.log"));
        wait::until("the server to start", || {
            let log = std::fs::read_to_string(&path).map_err(|error| error.to_string())?;
            let starts = log.matches("server started").count();
            (starts >= times).then_some(log).ok_or(format!("{name} has started {starts} times"))
        })
    }

    /// Sends SIGKILL to a child and waits until it has exited. The playground restarts it.
    pub fn kill_child(&self, name: &str) -> Result<()> {
        self.kill_children(&[name])
    }

    /// Sends SIGTERM to a child and waits until it has exited. The playground restarts it.
    pub fn stop_child(&self, name: &str) -> Result<()> {
        let pid = self.pid_of(name)?;
        kill(pid, Signal::SIGTERM).with_context(|| format!("stop {name}"))?;
        wait_gone(&[(name.to_owned(), pid.as_raw())])
    }

    /// Kills several children at once, so that none of them sees another's restarted process.
    pub fn kill_children(&self, names: &[&str]) -> Result<()> {
        let frozen = names.iter().map(|name| self.freeze_child(name));
        let mut pids = Vec::new();
        for (name, Frozen(pid)) in names.iter().zip(&frozen.collect::<Result<Vec<_>>>()?) {
            kill(*pid, Signal::SIGKILL).with_context(|| format!("kill {name}"))?;
            pids.push(((*name).to_owned(), pid.as_raw()));
        }
        wait_gone(&pids)
    }

    /// Stops a child with SIGSTOP until the guard is dropped. Its connections stay open.
    pub fn freeze_child(&self, name: &str) -> Result<Frozen> {
        Frozen::new(self.pid_of(name)?).with_context(|| format!("freeze {name}"))
    }

    /// Freezes all three metaservers of `start_with_files`.
    pub fn freeze_metaservers(&self) -> Result<Vec<Frozen>> {
        (0..3).map(|number| self.freeze_child(&format!("metaserver-{number}"))).collect()
    }

    /// Simulates a power loss of a child's host until the guard is dropped.
    pub fn kill_host_of(&self, name: &str) -> Result<Dead> {
        let ports = self.ports()?.into_iter().filter(|port| port.process == name);
        let ports = ports.map(|port| port.address.port()).collect();
        let dead = Dead { ports, _frozen: self.freeze_child(name)? };
        dead.filter("-I")?;
        Ok(dead)
    }

    fn pid_of(&self, name: &str) -> Result<Pid> {
        let pids = self.pids()?;
        let found = pids.iter().find(|(found, _)| found == name);
        let (_, pid) =
            found.with_context(|| format!("{name} does not run; those that do are {pids:?}"))?;
        Ok(Pid::from_raw(*pid))
    }

    /// Sends SIGKILL to all processes, the parent first so that it restarts no child.
    pub fn kill_all(mut self) -> Result<()> {
        let pids = self.pids()?;
        kill(Pid::from_raw(self.process.pid()), Signal::SIGKILL).context("kill the playground")?;
        for (_, pid) in &pids {
            // The child may be gone already: the kernel kills children when the playground dies.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        self.process.0.wait().context("wait for the playground")?;
        wait_gone(&pids)
    }

    /// Shuts the playground down gracefully.
    pub fn stop(mut self) -> Result<()> {
        self.process.stop()
    }

    /// Serves a volume over NBD at `socket`.
    pub fn export(&self, volume: &str, socket: &Path) -> Result<Running> {
        self.export_with(volume, socket, &[])
    }

    pub fn export_with(&self, volume: &str, socket: &Path, args: &[&str]) -> Result<Running> {
        let mut child = Command::new(binary()?)
            .args(["volume", "export", volume, "--nbd"])
            .arg(format!("unix:{}", socket.display()))
            .args(args)
            .env("CURVE_CONFIG", self.config())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .context("export the volume")?;
        let ended = wait::until("the NBD socket", || match child.try_wait() {
            Ok(None) if socket.exists() => Ok(None),
            Ok(Some(status)) => Ok(Some(status)),
            other => Err(format!("{other:?}")),
        })?;
        ensure!(ended.is_none(), "the export ended: {ended:?}");
        Ok(Running(child))
    }

    /// The planned children that have died and have not been restarted yet.
    fn missing(&self) -> Result<Vec<String>> {
        let running = self.pids()?.into_iter().filter(|(_, pid)| is_running(*pid));
        let running: BTreeSet<String> = running.map(|(name, _)| name).collect();
        let planned = self.ports()?.into_iter().map(|port| port.process);
        let planned: BTreeSet<String> = planned.filter(|name| name != ITSELF).collect();
        Ok(planned.difference(&running).cloned().collect())
    }

    /// Waits until all children run, all copysets are fully replicated and the cluster is healthy.
    /// The status alone is not enough: the MDS takes some seconds to notice a dead child.
    pub fn wait_healthy(&self) -> Result<Value> {
        wait::until("all children to run", || match self.missing() {
            Ok(missing) if missing.is_empty() => Ok(()),
            other => Err(format!("missing: {other:?}")),
        })?;
        wait::until("a healthy playground", || match self.status() {
            Ok(status) if status["health"] == "ok" => Ok(status),
            Ok(status) => Err(format!("{} {}", status["health"], status["messages"])),
            Err(error) => Err(format!("{error:#}")),
        })
    }
}

/// A process stopped with SIGSTOP, which resumes on drop.
pub struct Frozen(Pid);

impl Frozen {
    /// Returns once no thread of the process runs. The signal alone does not ensure that: the other
    /// threads go on until the one that received it has been scheduled.
    pub fn new(pid: Pid) -> Result<Self> {
        kill(pid, Signal::SIGSTOP)?;
        let frozen = Self(pid);
        wait::until("a process to stop", || {
            is_stopped(pid).then_some(()).ok_or(format!("{pid} runs"))
        })?;
        Ok(frozen)
    }
}

/// Whether every thread is stopped, dead, or in an uninterruptible wait, which may be a long one.
fn is_stopped(pid: Pid) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut statuses =
        threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status")));
    !statuses.any(|status| status.contains("State:\tR") || status.contains("State:\tS"))
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// A process whose host appears to have lost power: it is frozen, and packets to its ports are
/// dropped, so that not even the kernel replies.
pub struct Dead {
    ports: Vec<u16>,
    _frozen: Frozen,
}

impl Dead {
    /// Inserts (`-I`) or deletes (`-D`) the iptables rules that drop packets to these ports.
    fn filter(&self, change: &str) -> Result<()> {
        for port in &self.ports {
            let rule = ["-w", change, "INPUT", "-i", "lo", "-p", "tcp", "--dport"];
            let mut command = Command::new("iptables");
            let status = command.args(rule).arg(port.to_string()).args(["-j", "DROP"]).status();
            ensure!(status.context("run iptables")?.success(), "iptables {change} failed");
        }
        Ok(())
    }
}

impl Drop for Dead {
    fn drop(&mut self) {
        if let Err(error) = self.filter("-D") {
            eprintln!("{error:#}");
        }
    }
}

fn wait_gone(pids: &[(String, i32)]) -> Result<()> {
    wait::until("all that was killed to be gone", || {
        let alive = pids.iter().find(|(_, pid)| is_running(*pid));
        alive.map_or(Ok(()), |(name, _)| Err(format!("{name} still runs")))
    })
}

/// True if the process exists and is not a zombie.
fn is_running(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    !matches!(state, None | Some('Z' | 'X'))
}

/// Runs a program to completion and returns its stdout. On failure, the error includes all output.
pub fn run(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output();
    let output = output.with_context(|| format!("run {program}: is it installed?"))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {}: {}\n{stdout}{stderr}", args.join(" "), output.status);
    }
    Ok(stdout)
}

fn tail(text: &str) -> &str {
    let start = text.len().saturating_sub(3000);
    let start = (start..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
    &text[start..]
}

/// The peak resident memory of a process, in bytes.
pub fn memory_peak(pid: Pid) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib: u64 = line.context("a line for it")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kib << 10)
}
