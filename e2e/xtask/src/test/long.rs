//! `cargo xtask test --long` as a whole. It takes hours, so it records which parts have passed at
//! which commit, and a later run continues with the rest.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{Part, Run, Selection, suites};
use crate::command::{self, Priority};
use crate::fuzz;
use crate::paths::{Paths, write_atomically};
use crate::ship::checks;
use crate::sim::Workload;

const SIM_SEEDS: u64 = 1000;
const FILE_SIM_SEEDS: u64 = 2000;
const FUZZ_EACH: Duration = Duration::from_secs(600);

struct LongPart {
    name: &'static str,
    needs_cluster: bool,
    run: fn(&Run<'_>) -> Result<()>,
}

const fn local(name: &'static str, run: fn(&Run<'_>) -> Result<()>) -> LongPart {
    LongPart { name, needs_cluster: false, run }
}

const fn on_cluster(name: &'static str, run: fn(&Run<'_>) -> Result<()>) -> LongPart {
    LongPart { name, needs_cluster: true, run }
}

/// Each builds what it needs, so that they can run in any order.
const PARTS: &[LongPart] = &[
    local("lints", |run| run.check(Priority::Normal)),
    local("unit", |run| run.unit(&run.build_unit_tests(Priority::Normal)?)),
    local("playground", |run| run.suite(&suites::PLAYGROUND, &run.build_programs()?).map(drop)),
    on_cluster("e2e", |run| {
        let binaries = run.build_programs()?;
        run.cluster_suite(&run.start_cluster()?, &binaries).and(run.remove_cluster())
    }),
    on_cluster("soak", |run| run.soak(&run.build_programs()?).and(run.remove_cluster())),
    on_cluster("upgrade", |run| run.upgrade()),
    on_cluster("install", |run| run.on_new_cluster(&suites::INSTALL, &run.build_programs()?)),
    on_cluster("conformance", |run| {
        run.build_programs()?;
        run.remove_cluster()?;
        run.conformance()
    }),
    local("packaging", |run| {
        for check in [checks::workflows, checks::arm64, checks::dockerfile] {
            run.report.add(check(run.paths));
        }
        Ok(())
    }),
    local("simulation", |run| {
        run.report.add(Workload::Blocks.run(run.paths, 1, SIM_SEEDS, true)?);
        run.report.add(Workload::Files.run(run.paths, 1, FILE_SIM_SEEDS, true)?);
        Ok(())
    }),
    local("fuzzing", |run| {
        let outcomes = fuzz::fuzz(run.paths, None, FUZZ_EACH)?;
        outcomes.into_iter().for_each(|outcome| run.report.add(outcome));
        Ok(())
    }),
];

