//! Block devices and file system mounts keep working while their agent is killed or replaced.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_api::proto::agent_client::AgentClient;
use curve_api::proto::{ListAttachmentsRequest, MountFilesRequest, UnmountFilesRequest};
use curve_e2e::length::short_or_long;
use curve_e2e::mount::Mount;
use curve_e2e::node::{Node, Process};
use curve_e2e::playground::{Directory, Playground, binary, run};
use curve_e2e::uncommitted::Uncommitted;
use curve_e2e::wait;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::runtime::Runtime;

const MASTER_KEY: &str = "tls/master.key";
/// Writes of fio between two ends of an agent.
const WRITES: u64 = 200;
/// The same for the rounds of `change_names`.
const ROUNDS: u64 = 4;

/// A program that uses a device or a mount until it is told to stop.
struct Load<F> {
    process: Child,
    /// Counts its work so far.
    progress: F,
    /// The work between two ends of an agent.
    step: u64,
}

impl<F: Fn() -> Result<u64>> Load<F> {
    /// Also returns if the program has ended, so that `finish` reports why.
    fn wait_for_step(&mut self) -> Result<()> {
        let goal = (self.progress)()? + self.step;
        wait::until("the load to progress", || match ((self.progress)(), self.process.try_wait()) {
            (Ok(done), _) if done >= goal => Ok(()),
            (_, Ok(Some(_))) => Ok(()),
            (done, _) => Err(format!("{done:?} of {goal}")),
        })
    }

    /// Calls `stop`, and checks that the program has run until then and prints `success`.
    fn finish(mut self, stop: impl FnOnce(Pid) -> Result<()>, success: &str) -> Result<()> {
        let has_lasted = self.process.try_wait()?.is_none();
        if has_lasted {
            stop(Pid::from_raw(self.process.id().cast_signed()))?;
        }
        let output = String::from_utf8(self.process.wait_with_output()?.stdout)?;
        ensure!(has_lasted && output.contains(success), "{output}");
        Ok(())
    }
}

/// Restarts the agent several times, each time after the load has progressed.
fn end_agents(
    node: &Node,
    load: &mut Load<impl Fn() -> Result<u64>>,
    mut agent: Process,
    mut holder: Process,
) -> Result<(Process, Process)> {
    for number in 0..short_or_long(4, 12) {
        if number == 1 {
            // The agent must hand its state to the new holder before it exits.
            holder.end(Signal::SIGKILL)?;
            holder = node.start_holder()?;
        }
        load.wait_for_step()?;
        // Alternates between a crash and a graceful shutdown.
        agent.end(if number % 2 == 0 { Signal::SIGKILL } else { Signal::SIGTERM })?;
        agent = node.start_agent()?;
    }
    load.wait_for_step()?;
    Ok((agent, holder))
}

/// Starts fio, which repeatedly writes and verifies the first 4 MiB of the device.
fn start_fio(device: &str) -> Result<Load<impl Fn() -> Result<u64>>> {
    let args = "--name=load --ioengine=libaio --direct=1 --rw=randwrite --bs=4k --iodepth=16 \
        --size=4M --time_based --runtime=1d --thread --verify=crc32c --verify_backlog=64 \
        --verify_fatal=1 --verify_state_save=0";
    let mut fio = Command::new("fio");
    fio.args(args.split_whitespace()).arg(format!("--filename={device}"));
    let process = fio.stdout(Stdio::piped()).spawn().context("run fio")?;
    let number = fs::metadata(device)?.rdev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let progress = move || {
        let counts = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
        Ok(counts.split_whitespace().nth(4).context("no count of writes")?.parse()?)
    };
    Ok(Load { process, progress, step: WRITES })
}

#[test]
#[ignore = "long"]
fn volume_io_survives_agent_crashes_and_restarts() -> Result<()> {
    restart_under_volume_load(&[], &[])
}

#[test]
#[ignore = "long"]
fn cached_volume_io_survives_agent_crashes_and_restarts() -> Result<()> {
    restart_under_volume_load(&["--encrypted"], &["--write-cache"])
}

