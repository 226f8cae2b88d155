//! Acknowledged mutations are durable and execute exactly once, and malformed ones are refused.

use anyhow::ensure;
use bytes::Bytes;
use curve_api::proto::{EndSession, Mutation, MutationReply, Mutations, mutation, query};
use curve_types::CHUNK_SIZE;
use curve_wire::chunk::ChunkError;
use prost::Message;

use super::{Listing, Mount, NAMES, look_up, make, unlink};
use crate::probes::MDS_ONLY;

const EEXIST: u32 = libc::EEXIST as u32;

#[test]
fn a_mutation_that_outgrows_its_range_or_has_an_unknown_field_is_refused() {
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        let data = Mutation::from(make("name")).encode_to_vec();
        // The leader adds the time to it.
        let at_the_end = CHUNK_SIZE as u32 - data.len() as u32;
        let from_a_newer_version = [&data[..], &[0x98, 0x06, 1]].concat();
        for (offset, data) in [(at_the_end, data), (0, from_a_newer_version)] {
            let reply = mount.propose(offset, (2, 2), data.into()).await;
            assert_eq!(reply, Err(ChunkError::BadRequest));
        }
        // No replica has stopped.
        mount.apply(make("name")).await?;
        Ok(())
    });
}

#[test]
fn acknowledged_mutations_execute_once_whichever_server_dies() {
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        assert_eq!(mount.send(mutation::Kind::MakeRoot(0o700)).await?.errno, EEXIST);
        let mut expected = Listing::new();
        for round in 0..4 {
            // The leader and a follower in turn.
            let off = mount.servers.roles(mount.copyset).await[round % 2];
            for number in 0..10 {
                let name = format!("{round}-{number}");
                let reply = mount.apply(make(&name)).await?;
                if number == 4 {
                    mount.cut_power(off).await;
                }
                assert_eq!(mount.resend(make(&name)).await?, reply);
                expected.insert(name.into(), reply.changed[0].ino);
            }
            mount.servers.power_on(off).await;
            let gone = format!("{round}-0");
            mount.apply(unlink(&gone)).await?;
            expected.remove(gone.as_bytes());
            assert_eq!(mount.list().await?, expected);
        }
        for name in NAMES {
            mount.make_leader(name).await;
            assert_eq!(mount.list().await?, expected, "{name}");
        }
        assert_eq!(mount.query(look_up("0-0")).await?.errno, libc::ENOENT as u32);
        Ok(())
    });
}

#[test]
fn the_replies_of_a_session_are_kept_for_its_next_incarnation_until_it_ends() {
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        let request_id = mount.seq.get() + 1;
        let member = |name| Mutation { request_id, ..make(name).into() };
        let mutations = ["some", "more", "some"].map(member).into();
        let batch = mutation::Kind::Batch(Mutations { mutations });
        let reply = mount.send(batch.clone()).await?;
        ensure!(reply.replies.iter().map(|it| it.errno).eq([0, 0, EEXIST]), "{reply:?}");
        assert_eq!(mount.resend(batch).await?, reply);
        let last = mount.apply(make("last")).await?;
        mount.cut_power(mount.leader().await).await;

        mount.epoch.update(|epoch| epoch.next_incarnation());
        mount.send_as(1, None).await?;
        let cached = mount.query(query::Kind::CachedReplies(true)).await?;
        assert_eq!(cached.last_sequence, mount.seq.get());
        // They include the target inode only.
        let last = MutationReply { changed: last.changed[..1].to_vec(), ..last };
        assert_eq!(cached.cached_replies.last(), Some(&last));
        ensure!(cached.cached_replies.iter().map(|it| it.request_id).eq([1, 2, 2, 2, 3]));

        let late = mount.seq.get();
        mount.apply(mutation::Kind::EndSession(EndSession {})).await?;
        assert_eq!(mount.query(query::Kind::CachedReplies(true)).await?.cached_replies, []);
        ensure!(mount.send_as(late, Some(make("late"))).await.is_err());
        Ok(())
    });
}

fn check_restart_for_a_corrupt_wal_record(is_leader: bool) {
    const NAME: &str = "a name in a corrupt WAL record";
    MDS_ONLY.run(async move |stage| {
        let mount = Mount::start(stage).await?;
        let [restarted, other, _] = mount.servers.roles(mount.copyset).await;
        let before = mount.apply(make(NAME)).await?;
        // This empties the cache of the log.
        mount.cut_power(restarted).await;
        mount.servers.power_on(restarted).await;
        mount.make_leader(restarted).await;
        assert_eq!(mount.list().await?.len(), 1);
        mount.make_leader(if is_leader { restarted } else { other }).await;
        mount.servers.corrupt_and_repair_log(restarted, mount.copyset, NAME).await?;

        let after = mount.apply(make("after")).await?;
        mount.make_leader(restarted).await;
        assert_eq!(mount.send_as(mount.seq.get() - 1, Some(make(NAME))).await?, before);
        let inodes = [(NAME, before), ("after", after)];
        let expected = inodes.map(|(name, reply)| (Bytes::from(name), reply.changed[0].ino));
        assert_eq!(mount.list().await?, expected.into());
        Ok(())
    });
}

#[test]
fn a_leader_that_is_restarted_for_a_corrupt_wal_record_keeps_its_records() {
    check_restart_for_a_corrupt_wal_record(true);
}

#[test]
fn a_follower_that_is_restarted_for_a_corrupt_wal_record_keeps_its_records() {
    check_restart_for_a_corrupt_wal_record(false);
}
