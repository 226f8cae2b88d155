//! Three metaservers in one process, with power failures: acknowledged mutations are durable and
//! executed exactly once.

mod damage;
mod scrub;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use curve_diskserver::{DiskServer, OpenDevice, leader};
use curve_metaserver::MetaServer;
use curve_raft::{HostError, ReadPolicy, Timing};
use curve_store::{FormatOptions, SimDisk, Store, StoreOptions, format};
use curve_types::{
    ByteSize, CHUNK_SIZE, ChunkIndex, ChunkKey, ClusterId, CopysetId, DeviceId, Epoch, Ino,
    SessionId, VolumeId,
};
use curve_wire::auth::{Credentials, Key, Principal, session_key};
use curve_wire::chunk::{
    ChunkError, ChunkRange, ChunkReply, Command, KIND_PROPOSE, Writer, decode_reply,
};
use curve_wire::file::{KIND_QUERY, LEASE, QueryRequest};
use curve_wire::proto::{
    EndSession, FileName, ListDirectory, LockFile, MakeFile, Mutation, MutationReply, Mutations,
    QueryReply, RemoveFile, RenewLease, SetAttributes, WriteBackTag, mutation, query,
};
use curve_wire::rpc::Connection;
use prost::Message;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const COPYSET: CopysetId = CopysetId(1);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Fast enough for tests, slow enough for two busy cores.
fn timing() -> Timing {
    let ms = Duration::from_millis;
    Timing {
        heartbeat: ms(150),
        election_min: ms(900),
        election_max: ms(1200),
        lease: ms(280),
        vote_delay: ms(300),
    }
}

struct Node {
    device: DeviceId,
    address: String,
    disk: Arc<SimDisk>,
    records: TempDir,
    running: Option<(Arc<MetaServer>, JoinHandle<()>)>,
}

/// The servers, and one mount of a file system of one partition.
struct Rig {
    peer_key: Key,
    nodes: Vec<Node>,
    partition: ChunkKey,
    epoch: Epoch,
    /// Sequence number of the last mutation.
    seq: u64,
}

const SESSION: SessionId = SessionId(1);
const EPOCH: Epoch = Epoch::of_attachment(1);

impl Rig {
    async fn start() -> Result<Self> {
        let cluster = ClusterId::random();
        let (mut nodes, mut listeners) = (Vec::new(), Vec::new());
        for number in 0..3 {
            let (device, size) = (DeviceId::random(), 256 << 20);
            let disk = SimDisk::new(size);
            let name = format!("metaserver-{number}");
            format(&disk, &FormatOptions { cluster, device, name, size })?;
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?.to_string();
            listeners.push(listener);
            let records = tempfile::tempdir()?;
            nodes.push(Node { device, address, disk: Arc::new(disk), records, running: None });
        }
        let partition = ChunkKey { volume: VolumeId::random(), index: ChunkIndex(0) };
        let mut rig = Self { peer_key: Key::random(), nodes, partition, epoch: EPOCH, seq: 0 };
        for (number, listener) in listeners.into_iter().enumerate() {
            rig.boot(number, listener).await?;
        }
        let voters: std::collections::BTreeSet<_> = rig.nodes.iter().map(|n| n.device).collect();
        for node in &rig.nodes {
            node.server()?.host().initialize(COPYSET, voters.clone()).await?;
        }
        Ok(rig)
    }

    async fn boot(&mut self, number: usize, listener: TcpListener) -> Result<()> {
        let addresses: HashMap<_, _> =
            self.nodes.iter().map(|node| (node.device, node.address.clone())).collect();
        let node = &mut self.nodes[number];
        let (store, recovered) = Store::open(node.disk.clone(), StoreOptions::default())?;
        let opened = OpenDevice {
            device: node.device,
            peer_key: self.peer_key.clone().into(),
            feature_level: 2,
            encryption: Default::default(),
            store,
            recovered,
            suspended: Default::default(),
        };
        let (records, cache) = (node.records.path().to_owned(), ByteSize(8 << 20));
        // No garbage collector runs.
        let (gc_queue, _) = mpsc::channel(1);
        let start = MetaServer::start(
            opened,
            (records, None),
            cache,
            timing(),
            ReadPolicy::Lease,
            gc_queue,
        );
        let server = start.await?;
        server.addresses().replace(1, addresses);
        let server = Arc::new(server);
        let serving = {
            let server = server.clone();
            tokio::spawn(async move { server.serve(listener.into()).await })
        };
        node.running = Some((server, serving));
        Ok(())
    }

