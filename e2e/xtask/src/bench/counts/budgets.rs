//! Budgets for the events per operation of the development build, so that new features cannot slow
//! down the block path unnoticed.
//!
//! The servers run natively, because callgrind takes a minute to start them. The volume is a single
//! chunk and is attached on a node without a replica, so no count depends on where its leader is.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::perf::Perf;
use super::{Attached, Row, run, start};
use crate::bench::fio::Work;

const WORKS: [(Work, u32); 3] = [
    (Work::new("4k write QD1", "randwrite", "4k", 1), 400),
    (Work::new("20k write QD1", "randwrite", "20k", 1), 200),
    (Work::new("4k read QD1", "randread", "4k", 1), 1000),
];
/// The limits for the agent and for all chunkservers together, about 10 % above their counts.
const BUDGETS: [(&str, &str, [f64; 2]); 9] = [
    ("4k write QD1", "allocations", [1.0, 1.0]),
    ("4k write QD1", "task polls", [1.0, 1.0]),
    ("4k write QD1", "system calls", [1.0, 1.0]),
    ("20k write QD1", "allocations", [1.0, 1.0]),
    ("20k write QD1", "task polls", [1.0, 1.0]),
    ("20k write QD1", "system calls", [1.0, 1.0]),
    ("4k read QD1", "allocations", [1.0, 1.0]),
    ("4k read QD1", "task polls", [1.0, 1.0]),
    ("4k read QD1", "system calls", [1.0, 1.0]),
];
const VOLUME_SIZE: u64 = 4 << 20;
/// An election or a retry adds events to one attempt, but a regression adds them to all.
const ATTEMPTS_MAX: usize = 3;

/// Prints each count beside its budget, and fails if one exceeds it in every attempt.
pub fn check(curve: &Path, dir: &Path) -> Result<()> {
    let perf = Perf::with_calls(curve)?;
    let playground = start(curve, &dir.join("budgets"), VOLUME_SIZE)?;
    playground.curve(&["scheduler", "pause", "leaders"])?;
    let volume = Attached::by(Command::new(curve), &playground, "client")?;
    volume.fill()?;
    let mut exceeded: Option<Vec<String>> = None;
    for _ in 0..ATTEMPTS_MAX {
        let now = compare(&run(&perf, &volume, &playground.chunkservers()?, &WORKS)?);
        let always = exceeded.get_or_insert_with(|| now.clone());
        always.retain(|name| now.contains(name));
        if always.is_empty() {
            break;
        }
    }
    let exceeded = exceeded.unwrap_or_default();
    ensure!(exceeded.is_empty(), "over budget in {}: {}", file!(), exceeded.join("; "));
    Ok(())
}

/// Prints the counts, and returns the names of those that exceed their budgets.
fn compare(rows: &[Row]) -> Vec<String> {
    let mut exceeded = Vec::new();
    println!("\n{:42}   count  budget", "per operation");
    for row in rows {
        for (work, event, limits) in BUDGETS.iter().filter(|(work, ..)| *work == row.work) {
            let counts = [("agent", row.agent[event]), ("chunkservers", row.chunkservers[event])];
            for ((process, count), limit) in counts.into_iter().zip(limits) {
                let name = format!("{work}, {event}, {process}");
                println!("{name:42} {count:7.1} {limit:7.1}");
                exceeded.extend((count > *limit).then_some(name));
            }
        }
    }
    exceeded
}
