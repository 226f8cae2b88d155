//! The released version, built from this repository's history for the upgrade test.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{self, last_line};
use crate::deploy;
use crate::image::catalog::CURVE_PROGRAMS;
use crate::paths::Paths;
use crate::progress::Step;

/// The release that upgrades start from: version 0.1.0, feature level 0.
pub const COMMIT: &str = "c2460e7";

#[derive(Debug)]
pub struct Release {
    /// Its source tree, with its chart and CRDs.
    pub source: PathBuf,
    /// The directory of its programs.
    pub programs: PathBuf,
}

/// Builds the release once into the cache. The build shares the checkout's target directory, and so
/// its compiled libraries; it replaces the programs there until the checkout is built again.
pub fn build(paths: &Paths, step: &mut Step) -> Result<Release> {
    let root = paths.cache.join(format!("release-{COMMIT}"));
    let release = Release { source: root.join("source"), programs: root.join("bin") };
    if release.programs.is_dir() {
        return Ok(release);
    }
    let _ = fs::remove_dir_all(&root);
    // Renamed to `bin` when it is complete.
    let part = root.join("bin.part");
    for dir in [&release.source, &part] {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    let archive = root.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(&paths.repo).args(["archive", COMMIT, "--output"]).arg(&archive);
    command::output(&mut git).with_context(|| {
        format!("read commit {COMMIT}; a shallow clone needs `git fetch --unshallow`")
    })?;
    command::output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&release.source))?;
    fs::remove_file(&archive).with_context(|| format!("remove {}", archive.display()))?;

    let target = deploy::target_dir(paths)?;
    let mut cargo = deploy::cargo(paths);
    cargo.current_dir(&release.source).env("CARGO_TARGET_DIR", &target);
    cargo.args(["build", "--locked", "--workspace"]);
    cargo.args(CURVE_PROGRAMS.iter().flat_map(|program| ["--bin", program]));
    let log = paths.cache.join("log/release-build.log");
    command::logged(&mut cargo, &log, || step.say(last_line(&log)))?;
    for program in CURVE_PROGRAMS {
        fs::copy(target.join("debug").join(program), part.join(program))
            .with_context(|| format!("copy {program} of commit {COMMIT}"))?;
    }
    fs::rename(&part, &release.programs).with_context(|| format!("rename {}", part.display()))?;
    Ok(release)
}
