//! `cargo xtask bench train`: imports of a slow S3 bucket, and epochs over its data sets through
//! Curve's shared cache and through the disk caches of Mountpoint and rclone.

mod data_set;
mod import;
mod peers;

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::Serialize;
use serde_json::json;
use xtask::command::{self, wait_until};
use xtask::paths::Paths;
use xtask::progress::step;
use xtask::slow_s3::SlowS3;
use xtask::tools::Tools;

use self::data_set::DataSet;
use self::peers::Peers;
use crate::playground::{Mount, Playground, Running};
use crate::report::{self, median};
use crate::scratch;

const DELAY: Duration = Duration::from_millis(20);
const STARTS_WITHIN: Duration = Duration::from_secs(30);
/// Until then, a mount waits for the one that has last downloaded a block.
const CLAIMS_EXPIRE_AFTER: Duration = Duration::from_secs(10);
/// Of the benchmark's own S3 server.
const KEY: &str = "benchmark";
const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", KEY)];
/// Of all objects, which are written past the server.
const E_TAG: &str = "0123456789abcdef0123456789abcdef";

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
    /// Number of objects of a timed import; may be given several times
    #[arg(long, default_value = "100000", value_parser = clap::value_parser!(u64).range(1..))]
    objects: Vec<u64>,
    /// Read only through this; may be given several times
    #[arg(long = "system", value_name = "SYSTEM")]
    systems: Vec<System>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, ValueEnum)]
enum System {
    /// Curve, from the snapshot of an import
    Imported,
    /// Curve, from files that a mount has written to the bucket
    Written,
    Mountpoint,
    Rclone,
}

#[derive(Serialize)]
struct Epoch {
    name: &'static str,
    files_per_second: f64,
    s3_requests: u64,
}

#[derive(Serialize)]
struct Row {
    data: DataSet,
    system: System,
    rounds: Vec<Vec<Epoch>>,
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
    let systems = if sizes.systems.is_empty() { System::value_variants() } else { &sizes.systems };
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
        bench.store(data, systems.contains(&System::Written))?;
        bench.playground.wait_until_quiet()?;
        let row = |system: &System| Row { data, system: *system, rounds: Vec::new() };
        let mut new = Vec::from_iter(systems.iter().map(row));
        for round in 1..=rounds {
            for Row { system, rounds, .. } in &mut new {
                println!("{}: round {round} of {system:?}", data.name);
                rounds.push(bench.epochs(data, *system)?);
            }
        }
        rows.extend(new);
    }
    print(&rows);
    let imports = sizes.objects.iter().map(|objects| import::measure(&bench, *objects));
    let imports = imports.collect::<Result<Vec<_>>>()?;
    json.map_or(Ok(()), |path| report::write(path, &json!({ "epochs": rows, "imports": imports })))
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
    server.args(["--keep-alive", "posix", "--default-etag", &format!("\"{E_TAG}\"")]);
    let server = Running::start(server.arg(buckets))?;
    wait_until("waiting for the S3 server", STARTS_WITHIN, || {
        Ok(TcpStream::connect(&address).map(drop).map_err(|error| error.to_string()))
    })?;
    Ok((server, address))
}

impl Bench {
    fn bucket(&self, name: &str) -> PathBuf {
        self.dir.join("buckets").join(name)
    }

    /// Runs a command that takes a bucket of the server.
    fn curve_with_bucket(&self, args: &[&str], bucket: &str) -> Result<String> {
        let mut curve = self.playground.command(args);
        command::output(
            curve.args(["--bucket", bucket, "--endpoint", &self.s3.endpoint]).envs(KEYS),
        )
    }

    /// Stores the files as plain objects, and creates a file system of their name.
    fn store(&self, data: DataSet, with_written: bool) -> Result<()> {
        println!("{}: writing {} files", data.name, data.files);
        data.write(&self.bucket(data.name))?;
        self.curve_with_bucket(&["fs", "create", data.name], "curve")?;
        if with_written {
            data.write(&self.playground.mount(data.name, self.dir.join("mount"), &[])?.at)?;
        }
        Ok(())
    }

