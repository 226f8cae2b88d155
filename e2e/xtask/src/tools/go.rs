//! Builds the `tool` lines of a pinned Go module in `e2e/tools`.
//!
//! The modules pin the same versions of shared dependencies, so that Go compiles those once.
//! `go list -m all` in a workspace of the modules lists them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::STORAGE_SUITE;
use crate::command;
use crate::paths::Paths;
use crate::progress::Step;

pub const INSTALLER: &str = "go";

/// The programs mostly wait, so only the standard library is optimized. The linker discards debug
/// information (`-w`), so the compiler need not generate it.
const FLAGS: &[&str] = &[
    "-trimpath",
    "-buildvcs=false",
    "-gcflags=all=-dwarf=false -N -l",
    "-gcflags=std=-dwarf=false",
];
const STORAGE_SUITE_PACKAGE: &str = "k8s.io/kubernetes/test/e2e";
/// A cluster under the storage suite's load needs an optimized Kubernetes that knows its version.
const STORAGE_SUITE_FLAGS: &[&str] = &[
    "-gcflags=all=-dwarf=false",
    "-ldflags=-s -w -X k8s.io/component-base/version.gitVersion=v1.36.3 \
     -X k8s.io/component-base/version.gitMajor=1 -X k8s.io/component-base/version.gitMinor=36",
];

fn directory(paths: &Paths, module: &str) -> PathBuf {
    paths.repo.join("e2e/tools").join(module)
}

/// Later flags override earlier ones.
fn flags(module: &str) -> Vec<&'static str> {
    let own = if module == STORAGE_SUITE { STORAGE_SUITE_FLAGS } else { &["-ldflags=-s -w"] };
    [FLAGS, own].concat()
}

/// Everything that decides the module's programs.
pub fn inputs(paths: &Paths, module: &str) -> Result<String> {
    let mut inputs = format!("{:?}", flags(module));
    for file in ["go.mod", "go.sum", "main.go"] {
        let path = directory(paths, module).join(file);
        match fs::read_to_string(&path) {
            Ok(text) => inputs += &format!("\n{file} {}\n{text}", text.len()),
            Err(error) if error.kind() == ErrorKind::NotFound && file != "go.mod" => {}
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        }
    }
    Ok(inputs)
}

/// Builds the programs into `bin`. Go keeps compiled packages in `cache`, unless `GOCACHE` is set:
/// they take gigabytes, and are of no use once the programs exist.
pub fn build(
    paths: &Paths,
    module: &str,
    cache: &Path,
    bin: &Path,
    log: &Path,
    step: &mut Step,
) -> Result<()> {
    let mut builds = vec![(&["build", "-v"][..], "tool")];
    if module == STORAGE_SUITE {
        builds.push((&["test", "-c", "-vet=off"], STORAGE_SUITE_PACKAGE));
    }
    for (verb, target) in builds {
        let mut go = Command::new(INSTALLER);
        go.args(verb).args(flags(module));
        go.arg("-o").arg(format!("{}/", bin.display())).arg(target);
        go.current_dir(directory(paths, module));
        go.env("CGO_ENABLED", "0").env("GOFLAGS", "-mod=readonly");
        // Trades the compiler's memory for its CPU time.
        go.env("GOGC", "400");
        if std::env::var_os("GOCACHE").is_none() {
            go.env("GOCACHE", cache);
        }
        command::logged(&mut go, log, || {
            step.say(format!("building {module}: {}", command::last_line(log)));
        })?;
    }
    Ok(())
}
