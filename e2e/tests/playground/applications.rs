//! Runs demanding applications on two mounts of a file system while cluster processes are killed.

use std::fs::{self, File};
use std::ops::RangeFrom;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_e2e::length::{is_long, short_or_long};
use curve_e2e::mount::Mount;
use curve_e2e::node::Process;
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::postgres::Postgres;
use curve_e2e::s3_proxy::S3Proxy;
use curve_e2e::s3_server::{KEYS, S3Server, create_file_system};
use curve_e2e::wait;
use curve_types::{ChunkIndex, ChunkKey, Ino, chunk_shard};
use serde_json::Value;
use xtask::crates;
use xtask::paths::Paths;

/// Enables all fsx operations, on a file of a few blocks.
const FSX_CONFIG: &str = "
flen = 10000000
[opsize]
max = 1000000
[weights]
close_open = 1
copy_file_range = 1
fdatasync = 1
fsync = 1
invalidate = 1
mapread = 1
mapwrite = 1
posix_fallocate = 1
punch_hole = 1
read = 1
sendfile = 1
truncate = 1
write = 1
";
/// Operations on each mount. The long form takes about ten minutes.
const FSX_OPERATIONS: (u32, u32) = (100, 40_000);
/// The pool needs space for the data that fsx overwrites in 400 seconds.
const DEVICE_SIZE: (&str, &str) = ("512Mi", "13Gi");
/// The stressors of stress-ng's `filesystem` class that use the directory they are given.
const STRESSORS: &str = "access chdir chmod chown copy-file dentry dir dirdeep dirmany fallocate fcntl \
    filename flock fpunch hdd iomix locka lockf lockofd mknod open rename sync-file touch utime xattr";
/// Each stressor of the short form stops after this many operations. One operation of some takes very
/// long, so the timeout interrupts them, which is no failure.
const STRESS_OPERATIONS: u32 = 20;
const STRESS_SHORT: &str = "--timeout=3 --chdir-dirs=64 --dir-dirs=64 --dentries=16 --open-max=32 \
    --copy-file-bytes=128M --fallocate-bytes=1M --hdd-bytes=1M --iomix-bytes=1M --sync-file-bytes=1M";
/// The link stressors create and remove 8,192 names regardless of the timeout.
const STRESS_LONG: &str = "--timeout=15 --link=1 --symlink=1";
/// A crate that Curve depends on, and the directory of jemalloc's source in it.
const C_PROJECT: (&str, &str) = ("tikv-jemalloc-sys", "jemalloc");
/// Commits jemalloc's source (`$1`) in `$2`, clones it into the mount (`$3`), builds and runs it.
const BUILD_JEMALLOC: &str = r#"
    cp -r "$1" "$2"; cp "$1/../configure/configure" "$2"; cd "$2"
    git init -q; git add -f .; git -c user.name=test -c user.email=test@localhost commit -qm all
    git clone -q --no-local "$2" "$3"; cd "$3"; git fsck --full
    sh configure --with-version=5.3.0-0-g0 --disable-cxx CFLAGS='-O0 -g0' >/dev/null
    make -sj2 build_lib_shared
    make -q build_lib_shared; git diff --exit-code
    MALLOC_CONF=stats_print:true LD_PRELOAD="$3/lib/libjemalloc.so" /bin/true 2>&1"#;
/// The same steps with a library of ten functions.
const BUILD_SMALL: &str = r#"
    mkdir "$2"; cd "$2"
    for n in 0 1 2 3 4 5 6 7 8 9; do echo "int f$n(void) { return $n; }" >f$n.c; done
    echo 'int puts(const char *), f9(void); int main(void) { f9() == 9 && puts("it runs"); }' >main.c
    printf 'main: main.o libf.so\nlibf.so: $(patsubst %%.c,%%.o,$(wildcard f?.c))\n' >Makefile
    printf '\t$(CC) -shared -o $@ $^\n' >>Makefile
    git init -q; git add -f .; git -c user.name=test -c user.email=test@localhost commit -qm all
    git clone -q --no-local "$2" "$3"; cd "$3"; git fsck --full
    make -sj2 CFLAGS=-fPIC
    make -q; git diff --exit-code
    LD_LIBRARY_PATH=. ./main"#;
