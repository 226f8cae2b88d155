//! Progress output: numbered stages, elapsed time and the status of long steps.
//!
//! On a terminal the current line is redrawn. Otherwise a line is printed periodically.

use std::io::{IsTerminal, Write, stdout};
use std::time::{Duration, Instant};

use anyhow::Result;

/// Interval between progress lines when stdout is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(20);
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Numbers the stages of one command: `[2/7] tools`.
#[derive(Debug)]
pub struct Progress {
    total: usize,
    done: usize,
    started: Instant,
}

impl Progress {
    pub fn new(total: usize) -> Progress {
        Progress { total, done: 0, started: Instant::now() }
    }

    /// Runs one stage. Its last status note is shown when it ends.
    pub fn stage<T>(&mut self, name: &str, work: impl FnOnce(&mut Step) -> Result<T>) -> Result<T> {
        self.done += 1;
        step(&format!("[{}/{}] {name}", self.done, self.total), work)
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

/// Shows `title` and the elapsed time while `work` runs, and then how it ended.
pub fn step<T>(title: &str, work: impl FnOnce(&mut Step) -> Result<T>) -> Result<T> {
    let mut step = Step::new(title.into());
    let result = work(&mut step);
    step.finish(result.is_ok());
    result
}

/// One line of progress that is redrawn while something long runs.
#[derive(Debug)]
pub struct Step {
    title: String,
    started: Instant,
    shown: Option<Instant>,
    note: String,
    terminal: bool,
    quiet: bool,
}

impl Step {
    fn new(title: String) -> Step {
        let mut step = Step {
            title,
            started: Instant::now(),
            shown: None,
            note: String::new(),
            terminal: stdout().is_terminal(),
            quiet: false,
        };
        step.draw();
        step
    }

    /// For callers that report in their own way, such as tests.
    pub fn quiet() -> Step {
        Step {
            title: String::new(),
            started: Instant::now(),
            shown: None,
            note: String::new(),
            terminal: false,
            quiet: true,
        }
    }

    /// Sets the status note, such as `kubernetes, 812 of 1930 packages`.
    pub fn say(&mut self, note: impl Into<String>) {
        self.note = note.into();
        let interval = if self.terminal { REDRAW_INTERVAL } else { LOG_INTERVAL };
        if self.shown.is_none_or(|at| at.elapsed() >= interval) {
            self.draw();
        }
    }

    /// Prints a permanent line above the progress line.
    pub fn line(&mut self, text: &str) {
        if self.quiet {
            return;
        }
        if self.terminal {
            print!("\r\x1b[K");
        }
        println!("      {text}");
        self.note.clear();
        if self.terminal {
            self.draw();
        }
    }

    fn draw(&mut self) {
        if self.quiet {
            return;
        }
        let elapsed = human(self.started.elapsed());
        if self.terminal {
            print!("\r\x1b[K{} … {} {elapsed}", self.title, self.note);
        } else if self.shown.is_none() && self.note.is_empty() {
            println!("{}", self.title);
        } else if !self.note.is_empty() {
            println!("      {}: {} ({elapsed})", self.title, self.note);
        }
        let _ = stdout().flush();
        self.shown = Some(Instant::now());
    }

    fn finish(&mut self, ok: bool) {
        let elapsed = human(self.started.elapsed());
        let word = if ok { "done" } else { "failed" };
        let note = if self.note.is_empty() { String::new() } else { format!(": {}", self.note) };
        if self.terminal {
            print!("\r\x1b[K");
        }
        println!("{} {word} in {elapsed}{note}", self.title);
    }
}

pub fn human(elapsed: Duration) -> String {
    let seconds = elapsed.as_secs();
    match seconds {
        0..10 => format!("{:.1} s", elapsed.as_secs_f64()),
        10..60 => format!("{seconds} s"),
        _ => format!("{} min {:02} s", seconds / 60, seconds % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_human_readable() {
        assert_eq!(human(Duration::from_millis(1520)), "1.5 s");
        assert_eq!(human(Duration::from_secs(42)), "42 s");
        assert_eq!(human(Duration::from_secs(125)), "2 min 05 s");
    }
}
