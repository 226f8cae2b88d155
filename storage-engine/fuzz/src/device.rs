//! The block device behind the fuzzed servers.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use curve_client::{BlockDevice, BlockError};

/// A device that accepts every request, and panics on one that is out of bounds.
pub struct Zeroes;

const SIZE: u64 = 1 << 20;

fn check(offset: u64, len: u64) -> Result<(), BlockError> {
    assert!(offset.checked_add(len).is_some_and(|end| end <= SIZE), "{offset}+{len}");
    Ok(())
}

#[async_trait]
impl BlockDevice for Zeroes {
    fn size(&self) -> u64 {
        SIZE
    }

    fn read_only(&self) -> bool {
        false
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, BlockError> {
        check(offset, len.into())?;
        Ok(vec![0; len as usize].into())
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        check(offset, data.len() as u64)
    }

    async fn flush(&self) -> Result<(), BlockError> {
        Ok(())
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        check(offset, len)
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        check(offset, len)
    }

    async fn allocated(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BlockError> {
        check(offset, len).map(|()| Vec::new())
    }
}
