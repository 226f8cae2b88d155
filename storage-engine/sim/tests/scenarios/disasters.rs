//! The data of volumes after the loss of all MDS, of two of three disks, or after a revert of disks
//! to older copies.

use std::time::Duration;

use anyhow::{Result, ensure};
use curve_api::proto::{Build, HeartbeatRequest, RestoreClusterRequest};
use curve_client::pattern::fill;
use curve_client::{BlockDevice, CreateVolume, MdsError};
use curve_sim::{MDS, Scenario, Stage, volume_request};
use curve_testbed::script;
use curve_wire::pki::Role;
use tokio::time::{sleep, timeout};

use crate::steps::{
    Images, LOCAL_POOL, assert_refused, clone_request, compare_replicas, create_pool, device,
    kill_all, local_request, restart, snapshot, start_all, wait_for_message, wipe,
};
use crate::writers::{SIZE, Writers};

/// The chunkservers have a copy of every change of the MDS that is older than this.
const COPIED_WITHIN: Duration = Duration::from_secs(10);
/// A heartbeat, and the interval in which the MDS logs it.
const LOGGED_WITHIN: Duration = Duration::from_secs(8);
const CONSENT: RestoreClusterRequest =
    RestoreClusterRequest { accept_data_loss: true, allow_stale: false };
const WITH_REVERTS: Scenario = Scenario { reverts_disks: true, ..Scenario::BLOCKS };

/// Wipes all MDS, and waits until the chunkservers ask for their cluster.
async fn lose_all_mds(stage: &Stage) {
    wipe(stage, &MDS).await;
    wait_for_message(stage, "3 chunkservers of cluster").await;
}

/// Waits until a restore without consent is refused with these words.
async fn wait_for_warning(stage: &Stage, words: &str) {
    let warns = async || {
        let warning = format!("{:?}", stage.mds.restore_cluster(Default::default()).await);
        warning.contains(words).then_some(()).ok_or(warning)
    };
    script::until(words, warns).await;
}

#[test]
fn a_cluster_whose_mds_have_lost_everything_comes_back_from_its_chunkservers() {
    Scenario::BLOCKS.run(async |stage| {
        let cluster = stage.mds.status().await?.cluster_id;
        let old = stage.create_volume("data", SIZE).await?;
        let written = Writers::start(&old).await.finish().await;
        snapshot(stage, "data", "then").await?;
        let then = old.read(0, 1 << 20).await?;
        sleep(COPIED_WITHIN).await;

        // Volumes do not need the MDS. The restarted chunkserver must be admitted again.
        let writers = written.resume(&old).await;
        wipe(stage, &MDS).await;
        restart(stage, &["cs-0"]).await;
        let blank = wait_for_message(stage, "3 chunkservers of cluster").await;
        assert_ne!(blank.cluster_id, cluster);
        let written = writers.finish().await;

        wait_for_warning(stage, "with 2 volumes; 3 of its 3 chunkservers are present").await;
        stage.mds.restore_cluster(CONSENT).await?;
        assert_eq!(stage.wait_until_healthy().await.cluster_id, cluster);
        let new = stage.attach("data").await?;
        assert!(old.write(0, then.clone()).await.is_err(), "an old attachment still writes");
        written.verify(&new).await?;
        written.resume(&new).await.finish().await.verify(&new).await?;
        stage.mds.create_volume(clone_request("copy", "data@then")).await?;
        assert!(stage.attach("copy").await?.read(0, 1 << 20).await? == then);
        stage.create_volume("new", 4 << 20).await?;
        Ok(())
    });
}

#[test]
fn a_cluster_comes_back_from_a_saved_file_that_is_older_than_its_chunkservers_copy() {
    Scenario::BLOCKS.run(async |stage| {
        stage.create_volume("data", 4 << 20).await?.write(0, fill(0, 4, 1)).await?;
        let file = stage.mds.save_cluster().await?;
        let restore = async |allow_stale| {
            let options = RestoreClusterRequest { allow_stale, ..CONSENT };
            stage.mds.restore_cluster_from_file(file.clone(), options).await
        };
        assert_refused(restore(true).await, "only an empty cluster");
        stage.create_volume("later", 4 << 20).await?;
        sleep(COPIED_WITHIN).await;

        lose_all_mds(stage).await;
        assert_refused(stage.mds.save_cluster().await, "nothing to save");
        assert_refused(restore(false).await, "restore without --from");
        restore(true).await?;
        stage.wait_until_healthy().await;
        assert_eq!(stage.mds.list_volumes("", 0).await?.volumes.len(), 1);
        assert!(stage.attach("data").await?.read(0, 4 * 4096).await? == fill(0, 4, 1));
        Ok(())
    });
}

