//! Tests the queue of disk reads, which never forms in a simulation.

use anyhow::Result;
use curve_diskserver::{DiskServer, OpenDevice};
use curve_raft::{ReadPolicy, Timing};
use curve_store::{FormatOptions, SimDisk, Store, StoreOptions, format};
use curve_types::{ChunkIndex, ClusterId, DeviceId, Epoch, SessionId, VolumeId};
use curve_wire::auth::Key;
use curve_wire::frame::{Direction, Header};

use super::*;
use crate::BlockServer;

const COPYSET: CopysetId = CopysetId(1);

/// Starts the only member of `COPYSET`, and waits until it leads.
async fn start() -> Result<(BlockServer, GroupHandle)> {
    let (cluster, device, size) = (ClusterId::random(), DeviceId::random(), 64 << 20);
    let disk = SimDisk::new(size);
    format(&disk, &FormatOptions { cluster, device, name: "cs-0".to_owned(), size })?;
    let (store, recovered) = Store::open(Arc::new(disk), StoreOptions::default())?;
    let opened = OpenDevice {
        device,
        peer_key: Key::random().into(),
        feature_level: 0,
        encryption: Default::default(),
        store,
        recovered,
        suspended: Default::default(),
    };
    let server = BlockServer::start(opened, Timing::default(), ReadPolicy::Lease).await?;
    let group = server.host().initialize(COPYSET, [device].into()).await?;
    group.watch().wait_for(|leadership| leadership.is_leader).await?;
    Ok((server, group))
}

fn frame(read: Read) -> Frame {
    let header = Header {
        direction: Direction::Request,
        kind: KIND_READ,
        body_len: 0,
        body_crc: 0,
        request_id: 1,
        group: COPYSET.0,
        tenant: 0,
        deadline_ms: 0,
        trace_id: 0,
    };
    Frame { header, body: read.encode(), sums: Default::default() }
}

#[tokio::test]
async fn a_read_that_queues_while_its_volume_is_deleted_returns_no_zeroes() -> Result<()> {
    let (server, group) = start().await?;
    let (volume, session, epoch) = (VolumeId::random(), SessionId(1), Epoch::of_attachment(1));
    let range = ChunkRange { key: ChunkKey { volume, index: ChunkIndex(0) }, offset: 0, len: 512 };
    let writer = Writer { session, epoch, seq: 1, floor: 1 };
    let (header, data) = Command::Write { range, writer, data: vec![7; 512].into() }.encode();
    decode_reply(&group.propose(header, data).await?)??;

    let service = server.service().inner;
    let slots = service.reads.acquire_many(READS_MAX as u32).await?;
    let principal = Principal::Session { session, volume, epoch, read_only: false };
    let frame = frame(Read { range, session, epoch });
    let mut read = std::pin::pin!(service.read(principal, COPYSET, &frame));
    // Once a later barrier has passed, the read is admitted and waits for a slot.
    tokio::select! {
        biased;
        _ = &mut read => panic!("the read needed no slot"),
        passed = group.read_barrier() => passed?,
    }
    let (header, data) = Command::DeleteVolume { volume }.encode();
    decode_reply(&group.propose(header, data).await?)??;
    drop(slots);
    assert_eq!(read.await.err(), Some(ChunkError::Deleted));
    Ok(())
}