const S3_ADDRESSES: [&str; 2] = ["127.0.0.1:19010", "127.0.0.1:19011"];
/// In the long form, the pause between a healthy cluster and the next kill.
const KILL_PAUSE: Duration = Duration::from_secs(15);
/// Transactions to commit before PostgreSQL is killed; enough for some cluster processes to be
/// killed meanwhile.
const TRANSACTIONS: usize = 300;

#[test]
fn applications_find_what_they_wrote_while_processes_die() -> Result<()> {
    let directory = Directory::create("applications")?;
    let server = S3Server::start(&directory.path, S3_ADDRESSES[0], KEYS)?;
    let size = short_or_long(DEVICE_SIZE.0, DEVICE_SIZE.1);
    let args = ["--device-size", size, "--mds", "1", "--metaservers", "3"];
    let playground = Playground::start(&directory, &args)?;
    playground.curve(&["fs", "create", "pool"])?;
    playground.curve(&["fs", "create", "secret", "--encrypted"])?;
    let secret = Mount::new(&playground, "secret", directory.path.join("secret"))?;
    let proxy = create_in_bucket(&playground, &server, "bucket")?;
    let bucket = Mount::new(&playground, "bucket", directory.path.join("bucket"))?;
    run_all(&playground, &directory.path, "pool", &[&bucket.at, &secret.at])?;
    proxy.ensure_harmful()?;
    playground.curve(&["fs", "check", "bucket"])?;
    playground.curve(&["fs", "check", "secret"])?;
    [bucket, secret].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
#[ignore = "long: half an hour"]
fn so_they_do_in_buckets_of_two_servers_that_answer_wrongly() -> Result<()> {
    let directory = Directory::create("buckets")?;
    let playground = Playground::start_with_files(&directory)?;
    let servers = [
        ("in-minio", S3Server::start_minio as fn(&_, &_, [&_; 2]) -> _),
        ("in-versitygw", S3Server::start),
    ];
    for ((name, start), address) in servers.into_iter().zip(S3_ADDRESSES) {
        let at = directory.path.join(name);
        let server = start(&at, address, KEYS)?;
        let proxy = create_in_bucket(&playground, &server, name)?;
        run_all(&playground, &at, name, &[])?;
        proxy.ensure_harmful()?;
    }
    playground.stop()
}

/// Creates a bucket and a file system of the same name, which accesses it through the
/// fault-injecting proxy.
fn create_in_bucket(playground: &Playground, server: &S3Server, name: &str) -> Result<S3Proxy> {
    server.make_bucket(name)?;
    // The proxy injects a fault into one request in N, and each fault costs up to a second. The
    // short form makes few requests and must still hit every kind of fault.
    let proxy = S3Proxy::start(&server.address, short_or_long(10, 50), 1)?;
    create_file_system(playground, name, &proxy.endpoint())?;
    Ok(proxy)
}

/// Runs all applications on two new mounts of a file system. fsx also runs on the `more` mounts.
fn run_all(playground: &Playground, directory: &Path, name: &str, more: &[&Path]) -> Result<()> {
    let mount = |at| Mount::new(playground, name, directory.join(at));
    let (one, other, mut turns) = (mount("1")?, mount("2")?, 0..);
    let mut with_kills = |what: &str, work: &dyn Fn() -> Result<()>| {
        let (began, is_over) = (Instant::now(), AtomicBool::new(false));
        let ran = thread::scope(|scope| {
            let killing = scope.spawn(|| kill_servers(playground, name, &mut turns, &is_over));
            let ran = work();
            is_over.store(true, Ordering::Relaxed);
            killing.join().expect("no panic").and(ran)
        });
        println!("{what} in {name}: {:.0?}", began.elapsed());
        ran.with_context(|| format!("{what} in {name}"))
    };
    with_kills("fsx", &|| exercise(directory, &[&[&*one.at, &other.at], more].concat()))?;
    with_kills("stress-ng", &|| stress(&one.at))?;
    with_kills("SQLite", &|| share_a_database(&one.at, &other.at))?;
    with_kills("git and make", &|| clone_and_build(directory, &one.at))?;
    if is_long() {
        with_kills("PostgreSQL", &|| recover_a_database(directory, &one.at, &other.at))?;
    }
    playground.curve(&["fs", "check", name])?;
    [one, other].into_iter().try_for_each(Mount::unmount)
}

/// Kills the leader of the file system's root partition, and the chunkserver whose turn it is. The
/// long form repeats that until the application is over.
fn kill_servers(
    playground: &Playground,
    name: &str,
    turns: &mut RangeFrom<u32>,
    is_over: &AtomicBool,
) -> Result<()> {
    for turn in turns {
        let leader = wait::until("a leader", || {
            leader_of_root(playground, name).map_err(|error| error.to_string())
        })?;
        playground.kill_children(&[&leader, &format!("chunkserver-{}", turn % 3)])?;
        playground.wait_healthy()?;
        let next = Instant::now() + KILL_PAUSE;
        while Instant::now() < next {
            if !is_long() || is_over.load(Ordering::Relaxed) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(())
}

/// Returns the leader of the root partition. Relies on copysets being listed in shard order, which
/// is true until one is split.
fn leader_of_root(playground: &Playground, name: &str) -> Result<String> {
    let ask = |args: &[&str]| -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&playground.curve(&[args, &["-o", "json"]].concat())?)?)
    };
    let volume = ask(&["fs", "show", name])?[0]["id"].as_str().context("an id")?.parse()?;
    let shard = chunk_shard(ChunkKey { volume, index: ChunkIndex(Ino::ROOT.partition().into()) });
    let (copysets, mut end) = (ask(&["copyset", "list"])?, 0);
    let found = copysets.iter().filter(|copyset| copyset["pool"] == "metadata").find(|copyset| {
        end += copyset["shards"].as_u64().unwrap_or(0);
        u64::from(shard.0) < end
    });
    let replicas =
        found.and_then(|copyset| copyset["replicas"].as_array()).context("its copyset")?;
    let leader = replicas.iter().find(|replica| replica["leader"] == true);
    Ok(leader.and_then(|leader| leader["name"].as_str()).context("it has no leader")?.to_owned())
}