#[test]
fn encrypted_volume_io_survives_agent_crashes_and_restarts() -> Result<()> {
    restart_under_volume_load(&["--encrypted"], &[])
}

/// An attachment that is resumed needs no master key. Returns where the key is now.
fn remove_master_key(playground: &Playground) -> Result<PathBuf> {
    let removed = playground.dir().join("removed.key");
    fs::rename(playground.dir().join(MASTER_KEY), &removed)?;
    Ok(removed)
}

fn restart_under_volume_load(flags: &[&str], attach_flags: &[&str]) -> Result<()> {
    let directory = Directory::create("agent")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&[&["volume", "create", "data", "--size", "16Mi"], flags].concat())?;
    let node = Node::create(&directory)?;
    let (holder, agent) = (node.start_holder()?, node.start_agent()?);
    let state = node.at("");
    let attach = [&["volume", "attach", "data", "--state-dir", &state], attach_flags].concat();
    let device = playground.curve(&attach)?;
    remove_master_key(&playground)?;
    let mut load = start_fio(device.trim())?;
    let (mut agent, mut holder) = end_agents(&node, &mut load, agent, holder)?;
    load.finish(|fio| Ok(kill(fio, Signal::SIGINT)?), "err= 0")?;

    // The device is unchanged, and detaching leaves no mounts behind.
    let listed = playground.curve(&attach)?;
    ensure!(listed == device, "{device} has become {listed}");
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(!mounts.contains(&state), "something is left mounted");
    playground.stop()
}

#[test]
fn a_detach_reports_writes_that_failed_under_an_earlier_agent() -> Result<()> {
    let directory = Directory::create("failed-writes")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let state = node.at("");
    let attach = ["volume", "attach", "data", "--state-dir", &state, "--io-deadline", "1s"];
    let detach = ["volume", "detach", "data", "--state-dir", &state];
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);

    // With a holder the next agent resumes the device. Without one it attaches the volume again.
    for has_holder in [true, false] {
        let output = format!("of={}", playground.curve(&attach)?.trim());
        let frozen =
            [playground.freeze_child("chunkserver-0")?, playground.freeze_child("chunkserver-1")?];
        let written = run("dd", &["if=/dev/zero", "bs=4k", "count=1", "oflag=direct", &output]);
        ensure!(written.is_err(), "the write succeeded without a quorum");
        drop(frozen);
        agent.end(Signal::SIGKILL)?;
        if !has_holder {
            holder.end(Signal::SIGKILL)?;
            holder = node.start_holder()?;
        }
        agent = node.start_agent()?;
        playground.curve(&attach)?;
        let error = playground.curve(&detach).err().context("the detach reported no loss")?;
        ensure!(format!("{error:#}").contains("writes to it had failed"), "{error:#}");
    }
    playground.curve(&attach)?;
    playground.curve(&detach).context("a loss is reported only once")?;
    playground.stop()
}

#[test]
fn mounts_and_devices_that_end_with_their_agent_report_a_loss() -> Result<()> {
    let directory = Directory::create("lost-with-agent")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let state = node.at("");
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    let device = playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    node.mount_with("reader", &["ro"])?;
    let (aborted, _) = (node.mount("aborted")?, node.mount("writer")?);
    let is_lost =
        |name: &str| node.unmount(name).is_err_and(|it| format!("{it:#}").contains("lost"));

    // The watchdog of a killed agent does this.
    let minor = rustix::fs::minor(fs::metadata(&aborted)?.dev());
    agent.end(Signal::SIGKILL)?;
    directory.bash(&format!(
        "mkdir ctl; unshare -m sh -c 'mount -t fusectl none ctl && echo 1 >ctl/{minor}/abort'"
    ))?;
    agent = node.start_agent()?;
    node.mount("writer")?;
    ensure!(is_lost("aborted"), "an aborted mount reported no loss");

    directory.bash(&format!("mkfs.ext4 -q {0}; mkdir ext4; mount {0} ext4", device.trim()))?;
    agent.end(Signal::SIGKILL)?;
    holder.end(Signal::SIGKILL)?;
    let _agent = node.start_agent()?;
    ensure!(is_lost("writer"), "a mount without its spool reported no loss");
    node.unmount("reader")?;
    directory.bash("umount ext4")?;
    // The dead session has not expired yet.
    playground.curve(&["volume", "attach", "data", "--state-dir", &state, "--force"])?;
    let detached = playground.curve(&["volume", "detach", "data", "--state-dir", &state]);
    ensure!(detached.is_err(), "a device in use reported no loss");
    playground.stop()
}

