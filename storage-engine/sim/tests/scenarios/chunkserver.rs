//! Chunkservers and the volume client. The modules share [`Chunk`], a volume in one copyset.

mod addresses;
mod authorization;
mod devices;
mod fencing;
mod full;
mod io;
mod limits;
mod outages;
mod rebuild;
mod repair;
mod retries;
mod scrub;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use curve_api::proto::FailureDomain;
use curve_chunkserver::BlockServer;
use curve_client::{
    AttachOptions, BlockDevice, CreatePool, Session, Volume, VolumeBy, VolumeOptions,
};
use curve_sim::{Stage, volume_request};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkIndex, ChunkKey, CopysetId};
use curve_wire::auth::Principal;
use curve_wire::chunk::{ChunkReply, KIND_PEER_READ, PeerRead};
use curve_wire::rpc::Connection;

use crate::probes::{Probes, Server, call};

const BLOCK: usize = BLOCK_SIZE as usize;
const MIB: u64 = 1 << 20;
const NAMES: [Name; 3] = BlockServer::NAMES;
/// The name of a scenario's volume.
const VOLUME: &str = "data";

type Chunkservers<'a> = Probes<'a, BlockServer>;

fn filled(byte: u8, len: usize) -> Bytes {
    vec![byte; len].into()
}

/// Allows volumes that are larger than the devices.
async fn overcommit(stage: &Stage) -> Result<()> {
    let pool = CreatePool {
        name: "default".to_owned(),
        replicas: 3,
        failure_domain: FailureDomain::Host,
        device_class: String::new(),
        overcommit_percent: Some(1000),
        allows_single_replica: false,
    };
    stage.mds.create_pool(pool).await?;
    Ok(())
}

/// Creates `VOLUME` with one chunk, and opens it.
async fn open_with(stage: &Stage, options: VolumeOptions) -> Result<Volume> {
    stage.mds.create_volume(volume_request(VOLUME, CHUNK_SIZE)).await?;
    attach(stage, node("a"), options).await
}

fn node(name: &str) -> AttachOptions {
    AttachOptions { node: name.to_owned(), ..AttachOptions::default() }
}

async fn attach(stage: &Stage, to: AttachOptions, options: VolumeOptions) -> Result<Volume> {
    let session = stage.mds.attach(VOLUME, &to).await?;
    Ok(Volume::open_with(stage.mds.clone(), session, options).await?)
}

/// The copyset of a volume that has one chunk.
async fn copyset_of(stage: &Stage, volume: &Volume) -> Result<CopysetId> {
    let copysets = stage.mds.copysets(Some(VolumeBy::Id(volume.session().volume).into())).await?;
    ensure!(copysets.len() == 1, "{copysets:?}");
    Ok(CopysetId(copysets[0].id))
}

fn principal_of(session: &Session) -> Principal {
    let Session { id, volume, epoch, read_only, .. } = *session;
    Principal::Session { session: id, volume, epoch, read_only }
}

async fn peer_read(
    connection: &Connection,
    copyset: CopysetId,
    read: PeerRead,
) -> Result<ChunkReply> {
    call(connection, copyset, KIND_PEER_READ, read.encode()).await
}

/// An attached volume of one chunk, and the servers of its copyset.
struct Chunk<'a> {
    servers: Chunkservers<'a>,
    volume: Volume,
    key: ChunkKey,
    copyset: CopysetId,
    /// The roles at the start.
    leader: Name,
    follower: Name,
    other: Name,
    /// The start of the chunk, in which all blocks differ.
    data: Vec<u8>,
}

impl<'a> Chunk<'a> {
    /// Starts the servers and writes `blocks`, which every server then reads from its disk.
    async fn store(stage: &'a Stage, blocks: u32) -> Result<Self> {
        let servers = Chunkservers::start(stage).await?;
        let volume = stage.create_volume(VOLUME, CHUNK_SIZE).await?;
        let key = ChunkKey { volume: volume.session().volume, index: ChunkIndex(0) };
        let copyset = copyset_of(stage, &volume).await?;
        let [leader, follower, other] = servers.roles(copyset).await;
        let block = |number: u32| (0xb10c_0000 + number).to_be_bytes().repeat(BLOCK / 4);
        let data = Vec::from_iter((0..blocks).map(block)).concat();
        volume.write(0, data.clone().into()).await?;
        let chunk = Self { servers, volume, key, copyset, leader, follower, other, data };
        for name in NAMES {
            chunk.wait_until_stored(name, &chunk.data).await;
            chunk.servers.checkpoint(name).await?;
        }
        Ok(chunk)
    }

    fn block(&self, number: usize) -> &[u8] {
        &self.data[number * BLOCK..][..BLOCK]
    }

    /// Reads the range of `data` as a client, and compares it.
    async fn check(&self) -> Result<()> {
        let found = self.volume.read(0, self.data.len() as u32).await?;
        ensure!(found == self.data, "the volume has other data");
        Ok(())
    }

    /// Reads the start of the chunk from a server's store, which repairs nothing.
    fn read_stored(&self, name: Name, len: usize) -> Result<Bytes> {
        Ok(self.servers.stored(name, self.copyset)?.read(self.key, 0, len as u32)?)
    }

    async fn wait_until_stored(&self, name: Name, start: &[u8]) {
        let has_it = async || {
            ensure!(self.read_stored(name, start.len())? == start, "it has other data");
            Ok(())
        };
        script::until(&format!("the data on {name}"), has_it).await;
    }

    /// The offsets of a block's copies on a server's disk.
    fn find(&self, name: Name, block: usize) -> Vec<u64> {
        let copies = self.servers.stage.disk(name).find(self.block(block));
        assert!(!copies.is_empty(), "{name} lacks block {block}");
        copies
    }

    fn corrupt(&self, name: Name, block: usize) {
        for offset in self.find(name, block) {
            self.servers.stage.disk(name).flip_bit(offset + 77, 2);
        }
    }

    /// The number of blocks that a server has repaired after this kind of operation found them.
    fn repairs(&self, name: Name, found_by: &str) -> u64 {
        let labels = format!("found_by=\"{found_by}\",outcome=\"repaired\"");
        self.servers.metric(name, &format!("curve_chunkserver_block_repairs_total{{{labels}}}"))
    }

    /// Repeats a write until the leader has purged the entries that its log has now.
    async fn purge_log(&self, offset: u64, data: Bytes) -> Result<()> {
        let log = self.servers.stored(self.leader, self.copyset)?;
        let last = log.log_state().last.context("an empty log")?.index;
        while log.log_state().last_purged.is_none_or(|purged| purged.index <= last) {
            self.volume.write(offset, data.clone()).await?;
        }
        Ok(())
    }
}
