//! The stages of a test run that need the local cluster. The caller holds the cluster's lock.

use std::fs;

use anyhow::{Context, Result};

use super::Run;
use super::nextest::Binaries;
use super::suites::{self, Suite};
use crate::cluster::Cluster;
use crate::cluster::record::LOCK_HELD_ENV;
use crate::progress::{Progress, step};
use crate::tools::{STORAGE_SUITE, Tools};
use crate::{command, up};

pub(super) const NODES: u8 = 3;
/// On a broken cluster, every further test would wait minutes for its timeout.
const FAILURES_MAX: &str = "4";

impl Run<'_> {
    pub(super) fn start_cluster(&self) -> Result<Cluster> {
        self.start_cluster_with(&self.tools)
    }

    /// Starts Kubernetes. Outside CI, an existing cluster is reused if it has these tools.
    fn start_cluster_with(&self, tools: &Tools) -> Result<Cluster> {
        self.report.stage("start Kubernetes", || {
            let cluster = Cluster::new(self.paths.clone(), tools.clone())?;
            if is_ci() || cluster.has_other_tools()? {
                self.remove_cluster()?;
            }
            step("start Kubernetes", |step| cluster.ensure(NODES, step))?;
            Ok(cluster)
        })
    }

    fn install(&self, cluster: &Cluster) -> Result<()> {
        let install = || up::install_all(cluster, &self.programs, &mut Progress::new(4));
        self.report.stage("install Curve", install)
    }

    pub(super) fn end_to_end(&self, cluster: &Cluster, binaries: &Binaries) -> Result<()> {
        self.cluster_suite(cluster, binaries).and(self.remove_cluster_in_ci())
    }

    /// The stages that follow need the cluster's disk space and CPU time, so it is kept only for
    /// inspection after a failure.
    pub(super) fn end_to_end_and_remove(
        &self,
        cluster: &Cluster,
        binaries: &Binaries,
    ) -> Result<()> {
        match self.cluster_suite(cluster, binaries) {
            Ok(true) => self.report.stage("remove Kubernetes", || self.remove_cluster()),
            failed => failed.and(self.remove_cluster_in_ci()),
        }
    }

    /// True if it passed.
    fn cluster_suite(&self, cluster: &Cluster, binaries: &Binaries) -> Result<bool> {
        self.install(cluster)?;
        self.suite_on(cluster, &suites::CLUSTER, binaries)
    }

    pub(super) fn soak(&self, binaries: &Binaries) -> Result<()> {
        let cluster = self.start_cluster()?;
        self.install(&cluster)?;
        self.suite_on(&cluster, &suites::SOAK, binaries).map(drop)
    }

    /// CI leaves the machine as it found it.
    pub(super) fn remove_cluster_in_ci(&self) -> Result<()> {
        if !is_ci() {
            return Ok(());
        }
        self.report.stage("remove Kubernetes", || self.remove_cluster())
    }

    /// The other tests cannot use the cluster afterwards, so it is kept only after a failure.
    pub(super) fn conformance(&self) -> Result<()> {
        let name = "build the storage suite";
        let build = || step(name, |step| Tools::ensure(self.paths, step, &[STORAGE_SUITE]));
        let tools = self.report.stage(name, build)?.with_kubernetes_of_the_storage_suite();
        let cluster = self.start_cluster_with(&tools)?;
        self.install(&cluster)?;
        if self.storage_suite(&cluster)? || is_ci() {
            self.remove_cluster()?;
        }
        Ok(())
    }

    /// For a suite that installs Curve itself. The cluster is kept for inspection if it fails.
    pub(super) fn on_new_cluster(&self, suite: &Suite, binaries: &Binaries) -> Result<()> {
        self.remove_cluster()?;
        let cluster = self.start_cluster()?;
        if self.suite_on(&cluster, suite, binaries)? || is_ci() {
            self.remove_cluster()?;
        }
        Ok(())
    }

    pub(super) fn remove_cluster(&self) -> Result<()> {
        let cluster = Cluster::new(self.paths.clone(), self.tools.clone())?;
        step("remove Kubernetes", |_| cluster.remove(true))
    }

    /// True if the suite passed.
    fn suite_on(&self, cluster: &Cluster, suite: &Suite, binaries: &Binaries) -> Result<bool> {
        let former = std::env::var_os("PATH").unwrap_or_default();
        let path = cluster.tools.path_entries().into_iter().chain(std::env::split_paths(&former));
        let mut run = self.suite_command(suite, binaries);
        run.args(["--max-fail", FAILURES_MAX]);
        run.env("PATH", std::env::join_paths(path).context("join PATH")?)
            .env("KUBECONFIG", self.paths.admin_kubeconfig())
            .env(LOCK_HELD_ENV, "1");
        let passed = self.run_suite(suite, run)?;
        if !passed {
            self.save_objects(cluster, suite);
        }
        Ok(passed)
    }

    /// Writes the cluster's objects and events beside the suite's log.
    fn save_objects(&self, cluster: &Cluster, suite: &Suite) {
        let queries: [&[&str]; 2] = [
            &["get", "nodes,pods,pvc,pv,curveclusters,curvepools", "-A", "-o", "wide"],
            &["get", "events", "-A", "--sort-by=.lastTimestamp"],
        ];
        let answers =
            queries.map(|args| command::output(cluster.kubectl().args(args)).unwrap_or_default());
        let file = self.paths.test_log_dir().join(format!("{}.objects.txt", suite.name));
        let _ = fs::write(file, answers.join("\n"));
    }
}

fn is_ci() -> bool {
    std::env::var_os("CI").is_some()
}
