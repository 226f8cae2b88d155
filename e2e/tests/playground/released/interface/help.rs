//! Commands, arguments and flags, from the programs' `-h`.

use std::path::Path;

use anyhow::Result;
use curve_e2e::facts::Facts;
use curve_e2e::playground::{binaries, run};
use xtask::image::catalog::CURVE_PROGRAMS;

/// Version 0.2.0 took the same arguments, but printed them in the wrong order.
const WARM_USAGE: &str = "<NAME> <PATHS|--from-file <FILE>|--file-list <PATH>>";
const WARM_USAGE_RELEASED: &str = "<PATHS|--from-file <FILE>|--file-list <PATH>> <NAME>";
/// `--host` has got alternatives.
const MOVE_USAGE: &str = "<NAME> <--pool <POOL>|--host <HOST>|--cancel>";
const MOVE_USAGE_RELEASED: &str = "--host <HOST> <NAME>";

pub fn commands() -> Result<Facts> {
    let (mut facts, directory) = (Facts::default(), binaries()?);
    for program in CURVE_PROGRAMS {
        add_command(&mut facts, &directory, &[program])?;
    }
    Ok(facts)
}

fn add_command(facts: &mut Facts, directory: &Path, words: &[&str]) -> Result<()> {
    let program = directory.join(words[0]).display().to_string();
    let (help, command) = (run(&program, &[&words[1..], &["-h"]].concat())?, words.join(" "));
    let (mut heading, mut item) = ("", String::new());
    for line in help.lines().take_while(|line| *line != "Example:") {
        if let Some(usage) = line.strip_prefix("Usage: ") {
            let usage = usage
                .replace(WARM_USAGE, WARM_USAGE_RELEASED)
                .replace(MOVE_USAGE, MOVE_USAGE_RELEASED);
            // All required arguments form one fact, so that adding one fails the comparison too.
            let required = usage.split(' ').filter(|word| !word.starts_with('['));
            facts.add(format!("usage: {}", required.collect::<Vec<_>>().join(" ")));
        } else if !line.starts_with(' ') {
            heading = line;
        } else if heading == "Commands:" {
            let name = line.split_whitespace().next().unwrap_or("help");
            if name != "help" {
                add_command(facts, directory, &[words, &[name]].concat())?;
                add_notes(facts, &format!("{command} {name}"), line);
            }
        } else {
            // Long items have their description on the next line, indented further.
            if !line.starts_with("          ") {
                let names = line.trim_start().split("  ").next().unwrap_or_default();
                let names: Vec<&str> = names.split(", ").collect();
                for name in &names {
                    // Whether a flag takes a value is part of the interface, but the value's name
                    // is not.
                    let name = name
                        .split_once(" <")
                        .map_or(name.to_string(), |(flag, _)| format!("{flag} VALUE"));
                    item = format!("{command} {name}");
                    facts.add(item.clone());
                }
            }
            add_notes(facts, &item, line);
        }
    }
    Ok(())
}

/// Adds clap's `[default: …]`, `[env: …]`, `[possible values: …]` and `[alias: …]`.
fn add_notes(facts: &mut Facts, item: &str, line: &str) {
    let notes =
        line.split(" [").skip(1).filter_map(|note| note.strip_suffix(']')?.split_once(": "));
    for (kind, value) in notes {
        let values: Vec<&str> = match kind {
            "env" => value.split('=').take(1).collect(),
            // A default with spaces is prose, not a value.
            "default" if value.contains(' ') => Vec::new(),
            _ => value.split(", ").collect(),
        };
        let kind = if kind == "aliases" { "alias" } else { kind };
        values.into_iter().for_each(|value| facts.add(format!("{item} {kind}: {value}")));
    }
}
