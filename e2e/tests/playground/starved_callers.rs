//! The kernel starts a cache timeout when the caller runs again. A caller that gets no processor
//! after its reply must not revive a removed name in an exclusive mount.

use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::node::{Node, Process};
use curve_e2e::playground::{Directory, Frozen, Playground, binary, run};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::signal::Signal;
use nix::unistd::{Pid, gettid};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

const STARVED_MAX: Duration = Duration::from_secs(20);

/// A call on an open directory that needs one request. Returns whether it has succeeded.
type Call = fn(&File) -> bool;

fn look_up_file(directory: &File) -> bool {
    statx(directory, "file", AtFlags::empty(), StatxFlags::INO).is_ok()
}

fn refresh_directory(directory: &File) -> bool {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    statx(directory, "", flags, StatxFlags::BASIC_STATS).is_ok()
}

#[test]
#[ignore = "long: takes a processor away from all other processes"]
fn no_name_is_revived_while_the_mount_runs() -> Result<()> {
    with_own_mounts(|mount, directory, remove| {
        starve(mount.pid(), directory, &[look_up_file], remove)
    })
}

#[test]
#[ignore = "long: takes a processor away from all other processes"]
fn no_name_is_revived_while_the_mount_is_stopped() -> Result<()> {
    with_own_mounts(|mount, directory, remove| {
        starve(mount.pid(), directory, &[look_up_file, refresh_directory], || {
            let frozen = Frozen::new(mount.pid())?;
            remove().map(|()| frozen)
        })
    })
}

#[test]
#[ignore = "long: takes a processor away from all other processes"]
fn no_name_is_revived_after_an_agent_crash() -> Result<()> {
    let directory = Directory::create("starved-agent")?;
    let playground = Playground::start_with_files(&directory)?;
    with_agent(&directory, &playground, |node, agent, other| {
        repeat(other, |name, remove| {
            let mounted = node.mount_with("test", &["exclusive"])?;
            let server = Pid::from_raw(agent.0.id() as i32);
            let was_starved = starve(server, &mounted.join(name), &[look_up_file], || {
                agent.end(Signal::SIGKILL)?;
                *agent = node.start_agent()?;
                remove()
            })?;
            node.unmount("test")?;
            Ok(was_starved)
        })
    })?;
    playground.stop()
}

/// Lists a directory into a page of a mapped file, whose mount it stops until its input ends. The
/// kernel copies each entry to that page before it stores the entry.
const LIST_INTO_MAPPED_FILE: &str = r#"
import ctypes, mmap, os, pathlib, signal, sys, threading, time
directory, mapped, server, advice = sys.argv[1:]
libc = ctypes.CDLL(None)
with open(mapped, "wb") as file:
    file.truncate(4096)
view = mmap.mmap(os.open(mapped, os.O_RDWR), 4096)
view.madvise(getattr(mmap, advice))
buffer = ctypes.byref(ctypes.c_char.from_buffer(view))
os.stat(f"{directory}/file")
opened = os.open(directory, os.O_RDONLY)
found = []

def list_and_look_up():
    assert libc.getdents64(opened, buffer, 4096) > 0
    found.append(os.access("file", os.F_OK, dir_fd=opened))

def is_stopped():
    try:
        threads = pathlib.Path(f"/proc/{server}/task").iterdir()
        return all("State:\tT" in (thread / "status").read_text() for thread in threads)
    except (FileNotFoundError, ProcessLookupError):
        return False

os.kill(int(server), signal.SIGSTOP)
try:
    # The other threads go on until the one that got the signal has run.
    deadline = time.monotonic() + 30
    while not is_stopped():
        assert time.monotonic() < deadline, "the mount did not stop"
        time.sleep(0.01)
    listing = threading.Thread(target=list_and_look_up)
    listing.start()
    time.sleep(0.5)
    print("blocked", flush=True)
    sys.stdin.read()
    assert listing.is_alive(), "the listing was not blocked"
finally:
    os.kill(int(server), signal.SIGCONT)
listing.join()
assert found == [False], "the name is stale"
"#;

