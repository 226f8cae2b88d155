//! What programs on several nodes rely on: one winner for a name, locks that end with their file,
//! mapped writes, SQLite, and file handles.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use curve_api::file::query;
use curve_e2e::mount::{Mount, attach};
use curve_e2e::node::Node;
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::uncommitted::make_files;
use curve_types::Ino;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::signal::Signal;
use tokio::runtime::Runtime;

const NAME: &str = "shared";

/// A metaserver waits half a second for the unlock of a closed file, so only an earlier refusal is
/// wrong. Without that wait, most rounds are refused.
const LOCKS_END_WITH_THEIR_FILE: &str = r#"
import fcntl, os, signal, struct, time
RANGE = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 1, 0)
def whole(file): fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
def posix(file): fcntl.fcntl(file, fcntl.F_SETLK, RANGE)
def description(file): fcntl.fcntl(file, fcntl.F_OFD_SETLK, RANGE)
def is_free(lock, path):
    with open(path, "r+b") as file:
        try: lock(file)
        except BlockingIOError: return False
    return True
def closed(lock, path):
    with open(path, "wb") as file: lock(file)
def exited(lock, path, end=lambda: os._exit(0)):
    if os.fork() == 0:
        lock(os.open(path, os.O_RDWR | os.O_CREAT))
        end()
    os.wait()
def killed(lock, path): exited(lock, path, lambda: signal.raise_signal(signal.SIGKILL))
for lock in whole, posix, description:
    for number, (end, reader) in enumerate([(e, r) for e in (closed, exited, killed) for r in "abb"]):
        name, began = f"{lock.__name__}{number}", time.monotonic()
        end(lock, f"a/{name}")
        assert is_free(lock, f"{reader}/{name}") or time.monotonic() - began > 0.5, (name, end, reader)
with open("a/duplicated", "wb") as file:
    whole(file)
    os.close(os.dup(file.fileno()))
    assert not is_free(whole, "b/duplicated")
"#;

/// Before Linux 6.16, `munmap` does not wait for the writes.
const MAPPING_OUTLIVES_ITS_DESCRIPTOR: &str = r#"
import ctypes, mmap, os, re, sys
if [int(it) for it in re.findall(r"\d+", os.uname().release)[:2]] < [6, 16]: sys.exit()
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
for number, size in enumerate([4096, 100_000, 1_200_000] * 2):
    if os.fork() == 0:
        file = os.open(f"a/mapped{number}", os.O_RDWR | os.O_CREAT)
        os.ftruncate(file, size)
        at = libc.mmap(None, ctypes.c_size_t(size), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
        os.close(file)
        ctypes.memset(at, 7, size)
        os._exit(0)
    os.wait()
    with open(f"b/mapped{number}", "rb") as file: assert file.read() == b"\7" * size, number
"#;

const SQLITE: &str = r#"
import sqlite3, subprocess, time
def connect(mount):
    database = sqlite3.connect(f"{mount}/db", isolation_level=None, timeout=60)
    database.executescript("pragma journal_mode = wal; pragma synchronous = off")
    return database
def insert(database): database.execute("insert into t values (zeroblob(3000))")
first = connect("a")
first.execute("create table t(data)")
"#;

const SQLITE_TAKES_TURNS: &str = r#"
other = subprocess.Popen(["sqlite3", "-cmd", ".timeout 60000", "b/db", "insert into t values (0)"])
time.sleep(1)
assert other.poll() is None, "two mounts use the index"
for _ in range(3): insert(first)
first.execute("pragma wal_checkpoint(truncate)")
insert(first)
first.close()
assert other.wait() == 0
found = connect("a").execute("select count(*), (select * from pragma_integrity_check) from t").fetchall()
assert found == [(5, "ok")], found
"#;

/// A program that opened its database before an upgrade has SQLite's lock, but not the mount's.
const INDEX_IN_USE_WITHOUT_A_PROBE: &str = r#"
import errno, fcntl, struct
with open("a/old-shm", "w+b") as old, open("b/old-shm", "r+b") as new:
    fcntl.lockf(old, fcntl.LOCK_SH, 1, 128)
    try: fcntl.fcntl(new, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 128, 1, 0))
    except OSError as error: assert error.errno == errno.ENOLCK
    else: assert False, "two mounts use the index"
"#;

const SQLITE_IS_REFUSED: &str = r#"
for seconds_max in 60, 10:
    began = time.monotonic()
    try: connect("b")
    except sqlite3.OperationalError: assert time.monotonic() - began < seconds_max
    else: assert False, "two mounts use the index"
insert(first)
first.close()
assert connect("b").execute("select count(*) from t").fetchall() == [(1,)]
"#;

/// The kernel of the mount `claim` has never seen the inodes whose handles come from `a`.
const HANDLES: &str = r#"
import ctypes, errno, os
libc = ctypes.CDLL(None, use_errno=True)
def handle_of(path):
    handle = (ctypes.c_uint32 * 10)(32)
    assert libc.name_to_handle_at(-100, path.encode(), handle, (ctypes.c_int * 1)(), 0) == 0
    return handle
