//! Builds and runs tests with cargo-nextest, and reads its results.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::report::Totals;
use super::suites::Suite;
use super::{LONG_ENV, PROGRAMS_ENV, Run, times};
use crate::command::{self, Priority};
use crate::{check, deploy};

/// The maximum number of output lines shown for one failed test.
const FAILURE_LINES: usize = 40;
/// Long tests use larger devices, and more of them assert latencies.
const LONG_THREADS_MAX: usize = 3;

/// A file that lists built test binaries. Running from it does not wait for cargo's build lock.
#[derive(Debug)]
pub struct Binaries(PathBuf);

impl Run<'_> {
    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = deploy::in_checkout(self.paths, self.nextest.as_os_str());
        command.args(["nextest", subcommand, "--color", "never"]);
        command
    }

    /// Builds the workspace's test binaries that `targets` select.
    pub(super) fn list_binaries(
        &self,
        name: &str,
        targets: &[&str],
        priority: Priority,
    ) -> Result<Binaries> {
        let title = format!("build {name} tests");
        let log = check::log_path(self.paths, &title);
        let mut build = deploy::test_command(self.paths);
        build.arg("--no-run").args(targets);
        command::with_progress(&title, &mut priority.apply(build), &log)?;
        let mut list = self.nextest("list");
        list.arg("--workspace").args(targets);
        list.args(["--list-type", "binaries-only", "--message-format", "json"]);
        let file = log.with_extension("json");
        fs::write(&file, command::output(&mut list)?)
            .with_context(|| format!("write {}", file.display()))?;
        Ok(Binaries(file))
    }

    pub(super) fn suite_command(&self, suite: &Suite, binaries: &Binaries) -> Command {
        let mut run = self.nextest("run");
        run.arg("--binaries-metadata").arg(&binaries.0).args(["--filterset", suite.filter]);
        if let Some(threads) = suite.threads {
            let threads = if self.selection.long { threads.min(LONG_THREADS_MAX) } else { threads };
            run.args(["--test-threads", &threads.to_string()]);
        }
        if self.selection.long {
            run.args(["--profile", "long", "--run-ignored", "all"]).env(LONG_ENV, "1");
            let unset = suite.long_env.iter().filter(|(name, _)| std::env::var_os(name).is_none());
            run.envs(unset.copied());
        } else {
            // Prezeroing would be most of the playgrounds' disk traffic. Unit tests still prezero.
            run.env(deploy::NO_PREZERO_ENV, "1");
        }
        run.args(&self.selection.name);
        run.env(PROGRAMS_ENV, &self.programs)
            .env(times::FILE_ENV, times::path(self.paths))
            .env("CURVE_CSI_SANITY", self.tools.csi_sanity())
            .env("CURVE_HELM", self.tools.helm());
        run
    }

    /// Adds the suite's results to the report; true if it passed.
    pub(super) fn run_suite(&self, suite: &Suite, mut command: Command) -> Result<bool> {
        let mut outcome = check::part(self.paths, suite.name, &mut command);
        let log = check::log_path(self.paths, suite.name);
        let text = fs::read_to_string(&log).with_context(|| format!("read {}", log.display()))?;
        let mut totals = totals(&text);
        let passed = outcome.failure.is_none();
        if totals.failed > 0 {
            outcome.failure = Some(format!("full log in {}\n{}", log.display(), failures(&text)));
        } else if !passed {
            // nextest could not start, or no test matches the selected name.
            totals.failed = 1;
        }
        self.report.add_counted(outcome, totals);
        Ok(passed)
    }
}

/// Splits a log at nextest's summary line: that line's counts, and what follows it.
fn summary(log: &str) -> Option<(&str, &str)> {
    let (_, rest) = log.split_once("\n     Summary [")?;
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    Some((line.split_once(" run: ")?.1, after))
}

/// Reads `Summary [ 9.1s] 12 tests run: 10 passed (1 slow), 1 failed, 1 timed out, 3 skipped`.
fn totals(log: &str) -> Totals {
    let mut totals = Totals::default();
    let counts = summary(log).map_or("", |(counts, _)| counts);
    for count in counts.split(", ").filter_map(|count| count.split_once(' ')) {
        let (Ok(number), word) = (count.0.parse::<u64>(), count.1) else { continue };
        match word.split(' ').next() {
            Some("passed") => totals.passed += number,
            Some("skipped") => totals.skipped += number,
            Some("failed" | "timed" | "exec") => totals.failed += number,
            _ => {}
        }
    }
    totals
}

/// Each failed test with the end of its output, without backtraces.
fn failures(log: &str) -> String {
    let mut tests: Vec<(&str, Vec<&str>)> = Vec::new();
    let mut in_backtrace = false;
    for line in summary(log).map_or("", |(_, after)| after).lines() {
        if is_status(line) {
            tests.push((line.trim(), Vec::new()));
            in_backtrace = false;
        } else if let Some((_, output)) = tests.last_mut() {
            in_backtrace |= line.trim().eq_ignore_ascii_case("stack backtrace:");
            if !in_backtrace && !line.trim().is_empty() {
                output.push(line);
            }
        }
    }
    let failed = tests.iter().filter(|(status, _)| !status.starts_with("PASS"));
    let text = |(status, output): &(&str, Vec<&str>)| {
        let last = &output[output.len().saturating_sub(FAILURE_LINES)..];
        format!("{status}\n{}\n", last.join("\n"))
    };
    failed.map(text).collect()
}

/// Matches `        FAIL [   0.1s] …`: nextest right-aligns the status in 12 columns.
fn is_status(line: &str) -> bool {
    let is_word = |status: &str| status.chars().all(|c| c.is_ascii_uppercase() || c == ' ');
    line.split_once(" [").is_some_and(|(status, _)| status.len() == 12 && is_word(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "
        PASS [   0.010s] (1/3) curve-fs a
        FAIL [   0.020s] (2/3) curve-fs b
────────────
     Summary [   9.100s] 3 tests run: 1 passed (1 slow, 1 leaky), 1 failed, 1 timed out, 2 skipped
        FAIL [   0.020s] (2/3) curve-fs b
  stderr ───
    Error: left != right

    Stack backtrace:
       0: main
     TIMEOUT [   9.000s] (3/3) curve-fs c
error: test run failed
";

    #[test]
    fn totals_come_from_the_summary_line() {
        assert_eq!(totals(LOG), Totals { passed: 1, failed: 2, skipped: 2 });
        assert_eq!(totals("error: no such profile"), Totals::default());
    }

    #[test]
    fn a_failure_is_shown_with_its_output_and_without_the_backtrace() {
        let text = failures(LOG);
        assert!(text.contains("curve-fs b\n") && text.contains("left != right"), "{text}");
        assert!(text.contains("curve-fs c\n"), "{text}");
        assert!(!text.contains("curve-fs a") && !text.contains("main"), "{text}");
    }
}
