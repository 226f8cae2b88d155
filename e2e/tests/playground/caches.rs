//! Tests the caches of mounts, their kernels and metaservers: validity and memory use.

use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use curve_api::file::BATCH_MUTATIONS_MAX;
use curve_api::file::mutation::{self, Mutation};
use curve_api::proto::MakeFile;
use curve_e2e::metrics::{Exposition, scrape};
use curve_e2e::mount::{Mount, attach};
use curve_e2e::playground::{Directory, Playground, memory_peak, run};
use curve_e2e::wait;
use curve_types::Ino;
use curve_wire::pki::Role;
use futures::{StreamExt, TryStreamExt, stream};
use nix::libc::S_IFREG;
use nix::unistd::Pid;
use tokio::runtime::Runtime;

const NAME: &str = "models";
const MEMORY: u64 = 256 << 20;
/// The memory that docs/file-systems.md recommends for a metaserver.
const METASERVER_MEMORY: u64 = 512 << 20;
/// Files in one directory, unless `CURVE_FILES` is set: more than a mount can cache in `MEMORY`.
const FILES: usize = 40_000;
/// Together, the writers write more data than a mount may buffer.
const WRITERS: u8 = 24;
const WRITTEN_MIB: usize = 14;

#[test]
#[ignore = "long"]
fn mounts_remember_what_the_docs_say_within_their_memory() -> Result<()> {
    let directory = Directory::create("caches")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let mount = |at: &str, options: &[&str]| {
        Mount::with_options(&playground, NAME, directory.path.join(at), options)
    };
    ensure!(mount("small", &["--memory", "1Mi"]).is_err());
    let cgroup = Cgroup::create(MEMORY + MEMORY / 10)?;
    let one = mount("one", &["--memory", &MEMORY.to_string()])?;
    fs::write(cgroup.0.join("cgroup.procs"), one.pid().to_string())?;
    let other = mount("other", &["--options", "noatime"])?;
    let lazy = mount("lazy", &["--options", "ro,actimeo=5"])?;
    let strict = mount("strict", &["--options", "strictatime"])?;
    let writing = mount("writing", &["--options", "actimeo=5"])?;
    listed(&playground, &one.at, &other.at)?;
    looked_up(&playground, &one.at, &other.at)?;
    accessed(&one.at, &other.at, &strict.at)?;
    kept(&one, &other.at)?;
    late(&one.at, &lazy.at)?;
    replaced(&one.at, &writing.at)?;
    many_files(&one.at)?;
    // Before the long files fill the pool so far that writes become synchronous.
    room_is_made(&one.at, &other.at)?;
    long_files(&one.at)?;
    let peak = memory_peak(one.pid())?;
    println!("the mount took {} MiB", peak >> 20);
    ensure!(peak <= MEMORY, "the mount took {peak} bytes");
    metaservers_are_small(&playground)?;
    [one, other, lazy, strict, writing].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Creates the entries with a mount's mutations, but bypasses the kernel, which serializes creates
/// in a directory.
#[test]
#[ignore = "long: half an hour or more"]
fn a_directory_has_ten_million_entries() -> Result<()> {
    const ENTRIES: usize = 10_000_000;
    const COMMANDS_AT_ONCE: usize = 16;
    let directory = Directory::create("entries")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let began = Instant::now();
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let files = &attach(&mds, NAME, "maker").await?;
        let make = |number: usize| {
            let (parent, name) = (Ino::ROOT.0, number.to_string().into());
            let args = MakeFile { parent, name, mode: S_IFREG | 0o644, ..MakeFile::default() };
            Mutation::new(mutation::Make(args))
        };
        let firsts = stream::iter((0..ENTRIES).step_by(BATCH_MUTATIONS_MAX)).map(Ok);
        let made = firsts.try_for_each_concurrent(COMMANDS_AT_ONCE, |first| async move {
            let changes = (first..ENTRIES).take(BATCH_MUTATIONS_MAX).map(make).collect();
            let responses = files.send_batch(Ino::ROOT.partition(), None, changes).await?;
            ensure!(responses.iter().all(|response| response.result.is_ok()), "{responses:?}");
            Ok(())
        });
        made.await
    })?;
    println!("made in {:.0?}", began.elapsed());

    let options = ["--memory", &MEMORY.to_string()];
    let mount = Mount::with_options(&playground, NAME, directory.path.join("mount"), &options)?;
    let (at, began) = (|number: usize| mount.at.join(number.to_string()), Instant::now());
    ensure!(File::create_new(at(ENTRIES / 2)).is_err(), "it is there");
    fs::write(at(ENTRIES), "last")?;
    fs::rename(at(ENTRIES), at(7))?;
    ensure!(fs::read(at(7))? == b"last" && !at(ENTRIES).exists());
    println!("used in {:.0?}", began.elapsed());
    let mut times = vec![0u8; ENTRIES];
    for entry in fs::read_dir(&mount.at)? {
        times[entry?.file_name().to_string_lossy().parse::<usize>()?] += 1;
    }
    ensure!(times.iter().all(|times| *times == 1), "not each is listed once");
    let peak = memory_peak(mount.pid())?;
    println!("listed in {:.0?}; the mount took {} MiB", began.elapsed(), peak >> 20);
    ensure!(peak <= MEMORY, "see above");
    metaservers_are_small(&playground)?;
    mount.unmount()?;
    playground.stop()
}

