//! What a command needs from the machine and cannot install itself. It is checked before any build,
//! and one error names everything that is missing.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::statvfs;

use crate::command;

/// How to get each program that may be required.
const SOURCES: &[(&str, &str)] = &[
    ("go", "install Go 1.27 or newer"),
    (
        "micromamba",
        "install it as the Mamba project describes; it fetches programs from conda-forge",
    ),
];
const DEVICES: &[&str] = &["/dev/fuse", "/dev/loop-control"];
const GIGABYTE: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub struct Requirements {
    /// Root, FUSE and loop devices.
    pub mounts: bool,
    /// Programs on PATH.
    pub programs: Vec<&'static str>,
    /// Gigabytes that the command will add to each directory.
    pub space: Vec<(PathBuf, u64)>,
}

impl Requirements {
    /// Requires the space only if the directory does not exist yet.
    pub fn space_for_new(&mut self, dir: PathBuf, gigabytes: u64) {
        if !dir.exists() {
            self.space.push((dir, gigabytes));
        }
    }

    pub fn check(&self) -> Result<()> {
        let mut missing = Vec::new();
        if self.mounts {
            if !nix::unistd::geteuid().is_root() {
                missing.push(r#"root: run `sudo -E env "PATH=$PATH" cargo xtask ...`"#.to_owned());
            }
            let absent = DEVICES.iter().filter(|device| !Path::new(device).exists());
            missing.extend(absent.map(|device| format!("{device}: load its kernel module")));
        }
        for (program, source) in SOURCES {
            if self.programs.contains(program) && command::find_program(program).is_none() {
                missing.push(format!("{program} on PATH: {source}"));
            }
        }
        missing.extend(self.missing_space()?);
        ensure!(missing.is_empty(), "this machine lacks:\n  {}", missing.join("\n  "));
        Ok(())
    }

    /// Adds up the directories that share a file system.
    fn missing_space(&self) -> Result<Vec<String>> {
        let mut file_systems: BTreeMap<u64, (u64, u64, Vec<String>)> = BTreeMap::new();
        for (dir, gigabytes) in &self.space {
            let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
            let context = || format!("ask for the free space of {}", existing.display());
            let device = existing.metadata().with_context(context)?.dev();
            let stats = statvfs(existing).with_context(context)?;
            let (free, needed, uses) = file_systems.entry(device).or_default();
            *free = stats.blocks_available() * stats.fragment_size() / GIGABYTE;
            *needed += gigabytes;
            uses.push(format!("{gigabytes} in {}", dir.display()));
        }
        let short = file_systems.into_values().filter(|(free, needed, _)| free < needed);
        let describe = |(free, needed, uses): (u64, u64, Vec<String>)| {
            format!("{needed} GB of disk space ({}): {free} GB are free", uses.join(", "))
        };
        Ok(short.map(describe).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_on_one_file_system_must_fit_together() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut requirements = Requirements::default();
        requirements.space_for_new(dir.path().to_owned(), 1_000_000);
        requirements.check()?;
        requirements.space_for_new(dir.path().join("build/debug"), 1_000_000);
        requirements.space_for_new(dir.path().join("cluster"), 2_000_000);
        let error = requirements.check().expect_err("no disk has 3 PB").to_string();
        assert!(error.contains("3000000 GB of disk space (1000000 in "), "{error}");
        Ok(())
    }
}
