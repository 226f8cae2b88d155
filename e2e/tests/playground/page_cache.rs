//! The kernel reads its cached pages without the mount. It keeps them across the mount's own writes,
//! and loses them after those of others. Locks make every kind of access coherent.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use curve_agent::holder::Holder;
use curve_e2e::journey::Journey;
use curve_e2e::length::short_or_long;
use curve_e2e::metrics::scrape;
use curve_e2e::mount::{Mount, fence_only_mount};
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Frozen, Playground, run};
use curve_e2e::wait;
use curve_wire::pki::Role;
use nix::sys::signal::Signal;
use serde_json::Value;

const SIZE: usize = 5 << 20;
/// No other test listens here.
const MOUNT_METRICS: &str = "127.0.0.1:18990";

const UNDER_LOCKS: &str = "
import fcntl, mmap, os, subprocess, sys
def both(name):
    with open(f'{sys.argv[1]}/{name}', 'wb') as file: file.write(bytes(8192))
    return [os.open(f'{mount}/{name}', os.O_RDWR) for mount in sys.argv[1:]]

for lock in fcntl.lockf, fcntl.flock:
    views = [(file, mmap.mmap(file, 8192)) for file in both(lock.__name__)]
    for count, (file, view) in enumerate(views * 3):
        lock(file, fcntl.LOCK_EX)
        assert view[0] == count, f'{lock.__name__}: {view[0]} after {count} increments'
        view[0] += 1
        lock(file, fcntl.LOCK_UN)

(here, there), (output, pipe) = both('sent'), os.pipe()
for at in 0, 4096:
    os.pread(here, 8192, 0)
    was = os.fstat(there)
    os.pwrite(there, b'new', at)
    os.utime(there, ns=(was.st_atime_ns, was.st_mtime_ns))
    fcntl.flock(here, fcntl.LOCK_SH)
    assert os.sendfile(pipe, here, at, 3) == 3 and os.read(output, 3) == b'new', f'stale at {at}'

here, _ = both('kept')
for _ in range(2):
    fcntl.lockf(here, fcntl.LOCK_EX)
    os.pwrite(here, b'own', 0)
    fcntl.lockf(here, fcntl.LOCK_UN)
cached = subprocess.check_output(['fincore', '-bno', 'RES', f'{sys.argv[1]}/kept'])
assert int(cached) == 8192, 'a lock dropped the pages of a file that no other mount changed'

with mmap.mmap(here, 8192) as view:
    view[0] = 1
    os.utime(here, (7, 7))
os.fsync(here)
assert os.fstat(here).st_mtime == 7, 'a mapped write replaced a later utime'
";

/// Each call follows an append of the other mount at once, before any periodic check.
const PAST_THE_OLD_END: &str = "
import mmap, os, sys
here, there = (os.open(f'{mount}/grown', os.O_RDWR | os.O_CREAT | os.O_APPEND) for mount in sys.argv[1:])
def append(value):
    os.write(there, bytes([value]) * 8192)
    os.fsync(there)
for size in range(0, 9 * 8192, 3 * 8192):
    append(1)
    assert os.pread(here, 1, size) == bytes([1]), 'read ends early'
    append(2)
    assert os.lseek(here, 0, os.SEEK_END) == size + 2 * 8192, 'lseek finds the old end'
    append(3)
    with mmap.mmap(here, os.fstat(here).st_size) as view:
        assert view[-1] == 3
";

/// The kernel does not know the other mount's append when it caches this one's.
const APPENDS_UNDER_A_LOCK: &str = "
import fcntl, os, sys
for number, (old, new) in enumerate([(0, 8192), (100, 9000), (100, 10), (4096, 10)] * 3):
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND
    here, there = (os.open(f'{mount}/log{number}', flags) for mount in sys.argv[1:])
    os.write(here, b'o' * old)
    os.fsync(here)
    os.write(there, b't' * new)
    os.fsync(there)
    fcntl.flock(here, fcntl.LOCK_EX)
    assert os.pread(here, old, 0) == b'o' * old
    os.write(here, b'h' * new)
    assert os.pread(here, new, old) == b't' * new, f'an append of {new} bytes is read at {old}'
";

/// Two writers on each mount write at the end that `lseek` finds, while `stat` keeps starting drops.
const WRITES_AT_THE_END: &str = "
import fcntl, os, sys, threading, time
files = [os.open(f'{mount}/records', os.O_RDWR | os.O_CREAT) for mount in sys.argv[1:] * 2]
ends = []
def write(file):
    for _ in range(25):
        fcntl.flock(file, fcntl.LOCK_EX)
        ends.append(os.lseek(file, 0, os.SEEK_END))
        os.write(file, bytes(10))
        os.fsync(file)
        os.pwrite(file, b'again', 0)
        fcntl.flock(file, fcntl.LOCK_UN)
