//! Copysets reject the IO of fenced sessions and incarnations, and late duplicates.

use anyhow::{Result, ensure};
use curve_client::{AttachOptions, BlockDevice, BlockError, MdsErrorKind, Volume, VolumeOptions};
use curve_sim::{Scenario, Stage, volume_request};
use curve_wire::chunk::{ChunkError, ChunkRange, Command, KIND_READ, Read, Writer};

use super::{BLOCK, Chunk, MIB, VOLUME, attach, filled, node, principal_of};
use crate::probes::{MDS_ONLY, call, propose};

#[test]
fn a_fenced_session_can_neither_write_nor_read() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume: old, key, copyset, leader, data, .. } =
            Chunk::store(stage, 1).await?;
        let busy = stage.mds.attach(VOLUME, &node("b")).await;
        ensure!(busy.is_err_and(|error| error.kind == MdsErrorKind::FailedPrecondition));
        let forced = AttachOptions { force: true, ..node("b") };
        let new = attach(stage, forced, VolumeOptions::default()).await?;
        ensure!(new.read(0, BLOCK as u32).await? == data);
        new.write(0, filled(2, BLOCK)).await?;

        assert_eq!(old.write(0, filled(3, BLOCK)).await, Err(BlockError::Fenced));
        ensure!(old.is_ended());
        assert_eq!(old.read(0, 512).await, Err(BlockError::Fenced));
        assert_eq!(old.flush().await, Err(BlockError::Fenced));

        // Bypass the client, which remembers that it is fenced.
        let connection = servers.connect(leader, principal_of(old.session())).await?;
        let (session, epoch) = (old.session().id, old.session().epoch);
        let range = ChunkRange { key, offset: 0, len: 512 };
        let fenced = Err(ChunkError::Fenced { min_epoch: new.session().epoch });
        let read = Read { range, session, epoch }.encode();
        assert_eq!(call(&connection, copyset, KIND_READ, read).await?, fenced);
        let writer = Writer { session, epoch, seq: 99, floor: 99 };
        let zeroes = Command::WriteZeroes { range, writer };
        assert_eq!(propose(&connection, copyset, &zeroes).await?, fenced);
        ensure!(new.read(0, BLOCK as u32).await? == filled(2, BLOCK));
        Ok(())
    });
}

#[test]
fn a_late_duplicate_and_an_earlier_incarnation_change_nothing() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, key, copyset, leader, .. } = Chunk::store(stage, 1).await?;
        for byte in [2, 3] {
            volume.write(0, filled(byte, BLOCK)).await?;
        }
        let connection = servers.connect(leader, principal_of(volume.session())).await?;
        let (session, epoch) = (volume.session().id, volume.session().epoch);
        let range = ChunkRange { key, offset: 0, len: BLOCK as u32 };
        let late =
            |seq| Command::WriteZeroes { range, writer: Writer { session, epoch, seq, floor: 1 } };
        assert_eq!(propose(&connection, copyset, &late(1)).await?, Err(ChunkError::Stale));

        let next = volume.session().clone().next_incarnation();
        let resumed = Volume::open(stage.mds.clone(), next).await?;
        let reply = propose(&connection, copyset, &late(100)).await?;
        ensure!(matches!(reply, Err(ChunkError::Fenced { .. })), "{reply:?}");
        assert_eq!(volume.write(0, filled(9, BLOCK)).await, Err(BlockError::Fenced));
        ensure!(resumed.read(0, BLOCK as u32).await? == filled(3, BLOCK));
        resumed.write(0, filled(4, BLOCK)).await?;
        Ok(())
    });
}

/// A freshly opened volume has not renewed its lease yet, so only the copysets can fence it.
async fn reopen(stage: &Stage, volume: &Volume) -> Result<Volume> {
    Ok(Volume::open(stage.mds.clone(), volume.session().clone()).await?)
}

#[test]
fn one_of_two_nodes_that_share_a_volume_is_fenced_alone() {
    Scenario::BLOCKS.run(async |stage| {
        let mds = &stage.mds;
        mds.create_volume(volume_request(VOLUME, 32 * MIB)).await?;
        for name in ["a", "b"] {
            mds.publish_volume(VOLUME, name, false, true).await?;
        }
        let share = |name| {
            attach(stage, AttachOptions { shared: true, ..node(name) }, VolumeOptions::default())
        };
        let (first, other) = (share("a").await?, share("b").await?);
        first.write(0, filled(1, BLOCK)).await?;
        other.write(8 * MIB, filled(2, BLOCK)).await?;

        let second = share("a").await?;
        assert_eq!(second.session().epoch, other.session().epoch);
        assert_eq!(reopen(stage, &first).await?.read(0, 4096).await, Err(BlockError::Fenced));
        let written = reopen(stage, &first).await?.write(0, filled(9, BLOCK)).await;
        assert_eq!(written, Err(BlockError::Fenced));
        // The fence also covers chunks that the session never wrote, and its next incarnation.
        assert_eq!(first.write(16 * MIB, filled(9, BLOCK)).await, Err(BlockError::Fenced));
        let resumed = Volume::open(mds.clone(), first.session().clone().next_incarnation()).await;
        assert_eq!(resumed.err(), Some(BlockError::Fenced));
        for volume in [&second, &other] {
            ensure!(volume.read(0, 4096).await? == filled(1, BLOCK));
            ensure!(volume.read(16 * MIB, 4096).await? == filled(0, BLOCK));
            volume.write(0, filled(1, BLOCK)).await?;
        }

        mds.unpublish_volume(VOLUME, "a").await?;
        assert_eq!(reopen(stage, &second).await?.read(0, 4096).await, Err(BlockError::Fenced));
        assert_eq!(second.write(0, filled(9, BLOCK)).await, Err(BlockError::Fenced));
        other.write(4096, filled(3, BLOCK)).await?;
        ensure!(other.read(4096, 4096).await? == filled(3, BLOCK));
        ensure!(other.read(0, 4096).await? == filled(1, BLOCK));
        let found = mds.get_volume(VOLUME).await?;
        ensure!(found.sessions.len() == 1 && found.published_nodes == ["b"], "{found:?}");
        Ok(())
    });
}
