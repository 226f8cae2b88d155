//! `check` looks and changes nothing; `fix` is what `check` would have asked for.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::command::{self, Running, last_line};
use crate::crates;
use crate::deploy::{cargo, test_command};
use crate::paths::Paths;
use crate::progress::Step;

/// A pinned tool is as much part of the result as the code.
const CARGO_DENY_VERSION: &str = "0.20.2";

/// How one part of a run ended.
#[derive(Debug)]
pub struct Outcome {
    pub name: String,
    pub elapsed: Duration,
    /// Why it failed; None if it passed.
    pub failure: Option<String>,
}

/// Runs `command` as the part `name`; its output goes to a log of that name.
pub fn part(paths: &Paths, name: &str, command: &mut Command) -> Outcome {
    let running = Running::start(command, &log_path(paths, name));
    finish(paths, name, running)
}

/// Waits for a part that was started.
pub fn finish(paths: &Paths, name: &str, running: Result<Running>) -> Outcome {
    let mut step = Step::new(name.to_string());
    let started = running.as_ref().map_or_else(|_| Instant::now(), |running| running.since);
    let log = log_path(paths, name);
    let result = running.and_then(|running| {
        running.wait(|| {
            step.say(last_line(&log));
        })
    });
    step.say("");
    step.finish(result.is_ok());
    Outcome {
        name: name.to_string(),
        elapsed: started.elapsed(),
        failure: result.err().map(|error| format!("{error:#}")),
    }
}

pub fn log_path(paths: &Paths, name: &str) -> PathBuf {
    paths.test_log_dir().join(format!("{}.log", name.replace(' ', "-")))
}

pub fn check(paths: &Paths) -> Result<Vec<Outcome>> {
    let mut outcomes = vec![
        part(paths, "fmt", cargo(paths).args(["fmt", "--all", "--check"])),
        part(
            paths,
            "clippy",
            cargo(paths).args(["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]),
        ),
        part(paths, "crds drift", test_command(paths).args(["--test", "crds"])),
    ];
    // It reads the manifests of all platforms' dependencies; a build here fetches only its own.
    outcomes.push(part(paths, "cargo fetch", cargo(paths).args(["fetch", "--locked"])));
    let deny = match command::find_program("cargo-deny") {
        Some(program) => program,
        None => crates::install(paths, "cargo-deny", CARGO_DENY_VERSION)?,
    };
    outcomes.push(part(
        paths,
        "cargo deny",
        Command::new(deny)
            .current_dir(&paths.repo)
            // The advisory database is fetched from outside: a check must not depend on that.
            .args(["--offline", "check", "bans", "licenses", "sources"]),
    ));
    Ok(outcomes)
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