def watch(file):
    while any(writer.is_alive() for writer in writers):
        os.fstat(file)
        time.sleep(0.0005)
writers, watchers = ([threading.Thread(target=work, args=[it]) for it in files] for work in (write, watch))
for thread in writers + watchers: thread.start()
for thread in writers + watchers: thread.join()
assert ends == list(range(0, 1000, 10)), 'a record was overwritten'
";

/// `stat` shows each of these overwrites to a reader that has the file open.
const HIDDEN_OVERWRITES: &str = "
import os, sys
here, there = (os.open(f'{mount}/hidden', os.O_RDWR | os.O_CREAT) for mount in sys.argv[1:])
os.posix_fallocate(here, 0, 4096)
for value in b'1', b'2':
    os.pread(here, 1, 0)
    was = os.fstat(there)
    os.pwrite(there, value, 0)
    os.fsync(there)
    if value == b'2': os.utime(there, ns=(was.st_atime_ns, was.st_mtime_ns))
    os.fsync(there)
    os.fstat(here)
    assert os.pread(here, 1, 0) == value, f'{value} is hidden'
";

/// Prints the first byte of a file for each line of input, or 0 after an error.
const READ_ON_REQUEST: &str = "
import os, sys
file = os.open(sys.argv[1], os.O_RDONLY)
while sys.stdin.readline():
    try: os.write(1, os.pread(file, 1, 0))
    except OSError: os.write(1, bytes(1))
";

fn open(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).create(true).truncate(false).open(path)?)
}

/// `fincore` looks the file up, opens it and calls `fstat`, each of which could drop the pages.
fn cached(path: &Path) -> Result<usize> {
    Ok(run("fincore", &["-bno", "RES", &path.to_string_lossy()])?.trim().parse()?)
}

#[test]
fn cached_pages_last_until_another_mount_writes() -> Result<()> {
    Journey::start("page-cache", Playground::start_with_files)?
        .step(only_the_writes_of_other_mounts_invalidate_pages)?
        .step(cached_reads_of_a_shared_mount_send_no_requests)?
        .step(the_next_agent_drops_the_pages_of_open_files_after_a_write_or_a_fence)?
        .finish()
}

fn only_the_writes_of_other_mounts_invalidate_pages(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["fs", "create", "data"])?;
    let one = Mount::new(playground, "data", directory.path.join("one"))?;
    // The option is accepted, and selects nothing.
    let at = directory.path.join("other");
    let other = Mount::with_options(playground, "data", at, &["--options", "exclusive"])?;
    let check = |name: &'static str, run: fn(&Path, &Path) -> Result<()>| {
        run(&one.at.join(name), &other.at.join(name)).context(name)
    };
    check("own", own_writes)?;
    check("renamed", own_renames)?;
    check("buffered", buffered_reads)?;
    check("timed", write_times)?;
    check("overtaken", overtaken_append)?;
    check("followed", followed_log)?;
    open_reader(&one, &one.at.join("read"), &other.at.join("read"))?;
    for script in
        [UNDER_LOCKS, PAST_THE_OLD_END, APPENDS_UNDER_A_LOCK, WRITES_AT_THE_END, HIDDEN_OVERWRITES]
    {
        run("python3", &["-c", script, &one.at.to_string_lossy(), &other.at.to_string_lossy()])?;
    }
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    Ok(())
}

fn cached_reads_of_a_shared_mount_send_no_requests(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["fs", "create", "cached"])?;
    let (at, listen) = (directory.path.join("one"), ["--listen-metrics", MOUNT_METRICS]);
    let one = Mount::with_options(playground, "cached", at, &listen)?;
    let other = Mount::new(playground, "cached", directory.path.join("other"))?;
    let requests = || {
        let found =
            scrape(MOUNT_METRICS.parse()?, Role::Admin, &playground.dir().join("tls/admin"))?;
        found.sum("curve_fs_operations_total", "").context("no requests are counted")
    };
    fs::write(other.at.join("file"), vec![1; SIZE])?;
    let file = File::open(one.at.join("file"))?;
    file.read_exact_at(&mut vec![0; SIZE], 0)?;
    // A second reader finds the pages of the first.
    ensure!(cached(&one.at.join("file"))? == SIZE, "an open has dropped the pages");
    // Scraping starts a program, which closes an inherited descriptor of the file.
    let (first, before) = (requests()?, requests()?);
    // Spans two periodic checks.
    for at in (0..SIZE as u64).step_by(SIZE / 250) {
        file.read_exact_at(&mut [0; 100], at)?;
        thread::sleep(Duration::from_millis(10));
    }
    let sent = requests()? - before;
    ensure!(sent <= before - first, "cached reads have sent {sent} requests");
    drop(file);
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    Ok(())
}

