//! The commands for volumes with one replica: placement, moves, backups and the loss of a disk.

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};

use crate::pool_moves::S3;
use crate::snapshot::IO;

const CREATE: &str = r#"
    refused --allow-single-replica $CURVE pool create local --replicas 1
    $CURVE pool create local --replicas 1 --allow-single-replica
    refused 'no chunkserver on host "elsewhere"' $CURVE volume create x --pool local --size 1Mi --host elsewhere
    refused 'can still be provisioned on one disk' $CURVE volume create x --pool local --size 1Gi
    $CURVE volume create data --pool local --size 16Mi --host host-1 --encrypted &
    $CURVE volume create other --pool local --size 16Mi --host host-3; wait $!
    $CURVE volume create replicated --size 16Mi
    refused 'is full on chunkserver chunkserver-0' $CURVE volume resize data --size 1Gi
    refused 'is replicated' $CURVE volume move replicated --host host-1
    holds '.local == {host: "host-1", chunkserver: "chunkserver-0", state: "available", moving_to: null}' volume show data
    soon holds '.health == "ok"' status
"#;

const BACK_UP: &str = r#"
    io data 'write -P 1 0 1M'; $CURVE volume snapshot create data@one; $CURVE volume create clone --from data@one
    holds '.local.host == "host-1"' volume show clone
    $CURVE volume backup data@one $s3; $CURVE volume restore data --name restored --pool local $s3
    if holds '.local.host == "host-2"' volume show restored; then to=host-3; else to=host-2; fi
    $CURVE volume move restored --host $to --wait
    holds ".local.host == \"$to\"" volume show restored
"#;

const LOST: &str = r#"
    soon holds '.local.state == "lost"' volume show data
    soon holds 'map(select(.used == null).name) == ["clone", "data"]' volume list
    io restored 'read -P 1 0 1M'
"#;

#[test]
fn a_local_volume_is_placed_and_moved_and_its_backup_outlasts_its_disk() -> Result<()> {
    let directory = Directory::create("local")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash(&[IO, S3, CREATE, BACK_UP].concat())?;
    std::fs::remove_file(playground.dir().join("chunkserver-0/device"))?;
    playground.kill_child("chunkserver-0")?;
    directory.bash(&[IO, LOST].concat())?;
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
