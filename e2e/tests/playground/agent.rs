//! What an agent serves, while it is killed and replaced: a volume's device, and a mount of a file system.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::playground::{Directory, Frozen, Playground, binary, run};
use curve_e2e::wait;
use curve_wire::proto::agent_client::AgentClient;
use curve_wire::proto::{ListAttachmentsRequest, MountFilesRequest, UnmountFilesRequest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::runtime::Runtime;

const SERVING: Duration = Duration::from_secs(30);
/// Of the load between two ends of an agent.
const UNDER_LOAD: Duration = Duration::from_secs(1);
const LOAD: Duration = Duration::from_secs(15);
/// Fewer say nothing.
const ENDS_MIN: usize = 4;

/// A process of `curve`, killed when the value goes away.
struct Process(Child);

impl Process {
    fn start(log: &Path, args: &[&str]) -> Result<Self> {
        let log = fs::OpenOptions::new().create(true).append(true).open(log)?;
        let mut command = Command::new(binary()?);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(Self(command.spawn().with_context(|| format!("start curve {}", args.join(" ")))?))
    }

    fn end(&mut self, signal: Signal) -> Result<()> {
        kill(Pid::from_raw(self.0.id() as i32), signal)?;
        self.0.wait().context("wait for its end")?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Where the agent and its holder live, as `curve volume attach` expects them.
struct Node(PathBuf);

impl Node {
    fn at(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Returns once it listens.
    fn start_holder(&self) -> Result<Process> {
        let (log, socket) = (self.0.join("holder.log"), self.at("holder.sock"));
        let holder = Process::start(&log, &["holder", "--socket", &socket])?;
        wait::until("the holder to listen", SERVING, || {
            UnixStream::connect(&socket).map_err(|error| error.to_string())
        })?;
        Ok(holder)
    }

    /// Returns once it serves.
    fn start_agent(&self) -> Result<Process> {
        let (socket, holder, connections) =
            (self.at("agent.sock"), self.at("holder.sock"), self.at("connections"));
        let args = ["agent", "--node", "test", "--socket", &socket, "--state-dir", &self.at("")];
        let more = ["--holder-socket", &holder, "--connection-dir", &connections];
        let cache = ["--cache-dir", &self.at("cache"), "--cache-size", "64Mi"];
        let args = [&args[..], &more, &cache].concat();
        let agent = Process::start(&self.0.join("agent.log"), &args)?;
        wait::until("the agent to serve", SERVING, || {
            let health = Command::new(binary().map_err(|error| error.to_string())?)
                .args(["health", "agent", "--socket", &socket])
                .output();
            match health {
                Ok(health) if health.status.success() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        Ok(agent)
    }

    /// The file system `shared`, of the cluster of which a volume is attached. Answers with where it is.
    fn mount(&self) -> Result<String> {
        Runtime::new()?.block_on(async {
            let mut agent = AgentClient::connect(self.endpoint()).await?;
            let known = agent.list_attachments(ListAttachmentsRequest {}).await?.into_inner();
            let request = MountFilesRequest {
                volume_handle: "test".into(),
                cluster: known.attachments[0].cluster.clone(),
                file_system: "shared".into(),
                ..MountFilesRequest::default()
            };
            Ok(agent.mount_files(request).await?.into_inner().path)
        })
    }

    fn unmount(&self) -> Result<()> {
        Runtime::new()?.block_on(async {
            let request = UnmountFilesRequest { volume_handle: "test".into() };
            AgentClient::connect(self.endpoint()).await?.unmount_files(request).await?;
            Ok(())
        })
    }

    fn endpoint(&self) -> String {
        format!("unix://{}", self.at("agent.sock"))
    }
}

/// Ends agents again and again until the load has ended, and that has to succeed.
fn end_agents(
    node: &Node,
    mut load: Child,
    mut agent: Process,
    mut holder: Process,
) -> Result<(Process, Process)> {
    let mut ends = 0;
    while load.try_wait()?.is_none() {
        // Killed, or asked to end as Kubernetes does.
        let signal = if ends % 2 == 0 { Signal::SIGKILL } else { Signal::SIGTERM };
        if ends == 1 {
            // What the next holder has to keep, the agent gives it before it ends.
            holder.end(Signal::SIGKILL)?;
            holder = node.start_holder()?;
            thread::sleep(UNDER_LOAD);
        }
        agent.end(signal)?;
        agent = node.start_agent()?;
        ends += 1;
        thread::sleep(UNDER_LOAD);
    }
    let load = load.wait_with_output()?;
    ensure!(load.status.success(), "{}", String::from_utf8_lossy(&load.stdout));
    ensure!(ends >= ENDS_MIN, "only {ends} agents ended under load");
    Ok((agent, holder))
}

/// Makes a directory, of whose name `last` the metaservers do not know yet when they fall silent. None if the mount
/// has waited for them instead.
fn make_ahead(playground: &Playground, names: &Path) -> Result<Option<Vec<Frozen>>> {
    fs::create_dir(names)?;
    (0..20).try_for_each(|n| File::create(names.join(format!("file {n}"))).map(drop))?;
    thread::sleep(Duration::from_secs(1));
    let metaservers = playground.freeze_metaservers()?;
    let last = names.join("last");
    let making = thread::spawn(move || File::create(last).map(drop));
    thread::sleep(Duration::from_millis(500));
    let silent = making.is_finished().then_some(metaservers);
    making.join().expect("no panic")?;
    Ok(silent)
}

/// Writes all there is and reads it back, several times.
fn start_load(device: &str) -> Result<Child> {
    let args = [
        "--name=load",
        "--ioengine=libaio",
        "--direct=1",
        "--rw=randwrite",
        "--bs=4k",
        "--iodepth=16",
        "--size=4M",
        "--time_based",
        &format!("--runtime={}", LOAD.as_secs()),
        "--verify=crc32c",
        "--verify_fatal=1",
        "--verify_state_save=0",
    ];
    let filename = format!("--filename={device}");
    Command::new("fio").args(args).arg(filename).stdout(Stdio::piped()).spawn().context("run fio")
}

#[test]
fn a_volume_goes_on_when_its_agent_is_killed_and_when_it_is_replaced() -> Result<()> {
    let directory = Directory::create("agent")?;
    let playground = Playground::start_small(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node(directory.path.join("node"));
    fs::create_dir_all(&node.0)?;
    let (holder, agent) = (node.start_holder()?, node.start_agent()?);
    let state = node.at("");
    let device = playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    let (mut agent, mut holder) = end_agents(&node, start_load(device.trim())?, agent, holder)?;

    // What is there is the volume still, and nothing of it stays.
    let listed = playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    ensure!(listed == device, "{device} has become {listed}");
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(!mounts.contains(&state), "something is left mounted");
    playground.stop()
}

/// Directories are made, and files made, renamed, linked and removed: each of that once.
fn change_names(at: &Path, until: Instant) -> Result<()> {
    for number in 0.. {
        let directory = at.join(format!("directory {number}"));
        let [one, other, third] = ["one", "other", "third"].map(|name| directory.join(name));
        fs::create_dir(&directory)?;
        write!(File::create_new(&one)?, "{number}")?;
        fs::rename(&one, &other)?;
        fs::hard_link(&other, &third)?;
        fs::remove_file(&other)?;
        ensure!(fs::read_to_string(&third)? == number.to_string());
        fs::remove_file(&third)?;
        fs::remove_dir(&directory)?;
        if Instant::now() > until {
            break;
        }
    }
    Ok(())
}

/// Each file is there once it is made, and nobody else makes any in that directory.
fn make_files(at: &Path, until: Instant) -> Result<()> {
    let directory = at.join("many");
    fs::create_dir(&directory)?;
    let mut made = 0;
    while Instant::now() < until {
        File::create_new(directory.join(made.to_string()))?;
        made += 1;
    }
    let found = fs::read_dir(&directory)?.count();
    ensure!(found == made, "{found} files of {made}");
    Ok(fs::remove_dir_all(&directory)?)
}

/// Lines go to a file's end that is never synced, each once.
fn append_lines(at: &Path, until: Instant) -> Result<()> {
    let path = at.join("lines");
    let mut file = File::options().append(true).create_new(true).open(&path)?;
    let mut expected = String::new();
    while Instant::now() < until {
        let line = format!("{}\n", expected.len());
        file.write_all(line.as_bytes())?;
        expected += &line;
        thread::sleep(Duration::from_millis(1));
    }
    drop(file);
    let found = fs::read_to_string(&path)?;
    let same = found.bytes().zip(expected.bytes()).take_while(|(a, b)| a == b).count();
    ensure!(found == expected, "{} bytes of {}, {same} as written", found.len(), expected.len());
    Ok(())
}

/// A file without a name is written and read.
fn use_unnamed(at: &Path, until: Instant) -> Result<()> {
    const LEN: usize = 1 << 20;
    let path = at.join("unnamed");
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    let (mut expected, mut found) = (vec![0; LEN], vec![0; LEN]);
    file.set_len(LEN as u64)?;
    for number in 0.. {
        let part = number * 12_345 % (LEN - 10_000)..;
        expected[part.clone()][..10_000].fill(number as u8);
        file.write_all_at(&expected[part.clone()][..10_000], part.start as u64)?;
        if number % 16 == 0 {
            file.read_exact_at(&mut found, 0)?;
            ensure!(found == expected, "it has something else after {number} writes");
        }
        if Instant::now() > until {
            break;
        }
    }
    Ok(())
}

#[test]
#[ignore = "the load of another test, which has to start agents: who has files open there cannot"]
fn use_files() -> Result<()> {
    let at = &PathBuf::from(env::var_os("CURVE_TEST_MOUNT").context("CURVE_TEST_MOUNT")?);
    let until = Instant::now() + LOAD;
    thread::scope(|scope| {
        let jobs = [change_names, make_files, append_lines, use_unnamed]
            .map(|job| scope.spawn(move || job(at, until)));
        jobs.into_iter().try_for_each(|job| job.join().expect("no panic"))
    })
}

#[test]
fn files_go_on_when_their_agent_is_killed_and_when_it_is_replaced() -> Result<()> {
    let directory = Directory::create("agent-files")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node(directory.path.join("node"));
    fs::create_dir_all(&node.0)?;
    let (holder, agent) = (node.start_holder()?, node.start_agent()?);
    // This tells the agent where the cluster is.
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;

    let mounted = node.mount()?;
    let load = Command::new(env::current_exe()?)
        .args(["--ignored", "--exact", "agent::use_files"])
        .env("CURVE_TEST_MOUNT", &mounted)
        .stdout(Stdio::piped())
        .spawn()?;
    let (mut agent, mut holder) = end_agents(&node, load, agent, holder)?;

    playground.curve(&["fs", "check", "shared"])?;
    // Only what has a name is left, and nothing on this machine.
    let left: Vec<_> = fs::read_dir(&mounted)?.collect::<Result<_, _>>()?;
    ensure!(left.len() == 1 && left[0].file_name() == "lines", "{left:?}");

    // On a busy machine, the mount may have lost the directory by then.
    let ahead = (0..5).map(|attempt| format!("names {attempt}")).find_map(|names| {
        let silent = make_ahead(&playground, &Path::new(&mounted).join(&names)).transpose()?;
        Some(silent.map(|silent| (names, silent)))
    });
    let (names, metaservers) = ahead.context("the mount always waits for the metaservers")??;
    let refused = node.unmount().err().context("unmounted before its last name was known")?;
    ensure!(format!("{refused:#}").contains("do not answer"), "{refused:#}");
    drop(metaservers);
    node.unmount()?;
    ensure!(!Path::new(&mounted).exists());
    ensure!(Path::new(&node.mount()?).join(names).join("last").exists(), "the last name is lost");
    node.unmount()?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    playground.stop()
}

#[test]
fn each_agent_keeps_what_is_read_from_a_bucket_on_its_disk() -> Result<()> {
    const LEN: u64 = 3 << 20;
    let directory = Directory::create("agent-cache")?;
    let args = ["--device-size", "1Gi", "--mds", "1", "--metaservers", "3", "--s3", "embedded"];
    let playground = Playground::start(&directory, &args)?;
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node(directory.path.join("node"));
    fs::create_dir_all(&node.0)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    let mounted = node.mount()?;
    for files in 1..=2 {
        let path = format!("{mounted}/{files}");
        fs::write(&path, vec![7; LEN as usize])?;
        // Again and again: the agent opens its cache in the background.
        wait::until("the cache to have the file", SERVING, || {
            let cached = || -> Result<u64> {
                run("dd", &[&format!("if={path}"), "of=/dev/null", "bs=1M", "iflag=direct"])?;
                fs::read_dir(node.at("cache"))?.map(|file| Ok(file?.metadata()?.len())).sum()
            };
            match cached() {
                Ok(bytes) if bytes >= files * LEN => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        agent.end(Signal::SIGKILL)?;
        agent = node.start_agent()?;
    }
    node.unmount()?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    playground.stop()
}
