//! Everyday programs on a source tree, a file that is rewritten in place, and PostgreSQL.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use super::rates::{Round, Row, print};
use super::{Bench, NAME};
use crate::bench::postgres::{WORKS, rates};
use crate::command;

const FILES_PER_DIRECTORY: u32 = 12;
const PAGE: u64 = 8 << 10;
const REWRITTEN_LEN: u64 = 64 << 20;
fn shell(directory: &Path, script: &str) -> Result<String> {
    command::output(Command::new("sh").args(["-ec", script]).current_dir(directory))
}

/// Most files have a few KiB, and every sixteenth 96 KiB: 11 KiB on average.
fn make_archive(bench: &Bench) -> Result<()> {
    for n in 0..bench.options.files {
        let directory = bench.dir.join(format!("tree/{}", n / FILES_PER_DIRECTORY));
        fs::create_dir_all(&directory)?;
        let len = if n % 16 == 0 { 96 << 10 } else { n % 16 * 700 };
        fs::write(directory.join(n.to_string()), "one line\n".repeat(len as usize / 9))?;
    }
    shell(&bench.dir, "tar -cf tree.tar tree --remove-files").map(drop)
}

/// Each program gets a new mount.
pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    make_archive(bench)?;
    let count = bench.options.files;
    let (untar, append) = (
        "tar -xf ../tree.tar; sync -f tree",
        format!("for n in $(seq {count}); do echo $n >>tree/log; done"),
    );
    let programs = [
        ("untar", "rw", untar),
        ("grep -r, cold", "rw", "grep -rc line tree"),
        ("ls -lR of a tree, cold", "rw", "ls -lR tree"),
        ("echo >> log", "rw", &append),
        ("echo >> log, writeback", "writeback", &append),
        ("rm -r", "rw", "rm -r tree"),
        ("untar, writeback", "writeback", untar),
    ];
    let mut rows = Vec::from(programs.map(|(name, ..)| Row::new(name, "per second")));
    let mut rewrites = Row::new("8 KiB write + read", "per second");
    for _ in bench.rounds("programs") {
        for ((_, options, script), row) in programs.iter().zip(&mut rows) {
            let rate = |directory: &Path| {
                let began = Instant::now();
                shell(directory, script).map(|_| f64::from(count) / began.elapsed().as_secs_f64())
            };
            let curve = rate(
                &bench.playground.mount(NAME, bench.dir.join("mount"), &["--options", options])?.at,
            )?;
            row.add(1, Round { curve, beside: rate(&bench.local)? });
        }
        shell(&bench.mount("mount")?.at, "rm -r tree ../local/tree")?;
        let curve = rewrite(bench, &bench.mount("mount")?.at)?;
        rewrites.add(1, Round { curve, beside: rewrite(bench, &bench.local)? });
    }
    rows.push(rewrites);
    print(&rows);
    Ok(rows)
}

fn rewrite(bench: &Bench, directory: &Path) -> Result<f64> {
    let (path, len) = (directory.join("rewritten"), REWRITTEN_LEN.min(bench.options.file_size));
    let (file, mut page) = (File::create_new(&path)?, [2; PAGE as usize]);
    file.write_all_at(&vec![1; len as usize], 0)?;
    file.sync_all()?;
    let offset = |n: u64| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (len / PAGE) * PAGE;
    let began = Instant::now();
    for n in 0..u64::from(bench.options.files) {
        file.write_all_at(&page, offset(2 * n))?;
        file.read_exact_at(&mut page, offset(2 * n + 1))?;
    }
    let rate = f64::from(bench.options.files) / began.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(rate)
}

pub fn measure_postgres(bench: &Bench) -> Result<Vec<Row>> {
    let mut rows = WORKS.map(|name| Row::new(name, "transactions per second"));
    for _ in bench.rounds("postgres") {
        let curve = rates(&bench.mount("mount")?.at)?;
        for ((row, curve), beside) in rows.iter_mut().zip(curve).zip(rates(&bench.local)?) {
            row.add(4, Round { curve, beside });
        }
    }
    print(&rows);
    Ok(rows.into())
}
