//! The map of a Raft snapshot that is being received, in a space of its own.
//!
//! It has all chunks of the snapshot, and shares the pages and tables that the device has already.
//! Checkpoints store it as dropped pages, so it is evicted like any map, and a crash frees it.

use std::sync::Arc;

use bytes::Bytes;
use curve_types::{BLOCK_SIZE, ByteSize, ChunkKey};

use super::UnchangedChunks;
use super::unchanged::add_to_checksum;
use crate::engine::core::Core;
use crate::map::chunk::{Chunk, Origin};
use crate::map::chunk_map::{ChunkMap, Origins, PageKey, Record, position};
use crate::map::table::{BlockAddr, TableBlock, Written};
use crate::space::{Rewrite, Space};
use crate::{BlockSet, Group, StoreError};

/// Where a chunk gets blocks from, without receiving them.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// This device's newest version of the chunk from before the transfer.
    Previous,
    /// The snapshot's version of this chunk. The blocks count as written by the copy's entry.
    Base(ChunkKey),
}

/// Overlay blocks have no address to refer to, so the receiver writes a copy of them.
pub(super) type InMemoryBlocks = Vec<(u16, Bytes, Written)>;

pub(super) struct Staged {
    group: Group,
    space: Arc<Space>,
    /// The chunks of interrupted transfers. They are newer than the group's.
    earlier: Arc<Space>,
    origins: Origins,
}

fn new_space(group: &Group) -> Arc<Space> {
    let core = group.core();
    core.add_space(group.inner.space.sibling(ChunkMap::new(&core.data.pages)))
}

impl Staged {
    pub fn new(group: Group) -> Self {
        let (space, earlier) = (new_space(&group), new_space(&group));
        Self { group, space, earlier, origins: Origins::default() }
    }

    pub fn core(&self) -> &Core {
        self.group.core()
    }

    pub fn space(&self) -> &Space {
        &self.space
    }

    pub fn note_origin(&mut self, key: ChunkKey, origin: Origin) {
        self.origins.note(key.volume, origin);
    }

    fn update_origin(&self, key: ChunkKey) {
        let origin = self.origins.get(key.volume);
        self.space.change_chunks(|chunks| chunks.set_origin(key.volume, origin));
    }

    fn previous_space(&self, key: ChunkKey) -> Result<Arc<Space>, StoreError> {
        let is_earlier = self.earlier.with_chunks(|chunks| chunks.get(key))?.is_some();
        Ok(if is_earlier { &self.earlier } else { &self.group.inner.space }.clone())
    }

    /// See `Source::Previous`.
    pub fn previous(&self, key: ChunkKey) -> Result<Option<Chunk>, StoreError> {
        self.previous_space(key)?.with_chunks(|chunks| chunks.get(key))
    }

    /// Shares the previous page if it has exactly these chunks, and returns whether it did.
    pub fn keep_page(&mut self, run: &UnchangedChunks) -> Result<bool, StoreError> {
        let Some(first) = run.keys().next() else { return Ok(true) };
        let at = PageKey::of(first);
        let has_page = |space: &Space| space.with_chunks(|chunks| chunks.page(at).is_some());
        if has_page(&self.space) {
            return Ok(false);
        }
        let source = if has_page(&self.earlier) { &self.earlier } else { &self.group.inner.space };
        // The scan is not under the lock, since it may have to read the page.
        let Some(page) = source.with_chunks(|chunks| chunks.page(at).cloned()) else {
            return Ok(false);
        };
        let (records, origin) = (page.scan()?, source.with_chunks(|it| it.origin(at.volume)));
        let chunk =
            |record: &Record| Chunk::new(record.table.clone(), None, record.changed, origin);
        // An overlay block is missing from its table, and so changes the checksum.
        let checksum = records.iter().fold(0, |sum, record| add_to_checksum(sum, &chunk(record)));
        if checksum != run.checksum || !records.iter().map(|it| at.key(it.slot)).eq(run.keys()) {
            return Ok(false);
        }
        let gate = self.group.core().gate.read();
        let shared = source.with_chunks(|chunks| {
            chunks.page(at).filter(|current| Arc::ptr_eq(current, &page)).map(|page| page.share())
        });
        let Some(shared) = shared else { return Ok(false) };
        self.space.change_chunks(|chunks| chunks.put_page(at, shared));
        drop(gate);
        self.note_origin(first, Origin { born: origin.born, base: None });
        self.note_origin(first, run.copy.into());
        self.update_origin(first);
        Ok(true)
    }

