//! The copy of the cached writes that outlives the process: a memfd with two halves, for the batches
//! with even and with odd numbers. Version 1 of a half:
//!
//! | offset | size | content |
//! |---|---|---|
//! | 0 | 8 | version |
//! | 8 | 8 | number of the batch |
//! | 16 | 8 | length of its records; 0 once it is stored |
//! | 24 | | records, oldest first: offset in the volume (8), length (8), data |
//!
//! Numbers are little-endian. A header is written after its records and within one page, so a kill
//! cannot tear a write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::extents::{Extents, pieces};

const VERSION: u64 = 1;
const HALF_LEN: u64 = 16 << 20;
const HEADER_LEN: u64 = 24;
const RECORD_HEADER_LEN: u64 = 16;

pub struct Spool {
    file: Arc<File>,
    /// The open batch, and the length of its records.
    number: u64,
    len: u64,
}

fn half(number: u64) -> u64 {
    number % 2 * HALF_LEN
}

fn write_header(file: &File, number: u64, len: u64) -> io::Result<()> {
    file.write_all_at([VERSION, number, len].map(u64::to_le_bytes).as_flattened(), half(number))
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// An empty spool.
pub fn create() -> io::Result<Arc<File>> {
    let file = File::from(memfd_create(c"curve-write-cache", MFdFlags::MFD_CLOEXEC)?);
    write_header(&file, 0, 0)?;
    write_header(&file, 1, 0)?;
    Ok(Arc::new(file))
}

pub fn has_writes(file: &File) -> io::Result<bool> {
    let [(_, even), (_, odd)] = [read_header(file, 0)?, read_header(file, HALF_LEN)?];
    Ok(even + odd > 0)
}

/// The number of a half's batch, and the length of its records.
fn read_header(file: &File, at: u64) -> io::Result<(u64, u64)> {
    let mut header = [0; HEADER_LEN as usize];
    file.read_exact_at(&mut header, at)?;
    let mut fields = &header[..];
    let (version, number, len) = (fields.get_u64_le(), fields.get_u64_le(), fields.get_u64_le());
    if version != VERSION {
        let what = format!("the write cache has version {version}, but this build reads {VERSION}");
        return Err(invalid(what));
    }
    if len > HALF_LEN - HEADER_LEN || half(number) != at {
        let what = format!("the write cache has a corrupt header: batch {number}, length {len}");
        return Err(invalid(what));
    }
    Ok((number, len))
}

/// The same with the batch's writes.
fn read_half(file: &File, at: u64) -> io::Result<(u64, u64, Extents)> {
    let (number, len) = read_header(file, at)?;
    let mut records = vec![0; len as usize];
    file.read_exact_at(&mut records, at + HEADER_LEN)?;
    let (mut records, mut writes) = (Bytes::from(records), Extents::default());
    while !records.is_empty() {
        let header = records.try_get_u64_le().ok().zip(records.try_get_u64_le().ok());
        let Some((offset, len)) = header.filter(|(_, len)| *len <= records.len() as u64) else {
            return Err(invalid(format!("batch {number} of the write cache is truncated")));
        };
        for (at, piece) in pieces(offset, records.split_to(len as usize)) {
            writes.insert(at, piece);
        }
    }
    Ok((number, len, writes))
}

impl Spool {
    /// Also returns the number of the open batch, and the writes of the closed and the open one.
    pub fn load(file: Arc<File>) -> io::Result<(Self, u64, [Extents; 2])> {
        let mut halves = [read_half(&file, 0)?, read_half(&file, HALF_LEN)?];
        halves.sort_by_key(|(number, ..)| *number);
        let [(_, _, closed), (number, len, open)] = halves;
        Ok((Self { file, number, len }, number, [closed, open]))
    }

    pub fn descriptor(&self) -> Arc<File> {
        self.file.clone()
    }

    pub fn has_room(&self, len: usize) -> bool {
        HEADER_LEN + self.len + RECORD_HEADER_LEN + len as u64 <= HALF_LEN
    }

    /// Adds a write to the open batch.
    pub fn append(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        assert!(self.has_room(data.len()), "a write overflows batch {}", self.number);
        let at = half(self.number) + HEADER_LEN + self.len;
        let header = [offset, data.len() as u64].map(u64::to_le_bytes);
        self.file.write_all_at(header.as_flattened(), at)?;
        self.file.write_all_at(data, at + RECORD_HEADER_LEN)?;
        let len = self.len + RECORD_HEADER_LEN + data.len() as u64;
        write_header(&self.file, self.number, len)?;
        self.len = len;
        Ok(())
    }

    /// Closes the open batch. The previous one must have been dropped.
    pub fn begin_batch(&mut self, number: u64) -> io::Result<()> {
        assert_eq!(number, self.number + 1, "a batch was skipped");
        write_header(&self.file, number, 0)?;
        (self.number, self.len) = (number, 0);
        Ok(())
    }

    pub fn drop_closed(&self) -> io::Result<()> {
        write_header(&self.file, self.number - 1, 0)
    }
}
