//! Compatibility with the releases: their data stays readable, and their interface is preserved.
//!
//! `e2e/fixtures/COMMIT/` holds the data and the interface of a build of that commit. `record`
//! writes such a directory once, at release time; docs/testing.md has the command.

mod contents;
mod fixture;
mod held;
mod interface;
mod level_1;
mod level_2;
mod level_3;
mod moves;
mod record;
mod unmigrated;

use std::path::Path;
use std::thread;

use anyhow::{Context, Result, ensure};
use curve_api::feature_level::{FLOOR, SUPPORTED};
use curve_e2e::facts::Facts;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use xtask::paths::Paths;
use xtask::release::{self, Release, V0_1, V0_2, V0_3, V0_4};

/// The directory of a release's second cluster, which was held below the release's feature level.
const HELD: &str = "held";
/// Parts of the facts of earlier releases that 0.4.0 has changed on purpose.
const CHANGED_BY_0_4: [&str; 6] = [
    // Only a Job of the operator ran this undocumented command.
    "curve-operator check-space",
    // The new request extends the old one on the wire.
    "MdsKeys/UnwrapKey(",
    // A Kubernetes login needs no `tokenSecret`, so fewer fields are required.
    "masterKey.vault required",
    // The changelog has the upgrade steps for these.
    "curve volume restore --pool VALUE default",
    "values.agent.updateStrategy default",
    "curve_chunkserver_short_path_reads",
];

#[test]
fn data_of_0_1_0_is_intact_before_and_after_the_level_is_raised() -> Result<()> {
    data_is_intact(V0_1.version, &V0_1.fixtures(&Paths::from_env()?), V0_1.feature_level)
}

#[test]
fn data_of_0_2_0_is_intact_before_and_after_the_level_is_raised() -> Result<()> {
    data_is_intact(V0_2.version, &V0_2.fixtures(&Paths::from_env()?), V0_2.feature_level)
}

#[test]
fn data_of_0_3_0_is_intact_before_and_after_the_level_is_raised() -> Result<()> {
    data_is_intact(V0_3.version, &V0_3.fixtures(&Paths::from_env()?), V0_3.feature_level)
}

#[test]
fn data_of_0_4_0_is_intact_before_and_after_the_level_is_raised() -> Result<()> {
    data_is_intact(V0_4.version, &V0_4.fixtures(&Paths::from_env()?), V0_4.feature_level)
}

#[test]
#[ignore = "long: the data of 0.2.0 has the same feature level"]
fn data_that_0_3_0_wrote_at_level_1_is_intact() -> Result<()> {
    data_is_intact("held-at-1", &V0_3.fixtures(&Paths::from_env()?).join(HELD), 1)
}

#[test]
#[ignore = "long: the data of 0.3.0 has the same feature level"]
fn data_that_0_4_0_wrote_at_level_2_is_intact() -> Result<()> {
    data_is_intact("held-at-2", &V0_4.fixtures(&Paths::from_env()?).join(HELD), 2)
}

#[test]
fn devices_that_0_3_0_could_not_migrate_are_intact() -> Result<()> {
    unmigrated::is_intact(&V0_3.fixtures(&Paths::from_env()?), &Directory::create("unmigrated")?)
}

#[test]
fn a_state_file_of_0_3_0_restores_the_mds() -> Result<()> {
    state_file_restores_the_mds(V0_3)
}

#[test]
fn a_state_file_of_0_4_0_restores_the_mds() -> Result<()> {
    state_file_restores_the_mds(V0_4)
}

fn state_file_restores_the_mds(release: Release) -> Result<()> {
    let fixtures = release.fixtures(&Paths::from_env()?);
    let directory = Directory::create(&format!("released-state-{}", release.version))?;
    fixture::unpack(&fixtures.join(fixture::ARCHIVE), &directory)?;
    level_2::restore_mds(&directory, &Facts::read(&fixtures.join("contents.txt"))?)
}