/// Only the long form waits long enough to show that an outage alone fails no write.
#[test]
fn volume_io_waits_for_a_stopped_cluster_and_fails_once_it_is_deleted() -> Result<()> {
    /// Longer than the agent needs to notice a deleted cluster.
    const NOTICED: Duration = Duration::from_secs(100);
    let directory = Directory::create("deleted")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let (_holder, _agent) = (node.start_holder()?, node.start_agent()?);
    let device = playground.curve(&["volume", "attach", "data", "--state-dir", &node.at("")])?;
    playground.stop()?;

    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=4k", "count=1", "oflag=direct", &format!("of={}", device.trim())]);
    // Not a `Process`: no signal ends a write that waits, but the end of the agent and holder does.
    let mut write = dd.spawn()?;
    thread::sleep(short_or_long(Duration::ZERO, NOTICED));
    ensure!(write.try_wait()?.is_none(), "an outage failed the write");
    fs::remove_dir_all(node.at("connections"))?;
    ensure!(!wait::exit(&mut write)?.success(), "the write succeeded without a cluster");
    node.detach_all()
}

/// A local directory through which the test and `use_files` communicate.
struct Control(PathBuf);

impl Control {
    fn stop(&self) -> Result<()> {
        Ok(fs::write(self.0.join("stop"), "")?)
    }

    fn is_stopped(&self) -> bool {
        self.0.join("stop").exists()
    }

    fn count_round(&self) -> Result<()> {
        let mut rounds = File::options().append(true).create(true).open(self.0.join("rounds"))?;
        Ok(rounds.write_all(b".")?)
    }

    fn rounds(&self) -> u64 {
        fs::metadata(self.0.join("rounds")).map_or(0, |found| found.len())
    }
}

/// Runs mkdir, create, rename, link and unlink. Each must take effect exactly once.
fn change_names(at: &Path, control: &Control) -> Result<()> {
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
        control.count_round()?;
        if control.is_stopped() {
            break;
        }
    }
    Ok(())
}

/// Creates files in a directory that no other mount uses, and checks that none is lost.
fn make_files(at: &Path, control: &Control) -> Result<()> {
    let directory = at.join("many");
    fs::create_dir(&directory)?;
    let mut made = 0;
    while !control.is_stopped() {
        File::create_new(directory.join(made.to_string()))?;
        made += 1;
    }
    let found = fs::read_dir(&directory)?.count();
    ensure!(found == made, "{found} files of {made}");
    Ok(fs::remove_dir_all(&directory)?)
}

/// Appends lines without syncing, and checks that each appears exactly once.
fn append_lines(at: &Path, control: &Control) -> Result<()> {
    let path = at.join("lines");
    let mut file = File::options().append(true).create_new(true).open(&path)?;
    let mut expected = String::new();
    while !control.is_stopped() {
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

/// Writes files that are large enough to be uploaded while the writer continues.
fn write_large_files(at: &Path, control: &Control) -> Result<()> {
    let path = at.join("large");
    // More rounds could fill the pool with garbage.
    for round in (0..short_or_long(2, 12)).take_while(|round| *round == 0 || !control.is_stopped())
    {
        let data = Vec::from_iter((0..short_or_long(20, 40)).map(|mib| vec![round ^ mib; 1 << 20]))
            .concat();
        fs::write(&path, &data)?;
        let file = File::open(&path)?;
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        ensure!(fs::read(&path)? == data, "wrong contents in round {round}");
    }
    Ok(fs::remove_file(path)?)
}

/// Writes and reads an unlinked file.
fn use_unnamed(at: &Path, control: &Control) -> Result<()> {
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
            ensure!(found == expected, "wrong contents after {number} writes");
        }
        if control.is_stopped() {
            break;
        }
    }
    Ok(())
}

