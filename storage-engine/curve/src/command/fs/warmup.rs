//! `curve fs warmup`: reads all files under some directories, in parallel.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};

use anyhow::{Context, Result, ensure};
use curve_types::ByteSize;
use indicatif::ProgressBar;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
use parking_lot::Mutex;

use crate::progress;

/// Reading small files is bound by server latency, so several are read at once.
const FILES_AT_ONCE: usize = 16;
const READ_LEN: usize = 1 << 20;

pub fn run(directories: &[PathBuf]) -> Result<()> {
    for directory in directories {
        let at = directory.display();
        let found = statfs(directory).with_context(|| at.to_string())?;
        let is_mounted = found.filesystem_type() == FUSE_SUPER_MAGIC;
        ensure!(is_mounted, "{at} is not in a mounted Curve file system");
    }
    let bar = progress::bytes("warm up");
    if !bar.is_hidden() {
        measure(directories, &bar)?;
    }
    let (found, files) = sync_channel(FILES_AT_ONCE);
    let files = Mutex::new(files);
    let (walked, read) = std::thread::scope(|scope| {
        let readers = [(); FILES_AT_ONCE].map(|()| scope.spawn(|| read_each(&files, &bar)));
        let walked = directories
            .iter()
            .try_for_each(|directory| walk(directory, &|file| Ok(found.send(file)?)));
        drop(found);
        (walked, readers.map(|reader| reader.join().expect("it does not panic")))
    });
    bar.finish_and_clear();
    walked?;
    let (mut files, mut bytes) = (0, 0);
    for read in read {
        let read = read?;
        (files, bytes) = (files + read.0, bytes + read.1);
    }
    println!("read {files} files, {}", ByteSize(bytes));
    Ok(())
}

/// Sets the length of the bar to the size of all files.
fn measure(directories: &[PathBuf], bar: &ProgressBar) -> Result<()> {
    let add = |file: PathBuf| {
        bar.set_length(bar.length().unwrap_or(0) + file.metadata().map_or(0, |found| found.len()));
        Ok(())
    };
    directories.iter().try_for_each(|directory| walk(directory, &add))
}

/// Passes every regular file under `directory` to `found`. Skips concurrently removed directories.
fn walk(directory: &Path, found: &dyn Fn(PathBuf) -> Result<()>) -> Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| directory.display().to_string())?,
    };
    for entry in entries {
        let entry = entry.with_context(|| directory.display().to_string())?;
        let kind = entry.file_type().with_context(|| entry.path().display().to_string())?;
        if kind.is_dir() {
            walk(&entry.path(), found)?;
        } else if kind.is_file() {
            found(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the number of files and bytes read. Continues after an error and returns the last one.
fn read_each(files: &Mutex<Receiver<PathBuf>>, bar: &ProgressBar) -> Result<(u64, u64)> {
    let (mut count, mut bytes, mut failed) = (0, 0, Ok(()));
    loop {
        let next = files.lock().recv();
        let Ok(path) = next else { break };
        match read(&path, bar) {
            Ok(len) => (count, bytes) = (count + 1, bytes + len),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => failed = Err(error).with_context(|| path.display().to_string()),
        }
    }
    failed.map(|()| (count, bytes))
}

fn read(path: &Path, bar: &ProgressBar) -> std::io::Result<u64> {
    let (file, mut buffer, mut len) = (File::open(path)?, vec![0; READ_LEN], 0);
    // The goal is to fill the disk cache, so bypass and do not pollute the page cache.
    let forget = || posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    forget()?;
    loop {
        match bar.wrap_read(&file).read(&mut buffer)? {
            0 => break,
            read => len += read as u64,
        }
    }
    forget()?;
    Ok(len)
}
