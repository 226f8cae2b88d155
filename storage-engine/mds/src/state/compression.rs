//! Compresses copies of the state. Concatenated results decompress to the concatenated inputs.

use std::io::{self, Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

/// The largest encoded state, which is also the largest that a Raft snapshot can carry.
pub const STATE_BYTES_MAX: usize = 64 << 20;
/// A fast level. Most of a state is random ids, which no level shrinks.
const LEVEL: Compression = Compression::new(2);

/// One gzip member, or nothing for empty input.
pub fn compress(raw: &[u8]) -> Bytes {
    if raw.is_empty() {
        return Bytes::new();
    }
    let mut encoder = GzEncoder::new(Vec::new(), LEVEL);
    let written = encoder.write_all(raw).and_then(|()| encoder.finish());
    written.expect("writing to memory cannot fail").into_boxed_slice().into()
}

/// Verifies the checksum of every member.
pub fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut raw = Vec::new();
    MultiGzDecoder::new(compressed).take(STATE_BYTES_MAX as u64 + 1).read_to_end(&mut raw)?;
    if raw.len() > STATE_BYTES_MAX {
        return Err(io::Error::other(format!("it expands to over {STATE_BYTES_MAX} bytes")));
    }
    Ok(raw)
}
