//! Scans the WAL during recovery, and distinguishes a torn tail from corruption.

use curve_types::BLOCK_SIZE;
use curve_types::planted::{self, Bug};

use crate::StoreError;
use crate::device::root::Root;
use crate::disk::aligned::{AlignedBuf, PooledBuf};
use crate::wal::format::{BATCH_MAX, Batch, BatchHeader, RawRecord, decode_batch};
use crate::wal::ring::Ring;

/// Bytes read at once.
const WINDOW: usize = 4 << 20;
const BLOCK: usize = BLOCK_SIZE as usize;

/// Where the valid log ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct End {
    pub lsn: u64,
    /// The position of the last batch; `lsn` if there is none after the tail.
    pub last_lsn: u64,
    pub seq: u64,
    pub generation: u64,
    /// An unacknowledged partial write follows the end.
    pub is_torn: bool,
}

/// A sliding view of the ring. `lsn` is where `buf` begins.
struct Window<'a> {
    ring: &'a Ring,
    buf: PooledBuf,
    lsn: u64,
    /// Positions of unreadable blocks, which are zero-filled in `buf`.
    unreadable: Vec<u64>,
}

impl Window<'_> {
    /// At least `len` bytes starting at `lsn`. Callers stay within one ring length of the scan's
    /// start.
    fn at(&mut self, lsn: u64, len: usize) -> Result<&[u8], StoreError> {
        self.load(lsn, len);
        let asked = lsn..lsn + len as u64;
        if let Some(bad) = self.unreadable.iter().copied().find(|bad| asked.contains(bad)) {
            // Retry the read; a second error fails the device.
            let at = (bad - self.lsn) as usize;
            self.ring.read(bad, &mut self.buf[at..at + BLOCK])?;
            self.unreadable.retain(|other| *other != bad);
            return self.at(lsn, len);
        }
        Ok(&self.buf[(lsn - self.lsn) as usize..])
    }

    /// Like `at`, with zeroes for unreadable blocks.
    fn at_leniently(&mut self, lsn: u64, len: usize) -> &[u8] {
        self.load(lsn, len);
        &self.buf[(lsn - self.lsn) as usize..]
    }

    fn load(&mut self, lsn: u64, len: usize) {
        let held = self.lsn..self.lsn + self.buf.len() as u64;
        if lsn < held.start || lsn + len as u64 > held.end {
            let want = WINDOW.max(len.next_multiple_of(BLOCK)).min(self.ring.len as usize);
            self.buf = AlignedBuf::take(want);
            self.unreadable = self.ring.read_leniently(lsn, &mut self.buf);
            self.lsn = lsn;
        }
    }
}