/// A cgroup whose processes are killed if they exceed its memory limit.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(bytes: u64) -> Result<Self> {
        let (root, limit) = match Path::new("/sys/fs/cgroup/memory") {
            first_version if first_version.is_dir() => (first_version, "memory.limit_in_bytes"),
            _ => (Path::new("/sys/fs/cgroup"), "memory.max"),
        };
        let cgroup = Self(root.join(format!("curve-caches-{}", std::process::id())));
        fs::create_dir(&cgroup.0).context("make a cgroup")?;
        fs::write(cgroup.0.join(limit), bytes.to_string()).context("limit its memory")?;
        Ok(cgroup)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// A repeated `ls -l` sends no queries to the metaservers, but a listing after a change shows it.
fn listed(playground: &Playground, here: &Path, there: &Path) -> Result<()> {
    const LISTED: usize = 2500;
    let [ours, theirs] = [here, there].map(|at| at.join("listed"));
    fs::create_dir(&theirs)?;
    (0..LISTED).try_for_each(|n| File::create_new(theirs.join(n.to_string())).map(drop))?;
    let list = || run("ls", &["-l", &ours.to_string_lossy()]);
    let questions = || questions(playground);
    let (began, before, first) = (Instant::now(), questions()?, list()?);
    ensure!(questions()? > before && first.lines().count() == 1 + LISTED);
    // Retry: a lease may expire on a busy machine, and background tasks send occasional queries.
    loop {
        let before = questions()?;
        ensure!(list()? == first, "the listing is another");
        if questions()? == before {
            break;
        }
        ensure!(began.elapsed() < wait::deadline(), "each listing asks the metaservers");
    }
    fs::set_permissions(theirs.join("7"), Permissions::from_mode(0o707))?;
    ensure!(list()?.matches("-rwx---rwx").count() == 1, "it shows the old mode");
    // Rename through the other mount, then through this one, which soon acquires a delegation.
    for (round, at) in [&theirs, &ours, &ours, &ours, &ours, &ours, &theirs].into_iter().enumerate()
    {
        let (old, new) = (round.to_string(), format!("renamed {round}"));
        fs::rename(at.join(&old), at.join(&new))?;
        let names = fs::read_dir(&ours)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<Result<Vec<_>>>()?;
        let has = |name: &str| names.iter().any(|found| found == name);
        ensure!(names.len() == LISTED && has(&new) && !has(&old), "{new} is not listed");
    }
    Ok(())
}

