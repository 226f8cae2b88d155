//! The fixture of chunkservers that stay in device format 0 at feature level 2, because the pages of
//! their snapshots would not fit in format 1. Before snapshot N, the first sector of each chunk was filled
//! with N. The cluster was killed after one more such write.

use std::path::Path;

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};

use super::fixture::{qemu_io, unpack, words};

const ARCHIVE: &str = "unmigrated.tar.xz";
/// Each snapshot has a page of its own in each of the 8 copysets. Format 1 needs 4 KiB for a page,
/// and has room for about 800 on a device of this size.
const SNAPSHOTS: u8 = 110;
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
