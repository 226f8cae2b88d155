//! Moves between pools under load: the pause, kills, cancellation, snapshots and backups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, attach, open, verify};
use curve_e2e::playground::{Directory, Playground};
use tokio::task::block_in_place;

const PAUSE_MAX: Duration = Duration::from_secs(2);

const CREATE: &str = r#"
    $CURVE pool create local --replicas 1 --allow-single-replica --overcommit-percent 500
    $CURVE pool set-overcommit default 500
    $CURVE volume create data --size 256Mi --encrypted; $CURVE volume show data -o json >before
    refused 'expected one of' $CURVE volume move data --pool fast
    refused 'is not moving' $CURVE volume move data --cancel
    refused 'no chunkserver on host' $CURVE volume move data --pool local --host elsewhere
    $CURVE tenant create team --pools default; $CURVE volume create held --size 1Mi --tenant team
    refused 'may not use pool "local"' $CURVE volume move held --pool local
"#;

const S3: &str = r#"
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    export AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key)
    s3="--bucket $(setting name) --endpoint $(setting endpoint)"
"#;

const THERE_AND_BACK: &str = r#"
    timeout $DEADLINE $CURVE volume move data --pool local --host host-2 --wait 2>said; grep -F 'stay in pool "default"' said
    holds '.pool == "local" and .local.host == "host-2" and .move == null' volume show data
    timeout $DEADLINE $CURVE volume move data --pool default --wait
"#;

const CANCEL: &str = r#"
    holds '.move.pool == "local"' volume move data --pool local
    holds '.move == null and .pool == "default"' volume move data --cancel
"#;

const AFTERWARDS: &str = r#"
    holds "[.id, .master_key] == $(jq -c '[.id, .master_key]' before)" volume show data
    $CURVE volume backup data $s3; holds 'map(.series) == ["data", "data"]' backup list $s3
    $CURVE volume restore data --name restored $s3
    refused 'has stayed in the pool' $CURVE volume rollback data@old
    $CURVE volume snapshot create data@new
    refused 'omit --since' $CURVE volume snapshot changes data@new --since data@old
    holds '.move.pool == "local"' volume create clone --from data@old --pool local
    soon holds '.pool == "local"' volume show clone
    soon holds '.health == "ok"' status
"#;

const DELETE: &str = r#"
    for name in $($CURVE volume snapshot list -o json | jq -r .[].name); do $CURVE volume snapshot delete $name; done
    $CURVE volume move data --pool default
    for name in data clone restored held; do $CURVE volume delete $name; done
    soon holds 'all(.[]; .provisioned == 0)' pool list
    soon holds 'all(.[]; .pool != "local")' copyset list
"#;

/// A disk holds 707 MiB, so not two replicas of this volume.
const FULL: &str = r#"
    $CURVE pool create local --replicas 1 --allow-single-replica --overcommit-percent 500
    $CURVE volume create big --size 400Mi; $CURVE volume export big --nbd unix:$PWD/nbd & soon test -S nbd
    head -c 400M /dev/urandom | nbdcopy - "nbd+unix:///big?socket=$PWD/nbd"; kill $!; wait $!
    refused 'a disk is full' timeout $DEADLINE $CURVE volume move big --pool local --wait
    soon holds '.health == "ok"' status
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_moves_under_load_and_through_kills_and_keeps_its_snapshots() -> Result<()> {
    let directory = Directory::create("pool-moves")?;
    let playground = Playground::start(
        &directory,
        &["--device-size", "2Gi", "--mds", "1", "--metaservers", "3", "--s3", "embedded"],
    )?;
    let bash = |script: &str| block_in_place(|| directory.bash(&[S3, script].concat()));
    bash(CREATE)?;
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, Arc::<Ledger>::default(), false);
    load.progress(500).await?;
    let ledger = load.finish().await?;
    bash("$CURVE volume snapshot create data@old; $CURVE volume backup data $s3")?;
    let old = curve_client::BlockDevice::read(&volume, 0, 16 << 20).await?;

    let (mut load, began) = (Load::start(&volume, ledger, false), Instant::now());
    bash(THERE_AND_BACK)?;
    let (took, pause) = (began.elapsed(), load.take_slowest());
    println!("two moves took {took:?}, and paused a write for at most {pause:?}");
    ensure!(pause < PAUSE_MAX);
    load.progress(100).await?;
    let ledger = load.finish().await?;

    let mut load = Load::start_paced(&volume, ledger);
    bash(CANCEL)?;
    bash("$CURVE volume move data --pool local --host host-1")?;
    for victim in ["mds-0", "chunkserver-0"] {
        tokio::time::sleep(Duration::from_millis(500)).await;
        playground.kill_child(victim)?;
    }
    bash("timeout $DEADLINE $CURVE volume move data --pool local --host host-1 --wait")?;
    load.progress(20).await?;
    let ledger = load.finish().await?;
    verify(&volume, &ledger).await?;
    playground.mds()?.unpublish_volume("data", "").await?;

    bash(AFTERWARDS)?;
    verify(&attach(&playground, "restored").await?, &ledger).await?;
    let clone = attach(&playground, "clone").await?;
    ensure!(
        curve_client::BlockDevice::read(&clone, 0, 16 << 20).await? == old,
        "the clone differs"
    );
    for name in ["restored", "clone"] {
        playground.mds()?.unpublish_volume(name, "").await?;
    }
    bash(DELETE)?;
    playground.stop()
}

#[test]
#[ignore = "long: two minutes"]
fn a_move_that_fills_a_disk_gives_its_space_back() -> Result<()> {
    let directory = Directory::create("full-move")?;
    let playground = Playground::start(&directory, &["--device-size", "1Gi", "--mds", "1"])?;
    directory.bash(FULL)?;
    playground.stop()
}
