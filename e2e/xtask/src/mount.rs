//! `curve fs mount`, as benchmarks and tests start it.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Mounts a file system of the cluster in `config`, with the extra arguments `options`. Returns
/// once it is mounted. SIGTERM to the process unmounts it.
pub fn start(
    curve: &Path,
    config: &Path,
    file_system: &str,
    at: &Path,
    options: &[&str],
) -> Result<Child> {
    match fs::create_dir_all(at) {
        // A dead mount does not look like a directory. The new mount replaces it.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => created.with_context(|| format!("create {}", at.display()))?,
    }
    let mut process = Command::new(curve)
        .args(["fs", "mount", file_system])
        .arg(at)
        .args(options)
        .env("CURVE_CONFIG", config)
        .stdout(Stdio::piped())
        .spawn()
        .context("start curve fs mount")?;
    let mut line = String::new();
    BufReader::new(process.stdout.take().context("its stdout")?).read_line(&mut line)?;
    ensure!(line.contains("is mounted at"), "curve fs mount said {line:?}");
    Ok(process)
}
