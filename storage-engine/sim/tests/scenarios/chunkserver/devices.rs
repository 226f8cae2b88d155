//! A chunkserver that starts on a wiped, foreign, swapped or corrupt device, or with a full WAL.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use curve_api::proto::ClusterStatus;
use curve_client::{BlockDevice, Volume};
use curve_diskserver::StoreOptions;
use curve_sim::{Scenario, Stage};
use curve_store::{LogEntry, RecoveredGroup, SimDisk, Store};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::ByteSize;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::{MIB, NAMES, VOLUME, filled};

const PIECES: u8 = 32;
const PIECE_LEN: usize = 32 << 10;

/// The device of a server that is up.
fn id_of(status: &ClusterStatus, name: Name) -> Option<Bytes> {
    let device = status.devices.iter().find(|device| device.name == name && device.up);
    device.map(|device| device.device_id.clone())
}

async fn wait_for_new_device(stage: &Stage, name: Name, before: &ClusterStatus) {
    let is_new = |now: &ClusterStatus| ![None, id_of(before, name)].contains(&id_of(now, name));
    stage.wait_for("another device", is_new).await;
}

/// Creates a volume with data in all of its chunks.
async fn write_pieces(stage: &Stage) -> Result<Volume> {
    let volume = stage.create_volume(VOLUME, u64::from(PIECES) * MIB).await?;
    for piece in 0..PIECES {
        volume.write(u64::from(piece) * MIB, filled(piece + 1, PIECE_LEN)).await?;
    }
    Ok(volume)
}

/// Waits until the cluster is healthy, and reads the pieces without one server.
async fn check_pieces_without(stage: &Stage, volume: &Volume, name: Name) -> Result<()> {
    stage.wait_until_healthy().await;
    stage.stop(name).await?;
    for piece in 0..PIECES {
        let found = volume.read(u64::from(piece) * MIB, PIECE_LEN as u32).await?;
        ensure!(found == filled(piece + 1, PIECE_LEN), "piece {piece} differs");
    }
    Ok(())
}

#[test]
fn a_wiped_device_gets_a_new_identity_and_an_unusable_one_is_rejected() {
    Scenario::BLOCKS.run(async |stage| {
        let (name, before) = (NAMES[2], stage.mds.status().await?);
        stage.stop(name).await?;
        script::devices().replace(&stage.device(name), SimDisk::new(128 * MIB));
        stage.start(name).await;
        wait_for_new_device(stage, name, &before).await;
        stage.stop(name).await?;

        let identities = async || {
            let devices = stage.mds.status().await?.devices.into_iter();
            anyhow::Ok(Vec::from_iter(devices.map(|device| device.device_id)))
        };
        let before = identities().await?;
        let foreign = SimDisk::new(64 * MIB);
        foreign.flip_bit(0, 0);
        let small_log = Some((stage.device(name).with_extension("log"), ByteSize(4 * MIB)));
        let unusable = [
            (foreign, None, "unknown data"),
            (SimDisk::new(4096), None, "64 MiB"),
            (SimDisk::new(MIB), None, "64 MiB"),
            (SimDisk::new(64 * MIB), small_log, "at least 8 MiB"),
        ];
        for (disk, log, expected) in unusable {
            script::devices().replace(&stage.device(name), disk);
            stage.start_with(name, |options| options.log_device = log).await;
            let error = format!("{:#}", stage.wait_for_exit(name).await.expect_err(expected));
            ensure!(error.contains(expected) && error.contains("cs-2/device"), "{error}");
            ensure!(identities().await? == before, "it took an identity: {error}");
        }
        Ok(())
    });
}

#[test]
fn swapped_devices_keep_their_identities_and_their_data() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = write_pieces(stage).await?;
        let ([third, one, other], before) = (NAMES, stage.mds.status().await?);
        stage.stop(one).await?;
        stage.stop(other).await?;
        let disks = [other, one].map(|name| stage.disk(name).after_kill());
        for (name, disk) in [one, other].into_iter().zip(disks) {
            script::devices().replace(&stage.device(name), disk);
            stage.start(name).await;
        }
        let are_swapped = |now: &ClusterStatus| {
            id_of(now, one) == id_of(&before, other) && id_of(now, other) == id_of(&before, one)
        };
        stage.wait_for("the swapped identities", are_swapped).await;
        check_pieces_without(stage, &volume, third).await?;
        Ok(volume.write(0, filled(9, PIECE_LEN)).await?)
    });
}

