//! Counts a process's instructions, allocations and task polls with Valgrind's callgrind.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{Counter, Counts};
use crate::{command, deploy};

/// jemalloc's entry points. They are C functions, so LTO does not inline them into Rust code.
const ALLOCATE: [&str; 5] =
    ["_rjem_malloc", "_rjem_mallocx", "_rjem_calloc", "_rjem_realloc", "_rjem_rallocx"];
/// tokio calls this through a task's vtable, so it is not inlined either.
const POLL: &str = "tokio::runtime::task::raw::poll";
const PROFILE_EXTENSION: &str = "callgrind";

/// `curve` under callgrind, with its files in `dir`. It starts without instrumentation, for speed.
pub fn command(curve: &Path, dir: &Path) -> Command {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--instr-atstart=no", "--dump-line=no"]);
    // The agent opens a file that it serves itself, and must not hold Valgrind's lock meanwhile.
    valgrind.args(["--sim-hints=fuse-compatible", &vgdb_prefix(dir)]);
    valgrind.arg(format!("--callgrind-out-file={}/dump.%p", dir.display())).arg(curve);
    valgrind.env(deploy::NO_PREZERO_ENV, "1");
    valgrind
}

fn vgdb_prefix(dir: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", dir.display())
}

pub struct Callgrind {
    dir: PathBuf,
    pid: u32,
}

impl Callgrind {
    fn send(&self, requests: &[&str]) -> Result<()> {
        let mut vgdb = Command::new("vgdb");
        vgdb.arg(vgdb_prefix(&self.dir)).arg(format!("--pid={}", self.pid));
        command::output(vgdb.args(requests)).map(drop)
    }
}

impl Counter for Callgrind {
    const DIVISOR: u32 = 4;

    fn start(dir: &Path, pid: u32) -> Result<Self> {
        let callgrind = Self { dir: dir.to_owned(), pid };
        callgrind.send(&["instrumentation", "on", "-c", "zero"])?;
        Ok(callgrind)
    }

    fn stop(self, name: &str) -> Result<Counts> {
        self.send(&["dump"])?;
        // Dumps are numbered, and the earlier ones have been renamed.
        let prefix = format!("dump.{}.", self.pid);
        let mut files = fs::read_dir(&self.dir).context("list callgrind's dumps")?.flatten();
        let dump = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        let profile = self.dir.join(format!("{}.{PROFILE_EXTENSION}", name.replace(' ', "-")));
        fs::rename(dump.context("callgrind wrote no dump")?.path(), &profile)?;
        let text = fs::read_to_string(&profile).context("read callgrind's dump")?;
        parse(&text).with_context(|| format!("parse the profile of {name}"))
    }
}

/// Replaces the directory `kept` with the profiles in `dir`.
pub fn keep_profiles(dir: &Path, kept: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(kept);
    fs::create_dir_all(kept).with_context(|| format!("create {}", kept.display()))?;
    for file in fs::read_dir(dir).context("list the profiles")?.flatten() {
        if file.path().extension().is_some_and(|it| it == PROFILE_EXTENSION) {
            fs::copy(file.path(), kept.join(file.file_name())).context("copy a profile")?;
        }
    }
    println!("\nprofiles for callgrind_annotate are in {}", kept.display());
    Ok(())
}

/// A profile has the lines `fn=CALLER`, `cfn=CALLEE` and `calls=COUNT …`. A function is written as
/// `(ID) NAME` the first time, and then as `(ID)`.
fn parse(profile: &str) -> Result<Counts> {
    let mut counts = Counts::from([("allocations", 0.0), ("task polls", 0.0)]);
    let mut events = HashMap::new();
    let (mut caller, mut callee) = (None, None);
    for line in profile.lines() {
        let Some((key, value)) = line.split_once(['=', ':']) else { continue };
        let (first, rest) = value.trim().split_once(' ').unwrap_or((value.trim(), ""));
        match key {
            "fn" => caller = *events.entry(first).or_insert_with(|| event_of(rest)),
            "cfn" => callee = *events.entry(first).or_insert_with(|| event_of(rest)),
            // One entry point of the allocator may call another.
            "calls" if let Some(event) = callee.filter(|_| callee != caller) => {
                *counts.entry(event).or_default() += first.parse::<f64>()?;
            }
            "totals" => _ = counts.insert("instructions", first.parse()?),
            _ => {}
        }
    }
    ensure!(counts.contains_key("instructions"), "it has no totals");
    Ok(counts)
}

/// The event that a call of `function` counts as.
fn event_of(function: &str) -> Option<&'static str> {
    // Type parameters or a recursion depth may follow the name.
    let name = function.split(['<', '\'']).next()?.trim_end_matches(':');
    ALLOCATE.contains(&name).then_some("allocations").or((name == POLL).then_some("task polls"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_of_the_allocator_and_of_tasks_are_counted_once() {
        let profile = "\
            fn=(1) main\ncfn=(2) _rjem_realloc\ncalls=5 0\n0 90\n\
            cfn=(3) tokio::runtime::task::raw::poll::<a::B, C>\ncalls=7 0\n0 800\n\
            fn=(2)\ncfn=(4) _rjem_malloc\ncalls=1 0\n0 20\n\
            fn=(3)\ncfn=(4)\ncalls=30 0\n0 600\n\
            cfn=(5) tokio::runtime::task::raw::poll_other\ncalls=9 0\n0 9\n";
        assert!(parse(profile).is_err(), "a truncated profile");
        let counts = parse(&format!("{profile}totals: 999\n")).expect("counts");
        let expected = [("allocations", 35.0), ("instructions", 999.0), ("task polls", 7.0)];
        assert_eq!(counts, expected.into());
    }
}
