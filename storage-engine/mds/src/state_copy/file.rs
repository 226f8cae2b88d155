//! The file that `curve cluster save` writes; see `FORMAT.md`.

use bytes::{Buf, Bytes};
use sha2::{Digest, Sha256};
use thiserror::Error;

const MAGIC: &[u8; 8] = b"CURVEMDS";
const FORMAT: u32 = 1;
const FORMAT_AT: usize = MAGIC.len();
const LEN_AT: usize = FORMAT_AT + 4;
const MADE_AT: usize = LEN_AT + 8;
const STATE_AT: usize = MADE_AT + 8;
const SHA256_LEN: usize = 32;

/// A saved MDS state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateFile {
    pub made_unix_ms: u64,
    pub(crate) compressed: Bytes,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum StateFileError {
    #[error("the file is not a saved MDS state: expected one that `curve cluster save` wrote")]
    Foreign,
    #[error("the file has format {0}, but this build reads up to {FORMAT}: run a newer Curve")]
    Newer(u32),
    #[error("the file is truncated: it ends after {0} bytes")]
    Truncated(usize),
    #[error("the file is corrupt: its checksum does not match")]
    Corrupt,
}

impl StateFile {
    pub(crate) fn encode(&self) -> Bytes {
        let len = (STATE_AT + self.compressed.len() + SHA256_LEN) as u64;
        let mut file = MAGIC.to_vec();
        file.extend(FORMAT.to_le_bytes());
        file.extend(len.to_le_bytes());
        file.extend(self.made_unix_ms.to_le_bytes());
        file.extend_from_slice(&self.compressed);
        file.extend(Sha256::digest(&file));
        file.into()
    }

    /// Verifies the format, the length and the checksum.
    pub fn decode(file: &Bytes) -> Result<Self, StateFileError> {
        if !file.starts_with(MAGIC) && !MAGIC.starts_with(file) {
            return Err(StateFileError::Foreign);
        }
        if file.len() < STATE_AT + SHA256_LEN {
            return Err(StateFileError::Truncated(file.len()));
        }
        let format = file.slice(FORMAT_AT..).get_u32_le();
        if format > FORMAT {
            return Err(StateFileError::Newer(format));
        }
        if file.slice(LEN_AT..).get_u64_le() > file.len() as u64 {
            return Err(StateFileError::Truncated(file.len()));
        }
        let (body, sum) = file.split_at(file.len() - SHA256_LEN);
        if Sha256::digest(body)[..] != *sum {
            return Err(StateFileError::Corrupt);
        }
        let made_unix_ms = file.slice(MADE_AT..).get_u64_le();
        Ok(Self { made_unix_ms, compressed: file.slice(STATE_AT..body.len()) })
    }
}
