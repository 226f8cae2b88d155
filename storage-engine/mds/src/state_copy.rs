//! Backup copies of the MDS state, in case every MDS loses its data directory. Pure.
//!
//! `pieces` builds the copy for chunkservers, and `file` is the format of a saved state. This file
//! decodes both, and turns the result into log commands. `view::latest_copy` decides when a copy is
//! made, and `plan::restoration` whether one may be restored.

mod file;
mod pieces;
#[cfg(test)]
pub mod tests;

use curve_raft::device::LogEntry;
use curve_types::ClusterId;

pub use self::file::{StateFile, StateFileError};
use self::pieces::unrestorable;
pub use self::pieces::{Encoded, StateCopy};
use crate::log::{RestorePart, command::Kind};
pub use crate::state::STATE_BYTES_MAX;
use crate::state::{DecodeError, State, compress, decompress};

/// The largest state that fits into one log entry, with a small header. Enough for about 10,000
/// volumes.
const ENTRY_BYTES_MAX: usize = LogEntry::BYTES_MAX - 4096;
/// The size of a part of a large restore. Raft replicates this much at a time.
const PART_BYTES: usize = 1 << 20;

impl StateFile {
    /// `None` if this build cannot read the state.
    pub fn cluster(&self) -> Option<ClusterId> {
        Some(decode_compressed(&self.compressed).ok()?.cluster?.id)
    }
}

pub fn decode_compressed(compressed: &[u8]) -> Result<State, String> {
    decode(&decompress(compressed).map_err(corrupt)?)
}

pub fn decode(raw: &[u8]) -> Result<State, String> {
    State::decode(raw).map_err(|error| match error {
        DecodeError::Format(_) | DecodeError::FeatureLevel(_) => error.to_string(),
        DecodeError::Message(_) | DecodeError::Field(_) => corrupt(error),
    })
}

fn corrupt(error: impl std::fmt::Display) -> String {
    format!("the copy of the MDS state is corrupt: {error}")
}

/// The log commands that replace the state of an empty cluster with `state`.
pub fn restore_commands(state: &State) -> Result<Vec<Kind>, String> {
    let raw = state.to_copy();
    if let Some(problem) = unrestorable(raw.len()) {
        return Err(problem);
    }
    if raw.len() <= ENTRY_BYTES_MAX {
        return Ok(vec![Kind::RestoreCluster(raw)]);
    }
    let compressed = compress(&raw);
    let part = |offset: usize| {
        let end = compressed.len().min(offset + PART_BYTES);
        Kind::RestorePart(RestorePart {
            offset: offset as u64,
            data: compressed.slice(offset..end),
            is_last: end == compressed.len(),
            feature_level: state.feature_level,
        })
    };
    Ok((0..compressed.len()).step_by(PART_BYTES).map(part).collect())
}