#[test]
fn mds_that_start_from_a_backup_of_their_disks_delete_nothing() {
    WITH_REVERTS.run(async |stage| {
        let images = Images::take(stage, &MDS);
        create_pool(stage, "later", 3).await?;
        let pool = "later".to_owned();
        let request = CreateVolume { pool, ..volume_request("data", 4 << 20) };
        script::until("the pool", async || stage.mds.create_volume(request.clone()).await).await;
        stage.attach("data").await?.write(0, fill(0, 4, 1)).await?;
        sleep(COPIED_WITHIN).await;

        kill_all(&MDS).await;
        images.revert(stage);
        start_all(stage, &MDS).await;
        let is_outdated = |error: &MdsError| error.message.contains("the MDS state is outdated");
        let refuses = async || match stage.mds.status().await {
            Err(error) if is_outdated(&error) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        script::until("the MDS to refuse requests", refuses).await;

        lose_all_mds(stage).await;
        wait_for_warning(stage, "would be restored").await;
        stage.mds.restore_cluster(CONSENT).await?;
        stage.wait_until_healthy().await;
        assert!(stage.attach("data").await?.read(0, 4 * 4096).await? == fill(0, 4, 1));
        Ok(())
    });
}

#[test]
fn copysets_without_a_quorum_can_be_recovered_from_the_last_replica() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume("data", SIZE).await?;
        let written = Writers::start(&volume).await.finish().await;
        assert!(stage.mds.recover_copysets(vec![1], None).await.is_err(), "it is healthy");

        wipe(stage, &["cs-1", "cs-2"]).await;
        let recoverable = async || {
            let copysets = stage.mds.list_copysets().await?;
            ensure!(copysets.iter().all(|it| it.survivor == "cs-0"), "{copysets:?}");
            Ok(Vec::from_iter(copysets.iter().map(|it| it.id)))
        };
        let ids = script::until("all copysets to have the survivor", recoverable).await;
        assert_eq!(stage.mds.status().await?.copysets_unavailable, 8);
        stage.mds.recover_copysets(ids, None).await?;
        stage.wait_until_healthy().await;
        written.verify(&volume).await?;

        // The new replicas can serve without the original one.
        let writers = written.resume(&volume).await;
        script::kill("cs-0").await;
        writers.finish().await.verify(&volume).await
    });
}

/// Waits until the health reports the chunkserver's disk, and returns all its messages.
async fn wait_for_revert(stage: &Stage, name: &str) -> String {
    let words = format!("the disk of chunkserver {name} was reverted to an older copy");
    wait_for_message(stage, &words).await.messages.join("\n")
}

#[test]
fn a_reverted_chunkserver_forms_no_quorum_with_one_that_lags() {
    WITH_REVERTS.run(async |stage| {
        let volume = stage.create_volume("data", 4 << 20).await?;
        volume.write(0, fill(0, 4, 1)).await?;
        let images = Images::take(stage, &["cs-0", "mds-0"]);
        script::kill("cs-1").await;
        volume.write(0, fill(0, 4, 2)).await?;
        sleep(LOGGED_WITHIN).await;

        // The next MDS leader knows only what was logged.
        script::pause("cs-2").await;
        kill_all(&[&MDS[..], &["cs-0"]].concat()).await;
        images.revert(stage);
        start_all(stage, &[&MDS[..], &["cs-0", "cs-1"]].concat()).await;
        let read = timeout(Duration::from_secs(20), volume.read(0, 4096)).await;
        assert!(read.is_err(), "a read ended without the only current replica");
        wait_for_revert(stage, "cs-0").await;

        script::resume("cs-2").await;
        assert!(volume.read(0, 4 * 4096).await? == fill(0, 4, 2));
        stage.wait_until_healthy().await;
        compare_replicas(stage, "data").await
    });
}

/// Reports many WAL batches in the chunkserver's name, as its process did before it was reverted
/// together with its memory.
async fn report_a_later_batch(stage: &Stage, name: &'static str) -> Result<()> {
    let device = device(stage, name).await?;
    let heartbeat = HeartbeatRequest {
        device_id: device.device_id,
        address: device.address,
        host: device.host,
        zone: device.zone,
        capacity: device.capacity,
        build: Some(Build::own()),
        wal_batch: 1 << 30,
        ..HeartbeatRequest::default()
    };
    stage.connect(Role::Chunkserver, name)?.heartbeat(heartbeat).await?;
    Ok(())
}

#[test]
fn a_running_chunkserver_that_is_reverted_stops_and_keeps_its_local_volumes() {
    Scenario::BLOCKS.run(async |stage| {
        create_pool(stage, LOCAL_POOL, 1).await?;
        stage.mds.create_volume(local_request("db", 4 << 20, "cs-0")).await?;
        stage.wait_until_healthy().await;

        report_a_later_batch(stage, "cs-0").await?;
        assert!(stage.wait_for_exit("cs-0").await.is_err());
        stage.start("cs-0").await;
        let messages = wait_for_revert(stage, "cs-0").await;
        assert!(messages.contains("delete its local volumes (db)"), "{messages}");

        stage.mds.delete_volume("db").await?;
        stage.wait_until_healthy().await;
        Ok(())
    });
}
