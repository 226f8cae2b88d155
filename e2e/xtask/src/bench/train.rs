//! `cargo xtask bench train`: epochs over a data set in a slow S3 bucket, through Curve's shared
//! cache and through `rclone mount` with its disk cache.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::playground::{Mount, Playground, Running};
use super::report::{self, median};
use super::scratch;
use crate::command::{self, wait_until};
use crate::packages;
use crate::paths::Paths;
use crate::progress::{Step, step};
use crate::slow_s3::SlowS3;
use crate::tools::Tools;

const WORKERS: usize = 8;
const DELAY: Duration = Duration::from_millis(20);
const STARTS_WITHIN: Duration = Duration::from_secs(30);
/// Of the benchmark's own S3 server.
const KEY: &str = "benchmark";
const EPOCHS: [&str; 3] = ["first epoch", "second epoch", "second mount"];

#[derive(clap::Args)]
pub struct Sizes {
    /// Number of files of 110 KiB
    #[arg(long, default_value_t = 20_000)]
    files: u64,
    /// Size of each of the two shards
    #[arg(long, default_value_t = 1024)]
    shard_mib: u64,
    /// Bandwidth of the S3 server
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    mib_per_second: u64,
}

#[derive(Clone, Copy, Serialize)]
struct DataSet {
    name: &'static str,
    files: u64,
    file_len: u64,
}

#[derive(Clone, Copy, Serialize)]
struct Epoch {
    files_per_second: f64,
    s3_requests: u64,
}

#[derive(Serialize)]
struct Row {
    data: DataSet,
    system: &'static str,
    rounds: Vec<[Epoch; 3]>,
}

struct Bench {
    dir: PathBuf,
    playground: Playground,
    s3: Arc<SlowS3>,
    cache_size: u64,
}

pub fn run(
    curve: &Path,
    dir: &Path,
    rounds: u32,
    sizes: &Sizes,
    json: Option<&Path>,
) -> Result<()> {
    packages::ensure_all(&["rclone"], &mut Step::quiet())?;
    let sets = [
        DataSet { name: "images", files: sizes.files, file_len: 110 << 10 },
        DataSet { name: "shards", files: 2, file_len: sizes.shard_mib << 20 },
    ];
    let largest = sets.iter().map(|data| data.files * data.file_len).fold(16 << 20, u64::max);
    let scratch = scratch::on_disk(dir)?;
    let (_server, address) = start_s3(&scratch.path.join("buckets"))?;
    let bench = Bench {
        dir: scratch.path.clone(),
        playground: Playground::start(curve, &scratch.path, (2 * largest).max(1 << 30), 3)?,
        s3: SlowS3::start(&address, DELAY, sizes.mib_per_second << 20)?,
        cache_size: largest + largest / 8,
    };
    let mut rows = Vec::new();
    for data in sets {
        bench.store(data)?;
        bench.playground.wait_until_quiet()?;
        let [mut ours, mut theirs] =
            ["Curve", "rclone"].map(|system| Row { data, system, rounds: Vec::new() });
        for round in 1..=rounds {
            println!("{}: round {round} of {rounds}", data.name);
            ours.rounds.push(bench.with_curve(data)?);
            theirs.rounds.push(bench.epochs(data, || bench.mount_rclone(data))?);
        }
        rows.extend([ours, theirs]);
    }
    print(&rows);
    json.map_or(Ok(()), |path| report::write(path, &rows))
}

/// versitygw, which serves directories as buckets.
fn start_s3(buckets: &Path) -> Result<(Running, String)> {
    let paths = Paths::from_env()?;
    let tools = step("the S3 server", |step| Tools::ensure(&paths, step, &["versitygw"]))?;
    fs::create_dir_all(buckets.join("curve"))?;
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let mut server = Command::new(tools.dir("versitygw").join("versitygw"));
    server.args(["--access", KEY, "--secret", KEY, "--port", &address, "--quiet"]);
    // Unlike S3 and other servers, it closes each connection by default.
    server.args(["--keep-alive", "posix"]);
    let server = Running::start(server.arg(buckets))?;
    wait_until("waiting for the S3 server", STARTS_WITHIN, || {
        Ok(TcpStream::connect(&address).map(drop).map_err(|error| error.to_string()))
    })?;
    Ok((server, address))
}

impl DataSet {
    /// Calls `work` for each file, from all workers and in a new random order.
    fn each_file(
        self,
        root: &Path,
        work: impl Fn(&Path, &mut [u8]) -> Result<()> + Sync,
    ) -> Result<()> {
        let (mut order, random) = (Vec::from_iter(0..self.files), RandomState::new());
        order.sort_by_key(|n| random.hash_one(n));
        let worker = |share: &[u64]| {
            let mut buffer = vec![0; 1 << 20];
            share
                .iter()
                .try_for_each(|n| work(&root.join(format!("{}/{n}", n / 1000)), &mut buffer))
        };
        thread::scope(|scope| {
            let shares = order.chunks(order.len().div_ceil(WORKERS).max(1));
            let workers = Vec::from_iter(shares.map(|share| scope.spawn(|| worker(share))));
            workers.into_iter().try_for_each(|it| it.join().ok().context("a worker panicked")?)
        })
    }
}

