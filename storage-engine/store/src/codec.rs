//! Little-endian fields: bounds-checked reading, and writing into any growing buffer.

use bytes::Buf;
use curve_types::DeviceId;

use crate::disk::ALIGN;
use crate::disk::aligned::AlignedBuf;
use crate::log::{LogPosition, Vote};

/// A decoding error: the input is too short, or a value is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed(pub &'static str);

/// Values that a newer format may define.
pub(crate) const UNKNOWN_VOTE_FLAGS: Malformed = Malformed("vote flags above 3");
pub(crate) const UNKNOWN_PRESENCE: Malformed = Malformed("log position flags above 1");

/// CRC-32C (Castagnoli), which detects random corruption of everything on the device.
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    curve_types::crc32c(&[bytes])
}

/// XXH3-64, which tells apart two versions of some data. A CRC cannot: it is linear, so all data of
/// one length that ends in its own CRC has the same one, with or without a salt.
pub(crate) fn content_hash(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// Pads the buffer to one block and stores a checksum of the rest in its last four bytes.
pub(crate) fn checksum_block(mut block: AlignedBuf) -> AlignedBuf {
    block.pad();
    let crc = crc32c(&block[..ALIGN - 4]);
    block[ALIGN - 4..].copy_from_slice(&crc.to_le_bytes());
    block
}

/// Verifies a block from `checksum_block` and returns the bytes after the magic.
pub(crate) fn verify_block<'a>(block: &'a [u8], magic: &[u8]) -> Result<&'a [u8], Malformed> {
    let (covered, mut crc) = block.split_at(ALIGN - 4);
    let fields = covered.strip_prefix(magic).ok_or(Malformed("bad magic number"))?;
    match crc.u32()? == crc32c(covered) {
        true => Ok(fields),
        false => Err(Malformed("checksum does not match")),
    }
}

pub(crate) trait Put {
    fn put_bytes(&mut self, bytes: &[u8]);

    fn put_u8(&mut self, v: u8) {
        self.put_bytes(&[v]);
    }
    fn put_u16(&mut self, v: u16) {
        self.put_bytes(&v.to_le_bytes());
    }
    fn put_u32(&mut self, v: u32) {
        self.put_bytes(&v.to_le_bytes());
    }
    fn put_u64(&mut self, v: u64) {
        self.put_bytes(&v.to_le_bytes());
    }

    /// 32 bytes: term, node, index.
    fn put_position(&mut self, p: LogPosition) {
        self.put_u64(p.term);
        self.put_bytes(&p.node.to_bytes());
        self.put_u64(p.index);
    }

    /// 33 bytes: presence, then the position or zeroes.
    fn put_position_option(&mut self, p: Option<LogPosition>) {
        self.put_u8(u8::from(p.is_some()));
        self.put_position(p.unwrap_or_default());
    }

    /// 25 bytes: flags (1 node present, 2 committed), term, node.
    fn put_vote(&mut self, vote: Vote) {
        self.put_u8(u8::from(vote.node.is_some()) | u8::from(vote.committed) << 1);
        self.put_u64(vote.term);
        self.put_bytes(&vote.node.unwrap_or_default().to_bytes());
    }
}

impl Put for Vec<u8> {
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Put for AlignedBuf {
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put(bytes);
    }
}

/// Reads consecutive fields. Implementations supply only `fill`, which unlike a `Buf` may do IO.
pub(crate) trait Get {
    type Error: From<Malformed>;

    fn fill(&mut self, buf: &mut [u8]) -> Result<(), Self::Error>;

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Self::Error> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }
    fn u8(&mut self) -> Result<u8, Self::Error> {
        Ok(self.array::<1>()?[0])
    }
    fn u16(&mut self) -> Result<u16, Self::Error> {
        self.array().map(u16::from_le_bytes)
    }
    fn u32(&mut self) -> Result<u32, Self::Error> {
        self.array().map(u32::from_le_bytes)
    }
    fn u64(&mut self) -> Result<u64, Self::Error> {
        self.array().map(u64::from_le_bytes)
    }

    fn position(&mut self) -> Result<LogPosition, Self::Error> {
        let term = self.u64()?;
        let node = DeviceId::from_bytes(self.array()?);
        let index = self.u64()?;
        if index == u64::MAX {
            return Err(Malformed("log index is out of range").into());
        }
        Ok(LogPosition { term, node, index })
    }

    fn position_option(&mut self) -> Result<Option<LogPosition>, Self::Error> {
        let present = self.u8()?;
        let position = self.position()?;
        match present {
            0 => Ok(None),
            1 => Ok(Some(position)),
            _ => Err(UNKNOWN_PRESENCE.into()),
        }
    }

    fn vote(&mut self) -> Result<Vote, Self::Error> {
        let flags = self.u8()?;
        if flags > 3 {
            return Err(UNKNOWN_VOTE_FLAGS.into());
        }
        let term = self.u64()?;
        let node = DeviceId::from_bytes(self.array()?);
        Ok(Vote { term, node: (flags & 1 != 0).then_some(node), committed: flags & 2 != 0 })
    }
}

impl Get for &[u8] {
    type Error = Malformed;

    fn fill(&mut self, buf: &mut [u8]) -> Result<(), Malformed> {
        self.try_copy_to_slice(buf).map_err(|_| Malformed("unexpected end of data"))
    }
}