/// Each unlock has the kernel flush the mapped pages, which waits for the agent's replies.
fn count_in_mapping(at: &Path, control: &Control) -> Result<()> {
    const COUNT: &str = "
import fcntl, mmap, os, sys
file, count = os.open(sys.argv[1], os.O_RDWR), 0
view = mmap.mmap(file, 0)
while not os.path.exists(sys.argv[2]):
    fcntl.lockf(file, fcntl.LOCK_EX)
    for at in range(0, len(view), 4096):
        assert view[at] == count
        view[at] = (count + 1) % 256
    fcntl.lockf(file, fcntl.LOCK_UN)
    count = (count + 1) % 256
";
    let path = at.join("counters");
    fs::write(&path, vec![0; 256 << 10])?;
    let stop = control.0.join("stop");
    run("python3", &["-c", COUNT, &path.to_string_lossy(), &stop.to_string_lossy()])?;
    Ok(fs::remove_file(path)?)
}

#[test]
#[ignore = "not a test: a load that runs apart from the process that spawns agents"]
fn use_files() -> Result<()> {
    let at = &PathBuf::from(env::var_os("CURVE_TEST_MOUNT").context("CURVE_TEST_MOUNT")?);
    let control = &Control(env::current_dir()?);
    thread::scope(|scope| {
        let jobs = [
            change_names,
            make_files,
            append_lines,
            use_unnamed,
            write_large_files,
            count_in_mapping,
        ]
        .map(|job| scope.spawn(move || job(at, control).inspect_err(|_| drop(control.stop()))));
        jobs.into_iter().try_for_each(|job| job.join().expect("no panic"))
    })
}

#[test]
fn file_io_survives_agent_crashes_and_restarts() -> Result<()> {
    restart_under_file_load(&[], &[])
}

#[test]
#[ignore = "long"]
fn write_back_survives_agent_crashes_and_restarts() -> Result<()> {
    restart_under_file_load(&[], &["writeback"])?;
    restart_under_file_load(&["--encrypted"], &["writeback", "exclusive"])
}

fn restart_under_file_load(flags: &[&str], options: &[&str]) -> Result<()> {
    let directory = Directory::create("agent-files")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&[&["fs", "create", "shared"], flags].concat())?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let (holder, agent) = (node.start_holder()?, node.start_agent()?);
    // Attaching a volume gives the agent the cluster's connection.
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;

    let mounted = node.mount_with("test", options)?;
    let removed = remove_master_key(&playground)?;
    let control = Control(directory.path.clone());
    let process = Command::new(env::current_exe()?)
        .args(["--ignored", "--exact", "agent::use_files"])
        .env("CURVE_TEST_MOUNT", &mounted)
        .current_dir(&control.0)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut load = Load { process, progress: || Ok(control.rounds()), step: ROUNDS };
    let (mut agent, mut holder) = end_agents(&node, &mut load, agent, holder)?;
    load.finish(|_| control.stop(), "1 passed")?;

    fs::rename(removed, playground.dir().join(MASTER_KEY))?;
    playground.curve(&["fs", "check", "shared"])?;
    // Only `lines` was not removed by the load.
    let left: Vec<_> = fs::read_dir(&mounted)?.collect::<Result<_, _>>()?;
    ensure!(left.len() == 1 && left[0].file_name() == "lines", "{left:?}");

    node.unmount("test")?;
    let mounted = node.mount_with("test", &["single_node"])?;
    let Uncommitted { name: names, last, metaservers } =
        Uncommitted::create(&playground, &mounted)?;
    drop(last);
    let refused = node.unmount("test").err().context("unmounted with an uncommitted create")?;
    ensure!(format!("{refused:#}").contains("cluster is unavailable"), "{refused:#}");
    drop(metaservers);
    node.unmount("test")?;
    ensure!(!mounted.exists());
    ensure!(node.mount("test")?.join(names).join("last").exists(), "the last name is lost");
    unmount_waits_for_a_killed_writer(&playground, &node)?;
    node.unmount("test")?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    playground.stop()
}

