//! The chunks of a Raft snapshot that the receiver already has. They are most of an incremental
//! snapshot.

use curve_types::{ChunkIndex, ChunkKey, VolumeId};

use crate::CopyOf;
use crate::map::chunk::Chunk;

/// Chunks of one volume that have not changed since the receiver got them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnchangedChunks {
    pub volume: VolumeId,
    /// A chunk's base can change while its content does not.
    pub copy: Option<CopyOf>,
    /// In ascending order, at most `LEN_MAX`.
    pub indexes: Vec<ChunkIndex>,
    /// Covers each chunk's last change and block count, so that the receiver notices if it has
    /// other versions.
    pub checksum: u64,
}

impl UnchangedChunks {
    /// The chunks of one page.
    pub const LEN_MAX: usize = 1024;

    /// Adds a chunk of the same page to the run, or begins the run.
    pub(crate) fn append(run: &mut Option<Self>, key: ChunkKey, chunk: &Chunk) {
        let (volume, copy) = (key.volume, chunk.copy_of());
        let run = run.get_or_insert(Self { volume, copy, indexes: Vec::new(), checksum: 0 });
        run.indexes.push(key.index);
        run.checksum = add_to_checksum(run.checksum, chunk);
    }

    pub fn keys(&self) -> impl Iterator<Item = ChunkKey> {
        self.indexes.iter().map(|index| ChunkKey { volume: self.volume, index: *index })
    }
}

/// FNV-1a's step, on whole words. Part of the wire format.
pub(super) fn add_to_checksum(checksum: u64, chunk: &Chunk) -> u64 {
    const PRIME: u64 = 0x0100_0000_01b3;
    let step = |sum: u64, word: u64| (sum ^ word).wrapping_mul(PRIME);
    [chunk.changed(), chunk.len() as u64].into_iter().fold(checksum, step)
}