/// Runs `meanwhile`, which must remove `file`, while a listing of its directory is blocked in a page
/// fault on the mount `slow`. Fails if the listing revives the name.
fn block_listing(
    directory: &Path,
    slow: &Mount,
    advice: &str,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mapped = slow.at.join(directory.file_name().context("a name")?);
    let mut python = Command::new("python3");
    python.args(["-c", LIST_INTO_MAPPED_FILE]).args([directory, &mapped]);
    python.args([&slow.pid().to_string(), advice]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn()?;
    python.stdout.as_mut().context("its output")?.read_exact(&mut [0; "blocked\n".len()])?;
    let result = meanwhile();
    let status = python.wait()?;
    result?;
    ensure!(status.success(), "the listing of {} failed", directory.display());
    Ok(())
}

/// Runs `$CURVE` in a Landlock domain, from which it may not trace other processes.
const CONFINE: &str = r#"#!/usr/bin/env python3
import ctypes, os, struct, sys
CREATE_RULESET, RESTRICT_SELF, SCOPE_ABSTRACT_UNIX_SOCKET = 444, 446, 1
libc = ctypes.CDLL(None)
rules = struct.pack("QQQ", 0, 0, SCOPE_ABSTRACT_UNIX_SOCKET)
ruleset = libc.syscall(CREATE_RULESET, rules, len(rules), 0)
if ruleset < 0 or libc.syscall(RESTRICT_SELF, ruleset, 0) != 0:
    sys.exit("this test needs Landlock and Linux 6.12")
os.execv("$CURVE", sys.argv)
"#;

#[test]
#[ignore = "long"]
fn no_name_is_revived_by_a_listing_that_was_blocked_for_seconds() -> Result<()> {
    let directory = Directory::create("blocked")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    playground.curve(&["fs", "create", "slow"])?;
    let slow = Mount::new(&playground, "slow", directory.path.join("slow"))?;
    let other = Mount::new(&playground, "data", directory.path.join("other"))?;
    let (curve, confined) = (binary()?, directory.path.join("confined"));
    fs::write(&confined, CONFINE.replace("$CURVE", &curve.display().to_string()))?;
    fs::set_permissions(&confined, Permissions::from_mode(0o755))?;
    // A fault sleeps uninterruptibly with readahead, and interruptibly without.
    for (name, program, advice) in [
        ("readahead", curve, "MADV_NORMAL"),
        ("random", curve, "MADV_RANDOM"),
        ("confined", &confined, "MADV_NORMAL"),
    ] {
        let (at, options) = (directory.path.join("one"), ["--options", "exclusive"]);
        let process = xtask::mount::start(program, &playground.config(), "data", &at, &options)?;
        let one = Mount { process, at };
        directory.bash(&format!("mkdir other/{name}; touch other/{name}/file"))?;
        block_listing(&one.at.join(name), &slow, advice, || {
            fs::remove_file(other.at.join(name).join("file"))?;
            thread::sleep(Duration::from_secs(7));
            Ok(())
        })?;
        one.unmount()?;
    }
    other.unmount()?;
    slow.unmount()?;
    playground.stop()
}

#[test]
fn after_an_agent_crash_only_its_own_mount_waits_for_a_blocked_listing() -> Result<()> {
    let directory = Directory::create("blocked-agent")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "slow"])?;
    let slow = Mount::new(&playground, "slow", directory.path.join("slow"))?;
    with_agent(&directory, &playground, |node, agent, other| {
        directory.bash("mkdir other/listed other/unrelated; touch other/listed/file")?;
        let listed = node.mount_with("listed", &["exclusive"])?.join("listed");
        let unrelated = node.mount_with("unrelated", &["exclusive"])?.join("unrelated");
        block_listing(&listed, &slow, "MADV_NORMAL", || {
            agent.end(Signal::SIGKILL)?;
            *agent = node.start_agent()?;
            run("timeout", &["20", "stat", &unrelated.display().to_string()])?;
            fs::remove_file(other.at.join("listed/file"))?;
            thread::sleep(Duration::from_millis(500));
            Ok(())
        })?;
        node.unmount("listed")?;
        node.unmount("unrelated")
    })?;
    slow.unmount()?;
    playground.stop()
}

/// Runs `test` with an agent that can mount the file system `shared`, and another mount of that.
fn with_agent(
    directory: &Directory,
    playground: &Playground,
    test: impl FnOnce(&Node, &mut Process, &Mount) -> Result<()>,
) -> Result<()> {
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    // Attaching a volume gives the agent the cluster's connection.
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    let other = Mount::new(playground, "shared", directory.path.join("other"))?;
    test(&node, &mut agent, &other)?;
    other.unmount()?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    Ok(())
}

/// Removes an attempt's file through another mount.
type Remove<'a> = &'a dyn Fn() -> Result<()>;