impl Selection {
    /// The name of the long part, if exactly one is selected with all of its tests.
    pub(super) fn whole_long_part(&self) -> Option<&'static str> {
        if !self.long || self.name.is_some() {
            return None;
        }
        match self.part {
            Part::All { .. } | Part::CsiSanity => None,
            Part::Unit => Some("unit"),
            Part::Playground => Some("playground"),
            Part::EndToEnd => Some("e2e"),
            Part::Soak => Some("soak"),
            Part::Upgrade => Some("upgrade"),
            Part::Install => Some("install"),
            Part::Conformance => Some("conformance"),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Pass {
    commit: String,
    unix_secs: u64,
}

/// The last pass of each part that has not failed since.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Passes(BTreeMap<String, Pass>);

impl Passes {
    fn path(paths: &Paths) -> PathBuf {
        paths.cache.join("long-test-passes.json")
    }

    /// Without a readable record, everything runs.
    fn load(paths: &Paths) -> Self {
        let bytes = fs::read(Self::path(paths)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn save(&self, paths: &Paths) -> Result<()> {
        write_atomically(&Self::path(paths), &serde_json::to_vec_pretty(self)?)
    }

    /// The parts that have not passed at `commit`: first those without a pass, then the oldest.
    fn due(&self, commit: Option<&str>) -> Vec<&'static LongPart> {
        let has_passed = |part: &LongPart| {
            self.0.get(part.name).is_some_and(|pass| Some(pass.commit.as_str()) == commit)
        };
        let mut due: Vec<&LongPart> = PARTS.iter().filter(|part| !has_passed(part)).collect();
        due.sort_by_key(|part| self.0.get(part.name).map(|pass| pass.unix_secs));
        due
    }

    fn print(&self, paths: &Paths) {
        println!("\n{:<28} passed at", "long part");
        for part in PARTS {
            let commit = self.0.get(part.name).map_or("-", |pass| &pass.commit);
            println!("{:<28} {commit}", part.name);
        }
        println!("To repeat them all, remove {}.", Self::path(paths).display());
    }
}

/// The commit that a pass counts for. `None` if files differ from it, or if the environment
/// overrides the length of a test.
fn tested_commit(paths: &Paths) -> Option<String> {
    let suites = [suites::UNIT, suites::RANDOM_CLUSTERS, suites::PLAYGROUND, suites::SOAK];
    let mut lengths = suites.iter().flat_map(|suite| suite.long_env);
    if lengths.any(|(name, _)| std::env::var_os(name).is_some()) {
        return None;
    }
    let git = |args: &[&str]| {
        command::output(Command::new("git").current_dir(&paths.repo).args(args)).ok()
    };
    git(&["status", "--porcelain"]).filter(|changes| changes.trim().is_empty())?;
    Some(git(&["rev-parse", "--short=12", "HEAD"])?.trim().to_owned())
}

impl Run<'_> {
    /// Long tests check latencies against the documented limits, so the parts run one at a time.
    pub(super) fn all_long_parts(&self, with_cluster: bool) -> Result<()> {
        let commit = tested_commit(self.paths);
        if commit.is_none() {
            println!("No pass will be recorded: files are changed, or a variable sets a length.");
        }
        for part in Passes::load(self.paths).due(commit.as_deref()) {
            if with_cluster || !part.needs_cluster {
                self.recorded(part.name, part.run)?;
            }
        }
        Passes::load(self.paths).print(self.paths);
        Ok(())
    }

    /// Runs one part and records its result. A failure of the part goes into the report.
    pub(super) fn recorded(&self, name: &str, run: fn(&Run<'_>) -> Result<()>) -> Result<()> {
        assert!(PARTS.iter().any(|part| part.name == name), "{name} is not a long part");
        let commit = tested_commit(self.paths);
        let failures = self.report.failures();
        let ran = run(self).inspect_err(|error| self.report.abort(error));
        let mut passes = Passes::load(self.paths);
        if ran.is_err() || self.report.failures() > failures {
            passes.0.remove(name);
        } else if let Some(commit) =
            tested_commit(self.paths).filter(|it| Some(it) == commit.as_ref())
        {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).context("read the clock")?;
            passes.0.insert(name.to_owned(), Pass { commit, unix_secs: now.as_secs() });
        }
        passes.save(self.paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_continues_with_the_parts_that_have_not_passed() {
        let mut passes = Passes::default();
        for (unix_secs, part) in (0..).zip(PARTS.iter().rev()) {
            passes.0.insert(part.name.to_owned(), Pass { commit: "new".to_owned(), unix_secs });
        }
        let due = |passes: &Passes, commit| -> Vec<&str> {
            passes.due(commit).iter().map(|part| part.name).collect()
        };
        assert!(due(&passes, Some("new")).is_empty());
        passes.0.remove("install");
        for name in ["unit", "fuzzing"] {
            passes.0.get_mut(name).expect("a part").commit = "old".to_owned();
        }
        assert_eq!(due(&passes, Some("new")), ["install", "fuzzing", "unit"]);
        assert_eq!(due(&passes, None).len(), PARTS.len());
    }

    #[test]
    fn a_part_that_runs_alone_counts_only_in_its_long_form_with_all_tests() {
        let select = |part, name: Option<&str>, long| {
            Selection { part, name: name.map(String::from), long }.whole_long_part()
        };
        assert_eq!(select(Part::EndToEnd, None, true), Some("e2e"));
        assert_eq!(select(Part::EndToEnd, Some("velero"), true), None);
        assert_eq!(select(Part::EndToEnd, None, false), None);
        assert_eq!(select(Part::CsiSanity, None, true), None);
    }
}
