//! Worker processes that run one operation concurrently, each on its own files or directories. A
//! worker is this program, re-executed.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::playground::Running;

/// What is written to each file.
pub const CONTENT: [u8; 4096] = [0x5a; 4096];

/// The operation applied to each file or directory. The remove operations use the names that
/// `Rename` assigns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Action {
    Create,
    Write,
    Read,
    Stat,
    Rename,
    Remove,
    MakeDirectory,
    RemoveDirectory,
}

impl Action {
    fn carry_out(self, name: &str, new_name: &str) -> io::Result<()> {
        match self {
            Self::Create => File::create_new(name).map(drop),
            Self::Write => File::options().write(true).open(name)?.write_all(&CONTENT),
            Self::Read => fs::read(name).map(drop),
            Self::Stat => fs::metadata(name).map(drop),
            Self::Rename => fs::rename(name, new_name),
            Self::Remove => fs::remove_file(new_name),
            Self::MakeDirectory => fs::create_dir(name),
            Self::RemoveDirectory => fs::remove_dir(new_name),
        }
    }
}

/// The task of one worker, run in its current directory.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Task {
    pub action: Action,
    /// Number of files or directories
    pub count: u32,
    /// Number of passes over them
    pub times: u32,
}

/// The worker's main function: prints `ready`, waits for a line on stdin, runs, and prints `done`.
pub fn run(task: Task) -> Result<()> {
    let names: Vec<_> = (0..task.count).map(|n| (format!("old-{n}"), format!("new-{n}"))).collect();
    println!("ready");
    let started = io::stdin().read_line(&mut String::new()).context("wait for the start")?;
    ensure!(started > 0, "the parent process has exited");
    for _ in 0..task.times {
        for (name, new_name) in &names {
            let done = task.action.carry_out(name, new_name);
            done.with_context(|| format!("{:?} {name}", task.action))?;
        }
    }
    println!("done");
    Ok(())
}

/// Runs `task` in concurrent processes, each in its own directory below `at`. Returns the total
/// operations per second.
pub fn measure(task: Task, processes: usize, at: &Path) -> Result<f64> {
    measure_in(task, &Vec::from_iter((0..processes).map(|number| at.join(number.to_string()))))
}

/// Like `measure`, with one process in each of these directories.
pub fn measure_in(task: Task, directories: &[PathBuf]) -> Result<f64> {
    let mut workers =
        directories.iter().map(|at| Worker::start(task, at)).collect::<Result<Vec<_>>>()?;
    workers.iter_mut().try_for_each(Worker::wait)?;
    let started = Instant::now();
    workers.iter_mut().try_for_each(Worker::begin)?;
    workers.iter_mut().try_for_each(Worker::wait)?;
    let done = f64::from(task.count) * f64::from(task.times) * directories.len() as f64;
    Ok(done / started.elapsed().as_secs_f64())
}

struct Worker {
    _process: Running,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Worker {
    fn start(task: Task, directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        let Task { action, count, times } = task;
        let action = action.to_possible_value().context("an action without a name")?;
        let mut process = Command::new("/proc/self/exe")
            .args(["worker", action.get_name(), &count.to_string(), &times.to_string()])
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("start a process of the benchmark")?;
        let stdin = process.stdin.take().context("its stdin")?;
        let stdout = BufReader::new(process.stdout.take().context("its stdout")?);
        Ok(Self { _process: Running(process), stdin, stdout })
    }

    fn begin(&mut self) -> Result<()> {
        writeln!(self.stdin, "begin").context("start the work")
    }

    /// Waits for the worker's next line of output.
    fn wait(&mut self) -> Result<()> {
        let len = self.stdout.read_line(&mut String::new()).context("wait for the work")?;
        ensure!(len > 0, "a benchmark worker failed: see its error above");
        Ok(())
    }
}
