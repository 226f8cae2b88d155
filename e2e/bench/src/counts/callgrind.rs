//! Counts a process's instructions, allocations and task polls with Valgrind's callgrind.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::command;

use super::{Counter, Counts, ENVIRONMENT};

/// jemalloc's entry points. They are C functions, so LTO does not inline them into Rust code.
const ALLOCATE: [&str; 5] =
    ["_rjem_malloc", "_rjem_mallocx", "_rjem_calloc", "_rjem_realloc", "_rjem_rallocx"];
/// tokio calls this through a task's vtable, so it is not inlined either.
const POLL: &str = "tokio::runtime::task::raw::poll";
const PROFILE_EXTENSION: &str = "callgrind";

pub struct Callgrind {
    /// Holds the profiles, and the pipes to the processes.
    pub dir: PathBuf,
}

impl Callgrind {
    /// `curve` under callgrind. It starts without instrumentation, for speed.
    pub fn command(&self, curve: &Path) -> Command {
        let mut valgrind = Command::new("valgrind");
        valgrind.args(["--tool=callgrind", "--instr-atstart=no", "--dump-line=no"]);
        // The agent opens a file that it serves itself, and must not hold Valgrind's lock meanwhile.
        valgrind.args(["--sim-hints=fuse-compatible", &self.vgdb_prefix()]);
        valgrind.arg(format!("--callgrind-out-file={}/dump.%p", self.dir.display()));
        valgrind.arg(curve).envs(ENVIRONMENT);
        valgrind
    }

    fn vgdb_prefix(&self) -> String {
        format!("--vgdb-prefix={}/vgdb", self.dir.display())
    }

    fn send(&self, pid: u32, requests: &[&str]) -> Result<()> {
        let mut vgdb = Command::new("vgdb");
        command::output(vgdb.args([self.vgdb_prefix(), format!("--pid={pid}")]).args(requests))
            .map(drop)
    }

    /// Replaces the directory `kept` with the profiles.
    pub fn keep_profiles(&self, kept: &Path) -> Result<()> {
        let _ = fs::remove_dir_all(kept);
        fs::create_dir_all(kept).with_context(|| format!("create {}", kept.display()))?;
        for file in fs::read_dir(&self.dir).context("list the profiles")?.flatten() {
            if file.path().extension().is_some_and(|it| it == PROFILE_EXTENSION) {
                // A call that began before the sample has the count 0, and callgrind_annotate would
                // then add the callee's cost to the caller's own.
                let text = fs::read_to_string(file.path())?.replace("\ncalls=0 ", "\ncalls=1 ");
                fs::write(kept.join(file.file_name()), text).context("copy a profile")?;
            }
        }
        println!("\nprofiles for callgrind_annotate are in {}", kept.display());
        Ok(())
    }
}

impl Counter for Callgrind {
    type Started = u32;

    fn start(&self, pid: u32) -> Result<u32> {
        self.send(pid, &["instrumentation", "on", "-c", "zero"]).map(|()| pid)
    }

    fn stop(&self, pid: u32, name: &str) -> Result<Counts> {
        self.send(pid, &["dump"])?;
        // Dumps are numbered, and the earlier ones have been renamed.
        let prefix = format!("dump.{pid}.");
        let mut files = fs::read_dir(&self.dir).context("list callgrind's dumps")?.flatten();
        let dump = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        let profile = self.dir.join(format!("{}.{PROFILE_EXTENSION}", name.replace(' ', "-")));
        fs::rename(dump.context("callgrind wrote no dump")?.path(), &profile)?;
        let text = fs::read_to_string(&profile).context("read callgrind's dump")?;
        parse(&text).with_context(|| format!("parse the profile of {name}"))
    }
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
