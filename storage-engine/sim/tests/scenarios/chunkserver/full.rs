//! Writes to full devices, and writes that wait for space.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use curve_api::proto::Comparison;
use curve_client::{BlockDevice, BlockError, Volume, VolumeOptions};
use curve_diskserver::DiskServer;
use curve_sim::Scenario;
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, ByteSize, CHUNK_SIZE, CopysetId, DeviceId, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::Command;
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::{
    BLOCK, Chunk, Chunkservers, MIB, NAMES, VOLUME, copyset_of, filled, open_with, overcommit,
};
use crate::probes::{MDS_ONLY, propose};
use crate::steps::{compare_replicas, scrub};

const DEVICE_SIZE: u64 = 64 * MIB;
const SMALL_DEVICES: Scenario = Scenario {
    configure_server: |options| options.device_size = Some(ByteSize(DEVICE_SIZE)),
    ..MDS_ONLY
};
const LEN: usize = MIB as usize;

/// Writes to a new volume until the devices are full. Also returns the offsets of the writes.
async fn fill(servers: &Chunkservers<'_>) -> Result<(Volume, Vec<u64>)> {
    overcommit(servers.stage).await?;
    let volume = servers.stage.create_volume(VOLUME, DEVICE_SIZE).await?;
    let mut written = Vec::new();
    for offset in (0..DEVICE_SIZE).step_by(LEN) {
        match volume.write(offset, filled(1, LEN)).await {
            Err(BlockError::NoSpace) => return Ok((volume, written)),
            outcome => outcome?,
        }
        written.push(offset);
        // Equal devices get no credit, so a leader that lags in another copyset would overfill.
        sleep(Duration::from_millis(100)).await;
    }
    bail!("the devices took more than their size")
}

/// Commits a command in every copyset. The MDS would refuse it for a full pool or an attached volume.
async fn command_everywhere(servers: &Chunkservers<'_>, command: Command) -> Result<()> {
    for copyset in servers.stage.mds.list_copysets().await? {
        let (copyset, mds) = (CopysetId(copyset.id), Principal::Mds { device: DeviceId::random() });
        let connection = servers.connect(servers.leader(copyset).await, mds).await?;
        propose(&connection, copyset, &command).await??;
    }
    Ok(())
}

#[test]
fn a_full_device_returns_no_space_and_can_be_emptied() {
    SMALL_DEVICES.run(async |stage| {
        let servers = Chunkservers::start(stage).await?;
        let next = stage.create_volume("next", CHUNK_SIZE).await?;
        let (volume, written) = fill(&servers).await?;
        ensure!(written.len() > 8, "only {} MiB fit", written.len());
        ensure!(volume.read(0, LEN as u32).await? == filled(1, LEN));
        assert_eq!(next.write(0, filled(2, LEN)).await, Err(BlockError::NoSpace));

        let deletion = Command::DeleteVolume { volume: volume.session().volume };
        command_everywhere(&servers, deletion).await?;
        assert_eq!(volume.write(0, filled(2, LEN)).await, Err(BlockError::Deleted));
        write_once_reported(&next, 2).await
    });
}

/// Writes after the two heartbeats in which free space becomes known to all leaders.
async fn write_once_reported(volume: &Volume, byte: u8) -> Result<()> {
    sleep(Duration::from_secs(3)).await;
    Ok(volume.write(0, filled(byte, LEN)).await?)
}

#[test]
fn full_devices_take_overwrites_of_unshared_blocks_without_end() {
    SMALL_DEVICES.run(async |stage| {
        let servers = Chunkservers::start(stage).await?;
        let (volume, written) = fill(&servers).await?;
        // Together, the overwrites in flight are larger than the reserve.
        for byte in [2, 4] {
            for batch in written.chunks(3) {
                try_join_all(batch.iter().map(|at| volume.write(*at, filled(byte, LEN)))).await?;
            }
        }
        ensure!(volume.read(0, LEN as u32).await? == filled(4, LEN));

        let (id, snapshot) = (volume.session().volume, VolumeId::random());
        command_everywhere(&servers, Command::Snapshot { volume: id, snapshot }).await?;
        command_everywhere(&servers, Command::Thaw { volume: id, snapshot }).await?;
        assert_eq!(volume.write(0, filled(5, LEN)).await, Err(BlockError::NoSpace));
        command_everywhere(&servers, Command::DeleteVolume { volume: snapshot }).await?;
        write_once_reported(&volume, 5).await?;
        for name in NAMES {
            ensure!(servers.server(name).store().failure().is_none());
        }
        Ok(())
    });
}

