//! `cargo xtask test`: which stages run, and which of them run at the same time.
//!
//! The default run builds the programs, and runs the cluster suite and then the playground suite,
//! which together would need too much disk and CPU time. Their servers use CPU time even while they
//! wait, so all else runs at low priority: the build of the unit tests, the simulator and the lints,
//! and after the cluster suite the unit tests.

mod conformance;
mod long;
mod nextest;
mod on_cluster;
mod report;
mod suites;
mod times;

use std::path::{Path, PathBuf};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use self::nextest::Binaries;
use self::report::Report;
use self::suites::Suite;
use crate::check;
use crate::cluster::NODE_GB;
use crate::cluster::record::ClusterLock;
use crate::command::{self, Priority};
use crate::paths::Paths;
use crate::progress::step;
use crate::ship::checks;
use crate::sim::Workload;
use crate::tools::{self, Tools};
use crate::{conda, crates, deploy, fuzz, packages, release, scratch, up};

/// Names the directory of up-to-date programs, so that a test need not ask cargo.
pub const PROGRAMS_ENV: &str = "CURVE_PROGRAMS";
/// Set with `--long`: tests then run their long form.
pub const LONG_ENV: &str = "CURVE_LONG";
const FUZZ_EACH: Duration = Duration::from_secs(600);
/// The devices of the playgrounds that run at once.
const PLAYGROUNDS_GB: u64 = 13;
/// The same with `--long`, in which the pool of the `applications` test alone takes 45 GB.
const LONG_PLAYGROUNDS_GB: u64 = 60;
/// The programs, the tests and the lints in the build directory.
const BUILD_GB: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    All { cluster: bool },
    Unit,
    Playground,
    CsiSanity,
    EndToEnd,
    Upgrade,
    Install,
    Conformance,
    Soak,
    Lints,
    Packaging,
    Simulation,
    Fuzzing,
}

impl Part {
    fn needs_cluster(self) -> bool {
        use Part::*;
        matches!(self, All { cluster: true } | EndToEnd | Upgrade | Install | Conformance | Soak)
    }
}

#[derive(Debug, Clone)]
pub struct Selection {
    pub part: Part,
    /// Run only the tests whose `module::name` contains this.
    pub name: Option<String>,
    /// Also run the ignored tests, and use more iterations.
    pub long: bool,
}

/// State shared by the stages of one run.
struct Run<'a> {
    paths: &'a Paths,
    selection: &'a Selection,
    report: &'a Report,
    tools: Tools,
    nextest: PathBuf,
    /// The directory that the programs are built into.
    programs: PathBuf,
}

/// True if everything passed.
pub fn test(selection: &Selection) -> Result<bool> {
    let (paths, report) = (Paths::from_env()?, Report::new());
    times::reset(&paths)?;
    let ran = Run::prepare(&paths, selection, &report).and_then(|run| {
        let _lock = selection.part.needs_cluster().then(ClusterLock::take).transpose()?;
        match selection.whole_long_part() {
            Some(name) => run.recorded(name, selection.part),
            None => run.part(selection.part),
        }
    });
    if let Err(error) = ran {
        report.abort(&error);
    }
    Ok(report.print(&paths))
}

impl<'a> Run<'a> {
    /// Installs everything up front: playground tests have no network.
    fn prepare(paths: &'a Paths, selection: &'a Selection, report: &'a Report) -> Result<Self> {
        let mut names = tools::FOR_TESTS.to_vec();
        if selection.part.needs_cluster() {
            names.extend([tools::FOR_CLUSTER, tools::FOR_DEPLOYMENT].concat());
        }
        let programs = deploy::target_dir(paths)?.join("debug");
        scratch::remove_abandoned(Path::new(scratch::TESTS_DIR))?;
        check_requirements(paths, selection, &names, &programs)?;
        report.stage("Debian packages", packages::install)?;
        // Each lane compiles while the other waits for downloads.
        let (tools, nextest) = thread::scope(|scope| {
            let install_others = || install_other_tools(paths, selection);
            let others = scope.spawn(move || report.stage("other tools", install_others));
            let install = || step("tools", |step| Tools::ensure(paths, step, &names));
            (report.stage("tools", install), join(others))
        });
        let (tools, nextest) = (tools?, nextest?);
        Ok(Run { paths, selection, report, tools, nextest, programs })
    }