/// A killed program does not wait for the commit of its writes. Another mount keeps the attachment
/// alive, so its final write-back does not cover them.
fn unmount_waits_for_a_killed_writer(playground: &Playground, node: &Node) -> Result<()> {
    const WRITE_AND_DIE: &str = "
import os, signal, sys
os.write(os.open(sys.argv[1], os.O_RDWR), b'killed' * 10000)
os.kill(os.getpid(), signal.SIGKILL)
";
    let path = node.mount("second")?.join("killed");
    // Too large to be inline.
    fs::write(&path, "before".repeat(10_000))?;
    // Stopping the chunkservers stalls the upload, while the metaservers still respond.
    let freeze = |number| playground.freeze_child(&format!("chunkserver-{number}"));
    let mut writer = Command::new("python3");
    // Fills the page cache before the chunkservers stop.
    ensure!(fs::read(&path)? == b"before".repeat(10_000));
    let chunkservers = (0..3).map(freeze).collect::<Result<Vec<_>>>()?;
    ensure!(writer.args(["-c", WRITE_AND_DIE]).arg(&path).status()?.code().is_none());
    let refused = node.unmount("second").err().context("unmounted with uncommitted writes")?;
    ensure!(format!("{refused:#}").contains("not committed yet"), "{refused:#}");
    drop(chunkservers);
    wait::until("the unmount", || node.unmount("second").map_err(|e| e.to_string()))?;
    let other = Mount::new(playground, "shared", PathBuf::from(node.at("other")))?;
    ensure!(fs::read(other.at.join("killed"))? == b"killed".repeat(10_000));
    other.unmount()
}

