//! The command that moves a volume to another pool, and the backups of a volume that has moved.

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};

use crate::snapshot::IO;

/// Sets `s3` to the flags for the playground's bucket.
pub const S3: &str = r#"
    setting() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" $CURVE_CONFIG; }
    export AWS_ACCESS_KEY_ID=$(setting access_key) AWS_SECRET_ACCESS_KEY=$(setting secret_key)
    s3="--bucket $(setting name) --endpoint $(setting endpoint)"
"#;

const MOVES: &str = r#"
    $CURVE pool create local --replicas 1 --allow-single-replica
    $CURVE volume create data --size 16Mi --encrypted
    refused 'expected one of' $CURVE volume move data --pool fast
    refused 'is not moving' $CURVE volume move data --cancel
    refused 'no chunkserver on host' $CURVE volume move data --pool local --host elsewhere
    $CURVE tenant create team --pools default; $CURVE volume create held --size 1Mi --tenant team
    refused 'may not use pool "local"' $CURVE volume move held --pool local

    io data 'write -P 1 0 1M'; $CURVE volume snapshot create data@old; $CURVE volume backup data $s3
    timeout $DEADLINE $CURVE volume move data --pool local --host host-2 --wait 2>said
    grep -F 'stay in pool "default"' said
    holds '.pool == "local" and .local.host == "host-2" and .move == null' volume show data
    io data 'write -P 2 0 1M'
    $CURVE volume backup data $s3; holds 'map(.series) == ["data", "data"]' backup list $s3
    $CURVE volume restore data --name restored $s3; io restored 'read -P 2 0 1M'
    $CURVE volume snapshot create data@new
    refused 'omit --since' $CURVE volume snapshot changes data@new --since data@old
    holds '.move.pool == "local"' volume create clone --from data@old --pool local
"#;

/// Needs a move that cannot end, or the cancellation would race with it.
const CANCEL: &str = r#"
    holds '.move.pool == "default"' volume move data --pool default
    holds '.move == null and .pool == "local"' volume move data --cancel
"#;

/// A disk holds 707 MiB, so not two replicas of this volume.
const FULL: &str = r#"
    $CURVE pool create local --replicas 1 --allow-single-replica --overcommit-percent 500
    $CURVE volume create big --size 400Mi; $CURVE volume export big --nbd unix:$PWD/nbd & soon test -S nbd
    head -c 400M /dev/urandom | nbdcopy - "nbd+unix:///big?socket=$PWD/nbd"; kill $!; wait $!
    refused 'a disk is full' timeout $DEADLINE $CURVE volume move big --pool local --wait
    soon holds '.health == "ok"' status
"#;

#[test]
fn a_volume_moves_on_command_and_its_backups_continue() -> Result<()> {
    let directory = Directory::create("pool-moves")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash(&[IO, S3, MOVES].concat())?;
    let source = playground.freeze_child("chunkserver-1")?;
    directory.bash(CANCEL)?;
    drop(source);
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