    /// Gives a chunk the blocks of `source` that are in `wanted`, or all of them. `None`, without
    /// effect, if one is missing. The chunk was last changed by entry `changed`.
    pub fn inherit(
        &mut self,
        key: ChunkKey,
        changed: u64,
        source: Source,
        wanted: Option<&BlockSet>,
    ) -> Result<Option<InMemoryBlocks>, StoreError> {
        let (space, source_key) = match source {
            Source::Previous => (self.previous_space(key)?, key),
            Source::Base(base) => (self.space.clone(), base),
        };
        let group = self.group.clone();
        let _gate = group.core().gate.read();
        // With this reference, a change of the source's table gives that one another id.
        let found = space.with_chunks(|chunks| {
            let chunk = chunks.get(source_key)?;
            let ledger = &group.core().data.pages.ledger;
            Ok(chunk.inspect(|chunk| _ = ledger.with(|ledger| ledger.reference(chunk.table()))))
        });
        let found: Result<Option<Chunk>, StoreError> = found;
        let Some(chunk) = found? else { return Ok(None) };
        if matches!(source, Source::Previous) {
            self.note_origin(key, Origin { born: chunk.born(), base: None });
        }
        let born = self.origins.get(key.volume).born;
        let birth = matches!(source, Source::Base(_)).then_some(Written::at(born));
        // A shared table may have later stamps, which stay hidden until the chunk changes.
        let latest = birth.unwrap_or(Written::at(chunk.changed()));
        let stamp_max = Some(latest).filter(|latest| Written::at(changed) > *latest);
        let record = Record::of(key, changed, born, chunk.table().clone());
        let Some(plan) = Plan::of(&chunk, wanted, stamp_max)? else {
            return self.space.release_records(&[record]).map(|()| None);
        };
        self.execute(key, record, &plan)?;
        self.update_origin(key);
        let in_memory = chunk.overlay().filter(|(index, _)| wanted.is_none_or(|it| it.has(*index)));
        let copies = in_memory.map(|(index, block)| {
            (index, block.bytes.clone(), birth.unwrap_or_else(|| chunk.written_of(block.written)))
        });
        Ok(Some(copies.collect()))
    }

    /// Takes over the reference of the source's record.
    fn execute(&self, key: ChunkKey, record: Record, plan: &Plan) -> Result<(), StoreError> {
        let changed = record.changed;
        if self.space.with_chunks(|chunks| chunks.get(key))?.is_some() || record.table.len() == 0 {
            let mut blocks = record.table.blocks(&record.table.load()?);
            blocks.retain(|(index, _)| plan.cleared.binary_search(index).is_err());
            self.space.edit(key, changed, |chunk| {
                let all = blocks.iter().chain(&plan.restamped);
                all.for_each(|(index, block)| chunk.adopt(*index, *block));
            })?;
            return self.space.release_records(&[record]);
        }
        let put = |chunks: &mut ChunkMap| chunks.update(key, |place| *place = Some(record));
        self.space.change_chunks(put).transpose()?;
        if plan.cleared.is_empty() && plan.restamped.is_empty() {
            return self.share_page_with_base(PageKey::of(key));
        }
        self.space.edit(key, changed, |chunk| {
            plan.cleared.iter().for_each(|index| chunk.clear(*index));
            plan.restamped.iter().for_each(|(index, block)| chunk.adopt(*index, *block));
        })
    }

