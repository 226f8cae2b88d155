//! `cargo xtask bench operations`: how long commands take in the life of a volume, and whether that
//! grows with its data or with the number of volumes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use serde::Serialize;
use xtask::command;

use crate::bucket::{Bucket, METASERVERS};
use crate::fio::{self, FILL, NO_LIMIT, Target};
use crate::playground::Playground;
use crate::report::{self, median};
use crate::scratch;

const SMALL_SIZE: u64 = 16 << 20;
/// The size of the volumes that only populate the cluster.
const IDLE_SIZE: u64 = 1 << 20;

#[derive(clap::Args)]
pub struct Sizes {
    /// Size of the large volume, which is written in full
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    volume_mib: u64,
    /// Number of other volumes in the last case
    #[arg(long, default_value_t = 1000)]
    volumes: u32,
}

/// Each operation with its duration in milliseconds, in the order in which they ran.
type Timings = Vec<(&'static str, f64)>;

/// One column of the table.
#[derive(Serialize)]
struct Case {
    name: String,
    rounds: Vec<Timings>,
}

struct Bench {
    playground: Playground,
    bucket: Bucket,
    /// The flag that selects this run's agent.
    agent: String,
}

/// An attached volume. Detached on drop, unless `detach` was called.
struct Attachment<'a> {
    bench: &'a Bench,
    volume: Option<&'a str>,
    device: PathBuf,
}

/// Measures and prints; the JSON file gets every round.
pub fn run(
    curve: &Path,
    dir: &Path,
    rounds: u32,
    sizes: &Sizes,
    json: Option<&Path>,
) -> Result<()> {
    let scratch = scratch::on_disk(dir)?;
    let large_size = sizes.volume_mib << 20;
    // A volume and its restored copy, those of the previous round until they are freed, and the log.
    let bench = Bench::start(curve, &scratch.path, (5 * large_size).max(1 << 30))?;
    // Keeps the agent running, as it does on a node, so that no attach waits for it to start.
    bench.create("resident", IDLE_SIZE)?;
    let _resident = Attachment::new(&bench, "resident")?;

    let measure = |name: String, volume: &str, size| -> Result<Case> {
        let round = |number| {
            println!("{name}: round {number} of {rounds}");
            bench.life_cycle(&format!("{volume}-{number}"), size)
        };
        let rounds = (1..=rounds).map(round).collect::<Result<_>>()?;
        Ok(Case { name, rounds })
    };
    let small = measure(format!("{} MiB", SMALL_SIZE >> 20), "small", SMALL_SIZE)?;
    let large = measure(format!("{} MiB", sizes.volume_mib), "large", large_size)?;
    println!("creating {} volumes", sizes.volumes);
    (0..sizes.volumes).try_for_each(|number| bench.create(&format!("idle-{number}"), IDLE_SIZE))?;
    let many = measure(format!("{} volumes", sizes.volumes), "among-many", SMALL_SIZE)?;

    let cases = [small, large, many];
    println!("\n{}", table(&cases));
    json.map_or(Ok(()), |path| report::write(path, &cases))
}

impl Bench {
    fn start(curve: &Path, dir: &Path, device_size: u64) -> Result<Self> {
        let playground = Playground::start(curve, dir, device_size, METASERVERS)?;
        playground.curve(&["pool", "set-overcommit", "default", "2000"])?;
        playground.wait_until_quiet()?;
        let bucket = Bucket::of(&playground)?;
        let agent = format!("--state-dir={}", dir.join("agent").display());
        Ok(Self { playground, bucket, agent })
    }

    fn create(&self, volume: &str, size: u64) -> Result<()> {
        self.curve(&format!("volume create {volume} --size {size}"))
    }

    fn curve(&self, line: &str) -> Result<()> {
        self.playground.curve(&Vec::from_iter(line.split(' '))).map(drop)
    }

    fn curve_with_bucket(&self, line: &str) -> Result<()> {
        let mut curve = self.bucket.command(&self.playground, line);
        command::output(&mut curve).map(drop)
    }