/// Calls `visit` for every valid record from the root's tail on, with the batch's position and the
/// record's offset and length, and returns the end of the WAL. Corruption of acknowledged data is
/// an error. Only the last batch can have torn payloads, so `whole` checks only that one.
pub(crate) fn scan(
    ring: &Ring,
    salt: u64,
    root: &Root,
    mut whole: impl FnMut(&Batch<'_>) -> Result<bool, StoreError>,
    mut visit: impl FnMut(u64, u32, u32, &RawRecord<'_>) -> Result<(), StoreError>,
) -> Result<End, StoreError> {
    let mut window = Window { ring, buf: AlignedBuf::take(0), lsn: 0, unreadable: Vec::new() };
    let mut end =
        End { lsn: root.tail_lsn, last_lsn: root.tail_lsn, seq: 0, generation: 0, is_torn: false };
    if root.tail_lsn == root.head_lsn {
        end.seq = root.head_seq;
        end.generation = root.generation;
    }
    loop {
        // Reading more than one ring length would wrap around to the tail.
        if end.lsn - root.tail_lsn >= ring.len {
            return Ok(end);
        }
        let Some(header) = next_batch(&mut window, salt, &end)? else { break };
        let covered =
            header.end() <= root.head_lsn || is_followed(&mut window, salt, root, &header)?;
        let bytes = window.at(end.lsn, header.len as usize)?;
        let Ok(batch) = decode_batch(&header, bytes) else { break };
        if !covered && !whole(&batch)? {
            break;
        }
        if !covered && planted::has(Bug::TruncateAcknowledged) {
            break;
        }
        for (at, len, record) in &batch.records {
            visit(end.lsn, *at, *len, record)?;
        }
        if header.root_seq > root.seq {
            return Err(StoreError::corrupt(format!(
                "the newest root ({}) is unreadable, the other one ({}) is stale",
                header.root_seq, root.seq
            )));
        }
        end.last_lsn = header.lsn;
        end.lsn = header.end();
        end.seq = header.seq + 1;
        end.generation = header.generation;
        if end.lsn == root.head_lsn && end.seq != root.head_seq {
            return Err(StoreError::corrupt("WAL batch numbers do not match the root"));
        }
    }
    if end.lsn < root.head_lsn {
        return Err(StoreError::corrupt(format!(
            "WAL batch {} at position {} is unreadable, but everything before {} was durable",
            end.seq, end.lsn, root.head_lsn
        )));
    }
    if end.seq < root.head_seq {
        return Err(StoreError::corrupt(format!(
            "the WAL ends before batch {}, but everything before batch {} was durable",
            end.seq, root.head_seq
        )));
    }
    check_tail(&mut window, salt, root, &mut end)?;
    Ok(end)
}

/// Whether a later batch was started, which proves that this one was durable.
fn is_followed(
    window: &mut Window<'_>,
    salt: u64,
    root: &Root,
    header: &BatchHeader,
) -> Result<bool, StoreError> {
    if header.end() - root.tail_lsn >= window.ring.len {
        return Ok(false);
    }
    let after = End {
        lsn: header.end(),
        last_lsn: header.lsn,
        seq: header.seq + 1,
        generation: header.generation,
        is_torn: false,
    };
    Ok(next_batch(window, salt, &after)?.is_some())
}

/// The batch header at `end`, if it continues the log.
fn next_batch(
    window: &mut Window<'_>,
    salt: u64,
    end: &End,
) -> Result<Option<BatchHeader>, StoreError> {
    let ring_len = window.ring.len;
    let header = BatchHeader::decode(salt, window.at(end.lsn, BLOCK)?);
    Ok(header.filter(|h| {
        let continues = end.seq == 0 || h.seq == end.seq;
        h.lsn == end.lsn
            && continues
            && h.generation >= end.generation
            && u64::from(h.len) <= ring_len.min(BATCH_MAX as u64)
    }))
}

/// Scans the rest of the ring. A later batch whose mark covers the missing one proves that it was
/// acknowledged, and so corrupt. Otherwise the remains were in flight during a crash.
fn check_tail(
    window: &mut Window<'_>,
    salt: u64,
    root: &Root,
    end: &mut End,
) -> Result<(), StoreError> {
    let limit = root.tail_lsn + window.ring.len;
    let mut lsn = end.lsn;
    while lsn < limit {
        // A batch that proves the acknowledgement starts right after the missing one. Further on
        // the ring may be unused, and the next lap overwrites any unreadable blocks.
        let bytes = match lsn - end.lsn > BATCH_MAX as u64 {
            true => window.at_leniently(lsn, BLOCK),
            false => window.at(lsn, BLOCK)?,
        };
        let header = BatchHeader::decode(salt, bytes);
        let later =
            header.filter(|h| h.lsn == lsn && h.seq >= end.seq && h.generation >= end.generation);
        if let Some(header) = later {
            if header.mark >= end.seq {
                return Err(StoreError::corrupt(format!(
                    "WAL batch {} at position {} is unreadable, but batch {} proves that it was \
                     acknowledged",
                    end.seq, end.lsn, header.seq
                )));
            }
            end.is_torn = true;
        }
        lsn += BLOCK_SIZE;
    }
    Ok(())
}
