//! Less common system calls through two mounts of one file system, and the behavior of mounts that
//! are idle, stopped or over quota.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_api::file::{ENTRIES_MAX, LEASE};
use curve_e2e::mount::{Mount, fence_only_mount};
use curve_e2e::playground::{Directory, Frozen, Playground, Running, run};
use curve_e2e::uncommitted::{Uncommitted, make_files};
use curve_e2e::wait;
use curve_types::Ino;
use nix::fcntl::{AT_FDCWD, FallocateFlags, FcntlArg, RenameFlags, fallocate, fcntl, renameat2};
use nix::libc;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Whence, close, lseek};
use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
use serde_json::Value;

const NAME: &str = "models";
const BLOCK: i64 = 4 << 20;
const GIB: i64 = 1 << 30;
/// Each second, the periodic tasks of an idle mount wake its threads less often than this.
const WAKEUPS_MAX: u64 = 20;

/// Writes `mapped` at an offset of a file through `mmap`.
const WRITE_MAPPED: &str = "
import mmap, sys
with open(sys.argv[1], 'r+b') as file, mmap.mmap(file.fileno(), 0) as memory:
    at = int(sys.argv[2])
    memory[at:at + 6] = b'mapped'
";
/// Succeeds if a signal interrupts its `F_SETLKW`.
const WAIT_FOR_LOCK: &str = "
import fcntl, signal, sys
file = open(sys.argv[1], 'r+b')
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
signal.alarm(1)
fcntl.lockf(file, fcntl.LOCK_EX)
sys.exit('it got the lock')
";

#[test]
fn system_calls_behave_as_documented_across_two_mounts() -> Result<()> {
    let directory = Directory::create("calls")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", NAME])?;
    let one = Mount::new(&playground, NAME, directory.path.join("one"))?;
    let other = Mount::new(&playground, NAME, directory.path.join("other"))?;
    let both = |name: &str| [&one, &other].map(|mount| mount.at.join(name));
    shown(&playground)?;
    let idle = Mount::new(&playground, NAME, directory.path.join("idle"))?;
    fs::read_dir(&idle.at)?.count();
    running(&one.at.join("running"))?;
    privileged(both("privileged"))?;
    allocated(both("allocated"))?;
    punched(both("punched"))?;
    exchanged(&one.at, &other.at)?;
    extended(both("extended"))?;
    sought(&one.at.join("sought"))?;
    longest_file(both("longest"))?;
    longest_name(&one.at, &other.at)?;
    let (at, options) = (directory.path.join("queuing"), ["--options", "writeback"]);
    let queuing = Mount::with_options(&playground, NAME, at, &options)?;
    listed(&queuing.at.join("listed"), both("listed"))?;
    mapped(both("mapped"))?;
    ranges_locked(both("ranges"))?;
    description_locked(both("description"))?;
    interrupted(both("interrupted"))?;
    limited(&playground, &one.at, &other.at)?;
    not_uploaded(&playground, &one.at, &other.at)?;
    unanswered(&one.at, &other)?;
    name_lost(&playground, &queuing, &other.at)?;
    playground.curve(&["fs", "check", NAME])?;
    wait_until_quiet(&idle)?;
    [one, other, idle].into_iter().try_for_each(Mount::unmount)?;
    let lost = playground.curve(&["fs", "umount", &queuing.at.to_string_lossy()]);
    let lost = lost.expect_err("a name was lost").to_string();
    ensure!(lost.contains("did not commit all changes"), "{lost}");
    ensure!(queuing.wait()?.code() == Some(1), "a mount that lost a name must exit 1");
    playground.stop()
}

#[test]
fn a_fenced_mount_changes_nothing() -> Result<()> {
    let directory = Directory::create("fenced")?;
    let playground = Playground::start_with_bucket(&directory)?;
    let below = directory.path.join("below");
    dirty_data_of_a_fenced_mount_is_never_committed(&directory, &playground, || {
        nothing_is_written_to_the_directory_below_a_fenced_mount(&playground, &below)
    })?;
    playground.stop()
}

