//! A shell on the serial port of a virtual machine.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::wait;

/// Precedes the exit status of a script. The machine prints it with a 0 when the shell starts.
pub const DONE: &str = "--done--";

pub struct SerialShell(BufReader<UnixStream>);

impl SerialShell {
    /// Connects to QEMU's socket, and waits until the machine has booted.
    pub fn connect(socket: &Path) -> Result<Self> {
        let serial = wait::until("QEMU's serial port", || {
            UnixStream::connect(socket).map_err(|error| error.to_string())
        })?;
        serial.set_read_timeout(Some(wait::deadline()))?;
        let mut shell = Self(BufReader::new(serial));
        shell.output().context("boot the virtual machine")?;
        Ok(shell)
    }

    /// Runs a script with `set -e`, and returns its trimmed stdout and stderr.
    pub fn run(&mut self, script: &str) -> Result<String> {
        writeln!(self.0.get_ref(), "(set -e\n{script}\n) </dev/null; echo {DONE}$?")?;
        self.output().with_context(|| format!("in the virtual machine: {script}"))
    }

    fn output(&mut self) -> Result<String> {
        let mut text = String::new();
        loop {
            let read = self.0.read_line(&mut text);
            ensure!(read.is_ok_and(|len| len > 0), "no more output after {text:?}");
            if let Some((output, status)) = text.split_once(DONE) {
                ensure!(status.trim() == "0", "exit status {}: {output}", status.trim());
                return Ok(output.trim().to_owned());
            }
        }
    }
}