/// All blocks that have been written.
fn content(disk: &SimDisk) -> Vec<u8> {
    let content = RefCell::new(Vec::new());
    disk.find_where(|block| {
        content.borrow_mut().extend_from_slice(block);
        false
    });
    content.into_inner()
}

/// Flips a bit in the middle of the WAL.
fn corrupt_wal(disk: &SimDisk) {
    let batches = disk.find_where(|block| block.starts_with(b"CWAL"));
    disk.flip_bit(batches[batches.len() / 2] + 40, 0);
}

#[test]
fn a_device_with_a_corrupt_wal_is_kept_while_needed_and_then_rebuilt() {
    Scenario::BLOCKS.run(async |stage| {
        let volume = write_pieces(stage).await?;
        let ([_, corrupt, absent], before) = (NAMES, stage.mds.status().await?);
        stage.stop(corrupt).await?;
        stage.stop(absent).await?;
        corrupt_wal(&stage.disk(corrupt));
        let kept = content(&stage.disk(corrupt));
        stage.start(corrupt).await;
        // The MDS takes 5 s to decide, and the chunkserver asks again after another 5 s.
        sleep(Duration::from_secs(17)).await;
        ensure!(script::with_hosts(move |hosts| hosts.is_running(corrupt)).await);
        ensure!(content(&stage.disk(corrupt)) == kept, "the device has changed");

        stage.start(absent).await;
        wait_for_new_device(stage, corrupt, &before).await;
        check_pieces_without(stage, &volume, absent).await
    });
}

#[test]
fn a_device_with_a_corrupt_external_wal_is_rebuilt() {
    let with_log_devices = Scenario {
        configure_server: |options| {
            options.log_device = Some((options.device.with_extension("log"), ByteSize(16 * MIB)));
        },
        ..Scenario::BLOCKS
    };
    with_log_devices.run(async |stage| {
        let volume = write_pieces(stage).await?;
        let ([_, corrupt, other], before) = (NAMES, stage.mds.status().await?);
        stage.stop(corrupt).await?;
        corrupt_wal(&script::disk(&stage.device(corrupt).with_extension("log")));
        stage.start(corrupt).await;
        wait_for_new_device(stage, corrupt, &before).await;
        check_pieces_without(stage, &volume, other).await
    });
}

/// Repeats the write of `len` bytes in its log until the WAL is too full for proposals. A leader
/// leaves such a log if it loses its followers while the client resends.
async fn fill_wal(device: &Path, len: usize) -> Result<()> {
    let (store, found) = Store::open(script::disk(device), StoreOptions::default())?;
    for RecoveredGroup { group, log_state, .. } in found {
        let entries = group.entries(0..u64::MAX, usize::MAX)?;
        let Some(write) = entries.iter().find(|entry| entry.payload.len() == len) else { continue };
        let mut position = log_state.last.context("a last entry")?;
        while store.usage().log_sixteenths() < 13 {
            position.index += 1;
            let (done, durable) = oneshot::channel();
            let entry = LogEntry { position, ..write.clone() };
            group.append(vec![entry], Box::new(move |result| drop(done.send(result))))?;
            durable.await??;
        }
        return Ok(());
    }
    bail!("no log has the write")
}

#[test]
fn a_wal_that_uncommitted_writes_fill_is_reported_until_their_quorum_is_back() {
    /// A payload that is not whole blocks is stored in the WAL.
    const LEN: usize = (60 << 10) + 512;
    Scenario::BLOCKS.run(async |stage| {
        let volume = stage.create_volume(VOLUME, 4 * MIB).await?;
        let [full, behind, other] = NAMES;
        stage.stop(behind).await?;
        volume.write(0, filled(1, LEN)).await?;
        stage.stop(other).await?;
        stage.stop(full).await?;
        fill_wal(&stage.device(full), LEN).await?;

        stage.start(full).await;
        let is_it = |message: &String| message.starts_with("chunkserver cs-0 has a full WAL");
        stage.wait_for("a report of the WAL", |status| status.messages.iter().any(is_it)).await;
        stage.start(behind).await;
        volume.write(MIB, filled(2, LEN)).await?;
        ensure!(volume.read(0, LEN as u32).await? == filled(1, LEN));
        stage.start(other).await;
        stage.wait_until_healthy().await;
        Ok(())
    });
}
