//! The disk interface of the store, which tests replace with a simulated disk.

use std::io;
use std::ops::Range;
use std::sync::Arc;

mod aio;
pub(crate) mod aligned;
mod discard;
mod extents;
mod file;
mod free_space;
mod latency;
mod reads;
#[cfg(feature = "sim")]
mod sim;
mod uring;

pub use file::FileDisk;
pub use latency::Commits;
pub use reads::AsyncReads;
#[cfg(feature = "sim")]
pub use sim::{Recording, SimDisk};

/// Alignment of every offset, length and buffer passed to a `Disk`.
pub(crate) const ALIGN: usize = 4096;
/// Smallest device: an 8 MiB WAL and room for a few checkpointed states.
pub(crate) const SIZE_MIN: u64 = 64 << 20;

/// A random-access device. Offsets, lengths and buffer addresses are multiples of
/// 4096. A write is durable once a later `sync` returned Ok; until then any subset of its 4 KiB
/// blocks may survive a crash.
pub trait Disk: Send + Sync + 'static {
    /// Length in bytes.
    fn len(&self) -> u64;
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Whether this is a block device. If so, IO may also end at `len`, which need not be aligned.
    fn is_block_device(&self) -> bool {
        false
    }
    /// The length that the disk can have now, of which `used` bytes are formatted. A file tries to
    /// reach `wanted`, and the error says what it lacks.
    fn reachable_len(&self, used: u64, wanted: u64) -> io::Result<u64> {
        let _ = (used, wanted);
        Ok(self.len())
    }
    /// Durably allocates the bytes from `used` up to a result of `reachable_len`.
    fn extend(&self, used: u64, len: u64) -> io::Result<()> {
        let _ = (used, len);
        Ok(())
    }
    /// Fills `buf` from `offset`.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Fills several buffers, each from its offset, in any order and concurrently if possible.
    fn read_all_at(&self, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        reads.iter_mut().try_for_each(|(offset, buf)| self.read_at(buf, *offset))
    }
    /// Writes all of `buf` at `offset`.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Writes several buffers, each at its offset, in any order and concurrently if possible.
    fn write_all_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        writes.iter().try_for_each(|(offset, buf)| self.write_at(buf, *offset))
    }
    /// The first preallocated but unwritten extent at or after `from`, if the disk is a file on a
    /// file system that tracks such extents.
    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        let _ = from;
        Ok(None)
    }
    /// Flushes of the underlying physical disk by all of its users, if the system counts them.
    fn flush_count(&self) -> Option<u64> {
        None
    }
    /// Whether `discard` is supported.
    fn takes_discards(&self) -> bool {
        false
    }
    /// Discards a byte range. Its content is undefined afterwards.
    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        let _ = bytes;
        Err(io::ErrorKind::Unsupported.into())
    }
    /// The kernel interface in use: `io_uring`, `aio` or `sync`.
    fn io_path(&self) -> &'static str {
        "sync"
    }

    /// The asynchronous read queue, if the disk has one.
    fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        None
    }
    /// The offset of these bytes for that queue; `None` if they are not contiguous there.
    fn async_offset(&self, offset: u64, len: usize) -> Option<u64> {
        let _ = len;
        Some(offset)
    }
    /// Makes every write that has returned durable.
    fn sync(&self) -> io::Result<()>;
    /// Whether the disk includes a separate WAL device.
    fn has_log(&self) -> bool {
        false
    }
    /// Makes every completed write to the WAL durable.
    fn sync_log(&self) -> io::Result<()> {
        self.sync()
    }
}

impl<D: Disk + ?Sized> Disk for Arc<D> {
    fn len(&self) -> u64 {
        (**self).len()
    }

    fn is_block_device(&self) -> bool {
        (**self).is_block_device()
    }

    fn reachable_len(&self, used: u64, wanted: u64) -> io::Result<u64> {
        (**self).reachable_len(used, wanted)
    }

    fn extend(&self, used: u64, len: u64) -> io::Result<()> {
        (**self).extend(used, len)
    }

    fn async_offset(&self, offset: u64, len: usize) -> Option<u64> {
        (**self).async_offset(offset, len)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_at(buf, offset)
    }

    fn read_all_at(&self, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        (**self).read_all_at(reads)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        (**self).write_at(buf, offset)
    }

    fn write_all_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        (**self).write_all_at(writes)
    }

    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        (**self).next_unwritten(from)
    }

    fn flush_count(&self) -> Option<u64> {
        (**self).flush_count()
    }

    fn takes_discards(&self) -> bool {
        (**self).takes_discards()
    }

    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        (**self).discard(bytes)
    }

    fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        (**self).async_reads()
    }
    fn io_path(&self) -> &'static str {
        (**self).io_path()
    }

    fn sync(&self) -> io::Result<()> {
        (**self).sync()
    }

    fn has_log(&self) -> bool {
        (**self).has_log()
    }

    fn sync_log(&self) -> io::Result<()> {
        (**self).sync_log()
    }
}
