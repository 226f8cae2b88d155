//! Budgets for the events per operation of the development build, with the agent and the kernel. They
//! need a quiet machine; the simulator's scenario `budgets` counts the engine's share exactly.
//!
//! The servers run natively, because callgrind takes a minute to start them. The volume is a single
//! chunk and is attached on a node without a replica, so no count depends on where its leader is.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::perf::Perf;
use super::{Attached, Row, run, start};
use crate::fio::Work;

/// Smaller writes reach the third replica in batches, whose size depends on the machine's load.
const WRITE: Work = Work::new("20k write QD1", "randwrite", "20k", 1);
const READ: Work = Work::new("4k read QD1", "randread", "4k", 1);
/// The limits for the agent and for all chunkservers together, about 10 % above their counts.
const BUDGETS: [(Work, &str, [f64; 2]); 6] = [
    (WRITE, "allocations", [15.2, 190.0]),
    (WRITE, "task polls", [5.5, 96.0]),
    (WRITE, "system calls", [7.8, 41.0]),
    (READ, "allocations", [14.3, 17.6]),
    (READ, "task polls", [5.5, 5.6]),
    (READ, "system calls", [7.8, 6.7]),
];
const WORKS: [(Work, u32); 2] = [(WRITE, 200), (READ, 1000)];
const VOLUME_SIZE: u64 = 4 << 20;

/// Prints each count beside its budget, and fails if one exceeds it.
pub fn check(curve: &Path, dir: &Path) -> Result<()> {
    let perf = Perf::with_calls(curve)?;
    let playground = start(curve, &dir.join("budgets"), VOLUME_SIZE)?;
    playground.curve(&["scheduler", "pause", "leaders"])?;
    let volume = Attached::by(Command::new(curve), &playground, "client")?;
    volume.fill()?;
    let chunkservers = playground.chunkservers()?;
    let exceeded = compare(&run(&perf, &volume, &chunkservers, &WORKS)?);
    ensure!(exceeded.is_empty(), "over budget in {}: {}", file!(), exceeded.join("; "));
    Ok(())
}

/// Prints the counts, and returns the names of those that exceed their budgets.
fn compare(rows: &[Row]) -> Vec<String> {
    let mut exceeded = Vec::new();
    println!("\n{:42}   count  budget", "per operation");
    for row in rows {
        for (_, event, limits) in BUDGETS.iter().filter(|(work, ..)| work.name == row.work) {
            let counts = [("agent", row.agent[event]), ("chunkservers", row.chunkservers[event])];
            for ((process, count), limit) in counts.into_iter().zip(limits) {
                let name = format!("{}, {event}, {process}", row.work);
                println!("{name:42} {count:7.1} {limit:7.1}");
                exceeded.extend((count > *limit).then_some(name));
            }
        }
    }
    exceeded
}
