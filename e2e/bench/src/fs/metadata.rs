//! Many small files and directories, by several processes at once.

use std::path::Path;

use anyhow::Result;

use super::rates::{Round, Row, print};
use super::worker::{self, Action, CONTENT, Task};
use super::{Bench, NAME};

const PROCESSES: [usize; 3] = [1, 4, 8];
/// `stat` calls per file. A cached `stat` takes a microsecond, so one pass would be dominated by
/// waking up the workers.
const LOOKS: u32 = 5;

/// Each workload depends on the files that the previous ones leave.
const WORKS: [Work; 12] = [
    Work::new("create", Action::Create),
    Work { times: LOOKS, ..Work::new("stat", Action::Stat) },
    Work {
        times: LOOKS,
        through: Through::Warm("ro,actimeo=60"),
        ..Work::new("stat, ro and actimeo", Action::Stat)
    },
    Work { through: Through::Cold, ..Work::new("stat, uncached", Action::Stat) },
    Work::new("write 4 KiB", Action::Write),
    Work::new("read 4 KiB", Action::Read),
    Work::new("rename", Action::Rename),
    Work::new("remove", Action::Remove),
    Work::new("make directory", Action::MakeDirectory),
    Work { times: LOOKS, ..Work::new("stat directory", Action::Stat) },
    Work::new("rename directory", Action::Rename),
    Work::new("remove directory", Action::RemoveDirectory),
];

struct Work {
    name: &'static str,
    action: Action,
    times: u32,
    through: Through,
}

/// The mount that a workload uses. Extra mounts are unmounted before the next mutation, which would
/// otherwise wait to invalidate their caches.
enum Through {
    Same,
    /// A new mount with cold caches. The local baseline is still cached.
    Cold,
    /// A new mount with these options, after one pass has filled its caches.
    Warm(&'static str),
}

impl Work {
    const fn new(name: &'static str, action: Action) -> Self {
        Self { name, action, times: 1, through: Through::Same }
    }
}

/// Bytes written in one round with `files` files per process.
pub fn bytes_written(files: u32) -> u64 {
    let processes = PROCESSES.iter().sum::<usize>();
    u64::from(files) * (processes * CONTENT.len()) as u64
}

pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    let mount = bench.mount("mount")?;
    let mut rows: Vec<Row> = WORKS.iter().map(|work| Row::new(work.name, "per second")).collect();
    for _ in bench.rounds("metadata") {
        for processes in PROCESSES {
            for (work, row) in WORKS.iter().zip(&mut rows) {
                row.add(processes, round(bench, work, processes, &mount.at)?);
            }
        }
    }
    print(&rows);
    Ok(rows)
}

fn round(bench: &Bench, work: &Work, processes: usize, mount: &Path) -> Result<Round> {
    let task = Task { action: work.action, count: bench.options.files, times: work.times };
    let curve = match work.through {
        Through::Same => worker::measure(task, processes, mount)?,
        Through::Cold => worker::measure(task, processes, &bench.mount("other")?.at)?,
        Through::Warm(options) => {
            let mount =
                bench.playground.mount(NAME, bench.dir.join("other"), &["--options", options])?;
            worker::measure(task, processes, &mount.at)?;
            worker::measure(task, processes, &mount.at)?
        }
    };
    let beside = worker::measure(task, processes, &bench.local)?;
    bench.sync_local()?;
    Ok(Round { curve, beside })
}
