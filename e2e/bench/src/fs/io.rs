//! Sequential writes, sequential reads and random reads of one large file.

use std::fs::{self, File};
use std::path::Path;

use anyhow::Result;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::rates::{Round, Row, print};
use super::{Bench, NAME};
use crate::fio::{self, NO_LIMIT, Target, Work};

const UNIT: &str = "MiB/s";
pub const WRITE: Work = Work::new("1M write", "write", "1M", 1);
/// The same workload as in `cargo xtask bench block`.
const WRITE_TO_VOLUME: Work = Work::new("1M write QD8", "write", "1M", 8);
/// Read workloads, each with whether the mount has already read and cached the whole file.
const READS: [(bool, Work); 4] = [
    (false, Work::new("4k random read, cold", "randread", "4k", 1)),
    (false, Work::new("1M read, cold", "read", "1M", 1)),
    (true, Work::new("1M read, cached", "read", "1M", 1)),
    (true, Work::new("4k random read, cached", "randread", "4k", 1)),
];
/// Disk cache workloads, each with whether the cache's files are in the page cache.
const CACHED_READS: [(bool, Work); 2] = [
    (false, Work::new("1M read, disk cache", "read", "1M", 1)),
    (true, Work::new("the same from memory", "read", "1M", 1)),
];

pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    let (size, seconds) = (bench.options.file_size, bench.options.seconds);
    let run = |work: &Work, path: &Path, is_cached| -> Result<f64> {
        // Sequential runs must cover the whole file, because later runs need it written and cached.
        // Only random reads, which would take too long, have a time limit.
        let seconds = if work.pattern == "randread" { seconds } else { NO_LIMIT };
        Ok(fio::run(work, &Target::File { path, is_cached }, size, seconds)?.mib_per_s)
    };
    let socket = bench.dir.join("volume.sock");
    let _export = bench.playground.export(NAME, size, &socket)?;
    let mut write = Row::new(WRITE.name, UNIT);
    let mut beside_volume = Row::new("1M write, beside volume", UNIT);
    let mut reads = READS.map(|(_, work)| Row::new(work.name, UNIT));
    for number in bench.rounds("io") {
        // A new file in each round, so that no write is an overwrite.
        let name = format!("file-{number}");
        let local = bench.local.join(&name);
        let mut mount = bench.mount("mount")?;
        let curve = run(&WRITE, &mount.at.join(&name), false)?;
        write.add(1, Round { curve, beside: run(&WRITE, &local, false)? });
        let volume = fio::run(&WRITE_TO_VOLUME, &Target::Nbd(&socket), size, seconds)?.mib_per_s;
        beside_volume.add(1, Round { curve, beside: volume });
        for ((is_cached, work), row) in READS.iter().zip(&mut reads) {
            if !is_cached {
                drop(mount);
                mount = bench.mount("mount")?;
            }
            let curve = run(work, &mount.at.join(&name), *is_cached)?;
            row.add(1, Round { curve, beside: run(work, &local, *is_cached)? });
        }
    }
    let rows: Vec<Row> = [write, beside_volume].into_iter().chain(reads).collect();
    print(&rows);
    Ok(rows)
}

pub fn measure_cache(bench: &Bench) -> Result<Vec<Row>> {
    const IN_BUCKET: &str = "bucket";
    let (size, cache) = (bench.options.file_size, bench.dir.join("cache"));
    let run = |work: &Work, path: &Path, is_cached| -> Result<f64> {
        Ok(fio::run(work, &Target::File { path, is_cached }, size, NO_LIMIT)?.mib_per_s)
    };
    let (at, local) = (bench.dir.join("mount"), bench.local.join("cached"));
    let options =
        ["--cache-dir", &cache.to_string_lossy(), "--cache-size", &(2 * size).to_string()];
    let mount = || bench.playground.mount(IN_BUCKET, at.clone(), &options);
    bench.playground.curve(&["fs", "create", IN_BUCKET])?;
    run(&WRITE, &mount()?.at.join("file"), false)?;
    run(&WRITE, &local, false)?;
    // The second pass caches the blocks that were dropped because the disk could not keep up.
    for _ in 0..2 {
        bench.playground.curve(&["fs", "warmup", &mount()?.at.to_string_lossy()])?;
    }
    bench.sync_local()?;
    let mut rows = CACHED_READS.map(|(_, work)| Row::new(work.name, UNIT));
    for _ in bench.rounds("cache") {
        for file in fs::read_dir(&cache)? {
            posix_fadvise(
                File::open(file?.path())?,
                0,
                0,
                PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            )?;
        }
        for ((in_memory, work), row) in CACHED_READS.iter().zip(&mut rows) {
            let curve = run(work, &mount()?.at.join("file"), false)?;
            row.add(1, Round { curve, beside: run(work, &local, *in_memory)? });
        }
    }
    print(&rows);
    Ok(rows.into())
}