    /// Cuts a node's power; its unsynced writes are torn or lost.
    async fn power_off(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        let (server, serving) = node.running.take().context("the node runs")?;
        node.disk.crash_at(node.disk.operations());
        serving.abort();
        let _ = serving.await;
        server.stop().await;
        node.disk = Arc::new(node.disk.after_crash(rand::random));
        drop(server);
        // No process exits here, so aborted tasks and a running flush still hold the records.
        let lock = std::fs::File::open(node.records.path().join("lock"))?;
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while lock.try_lock().is_err() {
            ensure!(tokio::time::Instant::now() < deadline, "the records are still open");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(lock.unlock()?)
    }

    async fn power_on(&mut self, number: usize) -> Result<()> {
        let listener = TcpListener::bind(&self.nodes[number].address).await?;
        self.boot(number, listener).await
    }

    async fn leader(&self) -> Result<usize> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let leads = |node: &Node| {
                let server = node.server().ok();
                server
                    .and_then(|server| server.host().group(COPYSET))
                    .is_some_and(|g| g.is_leader())
            };
            match self.nodes.iter().position(leads) {
                Some(number) => return Ok(number),
                None if tokio::time::Instant::now() > deadline => bail!("there is no leader"),
                None => tokio::time::sleep(Duration::from_millis(25)).await,
            }
        }
    }

    async fn make_leader(&self, number: usize) -> Result<()> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while self.leader().await? != number {
            ensure!(tokio::time::Instant::now() < deadline, "{number} does not take over");
            let leader = self.nodes[self.leader().await?].server()?.host().group(COPYSET);
            let _ = leader.context("its group")?.transfer_leader(self.nodes[number].device).await;
        }
        Ok(())
    }

    /// Sends a request to the current leader.
    async fn call(&self, kind: u16, body: Bytes) -> Result<ChunkReply> {
        let principal = Principal::Session {
            session: SESSION,
            volume: self.partition.volume,
            epoch: EPOCH,
            read_only: false,
        };
        let credentials = Credentials::session(principal, session_key(&self.peer_key, &principal));
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let node = &self.nodes[self.leader().await?];
            let call = async {
                let connection = Connection::open(&node.address, &credentials, node.device).await?;
                let frame = connection.call(kind, COPYSET.0, body.clone(), Bytes::new()).await?;
                anyhow::Ok(decode_reply(&frame.body)?)
            };
            match call.await {
                Ok(Err(ChunkError::NotLeader { .. } | ChunkError::Unavailable)) | Err(_)
                    if tokio::time::Instant::now() < deadline =>
                {
                    tokio::time::sleep(Duration::from_millis(25)).await;
                }
                reply => return reply,
            }
        }
    }

    /// Sends or resends mutation `seq`. One without a kind is a no-op.
    async fn change_as(
        &self,
        seq: u64,
        kind: impl Into<Option<mutation::Kind>>,
    ) -> Result<MutationReply> {
        let kind = kind.into();
        let is_last = matches!(kind, Some(mutation::Kind::EndSession(_)));
        let change = Mutation { request_id: seq, kind, ..Mutation::default() };
        let floor = if is_last { seq } else { seq.saturating_sub(10).max(1) };
        let reply = self.propose(seq, floor, change.encode_to_vec().into()).await??;
        Ok(MutationReply::decode(reply)?)
    }

    async fn propose(&self, seq: u64, floor: u64, data: Bytes) -> Result<ChunkReply> {
        let range = ChunkRange { key: self.partition, offset: 0, len: data.len() as u32 };
        ensure!(data.len() as u64 <= CHUNK_SIZE);
        let writer = Writer { session: SESSION, epoch: self.epoch, seq, floor };
        let (header, data) = Command::Write { range, writer, data }.encode();
        self.call(KIND_PROPOSE, [header, data].concat().into()).await
    }

    async fn change(&mut self, kind: mutation::Kind) -> Result<MutationReply> {
        self.seq += 1;
        self.change_as(self.seq, kind).await
    }

    /// Logs mutation `seq` of another mount, as if it had been sent long ago.
    async fn log_old_change(&self, seq: u64, kind: mutation::Kind) -> Result<()> {
        let session = SessionId(2);
        let change = Mutation { now_ns: 1, session: session.0, ..kind.into() };
        let data = Bytes::from(change.encode_to_vec());
        let range = ChunkRange { key: self.partition, offset: 0, len: data.len() as u32 };
        let writer = Writer { session, epoch: EPOCH, seq, floor: seq };
        let (header, data) = Command::Write { range, writer, data }.encode();
        let group = self.nodes[self.leader().await?].server()?.host().group(COPYSET);
        let reply = leader::propose(&group.context("its group")?, header, data.into()).await?;
        ensure!(MutationReply::decode(decode_reply(&reply)??)?.errno == 0);
        Ok(())
    }

    async fn query(&self, kind: query::Kind) -> Result<QueryReply> {
        self.query_under(0, kind).await
    }

    async fn query_under(&self, lease: u64, kind: query::Kind) -> Result<QueryReply> {
        let lease = (lease != 0).then_some(lease);
        let query = Some(kind.into());
        let request = QueryRequest {
            snapshot: None,
            partition: self.partition,
            session: SESSION,
            epoch: self.epoch,
            lease,
            query,
        };
        Ok(QueryReply::decode(self.call(KIND_QUERY, request.encode()).await??)?)
    }

    /// Names in the root, each with its inode.
    async fn list(&self) -> Result<BTreeMap<Bytes, u64>> {
        let (mut found, mut cookie) = (BTreeMap::new(), 0);
        loop {
            let ino = Ino::ROOT.0;
            let request = ListDirectory {
                ino,
                cookie,
                count_max: 7,
                with_attributes: true,
                with_contents: false,
            };
            let reply = self.query(query::Kind::List(request)).await?;
            let Some(last) = reply.entries.last() else { return Ok(found) };
            cookie = last.cookie;
            for entry in reply.entries {
                let attributes = entry.attributes.context("it is the partition's")?;
                ensure!(attributes.ino == entry.ino && attributes.links == 1);
                ensure!(found.insert(entry.name, entry.ino).is_none());
            }
        }
    }
}