#[test]
fn each_agent_caches_bucket_reads_on_disk() -> Result<()> {
    const LEN: u64 = 3 << 20;
    let directory = Directory::create("agent-cache")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(&directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    let mounted = node.mount("test")?;
    for files in 1..=2 {
        let path = format!("{}/{files}", mounted.display());
        fs::write(&path, vec![7; LEN as usize])?;
        // Retries, because the agent opens its cache in the background.
        wait::until("the cache to have the file", || {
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
    node.unmount("test")?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    playground.stop()
}

/// Two nodes with a volume that only one of them may mount. The first has a holder.
struct TwoNodes {
    playground: Playground,
    first: Node,
    cluster: String,
    holder: Process,
    agent: Process,
    second_agent: Process,
}

const FIRST: &str = "agent.sock";
const SECOND: &str = "second.sock";
/// Longer than a lock lasts without a keepalive.
const LOCK_EXPIRED: Duration = Duration::from_secs(70);

impl TwoNodes {
    fn start(directory: &Directory) -> Result<Self> {
        let playground = Playground::start_with_files(directory)?;
        playground.curve(&["fs", "create", "shared"])?;
        playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
        let first = Node::create(directory)?;
        let (holder, agent) = (first.start_holder()?, first.start_agent()?);
        playground.curve(&["volume", "attach", "data", "--state-dir", &first.at("")])?;
        let cluster = Runtime::new()?.block_on(async {
            let mut agent = AgentClient::connect(format!("unix://{}", first.at(FIRST))).await?;
            let known = agent.list_attachments(ListAttachmentsRequest {}).await?.into_inner();
            anyhow::Ok(known.attachments[0].cluster.clone())
        })?;
        let connections = first.at("second-connections");
        run("cp", &["-rL", &first.at("connections"), &connections])?;
        let second_agent = Command::new(binary()?)
            .args(["agent", "--node", "second", "--socket", &first.at(SECOND)])
            .args(["--state-dir", &first.at("second"), "--connection-dir", &connections])
            .stderr(File::create(first.at("second.log"))?)
            .spawn()
            .map(Process)?;
        wait::until("the second agent to listen", || {
            UnixStream::connect(first.at(SECOND)).map_err(|error| error.to_string())
        })?;
        Ok(Self { playground, first, cluster, holder, agent, second_agent })
    }

    fn mount(&self, socket: &str) -> Result<PathBuf> {
        let request = MountFilesRequest {
            volume_handle: "once".into(),
            cluster: self.cluster.clone(),
            file_system: "shared".into(),
            options: vec!["single_node".into()],
            ..MountFilesRequest::default()
        };
        Runtime::new()?.block_on(async {
            let mut agent =
                AgentClient::connect(format!("unix://{}", self.first.at(socket))).await?;
            Ok(agent.mount_files(request).await?.into_inner().path.into())
        })
    }

    fn unmount(&self, socket: &str) -> Result<()> {
        let request = UnmountFilesRequest { volume_handle: "once".into() };
        Runtime::new()?.block_on(async {
            let mut agent =
                AgentClient::connect(format!("unix://{}", self.first.at(socket))).await?;
            Ok(agent.unmount_files(request).await.map(drop)?)
        })
    }

    fn check_second_is_refused(&self) -> Result<()> {
        let refused = self.mount(SECOND).err().context("both nodes have mounted it")?;
        let refused = format!("{refused:#}");
        ensure!(refused.contains("is in use on another node"), "{refused}");
        Ok(())
    }

    fn stop(mut self) -> Result<()> {
        self.unmount(FIRST)?;
        self.unmount(SECOND)?;
        self.playground.curve(&["volume", "detach", "data", "--state-dir", &self.first.at("")])?;
        for process in [&mut self.second_agent, &mut self.agent, &mut self.holder] {
            process.end(Signal::SIGTERM)?;
        }
        self.playground.stop()
    }
}

#[test]
fn a_single_node_mount_resumes_with_its_lock_while_the_connection_is_unreadable() -> Result<()> {
    let directory = Directory::create("agent-once")?;
    let mut nodes = TwoNodes::start(&directory)?;
    let file = nodes.mount(FIRST)?.join("file");
    // Keeps the session open, so that only an unlock can release the directory.
    nodes.first.mount("other")?;
    nodes.check_second_is_refused()?;

    nodes.agent.end(Signal::SIGKILL)?;
    let (connections, hidden) = (nodes.first.at("connections"), nodes.first.at("hidden"));
    fs::rename(&connections, &hidden)?;
    nodes.agent = nodes.first.start_agent()?;
    let write = format!("echo resumed >{}", file.display());
    run(
        "timeout",
        &["--signal=KILL", &wait::deadline().as_secs().to_string(), "sh", "-c", &write],
    )?;
    fs::rename(&hidden, &connections)?;
    nodes.check_second_is_refused()?;

    nodes.unmount(FIRST)?;
    ensure!(fs::read(nodes.mount(SECOND)?.join("file"))? == b"resumed\n");
    nodes.first.unmount("other")?;
    nodes.stop()
}

#[test]
#[ignore = "long"]
fn a_single_node_mount_is_taken_from_a_silent_node_but_not_from_a_restarted_agent() -> Result<()> {
    let directory = Directory::create("agent-takeover")?;
    let mut nodes = TwoNodes::start(&directory)?;
    let file = nodes.mount(FIRST)?.join("file");
    fs::write(&file, "before")?;
    nodes.agent.end(Signal::SIGKILL)?;
    nodes.agent = nodes.first.start_agent()?;
    thread::sleep(LOCK_EXPIRED);
    nodes.check_second_is_refused()?;

    nodes.agent.end(Signal::SIGKILL)?;
    let taken = wait::until("the lock to expire", || {
        nodes.mount(SECOND).map_err(|error| format!("{error:#}"))
    })?;
    nodes.agent = nodes.first.start_agent()?;
    ensure!(fs::write(&file, "stale").is_err(), "the first node is not fenced");
    ensure!(fs::read(taken.join("file"))? == b"before");
    nodes.stop()
}
