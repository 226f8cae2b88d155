//! The moves to other pools in the data fixture: a finished one, and one that is in its last round at
//! the crash.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail};
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_e2e::wait;
use curve_types::VolumeId;
use curve_wire::chunk::{Command, Seal};
use tokio::runtime::Runtime;

use super::contents::ask;
use super::fixture::qemu_io;

/// The servers of the local volume `moving`, before and after its move.
const SOURCE: &str = "chunkserver-0";
const TARGET: &str = "chunkserver-1";
/// Two turns make a round, and the MDS ends the rounds after one of at most 400 ms.
const TURN: Duration = Duration::from_millis(120);
/// Enough for the five slow rounds after which the MDS ends them anyway.
const ROUNDS_MAX: usize = 50;
/// The part of a chunk command that has its operation and its volume.
const COMMAND_PREFIX_LEN: usize = 32;

/// The old copysets of `moved` keep its seal, so their checkpoints have one.
pub fn write(playground: &Playground, directory: &Directory) -> Result<()> {
    directory.bash(
        "$CURVE pool create other --replicas 1 --allow-single-replica
        $CURVE volume create moved --size 8Mi --pool zoned --iops 7000
        $CURVE volume create moving --size 8Mi --pool local --host host-1",
    )?;
    for (fill, volume) in [(1, "moved"), (2, "moving")] {
        let writes = ["0 256k", "5M 512"].map(|range| format!("write -P {fill} {range}"));
        qemu_io(playground, directory, volume, &writes)?;
    }
    directory.bash(
        "$CURVE volume snapshot create moved@before; $CURVE volume move moved --pool default --wait
        $CURVE volume set-qos moved --iops 8000",
    )?;
    qemu_io(playground, directory, "moved", &["write -P 3 4k 4k"])
}

/// Moves `moving` until its copyset has logged the seal. Returns the frozen MDS, which would otherwise
/// switch or unseal the volume.
///
/// The steps of a move alternate between its source and its target, and the last one is the target's.
/// The two servers run in turns, so the move cannot end before the source's WAL has been searched.
pub fn stop_in_the_last_round(playground: &Playground) -> Result<Frozen> {
    let mut source = playground.freeze_child(SOURCE)?;
    // A child process would hang when it closes the caller's files in the dead agent's mount.
    let moving = Runtime::new()?.block_on(async {
        anyhow::Ok(playground.mds()?.move_to_pool("moving", "other", "host-2").await?)
    })?;
    let volume = VolumeId::from_bytes(moving.id[..].try_into()?);
    let (command, _) = Command::Seal { volume, seal: Seal::default() }.encode();
    let prefix = &command[..COMMAND_PREFIX_LEN];
    for _ in 0..ROUNDS_MAX {
        sleep(TURN);
        let _target = playground.freeze_child(TARGET)?;
        drop(source);
        sleep(TURN);
        source = playground.freeze_child(SOURCE)?;
        let mds = playground.freeze_child("mds-0")?;
        let wal = fs::read(playground.dir().join(SOURCE).join("log"))?;
        if wal.windows(COMMAND_PREFIX_LEN).any(|bytes| bytes[0] == prefix[0] && bytes == prefix) {
            return Ok(mds);
        }
    }
    bail!("{SOURCE} has logged no seal after {ROUNDS_MAX} rounds")
}

/// The restarted cluster must finish the interrupted move by itself.
pub fn wait_for_the_end(playground: &Playground) -> Result<()> {
    wait::until("the interrupted move to end", || match ask(playground, "volume show moving") {
        Ok(shown) if shown["pool"] == "other" && shown["move"].is_null() => Ok(()),
        other => Err(format!("{other:?}")),
    })
}

/// Moves both volumes back to copysets that have their old seals.
pub fn takes_new_writes(playground: &Playground, directory: &Directory) -> Result<()> {
    for (fill, volume, pool) in [(1, "moved", "zoned"), (2, "moving", "local")] {
        playground.curve(&["volume", "move", volume, "--pool", pool, "--wait"])?;
        let old = format!("read -P {fill} 5M 512");
        qemu_io(playground, directory, volume, &["write -P 9 0 4k", "read -P 9 0 4k", &old])?;
    }
    Ok(())
}