    /// Replaces a page with that of the volume's base, if they are equal.
    fn share_page_with_base(&self, at: PageKey) -> Result<(), StoreError> {
        let Origin { born, base: Some(base) } = self.origins.get(at.volume) else { return Ok(()) };
        let replaced = self.space.change_chunks(|chunks| {
            let pages = chunks.page(at).zip(chunks.page(PageKey { volume: base, ..at }));
            let Some((own, base)) = pages.filter(|(own, base)| own.summary() == base.summary())
            else {
                return Ok(None);
            };
            let identity = |it: &Record| (it.slot, it.changed.max(born), it.table.id());
            let is_equal = own.scan()?.iter().map(identity).eq(base.scan()?.iter().map(identity));
            let shared = is_equal.then(|| base.share());
            Ok(shared.and_then(|shared| chunks.put_page(at, shared)))
        });
        let replaced: Result<_, StoreError> = replaced.transpose();
        match replaced?.flatten().map(|page| page.release()).transpose()?.flatten() {
            Some(records) => self.space.release_records(&records),
            None => Ok(()),
        }
    }

    /// Sets blocks of a chunk that was last changed by entry `changed`, or 0 if that is known.
    pub fn set_blocks(
        &self,
        key: ChunkKey,
        changed: u64,
        blocks: &[(u16, TableBlock)],
    ) -> Result<(), StoreError> {
        let changed = if changed > self.origins.get(key.volume).born { changed } else { 0 };
        let _gate = self.core().gate.read();
        self.space.edit(key, changed, |chunk| {
            blocks.iter().for_each(|(index, block)| chunk.adopt(*index, *block));
        })?;
        self.update_origin(key);
        Ok(())
    }

    /// Frees an interrupted transfer's version of a chunk.
    pub fn forget_earlier(&self, key: ChunkKey) -> Result<(), StoreError> {
        if self.earlier.with_chunks(|chunks| chunks.get(key))?.is_none() {
            return Ok(());
        }
        let _gate = self.core().gate.read();
        let removed = self.earlier.change_chunks(|chunks| chunks.update(key, Option::take));
        self.earlier.release_records(removed.transpose()?.flatten().as_slice())
    }

    /// Gives images to those of these chunks that are due. They must be sorted.
    pub fn store_tables(&self, keys: &[ChunkKey]) -> Result<(), StoreError> {
        let listed_max = self.core().options.table_blocks_listed;
        for keys in keys.chunk_by(|one, next| PageKey::of(*one) == PageKey::of(*next)) {
            let _gate = self.core().gate.read();
            let is_selected = |key: ChunkKey| keys.binary_search(&key).is_ok();
            let at = PageKey::of(keys[0]);
            self.space.store_tables(at, is_selected, listed_max, Rewrite::CopyOnWrite)?;
        }
        Ok(())
    }

    /// Marks the group's blocks lost that the chunks so far do not have.
    pub fn lose_replaced(&self) -> Result<(), StoreError> {
        let (own, addr) = (&self.group.inner.space, self.core().data.next_loss());
        let address = |space: &Space, at| space.with_chunks(|it| it.page(at).map(Arc::as_ptr));
        let mut lost = 0;
        for at in own.with_chunks(|chunks| chunks.ordered_pages(|_| true)) {
            if address(own, at) == address(&self.space, at) {
                continue;
            }
            let Some(page) = own.with_chunks(|chunks| chunks.page(at).cloned()) else { continue };
            let keys = Vec::from_iter(page.scan()?.iter().map(|record| at.key(record.slot)));
            drop(page);
            for key in keys {
                lost += self.lose_replaced_of(key, addr)?;
            }
        }
        let freed = ByteSize(lost * BLOCK_SIZE);
        tracing::warn!(%freed, "dropped outdated blocks to make room for a snapshot");
        Ok(())
    }