impl Bench {
    /// Stores the files in a file system, and for rclone as plain objects.
    fn store(&self, data: DataSet) -> Result<()> {
        println!("{}: writing {} files", data.name, data.files);
        let mut create = self.playground.command(&[
            "fs",
            "create",
            data.name,
            "--bucket",
            "curve",
            "--endpoint",
            &self.s3.endpoint,
        ]);
        command::output(create.envs([("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", KEY)]))?;
        let mount = self.playground.mount(data.name, self.dir.join("mount"), &[])?;
        for root in [&mount.at, &self.dir.join("buckets").join(data.name)] {
            data.each_file(root, |path, _| {
                fs::create_dir_all(path.with_file_name(""))?;
                let mut file = io::BufWriter::with_capacity(1 << 20, File::create(path)?);
                io::copy(&mut io::repeat(7).take(data.file_len), &mut file)?;
                Ok(file.into_inner().map(drop)?)
            })?;
        }
        Ok(())
    }

    fn with_curve(&self, data: DataSet) -> Result<[Epoch; 3]> {
        self.playground.curve(&[
            "fs",
            "cache",
            "set",
            data.name,
            "--size",
            &self.cache_size.to_string(),
        ])?;
        let options = ["--options", "ro,actimeo=60"];
        let epochs = self
            .epochs(data, || self.playground.mount(data.name, self.dir.join("mount"), &options))?;
        self.playground.curve(&["fs", "cache", "delete", data.name])?;
        Ok(epochs)
    }

    /// With an empty cache, as on another node.
    fn mount_rclone(&self, data: DataSet) -> Result<Mount> {
        let (at, cache) = (self.dir.join("mount"), self.dir.join("rclone"));
        let _ = fs::remove_dir_all(&cache);
        let mut rclone = Command::new("rclone");
        rclone
            .args(["mount", &format!(":s3:{}", data.name)])
            .arg(&at)
            .arg("--cache-dir")
            .arg(cache);
        rclone.args([
            "--s3-endpoint",
            &self.s3.endpoint,
            "--s3-access-key-id",
            KEY,
            "--s3-secret-access-key",
            KEY,
        ]);
        // The last two avoid a HEAD request for each file.
        let flags = "--s3-provider=Other --read-only --vfs-cache-mode=full --attr-timeout=60s \
                     --use-server-modtime --vfs-fast-fingerprint";
        rclone.args(flags.split(' ')).env_remove("AWS_CA_BUNDLE");
        let mount = Mount { at, process: Running::start(&mut rclone)? };
        wait_until("waiting for rclone", STARTS_WITHIN, || {
            Ok(mount.at.join("0").metadata().map(drop).map_err(|error| error.to_string()))
        })?;
        Ok(mount)
    }

    fn epochs(&self, data: DataSet, mount: impl Fn() -> Result<Mount>) -> Result<[Epoch; 3]> {
        let first = mount()?;
        let [cold, warm] = [self.epoch(data, &first)?, self.epoch(data, &first)?];
        drop(first);
        Ok([cold, warm, self.epoch(data, &mount()?)?])
    }

    fn epoch(&self, data: DataSet, mount: &Mount) -> Result<Epoch> {
        nix::unistd::sync();
        self.s3.take_reads();
        let began = Instant::now();
        data.each_file(&mount.at, |path, buffer| {
            let (mut file, mut len) = (File::open(path)?, 0);
            while let more @ 1.. = file.read(buffer)? {
                len += more as u64;
            }
            ensure!(len == data.file_len, "{} has {len} bytes", path.display());
            Ok(())
        })?;
        Ok(Epoch {
            files_per_second: data.files as f64 / began.elapsed().as_secs_f64(),
            s3_requests: self.s3.take_reads(),
        })
    }
}

fn print(rows: &[Row]) {
    println!("\n{:<30} {:>9} {:>7} {:>12}", "", "files/s", "MiB/s", "S3 requests");
    for Row { data, system, rounds } in rows {
        for (n, epoch) in EPOCHS.iter().enumerate() {
            let rate = median(rounds.iter().map(|round| round[n].files_per_second));
            let requests = median(rounds.iter().map(|round| round[n].s3_requests as f64));
            let mib = rate * data.file_len as f64 / f64::from(1 << 20);
            println!(
                "{:<8}{system:<8}{epoch:<14} {rate:>9.1} {mib:>7.0} {requests:>12.0}",
                data.name
            );
        }
    }
}