/// `meanwhile` runs during the 20 seconds for which a new mount waits for its stopped predecessor.
fn dirty_data_of_a_fenced_mount_is_never_committed(
    directory: &Directory,
    playground: &Playground,
    meanwhile: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    playground.curve(&["fs", "create", NAME])?;
    let mount = |at: &str| Mount::new(playground, NAME, directory.path.join(at));
    let old = mount("place")?;
    let path = old.at.join("file");
    // After this write the mount has reserved block numbers, and the bucket does not fence uploads.
    fs::write(&path, "first")?;
    // Writes from a separate process: any child of this one would close the inherited descriptor,
    // and so flush the file.
    let mut writer = Command::new("dd");
    writer.args(["bs=4096", "conv=notrunc,fsync"]).arg(format!("of={}", path.display()));
    let mut writer = writer.stdin(Stdio::piped()).spawn()?;
    let mut input = writer.stdin.take().context("its stdin")?;
    input.write_all(b"too late")?;
    wait_for_len(&path, 8)?;
    // Keeps a reference, so that the lazy unmount does not close the FUSE connection.
    let held = File::options().read(true).custom_flags(libc::O_PATH).open(&old.at)?;
    umount2(&old.at, MntFlags::MNT_DETACH)?;
    let frozen = Frozen::new(old.pid())?;
    fence_only_mount(playground, NAME)?;
    let next = thread::scope(|scope| {
        let other = scope.spawn(meanwhile);
        let next = mount("place");
        other.join().expect("no panic").and(next)
    })?;
    ensure!(fs::read(&path)? == b"first", "the old mount had no dirty data");
    fs::write(&path, "in time")?;
    drop((frozen, input));
    ensure!(!writer.wait()?.success(), "fsync succeeded on a fenced mount");
    ensure!(old.wait()?.code() == Some(1), "a fenced mount must exit 1");
    drop(held);
    let reader = mount("reader")?;
    ensure!(fs::read(reader.at.join("file"))? == b"in time");
    ensure!(path.exists(), "the old mount unmounted its successor");
    [reader, next].into_iter().try_for_each(Mount::unmount)?;
    Ok(())
}

fn nothing_is_written_to_the_directory_below_a_fenced_mount(
    playground: &Playground,
    at: &Path,
) -> Result<()> {
    playground.curve(&["fs", "create", "fenced"])?;
    // The second mount replaces the first.
    for _ in 0..2 {
        let mount = Mount::new(playground, "fenced", at.to_owned())?;
        File::create(at.join("file"))?.sync_all()?;
        fence_only_mount(playground, "fenced")?;
        ensure!(mount.wait()?.code() == Some(1), "a fenced mount must exit 1");
        ensure!(fs::write(at.join("file"), "lost").is_err(), "the write went to the local disk");
    }
    playground.curve(&["fs", "umount", &at.to_string_lossy()])?;
    ensure!(fs::read_dir(at)?.count() == 0, "the directory below the mount has files");
    Ok(())
}

/// As on ext4, setuid and setgid are cleared when an unprivileged user modifies the file, or when
/// root changes its owner.
fn privileged([here, there]: [PathBuf; 2]) -> Result<()> {
    let direct = "dd if=/dev/zero of=$0 bs=4096 count=1 conv=notrunc oflag=direct";
    let changes = ["echo more >>$0", direct, "truncate -s 1 $0", ": >$0", "fallocate -l 9999 $0"];
    let of_content =
        changes.into_iter().flat_map(|change| [(4001, change, 0o777), (0, change, 0o6777)]);
    for (user, change, expected) in of_content.chain([(0, "chown 5 $0", 0o777)]) {
        fs::write(&there, "program")?;
        fs::set_permissions(&there, Permissions::from_mode(0o6777))?;
        let (ids, path) = (format!("--reuid={user}"), here.to_string_lossy());
        run("setpriv", &[&ids, "sh", "-c", change, &path])?;
        let mode = fs::metadata(&there)?.mode() & 0o7777;
        ensure!(mode == expected, "{mode:o} after `{change}` by user {user}");
    }
    // The mount that has the file open has not seen the new mode.
    let script = r#"chmod 777 $1; exec 3>>$0; chmod 6777 $1
        setpriv --reuid=4001 /usr/bin/python3 -c 'import os; os.ftruncate(3, 0)'"#;
    run("sh", &["-ec", script, &here.to_string_lossy(), &there.to_string_lossy()])?;
    ensure!(fs::metadata(&there)?.mode() & 0o7777 == 0o777, "truncation kept setuid or setgid");
    Ok(())
}