#[test]
fn a_scrub_of_full_devices_refuses_no_overwrite() {
    SMALL_DEVICES.run(async |stage| {
        let servers = Chunkservers::start(stage).await?;
        let (volume, written) = fill(&servers).await?;
        let overwrite = async {
            for offset in written.iter().cycle() {
                volume.write(*offset, filled(2, LEN / 4)).await?;
                sleep(Duration::from_millis(50)).await;
            }
            Ok(Vec::new())
        };
        let results = tokio::select! {
            biased;
            failed = overwrite => failed,
            results = scrub(stage, VOLUME) => results,
        }?;
        ensure!(!results.iter().any(|it| it.comparison() == Comparison::Differ), "{results:?}");
        compare_replicas(stage, VOLUME).await
    });
}

#[test]
fn a_copyset_with_a_full_device_takes_no_new_data_until_there_is_room_again() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, copyset, leader, .. } = Chunk::store(stage, 2).await?;
        let mut number = 0;
        let elsewhere = script::until("a volume in another copyset", async || {
            number += 1;
            let other = stage.create_volume(&format!("other-{number}"), CHUNK_SIZE).await?;
            let its_copyset = copyset_of(stage, &other).await?;
            ensure!(its_copyset != copyset, "the same copyset");
            servers.make_leader(leader, its_copyset).await;
            Ok(other)
        });
        let (elsewhere, piece) = (elsewhere.await, filled(7, 2 * BLOCK));

        servers.set_full(&[copyset]).await;
        assert_eq!(volume.write(BLOCK_SIZE, piece.clone()).await, Err(BlockError::NoSpace));
        volume.write(0, piece.clone()).await?;
        elsewhere.write(0, piece.clone()).await?;
        ensure!(volume.read(0, 2 * BLOCK as u32).await? == piece);
        volume.write_zeroes(512, 512).await?;
        volume.write_zeroes(0, BLOCK_SIZE).await?;
        volume.discard(0, BLOCK_SIZE).await?;

        servers.set_full(&[]).await;
        Ok(volume.write(0, piece).await?)
    });
}

#[test]
fn a_write_that_waits_for_space_blocks_no_other_io() {
    const WHILE: Duration = Duration::from_millis(100);
    MDS_ONLY.run(async |stage| {
        let servers = Chunkservers::start(stage).await?;
        let options = VolumeOptions {
            io_deadline: VolumeOptions::NO_DEADLINE,
            waits_for_space: true,
            in_flight_bytes_max: MIB,
            ..VolumeOptions::default()
        };
        let volume = open_with(stage, options).await?;
        let copyset = copyset_of(stage, &volume).await?;
        let start_waiting = async |offset: u64| {
            servers.set_full(&[copyset]).await;
            let writer = volume.clone();
            let mut write = tokio::spawn(async move { writer.write(offset, filled(2, LEN)).await });
            assert!(timeout(WHILE, &mut write).await.is_err());
            assert_eq!(volume.writes_waiting_for_space(), 1);
            (write,)
        };
        volume.write(0, filled(1, LEN)).await?;
        let (waiting,) = start_waiting(MIB).await;
        volume.write(0, filled(3, LEN)).await?;
        volume.write(2 * MIB, filled(3, BLOCK)).await?;
        volume.discard(0, 2 * MIB).await?;
        ensure!(volume.read(MIB, BLOCK as u32).await? == filled(0, BLOCK));
        ensure!(!waiting.is_finished() && volume.is_stalled());
        servers.set_full(&[]).await;
        waiting.await??;
        ensure!(volume.read(MIB, LEN as u32).await? == filled(2, LEN));
        assert_eq!(volume.failed_writes(), 0);

        let (waiting,) = start_waiting(3 * MIB).await;
        volume.close();
        assert_eq!(waiting.await?, Err(BlockError::Closed));
        ensure!(volume.failed_writes() == 1 && !volume.is_busy());
        Ok(())
    });
}
