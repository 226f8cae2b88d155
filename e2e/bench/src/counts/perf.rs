//! Counts a process's events with `perf stat`. Needs no performance counters, which most virtual
//! machines lack.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use xtask::command;

use super::{Counter, Counts};

/// Our names for perf's events.
const EVENTS: [(&str, &str); 3] = [
    ("system calls", "raw_syscalls:sys_enter"),
    ("context switches", "context-switches"),
    ("syncs", "syscalls:sys_enter_fdatasync"),
];
/// Our names for calls, with the end of the function's symbol. x86 has four hardware breakpoints.
const CALLS: [(&str, &str); 4] = [
    ("allocations", "__rust_alloc"),
    ("allocations", "__rust_alloc_zeroed"),
    ("allocations", "__rust_realloc"),
    // tokio calls it once per poll and, unlike the poll itself, it is not generic.
    ("task polls", "5State21transition_to_running"),
];

#[derive(Default)]
pub struct Perf {
    /// The functions of `CALLS`, as offsets from the start of the program.
    breakpoints: Vec<(&'static str, u64)>,
}

impl Perf {
    /// Also counts allocations and task polls, at a few microseconds each. Only for a build without
    /// LTO, which may inline these functions.
    pub fn with_calls(curve: &Path) -> Result<Self> {
        let symbols = command::output(Command::new("nm").arg("--no-sort").arg(curve))?;
        let find = |(name, symbol): (_, &str)| {
            let line = symbols.lines().find(|line| line.ends_with(symbol));
            let offset = line.and_then(leading_address);
            Ok((name, offset.with_context(|| format!("{} has no {symbol}", curve.display()))?))
        };
        Ok(Self { breakpoints: CALLS.into_iter().map(find).collect::<Result<_>>()? })
    }
}

fn leading_address(text: &str) -> Option<u64> {
    u64::from_str_radix(text.split([' ', '-']).next()?, 16).ok()
}

impl Counter for Perf {
    /// perf, and its events with our names.
    type Started = (Child, Vec<(&'static str, String)>);

    fn start(&self, pid: u32) -> Result<Self::Started> {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).context("read a memory map")?;
        let program = leading_address(&maps).context("find the program in its memory map")?;
        let calls = self.breakpoints.iter().map(|(name, at)| (*name, program + at));
        let mut events = Vec::from(EVENTS.map(|(name, event)| (name, event.to_owned())));
        events.extend(calls.map(|(name, address)| (name, format!("mem:{address:#x}:x"))));

        let mut perf = Command::new("perf");
        perf.args(["stat", "--field-separator=,", &format!("--pid={pid}")]).env("LC_ALL", "C");
        // perf counts while its command runs, and `cat` ends when its input is closed.
        perf.args(events.iter().map(|(_, event)| format!("--event={event}"))).arg("cat");
        perf.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut perf = perf.spawn().context("start perf: install Debian's package linux-perf")?;
        if let Some((input, output)) = perf.stdin.as_mut().zip(perf.stdout.as_mut()) {
            // The echo shows that counting has begun. If perf has failed, `stop` reports why.
            let _ = input.write_all(b"\n").and_then(|()| output.read_exact(&mut [0]));
        }
        Ok((perf, events))
    }

    fn stop(&self, (perf, events): Self::Started, _: &str) -> Result<Counts> {
        let report = perf.wait_with_output().context("wait for perf")?.stderr;
        let report = String::from_utf8_lossy(&report);
        parse(&report, &events)
            .with_context(|| format!("perf did not count every event:\n{report}"))
    }
}

fn parse(report: &str, events: &[(&'static str, impl AsRef<str>)]) -> Option<Counts> {
    let mut counts = Counts::new();
    for (name, event) in events {
        let line = report.lines().find(|line| line.split(',').nth(2) == Some(event.as_ref()))?;
        *counts.entry(name).or_default() += match line.split(',').next()? {
            // The process did not run.
            "<not counted>" => 0.0,
            number => number.parse().ok()?,
        };
    }
    Some(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_process_counts_zero_and_an_unsupported_event_is_an_error() {
        let report = "29,,raw_syscalls:sys_enter,941,100.00,,\n3,,context-switches,941,100.00,,\n\
                      <not counted>,,syscalls:sys_enter_fdatasync,0,100.00,,\n";
        let expected = [("system calls", 29.0), ("context switches", 3.0), ("syncs", 0.0)];
        assert_eq!(parse(report, &EVENTS), Some(expected.into()));
        assert_eq!(parse(&report.replace("counted", "supported"), &EVENTS), None);
        assert_eq!(parse("event syntax error", &EVENTS), None);
    }
}
