//! The block device as front ends see it.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use thiserror::Error;

/// Why block IO failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BlockError {
    /// Permanent: a newer attachment owns the volume, and all further IO on this device fails.
    #[error("the volume is attached elsewhere: this attachment is fenced")]
    Fenced,
    /// Permanent: the volume was deleted.
    #[error("the volume was deleted")]
    Deleted,
    #[error("the pool's devices are full")]
    NoSpace,
    #[error("range {offset}+{len} exceeds the device size of {size} bytes")]
    OutOfRange { offset: u64, len: u64, size: u64 },
    #[error("the volume is attached read-only")]
    ReadOnly,
    /// Stored bytes do not match their checksum.
    #[error("stored data is corrupt")]
    Damaged,
    /// The copyset did not answer before the IO deadline. A write may still take effect, but not
    /// after a subsequent write to the same range.
    #[error("the volume's copysets did not answer in time: {last}")]
    Unavailable { last: String },
    /// The server rejected a valid request, which indicates a version or configuration mismatch.
    #[error("the server refused the request: {why}")]
    Refused { why: String },
    #[error("the device is closed")]
    Closed,
}

/// A block device. Every method may be called concurrently. A write that returned Ok is durable,
/// unless the device has a volatile cache. Overlapping writes in flight take effect in the order in
/// which they were called.
#[async_trait]
pub trait BlockDevice: Send + Sync {
    /// Size in bytes. May grow while the device is open.
    fn size(&self) -> u64;
    /// True if every write is refused.
    fn read_only(&self) -> bool;
    /// True if a write is durable only after a later flush.
    fn has_volatile_cache(&self) -> bool {
        false
    }

    /// Reads exactly `len` bytes. Unwritten ranges read as zeroes.
    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, BlockError>;
    /// Writes `data`. Each aligned 4 KiB block is written atomically.
    async fn write(&self, offset: u64, data: Bytes) -> Result<(), BlockError>;
    /// Returns once every write that has returned is durable.
    async fn flush(&self) -> Result<(), BlockError>;
    /// Frees the whole 4 KiB blocks of the range, which then read as zeroes; the rest is untouched.
    async fn discard(&self, offset: u64, len: u64) -> Result<(), BlockError>;
    /// Makes the range read as zeroes.
    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), BlockError>;
    /// The allocated parts of the range, sorted and not adjacent. The rest reads as zeroes.
    async fn allocated(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BlockError>;
}
