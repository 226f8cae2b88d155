//! Installs the latest release on an empty local cluster, then follows docs/upgrades.md: upgrade,
//! roll back, upgrade again, raise the feature level. Pods verify their IO throughout.

mod clients;
mod installation;
mod volumes;

use anyhow::{Result, ensure};
use curve_api::feature_level::SUPPORTED;
use curve_e2e::{engine, kubectl};
use xtask::release::LATEST;

use self::installation::{Installation, Manual};
use self::volumes::Volumes;

#[test]
fn pods_keep_their_data_through_upgrade_rollback_and_a_raised_level() -> Result<()> {
    let installation = Installation::of_the_release()?;
    let (released, head) = (&installation.released, &installation.head);
    let manual = Manual::read(head)?;
    let mut volumes = Volumes::start()?;
    let held = LATEST.feature_level;
    let mut pauses = Vec::new();
    let steps = [
        ("upgrade", &manual.upgrade, head),
        ("rollback", &manual.roll_back, released),
        ("second upgrade", &manual.upgrade, head),
    ];
    for (step, commands, image) in steps {
        let during = volumes.verify_during(|| {
            manual.run(commands)?;
            installation::wait_for_servers(image)?;
            installation::wait_for_agents(image)
        });
        pauses.push((step, during?));
        installation::wait_for_encryption()?;
        if image == head {
            installation::wait_for_level(held, &format!("held at level {held}"))?;
            // After the rollback, the release replays this request from the log of the MDS.
            let mds = format!("{}-mds-0", engine::CLUSTER);
            kubectl::run(&[
                "-n",
                engine::NAMESPACE,
                "exec",
                &mds,
                "--",
                "curve",
                "scrub",
                "start",
            ])?;
        } else {
            let status = engine::status()?;
            ensure!(status["version"] == LATEST.version, "{status}");
            ensure!(status["features"]["level"] == held, "{status}");
        }
    }
    let during = volumes.verify_during(|| installation::replace_holders(&manual, head));
    pauses.push(("new holders", during?));
    let during = volumes.verify_during(|| {
        manual.run(&manual.raise)?;
        installation::wait_for_servers(head)
    });
    pauses.push(("raise", during?));
    installation::wait_for_level(SUPPORTED, "")?;
    installation::wait_for_encryption()?;
    let restarts = "jsonpath={.items[*].status.containerStatuses[*].restartCount}";
    let restarts = kubectl::run(&["-n", engine::NAMESPACE, "get", "pods", "-o", restarts])?;
    ensure!(restarts.split(' ').all(|count| count == "0"), "servers crashed: {restarts}");
    for (step, [block, file]) in pauses {
        println!("longest pause during {step}: block {block:.1?}, file {file:.1?}");
    }
    Ok(())
}
