//! The address of a blob in the metadata area, as a root or a directory stores it.

use std::ops::Range;

use curve_types::BLOCK_SIZE;

use crate::codec::{Get, Malformed, Put};

/// A blob up to this length is stored in place of its address, so that it does not take a block.
pub(crate) const INLINE_LEN_MAX: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BlobAddr {
    Inline(Box<[u8]>),
    Extents { len: u32, crc: u32, extents: Box<[Range<u32>]> },
}

impl BlobAddr {
    pub fn put(&self, bytes: &mut impl Put) {
        match self {
            Self::Inline(content) => {
                bytes.put_u32(content.len() as u32);
                bytes.put_bytes(content);
            }
            Self::Extents { len, crc, extents } => {
                bytes.put_u32(*len);
                bytes.put_u32(*crc);
                for extent in extents {
                    bytes.put_u32(extent.start);
                    bytes.put_u32(extent.end - extent.start);
                }
            }
        }
    }

    pub fn get(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let len = bytes.u32()?;
        if len as usize <= INLINE_LEN_MAX {
            let mut content = vec![0; len as usize];
            bytes.fill(&mut content)?;
            return Ok(Self::Inline(content.into()));
        }
        let (crc, mut extents) = (bytes.u32()?, Vec::new());
        let mut missing = len.div_ceil(BLOCK_SIZE as u32);
        while missing > 0 {
            let (start, blocks) = (bytes.u32()?, bytes.u32()?);
            let end = start.checked_add(blocks).filter(|_| (1..=missing).contains(&blocks));
            extents.push(start..end.ok_or(Malformed("an extent does not match its blob"))?);
            missing -= blocks;
        }
        Ok(Self::Extents { len, crc, extents: extents.into() })
    }

    pub fn blocks(&self) -> impl Iterator<Item = u32> {
        let extents = match self {
            Self::Inline(_) => &[][..],
            Self::Extents { extents, .. } => extents,
        };
        extents.iter().cloned().flatten()
    }

    /// The space that a blob of this length takes at most, with its address.
    pub fn stored_len(len: usize) -> u64 {
        match len <= INLINE_LEN_MAX {
            true => len as u64 + 4,
            false => (len as u64).div_ceil(BLOCK_SIZE) * (BLOCK_SIZE + 8) + 8,
        }
    }
}
