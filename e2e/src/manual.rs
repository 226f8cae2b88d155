//! Runs the commands of the manual.

use std::process::Command;

use anyhow::{Context, Result};
use xtask::command;
use xtask::paths::Paths;

/// The `sh` blocks of a Markdown page.
pub fn sh_blocks(page: &str) -> Vec<String> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.map(str::to_owned).collect()
}

/// The text of a page from its heading `## TITLE` to the next one of that rank.
pub fn section<'a>(page: &'a str, title: &str) -> Result<&'a str> {
    let found = page.split_once(&format!("\n## {title}\n"));
    let (_, rest) = found.with_context(|| format!("the page has no section {title:?}"))?;
    Ok(rest.split_once("\n## ").map_or(rest, |(section, _)| section))
}

/// Reads a file of the checkout.
pub fn read(path: &str) -> Result<String> {
    Ok(std::fs::read_to_string(Paths::from_env()?.repo.join(path))?)
}

/// Runs commands in the checkout, and returns their output.
pub fn run(commands: &str) -> Result<String> {
    command::output(Command::new("sh").args(["-ec", commands]).current_dir(Paths::from_env()?.repo))
}
