//! What interrupted transfers have delivered. The chunks of a volume are sent in the order of their
//! indexes, so each transfer leaves those below some index complete, as of its snapshot's log index.
//!
//! The encoding has for each volume its id (16) and a count (1) of such pairs, newest first: chunk
//! index (4), log index (8). A receiver that needs a survey sends the single byte 1 instead.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use curve_types::{ChunkIndex, ChunkKey, VolumeId};

use super::records::invalid;

pub(super) const NEEDS_SURVEY: &[u8] = &[1];
const STEP_LEN: usize = 4 + 8;
/// Beyond this, old steps are merged, and some of their changes are sent again.
const STEPS_MAX: usize = 16;
/// The encoding must fit into a frame. The volumes beyond this length are sent again.
const ENCODED_LEN_MAX: usize = 3 << 20;

/// The steps of a volume are in ascending order of the chunk index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Progress(BTreeMap<VolumeId, Vec<(ChunkIndex, u64)>>);

impl Progress {
    /// Notes that the volume's chunks below `end` are complete as of `log_index`.
    pub fn advance(&mut self, end: ChunkKey, log_index: u64) {
        let steps = self.0.entry(end.volume).or_default();
        assert!(steps.iter().all(|(_, older)| *older <= log_index), "a transfer went back");
        steps.retain(|(further, _)| *further > end.index);
        steps.insert(0, (end.index, log_index));
        if steps.len() > STEPS_MAX {
            steps.remove(STEPS_MAX - 1);
        }
    }

    /// The log index as of which the chunk is complete, if it is.
    pub fn log_index_of(&self, key: ChunkKey) -> Option<u64> {
        let step = self.0.get(&key.volume)?.iter().find(|(end, _)| key.index < *end);
        step.map(|(_, log_index)| *log_index)
    }

    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        for (volume, steps) in &self.0 {
            if bytes.len() >= ENCODED_LEN_MAX {
                break;
            }
            bytes.put_slice(&volume.to_bytes());
            bytes.put_u8(steps.len() as u8);
            for (end, log_index) in steps {
                bytes.put_u32_le(end.0);
                bytes.put_u64_le(*log_index);
            }
        }
        bytes.freeze()
    }

    /// `applied` is the log index of the snapshot that is to continue from here.
    pub fn decode(bytes: Bytes, applied: u64) -> io::Result<Self> {
        let malformed = || invalid("the receiver's progress is malformed or too new".to_owned());
        let (mut progress, mut rest) = (Self::default(), &bytes[..]);
        while !rest.is_empty() {
            let ([volume @ .., count], after) =
                rest.split_first_chunk::<17>().ok_or_else(malformed)?;
            let split = after.split_at_checked(usize::from(*count) * STEP_LEN);
            let (steps, after) = split.ok_or_else(malformed)?;
            let step = |step: &[u8; STEP_LEN]| {
                (ChunkIndex((&step[..]).get_u32_le()), (&step[4..]).get_u64_le())
            };
            let steps: Vec<_> = steps.as_chunks::<STEP_LEN>().0.iter().map(step).collect();
            if steps.iter().any(|(_, log_index)| *log_index > applied) {
                return Err(malformed());
            }
            progress.0.insert(VolumeId::from_bytes(*volume), steps);
            rest = after;
        }
        Ok(progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(volume: u8, index: u32) -> ChunkKey {
        ChunkKey { volume: VolumeId::from_bytes([volume; 16]), index: ChunkIndex(index) }
    }

    #[test]
    fn each_chunk_is_as_new_as_the_last_transfer_that_passed_it() {
        let mut progress = Progress::default();
        for (end, log_index) in [(3, 100), (8, 200), (2, 300)] {
            progress.advance(key(1, end), log_index);
        }
        let found = [1, 2, 7, 8].map(|index| progress.log_index_of(key(1, index)));
        assert_eq!(found, [Some(300), Some(200), Some(200), None]);
        assert_eq!(progress.log_index_of(key(2, 1)), None);
        let encoded = progress.encode();
        let steps = b"\x02\0\0\0\x2c\x01\0\0\0\0\0\0\x08\0\0\0\xc8\0\0\0\0\0\0\0";
        assert_eq!(encoded, [&[1; 16][..], &[2], steps].concat());
        assert_eq!(Progress::decode(encoded.clone(), 300).expect("valid"), progress);
        assert!(Progress::decode(encoded.clone(), 299).is_err());
        assert!(Progress::decode(encoded.slice(..40), 300).is_err());
    }

    #[test]
    fn merged_steps_claim_the_older_log_index() {
        let mut progress = Progress::default();
        (0..100).for_each(|nth| progress.advance(key(1, 100 - nth), nth.into()));
        for index in 0..100 {
            let claimed = progress.log_index_of(key(1, index)).expect("complete");
            assert!(claimed <= u64::from(99 - index), "chunk {index}: {claimed}");
        }
        assert_eq!(progress.encode().len(), 17 + STEPS_MAX * STEP_LEN);
    }
}
