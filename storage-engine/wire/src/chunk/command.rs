//! The commands in a copyset's Raft log.

use bytes::Bytes;
use curve_types::{CopysetId, Epoch, SessionId, ShardRange, VolumeId};

use super::header::{
    OP_CONTENT_DIGEST, OP_DELETE, OP_DIGEST, OP_DISCARD, OP_FENCE, OP_HEADER_LEN, OP_RESTORE,
    OP_REVOKE, OP_SEAL, OP_SNAPSHOT, OP_SPLIT, OP_TABLE_DIGEST, OP_THAW, OP_WRITE, OP_ZERO,
    OpHeader,
};
use super::{ChunkMessageError, ChunkRange, Writer};

/// An entry of a copyset's Raft log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// `data.len() == range.len`.
    Write {
        range: ChunkRange,
        writer: Writer,
        data: Bytes,
    },
    WriteZeroes {
        range: ChunkRange,
        writer: Writer,
    },
    Discard {
        range: ChunkRange,
        writer: Writer,
    },
    /// Permanently reject all requests for this volume below `min_epoch`.
    Fence {
        volume: VolumeId,
        min_epoch: Epoch,
    },
    /// Permanently reject all requests of this session below `min_epoch`.
    Revoke {
        volume: VolumeId,
        session: SessionId,
        min_epoch: Epoch,
    },
    /// Drop all chunks and the fence of a volume that the MDS has deleted. Its id is never reused.
    DeleteVolume {
        volume: VolumeId,
    },
    /// Capture the volume's chunks as `snapshot` and freeze the volume: writes are rejected until
    /// it is thawed. A retry succeeds during the freeze and fails with `Thawed` after it.
    Snapshot {
        volume: VolumeId,
        snapshot: VolumeId,
    },
    /// End the freeze that `snapshot` began. Idempotent.
    Thaw {
        volume: VolumeId,
        snapshot: VolumeId,
    },
    /// Replace the volume's chunks with those of `snapshot`, and permanently reject requests below
    /// `epoch`. A no-op if a restore at this or a later epoch has already been applied.
    Restore {
        volume: VolumeId,
        snapshot: VolumeId,
        epoch: Epoch,
    },
    /// Reject or again accept all reads and writes of a volume, for its switch to another pool. Fails
    /// with `Stale` after a newer seal. Feature level 3.
    Seal {
        volume: VolumeId,
        seal: Seal,
    },
    /// Compute a digest of the copyset at this log index, for this scrub. Changes nothing: replicas
    /// report their digests to the MDS, which compares them.
    Digest {
        scrub: u64,
        kind: DigestKind,
    },
    /// Move the chunks of these shards to the new copyset `to`, which starts on the same devices
    /// and inherits this copyset's per-volume state.
    Split {
        to: CopysetId,
        shards: ShardRange,
    },
}

/// What a digest covers. Replicas that compare their digests must compute the same kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DigestKind {
    /// The records of a metaserver, or the checksums of each chunk's blocks.
    Flat,
    /// The checksums of each table's blocks, once for all copies that share it.
    ByTable,
    /// The bytes of all blocks. Feature level 4.
    Content,
}

/// Orders the sealing and unsealing of a volume. An odd number seals it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Seal(pub u64);

impl Seal {
    /// A closed seal that is newer than all seals made from lower versions.
    pub fn closed_at(version: u64) -> Self {
        Self(version.saturating_mul(2) | 1)
    }

    pub fn is_closed(self) -> bool {
        self.0 % 2 == 1
    }

    pub fn opened(self) -> Self {
        Self(self.0.saturating_add(self.0 % 2))
    }
}

impl Command {
    /// The command's header and its payload, to be sent or logged one after the other.
    pub fn encode(&self) -> (Bytes, Bytes) {
        let (header, data) = match self {
            Self::Write { range, writer, data } => {
                (OpHeader::of(OP_WRITE, *range, *writer), data.clone())
            }
            Self::WriteZeroes { range, writer } => {
                (OpHeader::of(OP_ZERO, *range, *writer), Bytes::new())
            }
            Self::Discard { range, writer } => {
                (OpHeader::of(OP_DISCARD, *range, *writer), Bytes::new())
            }
            Self::Fence { volume, min_epoch } => {
                let writer = Writer { epoch: *min_epoch, ..Writer::default() };
                (Self::volume_header(OP_FENCE, *volume, writer), Bytes::new())
            }
            Self::Revoke { volume, session, min_epoch } => {
                let writer = Writer { session: *session, epoch: *min_epoch, ..Writer::default() };
                (Self::volume_header(OP_REVOKE, *volume, writer), Bytes::new())
            }
            Self::DeleteVolume { volume } => {
                (Self::volume_header(OP_DELETE, *volume, Writer::default()), Bytes::new())
            }
            Self::Snapshot { volume, snapshot } => {
                (Self::volume_header(OP_SNAPSHOT, *volume, Writer::default()), id_bytes(*snapshot))
            }
            Self::Thaw { volume, snapshot } => {
                (Self::volume_header(OP_THAW, *volume, Writer::default()), id_bytes(*snapshot))
            }
            Self::Restore { volume, snapshot, epoch } => {
                let writer = Writer { epoch: *epoch, ..Writer::default() };
                (Self::volume_header(OP_RESTORE, *volume, writer), id_bytes(*snapshot))
            }
            Self::Seal { volume, seal } => {
                let writer = Writer { seq: seal.0, ..Writer::default() };
                (Self::volume_header(OP_SEAL, *volume, writer), Bytes::new())
            }
            Self::Digest { scrub, kind } => {
                let op = match kind {
                    DigestKind::Flat => OP_DIGEST,
                    DigestKind::ByTable => OP_TABLE_DIGEST,
                    DigestKind::Content => OP_CONTENT_DIGEST,
                };
                let writer = Writer { seq: *scrub, ..Writer::default() };
                (Self::volume_header(op, VolumeId::default(), writer), Bytes::new())
            }
            Self::Split { to, shards } => {
                let header = Self::volume_header(OP_SPLIT, VolumeId::default(), Writer::default());
                let fields = [to.0, shards.first, shards.end].map(u32::to_le_bytes);
                (header, Bytes::copy_from_slice(fields.as_flattened()))
            }
        };
        (Bytes::copy_from_slice(&header.encode()), data)
    }

