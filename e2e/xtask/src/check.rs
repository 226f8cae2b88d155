//! `check` runs the read-only checks; `fix` applies their automatic fixes.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::command::{self, Priority};
use crate::deploy::{cargo, test_command};
use crate::paths::Paths;
use crate::progress::step;
use crate::{cpu, crates, packages};

const SCRIPTS: [&str; 4] = [
    ".ci/run",
    ".config/time-test",
    "storage-engine/agent/src/node-shutdown.sh",
    "storage-engine/fuzz/rustc-with-coverage.sh",
];

/// The result of one part of a run.
#[derive(Debug)]
pub struct Outcome {
    pub name: String,
    pub started: Instant,
    pub elapsed: Duration,
    /// The CPU time of the programs that it has run.
    pub cpu: Duration,
    /// Why it failed; None if it passed.
    pub failure: Option<String>,
}

/// Runs and times `work`.
pub fn timed<T>(name: &str, work: impl FnOnce() -> Result<T>) -> (Outcome, Result<T>) {
    let (started, cpu_before) = (Instant::now(), cpu::of_thread());
    let result = work();
    let outcome = Outcome {
        name: name.to_owned(),
        started,
        elapsed: started.elapsed(),
        cpu: cpu::of_thread() - cpu_before,
        failure: result.as_ref().err().map(|error| format!("{error:#}")),
    };
    (outcome, result)
}

/// Runs `command` as the part `name`; its output goes to a log of that name.
pub fn part(paths: &Paths, name: &str, command: &mut Command) -> Outcome {
    timed(name, || command::with_progress(name, command, &log_path(paths, name))).0
}

pub fn log_path(paths: &Paths, name: &str) -> PathBuf {
    paths.test_log_dir().join(format!("{}.log", name.replace(' ', "-")))
}

pub fn check(paths: &Paths) -> Result<Vec<Outcome>> {
    let mut outcomes = lints(paths, Priority::Normal)?;
    outcomes.extend(dependencies(paths)?);
    let mut crds = test_command(paths);
    outcomes.push(part(paths, "crds drift", crds.args(["--test", "operator", "crds::"])));
    Ok(outcomes)
}

/// The formatter, clippy and shellcheck.
pub fn lints(paths: &Paths, priority: Priority) -> Result<Vec<Outcome>> {
    let run = |name: &str, args: &[&str]| {
        let mut cargo = cargo(paths);
        cargo.args(args);
        part(paths, name, &mut priority.apply(cargo))
    };
    step("linters", |step| packages::ensure_all(packages::LINTERS, step))?;
    let mut shellcheck = Command::new("shellcheck");
    Ok(vec![
        run("fmt", &["fmt", "--all", "--check"]),
        run("clippy", &["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]),
        part(paths, "shellcheck", shellcheck.args(SCRIPTS).current_dir(&paths.repo)),
    ])
}

/// Checks the dependencies against `deny.toml`. The first run builds cargo-deny, which takes minutes.
pub fn dependencies(paths: &Paths) -> Result<Vec<Outcome>> {
    let mut deny = Command::new(crates::CARGO_DENY.install(paths)?);
    // Skips advisories, whose database needs network access.
    deny.args(["--offline", "check", "bans", "licenses", "sources"]).current_dir(&paths.repo);
    Ok(vec![
        // cargo-deny needs the dependencies of all platforms; a build fetches only the host's.
        part(paths, "cargo fetch", cargo(paths).args(["fetch", "--locked"])),
        part(paths, "cargo deny", &mut deny),
    ])
}

pub fn fix(paths: &Paths) -> Result<Vec<Outcome>> {
    Ok(vec![
        part(
            paths,
            "clippy --fix",
            cargo(paths)
                .args(["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty"])
                .arg("--allow-staged"),
        ),
        part(paths, "fmt", cargo(paths).args(["fmt", "--all"])),
        part(paths, "crds", cargo(paths).args(["run", "-p", "curve-operator", "--bin", "crdgen"])),
    ])
}
