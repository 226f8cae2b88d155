//! Reads and writes of a healthy cluster.

use std::cell::Cell;
use std::time::Duration;

use anyhow::ensure;
use curve_client::{BlockDevice, BlockError};
use curve_diskserver::DiskServer;
use curve_sim::Scenario;
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE};
use futures::future::try_join_all;

use super::{BLOCK, Chunkservers, MIB, NAMES, VOLUME, copyset_of, filled};
use crate::probes::MDS_ONLY;

#[test]
fn a_volume_reads_back_what_was_written_at_any_alignment() {
    const SIZE: u64 = 3 * CHUNK_SIZE;
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, SIZE).await?;
        let mut model = vec![0u8; SIZE as usize];
        let ranges = [
            (0, 4096),
            (CHUNK_SIZE - 512, 1024),
            (2 * CHUNK_SIZE - 4096, 8192),
            (1536, 512),
            (CHUNK_SIZE / 2 - 1, 3 * MIB),
            (4096, 2 * CHUNK_SIZE + 77),
        ];
        for (byte, (offset, len)) in (1..).zip(ranges) {
            let data = filled(byte, len as usize);
            model[offset as usize..][..data.len()].copy_from_slice(&data);
            volume.write(offset, data).await?;
        }
        // Only whole blocks are discarded.
        volume.discard(CHUNK_SIZE - 5000, 10_000).await?;
        model[CHUNK_SIZE as usize - BLOCK..][..2 * BLOCK].fill(0);
        volume.write_zeroes(100, 5000).await?;
        model[100..5100].fill(0);
        volume.flush().await?;

        let found = volume.read(0, SIZE as u32).await?;
        let differs = found.chunks(BLOCK).zip(model.chunks(BLOCK)).position(|(a, b)| a != b);
        assert_eq!((differs, found.len()), (None, model.len()));
        let past = volume.read(SIZE - 100, 101).await;
        ensure!(matches!(past, Err(BlockError::OutOfRange { .. })), "{past:?}");
        Ok(())
    });
}

#[test]
fn the_last_of_overlapping_writes_in_flight_wins_in_both_chunks() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, 2 * CHUNK_SIZE).await?;
        let offset = CHUNK_SIZE - 2 * BLOCK_SIZE;
        try_join_all((1..=16).map(|byte| volume.write(offset, filled(byte, 4 * BLOCK)))).await?;
        ensure!(volume.read(offset, 4 * BLOCK as u32).await? == filled(16, 4 * BLOCK));
        Ok(())
    });
}

#[test]
fn large_writes_are_split_next_to_a_light_volume() {
    const LEN: usize = 512 << 10;
    const WRITES: u8 = 4;
    const ROUNDS: u8 = 6;
    MDS_ONLY.run(async |stage| {
        let servers = Chunkservers::start(stage).await?;
        let heavy = stage.create_volume("heavy", CHUNK_SIZE).await?;
        let light = stage.create_volume("light", CHUNK_SIZE).await?;
        let copysets = [copyset_of(stage, &heavy).await?, copyset_of(stage, &light).await?];
        for copyset in copysets {
            servers.make_leader(NAMES[0], copyset).await;
        }
        for name in NAMES {
            script::devices().set_latency(&stage.device(name), Duration::from_millis(20));
        }
        let offset = |number: u8| u64::from(number) * LEN as u64;
        let write_all = |round: u8| {
            try_join_all((0..WRITES).map(|at| heavy.write(offset(at), filled(round + at, LEN))))
        };
        let entries = || {
            let reports = servers.server(NAMES[0]).host().reports();
            reports.iter().filter_map(|report| report.last).map(|last| last.index).sum::<u64>()
        };
        write_all(0).await?;
        let before = entries();
        write_all(0).await?;
        assert_eq!(entries() - before, u64::from(WRITES));

        let (before, is_done) = (entries(), Cell::new(false));
        let small_writes = async {
            let mut count = 0;
            while !is_done.get() {
                light.write(count % 64 * BLOCK_SIZE, filled(7, BLOCK)).await?;
                count += 1;
            }
            anyhow::Ok(count)
        };
        let large_writes = async {
            for round in 1..=ROUNDS {
                write_all(round).await?;
            }
            is_done.set(true);
            anyhow::Ok(())
        };
        let (small, ()) = tokio::try_join!(small_writes, large_writes)?;
        let (pieces, large) = (entries() - before - small, u64::from(WRITES * ROUNDS));
        ensure!(pieces > 2 * large, "{pieces} entries for {large} writes beside {small}");
        for at in 0..WRITES {
            ensure!(heavy.read(offset(at), LEN as u32).await? == filled(ROUNDS + at, LEN), "{at}");
        }
        Ok(())
    });
}
