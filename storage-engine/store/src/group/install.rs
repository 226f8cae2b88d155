//! Installs a Raft snapshot. Its map is built beside the group's own, and replaces that in one
//! durable step.
//!
//! Snapshots are incremental. Every replica has applied a prefix of the same log, so a block that
//! the sender has not written since the receiver's applied position is identical on both. The
//! sender only lists such a block, and the receiver keeps its own copy. The same holds for the
//! chunks that an interrupted transfer has delivered, which is how a transfer resumes.

mod arriving;
mod head;
mod staged;
mod unchanged;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkKey};
use parking_lot::Mutex;

use self::arriving::Arriving;
pub use self::head::{ChunkHead, Keep};
pub use self::unchanged::UnchangedChunks;
use crate::engine::core::PendingInstall;
use crate::map::table::Written;
use crate::space::check_range;
use crate::{Done, Group, LogPosition, StoreError};

/// A snapshot being received. Its methods may block on disk IO. Dropping it without `commit` aborts
/// the install, and a later checkpoint frees its blocks.
pub struct Install {
    group: Group,
    arriving: Box<Mutex<Arriving>>,
}

impl Group {
    /// Starts receiving a snapshot. The current state stays in use.
    pub fn begin_install(&self) -> Result<Install, StoreError> {
        self.core().device.check()?;
        let arriving = Box::new(Mutex::new(Arriving::new(self.clone())));
        Ok(Install { group: self.clone(), arriving })
    }
}

impl Install {
    /// Begins a chunk. `Invalid` if blocks to keep are missing, which means that the sender is
    /// wrong about this replica's state. Nothing is kept of chunks that are never mentioned.
    pub fn begin_chunk(&self, key: ChunkKey, head: ChunkHead) -> Result<(), StoreError> {
        head.check().map_err(|why| StoreError::invalid(format!("chunk {key} {why}")))?;
        self.arriving.lock().begin_chunk(key, head)
    }

    /// Like `begin_chunk` with `Keep::All`, for many chunks. If they are a whole page, that is
    /// shared.
    pub fn keep_chunks(&self, run: &UnchangedChunks) -> Result<(), StoreError> {
        self.arriving.lock().keep_chunks(run)
    }

    /// Stores whole received blocks with their write indexes; `offset` is a multiple of 4096.
    /// Returns `NoSpace`, without failing the store, if a write of this size would not be admitted.
    /// The current state keeps its blocks until `commit`, so the device needs space for both: every
    /// block counts as new.
    pub fn put(
        &self,
        key: ChunkKey,
        offset: u32,
        data: &Bytes,
        written: &[Written],
    ) -> Result<(), StoreError> {
        let blocks = written.len() as u64;
        if !u64::from(offset).is_multiple_of(BLOCK_SIZE) || data.len() as u64 != blocks * BLOCK_SIZE
        {
            let len = data.len();
            return Err(StoreError::invalid(format!(
                "snapshot data at offset {offset} ({len} bytes) is not {blocks} aligned blocks"
            )));
        }
        check_range(offset, data.len() as u64)?;
        self.group.core().device.check()?;
        self.arriving.lock().put(key, (u64::from(offset) / BLOCK_SIZE) as u16, data, written)
    }

    /// Marks a block that the sender has lost. Reads of it fail here too, until it is repaired from
    /// a peer or fully overwritten.
    pub fn lose(&self, key: ChunkKey, block: u32, written: Written) -> Result<(), StoreError> {
        if u64::from(block) >= BLOCKS_PER_CHUNK {
            return Err(StoreError::invalid(format!("block {block} is out of range 0..1024")));
        }
        self.arriving.lock().lose(key, block as u16, written)
    }

    /// Prepares for a snapshot at the same or a later position, after an interrupted transfer. That
    /// snapshot mentions every chunk again, and what it keeps is taken from the chunks received so
    /// far. Returns the chunks that still waited for blocks of their bases.
    pub fn rewind(&self) -> Result<Vec<ChunkKey>, StoreError> {
        self.arriving.lock().rewind()
    }

    /// Makes room for a snapshot that does not fit beside the current state. Every chunk must have
    /// been mentioned, with the blocks that it keeps; they are all mentioned again afterwards.
    ///
    /// The group's other blocks are marked lost. A later entry has replaced each of them, and the
    /// snapshot's sender has that. If the install fails, the replica is as after corruption.
    pub fn free_replaced(&self) -> Result<(), StoreError> {
        self.arriving.lock().free_replaced()
    }

    /// Does the IO that remains after the last block, which `commit` would otherwise do.
    pub fn finish(&self) -> Result<(), StoreError> {
        self.group.core().device.check()?;
        self.arriving.lock().finish()
    }

    /// Replaces the group's chunk space, applied position, state and log base in one durable step.
    /// The log keeps the entries after `applied` if it contains `applied` itself; otherwise it is
    /// emptied and continues after it.
    ///
    /// The new state is visible when `done` is called, on the maintenance thread. Until then, and
    /// after an earlier crash, the old state remains. Nothing may be applied or appended between
    /// this call and `done`, and the provider must return the new state before the next
    /// `begin_apply`.
    pub fn commit(self, applied: LogPosition, state: Bytes, done: Done) {
        let staged =
            match self.finish().and_then(|()| self.arriving.lock().take_staged(applied.index)) {
                Ok(staged) => staged,
                Err(error) => return done(Err(error)),
            };
        let group = self.group.inner.clone();
        self.group.core().maintenance.install(PendingInstall {
            group,
            staged,
            applied,
            state,
            done,
        });
    }
}
