//! Compatibility with the last release: its data stays readable, and its interface is preserved.
//!
//! `e2e/fixtures/COMMIT/` holds the data and the interface of a build of that commit. `record`
//! writes such a directory once, at release time; docs/upgrades.md has the command.

mod contents;
mod fixture;
mod held;
mod interface;
mod record;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::{facts, wait};
use xtask::paths::Paths;

/// The release's sessions count as live clients for 30 s.
const RAISED: Duration = Duration::from_secs(120);

#[test]
fn released_data_is_intact_before_and_after_the_level_is_raised() -> Result<()> {
    let (released, directory) = (facts::released_dir()?, Directory::create("released")?);
    let expected = Facts::read(&released.join("contents.txt"))?;
    let playground = fixture::open(&released, &directory, &["--feature-level", "0"])?;
    contents::describe(&playground, &directory)?.ensure_equal(&expected)?;
    let scrub = playground.curve(&["scrub", "start", "--volume", "plain", "--wait"])?;
    println!("{scrub}");
    playground.stop()?;

    let playground = Playground::start(&directory, &[])?;
    wait::until("feature level 1", RAISED, || match playground.status() {
        Ok(status) if status["features"]["level"] == 1 => Ok(()),
        other => Err(format!("{:?}", other.map(|status| status["features"].clone()))),
    })?;
    playground.kill_all()?;
    let playground = Playground::start(&directory, &[])?;
    contents::describe(&playground, &directory)?.ensure_equal(&expected)?;
    takes_new_writes(&playground, &directory)?;
    playground.stop()
}

fn takes_new_writes(playground: &Playground, directory: &Directory) -> Result<()> {
    fixture::qemu_io(playground, directory, "clone", &["write -P 9 1M 1M", "read -P 9 1M 1M"])?;
    for name in fixture::FILE_SYSTEMS {
        let mount = Mount::new(playground, name, directory.path.join("mount"))?;
        std::fs::write(mount.at.join("first/new"), "new")?;
        std::fs::remove_file(mount.at.join("second/large"))?;
        mount.unmount()?;
        ensure!(playground.curve(&["fs", "show", name, "-o", "json"])?.contains(r#""format": 0"#));
        ensure!(
            playground.curve(&["fs", "upgrade", name, "-o", "json"])?.contains(r#""format": 1"#)
        );
        let mount = Mount::new(playground, name, directory.path.join("mount"))?;
        ensure!(directory.bash("printf er >>mount/first/new; cat mount/first/new")? == "newer");
        mount.unmount()?;
        playground.curve(&["fs", "check", name]).with_context(|| format!("check {name}"))?;
    }
    Ok(())
}

#[test]
fn commands_flags_crds_chart_values_and_protobuf_fields_of_the_release_remain() -> Result<()> {
    let (released, repo) = (facts::released_dir()?, Paths::from_env()?.repo);
    for (name, found) in interface::declared(&repo)? {
        found.ensure_includes(&Facts::read(&released.join(name))?).context(name)?;
    }
    Ok(())
}

#[test]
fn json_keys_exit_codes_and_metrics_of_the_release_remain() -> Result<()> {
    let (released, directory) = (facts::released_dir()?, Directory::create("interface")?);
    for (name, found) in interface::observed(&directory)? {
        found.ensure_includes(&Facts::read(&released.join(name))?).context(name)?;
    }
    Ok(())
}

#[test]
fn an_addition_passes_and_a_removal_or_a_change_fails() -> Result<()> {
    let of = |value| {
        let mut facts = Facts::default();
        facts.add_types("status", &value);
        facts
    };
    let released = of(serde_json::json!({"pools": [{"size": 1}], "health": "ok"}));
    of(serde_json::json!({"pools": [{"size": 2, "new": true}], "health": "warn"}))
        .ensure_includes(&released)?;
    for changed in [serde_json::json!([{"bytes": 1}]), serde_json::json!([{"size": "1"}])] {
        let found = of(serde_json::json!({"pools": changed, "health": "ok"}));
        let error = found.ensure_includes(&released).expect_err("a break").to_string();
        ensure!(error.contains("status.pools[].size: number"), "{error}");
    }
    Ok(())
}
