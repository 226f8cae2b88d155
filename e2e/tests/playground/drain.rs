//! The commands that drain and replace a disk.

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};

const SCRIPT: &str = r#"
    soon holds 'all(.devices[]; .io_path | IN("io_uring", "aio", "sync"))' status
    refused 'add a chunkserver' $CURVE disk drain chunkserver-2 --wait
    $CURVE disk undrain chunkserver-2

    # Replicas move one at a time, so this leaves only one.
    $CURVE pool create local --replicas 1 --allow-single-replica; $CURVE pool delete default
    $CURVE volume create data --pool local --size 16Mi --host host-1
    $CURVE disk drain chunkserver-0 --wait
    holds 'any(.[]; [.name, .duty, .replicas] == ["chunkserver-0", "drain", 0])' disk list
    $CURVE disk replace chunkserver-0 --wait
    holds 'length == 2 and all(.[]; .name != "chunkserver-0" and .duty == "serve")' disk list
"#;

#[test]
fn a_disk_is_drained_and_replaced_unless_too_few_are_left() -> Result<()> {
    let directory = Directory::create("drain")?;
    let playground = Playground::start(&directory, &["--device-size", "256Mi", "--mds", "1"])?;
    directory.bash(SCRIPT)?;
    playground.stop()
}
