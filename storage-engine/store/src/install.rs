//! Installs a Raft snapshot. Received blocks go to shadow tables, which are merged with the kept
//! part of the current state and replace it in one durable step.
//!
//! Snapshots are incremental. Every replica has applied a prefix of the same log, so a block that
//! the sender has not written since the receiver's applied position is identical on both. The
//! sender only lists such a block, and the receiver keeps its own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, BLOCKS_PER_CHUNK, ChunkKey, VolumeId};
use parking_lot::Mutex;

use crate::chunk::{Displaced, Taken};
use crate::core::PendingInstall;
use crate::images::Sweep;
use crate::space::{ChunkMap, Space, base_cycles, check_range};
use crate::table::Written;
use crate::{BlockSet, Done, Group, LogPosition, StoreError};

/// The blocks of a chunk that a snapshot's receiver keeps. Received blocks take precedence.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Keep {
    #[default]
    Nothing,
    /// The chunk is unchanged since the receiver's applied position.
    All,
    Blocks(Box<BlockSet>),
}

impl Keep {
    pub fn of_blocks(blocks: impl IntoIterator<Item = u16>) -> Self {
        let blocks: BlockSet = blocks.into_iter().collect();
        match blocks.is_empty() {
            true => Self::Nothing,
            false => Self::Blocks(Box::new(blocks)),
        }
    }

    pub fn keeps(&self, block: u16) -> bool {
        match self {
            Self::Nothing => false,
            Self::All => true,
            Self::Blocks(blocks) => blocks.has(block),
        }
    }
}

/// A chunk's metadata in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkHead {
    /// Index of the last entry that changed the chunk.
    pub changed: u64,
    /// The blocks that the receiver already has.
    pub keep: Keep,
    pub copy: Option<CopyOf>,
    /// Blocks shared with the snapshot's version of the base chunk.
    pub shared: Option<Box<BlockSet>>,
}

/// The origin of a copied chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyOf {
    /// The volume whose chunk of the same index is probably most like it.
    pub base: VolumeId,
    /// Index of the entry that made the copy, or 0. Inherited blocks count as written by it.
    pub born: u64,
}

impl ChunkHead {
    fn check(&self) -> Result<(), &'static str> {
        let kept = |block| self.keep.keeps(block);
        match (&self.shared, self.copy) {
            (Some(_), None) => Err("shares blocks but is not a copy"),
            (Some(shared), _) if shared.is_empty() => Err("has an empty list of shared blocks"),
            (Some(shared), Some(_)) if shared.iter().any(kept) => {
                Err("lists a block as both shared and kept")
            }
            _ => Ok(()),
        }
    }
}

/// The chunks of a group after an install.
#[derive(Default)]
pub(crate) struct Merged {
    pub chunks: ChunkMap,
    /// Blocks that chunks inherited from their bases.
    pub taken: Vec<(ChunkKey, Taken)>,
}

/// A received snapshot.
pub(crate) struct Staged {
    /// The shadow space with the received blocks.
    pub space: Arc<Space>,
    heads: BTreeMap<ChunkKey, ChunkHead>,
}

impl Staged {
    /// Merges `arrived` with the kept blocks of `old`. The other blocks of `old` are reported to
    /// `displaced`, if given.
    pub fn merge(
        &self,
        old: ChunkMap,
        arrived: ChunkMap,
        applied: u64,
        mut displaced: Option<&mut dyn FnMut(Displaced)>,
    ) -> Result<Merged, StoreError> {
        let mut chunks = arrived;
        let mut changed = Vec::new();
        for (key, chunk) in old {
            match self.heads.get(&key).map_or(&Keep::Nothing, |head| &head.keep) {
                Keep::All if !chunks.contains_key(&key) => drop(chunks.insert(key, chunk)),
                Keep::Nothing if displaced.is_none() => {}
                keep => changed.push((key, chunk, keep)),
            }
        }
        // The whole store waits for this, so read the images in disk order.
        changed.sort_by_key(|(_, chunk, _)| chunk.table().image().map(|image| image.places()[0]));
        let images = changed.iter().filter_map(|(_, chunk, _)| chunk.table().image());
        let mut sweep = Sweep::over(images, false);
        for (key, chunk, keep) in &changed {
            let old = chunk.with_image(sweep.load(chunk.table())?);
            let mut merged = chunks.remove(key).map(Arc::unwrap_or_clone).unwrap_or_default();
            merged.edit()?.keep_from(
                &old,
                |block| keep.keeps(block),
                |what| {
                    if let Some(displaced) = &mut displaced {
                        displaced(what);
                    }
                },
            );
            if !merged.is_empty() {
                chunks.insert(*key, Arc::new(merged));
            }
        }
        let sharing = self.heads.iter().filter(|(_, head)| head.shared.is_some());
        let sharing: BTreeSet<ChunkKey> = sharing.map(|(key, _)| *key).collect();
        for key in &sharing {
            chunks.entry(*key).or_default();
        }
        for (key, chunk) in &mut chunks {
            let head = self.heads.get(key);
            let changed = head.map_or(applied, |head| head.changed);
            if chunk.changed() != changed {
                Arc::make_mut(chunk).change_at(changed);
            }
            match head.and_then(|head| head.copy) {
                Some(copy) if chunk.born() != copy.born => {
                    Arc::make_mut(chunk).become_copy(copy.born, Some(copy.base));
                }
                // Use only the sender's bases, which are known to be acyclic.
                copy if chunk.base() != copy.map(|copy| copy.base) => {
                    Arc::make_mut(chunk).set_base(copy.map(|copy| copy.base));
                }
                _ => {}
            }
        }
        let taken = self.share(&mut chunks, sharing)?;
        chunks.retain(|_, chunk| !chunk.is_empty());
        Ok(Merged { chunks, taken })
    }

