//! A mount keeps its cached pages across its own writes, and drops them after those of others.
//! Locks make every kind of access coherent.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, run};

const SIZE: usize = 5 << 20;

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

fn open(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).create(true).truncate(false).open(path)?)
}

/// `fincore` looks the file up, opens it and calls `fstat`, each of which could drop the pages.
fn cached(path: &Path) -> Result<usize> {
    Ok(run("fincore", &["-bno", "RES", &path.to_string_lossy()])?.trim().parse()?)
}

#[test]
fn only_the_writes_of_other_mounts_invalidate_pages() -> Result<()> {
    let directory = Directory::create("page-cache")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let one = Mount::new(&playground, "data", directory.path.join("one"))?;
    let other = Mount::new(&playground, "data", directory.path.join("other"))?;
    own_writes(&one.at.join("own"), &other.at.join("own"))?;
    check_locks_and_times(&one, &other)?;
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// The checks that hold with any mount options.
pub fn check_locks_and_times(one: &Mount, other: &Mount) -> Result<()> {
    buffered_reads(&one.at.join("buffered"), &other.at.join("buffered"))?;
    run("python3", &["-c", UNDER_LOCKS, &one.at.to_string_lossy(), &other.at.to_string_lossy()])?;
    write_times(&one.at.join("timed"), &other.at.join("timed"))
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
        file.read_exact_at(&mut byte, 99_999)?;
        ensure!(byte == [value], "read {byte:?} instead of {value}");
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
    for n in 1..200 {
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
