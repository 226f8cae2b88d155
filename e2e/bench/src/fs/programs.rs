//! Everyday programs on a source tree, a file that is rewritten in place, and PostgreSQL.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use xtask::command;

use super::rates::{Round, Row, print};
use super::{Bench, NAME};
use crate::archive;
use crate::playground::Mount;
use crate::postgres::{WORKS, rates};

const PAGE: u64 = 8 << 10;
pub const REWRITTEN_LEN: u64 = 64 << 20;
const REWRITES: [&str; 2] = ["8 KiB read", "8 KiB write + read"];

pub fn shell(directory: &Path, script: &str) -> Result<String> {
    command::output(Command::new("sh").args(["-ec", script]).current_dir(directory))
}

/// A row that is named after the program and the mount options.
fn row(program: &str, options: &str, unit: &'static str) -> Row {
    Row::new(
        if options == "rw" { program.to_owned() } else { format!("{program}, {options}") },
        unit,
    )
}

impl Bench {
    pub(super) fn mount_with(&self, options: &str) -> Result<Mount> {
        self.playground.mount(NAME, self.dir.join("mount"), &["--options", options])
    }
}

/// Each program gets a new mount.
pub fn measure(bench: &Bench) -> Result<Vec<Row>> {
    archive::make(&bench.dir, bench.options.files)?;
    let count = bench.options.files;
    let untar = "tar -xf ../tree.tar; sync -f tree";
    let append = format!("for n in $(seq {count}); do echo $n >>tree/log; done");
    let programs: [(&str, &str, &str); 7] = [
        ("untar", "rw", untar),
        ("grep -r, cold", "rw", "grep -rc line tree"),
        ("ls -lR, cold", "rw", "ls -lR tree"),
        ("echo >> log", "rw", &append),
        ("echo >> log", "writeback", &append),
        ("rm -r", "rw", "rm -r tree"),
        ("untar", "writeback", untar),
    ];
    let mut rows = Vec::from(programs.map(|(name, options, _)| row(name, options, "per second")));
    for _ in bench.rounds("programs") {
        for ((_, options, script), row) in programs.iter().zip(&mut rows) {
            let rate = |directory: &Path| {
                let began = Instant::now();
                shell(directory, script).map(|_| f64::from(count) / began.elapsed().as_secs_f64())
            };
            let curve = rate(&bench.mount_with(options)?.at)?;
            row.add(1, Round { curve, beside: rate(&bench.local)? });
        }
        shell(&bench.mount("mount")?.at, "rm -r tree ../local/tree")?;
    }
    rows.extend(compare(bench, "rewrites", (REWRITES, "per second", 1), |at| rewrite(bench, at))?);
    print(&rows);
    Ok(rows)
}

/// Runs `work` on a mount and on the local file system.
fn compare<const N: usize>(
    bench: &Bench,
    part: &str,
    (names, unit, processes): ([&str; N], &'static str, usize),
    work: impl Fn(&Path) -> Result<[f64; N]>,
) -> Result<Vec<Row>> {
    let mut rows = Vec::from(names.map(|name| Row::new(name.to_owned(), unit)));
    for _ in bench.rounds(part) {
        let local = work(&bench.local)?;
        let curve = work(&bench.mount("mount")?.at)?;
        for ((row, curve), beside) in rows.iter_mut().zip(curve).zip(local) {
            row.add(processes, Round { curve, beside });
        }
    }
    Ok(rows)
}

/// The rates of `REWRITES`, in a file that the caller has just written.
pub fn rewrite(bench: &Bench, directory: &Path) -> Result<[f64; 2]> {
    let (path, len) = (directory.join("rewritten"), REWRITTEN_LEN.min(bench.options.file_size));
    let (file, mut page) = (File::create_new(&path)?, [2; PAGE as usize]);
    file.write_all_at(&vec![1; len as usize], 0)?;
    file.sync_all()?;
    let offset = |n: u64| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (len / PAGE) * PAGE;
    let mut rate = |count: u32, writes: bool| -> Result<f64> {
        let began = Instant::now();
        for n in 0..u64::from(count) {
            if writes {
                file.write_all_at(&page, offset(2 * n))?;
            }
            file.read_exact_at(&mut page, offset(2 * n + 1))?;
        }
        Ok(f64::from(count) / began.elapsed().as_secs_f64())
    };
    let rates = [rate(10 * bench.options.files, false)?, rate(bench.options.files, true)?];
    fs::remove_file(path)?;
    Ok(rates)
}

pub fn measure_postgres(bench: &Bench) -> Result<Vec<Row>> {
    let rows = compare(bench, "postgres", (WORKS, "transactions per second", 4), rates)?;
    print(&rows);
    Ok(rows)
}