    fn lose_replaced_of(&self, key: ChunkKey, addr: BlockAddr) -> Result<u64, StoreError> {
        // Index 0: this belongs to no log entry.
        let apply = self.group.begin_apply(0)?;
        let (Some(chunk), kept) = (apply.space().chunk(key)?, self.space.chunk(key)?) else {
            return Ok(0);
        };
        if kept.as_ref().is_some_and(|kept| kept.has_table_of(&chunk)) {
            return Ok(0);
        }
        let kept = kept.as_ref().map(Chunk::open).transpose()?;
        let mut blocks = chunk.open()?.table_blocks();
        blocks.retain(|(index, it)| {
            !it.addr.is_lost() && !kept.as_ref().is_some_and(|kept| kept.has(*index))
        });
        if !blocks.is_empty() {
            apply.space().edit(key, 0, |chunk| {
                blocks
                    .iter()
                    .for_each(|(index, it)| chunk.adopt(*index, TableBlock { addr, ..*it }));
            })?;
        }
        Ok(blocks.len() as u64)
    }

    /// Makes the chunks so far those of an earlier transfer.
    pub fn rewind(&mut self) -> Result<(), StoreError> {
        let older = self.earlier.snapshot();
        for (at, page) in older.pages() {
            self.core().wait_for_memory()?;
            let gate = self.group.core().gate.read();
            let own = self.space.with_chunks(|chunks| chunks.page(at).cloned());
            match own.map(|own| own.scan()).transpose()? {
                None => drop(self.space.change_chunks(|chunks| chunks.put_page(at, page.share()))),
                Some(own) => {
                    let records = page.scan()?;
                    let missing = records.iter().filter(|it| position(&own, it.slot).is_err());
                    missing.cloned().try_for_each(|record| self.add_record(at, record))?;
                }
            }
            drop(gate);
            self.origins.note(at.volume, Origin { born: older.origin(at.volume).born, base: None });
        }
        let origins = std::mem::take(&mut self.origins);
        self.space.change_chunks(|chunks| origins.apply_to(chunks));
        let received = std::mem::replace(&mut self.space, new_space(&self.group));
        let older = std::mem::replace(&mut self.earlier, received);
        self.core().retire(&older);
        Ok(())
    }

    fn add_record(&self, at: PageKey, record: Record) -> Result<(), StoreError> {
        self.core().data.pages.ledger.with(|ledger| ledger.reference(&record.table));
        let key = at.key(record.slot);
        let put = |chunks: &mut ChunkMap| chunks.update(key, |place| *place = Some(record));
        self.space.change_chunks(put).unwrap_or(Ok(()))
    }

    /// The complete snapshot. The caller must retire the space.
    pub fn take(&mut self) -> Arc<Space> {
        // Only the sender's bases are used, since a mixture could have a cycle.
        self.space.change_chunks(|chunks| self.origins.apply_to(chunks));
        std::mem::replace(&mut self.space, self.earlier.clone())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.core().retire(&self.space);
        self.core().retire(&self.earlier);
    }
}

/// How the inherited blocks differ from the source's table, in index order.
#[derive(Default)]
struct Plan {
    cleared: Vec<u16>,
    restamped: Vec<(u16, TableBlock)>,
}

impl Plan {
    /// `None` if the source lacks a wanted block.
    fn of(
        source: &Chunk,
        wanted: Option<&BlockSet>,
        stamp_max: Option<Written>,
    ) -> Result<Option<Self>, StoreError> {
        let mut plan = Self::default();
        let is_whole = |set: &BlockSet| set.len() == 8 * BlockSet::LEN && source.len() == set.len();
        if stamp_max.is_none() && wanted.is_none_or(is_whole) {
            return Ok(Some(plan));
        }
        let is_wanted = |index: u16| wanted.is_none_or(|wanted| wanted.has(index));
        let mut found = source.overlay().filter(|(index, _)| is_wanted(*index)).count();
        for (index, block) in source.open()?.table_blocks() {
            if !is_wanted(index) {
                plan.cleared.push(index);
                continue;
            }
            found += 1;
            if let Some(written) = stamp_max.filter(|stamp_max| block.written > *stamp_max) {
                plan.restamped.push((index, TableBlock { written, ..block }));
            }
        }
        Ok(wanted.is_none_or(|wanted| wanted.len() == found).then_some(plan))
    }
}