    /// Takes a new volume through every operation, and deletes all that it has created.
    fn life_cycle(&self, volume: &str, size: u64) -> Result<Timings> {
        let mut timings = Timings::new();
        let times = &mut timings;
        let snapshot = format!("{volume}@full");
        timed(times, "start of the process", || self.curve("--version"))?;
        timed(times, "create", || self.create(volume, size))?;
        let attachment = timed(times, "attach", || Attachment::new(self, volume))?;
        attachment.fill(size)?;
        timed(times, "snapshot", || self.curve(&format!("volume snapshot create {snapshot}")))?;
        timed(times, "status", || self.curve("status"))?;
        timed(times, "volume list", || self.curve("volume list"))?;
        timed(times, "detach", || attachment.detach())?;
        timed(times, "clone", || self.curve(&format!("volume create clone --from {snapshot}")))?;
        timed(times, "rollback", || self.curve(&format!("volume rollback {snapshot}")))?;
        timed(times, "backup", || self.curve_with_bucket(&format!("volume backup {snapshot}")))?;
        let restore = format!("volume restore {snapshot} --name restored");
        timed(times, "restore", || self.curve_with_bucket(&restore))?;
        timed(times, "delete", || self.curve(&format!("volume delete {volume}")))?;
        self.curve("volume delete clone")?;
        self.curve("volume delete restored")?;
        self.curve(&format!("volume snapshot delete {snapshot}"))?;
        self.curve_with_bucket(&format!("backup delete {snapshot}"))?;
        Ok(timings)
    }
}

impl<'a> Attachment<'a> {
    fn new(bench: &'a Bench, volume: &'a str) -> Result<Self> {
        let device = bench.playground.curve(&["volume", "attach", volume, &bench.agent])?;
        Ok(Self { bench, volume: Some(volume), device: device.trim().into() })
    }

    fn fill(&self, size: u64) -> Result<()> {
        // fio's report goes next to its target, which must therefore not be in /dev.
        let link = self.bench.playground.dir().join("filled");
        symlink(&self.device, &link).context("link to the device")?;
        fio::run(&FILL, &Target::Device(&link), size, NO_LIMIT)?;
        fs::remove_file(link).context("remove the link to the device")
    }

    fn detach(mut self) -> Result<()> {
        self.detach_once()
    }

    fn detach_once(&mut self) -> Result<()> {
        let Some(volume) = self.volume.take() else { return Ok(()) };
        self.bench.playground.curve(&["volume", "detach", volume, &self.bench.agent]).map(drop)
    }
}

impl Drop for Attachment<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.detach_once() {
            eprintln!("warning: {error:#}");
        }
    }
}

fn timed<T>(
    timings: &mut Timings,
    operation: &'static str,
    run: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    let result = run()?;
    timings.push((operation, began.elapsed().as_secs_f64() * 1e3));
    Ok(result)
}

/// One line for each operation, with its median and its longest duration in each case.
fn table(cases: &[Case]) -> String {
    let heads = cases.iter().map(|case| format!(" {:>14} {:>8}", case.name, "longest"));
    let mut text = format!("{:<20}{}\n", "milliseconds", String::from_iter(heads));
    let first_round = cases.iter().flat_map(|case| &case.rounds).next();
    for (at, (operation, _)) in first_round.into_iter().flatten().enumerate() {
        let cells = cases.iter().map(|case| {
            let times = || case.rounds.iter().map(|round| round[at].1);
            format!(" {:>14.0} {:>8.0}", median(times()), times().fold(0.0, f64::max))
        });
        text += &format!("{operation:<20}{}\n", String::from_iter(cells));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_median_and_the_longest_time_of_each_case() {
        let case = |name: &str, times: [f64; 3]| Case {
            name: name.to_owned(),
            rounds: Vec::from(times.map(|ms| vec![("create", 1.0), ("attach", ms)])),
        };
        let text = table(&[case("small", [30.0, 10.0, 20.0]), case("large", [50.0, 90.0, 40.0])]);
        let last = text.lines().next_back().expect("a line");
        assert_eq!(Vec::from_iter(last.split_whitespace()), ["attach", "20", "30", "50", "90"]);
    }
}
