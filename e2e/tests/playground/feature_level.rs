//! Holding and releasing the feature level from the command line.

use anyhow::{Context, Result, ensure};
use curve_api::feature_level::SUPPORTED;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use serde_json::Value;

/// Waits until every member has reported its version, and the level is `level`.
fn wait_level(playground: &Playground, level: u32) -> Result<Value> {
    wait::until(&format!("feature level {level}"), || {
        let shown = playground.curve(&["feature-level", "show", "-o", "json"]);
        let shown: Value = serde_json::from_str(&shown.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
        let mut members = shown["members"].as_array().into_iter().flatten();
        let have_reported = members.all(|member| member["version"] == env!("CARGO_PKG_VERSION"));
        if have_reported && shown["level"] == level { Ok(shown) } else { Err(shown.to_string()) }
    })
}

#[test]
fn a_hold_outlasts_restarts_and_a_raised_level_is_final() -> Result<()> {
    let directory = Directory::create("feature-level")?;
    let said = directory.bash("! $CURVE playground start --dir held --feature-level 1 2>&1")?;
    ensure!(said.contains("expected 2 or more") && !directory.path.join("held").exists(), "{said}");
    let playground =
        Playground::start(&directory, &["--device-size", "256Mi", "--feature-level", "2"])?;
    let shown = wait_level(&playground, 2)?;
    ensure!(shown["members"].as_array().map(Vec::len) == Some(6), "{shown}");
    playground.curve(&["feature-level", "hold"])?;
    // It is off at this level, but the choice must be remembered.
    playground.curve(&["encryption", "disable"])?;
    playground.stop()?;

    let playground = Playground::start(&directory, &[])?;
    wait_level(&playground, 2)?;
    let status = playground.curve(&["status"])?;
    ensure!(status.contains(&format!("level 2 of {SUPPORTED}: held at level 2")), "{status}");
    let refused =
        playground.curve(&["feature-level", "hold", "9"]).err().context("level 9 was held")?;
    ensure!(refused.to_string().contains("LEVEL is 9: expected 2"), "{refused}");
    playground.curve(&["feature-level", "release"])?;
    wait_level(&playground, SUPPORTED)?;
    ensure!(playground.curve(&["encryption", "show"])? == "encryption disabled\n");
    playground.kill_all()?;

    let playground = Playground::start(&directory, &["--feature-level", "2"])?;
    wait_level(&playground, SUPPORTED)?;
    let refused =
        playground.curve(&["feature-level", "hold", "2"]).err().context("it was lowered")?;
    ensure!(refused.to_string().contains("cannot be lowered"), "{refused}");
    playground.stop()
}
