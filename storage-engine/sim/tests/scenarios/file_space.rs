//! The space of files: `write` fails when a quota or the pool is full, accepted data is kept, copies
//! share blocks, and compactions leak none.

use anyhow::{Context, Result, anyhow, ensure};
use curve_api::file::{FRAGMENTED, INLINE_LEN_MAX, query};
use curve_api::proto::{CopyRange, PoolStatus, ReadFile, Slice};
use curve_client::{BlockError, Files};
use curve_fs::{FsError, MetadataClient, WriteMode};
use curve_sim::{Scenario, Stage, volume_request};
use curve_testbed::script;
use curve_types::Ino;
use futures::future::try_join_all;
use tokio::time::{Duration, sleep};

use crate::mount::{self, Mount};
use crate::namespace::spread;
use crate::steps::assert_refused;

const MIB: u64 = 1 << 20;

/// Writes a new file until that fails with `errno`. Returns the file and the bytes accepted.
async fn fill(mount: &Mount, parent: Ino, name: &str, errno: i32) -> Result<(Ino, u64)> {
    let file = mount.create(parent, name).await?;
    let piece = vec![7; 256 << 10];
    let mut len = 0;
    loop {
        match mount.write(file, len, &piece, WriteMode::Buffered).await {
            Err(FsError::Refused(found)) if found == errno => break,
            Err(FsError::Block(BlockError::NoSpace)) if errno == libc::ENOSPC => break,
            written => written?,
        }
        len += piece.len() as u64;
    }
    let closed = mount.close(file).await;
    // A full pool refuses a write at its upload, and the open file keeps that error.
    if errno != libc::ENOSPC {
        closed?;
    }
    Ok((file.ino, len))
}

async fn wait_for_pool(stage: &Stage, holds: impl Fn(&PoolStatus) -> bool) -> PoolStatus {
    let check = async || {
        let mut pools = stage.mds.list_pools().await?.into_iter();
        let pool = pools.find(|it| it.pool.iter().any(|it| it.name == "default"));
        let pool = pool.context("no default pool")?;
        ensure!(holds(&pool), "{pool:?}");
        Ok(pool)
    };
    script::until("the usage of the pool", check).await
}

async fn slices(files: &Files, ino: Ino) -> Result<Vec<Slice>> {
    let read = query::Read(ReadFile { ino: ino.0, at: 0, len: u64::MAX });
    Ok(files.query(ino.partition(), read).await?.map_err(|it| anyhow!("{it:?}"))?.slices)
}

#[test]
fn mounts_that_race_for_a_quota_keep_all_that_write_accepted() {
    const QUOTA: u64 = 12 * MIB;
    Scenario::FILES.run(async |stage| {
        let [a, b] = mount::create(stage, ["a", "b"]).await?;
        let top = a.mkdir(Ino::ROOT, "q").await?;
        mount::set_quota(stage, top, QUOTA).await?;
        let directories = spread(&a, top, "").await?;
        let writers =
            [(&a, directories[0], "a"), (&b, directories[0], "b"), (&b, directories[1], "c")];
        let fills = writers.map(|(mount, parent, name)| fill(mount, parent, name, libc::EDQUOT));
        let mut total = 0;
        for (ino, len) in try_join_all(fills).await? {
            assert!(a.read_file(ino).await? == vec![7; len as usize]);
            total += len;
        }
        assert!((QUOTA - 2 * MIB..=QUOTA).contains(&total), "{total} bytes");

        for (_, parent, name) in writers {
            a.call().unlink(parent, name.into()).await?;
        }
        b.write_file(top, "whole", &vec![0; QUOTA as usize]).await?;
        mount::check(stage).await
    });
}

#[test]
fn a_quota_is_exact_over_all_partitions() {
    Scenario::FILES.run(async |stage| {
        let [mount] = mount::create(stage, ["a"]).await?;
        let top = mount.mkdir(Ino::ROOT, "team").await?;
        mount::set_quota(stage, top, MIB).await?;
        let grow = async |directory| {
            let ino = mount.write_file(directory, "file", &[]).await?;
            let mut len = 0;
            loop {
                match mount.truncate(ino, len + 4096).await {
                    Err(FsError::Refused(libc::EDQUOT)) => return anyhow::Ok(len),
                    grown => grown?,
                }
                len += 4096;
            }
        };
        let lens = try_join_all(spread(&mount, top, "").await?.into_iter().map(grow)).await?;
        assert_eq!(lens.iter().sum::<u64>(), MIB);
        let client = MetadataClient::attach_briefly(&stage.mds, mount::NAME, "admin").await?;
        let quota = client.quota(top).await?.context("the quota is gone")?;
        assert_eq!((quota.bytes, quota.inodes), (MIB, 8));
        mount::check(stage).await
    });
}