impl Node {
    fn server(&self) -> Result<&MetaServer> {
        Ok(&self.running.as_ref().context("the node is off")?.0)
    }
}

fn make(name: &str) -> mutation::Kind {
    let (parent, name) = (Ino::ROOT.0, Bytes::copy_from_slice(name.as_bytes()));
    mutation::Kind::Make(MakeFile { parent, name, mode: 0o100_644, ..MakeFile::default() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mutation_that_outgrows_its_range_is_refused_and_stops_no_replica() -> Result<()> {
    let mut rig = Rig::start().await?;
    let data = Bytes::from(Mutation::from(make("name")).encode_to_vec());
    let len = data.len() as u32;
    let range = ChunkRange { key: rig.partition, offset: CHUNK_SIZE as u32 - len, len };
    let writer = Writer { session: SESSION, epoch: EPOCH, seq: 1, floor: 1 };
    let (header, data) = Command::Write { range, writer, data }.encode();
    let reply = rig.call(KIND_PROPOSE, [header, data].concat().into()).await?;
    ensure!(reply == Err(ChunkError::BadRequest), "{reply:?}");
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_mutations_execute_once_whichever_server_dies() -> Result<()> {
    curve_wire::telemetry::init_logging();
    let mut rig = Rig::start().await?;
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    ensure!(rig.change(mutation::Kind::MakeRoot(0o700)).await?.errno == libc::EEXIST as u32);
    let mut expected = BTreeMap::new();
    for round in 0..6 {
        let off = match round % 2 {
            0 => rig.leader().await?,
            _ => round % 3,
        };
        for number in 0..20 {
            if number == 5 {
                rig.power_off(off).await?;
            }
            let name = format!("{round}-{number}");
            let reply = rig.change(make(&name)).await?;
            ensure!(reply.errno == 0, "{name}: {reply:?}");
            let again = rig.change_as(rig.seq, make(&name)).await?;
            ensure!(again == reply, "{name}: {again:?}, and {reply:?} before");
            expected.insert(Bytes::from(name), reply.changed[0].ino);
        }
        rig.power_on(off).await?;
        let gone = format!("{round}-0");
        let (parent, name) = (Ino::ROOT.0, Bytes::from(gone));
        expected.remove(&name);
        let removed = rig.change(mutation::Kind::Unlink(RemoveFile { parent, name })).await?;
        ensure!(removed.errno == 0);
        ensure!(rig.list().await? == expected);
    }
    // Check every replica, by making it the leader.
    for number in 0..3 {
        rig.make_leader(number).await?;
        ensure!(rig.list().await? == expected, "{number} has something else");
    }
    // Batches are deduplicated too.
    let request_id = rig.seq + 1;
    let changes = ["some", "more", "some"].map(|name| Mutation { request_id, ..make(name).into() });
    let several = mutation::Kind::Batch(Mutations { mutations: changes.into() });
    let batch = rig.change(several.clone()).await?;
    ensure!(batch.replies.iter().map(|a| a.errno).eq([0, 0, libc::EEXIST as u32]), "{batch:?}");
    ensure!(rig.change_as(request_id, several).await? == batch);
    // An unknown field from a newer version must be rejected, not ignored.
    let unknown = [&Mutation::from(make("unknown")).encode_to_vec()[..], &[0x98, 0x06, 1]];
    let refused = rig.propose(request_id + 1, request_id + 1, unknown.concat().into()).await?;
    ensure!(refused == Err(ChunkError::BadRequest), "{refused:?}");
    // An agent that resumes the mount can fetch the last replies.
    let last = rig.change(make("last")).await?;
    rig.epoch = rig.epoch.next_incarnation();
    rig.change_as(1, None).await?;
    let reply = rig.query(query::Kind::CachedReplies(true)).await?;
    // They include the target inode only.
    let last = MutationReply { changed: last.changed[..1].to_vec(), ..last };
    ensure!(
        reply.last_sequence == rig.seq && reply.cached_replies.last() == Some(&last),
        "{reply:?}"
    );
    ensure!(reply.cached_replies.is_sorted_by_key(|reply| reply.request_id));
    ensure!(reply.cached_replies.len() as u64 == rig.seq - 1 + batch.replies.len() as u64);

    let missing = FileName { ino: Ino::ROOT.0, name: Bytes::from_static(b"0-0") };
    let missing = rig.query(query::Kind::LookUp(missing)).await?;
    ensure!(missing.errno == libc::ENOENT as u32);

    // Ending the session drops its replies, and late duplicates are rejected.
    let late = rig.seq;
    ensure!(rig.change(mutation::Kind::EndSession(EndSession {})).await?.errno == 0);
    let reply = rig.query(query::Kind::CachedReplies(true)).await?;
    ensure!(reply.cached_replies.is_empty(), "{reply:?}");
    ensure!(rig.change_as(late, make("late")).await.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_restarted_for_a_corrupt_wal_record_keeps_its_records() -> Result<()> {
    const NAME: &str = "a name in a corrupt WAL record";
    for is_leader in [false, true] {
        let mut rig = Rig::start().await?;
        ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
        let node = rig.leader().await?;
        let before = rig.change(make(NAME)).await?;
        // This empties the cache of the log.
        rig.power_off(node).await?;
        rig.power_on(node).await?;
        rig.make_leader(node).await?;
        ensure!(rig.list().await?.len() == 1);
        rig.make_leader(if is_leader { node } else { (node + 1) % 3 }).await?;
        let server = rig.nodes[node].server()?;
        let group = server.store().group(COPYSET).context("a replica")?;
        rig.nodes[node].disk.corrupt_text(NAME.as_bytes());
        ensure!(group.find_damage(true)?.is_some(), "the log has no such record");
        // A forced recovery repairs the log even if it is then refused.
        let recovered = server.host().force_recover(COPYSET, u64::MAX).await;
        ensure!(matches!(recovered, Err(HostError::Outdated(_))), "{recovered:?}");
        ensure!(group.find_damage(true)?.is_none(), "the log is still corrupt");

        let after = rig.change(make("after")).await?;
        rig.make_leader(node).await?;
        ensure!(rig.change_as(rig.seq - 1, make(NAME)).await? == before, "it was executed twice");
        let inodes = [(NAME, before), ("after", after)];
        let expected = inodes.map(|(name, reply)| (Bytes::from(name), reply.changed[0].ino));
        ensure!(rig.list().await? == expected.into());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_keeps_a_lock_whose_holder_could_send_no_keep_alives() -> Result<()> {
    let mut rig = Rig::start().await?;
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    let lock = LockFile { ino: Ino::ROOT.0, exclusive: true, ..LockFile::default() };
    rig.log_old_change(1, mutation::Kind::Lock(lock)).await?;
    rig.power_off(rig.leader().await?).await?;
    let refused = rig.change(mutation::Kind::Lock(lock)).await?;
    ensure!(refused.errno == libc::EAGAIN as u32, "{refused:?}");
    ensure!(rig.query(query::Kind::Lock(lock)).await?.lock == Some(lock));
    let elsewhere = LockFile { first: 1, last: 1, ..lock };
    ensure!(rig.change(mutation::Kind::Lock(elsewhere)).await?.errno == 0);
    // The holder is not barred, and its lock is free as soon as it ends.
    rig.log_old_change(2, mutation::Kind::EndSession(EndSession {})).await?;
    ensure!(rig.change(mutation::Kind::Lock(lock)).await?.errno == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_voter_stops_growth_but_not_removals_write_backs_or_duplicates() -> Result<()> {
    const ENOSPC: u32 = libc::ENOSPC as u32;
    let mut rig = Rig::start().await?;
    let set_full = |rig: &Rig, copysets: &[CopysetId]| {
        let servers = rig.nodes.iter().filter_map(|node| node.server().ok());
        let fill = curve_wire::proto::DeviceFill::Full;
        let full = curve_diskserver::CopysetSpace { fill, ..Default::default() };
        servers
            .for_each(|server| server.set_space(copysets.iter().map(|id| (*id, full)).collect()));
    };
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    let ino = rig.change(mutation::Kind::Delegate(Ino::ROOT.0)).await?.first_inode;
    let old = rig.change(make("old")).await?;
    set_full(&rig, &[COPYSET]);
    ensure!(rig.change_as(rig.seq, make("old")).await? == old, "it was executed already");
    ensure!(rig.change(mutation::Kind::Delegate(Ino::ROOT.0)).await?.errno == ENOSPC);

    let begin = RenewLease { number: 1, is_new: true, ..RenewLease::default() };
    rig.query(query::Kind::Renew(begin)).await?;
    let done = Some(WriteBackTag { number: 1, ino, ..WriteBackTag::default() });
    let unlink = mutation::Kind::Unlink(RemoveFile { parent: Ino::ROOT.0, name: "old".into() });
    let changes =
        [make("new").into(), unlink.into(), Mutation { write_back: done, ..make("local").into() }];
    let batch = mutation::Kind::Batch(Mutations { mutations: changes.into() });
    let reply = rig.change(batch).await?;
    ensure!(reply.replies.iter().map(|it| it.errno).eq([ENOSPC, 0, 0]), "{reply:?}");
    ensure!(rig.list().await? == [(Bytes::from("local"), ino)].into());
    let renewed = rig.query(query::Kind::Renew(RenewLease { is_new: false, ..begin })).await?;
    ensure!(
        renewed.invalidations.iter().any(|it| it.is_recall && it.ino == Ino::ROOT.0),
        "{renewed:?}"
    );

    ensure!(rig.change(make("new")).await?.errno == ENOSPC);
    set_full(&rig, &[]);
    ensure!(rig.change_as(rig.seq, make("new")).await?.errno == ENOSPC, "the same as before");
    let cached = rig.query(query::Kind::CachedReplies(true)).await?.cached_replies;
    ensure!(cached.last().is_some_and(|last| last.errno == ENOSPC));
    ensure!(rig.change(make("new")).await?.errno == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_mount_delays_only_the_requests_on_an_inode_that_it_caches() -> Result<()> {
    let mut rig = Rig::start().await?;
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    let cached = rig.change(make("cached")).await?.changed[0].ino;
    let other = rig.change(make("other")).await?.changed[0].ino;
    let touch = |ino| mutation::Kind::SetAttributes(SetAttributes { ino, ..Default::default() });
    let mut fastest = LEASE;
    // The unrelated requests get several attempts, because a busy machine can delay them too.
    for number in 1..=4 {
        let began = tokio::time::Instant::now();
        let begin = RenewLease { number, is_new: true, ..RenewLease::default() };
        rig.query(query::Kind::Renew(begin)).await?;
        ensure!(rig.query_under(number, query::Kind::Attributes(cached)).await?.is_leased);
        rig.log_old_change(number, touch(cached)).await?;
        rig.query(query::Kind::Attributes(other)).await?;
        rig.change(touch(other)).await?;
        rig.change(make(&number.to_string())).await?;
        fastest = fastest.min(began.elapsed());
        let name = FileName { ino: Ino::ROOT.0, name: "cached".into() };
        match number {
            1 => drop(rig.query(query::Kind::LookUp(name)).await?),
            2 => drop(rig.list().await?),
            3 => drop(rig.query(query::Kind::AllGarbage(0)).await?),
            _ => drop(rig.change(touch(cached)).await?),
        }
        ensure!(began.elapsed() >= LEASE, "request {number} did not wait");
    }
    ensure!(fastest < LEASE, "unrelated requests waited");
    Ok(())
}
