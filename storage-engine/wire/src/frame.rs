//! The data-plane frame: a fixed 64-byte header and a body, both covered by CRC32C.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | magic `CRV1` |
//! | 4 | 1 | version, 1 |
//! | 5 | 1 | direction: 0 request, 1 reply |
//! | 6 | 2 | kind |
//! | 8 | 4 | body length, at most `BODY_LEN_MAX` |
//! | 12 | 4 | CRC32C of the body |
//! | 16 | 8 | request id, chosen by the caller, echoed by the reply |
//! | 24 | 4 | Raft group (copyset) |
//! | 28 | 4 | tenant |
//! | 32 | 4 | deadline in milliseconds from receipt, 0 for none |
//! | 36 | 4 | features, must be 0 in version 1 |
//! | 40 | 16 | trace id |
//! | 56 | 4 | reserved, 0 |
//! | 60 | 4 | CRC32C of bytes 0 to 59 |
//!
//! All integers are little-endian.

use bytes::Bytes;
pub use curve_types::crc32c;
use curve_types::{BLOCK_SIZE, BlockSums};
use thiserror::Error;

/// Bytes of the header.
pub const HEADER_LEN: usize = 64;
/// Largest body: a 4 MiB chunk and its command header, with room for Raft's envelope.
pub const BODY_LEN_MAX: u32 = 8 << 20;
const MAGIC: [u8; 4] = *b"CRV1";
const VERSION: u8 = 1;
/// Below this body length, per-block checksums cost more than they save later.
const SUMMED_FROM: usize = 4 * BLOCK_SIZE as usize;

/// Whether a frame is a request or a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Request,
    Reply,
}

/// A decoded header. `body_len` and `body_crc` describe the bytes that follow it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    pub direction: Direction,
    pub kind: u16,
    pub body_len: u32,
    pub body_crc: u32,
    pub request_id: u64,
    pub group: u32,
    pub tenant: u32,
    pub deadline_ms: u32,
    pub trace_id: u128,
}

/// A header with its body, verified.
#[derive(Clone, Debug)]
pub struct Frame {
    pub header: Header,
    pub body: Bytes,
    /// Per-block checksums; known only for long requests.
    pub sums: BlockSums,
}

/// Why a frame is invalid. Framing is lost then, so the connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum FrameError {
    #[error("frame starts with {0:02x?}, expected the magic \"CRV1\"")]
    Magic([u8; 4]),
    #[error("frame header checksum is {found:#010x}, expected {expected:#010x}")]
    HeaderCrc { found: u32, expected: u32 },
    #[error("frame version is {0}, expected 1")]
    Version(u8),
    #[error("frame direction is {0}, expected 0 (request) or 1 (reply)")]
    Direction(u8),
    #[error("frame requires unsupported features {0:#x}")]
    Features(u32),
    #[error("frame body is {0} bytes long, at most {BODY_LEN_MAX} are accepted")]
    BodyLen(u32),
    #[error("frame body checksum is {found:#010x}, expected {expected:#010x}")]
    BodyCrc { found: u32, expected: u32 },
}