/// Statahead: many lookups in a directory do not need a query each, and changes invalidate the
/// prefetched entries.
fn looked_up(playground: &Playground, here: &Path, there: &Path) -> Result<()> {
    const NAMES: usize = 1500;
    // Retry in a new directory each time, because a lease may expire on a busy machine.
    for attempt in 0..5 {
        let [ours, theirs] = [here, there].map(|at| at.join(format!("looked up {attempt}")));
        fs::create_dir(&ours)?;
        (0..NAMES + 2).try_for_each(|n| File::create_new(ours.join(n.to_string())).map(drop))?;
        let len = |n: usize| fs::metadata(theirs.join(n.to_string())).map(|found| found.len());
        let before = questions(playground)?;
        (0..NAMES).try_for_each(|n| len(n).map(drop))?;
        let asked = questions(playground)? - before;
        fs::write(ours.join(NAMES.to_string()), "changed")?;
        ensure!(len(NAMES)? == 7, "it shows the old size");
        fs::remove_file(ours.join((NAMES + 1).to_string()))?;
        ensure!(len(NAMES + 1).is_err(), "it shows what was removed");
        if asked < NAMES as f64 / 4.0 {
            return Ok(());
        }
    }
    bail!("most names are asked for one by one")
}

/// The first read after a change updates the atime, but not the ctime.
fn accessed(here: &Path, without_atime: &Path, strict: &Path) -> Result<()> {
    let [ours, theirs] = [here, without_atime].map(|at| at.join("read"));
    let times = |path: &Path| fs::metadata(path).and_then(|m| Ok((m.accessed()?, m.ctime_nsec())));
    fs::write(&ours, "bytes")?;
    let before = times(&ours)?;
    fs::read(&theirs)?;
    ensure!(times(&theirs)? == before);
    fs::read(&ours)?;
    let after = times(&ours)?;
    ensure!(after.0 > before.0 && after.1 == before.1, "{before:?}, then {after:?}");
    wait::until("the other mount to see it", || match times(&theirs) {
        Ok(found) if found == after => Ok(()),
        found => Err(format!("{found:?}")),
    })?;
    fs::read(&ours)?;
    ensure!(times(&ours)? == after, "nothing has changed since");
    fs::read(strict.join("read"))?;
    ensure!(times(&strict.join("read"))?.0 > after.0, "with strictatime, each read counts");
    Ok(())
}

/// The page cache keeps a file's data until the file changes, and is invalidated even if the size
/// and mtime stay the same.
fn kept(mount: &Mount, there: &Path) -> Result<()> {
    const LEN: usize = 8 << 20;
    let given = || -> Result<usize> {
        let counts = fs::read_to_string(format!("/proc/{}/io", mount.pid()))?;
        Ok(counts
            .lines()
            .find_map(|line| line.strip_prefix("wchar: "))
            .context("wchar")?
            .parse()?)
    };
    let (ours, theirs) = (mount.at.join("kept"), File::create(there.join("kept"))?);
    let modified = theirs.metadata()?.modified()?;
    for bytes in [vec![1; LEN], vec![2; LEN]] {
        theirs.write_all_at(&bytes, 0)?;
        theirs.set_modified(modified)?;
        ensure!(fs::read(&ours)? == bytes, "it has the old bytes");
        let before = given()?;
        ensure!(
            fs::read(&ours)? == bytes && given()? - before < LEN / 2,
            "the page cache was not used"
        );
    }
    Ok(())
}

/// With `actimeo`, names and attributes may be stale, but file data is as consistent as without it.
fn late(here: &Path, lazy: &Path) -> Result<()> {
    let [ours, theirs] = [here, lazy].map(|at| at.join("late"));
    fs::write(&ours, "short")?;
    ensure!(fs::read(&theirs)? == b"short" && fs::metadata(&theirs)?.len() == 5);
    fs::write(&ours, "a bit longer")?;
    ensure!(fs::metadata(&theirs)?.len() == 5, "the kernel has asked");
    ensure!(fs::read(&theirs)? == b"a bit longer");
    fs::remove_file(&ours)?;
    wait::until(
        "the name to go",
        || {
            if theirs.exists() { Err("it is there".into()) } else { Ok(()) }
        },
    )
}

/// With `actimeo`, opening a path for writing gets the file that currently has that name.
fn replaced(here: &Path, lazy: &Path) -> Result<()> {
    fs::write(lazy.join("log"), "old")?;
    fs::rename(here.join("log"), here.join("log.1"))?;
    fs::write(lazy.join("log"), "new")?;
    ensure!(fs::read(here.join("log.1"))? == b"old" && fs::read(here.join("log"))? == b"new");
    Ok(())
}

