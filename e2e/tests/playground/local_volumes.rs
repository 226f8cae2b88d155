//! Volumes with one replica: placement, restarts, moves, and the loss of a disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::BlockDevice;
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, attach, open, verify};
use curve_e2e::metrics::scrape;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use curve_wire::pki::Role;
use tokio::task::block_in_place;

/// The target waits for the lease of the source to end, and the client must then find it.
const MOVE_PAUSE_MAX: Duration = Duration::from_secs(5);

const CREATE: &str = r#"
    refused --allow-single-replica $CURVE pool create local --replicas 1
    $CURVE pool create local --replicas 1 --allow-single-replica
    refused 'no chunkserver on host "elsewhere"' $CURVE volume create x --pool local --size 1Mi --host elsewhere
    refused 'can still be provisioned on one disk' $CURVE volume create x --pool local --size 1Gi
    $CURVE volume create data --pool local --size 256Mi --host host-1 --encrypted &
    $CURVE volume create other --pool local --size 16Mi --host host-3; wait $!
    $CURVE volume create replicated --size 16Mi
    refused 'is full on chunkserver chunkserver-0' $CURVE volume resize data --size 1Gi
    refused 'is replicated' $CURVE volume move replicated --host host-1
    holds '.local == {host: "host-1", chunkserver: "chunkserver-0", state: "available", moving_to: null}' volume show data
    holds '.health == "ok"' status
"#;

const DRAIN: &str = r#"
    $CURVE volume snapshot create data@one
    $CURVE volume move data --host host-2 --wait
    $CURVE disk drain chunkserver-1
    soon holds '.local.host != "host-2"' volume show data
    $CURVE disk undrain chunkserver-1
    $CURVE volume move data --host host-1 --wait
"#;

const BACK_UP: &str = r#"
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    export AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key)
    s3="--bucket $(setting name) --endpoint $(setting endpoint)"
    $CURVE volume snapshot create data@two; $CURVE volume create clone --from data@two
    holds '.local.host == "host-1"' volume show clone
    $CURVE volume backup data@two $s3; $CURVE volume restore data --name restored --pool local $s3
    $CURVE volume move restored --host host-2 --wait
    $CURVE scrub start --volume data --wait
"#;

const LOST: &str = r#"
    soon holds '.health == "error" and .copysets_degraded + .copysets_unavailable == 0' status
    $CURVE status | grep -F 'chunkserver-0 (clone, data, data@one, data@two) are lost'
    holds 'map(select(.used == null).name) == ["clone", "data"]' volume list
    refused 'is lost with the disk' $CURVE volume export clone --nbd unix:$PWD/clone.sock
    refused 'is lost with the disk' $CURVE volume create late --from data@one
"#;

const DELETE: &str = r#"
    $CURVE volume delete data; $CURVE volume delete clone
    $CURVE volume snapshot delete data@one; $CURVE volume snapshot delete data@two
    soon holds '.health == "ok"' status
    soon holds 'map(select(.pool == "local")) | length == 2' copyset list
"#;

fn unavailable_volumes(playground: &Playground) -> Result<Option<f64>> {
    let mut ports = playground.ports()?.into_iter();
    let port = ports.find(|port| port.process == "mds-0" && port.kind == "metrics");
    let tls = playground.dir().join("tls/admin");
    let metrics = scrape(port.context("its port")?.address, Role::Mds, &tls)?;
    Ok(metrics.sum("curve_mds_local_volumes_unavailable", ""))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_volume_outlasts_restarts_and_moves_and_is_lost_only_with_its_disk() -> Result<()> {
    let directory = Directory::create("local")?;
    let args = ["--device-size", "1Gi", "--mds", "1", "--metaservers", "3", "--s3", "embedded"];
    let playground = Playground::start(&directory, &args)?;
    let bash = |script| block_in_place(|| directory.bash(script));
    bash(CREATE)?;
    let (ledger, volume) = (Arc::<Ledger>::default(), open(&playground).await?);
    let mut load = Load::start_paced(&volume, ledger.clone());
    load.progress(100).await?;
    playground.kill_child("chunkserver-0")?;
    load.progress(100).await?;
    block_in_place(|| playground.wait_healthy())?;
    load.take_slowest();
    bash(DRAIN)?;
    let pause = load.finish_slowest().await?;
    println!("three moves paused a write for at most {pause:?}");
    ensure!(pause < MOVE_PAUSE_MAX);
    verify(&volume, &ledger).await?;
    bash(BACK_UP)?;

    std::fs::remove_file(playground.dir().join("chunkserver-0/device"))?;
    playground.kill_child("chunkserver-0")?;
    let read = tokio::time::timeout(wait::deadline(), volume.read(0, 4096)).await;
    ensure!(read.context("a read of a lost volume hangs")?.is_err());
    bash(LOST)?;
    ensure!(block_in_place(|| unavailable_volumes(&playground))? == Some(4.0));
    let restored = attach(&playground, "restored").await?;
    verify(&restored, &ledger).await?;
    attach(&playground, "other").await?.write(0, vec![1; 4096].into()).await?;
    playground.mds()?.unpublish_volume("data", "").await?;
    bash(DELETE)?;
    playground.stop()
}

#[test]
#[ignore = "long"]
fn the_wait_for_a_move_fails_if_its_source_stays_down() -> Result<()> {
    let directory = Directory::create("local-stalled")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        "$CURVE pool create local --replicas 1 --allow-single-replica
        $CURVE volume create data --pool local --size 16Mi --host host-1",
    )?;
    // The MDS accepts the move, because it notices the silence only after five seconds.
    let frozen = playground.freeze_child("chunkserver-0")?;
    directory.bash(
        "refused 'chunkserver-0, which is down' $CURVE volume move data --host host-2 --wait",
    )?;
    drop(frozen);
    directory.bash(r#"soon holds '.local.host == "host-2"' volume show data"#)?;
    playground.stop()
}