fn the_next_agent_drops_the_pages_of_open_files_after_a_write_or_a_fence(
    directory: &Directory,
    playground: &Playground,
) -> Result<()> {
    playground.curve(&["fs", "create", "shared"])?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    // Attaching a volume gives the agent the cluster's connection.
    let state = node.at("");
    playground.curve(&["volume", "attach", "data", "--state-dir", &state])?;
    let other = Mount::new(playground, "shared", directory.path.join("other"))?;
    fs::write(other.at.join("file"), [1; 8192])?;
    let path = node.mount("test")?.join("file");
    let held = Holder::new(node.at("holder.sock").as_ref()).all()?;
    let saved = held.into_iter().find(|held| held.name == "mount test").context("its state")?.state;
    let saved: Value = serde_json::from_slice(&saved)?;
    ensure!(saved["options"]["exclusive"] == true, "0.3.0 would keep stale pages: {saved}");
    // In a child, because starting an agent closes, and so flushes, the descriptors of this process.
    let mut reader = Command::new("python3");
    reader.args(["-uc", READ_ON_REQUEST]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut reader = reader.spawn()?;
    let mut input = reader.stdin.take().context("its stdin")?;
    let mut output = reader.stdout.take().context("its stdout")?;
    let mut wait_for = |expected: u8| {
        wait::until("a read of the open file", || {
            let mut found = [0];
            let read = input.write_all(b"\n").and_then(|()| output.read_exact(&mut found));
            let is_expected = read.is_ok() && found == [expected];
            is_expected.then_some(()).ok_or(format!("read {found:?}, not {expected}: {read:?}"))
        })
    };
    wait_for(1)?;
    agent.end(Signal::SIGKILL)?;
    open(&other.at.join("file"))?.write_all_at(&[2], 0)?;
    agent = node.start_agent()?;
    wait_for(2)?;
    other.unmount()?;
    fence_only_mount(playground, "shared")?;
    // The agent may learn of the fence only when it renews its session, every ten seconds.
    wait_for(0)?;
    drop(input);
    reader.wait()?;
    node.unmount("test")?;
    playground.curve(&["volume", "detach", "data", "--state-dir", &state])?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM)?;
    Ok(())
}

fn own_writes(here: &Path, there: &Path) -> Result<()> {
    let (file, mut byte) = (open(here)?, [0]);
    file.write_all_at(&vec![1; SIZE], 0)?;
    for round in 0..4 {
        let before = file.metadata()?.modified()?;
        file.write_all_at(&[2; 8192], round << 20)?;
        if round % 2 == 0 {
            file.sync_all()?;
        }
        file.read_exact_at(&mut byte, 0)?;
        ensure!(file.metadata()?.modified()? > before, "stat does not show the write");
        ensure!(cached(here)? == SIZE, "round {round}: {} bytes are cached", cached(here)?);
    }
    ensure!(file.metadata()?.modified()? == fs::metadata(there)?.modified()?);

    // An own write, buffered or committed, must not hide an earlier one of another mount.
    for value in 3..7 {
        open(there)?.write_all_at(&[value], 99_999)?;
        file.write_all_at(&[2], 0)?;
        if value % 2 == 0 {
            file.sync_all()?;
        }
        file.metadata()?;
        file.read_exact_at(&mut byte, 99_999)?;
        ensure!(byte == [value], "read {byte:?} instead of {value}");
    }
    Ok(())
}

/// A rename changes the ctime, like another mount's write whose mtime was set back.
fn own_renames(here: &Path, there: &Path) -> Result<()> {
    let (draft, other_draft) = (here.with_extension("draft"), there.with_extension("draft"));
    // The pages are dropped if the lease expires meanwhile, as it may on a busy machine.
    wait::until("a rename that keeps the pages", || {
        let published = fs::write(&draft, vec![1; SIZE]).and_then(|()| fs::rename(&draft, here));
        match published.map_err(Into::into).and_then(|()| cached(here)) {
            Ok(SIZE) => Ok(()),
            other => Err(format!("cached bytes: {other:?}")),
        }
    })?;

    fs::write(&draft, vec![1; SIZE])?;
    let other = open(&other_draft)?;
    let modified = other.metadata()?.modified()?;
    other.write_all_at(&[2], 0)?;
    other.set_modified(modified)?;
    drop(other);
    fs::rename(&draft, here)?;
    ensure!(fs::read(here)?[0] == 2, "the rename hides another mount's write");
    Ok(())
}