fn many_files(at: &Path) -> Result<()> {
    let count = std::env::var("CURVE_FILES").map_or(Ok(FILES), |text| text.parse());
    let (count, began) = (count.context("CURVE_FILES is no number")?, Instant::now());
    fs::create_dir(at.join("many"))?;
    (0..count).try_for_each(|n| File::create_new(at.join(format!("many/{n}"))).map(drop))?;
    let made = began.elapsed();
    ensure!(fs::read_dir(at.join("many"))?.count() == count);
    println!("{count} files: made in {made:?}, listed in {:?}", began.elapsed() - made);
    Ok(())
}

fn long_files(at: &Path) -> Result<()> {
    let path = |number: u8| at.join(format!("long {number}"));
    let files =
        (0..WRITERS).map(|number| File::create(path(number))).collect::<Result<Vec<_>, _>>()?;
    let write = |number: u8| {
        let mut file = &files[usize::from(number)];
        Ok((0..WRITTEN_MIB).try_for_each(|_| file.write_all(&vec![number; 1 << 20]))?)
    };
    let read = |number: u8| {
        let (mut file, mut found) = (File::open(path(number))?, vec![0; 1 << 20]);
        for _ in 0..WRITTEN_MIB {
            file.read_exact(&mut found)?;
            ensure!(found == vec![number; 1 << 20]);
        }
        Ok(())
    };
    for work in [&write as &(dyn Fn(u8) -> Result<()> + Sync), &read] {
        thread::scope(|scope| {
            let all: Vec<_> =
                (0..WRITERS).map(|number| scope.spawn(move || work(number))).collect();
            all.into_iter().try_for_each(|one| one.join().expect("no panic"))
        })?;
    }
    Ok(())
}

/// Idle open files do not monopolize the write buffer. Only for `--long`.
fn room_is_made(here: &Path, there: &Path) -> Result<()> {
    const LEN: u64 = MEMORY / 16;
    let names = ["idle", "also idle", "busy"];
    let files = names.map(|name| File::create(here.join(name)));
    let mut files = files.into_iter().collect::<Result<Vec<_>, _>>()?;
    files[..2].iter_mut().try_for_each(|file| file.write_all(&vec![1; LEN as usize]))?;
    thread::sleep(Duration::from_millis(1100));
    files[2].write_all(b"x")?;
    let began = Instant::now();
    wait::until("idle files to be uploaded", || {
        let lens = names.map(|name| fs::metadata(there.join(name)).map_or(0, |found| found.len()));
        if lens == [LEN, LEN, 1] { Ok(()) } else { Err(format!("{lens:?}")) }
    })?;
    // That is well below the age at which dirty data is written back anyway.
    ensure!(began.elapsed() < Duration::from_secs(8), "the uploads took {:?}", began.elapsed());
    Ok(())
}

/// The name, process id and metrics of each metaserver.
fn metaservers(playground: &Playground) -> Result<Vec<(String, Pid, Exposition)>> {
    let (tls, ports) = (playground.dir().join("tls/admin"), playground.ports()?);
    let all = playground.pids()?.into_iter().filter(|(name, _)| name.starts_with("meta"));
    all.map(|(name, pid)| {
        let port = ports.iter().find(|port| port.process == name && port.kind == "metrics");
        let metrics = scrape(port.context("its port")?.address, Role::Chunkserver, &tls)?;
        Ok((name, Pid::from_raw(pid), metrics))
    })
    .collect()
}

/// The total number of queries that the metaservers have received.
fn questions(playground: &Playground) -> Result<f64> {
    let all = metaservers(playground)?.into_iter();
    let all = all.map(|(_, _, metrics)| metrics.sum("curve_metaserver_questions_total", ""));
    all.sum::<Option<f64>>().context("a count of questions")
}

fn metaservers_are_small(playground: &Playground) -> Result<()> {
    for (name, pid, found) in metaservers(playground)? {
        let [hits, misses] = ["hits", "misses"]
            .map(|what| found.sum(&format!("curve_metaserver_cache_{what}_total"), ""));
        let peak = memory_peak(pid)?;
        println!("{name} took {} MiB; its cache had {hits:?} hits, {misses:?} misses", peak >> 20);
        // Hits and misses are both 0 while all records are still in the memtable.
        ensure!(peak <= METASERVER_MEMORY && hits >= misses && misses.is_some(), "see above");
    }
    Ok(())
}
