//! Copy-on-write copies of whole volumes, their differences, volume deletion and splits.

use std::sync::Arc;

use curve_types::{BLOCKS_PER_CHUNK, ChunkKey, VolumeId};

use super::Space;
use crate::map::chunk::Chunk;
use crate::{BlockSet, StoreError};

/// The purpose of a copy. It affects only the choice of bases, not the content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyKind {
    /// An immutable copy. Earlier copies are rebased onto it, since they resemble it more than they
    /// resemble the changing original.
    Snapshot,
    /// A writable copy that diverges from its source.
    Clone,
}

impl Space {
    /// See `Apply::copy_volume`. The copy needs no IO and changes no reference count.
    pub fn copy_volume(&self, entry: u64, from: VolumeId, to: VolumeId, kind: CopyKind) {
        let Some(mut tables) = self.changeable() else { return };
        let replaced = tables.chunks.remove_volume(to);
        if kind == CopyKind::Snapshot && tables.chunks.volumes().contains_key(&from) {
            tables.chunks.rebase(from, |_| Some(to));
        }
        let inherited = tables.chunks.copy_volume(entry, from, to);
        let blocks = || inherited.iter().flat_map(|blocks| blocks.values());
        let placed = || blocks().filter_map(|block| Some(block.disk_addr?.block));
        self.data.pages.ledger.with(|ledger| ledger.hold(placed()));
        // A block without a disk address counts once per chunk until it is flushed.
        let in_memory = blocks().count() as i64;
        self.data.note_overlay(in_memory, in_memory - placed().count() as i64);
        if in_memory > placed().count() as i64 {
            tables.heirs.push(to);
        }
        self.drop_locked(&mut tables, replaced);
    }

    pub fn delete_volume(&self, volume: VolumeId) {
        let Some(mut tables) = self.changeable() else { return };
        let removed = tables.chunks.remove_volume(volume);
        self.drop_locked(&mut tables, removed);
    }

    /// Moves the chunks selected by `moves` to a new space. None, without effect, if this space is
    /// retired.
    pub fn split(
        &self,
        moves: impl Fn(&ChunkKey) -> bool,
    ) -> Result<Option<Arc<Self>>, StoreError> {
        let Some(mut tables) = self.changeable() else { return Ok(None) };
        let (chunks, dropped) = tables.chunks.split(moves)?;
        self.drop_locked(&mut tables, dropped.into());
        Ok(Some(self.sibling(chunks)))
    }

    /// See `Group::changes`. None once the space is retired.
    pub fn changes(
        &self,
        key: ChunkKey,
        base: Option<VolumeId>,
    ) -> Result<Option<BlockSet>, StoreError> {
        let Some([chunk, base]) = self.chunk_and_base(key, base)? else { return Ok(None) };
        if chunk.as_ref().zip(base.as_ref()).is_some_and(|(chunk, base)| chunk.has_table_of(base)) {
            return Ok(Some(BlockSet::from_iter([])));
        }
        let chunk = chunk.as_ref().map(Chunk::open).transpose()?;
        let base = base.as_ref().map(Chunk::open).transpose()?;
        let differs = |index: &u16| match (&chunk, &base) {
            (Some(chunk), Some(base)) => {
                !chunk.shares(base, *index) && (chunk.has(*index) || base.has(*index))
            }
            (Some(only), None) | (None, Some(only)) => only.has(*index),
            (None, None) => false,
        };
        Ok(Some((0..BLOCKS_PER_CHUNK as u16).filter(differs).collect()))
    }
}
