//! A `Disk` that presents the extents of a grown device as its logical layout.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::device::superblock::HEAD_LEN;
use crate::{AsyncReads, Disk, Superblock};

/// The disk on which the offsets of the superblock's layout are valid.
pub(crate) fn mapped(disk: Arc<dyn Disk>, superblock: &Superblock) -> Arc<dyn Disk> {
    let (Some(placement), layout) = (&superblock.placement, superblock.layout) else { return disk };
    let mut extents = vec![(0, 0..HEAD_LEN)];
    let ring = (&placement.ring, layout.wal_offset, layout.wal_offset);
    for (area, mut logical, base) in [ring, (&placement.body, layout.checkpoint_offset, 0)] {
        for extent in &area.0 {
            extents.push((logical, base + extent.start..base + extent.end));
            logical += extent.end - extent.start;
        }
    }
    if extents.iter().all(|(logical, extent)| *logical == extent.start) {
        return disk;
    }
    extents.sort_by_key(|(logical, _)| *logical);
    Arc::new(Mapped { disk, extents })
}

struct Mapped {
    disk: Arc<dyn Disk>,
    /// Each with its logical offset, in ascending order.
    extents: Vec<(u64, Range<u64>)>,
}

impl Mapped {
    /// The offset on the disk, and how many of `len` bytes are contiguous there.
    fn first_piece(&self, offset: u64, len: usize) -> io::Result<(u64, usize)> {
        let after = self.extents.partition_point(|(logical, _)| *logical <= offset);
        let (logical, extent) = &self.extents[after - 1];
        let start = extent.start + (offset - logical);
        match extent.end.saturating_sub(start) {
            0 => Err(io::Error::other(format!("byte {offset} is in no area of the device"))),
            room => Ok((start, len.min(room as usize))),
        }
    }

    /// Calls `visit` with the offset on the disk and the length of each contiguous piece.
    fn pieces(
        &self,
        mut offset: u64,
        mut len: usize,
        mut visit: impl FnMut(u64, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        while len > 0 {
            let (start, piece) = self.first_piece(offset, len)?;
            visit(start, piece)?;
            offset += piece as u64;
            len -= piece;
        }
        Ok(())
    }
}

impl Disk for Mapped {
    fn len(&self) -> u64 {
        self.disk.len()
    }

    fn read_at(&self, mut buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.pieces(offset, buf.len(), |start, len| {
            self.disk.read_at(buf.split_off_mut(..len).expect("a part of the buffer"), start)
        })
    }

    fn read_all_at(&self, reads: &mut [(u64, &mut [u8])]) -> io::Result<()> {
        let mut pieces = Vec::with_capacity(reads.len());
        for (offset, buf) in reads {
            let mut buf = &mut **buf;
            self.pieces(*offset, buf.len(), |start, len| {
                pieces.push((start, buf.split_off_mut(..len).expect("a part of the buffer")));
                Ok(())
            })?;
        }
        self.disk.read_all_at(&mut pieces)
    }

    fn write_at(&self, mut buf: &[u8], offset: u64) -> io::Result<()> {
        self.pieces(offset, buf.len(), |start, len| {
            self.disk.write_at(buf.split_off(..len).expect("a part of the buffer"), start)
        })
    }

    fn write_all_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let mut pieces = Vec::with_capacity(writes.len());
        for &(offset, mut buf) in writes {
            self.pieces(offset, buf.len(), |start, len| {
                pieces.push((start, buf.split_off(..len).expect("a part of the buffer")));
                Ok(())
            })?;
        }
        self.disk.write_all_at(&pieces)
    }

    fn next_unwritten(&self, from: u64) -> io::Result<Option<Range<u64>>> {
        for (logical, extent) in &self.extents {
            let start = extent.start + from.saturating_sub(*logical);
            if start < extent.end
                && let Some(found) = self.disk.next_unwritten(start)?
                && found.start < extent.end
            {
                let [start, end] = [found.start.max(start), found.end.min(extent.end)]
                    .map(|offset| logical + (offset - extent.start));
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    fn flush_count(&self) -> Option<u64> {
        self.disk.flush_count()
    }

    fn takes_discards(&self) -> bool {
        self.disk.takes_discards()
    }

    fn discard(&self, bytes: Range<u64>) -> io::Result<()> {
        let discard = |start, len| self.disk.discard(start..start + len as u64);
        self.pieces(bytes.start, (bytes.end - bytes.start) as usize, discard)
    }

    fn io_path(&self) -> &'static str {
        self.disk.io_path()
    }

    fn async_reads(&self) -> Option<&Arc<AsyncReads>> {
        self.disk.async_reads()
    }

    fn async_offset(&self, offset: u64, len: usize) -> Option<u64> {
        let (start, piece) = self.first_piece(offset, len).ok()?;
        (piece == len).then_some(start)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync()
    }

    fn has_log(&self) -> bool {
        self.disk.has_log()
    }

    fn sync_log(&self) -> io::Result<()> {
        self.disk.sync_log()
    }
}
