//! The files of a data set, and a job that reads them.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

const WORKERS: usize = 8;
const FILES_PER_DIRECTORY: u64 = 1000;

#[derive(Clone, Copy, Serialize)]
pub struct DataSet {
    pub name: &'static str,
    pub files: u64,
    pub file_len: u64,
}

impl DataSet {
    pub fn key(number: u64) -> String {
        format!("{}/{number}", number / FILES_PER_DIRECTORY)
    }

    /// Calls `work` for some files, from all workers and in a new random order.
    pub fn each_file(
        self,
        root: &Path,
        count: u64,
        work: impl Fn(&Path, &mut [u8]) -> Result<()> + Sync,
    ) -> Result<()> {
        let (mut order, random) = (Vec::from_iter(0..self.files), RandomState::new());
        order.sort_by_cached_key(|n| random.hash_one(n));
        order.truncate(count as usize);
        let worker = |share: &[u64]| {
            let mut buffer = vec![0; 1 << 20];
            share.iter().try_for_each(|n| work(&root.join(Self::key(*n)), &mut buffer))
        };
        thread::scope(|scope| {
            let shares = order.chunks(order.len().div_ceil(WORKERS).max(1));
            let workers = Vec::from_iter(shares.map(|share| scope.spawn(|| worker(share))));
            workers.into_iter().try_for_each(|it| it.join().ok().context("a worker panicked")?)
        })
    }

    pub fn write(self, root: &Path) -> Result<()> {
        self.each_file(root, self.files, |path, _| {
            fs::create_dir_all(path.with_file_name(""))?;
            let mut file = io::BufWriter::with_capacity(1 << 20, File::create(path)?);
            io::copy(&mut io::repeat(7).take(self.file_len), &mut file)?;
            Ok(file.into_inner().map(drop)?)
        })
    }

    /// Lists the directories, as a loader does before it starts.
    pub fn list(self, root: &Path) -> Result<()> {
        let mut found = 0;
        for directory in 0..self.files.div_ceil(FILES_PER_DIRECTORY) {
            found += fs::read_dir(root.join(directory.to_string()))?.count() as u64;
        }
        ensure!(found == self.files, "{} has {found} files", root.display());
        Ok(())
    }

    pub fn read(self, root: &Path, count: u64) -> Result<()> {
        self.each_file(root, count, |path, buffer| {
            let (mut file, mut len) = (File::open(path)?, 0);
            while let more @ 1.. = file.read(buffer)? {
                len += more as u64;
            }
            ensure!(len == self.file_len, "{} has {len} bytes", path.display());
            Ok(())
        })
    }
}
