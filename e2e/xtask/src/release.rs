//! The released versions, built from this repository's history for the upgrade tests.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{self, last_line};
use crate::deploy;
use crate::image::catalog::CURVE_PROGRAMS;
use crate::paths::Paths;
use crate::progress::Step;

pub const V0_1: Release = Release { version: "0.1.0", commit: "c2460e7", feature_level: 0 };
pub const V0_2: Release = Release { version: "0.2.0", commit: "b8e2a5f9", feature_level: 1 };
pub const V0_3: Release = Release { version: "0.3.0", commit: "1f4a852c", feature_level: 2 };
pub const V0_4: Release = Release { version: "0.4.0", commit: "19a12749", feature_level: 3 };
/// Every release, oldest first.
pub const ALL: [Release; 4] = [V0_1, V0_2, V0_3, V0_4];
/// The release that the upgrade test starts from.
pub const LATEST: Release = V0_4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    pub version: &'static str,
    pub commit: &'static str,
    /// The highest level that it supports.
    pub feature_level: u32,
}

#[derive(Debug)]
pub struct Build {
    /// The release's source tree, with its chart and CRDs.
    pub source: PathBuf,
    /// The directory of its programs.
    pub programs: PathBuf,
}

impl Release {
    /// The directory of its recorded data and interface.
    pub fn fixtures(self, paths: &Paths) -> PathBuf {
        paths.repo.join("e2e/fixtures").join(self.commit)
    }

    /// Builds the release once into the cache. The build shares the checkout's target directory,
    /// and so its compiled libraries; it replaces the programs there until the checkout is built
    /// again.
    pub fn build(self, paths: &Paths, step: &mut Step) -> Result<Build> {
        let commit = self.commit;
        let root = paths.cache.join(format!("release-{commit}"));
        let build = Build { source: root.join("source"), programs: root.join("bin") };
        if build.programs.is_dir() {
            return Ok(build);
        }
        let _ = fs::remove_dir_all(&root);
        // Renamed to `bin` when it is complete.
        let part = root.join("bin.part");
        for dir in [&build.source, &part] {
            fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        }
        let archive = root.join("source.tar");
        let mut git = Command::new("git");
        git.current_dir(&paths.repo).args(["archive", commit, "--output"]).arg(&archive);
        command::output(&mut git).with_context(|| {
            format!("read commit {commit}; a shallow clone needs `git fetch --unshallow`")
        })?;
        command::output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&build.source))?;
        fs::remove_file(&archive).with_context(|| format!("remove {}", archive.display()))?;

        let target = deploy::target_dir(paths)?;
        let mut cargo = deploy::cargo(paths);
        cargo.current_dir(&build.source).env("CARGO_TARGET_DIR", &target);
        cargo.args(["build", "--locked", "--workspace"]);
        cargo.args(CURVE_PROGRAMS.iter().flat_map(|program| ["--bin", program]));
        let log = paths.cache.join("log/release-build.log");
        command::logged(&mut cargo, &log, || step.say(last_line(&log)))?;
        for program in CURVE_PROGRAMS {
            fs::copy(target.join("debug").join(program), part.join(program))
                .with_context(|| format!("copy {program} of commit {commit}"))?;
        }
        fs::rename(&part, &build.programs).with_context(|| format!("rename {}", part.display()))?;
        Ok(build)
    }
}
