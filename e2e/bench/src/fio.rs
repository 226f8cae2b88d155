//! Runs fio and parses its JSON output.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde_json::Value;

/// An fio workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Work {
    pub name: &'static str,
    /// fio's `rw`.
    pub pattern: &'static str,
    pub block: &'static str,
    pub depth: u32,
    /// Sync after each write on the raw file, as a replicated write is durable when acknowledged.
    pub raw_sync: bool,
    pub pace: Pace,
}

impl Work {
    pub const fn new(
        name: &'static str,
        pattern: &'static str,
        block: &'static str,
        depth: u32,
    ) -> Self {
        let (raw_sync, pace) = (false, Pace::AsFastAsItGoes);
        Self { name, pattern, block, depth, raw_sync, pace }
    }

    pub const fn synced(self) -> Self {
        Self { raw_sync: true, ..self }
    }

    pub const fn at(self, pace: Pace) -> Self {
        Self { pace, ..self }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub enum Pace {
    AsFastAsItGoes,
    /// Unthrottled, at the lowest CPU priority.
    Background,
    /// Limited to this many IOPS.
    Iops(u32),
    /// Unthrottled, and ends after this many operations or one pass.
    Operations(u32),
}

/// The results of one run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Figures {
    pub iops: f64,
    pub mib_per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub ios: f64,
    pub bytes: f64,
}

/// Where the IO goes.
pub enum Target<'a> {
    /// A symbolic link to a block device.
    Device(&'a Path),
    /// An image in the pool `rbd` of the cluster with this configuration file.
    Rbd {
        config: &'a Path,
        image: &'a str,
    },
    RawFile(&'a Path),
    Nbd(&'a Path),
    /// Buffered IO that touches each block once and syncs at the end. The file's page cache is
    /// dropped first, unless `is_cached`.
    File {
        path: &'a Path,
        is_cached: bool,
    },
}

/// Options that repeat the workload until the time limit.
const REPEATED: [&str; 2] = ["--time_based", "--norandommap"];

/// Disables the time limit, so that a run ends after one pass over the file.
pub const NO_LIMIT: u32 = 0;
/// Writes every block, so that reads find data.
pub const FILL: Work = Work::new("fill", "write", "1M", 8);
/// The size that makes fio use that of the device.
pub const WHOLE_DEVICE: u64 = 0;

pub fn run(work: &Work, target: &Target<'_>, size: u64, seconds: u32) -> Result<Figures> {
    run_with(&[], work, target, size, seconds)
}

/// Like `run`, with further options for fio.
pub fn run_with(
    options: &[&str],
    work: &Work,
    target: &Target<'_>,
    size: u64,
    seconds: u32,
) -> Result<Figures> {
    let mut command = Command::new("fio");
    command.args(match work.pace {
        Pace::AsFastAsItGoes => None,
        Pace::Background => Some("--nice=19".to_owned()),
        Pace::Iops(rate) => Some(format!("--rate_iops={rate}")),
        Pace::Operations(count) => Some(format!("--number_ios={count}")),
    });
    command.args(["--output-format=json", "--name=bench", "--randrepeat=0"]);
    command.arg("--percentile_list=50:99:99.9").args(options);
    command.arg(format!("--rw={}", work.pattern)).arg(format!("--bs={}", work.block));
    command.arg(format!("--iodepth={}", work.depth)).arg(format!("--size={size}"));
    command.arg(format!("--runtime={seconds}"));
    let repeated = if seconds == NO_LIMIT { &[][..] } else { &REPEATED };
    match target {
        Target::RawFile(path) => {
            command.args(repeated);
            command.args(["--ioengine=io_uring", "--direct=1", "--overwrite=1"]);
            command.arg(format!("--filename={}", path.display()));
            if work.raw_sync {
                command.arg("--fdatasync=1");
            }
        }
        Target::Device(path) => {
            command.args(repeated).args(["--ioengine=libaio", "--direct=1"]);
            command.arg(format!("--filename={}", path.display()));
        }
        Target::Rbd { config, image } => {
            command.args(repeated).args(["--ioengine=rbd", "--pool=rbd"]);
            command.arg(format!("--rbdname={image}")).env("CEPH_CONF", config);
        }
        Target::Nbd(socket) => {
            command.args(repeated).arg("--ioengine=nbd");
            command.arg(format!("--uri=nbd+unix:///?socket={}", socket.display()));
        }
        Target::File { path, is_cached } => {
            command.args(["--ioengine=psync", "--fallocate=none", "--end_fsync=1"]);
            command.arg(format!("--invalidate={}", u8::from(!is_cached)));
            command.arg(format!("--filename={}", path.display()));
        }
    }
    // The report goes to a file next to the target, because IO engines print to stdout.
    let (Target::RawFile(beside)
    | Target::Nbd(beside)
    | Target::Device(beside)
    | Target::Rbd { config: beside, .. }
    | Target::File { path: beside, .. }) = target;
    let report = beside.with_extension("fio.json");
    command.arg(format!("--output={}", report.display()));
    let output = command.output().context("start fio: install Debian's package fio")?;
    if !output.status.success() {
        bail!("fio {}: {}", work.name, String::from_utf8_lossy(&output.stderr).trim());
    }
    let text = std::fs::read(&report).with_context(|| format!("read {}", report.display()))?;
    let report = serde_json::from_slice(&text).context("parse fio's JSON")?;
    figures(&report).with_context(|| format!("read fio's figures of {}", work.name))
}

fn figures(report: &Value) -> Result<Figures> {
    let job = &report["jobs"][0];
    if job["error"] != 0 {
        bail!("fio met error {}", job["error"]);
    }
    let side = ["write", "read"]
        .map(|name| &job[name])
        .into_iter()
        .find(|side| side["total_ios"].as_u64().unwrap_or(0) > 0)
        .context("fio did no IO")?;
    let number = |value: &Value| value.as_f64().context("a figure is missing");
    let percentile = |name: &str| number(&side["clat_ns"]["percentile"][name]).map(|ns| ns / 1e3);
    Ok(Figures {
        iops: number(&side["iops"])?,
        mib_per_s: number(&side["bw_bytes"])? / f64::from(1 << 20),
        p50_us: percentile("50.000000")?,
        p99_us: percentile("99.000000")?,
        p999_us: percentile("99.900000")?,
        ios: number(&side["total_ios"])?,
        bytes: number(&side["io_bytes"])?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(ios: u64) -> Value {
        serde_json::json!({
            "total_ios": ios, "io_bytes": 4096 * ios, "iops": 100.0, "bw_bytes": 2 << 20,
            "clat_ns": {"percentile": {"50.000000": 1000, "99.000000": 2000, "99.900000": 3000}},
        })
    }

    #[test]
    fn figures_come_from_the_side_that_did_io() {
        let report = serde_json::json!({"jobs": [{"error": 0, "write": side(0), "read": side(9)}]});
        let figures = figures(&report).expect("figures");
        assert_eq!((figures.ios, figures.p99_us, figures.mib_per_s), (9.0, 2.0, 2.0));
    }

    #[test]
    fn a_run_with_an_error_or_without_io_gives_no_figures() {
        let failed = serde_json::json!({"jobs": [{"error": 5, "write": side(1), "read": side(0)}]});
        assert!(figures(&failed).is_err());
        let idle = serde_json::json!({"jobs": [{"error": 0, "write": side(0), "read": side(0)}]});
        assert!(figures(&idle).is_err());
    }
}
