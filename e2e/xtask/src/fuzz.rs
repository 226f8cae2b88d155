//! `cargo xtask fuzz`: builds the targets of `storage-engine/fuzz` with coverage instrumentation,
//! and searches for inputs that panic, hang or use too much memory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::check::{self, Outcome};
use crate::deploy::{self, cargo};
use crate::paths::Paths;

/// The fuzz targets in `storage-engine/fuzz`.
const TARGETS: &[&str] = &["log", "checkpoint", "frames", "nbd", "iscsi"];
/// Time and memory limits for one input.
const INPUT_SECONDS_MAX: u32 = 20;
const MEMORY_MIB_MAX: u32 = 2048;

/// Fuzzes one target or all, for `each` per target. A run starts from the corpus in the cache and
/// from `seeds/`, which has valid inputs and past failures.
pub fn fuzz(paths: &Paths, target: Option<&str>, each: Duration) -> Result<Vec<Outcome>> {
    let targets: Vec<&str> =
        TARGETS.iter().copied().filter(|name| target.is_none_or(|t| t == *name)).collect();
    ensure!(
        !targets.is_empty(),
        "no fuzz target {:?}; there are {}",
        target.unwrap_or_default(),
        TARGETS.join(", ")
    );
    let mut build = cargo(paths);
    build
        .args(["build", "--workspace"])
        .args(TARGETS.iter().flat_map(|name| ["--bin".into(), program(name)]))
        .env(
            "RUSTC_WORKSPACE_WRAPPER",
            paths.repo.join("storage-engine/fuzz/rustc-with-coverage.sh"),
        );
    let built = check::part(paths, "fuzz targets", &mut build);
    let failed = built.failure.is_some();
    let mut outcomes = vec![built];
    if failed {
        return Ok(outcomes);
    }
    let programs = deploy::target_dir(paths)?.join("debug");
    for name in targets {
        let mut run = run(paths, name, programs.join(program(name)), each)?;
        outcomes.push(check::part(paths, &format!("fuzz {name}"), &mut run));
    }
    Ok(outcomes)
}

fn program(target: &str) -> String {
    format!("fuzz-{target}")
}

fn run(paths: &Paths, name: &str, program: PathBuf, each: Duration) -> Result<Command> {
    let corpus = paths.cache.join("fuzz").join(name);
    fs::create_dir_all(&corpus).with_context(|| format!("make {}", corpus.display()))?;
    let mut run = Command::new(program);
    run.arg(format!("-max_total_time={}", each.as_secs()))
        .arg(format!("-timeout={INPUT_SECONDS_MAX}"))
        .arg(format!("-rss_limit_mb={MEMORY_MIB_MAX}"))
        // Where the input that failed is written.
        .arg(format!("-artifact_prefix={}/{name}-", paths.test_log_dir().display()))
        .arg("-print_final_stats=1")
        // Allows long inputs from the start, because the seeds are long.
        .arg("-len_control=0")
        .arg(corpus)
        .arg(paths.repo.join("storage-engine/fuzz/seeds").join(name));
    Ok(run)
}
