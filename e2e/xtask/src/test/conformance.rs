//! Runs Kubernetes' external storage suite against both drivers on the local cluster.
//! `e2e/conformance` has the driver definitions and the specs that cannot run there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::Run;
use super::report::Totals;
use crate::cluster::{Cluster, images};
use crate::image::archive::{Image, ImageSpec, Layer};
use crate::image::debian_root;
use crate::paths::{Paths, write_atomically};
use crate::progress::{Step, step};
use crate::tools::STORAGE_SUITE;
use crate::{check, command};

const STAGE: &str = "storage suite";
const DRIVERS: &[&str] = &["block.yaml", "file.yaml"];
/// The specs mostly wait for pods.
const PROCESSES: &str = "6";
/// The images that the specs use, as name, tag and entry point. The tags are those of
/// `test/utils/image/manifest.go`; `registries.yaml` maps their registries to `localhost`.
const STAND_INS: &[(&str, &str, &[&str])] = &[
    ("agnhost", "2.63.0", &["/agnhost"]),
    ("busybox", "1.37.0-1", &["/bin/sh"]),
    ("glibc-dns-testing", "2.0.0", &["/bin/sh"]),
    ("nginx", "1.15-4", &["/agnhost", "pause"]),
    ("pause", "3.10.2", &["/agnhost", "pause"]),
];

impl Run<'_> {
    /// Changes the cluster `demo` irreversibly. True if the suite passed.
    pub(super) fn storage_suite(&self, cluster: &Cluster) -> Result<bool> {
        let definitions = self.paths.repo.join("e2e/conformance");
        let programs = self.report.stage("prepare the storage suite", || {
            step("prepare the storage suite", |step| prepare(cluster, &definitions, step))
        })?;
        let list = definitions.join("skipped.txt");
        let list = fs::read_to_string(&list).with_context(|| format!("read {}", list.display()))?;
        let mut run = Command::new(programs.join("ginkgo"));
        run.args(["--no-color", "--silence-skips", "--timeout=3h", "--procs", PROCESSES]);
        let name = self.selection.name.as_deref().unwrap_or_default();
        run.arg(format!("--focus=External.Storage.*{name}"));
        run.args(skip_patterns(&list).map(|pattern| format!("--skip={pattern}")));
        let junit = check::log_path(self.paths, STAGE).with_extension("xml");
        run.arg("--output-dir").arg(self.paths.test_log_dir());
        run.arg("--junit-report").arg(junit.file_name().unwrap_or_default());
        run.arg(programs.join("e2e.test")).args(["--", "--provider=skeleton"]);
        run.arg("--kubectl-path").arg(cluster.tools.kubectl());
        run.arg("--repo-root").arg(&definitions);
        for driver in DRIVERS {
            run.arg("--storage.testdriver").arg(definitions.join(driver));
        }
        run.env("KUBECONFIG", self.paths.admin_kubeconfig());
        run.env("KUBE_TEST_REPO_LIST", definitions.join("registries.yaml"));

        let mut outcome = check::part(self.paths, STAGE, &mut run);
        let log = check::log_path(self.paths, STAGE);
        let log = fs::read(&log).with_context(|| format!("read {}", log.display()))?;
        let mut totals = totals(&String::from_utf8_lossy(&log));
        if outcome.failure.is_none() && totals.passed == 0 {
            outcome.failure = Some("no spec ran".into());
        }
        let passed = outcome.failure.is_none();
        totals.failed = totals.failed.max(u64::from(!passed));
        self.report.add_counted(outcome, totals);
        Ok(passed)
    }
}

/// Loads the suite's images and creates a file system. Returns the programs' directory.
fn prepare(cluster: &Cluster, definitions: &Path, step: &mut Step) -> Result<PathBuf> {
    let programs = cluster.tools.dir(STORAGE_SUITE);
    images::load(cluster, &stand_ins(&cluster.paths, programs, step)?, step)?;
    step.say("waiting for the file system");
    let kubectl = |args: &[&str]| command::output(cluster.kubectl().arg("-n=curve").args(args));
    kubectl(&["patch", "curvecluster/demo", "--type=merge", r#"-p={"spec":{"metaserver":{}}}"#])?;
    let storage = definitions.join("storage.yaml");
    kubectl(&["apply", "-f", storage.to_str().context("the checkout's path is not UTF-8")?])?;
    let ready = ["wait", "--for=jsonpath={.status.phase}=Ready", "--timeout=10m"];
    kubectl(&[&ready[..], &["curvefilesystem/shared", "curvepool/default"]].concat())?;
    Ok(programs.to_path_buf())
}

/// One Debian root with `agnhost`, under the name of each image.
fn stand_ins(paths: &Paths, programs: &Path, step: &mut Step) -> Result<Vec<Image>> {
    let dir = paths.cache.join("images");
    let agnhost = programs.join("agnhost");
    ensure!(agnhost.is_file(), "{} has not been built", agnhost.display());
    // The specs' scripts use `let`, which BusyBox's shell has and Debian's lacks.
    let shell = dir.join("stand-in-sh");
    write_atomically(&shell, b"#!/bin/bash\nexec /bin/bash --posix \"$@\"\n")?;
    let files = [("/agnhost".into(), agnhost), ("/usr/bin/sh".into(), shell)];
    let layers = [
        debian_root::layer(paths, STORAGE_SUITE, &["e2fsprogs", "mount", "procps"], step)?,
        Layer::of_files(&dir.join("agnhost.layer.tar"), &files)?,
    ];
    let image = |(name, tag, entrypoint): &(&str, &str, &[&str])| {
        let repository = &format!("localhost/{name}");
        ImageSpec { repository, tag: Some(tag), entrypoint, env: &[], layers: &layers }.write(&dir)
    };
    STAND_INS.iter().map(image).collect()
}

/// The lines of `skipped.txt` that are not comments.
fn skip_patterns(list: &str) -> impl Iterator<Item = &str> {
    list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Reads `FAIL! -- 3 Passed | 1 Failed | 0 Pending | 7000 Skipped`. Ginkgo's count of skipped specs
/// is ignored, because it includes all of Kubernetes' other tests.
fn totals(log: &str) -> Totals {
    let line = log.lines().rfind(|line| line.contains(" Passed | ")).unwrap_or_default();
    let count = |word: &str| {
        let before = line.split_once(word).map_or("", |(before, _)| before);
        before.split_whitespace().next_back().and_then(|number| number.parse().ok()).unwrap_or(0)
    };
    Totals { passed: count(" Passed"), failed: count(" Failed"), skipped: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_come_from_the_last_summary() {
        let log = "Ran 4 of 7004 Specs\nFAIL! -- 3 Passed | 1 Failed | 0 Pending | 7000 Skipped\n";
        assert_eq!(totals(log), Totals { passed: 3, failed: 1, skipped: 0 });
        assert_eq!(totals("flag provided but not defined"), Totals::default());
    }

    #[test]
    fn every_group_of_skipped_specs_has_a_reason() {
        let list = include_str!("../../../conformance/skipped.txt");
        assert!(skip_patterns(list).next().is_some());
        for group in list.split("\n\n") {
            assert!(group.starts_with("# "), "no reason for {group}");
        }
    }
}
