//! Builds the copy for chunkservers. It consists of pieces, and only those that have changed are
//! compressed and sent again.

use bytes::Bytes;
use curve_api::proto::{MdsCopy, MdsCopyPiece, MdsCopyStamp};
use curve_types::ByteSize;
use sha2::{Digest, Sha256};

use super::{STATE_BYTES_MAX, StateFile};
use crate::state::{State, compress};

/// A chunkserver writes its copy into every checkpoint. This is half of the space that the smallest
/// device has there for the states of all its groups.
pub const COMPRESSED_BYTES_MAX: usize = 16 << 20;
/// A chunkserver that has missed more copies, at least an hour's, receives all pieces.
const BASES_MAX: usize = 720;

/// The state at one instant. Only this step of a copy needs the state's lock.
pub struct Encoded {
    stamp: MdsCopyStamp,
    pieces: Vec<Vec<u8>>,
}

impl Encoded {
    pub fn of(state: &State, made_unix_ms: u64) -> Self {
        Self {
            stamp: MdsCopyStamp { version: state.version, made_unix_ms },
            pieces: state.to_pieces(),
        }
    }

    /// Fails if the file could not be restored.
    pub fn into_file(self) -> Result<StateFile, String> {
        let raw = self.pieces.concat();
        if let Some(problem) = unrestorable(raw.len()) {
            return Err(problem);
        }
        Ok(StateFile { made_unix_ms: self.stamp.made_unix_ms, compressed: compress(&raw) })
    }
}

#[derive(Debug)]
pub struct StateCopy {
    pub stamp: MdsCopyStamp,
    /// Of the encoded state.
    len: usize,
    pieces: Vec<Piece>,
    /// The versions of the copies that this one was derived from, ascending. Against any other
    /// version, a piece may have changed and changed back unnoticed.
    bases: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Piece {
    /// Before compression.
    sha256: [u8; 32],
    compressed: Bytes,
    /// The first version since which all copies have had this content.
    since: u64,
}

impl StateCopy {
    pub fn new(encoded: Encoded, previous: Option<&Self>) -> Self {
        let Encoded { stamp, pieces } = encoded;
        let len = pieces.iter().map(Vec::len).sum();
        let (old, bases) = match previous {
            Some(Self { stamp, pieces, bases, .. }) => {
                let recent = &bases[bases.len().saturating_sub(BASES_MAX - 1)..];
                (&pieces[..], [recent, &[stamp.version]].concat())
            }
            None => (&[][..], Vec::new()),
        };
        let piece = |(number, raw): (usize, Vec<u8>)| {
            let sha256 = Sha256::digest(&raw).into();
            match old.get(number) {
                Some(old) if old.sha256 == sha256 => old.clone(),
                _ => Piece { sha256, compressed: compress(&raw), since: stamp.version },
            }
        };
        let pieces = pieces.into_iter().enumerate().map(piece).collect();
        Self { stamp, len, pieces, bases }
    }

    /// The message that turns a stored copy of version `known` into this one.
    pub fn update_from(&self, known: u64) -> MdsCopy {
        let MdsCopyStamp { version, made_unix_ms } = self.stamp;
        let base_version = if self.bases.contains(&known) { known } else { 0 };
        let is_needed = |piece: &Piece| match base_version {
            0 => !piece.compressed.is_empty(),
            base => piece.since > base,
        };
        let needed = self.pieces.iter().zip(0..).filter(|(piece, _)| is_needed(piece));
        let pieces =
            needed.map(|(piece, number)| MdsCopyPiece { number, data: piece.compressed.clone() });
        MdsCopy {
            version,
            made_unix_ms,
            pieces: pieces.collect(),
            base_version,
            ..self.announcement()
        }
    }

    /// Tells a chunkserver that this copy exists, so that a restore can recognize a stale one.
    pub fn announcement(&self) -> MdsCopy {
        MdsCopy { newest: Some(self.stamp), ..MdsCopy::default() }
    }

    /// The reason why chunkservers cannot store this copy.
    pub fn size_problem(&self) -> Option<String> {
        let len: usize = self.pieces.iter().map(|piece| piece.compressed.len()).sum();
        let (size, max) = (ByteSize(len as u64), ByteSize(COMPRESSED_BYTES_MAX as u64));
        unrestorable(self.len).or_else(|| {
            (size > max).then(|| {
                format!(
                    "the compressed MDS state is {size}, above the {max} limit for its backup copy \
                     on chunkservers: run `curve cluster save` regularly"
                )
            })
        })
    }
}

/// The reason why an encoded state of `len` bytes cannot be restored.
pub(super) fn unrestorable(len: usize) -> Option<String> {
    let (size, max) = (ByteSize(len as u64), ByteSize(STATE_BYTES_MAX as u64));
    (size > max).then(|| {
        format!(
            "the MDS state is {size}, above the {max} limit for its backup copy, so the cluster \
             cannot be restored if every MDS loses its data directory: delete snapshots"
        )
    })
}
