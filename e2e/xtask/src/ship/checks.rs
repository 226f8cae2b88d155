//! Checks of what a release publishes. They take long, so only `cargo xtask test --long` runs them.

use std::process::Command;

use anyhow::Result;

use super::dockerfile;
use crate::check::{self, Outcome};
use crate::command::{self, last_line};
use crate::image::arch::Arch;
use crate::paths::Paths;
use crate::progress::{Step, step};
use crate::{conda, deploy, zig};

/// Type-checks every target of the workspace for arm64, and compiles its C dependencies.
pub fn arm64(paths: &Paths) -> Outcome {
    let name = "check for arm64";
    outcome(name, |step| {
        let mut cargo = deploy::in_checkout(paths, "cargo-zigbuild".as_ref());
        cargo.args(["check", "--locked", "--workspace", "--all-targets"]);
        zig::cross_compile(paths, &mut cargo, Arch::Arm64, step)?;
        let log = check::log_path(paths, name);
        command::logged(&mut cargo, &log, || step.say(last_line(&log)))
    })
}

/// Lints the workflows in `.github/workflows`.
pub fn workflows(paths: &Paths) -> Outcome {
    outcome("actionlint", |_| {
        let mut lint = Command::new(conda::ACTIONLINT.install(paths)?.join("actionlint"));
        command::output(lint.current_dir(&paths.repo)).map(drop)
    })
}

/// Builds the Dockerfile, which compiles everything with LTO, and inspects the image. Needs root.
pub fn dockerfile(paths: &Paths) -> Outcome {
    outcome("Dockerfile", |step| dockerfile::build_and_inspect(paths, step))
}

fn outcome(name: &str, work: impl FnOnce(&mut Step) -> Result<()>) -> Outcome {
    check::timed(name, || step(name, work)).0
}
