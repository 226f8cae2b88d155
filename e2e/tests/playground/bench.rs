//! Smoke tests of the benchmarks, with minimal sizes and durations, and the block path's budgets.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use curve_e2e::playground::{Directory, binaries, binary};
use serde_json::Value;
use xtask::command;

/// The benchmarks' program, which is built only with `--long`.
fn benchmarks() -> Result<Command> {
    Ok(Command::new(binaries()?.join(xtask::deploy::BENCHMARKS)))
}

fn bench_block(dir: &Path, parts: &[&str]) -> Result<Command> {
    let mut bench = benchmarks()?;
    bench.args("block --rounds 1 --seconds 1 --volume-mib 64".split(' '));
    bench.args(parts.iter().map(|part| format!("--part={part}")));
    bench.arg("--curve").arg(binary()?).arg("--dir").arg(dir);
    Ok(bench)
}

fn rows(report: &Path) -> Result<Vec<Value>> {
    serde_json::from_slice(&std::fs::read(report)?).context("parse the report")
}

fn left_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.map(|entry| entry.map(|e| e.path()));
    let mut left: Vec<_> = entries.collect::<Result<_, _>>()?;
    left.retain(|path| !path.ends_with(xtask::scratch::MARKER));
    left.sort();
    Ok(left)
}

#[test]
#[ignore = "long"]
fn the_benchmark_measures_volume_and_disk_and_removes_only_what_it_made() -> Result<()> {
    let directory = Directory::create("bench")?;
    let kept = directory.path.join("kept");
    std::fs::write(&kept, "the user's")?;
    let report = directory.path.join("report.json");
    command::output(bench_block(&directory.path, &["speed", "rest"])?.arg("--json").arg(&report))?;

    let rows = rows(&report)?;
    ensure!(rows.len() == 7, "{} rows", rows.len());
    for row in rows {
        let round = &row["rounds"][0];
        for figure in [&round["raw"]["iops"], &round["curve"]["iops"], &round["cpu_us_per_io"]] {
            ensure!(figure.as_f64().is_some_and(|value| value > 0.0), "{row}");
        }
    }
    let left = left_in(&directory.path)?;
    ensure!(left == [kept, report], "{left:?}");
    Ok(())
}

#[test]
#[ignore = "long"]
fn the_fs_benchmark_measures_curve_and_the_local_baseline() -> Result<()> {
    let directory = Directory::create("bench-fs")?;
    let report = directory.path.join("report.json");
    let mut bench = benchmarks()?;
    bench.args(["fs", "--rounds", "1", "--seconds", "1", "--curve"]).arg(binary()?);
    bench.args(["--files", "10", "--file-mib", "16", "--files-listed", "80", "--json"]);
    command::output(bench.arg(&report).arg("--dir").arg(&directory.path))?;

    let rows = rows(&report)?;
    ensure!(rows.len() == 33, "{} rows", rows.len());
    for row in rows {
        for rounds in row["rounds"].as_object().context("rounds")?.values() {
            for figure in [&rounds[0]["curve"], &rounds[0]["beside"]] {
                ensure!(figure.as_f64().is_some_and(|value| value > 0.0), "{row}");
            }
        }
    }
    let left = left_in(&directory.path)?;
    ensure!(left == [report], "{left:?}");
    Ok(())
}

#[test]
#[ignore = "long: builds Mountpoint"]
fn the_training_benchmark_measures_curve_and_its_peers() -> Result<()> {
    let directory = Directory::create("bench-train")?;
    let report = directory.path.join("report.json");
    let mut bench = benchmarks()?;
    bench.args(["train", "--rounds", "1", "--curve"]).arg(binary()?);
    bench.args(["--files", "200", "--shard-mib", "16", "--objects", "100", "--json"]);
    command::output(bench.arg(&report).arg("--dir").arg(&directory.path))?;

    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(report)?)?;
    let rows = report["epochs"].as_array().context("epochs")?;
    ensure!(rows.len() == 8 && report["imports"][0]["objects"] == 100, "{report}");
    for row in rows {
        let [first, later] = [0, 1].map(|epoch| row["rounds"][0][epoch]["s3_requests"].as_u64());
        ensure!(first > later, "{row}");
    }
    Ok(())
}

#[test]
#[ignore = "long: needs a quiet machine"]
fn block_requests_stay_within_their_budgets() -> Result<()> {
    let directory = Directory::create("budgets")?;
    command::output(&mut bench_block(&directory.path, &["budgets"])?).map(drop)
}

#[test]
#[ignore = "long"]
fn the_benchmark_refuses_tmpfs() -> Result<()> {
    let error =
        command::output(&mut bench_block(Path::new("/dev/shm"), &["speed"])?).expect_err("tmpfs");
    ensure!(error.to_string().contains("lies on tmpfs"), "{error:#}");
    Ok(())
}

#[test]
#[ignore = "long: starts five playgrounds"]
fn the_device_benchmarks_print_every_target_and_local_reads_stay_on_the_node() -> Result<()> {
    let directory = Directory::create("device")?;
    let text =
        command::output(&mut bench_block(&directory.path, &["device", "locality", "layouts"])?)?;
    ensure!(text.matches("1M read QD8").count() == 2 && text.contains(" aio\n"), "{text}");
    let cross_node_bytes = |name| -> Result<f64> {
        let line = text.lines().find(|line| line.starts_with(name));
        Ok(line.and_then(|line| line.rsplit(' ').next()).context("no such line")?.parse()?)
    };
    ensure!(cross_node_bytes("local replica")? < cross_node_bytes("leaders")? / 10.0, "{text}");
    Ok(())
}

#[test]
#[ignore = "long: the tests of standbys cover its commands"]
fn the_standby_benchmark_ships_the_scattered_writes_and_verifies_its_clone() -> Result<()> {
    let directory = Directory::create("bench-standby")?;
    let report = directory.path.join("report.json");
    let mut bench = benchmarks()?;
    bench.args("standby --rounds 1 --seconds 1 --period 1 --volume-mib 16".split(' '));
    bench.args(["--no-ceph", "--no-thin", "--curve"]).arg(binary()?).arg("--json");
    command::output(bench.arg(&report).arg("--dir").arg(&directory.path))?;

    let rows = rows(&report)?;
    ensure!(rows.len() == 1, "{} rows", rows.len());
    let shipped = rows[0]["scattered_bytes"].as_u64().context("scattered_bytes")?;
    ensure!(shipped >= 1000 * 4096, "{}", rows[0]);
    let left = left_in(&directory.path)?;
    ensure!(left == [report], "{left:?}");
    Ok(())
}