/// Whether `work` succeeds while the mount's process is stopped.
fn needs_no_mount(mount: &Mount, work: impl FnOnce() -> bool + Send) -> Result<bool> {
    let frozen = Frozen::new(mount.pid())?;
    thread::scope(|scope| {
        let work = scope.spawn(work);
        let finished = wait::until("a call without the mount", || {
            work.is_finished().then_some(()).ok_or_else(|| "it is blocked".to_owned())
        });
        drop(frozen);
        Ok(work.join().expect("no panic") && finished.is_ok())
    })
}

/// Reads of the mount's own writes need no request. Those of another mount still arrive.
fn open_reader(mount: &Mount, here: &Path, there: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).create_new(true).open(here)?;
    let read = || {
        let mut byte = [0];
        file.read_exact_at(&mut byte, 5000).map(|()| byte[0]).ok()
    };
    file.write_all_at(&vec![1; SIZE], 0)?;
    file.sync_all()?;
    file.write_all_at(&[2; 8192], 0)?;
    ensure!(file.metadata()?.len() == SIZE as u64);
    ensure!(needs_no_mount(mount, || read() == Some(2))?, "a cached read has asked the mount");
    file.sync_all()?;

    let other = File::options().write(true).open(there)?;
    let overwrite = |value| other.write_all_at(&[value], 5000).and_then(|()| other.sync_all());
    overwrite(3)?;
    ensure!(file.metadata()?.modified()? == other.metadata()?.modified()?);
    ensure!(read() == Some(3), "stat shows a write that read does not");
    overwrite(4)?;
    wait::until("the other mount's write", || match read() {
        Some(4) => Ok(()),
        found => Err(format!("read {found:?}")),
    })?;
    overwrite(5)?;
    ensure!(fs::read(here)?[5000] == 5, "open does not show a synced write");
    Ok(())
}

/// The kernel caches an append at the end that it knows, but another one is committed there.
fn overtaken_append(here: &Path, there: &Path) -> Result<()> {
    let mut file = File::options().read(true).append(true).create_new(true).open(here)?;
    file.write_all(&[1; 8192])?;
    File::options().append(true).open(there)?.write_all(&[2; 8192])?;
    file.sync_all()?;
    let mut found = vec![0; 2 * 8192];
    file.read_exact_at(&mut found, 0)?;
    ensure!(found == fs::read(there)?, "the mounts read different data");
    Ok(())
}

/// `tail -f` polls with `stat` or with `read`.
fn followed_log(here: &Path, there: &Path) -> Result<()> {
    let mut log = File::options().append(true).create_new(true).open(there)?;
    let mut reader = File::open(here)?;
    for number in 0..6 {
        let (line, mut found) = (format!("line {number}\n"), String::new());
        log.write_all(line.as_bytes())?;
        log.sync_all()?;
        ensure!(number % 2 == 0 || reader.metadata()?.len() == log.metadata()?.len());
        reader.read_to_string(&mut found)?;
        ensure!(found == line, "read {found:?} instead of {line:?}");
    }
    Ok(())
}

/// Nothing asks for the mtime before the commit.
fn write_times(here: &Path, there: &Path) -> Result<()> {
    let (file, other) = (open(here)?, open(there)?);
    other.set_modified(SystemTime::now() + Duration::from_secs(3600))?;
    file.write_all_at(b"1", 0)?;
    let written = SystemTime::now();
    file.sync_all()?;
    ensure!(other.metadata()?.modified()? <= written, "the mtime is that of the commit");

    file.write_all_at(b"2", 0)?;
    other.set_modified(SystemTime::UNIX_EPOCH)?;
    file.sync_all()?;
    ensure!(other.metadata()?.modified()? == SystemTime::UNIX_EPOCH, "the commit undid a utime");
    Ok(())
}

/// Overlapping writes around a part boundary and past the end, read back without the page cache.
fn buffered_reads(here: &Path, there: &Path) -> Result<()> {
    const BASE: usize = (4 << 20) - 50_000;
    let (file, mut model) = (open(here)?, vec![9; BASE + 30_000]);
    file.write_all_at(&model, 0)?;
    file.sync_all()?;
    for n in 1..short_or_long(60, 200) {
        let (at, data) = (BASE + n * n * 7919 % 200_000, vec![n as u8; n * 331 % 5000 + 1]);
        file.write_all_at(&data, at as u64)?;
        model.resize(model.len().max(at + data.len()), 0);
        model[at..][..data.len()].copy_from_slice(&data);
        nix::fcntl::posix_fadvise(
            &file,
            0,
            0,
            nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
        )?;
        let mut found = vec![0; model.len() - BASE];
        file.read_exact_at(&mut found, BASE as u64)?;
        ensure!(found == model[BASE..], "after write {n}");
        let is_buffered = n > 5 || fs::metadata(there)?.len() == BASE as u64 + 30_000;
        ensure!(is_buffered, "a read has committed the writes");
    }
    drop(file);
    ensure!(fs::read(there)? == model);
    Ok(())
}