/// `level` is the feature level at which the data was written. At that level or the floor, the copies
/// in buckets are restored and a sample of the cluster is read. At the highest level, all of it is read.
fn data_is_intact(name: &str, fixtures: &Path, level: u32) -> Result<()> {
    let directory = Directory::create(&format!("released-{name}"))?;
    let expected = Facts::read(&fixtures.join("contents.txt"))?;
    let playground = fixture::open(fixtures, &directory, level)?;
    playground.curve(&["feature-level", "hold"])?;
    playground.stop()?;

    // The scrub takes two seconds per copyset, and the fixture's dead sessions block a raise for the
    // first 30 seconds of an MDS leader. Both waits overlap with the reads.
    let playground = Playground::start(&directory, &[])?;
    let mut found = Facts::default();
    thread::scope(|scope| {
        let scrub =
            scope.spawn(|| playground.curve(&["scrub", "start", "--volume", "plain", "--wait"]));
        compare_sample(&playground, &directory, &expected, level)?;
        contents::describe_copies(&playground, &directory, &mut found, level)?;
        println!("{}", scrub.join().expect("no panic")?);
        anyhow::Ok(())
    })?;
    ensure!(playground.status()?["features"]["level"] == level.max(FLOOR), "the hold is lost");
    playground.curve(&["feature-level", "release"])?;
    wait_for_highest_level(&playground)?;
    playground.kill_all()?;

    let playground = Playground::start(&directory, &[])?;
    contents::describe_cluster(&playground, &directory, &mut found, level)?;
    found.ensure_equal(&expected)?;
    contents::make_room_for_files(&playground)?;
    takes_new_writes(&playground, &directory, level)?;
    playground.stop()
}

/// Reads a few volumes and file systems. Reading `archive` could refill its shared cache.
fn compare_sample(
    playground: &Playground,
    directory: &Directory,
    expected: &Facts,
    level: u32,
) -> Result<()> {
    let volumes = ["plain@one", "striped-clone"];
    contents::compare(playground, directory, expected, &volumes, &["shared"])?;
    if level >= 2 {
        let file_systems = ["sealed@one", "sealed-pool"];
        contents::compare(playground, directory, expected, &["secret", "near"], &file_systems)?;
    }
    Ok(())
}

fn wait_for_highest_level(playground: &Playground) -> Result<()> {
    wait::until("the highest feature level", || match playground.status() {
        Ok(status) if status["features"]["level"] == SUPPORTED => Ok(()),
        other => Err(format!("{:?}", other.map(|status| status["features"].clone()))),
    })
}

fn takes_new_writes(playground: &Playground, directory: &Directory, level: u32) -> Result<()> {
    fixture::qemu_io(playground, directory, "clone", &["write -P 9 1M 1M", "read -P 9 1M 1M"])?;
    for name in fixture::FILE_SYSTEMS {
        let mount = Mount::new(playground, name, directory.path.join("mount"))?;
        std::fs::write(mount.at.join("first/new"), "new")?;
        std::fs::remove_file(mount.at.join("second/large"))?;
        mount.unmount()?;
        ensure!(contents::ask(playground, &format!("fs show {name}"))?[0]["format"] == 1);
        let usage = &contents::ask(playground, &format!("fs du {name} /"))?[0];
        let [size, pooled, in_bucket] =
            ["bytes", "pool_bytes", "bucket_bytes"].map(|key| usage[key].as_u64().unwrap_or(0));
        // The counters of level 0 take holes for data.
        ensure!(
            level == 0 || pooled + in_bucket + (8 << 20) < size,
            "holes count as data: {usage}"
        );
        ensure!(contents::ask(playground, &format!("fs upgrade {name}"))?[0]["format"] == 1);
        let mount = Mount::new(playground, name, directory.path.join("mount"))?;
        ensure!(directory.bash("printf er >>mount/first/new; cat mount/first/new")? == "newer");
        mount.unmount()?;
        playground.curve(&["fs", "check", name]).with_context(|| format!("check {name}"))?;
    }
    if level >= 1 {
        level_1::takes_new_writes(playground, directory)?;
    }
    if level >= 2 {
        level_2::takes_new_writes(playground, directory)?;
    }
    if level >= 3 {
        level_3::takes_new_writes(playground, directory)?;
    }
    Ok(())
}

#[test]
fn commands_flags_crds_chart_values_and_protobuf_fields_of_the_releases_remain() -> Result<()> {
    include_every_release(&interface::declared(&Paths::from_env()?.repo)?)
}

#[test]
fn json_keys_exit_codes_and_metrics_of_the_releases_remain() -> Result<()> {
    include_every_release(&interface::observed(&Directory::create("interface")?)?)
}

fn include_every_release(lists: &[(&str, Facts)]) -> Result<()> {
    let paths = Paths::from_env()?;
    for release in release::ALL {
        // Version 0.1.0 had no reference pages.
        let recorded = lists.iter().filter(|(name, _)| (release, *name) != (V0_1, "reference.txt"));
        for (name, found) in recorded {
            let mut released = Facts::read(&release.fixtures(&paths).join(name))?;
            if release.feature_level < V0_4.feature_level {
                released = CHANGED_BY_0_4.into_iter().fold(released, Facts::without);
            }
            found
                .ensure_includes(&released)
                .with_context(|| format!("{name} of {}", release.version))?;
        }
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
