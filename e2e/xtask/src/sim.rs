//! Runs the deterministic simulator.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::check::{self, Outcome};
use crate::deploy;
use crate::paths::Paths;
use crate::progress::Progress;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Blocks,
    Files,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Self::Blocks => "simulation",
            Self::Files => "file system simulation",
        }
    }

    /// `programs` is the directory that has the simulator.
    pub fn command(self, programs: &Path, first: u64, seeds: u64) -> Command {
        let mut run = Command::new(programs.join(deploy::SIMULATOR));
        run.args(["--first", &first.to_string(), "--seeds", &seeds.to_string()]);
        run.args((self == Self::Files).then_some("--files"));
        run
    }

    /// Builds the simulator, and runs `seeds` seeds.
    pub fn run(self, paths: &Paths, first: u64, seeds: u64, optimized: bool) -> Result<Outcome> {
        let programs = Progress::new(1).stage("the simulator", |step| match optimized {
            true => deploy::build_optimized_simulator(paths, step),
            false => deploy::build_simulator(paths, step),
        })?;
        Ok(check::part(paths, self.name(), &mut self.command(&programs, first, seeds)))
    }
}
