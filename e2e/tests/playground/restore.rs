//! Restores a cluster from the metadata backups on its chunkservers, or from a file, after all MDS
//! have lost their data.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::BlockDevice;
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, attach, open, verify};
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

/// Changes older than this are in a backup.
pub const COPIED_WITHIN: Duration = Duration::from_secs(10);
const SAMPLE: u32 = 1 << 20;
pub const ALL_MDS: [&str; 3] = ["mds-0", "mds-1", "mds-2"];

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_mds_have_lost_everything_comes_back_from_its_chunkservers() -> Result<()> {
    let directory = Directory::create("restore")?;
    let playground = Playground::start(&directory, &["--device-size", "1Gi"])?;
    playground.curve(&["volume", "create", "data", "--size", "256Mi"])?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(200).await?;
    let ledger = load.finish().await?;
    playground.curve(&["volume", "snapshot", "create", "data@then"])?;
    let then = volume.read(0, SAMPLE).await?;
    let cluster = playground.status()?["cluster_id"].clone();
    tokio::time::sleep(COPIED_WITHIN).await;

    let mut load = Load::start(&volume, ledger, false);
    lose_all_mds(&playground)?;
    tokio::task::block_in_place(|| {
        // Two chunkservers keep running. The restarted one must be admitted again.
        playground.kill_child("chunkserver-0")?;
        wait_for_registrations(&playground)
    })?;
    ensure!(playground.status()?["cluster_id"] != cluster, "the MDS were not wiped");
    load.progress(200).await.context("volumes do not need the MDS")?;
    let ledger = load.finish().await?;

    let warned = playground.curve(&["cluster", "restore"]);
    let warning = warned.err().context("restored without --accept-data-loss")?.to_string();
    ensure!(warning.contains("with 2 volumes; 3 of its 3 chunkservers are present"), "{warning}");
    playground.curve(&["cluster", "restore", "--accept-data-loss"])?;
    tokio::task::block_in_place(|| playground.wait_healthy())?;
    ensure!(playground.status()?["cluster_id"] == cluster, "the cluster id was not restored");

    let new = open(&playground).await?;
    ensure!(volume.write(0, then.clone()).await.is_err(), "an old attachment still writes");
    verify(&new, &ledger).await?;
    let mut load = Load::start(&new, ledger, false);
    load.progress(200).await?;
    load.finish().await?;
    new.close();
    playground.curve(&["volume", "create", "copy", "--from", "data@then"])?;
    let copy = attach(&playground, "copy").await?;
    ensure!(copy.read(0, SAMPLE).await? == then, "the snapshot has other data");
    copy.close();
    playground.curve(&["volume", "create", "new", "--size", "64Mi"])?;
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_comes_back_from_a_saved_file() -> Result<()> {
    let directory = Directory::create("restore-file")?;
    let playground = Playground::start_small(&directory)?;
    let path = |name: &str| directory.path.join(name).display().to_string();
    let (file, truncated) = (path("saved.mds"), path("truncated.mds"));
    let refuses = |args: &[&str], reason: &str| -> Result<()> {
        let result = format!("{:?}", playground.curve(args));
        ensure!(result.contains(reason), "{args:?}: {result}");
        Ok(())
    };
    playground.curve(&["volume", "create", "data", "--size", "16Mi"])?;
    let data = vec![7_u8; SAMPLE as usize];
    let volume = open(&playground).await?;
    volume.write(0, data.clone().into()).await?;
    volume.close();
    playground.curve(&["cluster", "save", &file])?;
    ensure!(std::fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);
    std::fs::write(&truncated, &std::fs::read(&file)?[..100])?;
    refuses(&["cluster", "restore", "--from", &truncated], "is truncated")?;
    refuses(&["cluster", "restore", "--from", &file], "only an empty cluster")?;
    playground.curve(&["cluster", "save", &file])?;
    playground.curve(&["volume", "create", "later", "--size", "16Mi"])?;
    tokio::time::sleep(COPIED_WITHIN).await;

    lose_all_mds(&playground)?;
    tokio::task::block_in_place(|| wait_for_registrations(&playground))?;
    refuses(&["cluster", "save", &file], "nothing to save")?;
    let restore = ["cluster", "restore", "--from", &file, "--accept-data-loss", "--allow-stale"];
    refuses(&restore[..5], "restore without --from")?;
    playground.curve(&restore)?;
    tokio::task::block_in_place(|| playground.wait_healthy())?;
    let volumes = playground.mds()?.list_volumes("", 0).await?.volumes;
    ensure!(volumes.len() == 1, "the state is not that of the file: {volumes:?}");
    let volume = open(&playground).await?;
    ensure!(volume.read(0, SAMPLE).await? == data, "the volume has other data");
    volume.close();

    lose_all_mds(&playground)?;
    std::fs::remove_file(playground.dir().join("chunkserver-2/device"))?;
    playground.kill_child("chunkserver-2")?;
    tokio::task::block_in_place(|| {
        wait::until("a blank disk to join the new cluster", || {
            refuses(&["cluster", "save", &file], "another cluster").map_err(|it| it.to_string())
        })
    })?;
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

#[tokio::test(flavor = "multi_thread")]
async fn mds_that_start_from_a_backup_of_their_disks_delete_nothing() -> Result<()> {
    let directory = Directory::create("restore-reverted")?;
    let playground = Playground::start_small(&directory)?;
    let device = |name: &str| playground.dir().join(name).join("mds.device");
    let backup = |name: &str| directory.path.join(format!("{name}.backup"));
    let frozen = ALL_MDS.iter().map(|name| playground.freeze_child(name));
    let frozen = frozen.collect::<Result<Vec<_>>>()?;
    for name in ALL_MDS {
        std::fs::copy(device(name), backup(name))?;
    }
    drop(frozen);
    directory.bash(
        "$CURVE pool create later --replicas 3
        soon $CURVE volume create data --pool later --size 16Mi",
    )?;
    let data = vec![7_u8; SAMPLE as usize];
    let volume = open(&playground).await?;
    volume.write(0, data.clone().into()).await?;
    volume.close();
    tokio::time::sleep(COPIED_WITHIN).await;

    for name in ALL_MDS {
        std::fs::rename(backup(name), device(name))?;
    }
    tokio::task::block_in_place(|| {
        playground.kill_children(&ALL_MDS)?;
        wait::until("the MDS to refuse requests", || {
            let status = format!("{:?}", playground.status());
            status.contains("the MDS state is outdated").then_some(()).ok_or(status)
        })?;
        reset_mds(&playground)?;
        playground.wait_healthy()
    })?;
    let volume = open(&playground).await?;
    ensure!(volume.read(0, SAMPLE).await? == data, "the volume has other data");
    volume.close();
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
    for name in ALL_MDS {
        let device = playground.dir().join(name).join("mds.device");
        std::fs::remove_file(&device).with_context(|| format!("remove {}", device.display()))?;
    }
    playground.kill_children(&ALL_MDS)
}