/// Runs stress-ng with `--verify`, so that each stressor checks the results of its system calls.
fn stress(mount: &Path) -> Result<()> {
    let at = mount.join("stress");
    fs::create_dir(&at)?;
    let mut stressors = Vec::new();
    for name in STRESSORS.split_whitespace() {
        stressors.push(format!("--{name}=1"));
        stressors.extend((!is_long()).then(|| format!("--{name}-ops={STRESS_OPERATIONS}")));
    }
    let path = format!("--temp-path={}", at.display());
    let mut args = vec![&*path, "--verify"];
    args.extend(short_or_long(STRESS_SHORT, STRESS_LONG).split_whitespace());
    args.extend(stressors.iter().map(String::as_str));
    run("stress-ng", &args)?;
    Ok(fs::remove_dir_all(at)?)
}

/// Runs one fsx on each mount. fsx verifies every read against its earlier writes, using all the IO
/// methods that it supports.
fn exercise(directory: &Path, mounts: &[&Path]) -> Result<()> {
    let operations = short_or_long(FSX_OPERATIONS.0, FSX_OPERATIONS.1).to_string();
    let program = crates::FSX.install(&Paths::from_env()?)?;
    let config = directory.join("fsx.toml");
    fs::write(&config, FSX_CONFIG)?;
    let mut running = Vec::new();
    for (seed, mount) in mounts.iter().enumerate() {
        let said = directory.join(format!("fsx.{seed}.log"));
        let (log, file) = (File::create(&said)?, mount.join(format!("fsx.{seed}")));
        let mut fsx = Command::new(&program);
        fsx.arg("-f").arg(&config).args(["-S", &seed.to_string(), "-P"]).arg(directory);
        fsx.args(["-N", &operations]).arg(&file).stdout(log.try_clone()?).stderr(log);
        running.push((Process(fsx.spawn()?), said));
    }
    for (mut fsx, said) in running {
        ensure!(fsx.0.wait()?.success(), "fsx failed: {}", fs::read_to_string(said)?);
    }
    Ok(())
}