/// Gives each attempt a new exclusive mount, because a mount caches no names after a recall.
fn with_own_mounts(attempt: impl Fn(&Mount, &Path, Remove<'_>) -> Result<bool>) -> Result<()> {
    let directory = Directory::create("starved")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let other = Mount::new(&playground, "data", directory.path.join("other"))?;
    repeat(&other, |name, remove| {
        let at = directory.path.join("one");
        let one = Mount::with_options(&playground, "data", at, &["--options", "exclusive"])?;
        let was_starved = attempt(&one, &one.at.join(name), remove)?;
        one.unmount()?;
        Ok(was_starved)
    })?;
    other.unmount()?;
    playground.stop()
}

/// Runs `attempt` on new directories with one file each, until five have starved their callers.
fn repeat(other: &Mount, mut attempt: impl FnMut(&str, Remove<'_>) -> Result<bool>) -> Result<()> {
    let mut starved = 0;
    for number in 0..30 {
        let name = format!("directory {number}");
        let file = other.at.join(&name).join("file");
        fs::create_dir(other.at.join(&name))?;
        fs::write(&file, "")?;
        starved += u32::from(attempt(&name, &|| Ok(fs::remove_file(&file)?))?);
        if starved == 5 {
            return Ok(());
        }
    }
    bail!("only {starved} attempts kept their callers without a processor for long enough")
}

/// Moves this thread to the last processor, with a real-time priority.
fn compete_for_last_processor(priority: u8) -> Result<()> {
    run("chrt", &["--fifo", "--pid", &priority.to_string(), &gettid().to_string()])?;
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let last = (0..CpuSet::count()).rfind(|cpu| allowed.is_set(*cpu) == Ok(true));
    let mut only = CpuSet::new();
    only.set(last.context("no processor")?)?;
    Ok(sched_setaffinity(Pid::from_raw(0), &only)?)
}

/// Leaves the directory's attributes in the kernel, and the file's name only in the mount.
fn prepare_caches(directory: &Path) -> Result<()> {
    for _ in 0..2 {
        fs::metadata(directory.join("file"))?;
        thread::sleep(Duration::from_millis(100));
    }
    // `fs::metadata` would ask for the birth time, whose reply has a shorter timeout.
    statx(CWD, directory, AtFlags::empty(), StatxFlags::INO)?;
    // A further request shows the mount that this thread has handled its reply.
    ensure!(!directory.with_file_name("missing").exists());
    Ok(())
}

/// Keeps a thread for each call from running between its reply and the end of `remove`, whose
/// result lives a little longer. Returns whether all have stayed without a processor for that long.
fn starve<T>(
    server: Pid,
    directory: &Path,
    calls: &[Call],
    remove: impl FnOnce() -> Result<T>,
) -> Result<bool> {
    let opened = &File::open(directory)?;
    let is_removed = &AtomicBool::new(false);
    let ready = &Barrier::new(calls.len() + 2);
    let (may_call, may_spin) = (&Barrier::new(calls.len() + 1), &Barrier::new(2));
    let spin = || {
        let prepared = compete_for_last_processor(2);
        ready.wait();
        may_spin.wait();
        let deadline = Instant::now() + STARVED_MAX;
        while !is_removed.load(Ordering::SeqCst) && Instant::now() < deadline {
            std::hint::spin_loop();
        }
        prepared
    };
    let call = move |call: Call| {
        let prepared = compete_for_last_processor(1);
        ready.wait();
        may_call.wait();
        prepared?;
        let was_starved = call(opened) && is_removed.load(Ordering::SeqCst);
        ensure!(!(was_starved && look_up_file(opened)), "{}/file is stale", directory.display());
        Ok(was_starved)
    };
    thread::scope(|scope| {
        let spinning = scope.spawn(spin);
        let callers: Vec<_> = calls.iter().map(|it| scope.spawn(move || call(*it))).collect();
        ready.wait();
        let frozen = prepare_caches(directory).and_then(|()| Frozen::new(server));
        thread::sleep(Duration::from_millis(5));
        may_call.wait();
        thread::sleep(Duration::from_millis(10));
        may_spin.wait();
        thread::sleep(Duration::from_millis(5));
        drop(frozen?);
        thread::sleep(Duration::from_millis(20));
        let removed = remove();
        is_removed.store(true, Ordering::SeqCst);
        thread::sleep(Duration::from_millis(200));
        drop(removed?);
        spinning.join().expect("no panic")?;
        let results = callers.into_iter().map(|caller| caller.join().expect("no panic"));
        Ok(results.collect::<Result<Vec<bool>>>()?.into_iter().all(|was_starved| was_starved))
    })
}
