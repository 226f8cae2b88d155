//! Which principal may send which request to a chunkserver.

use anyhow::ensure;
use bytes::Bytes;
use curve_types::{ChunkKey, CopysetId, DeviceId, Epoch, SessionId, VolumeId};
use curve_wire::auth::{Credentials, Key, Principal, session_key};
use curve_wire::chunk::{
    ChunkError, ChunkRange, Command, KIND_READ, PeerBlock, PeerRead, Read, Writer,
};

use super::{Chunk, peer_read, principal_of};
use crate::probes::{MDS_ONLY, call, propose};

const UNKNOWN_COPYSET: CopysetId = CopysetId(77);

#[test]
fn a_key_opens_connections_only_for_its_own_principal() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, leader, .. } = Chunk::store(stage, 1).await?;
        let stranger =
            Credentials::peer(Principal::Mds { device: DeviceId::random() }, Key::random());
        ensure!(servers.connect_with(leader, stranger).await.is_err());

        let (own, mut other) = (principal_of(volume.session()), volume.session().clone());
        other.volume = VolumeId::random();
        let key = session_key(&servers.peer_key(), &own);
        let forged = Credentials::session(principal_of(&other), key.clone());
        ensure!(servers.connect_with(leader, forged).await.is_err());
        servers.connect_with(leader, Credentials::session(own, key)).await?;
        Ok(())
    });
}

#[test]
fn a_session_acts_only_as_itself_and_on_its_own_volume() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, key, copyset, leader, .. } = Chunk::store(stage, 1).await?;
        let connection = servers.connect(leader, principal_of(volume.session())).await?;
        let (session, epoch) = (volume.session().id, volume.session().epoch);
        let later = Epoch::of_attachment(epoch.attachment() + 1);
        let range = ChunkRange { key, offset: 0, len: 512 };
        let foreign = ChunkRange { key: ChunkKey { volume: VolumeId::random(), ..key }, ..range };
        let writer = Writer { session, epoch, seq: 9, floor: 9 };
        let forbidden = [
            Command::WriteZeroes { range: foreign, writer },
            Command::WriteZeroes {
                range,
                writer: Writer { session: SessionId(session.0 + 1), ..writer },
            },
            Command::WriteZeroes { range, writer: Writer { epoch: later, ..writer } },
            Command::Fence { volume: key.volume, min_epoch: later },
            Command::DeleteVolume { volume: key.volume },
        ];
        for command in forbidden {
            let reply = propose(&connection, copyset, &command).await?;
            assert_eq!(reply, Err(ChunkError::Forbidden), "{command:?}");
        }
        let read = Read { range: foreign, session, epoch }.encode();
        assert_eq!(call(&connection, copyset, KIND_READ, read).await?, Err(ChunkError::Forbidden));

        let allowed = Command::WriteZeroes { range, writer };
        let nowhere = propose(&connection, UNKNOWN_COPYSET, &allowed).await?;
        assert_eq!(nowhere, Err(ChunkError::NoSuchCopyset));
        propose(&connection, copyset, &allowed).await??;
        // A session's Raft frame, and a frame of no known kind, get a reply.
        for kind in [0x0101, 0x0300] {
            connection.call(kind, copyset.0, Bytes::from_static(b"?"), Bytes::new()).await?;
        }
        Ok(())
    });
}

#[test]
fn only_members_of_a_copyset_read_blocks_of_its_replicas() {
    MDS_ONLY.run(async |stage| {
        let Chunk { servers, volume, key, copyset, leader, follower, data, .. } =
            Chunk::store(stage, 1).await?;
        let (read, device) = (PeerRead { key, block: 0 }, DeviceId::random());
        let session = principal_of(volume.session());
        for principal in [session, Principal::Mds { device }, Principal::Peer { device }] {
            let connection = servers.connect(leader, principal).await?;
            let reply = peer_read(&connection, copyset, read).await?;
            assert_eq!(reply, Err(ChunkError::Forbidden), "{principal:?}");
        }
        let member = Principal::Peer { device: servers.device(follower) };
        let connection = servers.connect(leader, member).await?;
        ensure!(PeerBlock::decode(&peer_read(&connection, copyset, read).await??)?.data == data);
        let nowhere = peer_read(&connection, UNKNOWN_COPYSET, read).await?;
        assert_eq!(nowhere, Err(ChunkError::NoSuchCopyset));
        Ok(())
    });
}
