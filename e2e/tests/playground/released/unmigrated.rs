//! The fixture of chunkservers that stay in device format 0 at feature level 2, because the pages of
//! their snapshots would not fit in format 1.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;

use super::fixture::{pack, qemu_io, unpack, words};

const ARCHIVE: &str = "unmigrated.tar.xz";
/// Each snapshot has a page of its own in each of the 8 copysets. Format 1 needs 4 KiB for a page,
/// and has room for about 800 on a device of this size.
const SNAPSHOTS: u8 = 110;
const SMALL: &str = "--mds 1 --device-size 64Mi --log-device-size 16Mi";
const CHUNKS: u64 = 64;

/// qemu-io commands for the first sector of each chunk.
fn in_each_chunk(
    playground: &Playground,
    directory: &Directory,
    volume: &str,
    verb: &str,
    fill: u8,
) -> Result<()> {
    let commands = (0..CHUNKS).map(|chunk| format!("{verb} -P {fill} {}M 512", 4 * chunk));
    qemu_io(playground, directory, volume, &commands.collect::<Vec<_>>())
}

pub fn write(directory: &Directory, out: &Path) -> Result<()> {
    let playground = Playground::start(directory, &words(&format!("{SMALL} --feature-level 1")))?;
    directory
        .bash("$CURVE pool set-overcommit default 2000; $CURVE volume create data --size 512Mi")?;
    // Without further chunks, the pages would be short enough to be stored inline.
    let padding = (CHUNKS..2 * CHUNKS).map(|chunk| format!("write -P 1 {}M 512", 4 * chunk));
    qemu_io(&playground, directory, "data", &padding.collect::<Vec<_>>())?;
    for number in 1..=SNAPSHOTS {
        in_each_chunk(&playground, directory, "data", "write", number)?;
        playground.curve(&["volume", "snapshot", "create", &format!("data@s{number}")])?;
    }
    playground.stop()?;
    let playground = Playground::start(directory, &[])?;
    for number in 0..3 {
        let log = playground.dir().join(format!("log/chunkserver-{number}.log"));
        wait::until("the refusal to migrate", Duration::from_secs(120), || {
            let log = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            log.contains("too many chunk tables").then_some(()).ok_or(log)
        })?;
    }
    in_each_chunk(&playground, directory, "data", "write", SNAPSHOTS + 1)?;
    playground.kill_all()?;
    pack(directory, &out.join(ARCHIVE))
}

pub fn is_intact(fixtures: &Path, directory: &Directory) -> Result<()> {
    let read_snapshot = |playground: &Playground, number: u8| {
        in_each_chunk(playground, directory, &format!("data@s{number}"), "read", number)
    };
    unpack(&fixtures.join(ARCHIVE), directory)?;
    let playground = Playground::start(directory, &words("--feature-level 2"))?;
    in_each_chunk(&playground, directory, "data", "read", SNAPSHOTS + 1)?;
    for number in [1, SNAPSHOTS / 2, SNAPSHOTS] {
        read_snapshot(&playground, number)?;
    }
    in_each_chunk(&playground, directory, "data", "write", SNAPSHOTS + 2)?;
    playground.curve(&words("volume snapshot delete data@s1"))?;
    playground.kill_all()?;
    let playground = Playground::start(directory, &[])?;
    super::wait_for_highest_level(&playground)?;
    in_each_chunk(&playground, directory, "data", "read", SNAPSHOTS + 2)?;
    read_snapshot(&playground, 2)?;
    playground.stop()
}