def reopen(mount, handle): return libc.open_by_handle_at(os.open(mount, 0), handle, os.O_RDONLY)
def is_stale(mount, handle): return reopen(mount, handle) < 0 and ctypes.get_errno() == errno.ESTALE
os.makedirs("a/volume/one/two")
for path in "a/volume/one/file", "a/volume/removed", "a/outside":
    with open(path, "w") as file: file.write(path)
removed = handle_of("a/volume/removed")
os.unlink("a/volume/removed")
assert is_stale("claim", removed)
for mount, top in ("b", "b/volume"), ("claim", "claim"):
    assert os.read(reopen(mount, handle_of("a/volume/one/file")), 99) == b"a/volume/one/file"
    directory = reopen(mount, handle_of("a/volume/one/two"))
    assert os.readlink(f"/proc/self/fd/{directory}") == os.path.realpath(top) + "/one/two"
assert is_stale("claim", handle_of("a/outside")) and is_stale("claim", handle_of("a/names"))
"#;

fn python(directory: &Directory, script: &str) -> Result<()> {
    directory.bash(&format!("python3 - <<'END'\n{script}\nEND")).map(drop)
}

fn start(directory: &Directory) -> Result<(Playground, [Mount; 2])> {
    let playground = Playground::start_with_bucket(directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let mount = |at: &str| Mount::new(&playground, NAME, directory.path.join(at));
    let mounts = [mount("a")?, mount("b")?];
    Ok((playground, mounts))
}

#[test]
fn programs_on_two_mounts_get_right_results() -> Result<()> {
    let directory = Directory::create("shared-files")?;
    let (playground, mounts) = start(&directory)?;
    names_are_committed_before_the_reply(&playground, &mounts[0])?;
    python(&directory, LOCKS_END_WITH_THEIR_FILE)?;
    python(&directory, MAPPING_OUTLIVES_ITS_DESCRIPTOR)?;
    python(&directory, &[SQLITE, SQLITE_TAKES_TURNS].concat())?;
    python(&directory, INDEX_IN_USE_WITHOUT_A_PROBE)?;
    handles_resolve_within_the_volume(&playground, &directory)?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
#[ignore = "long: half a minute"]
fn a_database_in_wal_mode_is_refused_while_another_mount_keeps_it_open() -> Result<()> {
    let directory = Directory::create("sqlite-refused")?;
    let (playground, mounts) = start(&directory)?;
    python(&directory, &[SQLITE, SQLITE_IS_REFUSED].concat())?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Stops the mount after each call, and compares the stored directory with the one that it shows.
fn names_are_committed_before_the_reply(playground: &Playground, mount: &Mount) -> Result<()> {
    let at = mount.at.join("names");
    fs::create_dir(&at)?;
    let (runtime, ino) = (Runtime::new()?, Ino(at.metadata()?.ino()));
    let observer =
        runtime.block_on(async { attach(&playground.mds()?, NAME, "observer").await })?;
    let calls: [fn(&Path, &Path) -> io::Result<()>; 7] = [
        |_, new| fs::create_dir(new),
        |_, new| File::create_new(new).map(drop),
        |old, new| symlink(old, new),
        |old, new| fs::hard_link(old, new),
        |old, new| Ok(renameat2(AT_FDCWD, old, AT_FDCWD, new, RenameFlags::RENAME_NOREPLACE)?),
        |old, new| fs::rename(old, new),
        |old, _| fs::remove_file(old),
    ];
    for (number, call) in calls.into_iter().enumerate() {
        // These earn the delegation.
        make_files(&at, &number.to_string(), 5)?;
        call(&at.join(format!("{number} 0")), &at.join(format!("won {number}")))?;
        let frozen = Frozen::new(mount.pid())?;
        let inodes = runtime.block_on(observer.query(ino.partition(), query::Inodes(ino)))?;
        drop(frozen);
        let stored = inodes.ok().and_then(|all| all.first().copied()).context("the directory")?;
        let shown = at.metadata()?;
        let shown_ns = shown.mtime() * 1_000_000_000 + shown.mtime_nsec();
        ensure!(stored.modified_ns == shown_ns, "call {number} returned before its commit");
    }
    Ok(())
}

fn handles_resolve_within_the_volume(playground: &Playground, directory: &Directory) -> Result<()> {
    directory.bash("mkdir a/volume; $CURVE fs quota shared /volume --size 1Gi")?;
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let node = Node::create(directory)?;
    let (mut holder, mut agent) = (node.start_holder()?, node.start_agent()?);
    // Attaching a volume gives the agent the cluster's connection.
    playground.curve(&["volume", "attach", "data", "--state-dir", &node.at("")])?;
    symlink(node.mount_directory("claim", "/volume", &[])?, directory.path.join("claim"))?;
    python(directory, HANDLES)?;
    node.unmount("claim")?;
    node.detach_all()?;
    agent.end(Signal::SIGTERM)?;
    holder.end(Signal::SIGTERM).map(drop)
}
