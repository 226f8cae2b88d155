//! Repairs a corrupt block with data from another replica.
//!
//! A checksum detects corruption but does not identify a version, since two versions may collide.
//! The log decides instead. All replicas have the same block at the same applied position, so the
//! peer's data is correct if the local block is unchanged between a position at or before the
//! peer's and one at or after it.

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkKey};

use crate::codec::crc32c;
use crate::map::chunk::{InMemory, Location};
use crate::{ChunkView, Group, StoreError};

/// The outcome of a repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Repair {
    /// The block is readable again.
    Done,
    /// The block was overwritten or dropped since the view, and needs no repair.
    Superseded,
    /// The peer's data predates the view: fetch it again.
    TooOld,
    /// The peer is ahead of this replica's applied position: retry with the same data.
    TooNew,
    /// The data is of the right version but does not match the checksum. It is never accepted.
    Differs,
}

impl Group {
    /// Replaces a block that is corrupt in `view` with a peer's data as of applied index `index`.
    /// Blocks while the overlay is full. Like any chunk change, the repair is lost in a crash
    /// before the next checkpoint. It therefore requests one, since on cold data nothing else
    /// would.
    pub fn repair(
        &self,
        view: &ChunkView,
        key: ChunkKey,
        block: u32,
        index: u64,
        bytes: Bytes,
    ) -> Result<Repair, StoreError> {
        let len = bytes.len();
        if len as u64 != BLOCK_SIZE || u64::from(block) >= BLOCKS_PER_CHUNK {
            return Err(StoreError::invalid(format!(
                "cannot repair block {block} with {len} bytes"
            )));
        }
        let at = block as u16;
        let was = view.location(key, at)?;
        if !matches!(was, Location::Device(_) | Location::Lost(_)) {
            return Ok(Repair::Superseded);
        }
        if view.applied().is_none_or(|applied| applied.index > index) {
            return Ok(Repair::TooOld);
        }
        // Index 0: a repair belongs to no log entry.
        let apply = self.begin_apply(0)?;
        let (applied, _) = self.inner.state()?;
        if applied.is_none_or(|applied| applied.index < index) {
            return Ok(Repair::TooNew);
        }
        let space = &self.inner.space;
        // The view's pin prevents the device block from being reused for another version.
        if !view.is_of(space) || space.location(key, at)? != was {
            return Ok(Repair::Superseded);
        }
        view.check_pinned()?;
        // A lost block has no checksum.
        if let Location::Device(addr) = was
            && crc32c(&bytes) != addr.crc
        {
            return Ok(Repair::Differs);
        }
        let Some(written) = space.written(key, at)? else { return Ok(Repair::Superseded) };
        // It is no new write, so the block keeps its write index.
        space
            .edit(key, 0, |chunk| chunk.write(at, InMemory { bytes, written, disk_addr: None }))?;
        drop(apply);
        if let Location::Device(addr) = was {
            self.core().data.note_repaired(addr.block)?;
        }
        self.core().maintenance.request_checkpoint();
        Ok(Repair::Done)
    }
}