    fn base_of(&self, key: ChunkKey) -> Option<ChunkKey> {
        Some(ChunkKey { volume: self.heads.get(&key)?.copy?.base, ..key })
    }

    /// Lets chunks inherit their shared blocks, bases before the chunks that depend on them.
    fn share(
        &self,
        chunks: &mut ChunkMap,
        mut waiting: BTreeSet<ChunkKey>,
    ) -> Result<Vec<(ChunkKey, Taken)>, StoreError> {
        let mut taken = Vec::new();
        while let Some(first) = waiting.pop_first() {
            let mut chain = vec![first];
            let mut at = first;
            while let Some(base) = self.base_of(at).filter(|base| waiting.remove(base)) {
                chain.push(base);
                at = base;
            }
            while let Some(key) = chain.pop() {
                let base = self.base_of(key).and_then(|base| chunks.get(&base).cloned());
                let shared = self.heads.get(&key).and_then(|head| head.shared.as_deref());
                if let (Some(chunk), Some(shared)) = (chunks.get_mut(&key), shared) {
                    let base = base.as_ref().map(|base| base.open()).transpose()?;
                    let edited = Arc::make_mut(chunk).edit()?;
                    taken.push((key, edited.take_shared(base.as_ref(), shared)?));
                }
            }
        }
        Ok(taken)
    }
}

/// A snapshot being received. Dropping it without `commit` aborts the install: its blocks count as
/// unused immediately and are freed by the next checkpoint.
pub struct Install {
    group: Group,
    space: Arc<Space>,
    heads: Mutex<BTreeMap<ChunkKey, ChunkHead>>,
    /// Set once a `PendingInstall` owns the shadow space.
    committed: bool,
}

impl Group {
    /// Starts receiving a snapshot into shadow tables. The current state stays in use.
    pub fn begin_install(&self) -> Result<Install, StoreError> {
        let core = self.core();
        core.device.check()?;
        let space = Space::new(core.data.clone(), ChunkMap::new());
        let mut installing = core.installing.lock();
        installing.push(Arc::downgrade(&space));
        drop(installing);
        Ok(Install { group: self.clone(), space, heads: Mutex::default(), committed: false })
    }
}

impl Install {
    /// Begins a chunk. `Invalid` if blocks to keep are missing, which means that the sender is
    /// wrong about this replica's state. Nothing is kept of chunks that are never begun.
    pub fn begin_chunk(&self, key: ChunkKey, head: ChunkHead) -> Result<(), StoreError> {
        head.check().map_err(|why| StoreError::invalid(format!("chunk {key} {why}")))?;
        let changed = head.changed;
        if !self.group.inner.space.can_keep(key, changed, &head.keep)? {
            return Err(StoreError::invalid(format!(
                "incremental snapshot needs chunk {key} as of entry {changed}, which is missing"
            )));
        }
        let mut heads = self.heads.lock();
        match heads.insert(key, head) {
            None => Ok(()),
            Some(_) => {
                Err(StoreError::invalid(format!("chunk {key} appears twice in the snapshot")))
            }
        }
    }