    fn volume_header(op: u8, volume: VolumeId, writer: Writer) -> OpHeader {
        OpHeader { op, offset: 0, len: 0, index: 0, volume, writer }
    }

    /// Splits a command into header and payload, without copying or parsing either.
    pub fn split(raw: &Bytes) -> Result<(Bytes, Bytes), ChunkMessageError> {
        if raw.len() < OP_HEADER_LEN {
            return Err(ChunkMessageError::Short(raw.len()));
        }
        Ok((raw.slice(..OP_HEADER_LEN), raw.slice(OP_HEADER_LEN..)))
    }

    /// Decodes a command that was cut by `split` or made by `encode`.
    pub fn decode_parts(header: &[u8], payload: Bytes) -> Result<Self, ChunkMessageError> {
        let header = OpHeader::decode(header)?;
        let digest = |kind| Self::Digest { scrub: header.writer.seq, kind };
        match header.op {
            OP_WRITE => {
                let range = header.range()?;
                if payload.len() != range.len as usize {
                    let (found, expected) = (payload.len(), range.len);
                    return Err(ChunkMessageError::Payload { found, expected });
                }
                Ok(Self::Write { range, writer: header.writer, data: payload })
            }
            OP_ZERO => Ok(Self::WriteZeroes { range: header.range()?, writer: header.writer }),
            OP_DISCARD => Ok(Self::Discard { range: header.range()?, writer: header.writer }),
            OP_FENCE => Ok(Self::Fence { volume: header.volume, min_epoch: header.writer.epoch }),
            OP_REVOKE => Ok(Self::Revoke {
                volume: header.volume,
                session: header.writer.session,
                min_epoch: header.writer.epoch,
            }),
            OP_DELETE => Ok(Self::DeleteVolume { volume: header.volume }),
            OP_SNAPSHOT | OP_THAW | OP_RESTORE => {
                let OpHeader { volume, writer: Writer { epoch, .. }, .. } = header;
                let found = payload.len();
                let raw = payload[..].try_into();
                let raw = raw.map_err(|_| ChunkMessageError::Payload { found, expected: 16 })?;
                let snapshot = VolumeId::from_bytes(raw);
                Ok(match header.op {
                    OP_SNAPSHOT => Self::Snapshot { volume, snapshot },
                    OP_THAW => Self::Thaw { volume, snapshot },
                    _ => Self::Restore { volume, snapshot, epoch },
                })
            }
            OP_SEAL => Ok(Self::Seal { volume: header.volume, seal: Seal(header.writer.seq) }),
            OP_DIGEST => Ok(digest(DigestKind::Flat)),
            OP_TABLE_DIGEST => Ok(digest(DigestKind::ByTable)),
            OP_CONTENT_DIGEST => Ok(digest(DigestKind::Content)),
            OP_SPLIT => {
                let (&[to, first, end], []) = payload.as_chunks() else {
                    return Err(ChunkMessageError::Payload { found: payload.len(), expected: 12 });
                };
                let [to, first, end] = [to, first, end].map(u32::from_le_bytes);
                Ok(Self::Split { to: CopysetId(to), shards: ShardRange { first, end } })
            }
            other => Err(ChunkMessageError::Operation(other)),
        }
    }

    /// The volume that the command is about, if it is about one.
    pub fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Write { range, .. }
            | Self::WriteZeroes { range, .. }
            | Self::Discard { range, .. } => Some(range.key.volume),
            Self::Fence { volume, .. }
            | Self::Revoke { volume, .. }
            | Self::DeleteVolume { volume }
            | Self::Snapshot { volume, .. }
            | Self::Thaw { volume, .. }
            | Self::Seal { volume, .. }
            | Self::Restore { volume, .. } => Some(*volume),
            Self::Digest { .. } | Self::Split { .. } => None,
        }
    }
}

fn id_bytes(id: VolumeId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}
