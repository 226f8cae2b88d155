//! `cargo xtask test --long` as a whole. It takes hours, so it records which parts have passed at
//! which commit, and a later run continues with the rest.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{Part, Run, Selection, suites};
use crate::command;
use crate::paths::{Paths, write_atomically};

/// The name in the record, and the part. Each builds what it needs, so that they can run in any
/// order.
type LongPart = (&'static str, Part);

const PARTS: &[LongPart] = &[
    ("lints", Part::Lints),
    ("unit", Part::Unit),
    ("playground", Part::Playground),
    ("e2e", Part::EndToEnd),
    ("soak", Part::Soak),
    ("upgrade", Part::Upgrade),
    ("install", Part::Install),
    ("conformance", Part::Conformance),
    ("packaging", Part::Packaging),
    ("simulation", Part::Simulation),
    ("fuzzing", Part::Fuzzing),
];

impl Selection {
    /// The name of the long part, if exactly one is selected with all of its tests.
    pub(super) fn whole_long_part(&self) -> Option<&'static str> {
        let (name, _) = PARTS.iter().find(|(_, part)| *part == self.part)?;
        (self.long && self.name.is_none()).then_some(name)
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
    fn due(&self, commit: Option<&str>) -> Vec<LongPart> {
        let has_passed =
            |name: &str| self.0.get(name).is_some_and(|pass| Some(pass.commit.as_str()) == commit);
        let mut due = PARTS.to_vec();
        due.retain(|(name, _)| !has_passed(name));
        due.sort_by_key(|(name, _)| self.0.get(*name).map(|pass| pass.unix_secs));
        due
    }

    fn print(&self, paths: &Paths) {
        println!("\n{:<28} passed at", "long part");
        for (name, _) in PARTS {
            let commit = self.0.get(*name).map_or("-", |pass| &pass.commit);
            println!("{name:<28} {commit}");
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
        for (name, part) in Passes::load(self.paths).due(commit.as_deref()) {
            if !part.needs_cluster() {
                self.recorded(name, part)?;
            } else if with_cluster {
                // Some parts change their cluster for good, and the next may need the disk space.
                self.remove_cluster()?;
                self.recorded(name, part)?;
                self.remove_cluster()?;
            }
        }
        Passes::load(self.paths).print(self.paths);
        Ok(())
    }

    /// Runs one part and records its result. A failure of the part goes into the report.
    pub(super) fn recorded(&self, name: &str, part: Part) -> Result<()> {
        assert!(PARTS.contains(&(name, part)), "{name} is not a long part");
        let commit = tested_commit(self.paths);
        let failures = self.report.failures();
        let ran = self.part(part).inspect_err(|error| self.report.abort(error));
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
        for (unix_secs, (name, _)) in (0..).zip(PARTS.iter().rev()) {
            passes.0.insert(name.to_string(), Pass { commit: "new".to_owned(), unix_secs });
        }
        let due = |passes: &Passes, commit| -> Vec<&str> {
            passes.due(commit).iter().map(|(name, _)| *name).collect()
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
        assert_eq!(select(Part::Packaging, None, true), Some("packaging"));
        assert_eq!(select(Part::CsiSanity, None, true), None);
    }
}
