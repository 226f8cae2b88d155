//! Whether metadata throughput grows with the number of metaservers. Each is capped to a sliver of
//! a CPU, so that they are the bottleneck even on a small machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};

use super::rates::{Round, Row, print};
use super::worker::{Action, Task, measure_in};
use super::{Bench, NAME};
use crate::playground::{Mount, Playground};

/// 5 % of a CPU. The period is short, so that a throttled server still meets Raft's timeouts.
const QUOTA_US: u32 = 1000;
const PERIOD_US: u32 = 20_000;
const MOUNTS: usize = 4;
/// A multiple of both partition counts.
const DIRECTORIES: usize = 32;
/// The MDS balances leaders among servers that have been up for 20 s.
const BALANCED_AFTER: Duration = Duration::from_secs(30);

/// A cgroup that caps one process until it is dropped.
struct Cap {
    cgroup: PathBuf,
    pid: u32,
}

impl Cap {
    fn new(pid: u32) -> Result<Self> {
        let is_v1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let root = Path::new(if is_v1 { "/sys/fs/cgroup/cpu" } else { "/sys/fs/cgroup" });
        let cap = Self { cgroup: root.join(format!("curve-bench-{pid}")), pid };
        fs::create_dir(&cap.cgroup).context("create a cgroup")?;
        let set = |name: &str, value: String| {
            fs::write(cap.cgroup.join(name), value).with_context(|| format!("set {name}"))
        };
        if is_v1 {
            set("cpu.cfs_period_us", PERIOD_US.to_string())?;
            set("cpu.cfs_quota_us", QUOTA_US.to_string())?;
        } else {
            set("cpu.max", format!("{QUOTA_US} {PERIOD_US}"))?;
        }
        set("cgroup.procs", pid.to_string())?;
        Ok(cap)
    }
}

impl Drop for Cap {
    fn drop(&mut self) {
        let _ = fs::write(self.cgroup.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.cgroup);
    }
}

pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    let six = Playground::start(&bench.options.curve, &bench.dir.join("six"), 256 << 20, 6)?;
    sleep(BALANCED_AFTER);
    six.wait_until_quiet()?;
    six.curve(&["fs", "create", NAME, "--pool", "default"])?;
    let mut rows =
        ["create", "stat, uncached"].map(|name| Row::new(name, "6 metaservers beside 3"));
    for round in bench.rounds("scaling") {
        let rates =
            rates(bench, &six, round)?.into_iter().zip(rates(bench, &bench.playground, round)?);
        for (row, (curve, beside)) in rows.iter_mut().zip(rates) {
            row.add(DIRECTORIES, Round { curve, beside });
        }
    }
    print(&rows);
    Ok(rows.into())
}

fn rates(bench: &Bench, playground: &Playground, round: u32) -> Result<[f64; 2]> {
    let rate = |action| {
        let mount = |n| playground.mount(NAME, bench.dir.join(format!("mount-{n}")), &[]);
        let mounts: Vec<Mount> = (0..MOUNTS).map(mount).collect::<Result<_>>()?;
        let directories: Vec<_> = (0..DIRECTORIES)
            .map(|n| mounts[n * MOUNTS / DIRECTORIES].at.join(format!("{round}-{n}")))
            .collect();
        directories.iter().try_for_each(fs::create_dir_all)?;
        let _caps = playground
            .servers("metaserver")?
            .into_iter()
            .map(Cap::new)
            .collect::<Result<Vec<_>>>()?;
        let count = bench.options.files.div_ceil(4);
        let queued = measure_in(Task { action, count, times: 1 }, &directories)?;
        // Creates count once they are committed.
        let began = std::time::Instant::now();
        directories.iter().try_for_each(|at| fs::File::open(at)?.sync_all())?;
        let total = f64::from(count) * DIRECTORIES as f64;
        anyhow::Ok(total / (total / queued + began.elapsed().as_secs_f64()))
    };
    Ok([rate(Action::Create)?, rate(Action::Stat)?])
}
