//! The `exclusive` mount option: the kernel reads its pages without the mount, and the writes of other
//! mounts still arrive.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::{sharing, wait};

use crate::page_cache;

const SIZE: usize = 1 << 20;

#[test]
fn an_exclusive_mount_keeps_its_pages_until_another_mount_writes() -> Result<()> {
    let directory = Directory::create("exclusive")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let at = directory.path.join("one");
    let one = Mount::with_options(&playground, "data", at, &["--options", "exclusive"])?;
    let other = Mount::new(&playground, "data", directory.path.join("other"))?;
    open_reader(&one, &one.at.join("read"), &other.at.join("read"))?;
    displaced_append(&one.at.join("log"), &other.at.join("log"))?;
    page_cache::check_locks_and_times(&one, &other)?;
    sharing::check(&one.at, &other.at, |_| Ok(()))?;
    [one, other].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// Whether `work` succeeds while the mount's process is stopped.
fn needs_no_mount(mount: &Mount, work: impl FnOnce() -> bool + Send) -> Result<bool> {
    let frozen = Frozen::new(mount.pid())?;
    thread::scope(|scope| {
        let work = scope.spawn(work);
        let deadline = Instant::now() + Duration::from_millis(200);
        while !work.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        let has_finished = work.is_finished();
        drop(frozen);
        Ok(work.join().expect("no panic") && has_finished)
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
    wait::until("the other mount's write", Duration::from_secs(10), || match read() {
        Some(4) => Ok(()),
        found => Err(format!("read {found:?}")),
    })?;
    overwrite(5)?;
    ensure!(fs::read(here)?[5000] == 5, "open does not show a synced write");
    Ok(())
}

/// The kernel caches an append at the end that it knows, but another one is committed there.
fn displaced_append(here: &Path, there: &Path) -> Result<()> {
    let mut file = File::options().read(true).append(true).create_new(true).open(here)?;
    file.write_all(&[1; 8192])?;
    File::options().append(true).open(there)?.write_all(&[2; 8192])?;
    file.sync_all()?;
    let mut found = vec![0; 2 * 8192];
    file.read_exact_at(&mut found, 0)?;
    ensure!(found == fs::read(there)?, "the mounts read different data");
    Ok(())
}
