//! `ls -lR` of many files, the access pattern of backups and interactive use.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::Bench;
use super::rates::{Round, Row, print};
use super::worker::{self, Action, Task};

/// One worker process fills each directory.
const DIRECTORIES: usize = 8;

pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    let count = bench.options.files_listed / DIRECTORIES as u32;
    let task = Task { action: Action::Create, count, times: 1 };
    let local = bench.local.join("listed");
    println!("listing: making {} files", count * DIRECTORIES as u32);
    worker::measure(task, DIRECTORIES, &local)?;
    bench.sync_local()?;
    worker::measure(task, DIRECTORIES, &bench.mount("mount")?.at.join("listed"))?;
    let list = |directory: &Path| -> Result<f64> {
        let started = Instant::now();
        let mut ls = Command::new("ls");
        let status = ls.arg("-lR").arg(directory).stdout(Stdio::null()).status();
        ensure!(status.context("start ls")?.success(), "ls {} failed", directory.display());
        Ok(f64::from(count) * DIRECTORIES as f64 / started.elapsed().as_secs_f64())
    };
    let mut rows =
        ["ls -lR, cold", "ls -lR, cached"].map(|name| Row::new(name, "files per second"));
    for _ in bench.rounds("listing") {
        let mount = bench.mount("mount")?;
        for row in &mut rows {
            let curve = list(&mount.at.join("listed"))?;
            row.add(1, Round { curve, beside: list(&local)? });
        }
    }
    print(&rows);
    Ok(rows.into())
}
