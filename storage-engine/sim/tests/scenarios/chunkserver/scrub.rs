//! Scrubs repair the blocks that no client reads, and find replicas that have diverged.

use anyhow::{Context, ensure};
use curve_api::proto::{Comparison, ScrubOrder};
use curve_client::BlockDevice;
use curve_diskserver::DiskServer;
use curve_testbed::script;
use curve_types::BLOCK_SIZE;

use super::{BLOCK, Chunk, NAMES, filled};
use crate::probes::{MDS_ONLY, digest_of, report_of};

#[test]
fn the_scrub_repairs_blocks_that_no_client_reads() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 200).await?;
        let (servers, follower) = (&chunk.servers, chunk.follower);
        // Two blocks in one scrub window, and one in another.
        for block in [3, 5, 150] {
            chunk.corrupt(follower, block);
        }
        let report = report_of(&servers.scrub(chunk.copyset).await?, follower);
        assert_eq!((report.repaired, report.lost, report.unrepaired), (3, 0, 0));
        assert_eq!(chunk.repairs(follower, "scrub"), 3);

        // The repair is on disk, so a second scrub finds nothing.
        servers.checkpoint(follower).await?;
        let report = report_of(&servers.scrub(chunk.copyset).await?, follower);
        assert_eq!((report.repaired, report.bytes_read), (0, 200 * BLOCK_SIZE));
        ensure!(servers.metric(follower, "curve_chunkserver_scrub_walks_total") >= 2);
        servers.power_cycle(follower).await;
        ensure!(chunk.read_stored(follower, chunk.data.len())? == chunk.data);
        Ok(())
    });
}

#[test]
fn a_follower_is_repaired_by_a_leader_that_is_written_to() {
    MDS_ONLY.run(async |stage| {
        let chunk = Chunk::store(stage, 4).await?;
        chunk.corrupt(chunk.follower, 2);
        script::cut_power(&[chunk.other]).await;
        // The MDS begins no scrub while a replica is down.
        chunk.servers.pause_mds().await;
        let follower = chunk.servers.server(chunk.follower);
        let copyset = chunk.copyset.0;
        let order = ScrubOrder { copyset, number: 1, walk: true, ..ScrubOrder::default() };
        chunk.volume.write(0, filled(1, BLOCK)).await?;
        follower.scrub(vec![order]);
        let report = loop {
            chunk.volume.write(0, filled(1, BLOCK)).await?;
            if let Some(report) = follower.scrub_reports().values().find(|report| report.ended) {
                break *report;
            }
        };
        assert_eq!((report.repaired, report.lost, report.unrepaired), (1, 0, 0));
        assert_eq!((report.chunks_read, report.chunks), (1, 1));
        Ok(())
    });
}

#[test]
fn digests_match_until_a_replica_diverges() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, key, copyset, leader, follower, .. } =
            Chunk::store(stage, 40).await?;
        volume.write(700, filled(9, 3 * BLOCK)).await?;
        volume.discard(16 * BLOCK_SIZE, 8 * BLOCK_SIZE).await?;
        // The other two servers have these changes in memory.
        servers.checkpoint(leader).await?;
        let first = servers.scrub(copyset).await?;
        assert_eq!(first.comparison(), Comparison::Alike);
        let expected = digest_of(&first, leader);

        servers.power_cycle(follower).await;
        let second = servers.scrub(copyset).await?;
        assert_eq!(NAMES.map(|name| digest_of(&second, name)), [expected; 3]);

        // A write outside the log has a valid checksum, so no read detects it.
        let reports = servers.server(follower).host().reports();
        let report = reports.iter().find(|report| report.id == copyset);
        let applied = report.and_then(|report| report.applied).context("an applied entry")?;
        servers.stored(follower, copyset)?.begin_apply(applied)?.write(key, 0, filled(7, BLOCK))?;
        let third = servers.scrub(copyset).await?;
        assert_eq!(third.comparison(), Comparison::Differ);
        for name in NAMES {
            let report = report_of(&third, name);
            assert_eq!((report.repaired, report.lost), (0, 0));
            assert_eq!(digest_of(&third, name) == expected, name != follower, "{name}");
        }
        Ok(())
    });
}
