//! The commands that save the MDS state, and restore it after all MDS have lost their data.

use anyhow::{Context, Result};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

const SAVE: &str = r#"
    $CURVE volume create data --size 16Mi
    $CURVE cluster save saved.mds; test $(stat -c %a saved.mds) = 600
    head -c 100 saved.mds >truncated.mds
    refused 'is truncated' $CURVE cluster restore --from truncated.mds
    refused 'only an empty cluster' $CURVE cluster restore --from saved.mds
    $CURVE cluster save saved.mds
    $CURVE volume create later --size 16Mi
"#;

const RESTORE_FILE: &str = r#"
    refused 'nothing to save' $CURVE cluster save saved.mds
    $CURVE cluster restore --from saved.mds --accept-data-loss --allow-stale
    holds 'map(.name) == ["data"]' volume list
"#;

#[test]
fn a_cluster_is_restored_from_a_file_and_from_its_chunkservers() -> Result<()> {
    let directory = Directory::create("restore")?;
    let playground = Playground::start(&directory, &["--device-size", "256Mi", "--mds", "1"])?;
    directory.bash(SAVE)?;
    lose_all_mds(&playground)?;
    wait_for_registrations(&playground)?;
    directory.bash(RESTORE_FILE)?;
    playground.wait_healthy()?;

    reset_mds(&playground)?;
    playground.wait_healthy()?;

    // A blank disk joins the new cluster, whose state must not replace the saved one.
    lose_all_mds(&playground)?;
    std::fs::remove_file(playground.dir().join("chunkserver-2/device"))?;
    playground.kill_child("chunkserver-2")?;
    directory.bash("soon refused 'another cluster' $CURVE cluster save saved.mds")?;
    playground.stop()
}

#[test]
#[ignore = "long: half a minute"]
fn local_volumes_that_a_restored_state_lacks_are_reported_until_their_disk_is_replaced()
-> Result<()> {
    let directory = Directory::create("restore-local")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        "$CURVE pool create local --replicas 1 --allow-single-replica
        $CURVE cluster save saved.mds
        $CURVE volume create later --pool local --size 16Mi --host host-1",
    )?;
    lose_all_mds(&playground)?;
    wait_for_registrations(&playground)?;
    directory.bash(
        r#"$CURVE cluster restore --from saved.mds --accept-data-loss --allow-stale
        soon holds 'any(.messages[]; contains("chunkserver-0 on host-1 has 1 local volumes"))' status
        soon holds '.copysets_degraded + .copysets_unavailable == 0' status"#,
    )?;
    std::fs::remove_file(playground.dir().join("chunkserver-0/device"))?;
    playground.kill_child("chunkserver-0")?;
    playground.wait_healthy()?;
    playground.stop()
}

/// Wipes all MDS, and restores the cluster from its chunkservers.
pub fn reset_mds(playground: &Playground) -> Result<()> {
    lose_all_mds(playground)?;
    wait_for_registrations(playground)?;
    // A starting chunkserver reads its copy only after its first registration has been rejected.
    wait::until("a chunkserver to offer its copy", || {
        let warning = format!("{:?}", playground.curve(&["cluster", "restore"]));
        warning.contains("would be restored").then_some(()).ok_or(warning)
    })?;
    playground.curve(&["cluster", "restore", "--accept-data-loss"]).map(drop)
}

fn wait_for_registrations(playground: &Playground) -> Result<()> {
    wait::until("the chunkservers to ask for their cluster", || {
        let status = playground.status().map_err(|error| format!("{error:#}"))?;
        let messages = status["messages"].to_string();
        messages.contains("3 chunkservers of cluster").then_some(()).ok_or(messages)
    })
}

/// Wipes all MDS at once: a survivor would re-add the others.
fn lose_all_mds(playground: &Playground) -> Result<()> {
    let pids = playground.pids()?;
    let names = pids.iter().map(|(name, _)| name.as_str());
    let names = Vec::from_iter(names.filter(|name| name.starts_with("mds-")));
    for name in &names {
        let device = playground.dir().join(name).join("mds.device");
        std::fs::remove_file(&device).with_context(|| format!("remove {}", device.display()))?;
    }
    playground.kill_children(&names)
}