    fn part(&self, part: Part) -> Result<()> {
        match part {
            Part::All { cluster } if self.selection.long => self.all_long_parts(cluster),
            Part::All { cluster } => self.all(cluster),
            Part::Unit => self.unit(&self.build_unit_tests(Priority::Normal)?, Priority::Normal),
            Part::Playground => self.suite(&suites::PLAYGROUND, &self.build_programs()?).map(drop),
            Part::CsiSanity => self.suite(&suites::CSI_SANITY, &self.build_programs()?).map(drop),
            Part::EndToEnd => self.end_to_end(&self.start_cluster()?, &self.build_programs()?),
            Part::Install => self.on_new_cluster(&suites::INSTALL, &self.build_programs()?),
            Part::Conformance => {
                self.build_programs()?;
                self.conformance()
            }
            Part::Soak => self.soak(&self.build_programs()?).and(self.remove_cluster_in_ci()),
            Part::Upgrade => self.upgrade(),
            Part::Lints => {
                check::dependencies(self.paths)?.into_iter().for_each(|o| self.report.add(o));
                self.check(Priority::Normal)
            }
            Part::Packaging => {
                for check in [checks::workflows, checks::arm64, checks::dockerfile] {
                    self.report.add(check(self.paths));
                }
                Ok(())
            }
            Part::Simulation => {
                for workload in [Workload::Blocks, Workload::Files] {
                    let long = self.selection.long;
                    self.report.add(workload.run(self.paths, 1, seeds(workload, long), long)?);
                }
                Ok(())
            }
            Part::Fuzzing => {
                let outcomes = fuzz::fuzz(self.paths, None, FUZZ_EACH)?;
                outcomes.into_iter().for_each(|outcome| self.report.add(outcome));
                Ok(())
            }
        }
    }

    fn all(&self, with_cluster: bool) -> Result<()> {
        let (cluster, e2e) = thread::scope(|scope| {
            let starting = with_cluster.then(|| scope.spawn(|| self.start_cluster()));
            let e2e = self.build_programs();
            (starting.map(join), e2e)
        });
        let e2e = e2e?;
        thread::scope(|scope| {
            let on_cluster =
                cluster.map(|cluster| scope.spawn(|| self.end_to_end_and_remove(&cluster?, &e2e)));
            let unit_tests = self.build_unit_tests(Priority::Low);
            let background = scope.spawn(|| {
                self.simulate(Workload::Blocks);
                self.simulate(Workload::Files);
                self.check(Priority::Low)
            });
            let on_cluster = on_cluster.map_or(Ok(()), join);
            let playground = scope.spawn(|| self.suite(&suites::PLAYGROUND, &e2e));
            let unit = unit_tests.and_then(|binaries| self.unit(&binaries, Priority::Low));
            on_cluster.and(join(playground)).and(unit).and(join(background))
        })
    }

    fn upgrade(&self) -> Result<()> {
        self.build_release()?;
        self.on_new_cluster(&suites::UPGRADE, &self.build_programs()?)
    }

    fn check(&self, priority: Priority) -> Result<()> {
        check::lints(self.paths, priority)?.into_iter().for_each(|o| self.report.add(o));
        Ok(())
    }

    /// Builds the programs and the test binaries of `e2e` in one cargo run.
    fn build_programs(&self) -> Result<Binaries> {
        self.report.stage("build programs", || {
            let mut cargo = deploy::build_command(self.paths, false);
            cargo.args(suites::E2E_TARGETS);
            if self.selection.long {
                cargo.args(["--bin", deploy::BENCHMARKS]);
            }
            let log = check::log_path(self.paths, "build programs");
            command::with_progress("build programs", &mut cargo, &log)?;
            self.list_binaries("e2e", suites::E2E_TARGETS, Priority::Normal)
        })
    }

    /// This builds the simulator too, because it has a test.
    fn build_unit_tests(&self, priority: Priority) -> Result<Binaries> {
        let targets: &[&str] = match self.selection.long {
            true => &["--tests"],
            false => &["--tests", "--exclude", deploy::BENCHMARKS],
        };
        self.report.stage("build unit tests", || self.list_binaries("unit", targets, priority))
    }

    /// Must precede `build_programs`: both write their programs to the same directory.
    fn build_release(&self) -> Result<()> {
        let name = format!("build version {}", release::LATEST.version);
        let build = || step(&name, |step| release::LATEST.build(self.paths, step));
        self.report.stage(&name, build).map(drop)
    }

