//! The wall and CPU time of each test, which `.config/time-test` records.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::paths::{Paths, write_atomically};

/// Names the file that the tests' wrapper appends to.
pub const FILE_ENV: &str = "CURVE_TEST_TIMES";
const SHOWN: usize = 20;

#[derive(Debug, PartialEq)]
struct Timed<'a> {
    wall_secs: f64,
    cpu_secs: f64,
    test: &'a str,
}

pub fn path(paths: &Paths) -> PathBuf {
    paths.test_log_dir().join("test-times.txt")
}

/// Discards the times of the previous run.
pub fn reset(paths: &Paths) -> Result<()> {
    write_atomically(&path(paths), b"")
}

/// Reads `WALL USER SYSTEM TEST`. The shell adds other lines for tests that a signal has ended.
fn parse(line: &str) -> Option<Timed<'_>> {
    let mut fields = line.splitn(4, ' ');
    let mut seconds = || fields.next()?.replace(',', ".").parse::<f64>().ok();
    let (wall_secs, cpu_secs) = (seconds()?, seconds()? + seconds()?);
    Some(Timed { wall_secs, cpu_secs, test: fields.next()? })
}

/// By the larger of both times, since either can make a run long.
fn slowest(text: &str) -> Vec<Timed<'_>> {
    let mut tests = Vec::from_iter(text.lines().filter_map(parse));
    let cost = |test: &Timed<'_>| test.wall_secs.max(test.cpu_secs);
    tests.sort_by(|one, other| cost(other).total_cmp(&cost(one)));
    tests.truncate(SHOWN);
    tests
}

pub fn print_slowest(paths: &Paths) {
    let file = path(paths);
    let text = fs::read_to_string(&file).unwrap_or_default();
    if text.is_empty() {
        return;
    }
    println!("\n{:>9} {:>9}  slowest tests; all are in {}", "wall", "CPU", file.display());
    for Timed { wall_secs, cpu_secs, test } in slowest(&text) {
        println!("{wall_secs:>7.1} s {cpu_secs:>7.1} s  {test}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_twenty_slowest_tests_are_shown_by_wall_or_cpu_time() {
        let quick = "0.010 0.005 0.001 curve-fs quick\n".repeat(30);
        let text = format!("{quick}4.0 0.5 0.25 a waits\nAborted\n3,0 4,0 1,5 b computes\n");
        let shown = slowest(&text);
        assert_eq!(shown.len(), 20);
        assert_eq!(shown[0], Timed { wall_secs: 3.0, cpu_secs: 5.5, test: "b computes" });
        assert_eq!(shown[1], Timed { wall_secs: 4.0, cpu_secs: 0.75, test: "a waits" });
    }
}