impl Header {
    /// The 64 bytes that precede the body.
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[0..4].copy_from_slice(&MAGIC);
        out[4] = VERSION;
        out[5] = match self.direction {
            Direction::Request => 0,
            Direction::Reply => 1,
        };
        out[6..8].copy_from_slice(&self.kind.to_le_bytes());
        out[8..12].copy_from_slice(&self.body_len.to_le_bytes());
        out[12..16].copy_from_slice(&self.body_crc.to_le_bytes());
        out[16..24].copy_from_slice(&self.request_id.to_le_bytes());
        out[24..28].copy_from_slice(&self.group.to_le_bytes());
        out[28..32].copy_from_slice(&self.tenant.to_le_bytes());
        out[32..36].copy_from_slice(&self.deadline_ms.to_le_bytes());
        out[40..56].copy_from_slice(&self.trace_id.to_le_bytes());
        let crc = crc32c(&[&out[..60]]);
        out[60..64].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Validates a header before its body is read, so that no length from outside is trusted.
    pub fn decode(raw: &[u8; HEADER_LEN]) -> Result<Self, FrameError> {
        let u32_at = |at: usize| u32::from_le_bytes(raw[at..at + 4].try_into().expect("4 bytes"));
        let magic: [u8; 4] = raw[0..4].try_into().expect("4 bytes");
        if magic != MAGIC {
            return Err(FrameError::Magic(magic));
        }
        let expected = crc32c(&[&raw[..60]]);
        if u32_at(60) != expected {
            return Err(FrameError::HeaderCrc { found: u32_at(60), expected });
        }
        if raw[4] != VERSION {
            return Err(FrameError::Version(raw[4]));
        }
        let direction = match raw[5] {
            0 => Direction::Request,
            1 => Direction::Reply,
            other => return Err(FrameError::Direction(other)),
        };
        if u32_at(36) != 0 {
            return Err(FrameError::Features(u32_at(36)));
        }
        let body_len = u32_at(8);
        if body_len > BODY_LEN_MAX {
            return Err(FrameError::BodyLen(body_len));
        }
        Ok(Self {
            direction,
            kind: u16::from_le_bytes([raw[6], raw[7]]),
            body_len,
            body_crc: u32_at(12),
            request_id: u64::from_le_bytes(raw[16..24].try_into().expect("8 bytes")),
            group: u32_at(24),
            tenant: u32_at(28),
            deadline_ms: u32_at(32),
            trace_id: u128::from_le_bytes(raw[40..56].try_into().expect("16 bytes")),
        })
    }

    /// Checks a received body against the header. For a long request it returns per-block checksums,
    /// which are reused when the payload is forwarded or written to disk.
    pub fn verify_body(&self, body: &[u8]) -> Result<BlockSums, FrameError> {
        let (sums, found) = match self.direction == Direction::Reply || body.len() < SUMMED_FROM {
            true => (BlockSums::default(), crc32c(&[body])),
            false => BlockSums::compute(body),
        };
        let expected = self.body_crc;
        if found == expected { Ok(sums) } else { Err(FrameError::BodyCrc { found, expected }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            direction: Direction::Reply,
            kind: 0x0201,
            body_len: 3,
            body_crc: crc32c(&[b"abc"]),
            request_id: 77,
            group: 5,
            tenant: 9,
            deadline_ms: 250,
            trace_id: 1 << 100,
        }
    }

    #[test]
    fn a_header_survives_the_wire() {
        assert_eq!(Header::decode(&header().encode()), Ok(header()));
        assert!(header().verify_body(b"abc").is_ok());
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_noticed() {
        for bit in 0..HEADER_LEN * 8 {
            let mut raw = header().encode();
            raw[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&raw).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_valid_header_with_unknown_values_is_rejected() {
        let decoded = |at: usize, byte: u8| {
            let mut raw = header().encode();
            raw[at] = byte;
            let crc = crc32c(&[&raw[..60]]);
            raw[60..].copy_from_slice(&crc.to_le_bytes());
            Header::decode(&raw)
        };
        assert_eq!(decoded(4, 2), Err(FrameError::Version(2)));
        assert_eq!(decoded(5, 2), Err(FrameError::Direction(2)));
        assert_eq!(decoded(37, 1), Err(FrameError::Features(1 << 8)));
    }

    #[test]
    fn a_body_that_is_too_long_is_refused_before_it_is_read() {
        let raw = Header { body_len: BODY_LEN_MAX + 1, ..header() }.encode();
        assert_eq!(Header::decode(&raw), Err(FrameError::BodyLen(BODY_LEN_MAX + 1)));
    }

    #[test]
    fn a_flipped_body_is_noticed() {
        assert!(matches!(header().verify_body(b"abd"), Err(FrameError::BodyCrc { .. })));
    }
}
