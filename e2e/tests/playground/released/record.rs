//! Writes the fixtures of a release, with that release's programs.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use curve_e2e::facts::Facts;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::vm::Vm;
use xtask::release::LATEST;
use xtask::test::PROGRAMS_ENV;

use super::{HELD, contents, fixture, interface};

#[test]
#[ignore = "not a test: run once for each release, as docs/testing.md says"]
fn fixtures() -> Result<()> {
    let path =
        |name: &str| env::var_os(name).map(PathBuf::from).with_context(|| format!("set {name}"));
    path(PROGRAMS_ENV)?;
    let (source, out) = (path("CURVE_RELEASE_SOURCE")?, path("CURVE_FIXTURES")?);
    ensure!(!out.exists(), "{} exists: released fixtures are never regenerated", out.display());
    fs::create_dir_all(&out)?;

    let observed = interface::observed(&Directory::create("interface")?)?;
    for (name, facts) in interface::declared(&source)?.into_iter().chain(observed) {
        facts.write(&out.join(name))?;
    }
    nbd_state(&out)?;
    cluster(&out, LATEST.feature_level)?;
    cluster(&out.join(HELD), LATEST.feature_level - 1)
}

/// Copies the state of an NBD device, which only a virtual machine can attach.
fn nbd_state(out: &Path) -> Result<()> {
    let directory = Directory::create("nbd-state")?;
    let playground = Playground::start(&directory, &["--mds", "1", "--device-size", "256Mi"])?;
    // The stored session of a moved volume has more keys.
    directory.bash(
        "$CURVE pool create other; $CURVE volume create data --size 12Mi
        $CURVE volume move data --pool other --wait",
    )?;
    let mut vm = Vm::start(&directory, &playground)?;
    vm.run("curve volume attach data --transport nbd")?;
    fs::write(out.join("nbd-state.json"), vm.run("cat /run/curve-local/nbd/*; echo")?)?;
    vm.run("curve volume detach data")?;
    playground.stop()
}

fn cluster(out: &Path, level: u32) -> Result<()> {
    fs::create_dir_all(out)?;
    fixture::write(&Directory::create("fixture")?, out, level)?;
    // Later builds must read what the release itself reads after the same crash.
    let directory = Directory::create("reopened")?;
    let playground = fixture::open(out, &directory, level)?;
    let mut facts = Facts::default();
    contents::describe_cluster(&playground, &directory, &mut facts, level)?;
    contents::describe_copies(&playground, &directory, &mut facts, level)?;
    facts.write(&out.join("contents.txt"))?;
    playground.stop()
}
