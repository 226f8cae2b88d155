//! LZ4 compression of data and of long lists. It comes before encryption. Pure.

use bytes::Bytes;
use prost::Message;

/// Bounds the memory that a hostile length can claim. The largest value is a summary of 10,000 backups.
const EXPANDED_LEN_MAX: usize = 64 << 20;

/// Returns what to store, and the length that `expand` needs. That is 0 if compression saves nothing.
pub fn compress(plain: Bytes) -> (Bytes, u32) {
    let compressed = lz4_flex::block::compress(&plain);
    match compressed.len() < plain.len() {
        true => (compressed.into(), plain.len() as u32),
        false => (plain, 0),
    }
}

/// `None` if the data is malformed.
pub fn expand(stored: Bytes, expanded_len: u32) -> Option<Bytes> {
    match expanded_len as usize {
        0 => Some(stored),
        len @ ..=EXPANDED_LEN_MAX => {
            let plain = lz4_flex::block::decompress(&stored, len).ok()?;
            (plain.len() == len).then(|| plain.into())
        }
        _ => None,
    }
}

/// Another message, compressed.
#[derive(Clone, PartialEq, Message)]
pub struct Compressed {
    #[prost(bytes = "bytes", tag = "1")]
    stored: Bytes,
    #[prost(uint32, tag = "2")]
    expanded_len: u32,
}

impl Compressed {
    pub fn of(message: &impl Message) -> Self {
        let (stored, expanded_len) = compress(message.encode_to_vec().into());
        Self { stored, expanded_len }
    }

    pub fn open<M: Message + Default>(self) -> Option<M> {
        M::decode(expand(self.stored, self.expanded_len)?).ok()
    }
}
