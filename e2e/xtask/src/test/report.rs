//! Collects the outcomes of a test run's stages, and prints the closing table and totals.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::times;
use crate::check::{self, Outcome};
use crate::cpu;
use crate::paths::Paths;
use crate::progress::human;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Totals {
    pub passed: u64,
    pub failed: u64,
    pub skipped: u64,
}

#[derive(Debug)]
pub struct Report {
    since: Instant,
    machine_cpu_before: Duration,
    rows: Mutex<Vec<Row>>,
}

#[derive(Debug)]
struct Row {
    outcome: Outcome,
    totals: Totals,
}

impl Report {
    pub fn new() -> Report {
        Report {
            since: Instant::now(),
            machine_cpu_before: cpu::of_machine(),
            rows: Mutex::default(),
        }
    }

    fn rows(&self) -> MutexGuard<'_, Vec<Row>> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a stage that later stages depend on. It is counted in the totals only if it fails.
    pub fn stage<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (outcome, result) = check::timed(name, work);
        let totals = Totals { failed: result.is_err().into(), ..Totals::default() };
        self.add_counted(outcome, totals);
        result
    }

    /// Adds a stage that counts as one test.
    pub fn add(&self, outcome: Outcome) {
        let failed = u64::from(outcome.failure.is_some());
        self.add_counted(outcome, Totals { passed: 1 - failed, failed, skipped: 0 });
    }

    pub fn add_counted(&self, outcome: Outcome, totals: Totals) {
        self.rows().push(Row { outcome, totals });
    }

    /// The number of stages that have failed so far.
    pub fn failures(&self) -> usize {
        self.rows().iter().filter(|row| row.outcome.failure.is_some()).count()
    }

    /// Records the error that ended the run early, unless a stage has reported it.
    pub fn abort(&self, error: &anyhow::Error) {
        let failure = Some(format!("{error:#}"));
        if self.rows().iter().all(|row| row.outcome.failure != failure) {
            let (started, elapsed, cpu) = (Instant::now(), Duration::ZERO, Duration::ZERO);
            self.add(Outcome { name: "test run".into(), started, elapsed, cpu, failure });
        }
    }

    /// The last line has the CPU time of the whole machine, because no stage owns the cluster's.
    fn stage_table(&self, rows: &[Row]) -> String {
        let line = |name: &str, start: &str, wall: &str, cpu: &str| {
            format!("{name:<28} {start:>12} {wall:>12} {cpu:>12}")
        };
        let mut lines = vec![line("stage", "start", "wall", "CPU")];
        for Row { outcome, .. } in rows {
            let start = human(outcome.started.duration_since(self.since));
            let word = if outcome.failure.is_some() { "  FAILED" } else { "" };
            lines.push(
                line(&outcome.name, &start, &human(outcome.elapsed), &human(outcome.cpu)) + word,
            );
        }
        let cpu = cpu::of_machine().saturating_sub(self.machine_cpu_before);
        lines.push(line("whole machine", "", &human(self.since.elapsed()), &human(cpu)));
        lines.join("\n")
    }

    /// True if nothing failed.
    pub fn print(&self, paths: &Paths) -> bool {
        let mut rows = self.rows();
        rows.sort_by_key(|row| row.outcome.started);
        times::print_slowest(paths);
        let stages = self.stage_table(&rows);
        println!("\n{stages}");
        let _ = std::fs::write(paths.test_log_dir().join("stage-times.txt"), stages);
        for Row { outcome, .. } in rows.iter() {
            if let Some(failure) = &outcome.failure {
                println!("\n---- {} ----\n{failure}", outcome.name);
            }
        }
        let sum =
            |count: fn(&Totals) -> u64| rows.iter().map(|row| count(&row.totals)).sum::<u64>();
        let (passed, failed, skipped) = (sum(|t| t.passed), sum(|t| t.failed), sum(|t| t.skipped));
        if failed > 0 {
            let (tests, cluster) = (paths.test_log_dir(), paths.log_dir());
            println!("\nlogs: {} and {}", tests.display(), cluster.display());
        }
        println!("\n{passed} passed, {failed} failed, {skipped} skipped");
        failed == 0
    }
}
