//! Runs external programs. Every error has the command, its exit status and the end of its output.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::{cpu, progress};

/// Enough to show the cause. The error names the log that has the full output.
const TAIL_LINES: usize = 25;

pub fn describe(command: &Command) -> String {
    let mut text = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args().take(8) {
        text.push(' ');
        text.push_str(&arg.to_string_lossy());
    }
    text
}

/// Runs to the end and returns stdout; stderr is part of the error.
pub fn output(command: &mut Command) -> Result<String> {
    let result = run(command)?;
    if !result.status.success() {
        bail!(
            "{} failed ({}):\n{}{}",
            describe(command),
            result.status,
            tail(&String::from_utf8_lossy(&result.stdout)),
            tail(&String::from_utf8_lossy(&result.stderr)),
        );
    }
    Ok(String::from_utf8_lossy(&result.stdout).into_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Normal,
    /// Gets a third of the share of other processes. With less, a busy machine would starve it.
    Low,
}

impl Priority {
    /// The same command at this priority.
    pub fn apply(self, command: Command) -> Command {
        if self == Priority::Normal {
            return command;
        }
        // Linux shares processors between sessions first (autogroups), so `nice` alone is not
        // enough.
        let script = "echo 5 2>/dev/null >/proc/self/autogroup; exec \"$0\" \"$@\"";
        let mut low = Command::new("setsid");
        low.args(["nice", "-n", "5", "sh", "-c", script]);
        low.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => low.env(name, value),
                None => low.env_remove(name),
            };
        }
        if let Some(dir) = command.get_current_dir() {
            low.current_dir(dir);
        }
        low
    }
}

/// Whether the command exits with 0. Discards its output.
pub fn succeeds(command: &mut Command) -> bool {
    run(command).is_ok_and(|result| result.status.success())
}

fn run(command: &mut Command) -> Result<Output> {
    let name = describe(command);
    command.stdin(Stdio::null()).output().with_context(|| format!("start {name}"))
}

/// Runs with everything it prints going to `log`; `watch` is called a few times a second.
pub fn logged(command: &mut Command, log: &Path, mut watch: impl FnMut()) -> Result<()> {
    let name = describe(command);
    if let Some(parent) = log.parent() {
        fs::create_dir_all(parent).with_context(|| format!("make {}", parent.display()))?;
    }
    let out = File::create(log).with_context(|| format!("create log {}", log.display()))?;
    let err = out.try_clone().context("share the log between stdout and stderr")?;
    command.stdin(Stdio::null()).stdout(out).stderr(err);
    let mut child = command.spawn().with_context(|| format!("start {name}"))?;
    loop {
        if let Some(status) =
            cpu::try_wait(&mut child).with_context(|| format!("wait for {name}"))?
        {
            if status.success() {
                return Ok(());
            }
            let text = fs::read_to_string(log).unwrap_or_default();
            bail!("{name} failed ({status}), full log in {}:\n{}", log.display(), tail(&text));
        }
        watch();
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs `command` as a step of its own, which shows the last line of `log`.
pub fn with_progress(title: &str, command: &mut Command, log: &Path) -> Result<()> {
    progress::step(title, |step| {
        let result = logged(command, log, || step.say(last_line(log)));
        step.say("");
        result
    })
}

pub fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(TAIL_LINES);
    lines[from..].iter().map(|line| format!("  {line}\n")).collect()
}

/// The last line of `log`, shortened for a progress line.
pub fn last_line(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    text.lines().next_back().unwrap_or_default().trim().chars().take(100).collect()
}

/// Looks for `name` on PATH and in the system directories an ordinary user's PATH leaves out.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|candidate| candidate.is_file())
}

/// Polls until `ready` returns `Ok(Ok(()))`. The timeout error includes the last reported state.
pub fn wait_until(
    what: &str,
    limit: Duration,
    mut ready: impl FnMut() -> Result<std::result::Result<(), String>>,
) -> Result<()> {
    let started = Instant::now();
    loop {
        match ready()? {
            Ok(()) => return Ok(()),
            Err(missing) if started.elapsed() >= limit => {
                bail!("{what} took more than {} s: {missing}", limit.as_secs())
            }
            Err(_) => std::thread::sleep(Duration::from_millis(300)),
        }
    }
}
