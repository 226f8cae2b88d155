//! Steps that share one playground, because starting it costs as much as a short test.

use std::any::type_name_of_val;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::playground::{Directory, Playground};

pub struct Journey {
    playground: Playground,
    directory: Directory,
    steps: u32,
}

impl Journey {
    pub fn start(name: &str, start: fn(&Directory) -> Result<Playground>) -> Result<Self> {
        let directory = Directory::create(name)?;
        Ok(Self { playground: start(&directory)?, directory, steps: 0 })
    }

    /// Runs a function in a new directory, and names it in the error. A step must leave the cluster
    /// healthy, and must delete the volumes and file systems whose names a later step uses.
    pub fn step(
        mut self,
        step: impl FnOnce(&Directory, &Playground) -> Result<()>,
    ) -> Result<Self> {
        self.steps += 1;
        let (name, began) = (type_name_of_val(&step), Instant::now());
        let directory = self.directory.subdirectory(&self.steps.to_string())?;
        step(&directory, &self.playground).context(name)?;
        println!("{name}: {:.1?}", began.elapsed());
        Ok(self)
    }

    pub fn finish(self) -> Result<()> {
        self.playground.stop()
    }
}
