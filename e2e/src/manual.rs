//! Runs the commands of the manual.

use std::process::Command;

use anyhow::Result;
use xtask::command;
use xtask::paths::Paths;

/// The `sh` blocks of a Markdown page.
pub fn sh_blocks(page: &str) -> Vec<String> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.map(str::to_owned).collect()
}

/// Reads a file of the checkout.
pub fn read(path: &str) -> Result<String> {
    Ok(std::fs::read_to_string(Paths::from_env()?.repo.join(path))?)
}

/// Runs commands in the checkout, and returns their output.
pub fn run(commands: &str) -> Result<String> {
    command::output(Command::new("sh").args(["-ec", commands]).current_dir(Paths::from_env()?.repo))
}
