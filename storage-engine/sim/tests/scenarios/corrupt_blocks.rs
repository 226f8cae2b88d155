//! What the cluster reports about blocks that are corrupt on one replica, or on all.

use anyhow::{Result, ensure};
use bytes::Bytes;
use curve_api::proto::Health;
use curve_client::{BlockDevice, BlockError};
use curve_sim::{CHUNKSERVERS, Scenario, Stage};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::Ino;

use crate::mount::{self, Mount};
use crate::steps::{
    assert_refused, compare_replicas, metric, pause_leader_moves, scrub, wait_for_message,
    wait_until_caught_up,
};

/// The block that `damage` looks for.
fn marked_block() -> Bytes {
    b"curve-scrub-test".repeat(256).into()
}

/// Restarts a chunkserver, so that it reads from its disk.
async fn empty_memory(stage: &Stage, name: Name) -> Result<()> {
    stage.stop(name).await?;
    stage.start(name).await;
    let serves = async || match metric(stage, name, "curve_chunkserver_serving").await {
        Ok(1) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    script::until("the chunkserver to serve", serves).await;
    // A leader that still replicates a corrupt log entry exits. The status shows a lag only later.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    wait_until_caught_up(stage).await;
    Ok(())
}

/// Flips a bit in each marked block of a disk.
fn damage(stage: &Stage, name: Name) -> Result<()> {
    let disk = stage.disk(name);
    let found = disk.find(&marked_block());
    ensure!(!found.is_empty(), "{name} does not have the block");
    found.into_iter().for_each(|at| disk.flip_bit(at + 1000, 0));
    Ok(())
}

#[test]
fn a_manual_scrub_repairs_a_block_and_names_its_replica() {
    Scenario::BLOCKS.run(async |stage| {
        // The block is also the payload of a log entry. A new leader would read it, and restart.
        pause_leader_moves(stage).await?;
        let volume = stage.create_volume("data", 4 << 20).await?;
        volume.write(1 << 20, marked_block()).await?;
        compare_replicas(stage, "data").await?;

        empty_memory(stage, "cs-1").await?;
        damage(stage, "cs-1")?;
        let results = scrub(stage, "data").await?;
        let replicas = results.iter().flat_map(|it| &it.replicas);
        let counts = replicas.map(|it| (&*it.name, it.report.unwrap_or_default().repaired));
        assert_eq!(Vec::from_iter(counts.filter(|(_, count)| *count > 0)), [("cs-1", 1)]);
        compare_replicas(stage, "data").await
    });
}

#[test]
fn a_read_of_a_lost_block_shows_its_volume_or_file_in_the_health() {
    Scenario::FILES.run(async |stage| {
        let [writer] = mount::create(stage, ["writer"]).await?;
        pause_leader_moves(stage).await?;
        let volume = stage.create_volume("data", 4 << 20).await?;
        volume.write(1 << 20, marked_block()).await?;
        let zeroes = vec![0; 64 << 10];
        writer.write_file(Ino::ROOT, "intact", &zeroes).await?;
        let data = [zeroes, marked_block().into()].concat();
        let lost = writer.write_file(Ino::ROOT, "lost", &data).await?;
        for name in &CHUNKSERVERS[..3] {
            empty_memory(stage, name).await?;
        }
        CHUNKSERVERS[..3].iter().try_for_each(|name| damage(stage, name))?;

        assert_eq!(volume.read(1 << 20, 4096).await, Err(BlockError::Damaged));
        let reader = Mount::on_host(stage, "reader").await?;
        let read = script::on("reader", async move { reader.read_file(lost).await.map(drop) });
        assert_refused(read.await, "corrupt");
        let both = "2 corrupt blocks with no intact replica, in file system files, volume data:";
        assert_eq!(wait_for_message(stage, both).await.health(), Health::Warn);

        volume.write(1 << 20, marked_block()).await?;
        wait_for_message(stage, "no intact replica, in file system files:").await;
        wait_for_message(stage, "file system files has lost data of \"/lost\"").await;
        assert_eq!(stage.mds.get_file_system(mount::NAME).await?.problems.len(), 2);
        assert_refused(mount::check(stage).await, &format!("inode {lost} has 1 missing"));
        Ok(())
    });
}