/// SQLite relies on byte-range locks, and on seeing the writes made under the previous lock.
fn share_a_database(here: &Path, there: &Path) -> Result<()> {
    let timeout = format!(".timeout {}", wait::deadline().as_millis());
    let sqlite = |mount: &Path, statement: &str| {
        let database = mount.join("shared.db");
        run("sqlite3", &["-bail", "-cmd", &timeout, &database.to_string_lossy(), statement])
    };
    sqlite(here, "create table t(id integer primary key, writer integer)")?;
    let (writers, inserts) = ([here, there, here, there], short_or_long(5, 25));
    thread::scope(|scope| {
        let write = |(number, mount)| {
            let insert = format!("insert into t(writer) values({number})");
            (0..inserts).try_for_each(|_| sqlite(mount, &insert).map(drop))
        };
        let writing: Vec<_> = writers
            .into_iter()
            .enumerate()
            .map(|writer| scope.spawn(move || write(writer)))
            .collect();
        writing.into_iter().try_for_each(|writing| writing.join().expect("no panic"))
    })?;
    let found = sqlite(there, "select count(*) from t group by writer; pragma integrity_check")?;
    ensure!(found == format!("{inserts}\n").repeat(writers.len()) + "ok\n", "{found}");
    Ok(())
}

/// git and linkers use mmap, `configure` creates and removes thousands of files, and `make` relies
/// on modification times.
fn clone_and_build(directory: &Path, mount: &Path) -> Result<()> {
    let source = if is_long() { jemalloc_source()? } else { PathBuf::new() };
    let (script, output) =
        short_or_long((BUILD_SMALL, "it runs"), (BUILD_JEMALLOC, "End jemalloc statistics"));
    let paths = [source, directory.join("origin"), mount.join("clone")];
    let [source, origin, clone] = paths.map(|path| path.display().to_string());
    let said = run("sh", &["-ec", script, "sh", &source, &origin, &clone])?;
    ensure!(said.contains(output), "what was built does not run: {said}");
    Ok(())
}

fn jemalloc_source() -> Result<PathBuf> {
    let manifest = Paths::from_env()?.repo.join("Cargo.toml").display().to_string();
    let host = run("rustc", &["--print", "host-tuple"])?;
    let args = ["metadata", "--format-version=1", "--locked", "--filter-platform", host.trim()];
    let all = run("cargo", &[&args[..], &["--manifest-path", &manifest]].concat())?;
    let all: Value = serde_json::from_str(&all)?;
    let mut packages = all["packages"].as_array().into_iter().flatten();
    let found = packages.find(|package| package["name"] == C_PROJECT.0);
    let found = found.and_then(|package| package["manifest_path"].as_str()).context(C_PROJECT.0)?;
    Ok(Path::new(found).with_file_name(C_PROJECT.1))
}

/// Kills PostgreSQL under load and recovers it through another mount, as after a move to another
/// node.
fn recover_a_database(directory: &Path, here: &Path, there: &Path) -> Result<()> {
    let postgres = Postgres::new(directory)?;
    let (mut server, mut load) = postgres.start_under_load(&here.join("postgres"), TRANSACTIONS)?;
    server.0.kill()?;
    server.0.wait()?;
    // pgbench's clients lose their connections and exit.
    load.0.wait()?;

    let server = postgres.serve(&there.join("postgres"))?;
    postgres.check_balances()?;
    let kept = postgres.committed()?;
    let acknowledged = postgres.acknowledged()?;
    ensure!(
        acknowledged >= TRANSACTIONS && kept >= acknowledged,
        "{kept} of {acknowledged} are left"
    );
    drop(server);
    Ok(())
}
