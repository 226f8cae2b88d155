//! Metaservers. The modules share [`Mount`], which sends raw frames to one partition.

mod damage;
mod leader;
mod mutations;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use curve_api::file::{KIND_QUERY, QueryRequest};
use curve_api::proto::{
    FileName, ListDirectory, MakeFile, Mutation, MutationReply, QueryReply, RemoveFile, mutation,
    query,
};
use curve_metaserver::MetaServer;
use curve_sim::Stage;
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::{ChunkIndex, ChunkKey, CopysetId, Epoch, Ino, SessionId, VolumeId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkError, ChunkRange, ChunkReply, Command, KIND_PROPOSE, Writer};
use curve_wire::rpc::Connection;
use prost::Message;

use crate::probes::{Probes, Server, call};

const NAMES: [Name; 3] = MetaServer::NAMES;
const ROOT: u64 = Ino::ROOT.0;
const SESSION: SessionId = SessionId(1);
const EPOCH: Epoch = Epoch::of_attachment(1);

/// The names in the root directory, with their inodes.
type Listing = BTreeMap<Bytes, u64>;

fn make(name: &str) -> mutation::Kind {
    let name = Bytes::copy_from_slice(name.as_bytes());
    mutation::Kind::Make(MakeFile { parent: ROOT, name, mode: 0o100_644, ..MakeFile::default() })
}

fn unlink(name: &str) -> mutation::Kind {
    let name = Bytes::copy_from_slice(name.as_bytes());
    mutation::Kind::Unlink(RemoveFile { parent: ROOT, name })
}

fn look_up(name: &str) -> query::Kind {
    query::Kind::LookUp(FileName { ino: ROOT, name: Bytes::copy_from_slice(name.as_bytes()) })
}

/// The servers, and one session of a file system that has one partition and is unknown to the MDS.
struct Mount<'a> {
    servers: Probes<'a, MetaServer>,
    partition: ChunkKey,
    copyset: CopysetId,
    epoch: Cell<Epoch>,
    /// Sequence number of the last mutation.
    seq: Cell<u64>,
    /// To the leader, if its last reply was final.
    connection: RefCell<Option<(Name, Connection)>>,
}

impl<'a> Mount<'a> {
    /// Starts the servers, and creates the root directory.
    async fn start(stage: &'a Stage) -> Result<Self> {
        let servers = Probes::start(stage).await?;
        let copyset = CopysetId(stage.mds.list_copysets().await?[0].id);
        let mount = Self {
            servers,
            partition: ChunkKey { volume: VolumeId::random(), index: ChunkIndex(0) },
            copyset,
            epoch: EPOCH.into(),
            seq: Cell::default(),
            connection: RefCell::default(),
        };
        mount.apply(mutation::Kind::MakeRoot(0o755)).await?;
        Ok(mount)
    }

    async fn leader(&self) -> Name {
        self.servers.leader(self.copyset).await
    }

    async fn make_leader(&self, name: Name) {
        self.servers.make_leader(name, self.copyset).await;
    }

    async fn cut_power(&self, name: Name) {
        self.connection.take();
        script::cut_power(&[name]).await;
    }

    /// Sends a request until a leader gives a final reply.
    async fn call(&self, kind: u16, body: Bytes) -> ChunkReply {
        let volume = self.partition.volume;
        let own = Principal::Session { session: SESSION, volume, epoch: EPOCH, read_only: false };
        let attempt = async || {
            let leader = self.leader().await;
            let connection = match self.connection.take() {
                Some((name, connection)) if name == leader => connection,
                _ => self.servers.connect(leader, own).await?,
            };
            let reply = call(&connection, self.copyset, kind, body.clone()).await?;
            if let Err(error @ (ChunkError::NotLeader { .. } | ChunkError::Unavailable)) = reply {
                bail!(error);
            }
            self.connection.replace(Some((leader, connection)));
            Ok(reply)
        };
        script::until("a reply", attempt).await
    }

    /// Proposes an encoded mutation as a write at `offset`.
    async fn propose(&self, offset: u32, (seq, floor): (u64, u64), data: Bytes) -> ChunkReply {
        let range = ChunkRange { key: self.partition, offset, len: data.len() as u32 };
        let writer = Writer { session: SESSION, epoch: self.epoch.get(), seq, floor };
        let (header, data) = Command::Write { range, writer, data }.encode();
        self.call(KIND_PROPOSE, [header, data].concat().into()).await
    }

    /// Sends or resends mutation `seq`. One without a kind is a no-op.
    async fn send_as(&self, seq: u64, kind: Option<mutation::Kind>) -> Result<MutationReply> {
        let is_last = matches!(kind, Some(mutation::Kind::EndSession(_)));
        let floor = if is_last { seq } else { seq.saturating_sub(10).max(1) };
        let mutation = Mutation { request_id: seq, kind, ..Mutation::default() };
        let reply = self.propose(0, (seq, floor), mutation.encode_to_vec().into()).await?;
        Ok(MutationReply::decode(reply)?)
    }

    async fn send(&self, kind: mutation::Kind) -> Result<MutationReply> {
        self.seq.update(|seq| seq + 1);
        self.resend(kind).await
    }

    /// Sends a duplicate of the last mutation.
    async fn resend(&self, kind: mutation::Kind) -> Result<MutationReply> {
        self.send_as(self.seq.get(), Some(kind)).await
    }

    /// Sends a mutation that must succeed.
    async fn apply(&self, kind: mutation::Kind) -> Result<MutationReply> {
        let reply = self.send(kind).await?;
        ensure!(reply.errno == 0, "{reply:?}");
        Ok(reply)
    }

    async fn query(&self, kind: query::Kind) -> Result<QueryReply> {
        self.query_under(None, kind).await
    }

    async fn query_under(&self, lease: Option<u64>, kind: query::Kind) -> Result<QueryReply> {
        let request = QueryRequest {
            snapshot: None,
            partition: self.partition,
            session: SESSION,
            epoch: self.epoch.get(),
            lease,
            query: Some(kind.into()),
        };
        Ok(QueryReply::decode(self.call(KIND_QUERY, request.encode()).await?)?)
    }

    async fn list(&self) -> Result<Listing> {
        let (mut found, mut cookie) = (Listing::new(), 0);
        loop {
            let request = ListDirectory {
                ino: ROOT,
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
