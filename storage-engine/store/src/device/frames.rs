//! The checksummed frames of 256 KiB in which a format 0 checkpoint is stored, in one of two slots.
//! Every new device starts with an empty checkpoint of this format.

use curve_types::ByteSize;

use crate::codec::{Put, crc32c};
use crate::device::root::Root;
use crate::disk::aligned::AlignedBuf;
use crate::{Disk, StoreError, Superblock};

/// Length of a frame with its header.
pub(crate) const FRAME_LEN: usize = 256 << 10;
pub(crate) const MAGIC: u32 = u32::from_le_bytes(*b"CKPT");
/// magic, salt, checkpoint sequence, frame number, payload length, CRC.
pub(crate) const HEADER_LEN: usize = 4 + 8 + 8 + 4 + 4 + 4;

/// Writes frames one by one into a slot.
pub(crate) struct FrameWriter<'a> {
    disk: &'a dyn Disk,
    sb: &'a Superblock,
    seq: u64,
    frame: AlignedBuf,
    frames: u32,
    crcs: Vec<u8>,
    failed: Option<StoreError>,
}

impl<'a> FrameWriter<'a> {
    pub fn new(disk: &'a dyn Disk, sb: &'a Superblock, seq: u64) -> Self {
        let mut writer = Self {
            disk,
            sb,
            seq,
            frame: AlignedBuf::with_capacity(FRAME_LEN),
            frames: 0,
            crcs: Vec::new(),
            failed: None,
        };
        writer.begin_frame();
        writer
    }

    fn begin_frame(&mut self) {
        self.frame.clear();
        self.frame.put(&[0; HEADER_LEN]);
    }

    fn end_frame(&mut self) -> Result<(), StoreError> {
        let slot_len = self.sb.layout.slot_len;
        let at = u64::from(self.frames) * FRAME_LEN as u64;
        if at >= slot_len {
            let what = format!("a checkpoint needs more than its slot of {}", ByteSize(slot_len));
            return Err(StoreError::NoSpace { what });
        }
        let header =
            frame_header(self.sb.salt(), self.seq, self.frames, self.frame.len() - HEADER_LEN);
        self.frame[..header.len()].copy_from_slice(&header);
        let crc = frame_crc(&self.frame);
        self.frame[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
        self.crcs.put_u32(crc);
        self.frame.pad();
        let offset = slot_offset(self.sb, self.seq) + at;
        self.disk
            .write_at(&self.frame, offset)
            .map_err(|source| StoreError::io("write checkpoint", offset, source))?;
        self.frames += 1;
        self.begin_frame();
        Ok(())
    }

    /// Bytes written so far.
    pub fn written(&self) -> u64 {
        u64::from(self.frames) * FRAME_LEN as u64 + self.frame.len() as u64
    }

    /// Writes the last frame. Returns the number of frames and the CRC over their CRCs.
    pub fn finish(mut self) -> Result<(u32, u32), StoreError> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        if self.frame.len() > HEADER_LEN || self.frames == 0 {
            self.end_frame()?;
        }
        Ok((self.frames, crc32c(&self.crcs)))
    }
}

impl Put for FrameWriter<'_> {
    fn put_bytes(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.failed.is_none() {
            let (head, rest) = bytes.split_at(bytes.len().min(FRAME_LEN - self.frame.len()));
            self.frame.put(head);
            bytes = rest;
            if self.frame.len() == FRAME_LEN
                && let Err(error) = self.end_frame()
            {
                self.failed = Some(error);
            }
        }
    }
}

pub(crate) fn slot_offset(sb: &Superblock, seq: u64) -> u64 {
    sb.layout.checkpoint_offset + seq % 2 * sb.layout.slot_len
}

pub(crate) fn frame_header(salt: u64, seq: u64, number: u32, payload: usize) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_LEN);
    header.put_u32(MAGIC);
    header.put_u64(salt);
    header.put_u64(seq);
    header.put_u32(number);
    header.put_u32(payload as u32);
    header
}

/// CRC over the frame except the CRC field itself.
pub(crate) fn frame_crc(frame: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(&frame[..HEADER_LEN - 4]);
    digest.update(&frame[HEADER_LEN..]);
    digest.finalize() as u32
}

/// Writes the checkpoint of a new device. Returns the root that commits it.
pub(crate) fn write_empty(disk: &dyn Disk, sb: &Superblock) -> Result<Root, StoreError> {
    let mut writer = FrameWriter::new(disk, sb, 0);
    // The number of groups.
    writer.put_u32(0);
    let (frames, frames_crc) = writer.finish()?;
    Ok(Root { frames, frames_crc, head_seq: 1, ..Root::default() })
}
