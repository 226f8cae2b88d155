//! The data of snapshots, clones and rolled back volumes.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use curve_client::{BlockDevice, CreateVolume, Volume, VolumeBy};
use curve_sim::{CHUNKSERVERS, MDS, Scenario, Stage, volume_request};
use curve_testbed::script;
use curve_types::{CHUNK_SIZE, StripeUnit};
use tokio::time::Instant;

use crate::steps::{assert_refused, attach_read_only, clone_request, detach, restart, snapshot};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Ranges that are each filled with one byte.
type Contents = [(Range<u64>, u8)];

async fn write(volume: &Volume, contents: &Contents) -> Result<()> {
    for (range, byte) in contents {
        volume.write(range.start, vec![*byte; (range.end - range.start) as usize].into()).await?;
    }
    Ok(())
}

async fn check(volume: &Volume, contents: &Contents) -> Result<()> {
    for (range, byte) in contents {
        let data = volume.read(range.start, (range.end - range.start) as u32).await?;
        ensure!(data == vec![*byte; data.len()], "{range:?} is not filled with {byte}");
    }
    Ok(())
}

/// These cross the boundary of the first chunk.
const OLD: Range<u64> = 3 * MIB..5 * MIB;
const OVERWRITTEN: Range<u64> = 4 * MIB - 256 * KIB..4 * MIB + 256 * KIB;
const SECTOR: Range<u64> = OLD.start..OLD.start + 512;
const DISCARDED: Range<u64> = 8 * MIB..8 * MIB + 4 * KIB;
const BEFORE: &Contents = &[(OLD, 1), (DISCARDED, 2), (12 * MIB..13 * MIB, 0)];
const AFTER: &Contents =
    &[(SECTOR, 4), (OVERWRITTEN, 3), (OVERWRITTEN.end..OLD.end, 1), (DISCARDED, 0)];

async fn snapshot_clone_and_roll_back(stage: &Stage, stripe_unit: StripeUnit) -> Result<()> {
    let request = CreateVolume { stripe_unit, ..volume_request("data", 16 * MIB) };
    stage.mds.create_volume(request).await?;
    let data = stage.attach("data").await?;
    write(&data, &BEFORE[..2]).await?;
    snapshot(stage, "data", "one").await?;
    write(&data, &AFTER[..2]).await?;
    data.discard(DISCARDED.start, 4 * KIB).await?;
    let one = attach_read_only(stage, "data@one").await?;
    check(&one, BEFORE).await?;
    check(&data, AFTER).await?;

    snapshot(stage, "data", "two").await?;
    let two = attach_read_only(stage, "data@two").await?;
    let changed = [OLD.start..OLD.start + 4 * KIB, OVERWRITTEN, DISCARDED];
    assert_eq!(two.changes(Some(one.session().volume)).await?, changed);
    assert_eq!(one.changes(None).await?, [OLD, DISCARDED]);
    detach(stage, two).await?;
    stage.mds.delete_volume("data@two").await?;

    let larger = CreateVolume { size: 24 * MIB, ..clone_request("copy", "data@one") };
    stage.mds.create_volume(larger).await?;
    let copy = stage.attach("copy").await?;
    assert_eq!(copy.session().stripe_unit, stripe_unit);
    check(&copy, BEFORE).await?;
    let own = [(OLD.start..4 * MIB, 5), (20 * MIB..20 * MIB + 128 * KIB, 6)];
    write(&copy, &own).await?;
    check(&data, AFTER).await?;
    check(&one, BEFORE).await?;

    assert_refused(stage.mds.rollback_volume("data", "data@one").await, "is attached on");
    detach(stage, data).await?;
    stage.mds.rollback_volume("data", "data@one").await?;
    let data = stage.attach("data").await?;
    check(&data, BEFORE).await?;
    write(&data, &[(OLD, 7), (DISCARDED, 7)]).await?;

    // Snapshots and clones survive the deletion of their source.
    detach(stage, data).await?;
    stage.mds.delete_volume("data").await?;
    check(&one, BEFORE).await?;
    detach(stage, one).await?;
    stage.mds.delete_volume("data@one").await?;
    check(&copy, &own).await?;
    check(&copy, &[(4 * MIB..OLD.end, 1), (DISCARDED, 2)]).await
}