/// A block volume provisions all but 24 MiB of the pool, of which files use 12 MiB already.
#[test]
fn files_and_block_volumes_leave_each_other_their_space() {
    Scenario::FILES.run(async |stage| {
        let [a, b] = mount::create(stage, ["a", "b"]).await?;
        b.write_file(Ino::ROOT, "first", &vec![0; 12 << 20]).await?;
        let is_counted = |it: &PoolStatus| it.logical_capacity - it.provisioned_limit >= 12 * MIB;
        let capacity = wait_for_pool(stage, is_counted).await.logical_capacity;
        stage.mds.create_volume(volume_request("db", (capacity / MIB - 24) * MIB)).await?;
        // The chunkservers and the mounts learn of the room that is left.
        sleep(Duration::from_secs(4)).await;

        let (ino, len) = fill(&a, Ino::ROOT, "large", libc::ENOSPC).await?;
        assert!((4 * MIB..=13 * MIB).contains(&len), "{len} bytes");
        assert_eq!(b.stat(ino).await?.size, len, "accepted data is lost");
        let more = stage.mds.create_volume(volume_request("more", 20 * MIB)).await;
        assert_refused(more, "data of file systems");
        Ok(())
    });
}

#[test]
fn copies_share_their_blocks_across_partitions() {
    Scenario::FILES.run(async |stage| {
        let [mount] = mount::create(stage, ["a"]).await?;
        let files = mount::open_session(stage, "observer").await?;
        let directories = spread(&mount, Ino::ROOT, "").await?;
        // More than one block.
        let data = b"seventeen bytes, ".repeat(260_001);
        let mut from = mount.write_file(directories[0], "file", &data).await?;
        for directory in &directories[1..] {
            let to = mount.write_file(*directory, "file", &[]).await?;
            let open = [mount.open(from).await?, mount.open(to).await?];
            let mut at = 0;
            while at < data.len() as u64 {
                let len = data.len() as u64 - at;
                let range = CopyRange { ino: from.0, at, new_ino: to.0, new_at: at, len };
                let copied = mount.call().copy_range(range).await?;
                ensure!(copied > 0, "the data at {at} cannot be shared");
                at += copied;
            }
            try_join_all(open.map(|file| mount.close(file))).await?;
            assert!(mount.read_file(to).await? == data);
            assert_eq!(slices(&files, to).await?, slices(&files, from).await?);
            from = to;
        }
        mount::check(stage).await
    });
}

#[test]
fn metaservers_compact_a_fragmented_file() {
    Scenario::FILES.run(async |stage| {
        let [mount] = mount::create(stage, ["a"]).await?;
        let files = mount::open_session(stage, "observer").await?;
        let log = mount.create(Ino::ROOT, "log").await?;
        let lines = "line\n".repeat(INLINE_LEN_MAX / 4);
        for at in (0..).step_by(lines.len()).take(2 * FRAGMENTED) {
            mount.write(log, at, lines.as_bytes(), WriteMode::Buffered).await?;
            mount.call().fsync(log.ino).await?;
        }
        mount.close(log).await?;
        assert_eq!(slices(&files, log.ino).await?.len(), 2 * FRAGMENTED);

        let is_compact = async || {
            let count = slices(&files, log.ino).await?.len();
            ensure!(count == 1, "{count} slices");
            Ok(())
        };
        script::until("the compaction", is_compact).await;
        assert!(mount.read_file(log.ino).await? == lines.repeat(2 * FRAGMENTED).as_bytes());
        mount::check(stage).await
    });
}

/// Each mount's writes defeat the compactions of the other, after those have uploaded their blocks.
#[test]
fn compactions_that_lose_a_race_give_their_space_back() {
    Scenario::FILES.run(async |stage| {
        let mounts = mount::create(stage, ["a", "b"]).await?;
        let ino = mounts[0].write_file(Ino::ROOT, "file", &vec![1; 2 << 20]).await?;
        let scatter = async |mount: &Mount| {
            let file = mount.open(ino).await?;
            for _ in 0..500 {
                let at = rand::random_range(0..2 * MIB / 4096) * 4096;
                mount.write(file, at, &[2; 4096], WriteMode::Direct).await?;
            }
            mount.close(file).await
        };
        try_join_all(mounts.iter().map(scatter)).await?;
        wait_for_pool(stage, |pool| pool.used > 8 * MIB).await;

        mounts[0].truncate(ino, 0).await?;
        wait_for_pool(stage, |pool| pool.used < MIB).await;
        mount::check(stage).await
    });
}
