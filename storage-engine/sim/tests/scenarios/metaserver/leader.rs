//! What a partition's leader decides before it logs or replies: locks, space and leases.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::file::LEASE;
use curve_api::proto::{
    EndSession, LockFile, Mutation, MutationReply, Mutations, RenewLease, SetAttributes,
    WriteBackTag, mutation, query,
};
use curve_testbed::script;
use curve_types::SessionId;
use curve_wire::chunk::{ChunkRange, Command, Writer, decode_reply};
use prost::Message;
use tokio::time::Instant;

use super::{EPOCH, Mount, ROOT, SESSION, look_up, make, unlink};
use crate::probes::MDS_ONLY;

/// Logs mutation `seq` of another mount, as if it had been sent long ago.
async fn log_old_mutation(mount: &Mount<'_>, seq: u64, kind: mutation::Kind) -> Result<()> {
    let session = SessionId(SESSION.0 + 1);
    let mutation = Mutation { now_ns: 1, session: session.0, ..kind.into() };
    let data = Bytes::from(mutation.encode_to_vec());
    let range = ChunkRange { key: mount.partition, offset: 0, len: data.len() as u32 };
    let writer = Writer { session, epoch: EPOCH, seq, floor: seq };
    let (header, data) = Command::Write { range, writer, data }.encode();
    let leader = mount.leader().await;
    let group = mount.servers.group(leader, mount.copyset).context("no such replica")?;
    let reply = script::on(leader, async move { group.propose(header, data).await }).await?;
    assert_eq!(MutationReply::decode(decode_reply(&reply)??)?.errno, 0);
    Ok(())
}

#[test]
fn a_new_leader_keeps_a_lock_whose_holder_could_send_no_keep_alives() {
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        let lock = LockFile { ino: ROOT, exclusive: true, ..LockFile::default() };
        log_old_mutation(&mount, 1, mutation::Kind::Lock(lock)).await?;
        mount.cut_power(mount.leader().await).await;
        assert_eq!(mount.send(mutation::Kind::Lock(lock)).await?.errno, libc::EAGAIN as u32);
        assert_eq!(mount.query(query::Kind::Lock(lock)).await?.lock, Some(lock));
        mount.apply(mutation::Kind::Lock(LockFile { first: 1, last: 1, ..lock })).await?;
        // The holder is not barred, and its lock is free as soon as it ends.
        log_old_mutation(&mount, 2, mutation::Kind::EndSession(EndSession {})).await?;
        mount.apply(mutation::Kind::Lock(lock)).await?;
        Ok(())
    });
}

#[test]
fn a_full_voter_stops_growth_but_not_removals_write_backs_or_duplicates() {
    const ENOSPC: u32 = libc::ENOSPC as u32;
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        let ino = mount.apply(mutation::Kind::Delegate(ROOT)).await?.first_inode;
        let old = mount.apply(make("old")).await?;
        mount.servers.set_full(&[mount.copyset]).await;
        assert_eq!(mount.resend(make("old")).await?, old);
        assert_eq!(mount.send(mutation::Kind::Delegate(ROOT)).await?.errno, ENOSPC);

        let begin = RenewLease { number: 1, is_new: true, ..RenewLease::default() };
        mount.query(query::Kind::Renew(begin)).await?;
        let write_back = Some(WriteBackTag { number: 1, ino, ..WriteBackTag::default() });
        let local = Mutation { write_back, ..make("local").into() };
        let mutations = vec![make("new").into(), unlink("old").into(), local];
        let reply = mount.send(mutation::Kind::Batch(Mutations { mutations })).await?;
        ensure!(reply.replies.iter().map(|it| it.errno).eq([ENOSPC, 0, 0]), "{reply:?}");
        assert_eq!(mount.list().await?, [(Bytes::from("local"), ino)].into());
        let renewed =
            mount.query(query::Kind::Renew(RenewLease { is_new: false, ..begin })).await?;
        let is_recalled = renewed.invalidations.iter().any(|it| it.is_recall && it.ino == ROOT);
        ensure!(is_recalled, "{renewed:?}");

        assert_eq!(mount.send(make("new")).await?.errno, ENOSPC);
        mount.servers.set_full(&[]).await;
        assert_eq!(mount.resend(make("new")).await?.errno, ENOSPC);
        let cached = mount.query(query::Kind::CachedReplies(true)).await?.cached_replies;
        assert_eq!(cached.last().map(|last| last.errno), Some(ENOSPC));
        mount.apply(make("new")).await?;
        Ok(())
    });
}

#[test]
fn an_unresponsive_mount_delays_only_the_requests_on_an_inode_that_it_caches() {
    /// A few round trips.
    const PROMPT: Duration = Duration::from_millis(100);
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        let cached = mount.apply(make("cached")).await?.changed[0].ino;
        let other = mount.apply(make("other")).await?.changed[0].ino;
        let touch =
            |ino| mutation::Kind::SetAttributes(SetAttributes { ino, ..Default::default() });
        for number in 1..=4 {
            let began = Instant::now();
            let begin = RenewLease { number, is_new: true, ..RenewLease::default() };
            mount.query(query::Kind::Renew(begin)).await?;
            let attributes = mount.query_under(Some(number), query::Kind::Attributes(cached));
            ensure!(attributes.await?.is_leased);
            log_old_mutation(&mount, number, touch(cached)).await?;

            mount.query(query::Kind::Attributes(other)).await?;
            mount.apply(touch(other)).await?;
            mount.apply(make(&number.to_string())).await?;
            ensure!(began.elapsed() < PROMPT, "unrelated requests took {:?}", began.elapsed());
            match number {
                1 => drop(mount.query(look_up("cached")).await?),
                2 => drop(mount.list().await?),
                3 => drop(mount.query(query::Kind::AllGarbage(0)).await?),
                _ => drop(mount.apply(touch(cached)).await?),
            }
            let took = began.elapsed();
            ensure!((LEASE..LEASE + PROMPT).contains(&took), "request {number} took {took:?}");
        }
        Ok(())
    });
}