    fn epochs(&self, data: DataSet, system: System) -> Result<Vec<Epoch>> {
        let at = self.dir.join("mount");
        let peers = Peers {
            dir: self.dir.join("peer"),
            endpoint: &self.s3.endpoint,
            cache_size: self.cache_size,
        };
        match system {
            System::Imported => {
                let import = ["fs", "import", data.name, "/imported", "-o", "json"];
                let status: serde_json::Value =
                    serde_json::from_str(&self.curve_with_bucket(&import, data.name)?)?;
                let snapshot = status[0]["snapshot"].as_str().context("the import's snapshot")?;
                let name = format!("{}@{snapshot}", data.name);
                self.with_curve(data, || self.playground.mount(&name, at.clone(), &[]))
            }
            System::Written => {
                let options = ["--options", "ro,actimeo=60"];
                self.with_curve(data, || self.playground.mount(data.name, at.clone(), &options))
            }
            System::Mountpoint => {
                let mount = peers.mountpoint(data, at)?;
                self.two_epochs(data, &mount.at.join(data.name))
            }
            System::Rclone => self.two_epochs(data, &peers.rclone(data, at)?.at),
        }
    }

    /// Only Curve has a cache that a second node can use.
    fn with_curve(&self, data: DataSet, mount: impl Fn() -> Result<Mount>) -> Result<Vec<Epoch>> {
        let size = self.cache_size.to_string();
        let with_empty_cache = |work: &dyn Fn() -> Result<Vec<Epoch>>| {
            self.playground.curve(&["fs", "cache", "set", data.name, "--size", &size])?;
            let epochs = work()?;
            self.playground.curve(&["fs", "cache", "delete", data.name]).map(|_| epochs)
        };
        let mut epochs = with_empty_cache(&|| {
            let mut epochs = self.two_epochs(data, &mount()?.at)?;
            epochs.push(self.epoch("second node", data, &mount()?.at, data.files)?);
            Ok(epochs)
        })?;
        if let few @ 1.. = data.files / 100 {
            std::thread::sleep(CLAIMS_EXPIRE_AFTER);
            let hundredth = || Ok(vec![self.epoch("a hundredth", data, &mount()?.at, few)?]);
            epochs.extend(with_empty_cache(&hundredth)?);
        }
        Ok(epochs)
    }

    fn two_epochs(&self, data: DataSet, root: &Path) -> Result<Vec<Epoch>> {
        let epoch = |name| self.epoch(name, data, root, data.files);
        Ok(vec![epoch("first epoch")?, epoch("later epoch")?])
    }

    /// Starts with an empty page cache, as a data set that exceeds the memory would leave it.
    fn epoch(&self, name: &'static str, data: DataSet, root: &Path, files: u64) -> Result<Epoch> {
        data.list(root)?;
        nix::unistd::sync();
        fs::write("/proc/sys/vm/drop_caches", "1").context("empty the page cache")?;
        self.s3.take_reads();
        let began = Instant::now();
        data.read(root, files)?;
        let files_per_second = files as f64 / began.elapsed().as_secs_f64();
        Ok(Epoch { name, files_per_second, s3_requests: self.s3.take_reads() })
    }
}

fn print(rows: &[Row]) {
    println!("\n{:<32} {:>9} {:>7} {:>12}", "", "files/s", "MiB/s", "S3 requests");
    for Row { data, system, rounds } in rows {
        for (n, Epoch { name, .. }) in rounds.first().into_iter().flatten().enumerate() {
            let rate = median(rounds.iter().map(|round| round[n].files_per_second));
            let requests = median(rounds.iter().map(|round| round[n].s3_requests as f64));
            let mib = rate * data.file_len as f64 / f64::from(1 << 20);
            let system = format!("{system:?}");
            println!(
                "{:<8}{system:<12}{name:<12} {rate:>9.1} {mib:>7.0} {requests:>12.0}",
                data.name
            );
        }
    }
}