#[test]
fn clone_and_rollback_restore_the_data_of_a_snapshot() {
    Scenario::BLOCKS
        .run(async |stage| snapshot_clone_and_roll_back(stage, StripeUnit::default()).await);
}

#[test]
fn snapshots_and_clones_of_a_striped_volume_are_striped_alike() {
    Scenario::BLOCKS.run(async |stage| {
        let stripe_unit = StripeUnit::try_from(64 * KIB)?;
        let request = CreateVolume { stripe_unit, ..volume_request("zeroed", 16 * MIB) };
        stage.mds.create_volume(request).await?;
        let volume = stage.attach("zeroed").await?;
        write(&volume, &[(0..2 * MIB, 1)]).await?;
        volume.write_zeroes(100 * KIB, MIB).await?;
        let zeroed = 100 * KIB..100 * KIB + MIB;
        check(&volume, &[(0..zeroed.start, 1), (zeroed.end..2 * MIB, 1), (zeroed, 0)]).await?;

        snapshot_clone_and_roll_back(stage, stripe_unit).await
    });
}

#[test]
fn snapshots_and_clones_survive_a_crash_of_all_processes() {
    Scenario::BLOCKS.run(async |stage| {
        let data = stage.create_volume("data", 16 * MIB).await?;
        write(&data, &BEFORE[..2]).await?;
        snapshot(stage, "data", "one").await?;
        write(&data, &AFTER[..2]).await?;
        stage.mds.create_volume(clone_request("copy", "data@one")).await?;
        write(&stage.attach("copy").await?, &[(DISCARDED, 5)]).await?;

        restart(stage, &[&MDS, &CHUNKSERVERS[..3]].concat()).await;
        check(&stage.attach("data").await?, &AFTER[..3]).await?;
        check(&attach_read_only(stage, "data@one").await?, BEFORE).await?;
        check(&stage.attach("copy").await?, &[(OLD, 1), (DISCARDED, 5)]).await
    });
}

/// Locations that the writer cycles through: the first chunks of both volumes, which are in
/// different copysets.
const PLACES: u64 = 8;
/// `docs/snapshots.md`: writes typically pause for milliseconds.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Writes increasing sequence numbers, one at a time.
async fn count(volumes: [Volume; 2], acknowledged: Rc<Cell<u64>>) {
    for number in 1_u64.. {
        let place = number % PLACES;
        let data = number.to_le_bytes().repeat(512);
        let began = Instant::now();
        let write = volumes[(place % 2) as usize].write(place / 2 * CHUNK_SIZE, data.into());
        write.await.expect("no write fails");
        assert!(began.elapsed() < PAUSE_MAX, "a write took {:?}", began.elapsed());
        acknowledged.set(number);
    }
}

/// A snapshot group that contains a write also contains all writes acknowledged before it began.
#[test]
fn snapshots_of_several_volumes_are_crash_consistent_and_barely_pause_writes() {
    Scenario::BLOCKS.run(async |stage| {
        let size = PLACES / 2 * CHUNK_SIZE;
        let volumes =
            [stage.create_volume("a", size).await?, stage.create_volume("b", size).await?];
        let acknowledged = Rc::new(Cell::new(0));
        tokio::task::spawn_local(count(volumes, acknowledged.clone()));
        script::until_true("a write to each place", || acknowledged.get() > PLACES).await;
        for round in 0..8 {
            let before = acknowledged.get();
            let names = ["a", "b"].map(|it| (VolumeBy::from(it), format!("n{round}")));
            stage.mds.create_snapshots(names).await?;
            let mut found = Vec::new();
            for name in [format!("a@n{round}"), format!("b@n{round}")] {
                let snapshot = attach_read_only(stage, &name).await?;
                for at in (0..size).step_by(CHUNK_SIZE as usize) {
                    found.push(u64::from_le_bytes(snapshot.read(at, 8).await?[..].try_into()?));
                }
            }
            found.sort_unstable();
            assert!(found.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{found:?} is torn");
            assert!(found[found.len() - 1] >= before, "{found:?} lacks write {before}");
        }
        Ok(())
    });
}