#[track_caller]
fn fails<T: Debug, E: Into<io::Error>>(outcome: Result<T, E>, errno: i32) -> Result<()> {
    let (outcome, at) = (outcome.map_err(Into::<io::Error>::into), std::panic::Location::caller());
    let found = outcome.as_ref().err().and_then(io::Error::raw_os_error);
    ensure!(found == Some(errno), "{at}: {outcome:?}, not {}", io::Error::from_raw_os_error(errno));
    Ok(())
}

/// A running executable must not be truncated. The kernel returns `ETXTBSY` only after it has
/// opened the file.
fn running(path: &Path) -> Result<()> {
    // Copies in a separate process: a concurrent child of this one would inherit the writable
    // descriptor.
    run("cp", &["/bin/sleep", &path.to_string_lossy()])?;
    let len = fs::metadata(path)?.len();
    let program = Running::start(Command::new(path).arg("infinity"))?;
    fails(File::options().read(true).custom_flags(libc::O_TRUNC).open(path), libc::ETXTBSY)?;
    ensure!(fs::metadata(path)?.len() == len, "a running executable was truncated");
    drop(program);
    ensure!(
        File::create(path)?.metadata()?.len() == 0,
        "the file was not truncated after the program exited"
    );
    Ok(())
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn wait_for_len(path: &Path, len: u64) -> Result<()> {
    wait::until("what was written", || match fs::metadata(path) {
        Ok(found) if found.len() == len => Ok(()),
        found => Err(format!("{found:?}")),
    })
}

fn shown(playground: &Playground) -> Result<()> {
    let text = playground.curve(&["fs", "show", NAME])?;
    ensure!(text.contains(NAME) && text.contains("pool default"), "{text}");
    let all: Value = serde_json::from_str(&playground.curve(&["fs", "show", NAME, "-o", "json"])?)?;
    let found = &all[0];
    ensure!(found["name"] == NAME && found["pool"] == "default" && found["partitions"] == 4);
    ensure!(found["mounted_on"].as_array().is_some_and(|mounts| mounts.len() == 2), "{found}");
    let missing = playground.curve(&["fs", "show", "missing"]);
    ensure!(missing.is_err(), "{missing:?}");
    Ok(())
}

/// Applies each `fallocate` mode to 1000 bytes of dirty data.
fn allocated([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let (zero, keep) = (FallocateFlags::FALLOC_FL_ZERO_RANGE, FallocateFlags::FALLOC_FL_KEEP_SIZE);
    let cases = [
        (FallocateFlags::empty(), 900, [1000, 100, 0]),
        (keep, 900, [1000, 0, 0]),
        (zero, 100, [100, 200, 700]),
        (zero, 900, [900, 200, 0]),
        (zero | keep, 900, [900, 100, 0]),
    ];
    for (mode, at, [before, zeroes, after]) in cases {
        let mut file = File::create(&ours)?;
        file.write_all(&[1; 1000])?;
        fallocate(&file, mode, at, 200)?;
        drop(file);
        let expected: Vec<u8> = [vec![1; before], vec![0; zeroes], vec![1; after]].concat();
        ensure!(fs::read(&theirs)? == expected, "{mode:?} at {at}");
    }
    let file = open(&ours)?;
    file.set_len(3 * 4096)?;
    [FallocateFlags::FALLOC_FL_COLLAPSE_RANGE, FallocateFlags::FALLOC_FL_INSERT_RANGE]
        .into_iter()
        .try_for_each(|mode| fails(fallocate(&file, mode, 4096, 4096), libc::EOPNOTSUPP))
}

/// The hole spans several steps, since metaservers punch 1 GiB at a time.
fn punched([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let hole = 1..2 * GIB + 10;
    let places = [0, hole.start, GIB, GIB + 1, hole.end - 1, hole.end];
    let file = File::create(&ours)?;
    places.into_iter().try_for_each(|at| file.write_all_at(&[1], at as u64))?;
    let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(&file, mode, hole.start, hole.end - hole.start)?;
    drop(file);
    let file = File::open(&theirs)?;
    for at in places {
        let mut byte = [7];
        file.read_exact_at(&mut byte, at as u64)?;
        ensure!(byte == [u8::from(!hole.contains(&at))], "{byte:?} at {at}");
    }
    ensure!(lseek(&file, hole.start, Whence::SeekData)? == hole.end);
    Ok(())
}

fn exchanged(here: &Path, there: &Path) -> Result<()> {
    let inos = |names: [&str; 2]| -> Result<[Ino; 2]> {
        let [one, other] = names.map(|name| fs::metadata(there.join(name)));
        Ok([Ino(one?.ino()), Ino(other?.ino())])
    };
    ["a", "b", "b/directory"].into_iter().try_for_each(|name| fs::create_dir(here.join(name)))?;
    let [a, b] = inos(["a", "b"])?;
    ensure!(a.partition() != b.partition(), "{a} and {b} lie in one partition");
    ["a/1", "a/2", "b/3"].into_iter().try_for_each(|name| fs::write(here.join(name), name))?;
    for names in [["a/1", "a/2"], ["a/1", "b/3"], ["a/2", "b/directory"]] {
        let ([one, other], [from, to]) = (inos(names)?, names.map(|name| here.join(name)));
        renameat2(AT_FDCWD, &from, AT_FDCWD, &to, RenameFlags::RENAME_EXCHANGE)?;
        ensure!(inos(names)? == [other, one], "{names:?}");
    }
    ensure!(fs::read(there.join("b/directory"))? == b"a/1" && there.join("a/2").is_dir());
    let links = |name: &str| fs::metadata(there.join(name)).map(|found| found.nlink());
    ensure!((links("a")?, links("b")?) == (3, 2), "wrong link counts after the exchange");
    Ok(())
}

fn extended([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    const KEY: &str = "user.colour";
    let get = |room: usize| {
        let mut value = vec![0u8; room];
        getxattr(&theirs, KEY, &mut value[..]).map(|len| value[..len].to_vec())
    };
    let list = |room: usize| {
        let mut names = vec![0u8; room];
        listxattr(&theirs, &mut names[..]).map(|len| names[..len].to_vec())
    };
    File::create(&ours)?;
    fails(get(100), libc::ENODATA)?;
    fails(setxattr(&ours, KEY, b"red", XattrFlags::REPLACE), libc::ENODATA)?;
    setxattr(&ours, KEY, b"red", XattrFlags::CREATE)?;
    fails(setxattr(&theirs, KEY, b"blue", XattrFlags::CREATE), libc::EEXIST)?;
    ensure!(get(3)? == b"red");
    setxattr(&ours, KEY, b"green", XattrFlags::REPLACE)?;
    setxattr(&ours, "user.empty", b"", XattrFlags::empty())?;
    ensure!(get(100)? == b"green" && list(100)? == b"user.colour\0user.empty\0");
    fails(get(4), libc::ERANGE)?;
    fails(list(4), libc::ERANGE)?;
    removexattr(&ours, KEY)?;
    ensure!(list(100)? == b"user.empty\0");
    fails(get(100), libc::ENODATA)?;
    fails(removexattr(&theirs, KEY), libc::ENODATA)
}

/// `SEEK_DATA` and `SEEK_HOLE` see dirty data, and return `ENXIO` at the end of the file.
fn sought(path: &Path) -> Result<()> {
    let (file, data) = (File::create(path)?, 2 * BLOCK + 100);
    file.write_all_at(&[1; 100], data as u64)?;
    ensure!(lseek(&file, 0, Whence::SeekData)? == data);
    file.write_all_at(&[1; 100], data as u64 + 100)?;
    let end = data + 200;
    ensure!(lseek(&file, data, Whence::SeekHole)? == end);
    fails(lseek(&file, end, Whence::SeekData), libc::ENXIO)?;
    fails(lseek(&file, end, Whence::SeekHole), libc::ENXIO)?;
    file.set_len(5 * BLOCK as u64)?;
    ensure!(lseek(&file, end, Whence::SeekHole)? == end);
    fails(lseek(&file, end, Whence::SeekData), libc::ENXIO)
}

fn longest_file([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    const LEN: u64 = i64::MAX as u64;
    let file = File::create(&ours)?;
    file.write_all_at(b"last", LEN - 4)?;
    close(file)?;
    let (file, mut found) = (File::open(&theirs)?, [7; 6]);
    file.read_exact_at(&mut found, LEN - 6)?;
    ensure!(&found == b"\0\0last" && file.metadata()?.len() == LEN, "{found:?}");
    Ok(fs::remove_file(&ours)?)
}

fn longest_name(here: &Path, there: &Path) -> Result<()> {
    let [longest, too_long] = [255, 256].map(|len| "n".repeat(len));
    fs::write(here.join(&longest), "named")?;
    ensure!(fs::read(there.join(&longest))? == b"named");
    ensure!(fs::read_dir(there)?.flatten().any(|entry| entry.file_name() == longest.as_str()));
    fails(File::create(here.join(&too_long)), libc::ENAMETOOLONG)?;
    fails(fs::rename(here.join(&longest), here.join(&too_long)), libc::ENAMETOOLONG)
}

/// `readdir` returns each stable entry exactly once, despite concurrent creates and unlinks.
/// `queued` is the same directory in a mount that creates files in batches.
fn listed(queued: &Path, [ours, theirs]: [PathBuf; 2]) -> Result<()> {
    const LASTING: usize = 2 * ENTRIES_MAX;
    const PASSING: usize = 32;
    fs::create_dir(&ours)?;
    make_files(queued, "old", PASSING)?;
    make_files(queued, "lasting", LASTING)?;
    let (mut times, mut passing) = (BTreeMap::<String, u32>::new(), 0..PASSING);
    for (place, entry) in fs::read_dir(&theirs)?.enumerate() {
        *times.entry(entry?.file_name().to_string_lossy().into_owned()).or_default() += 1;
        if place.is_multiple_of(LASTING / PASSING)
            && let Some(number) = passing.next()
        {
            fs::remove_file(ours.join(format!("old {number}")))?;
            // Varies the number of entries, so that positions in the listing shift.
            make_files(&ours, &format!("new {number}"), number % 3)?;
        }
    }
    let lasting = times.keys().filter(|name| name.starts_with("lasting")).count();
    times.retain(|_, times| *times > 1);
    ensure!(lasting == LASTING && times.is_empty(), "{lasting} listed; more than once: {times:?}");
    Ok(())
}

fn mapped([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let (mut expected, at) = (vec![1u8; BLOCK as usize + 100], BLOCK as usize - 3);
    fs::write(&ours, &expected)?;
    // Fills the other mount's page cache with the old data.
    ensure!(fs::read(&theirs)? == expected);
    run("python3", &["-c", WRITE_MAPPED, &ours.to_string_lossy(), &at.to_string()])?;
    expected[at..][..6].copy_from_slice(b"mapped");
    ensure!(fs::read(&theirs)? == expected);
    Ok(())
}

fn range(kind: i32, l_start: i64, l_len: i64) -> libc::flock {
    libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len, l_pid: 0 }
}

fn lock(file: &File, kind: i32, start: i64, len: i64) -> nix::Result<i32> {
    fcntl(file, FcntlArg::F_SETLK(&range(kind, start, len)))
}

/// One process is a different lock owner in each mount.
fn ranges_locked([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let (ours, theirs) = (open(&ours)?, open(&theirs)?);
    let in_the_way = |start: i64, len: i64| -> Result<_> {
        let mut found = range(libc::F_WRLCK, start, len);
        fcntl(&theirs, FcntlArg::F_GETLK(&mut found))?;
        let kind = i32::from(found.l_type);
        Ok((kind != libc::F_UNLCK).then_some((kind, found.l_start, found.l_len)))
    };
    lock(&ours, libc::F_WRLCK, 100, 100)?;
    lock(&ours, libc::F_RDLCK, 300, 100)?;
    ensure!(in_the_way(0, 101)? == Some((libc::F_WRLCK, 100, 100)));
    ensure!(in_the_way(399, 0)? == Some((libc::F_RDLCK, 300, 100)));
    ensure!(in_the_way(200, 100)?.is_none());
    fails(lock(&theirs, libc::F_RDLCK, 199, 1), libc::EAGAIN)?;
    fails(lock(&theirs, libc::F_WRLCK, 300, 1), libc::EAGAIN)?;
    lock(&theirs, libc::F_RDLCK, 200, 200)?;
    lock(&ours, libc::F_UNLCK, 140, 20)?;
    lock(&theirs, libc::F_WRLCK, 140, 20)?;
    ensure!(in_the_way(140, 60)? == Some((libc::F_WRLCK, 160, 40)));
    drop(ours);
    ensure!(in_the_way(0, 0)?.is_none(), "close did not release all locks");
    Ok(())
}

/// The lock of an open file description lasts until its last descriptor is closed.
fn description_locked([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let take = |file: &File| fcntl(file, FcntlArg::F_OFD_SETLK(&range(libc::F_WRLCK, 0, 0)));
    let (ours, theirs) = (open(&ours)?, open(&theirs)?);
    take(&ours)?;
    drop(ours.try_clone()?);
    fails(take(&theirs), libc::EAGAIN)?;
    drop(ours);
    wait::until("the lock to be free", || take(&theirs).map(drop).map_err(|e| e.to_string()))
}

fn interrupted([ours, theirs]: [PathBuf; 2]) -> Result<()> {
    let file = open(&ours)?;
    lock(&file, libc::F_WRLCK, 100, 1)?;
    let waiting =
        thread::spawn(move || run("python3", &["-c", WAIT_FOR_LOCK, &theirs.to_string_lossy()]));
    wait::until("a signal to end the waiting", || {
        if waiting.is_finished() { Ok(()) } else { Err("still blocked".into()) }
    })?;
    waiting.join().expect("no panic").map(drop)
}

/// `statvfs` reports the directory quota, and invalid quotas are rejected.
fn limited(playground: &Playground, here: &Path, there: &Path) -> Result<()> {
    let quota = |more: &[&str]| playground.curve(&[&["fs", "quota", NAME], more].concat());
    fs::create_dir(here.join("team"))?;
    quota(&["/team", "--size", "1Mi", "--files", "10"])?;
    fs::create_dir(here.join("team/full"))?;
    fs::write(here.join("team/full/file"), [1; 8192])?;
    let cases = [
        (["/team", "--size", "4Ki"], "in 2 files: the quota is below current usage"),
        (["/team", "--files", "1"], "in 2 files: the quota is below current usage"),
        (["/team/full", "--size", "1Mi"], "/team/full is not empty and has no quota"),
    ];
    for (asked, reason) in cases {
        let refused = quota(&asked).expect_err("refused");
        ensure!(format!("{refused:#}").contains(reason), "{reason}: {refused:#}");
    }
    let found = statvfs(&there.join("team/full"))?;
    let bytes = [found.blocks(), found.blocks_available()].map(|n| n * found.fragment_size());
    ensure!(bytes == [1 << 20, (1 << 20) - 8192], "{found:?}");
    ensure!((found.files(), found.files_free(), found.name_max()) == (10, 8, 255), "{found:?}");
    Ok(())
}

/// A write-back error is reported on every open descriptor of the file in that mount.
fn not_uploaded(playground: &Playground, here: &Path, there: &Path) -> Result<()> {
    fs::create_dir(here.join("small"))?;
    playground.curve(&["fs", "quota", NAME, "/small", "--size", "4Ki"])?;
    let path = here.join("small/file");
    let (mut writer, idle, reader) = (open(&path)?, open(&path)?, File::open(&path)?);
    fails(writer.write_all(&[1; 8192]), libc::EDQUOT)?;
    // An overwrite reserves nothing, so the other mount can take its room away.
    writer.set_len(4096)?;
    writer.write_all(&[1; 4096])?;
    fs::write(there.join("small/file"), "")?;
    fs::write(there.join("small/other"), [1; 4096])?;
    for file in [idle, writer, reader] {
        fails(file.sync_all(), libc::EDQUOT)?;
        fails(close(file), libc::EDQUOT)?;
    }
    Ok(())
}

/// A mount gives up its leases after five seconds without use. One that polls never becomes quiet.
fn wait_until_quiet(mount: &Mount) -> Result<()> {
    let in_a_second = || -> Result<u64> {
        let before = wakeups(mount)?;
        thread::sleep(Duration::from_secs(1));
        wakeups(mount)?.checked_sub(before).context("a thread has exited")
    };
    wait::until("the idle mount to be quiet", || match in_a_second() {
        Ok(count) if count < WAKEUPS_MAX => Ok(()),
        other => Err(format!("wakeups: {other:?}")),
    })
}

/// How often the threads of a mount have gone to sleep.
fn wakeups(mount: &Mount) -> Result<u64> {
    let mut sum = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", mount.pid()))? {
        // The thread may have exited.
        let status = fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        sum += count.map_or(Ok(0), |count| count.trim().parse::<u64>())?;
    }
    ensure!(sum > 0, "the kernel counts no context switches");
    Ok(sum)
}

/// A mount that was unresponsive during a mutation does not return what it and its kernel had cached.
fn unanswered(here: &Path, silent: &Mount) -> Result<()> {
    let [ours, theirs] = [here, silent.at.as_path()].map(|at| at.join("unanswered"));
    let mode_there = || fs::metadata(&theirs).map(|found| found.mode() & 0o777);
    File::create(&ours)?;
    // The first `stat` may only start acquiring the lease.
    mode_there()?;
    thread::sleep(LEASE / 5);
    mode_there()?;
    let frozen = Frozen::new(silent.pid())?;
    fs::set_permissions(&ours, Permissions::from_mode(0o601))?;
    drop(frozen);
    ensure!(mode_there()? == 0o601, "the mount returned a stale mode");
    Ok(())
}

/// After a delegation is revoked, the mount still commits its pending creates, except those whose
/// name another mount has taken.
fn name_lost(playground: &Playground, one: &Mount, there: &Path) -> Result<()> {
    let Uncommitted { name, last, metaservers } = Uncommitted::create(playground, &one.at)?;
    let frozen = Frozen::new(one.pid())?;
    drop(metaservers);
    let [ours, theirs] = [one.at.as_path(), there].map(|at| at.join(&name));
    let used = File::create_new(theirs.join("last")).and_then(|mut it| it.write_all(b"theirs"));
    drop(frozen);
    used?;
    fails(last.sync_all(), libc::EIO)?;
    ensure!(fs::read(ours.join("last"))? == b"theirs");
    ensure!(fs::read_dir(theirs)?.count() == Uncommitted::FILES);
    Ok(())
}