    fn unit(&self, binaries: &Binaries, priority: Priority) -> Result<()> {
        let command = self.suite_command(&suites::UNIT, binaries);
        self.run_suite(&suites::UNIT, priority.apply(command))?;
        if self.selection.long && self.selection.name.is_none() {
            self.suite(&suites::RANDOM_CLUSTERS, binaries)?;
        }
        Ok(())
    }

    fn simulate(&self, workload: Workload) {
        let run = workload.command(&self.programs, 1, seeds(workload, false));
        self.report.add(check::part(self.paths, workload.name(), &mut Priority::Low.apply(run)));
    }

    /// Runs a suite that needs no cluster; true if it passed.
    fn suite(&self, suite: &Suite, binaries: &Binaries) -> Result<bool> {
        self.run_suite(suite, self.suite_command(suite, binaries))
    }
}

fn check_requirements(
    paths: &Paths,
    selection: &Selection,
    tools: &[&str],
    programs: &Path,
) -> Result<()> {
    let part = selection.part;
    let nodes = if part.needs_cluster() { on_cluster::NODES } else { 0 };
    let mut requirements = up::requirements(paths, tools, nodes)?;
    // Tests fetch the official CSI and kubelet protocols as Go modules.
    requirements.programs.push("go");
    if selection.long || !conda::NEXTEST.bin(paths).is_dir() {
        requirements.programs.push(conda::INSTALLER);
    }
    requirements.space_for_new(programs.join("curve"), BUILD_GB);
    let has_playgrounds = matches!(part, Part::All { .. } | Part::Playground);
    requirements.mounts |= has_playgrounds || part == Part::CsiSanity;
    if has_playgrounds && selection.name.is_none() {
        let gigabytes = if selection.long { LONG_PLAYGROUNDS_GB } else { PLAYGROUNDS_GB };
        // The cluster is removed before the playgrounds start.
        let freed = u64::from(nodes) * NODE_GB;
        requirements.space.push((scratch::TESTS_DIR.into(), gigabytes.saturating_sub(freed)));
    }
    requirements.check()
}

/// Installs what [`Tools`] does not have, and returns cargo-nextest.
fn install_other_tools(paths: &Paths, selection: &Selection) -> Result<PathBuf> {
    if matches!(selection.part, Part::All { .. } | Part::Playground) {
        crates::FSX.install(paths)?;
        crates::PJDFSTEST.install(paths)?;
        step("virtual machine", |step| crate::vm::image(paths, step))?;
        if selection.long {
            conda::MINIO.install(paths)?;
            conda::VAULT.install(paths)?;
        }
    }
    Ok(conda::NEXTEST.install(paths)?.join("cargo-nextest"))
}

fn seeds(workload: Workload, long: bool) -> u64 {
    match (workload, long) {
        // Enough to inject every kind of fault.
        (Workload::Blocks, false) => 30,
        (Workload::Blocks, true) => 1000,
        (Workload::Files, false) => 4,
        (Workload::Files, true) => 2000,
    }
}

fn join<T>(lane: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    lane.join().map_err(|_| anyhow!("a lane of the test run panicked"))?
}

/// Runs one module of the playground tests with its output on the terminal.
fn watch(paths: &Paths, module: &str, env: &[(&str, String)]) -> Result<()> {
    packages::install()?;
    let mut cargo = deploy::test_command(paths);
    cargo.args(["--test", "playground", "--", "--include-ignored", "--nocapture"]);
    cargo.arg(format!("{module}::"));
    let status = cargo.envs(env.iter().cloned()).status().context("run cargo")?;
    ensure!(status.success(), "the test failed: see above");
    Ok(())
}

/// Kills processes of a playground under load for `rounds` rounds.
pub fn kills(paths: &Paths, rounds: u64, seed: u64) -> Result<()> {
    let env = [("CURVE_KILL_ROUNDS", rounds.to_string()), ("CURVE_KILL_SEED", seed.to_string())];
    watch(paths, "kills", &env)
}

/// Measures how long writes wait when processes die. Needs a quiet machine.
pub fn failover(paths: &Paths, rounds: u32) -> Result<()> {
    watch(paths, "failover", &[("CURVE_FAILOVER_ROUNDS", rounds.to_string())])
}