    /// Stores whole received blocks with their write indexes; `offset` is a multiple of 4096.
    /// Blocks while the overlay is full. Returns `NoSpace`, without effect and without failing the
    /// store, if a write of this size would not be admitted. The current state keeps its blocks
    /// until `commit`, so the device needs space for both: every block counts as new.
    pub fn put(
        &self,
        key: ChunkKey,
        offset: u32,
        data: &Bytes,
        written: &[Written],
    ) -> Result<(), StoreError> {
        let core = self.group.core();
        let blocks = written.len() as u64;
        if !u64::from(offset).is_multiple_of(BLOCK_SIZE) || data.len() as u64 != blocks * BLOCK_SIZE
        {
            let len = data.len();
            return Err(StoreError::invalid(format!(
                "snapshot data at offset {offset} ({len} bytes) is not {blocks} aligned blocks"
            )));
        }
        check_range(offset, data.len() as u64)?;
        core.data.overlay.wait_for_room(&core.device, || {
            core.maintenance.request_flush();
            core.serve();
        })?;
        let one_at_a_time = core.installing.lock();
        let room = core.usage().admissible_blocks();
        if blocks > room {
            let what = format!("a snapshot needs {blocks} more blocks, {room} are available");
            return Err(StoreError::NoSpace { what });
        }
        self.space.put(key, (u64::from(offset) / BLOCK_SIZE) as u16, data, written)?;
        drop(one_at_a_time);
        if core.data.overlay.wants_flush() {
            core.maintenance.request_flush();
        }
        Ok(())
    }

    /// Marks a block that the sender has lost. Reads of it fail here too, until it is repaired from
    /// a peer or fully overwritten.
    pub fn lose(&self, key: ChunkKey, block: u32, written: Written) -> Result<(), StoreError> {
        if u64::from(block) >= BLOCKS_PER_CHUNK {
            return Err(StoreError::invalid(format!("block {block} is out of range 0..1024")));
        }
        self.space.lose(key, block as u16, written)
    }

    /// Replaces the group's chunk space, applied position, state and log base in one durable step.
    /// The log keeps the entries after `applied` if it contains `applied` itself; otherwise it is
    /// emptied and continues after it.
    ///
    /// The new state is visible when `done` is called, on the maintenance thread. Until then, and
    /// after an earlier crash, the old state remains. Nothing may be applied or appended between
    /// this call and `done`, and the provider must return the new state before the next
    /// `begin_apply`.
    pub fn commit(mut self, applied: LogPosition, state: Bytes, done: Done) {
        let core = self.group.owner.core.clone();
        if let Err(error) = core.device.check() {
            done(Err(error));
            return;
        }
        self.committed = true;
        let heads = self.heads.get_mut();
        let mut heads = std::mem::take(heads);
        cut_cycles(&mut heads);
        let staged = Staged { space: self.space.clone(), heads };
        core.maintenance.install(PendingInstall {
            group: self.group.inner.clone(),
            staged,
            applied,
            state,
            done,
        });
    }
}

/// Breaks cycles of bases. A healthy peer sends none, and a checkpoint with one would be invalid.
fn cut_cycles(heads: &mut BTreeMap<ChunkKey, ChunkHead>) {
    let keys: Vec<ChunkKey> = heads.keys().copied().collect();
    for key in base_cycles(keys, |key| Some(heads.get(&key)?.copy?.base)) {
        tracing::error!(chunk = %key, "snapshot chunk has a cyclic base; ignoring the base");
        if let Some(head) = heads.get_mut(&key) {
            // Its shared blocks become lost, and are repaired from peers.
            head.copy = None;
        }
    }
}

impl Drop for Install {
    fn drop(&mut self) {
        if !self.committed {
            self.group.core().retire(self.space.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use curve_types::ChunkIndex;

    use super::*;

    #[test]
    fn cycles_of_bases_are_broken() {
        let key = |n: u8| ChunkKey { volume: VolumeId::from_bytes([n; 16]), index: ChunkIndex(0) };
        let based = |n: u8, base: u8| {
            let copy = Some(CopyOf { base: key(base).volume, born: 1 });
            (key(n), ChunkHead { copy, ..ChunkHead::default() })
        };
        let mut heads: BTreeMap<ChunkKey, ChunkHead> =
            [(1, 2), (2, 3), (3, 9), (4, 1), (5, 6), (6, 7), (7, 5), (8, 8)]
                .into_iter()
                .map(|(n, base)| based(n, base))
                .collect();
        cut_cycles(&mut heads);
        let left: Vec<u8> = (1..9).filter(|n| heads[&key(*n)].copy.is_some()).collect();
        assert_eq!(left, [1, 2, 3, 4, 6, 7]);
    }
}
