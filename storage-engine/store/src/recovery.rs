//! Crash recovery: rebuilds a store's in-memory state from the last checkpoint and the WAL.

mod load;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
#[cfg(feature = "sim")]
use curve_types::BLOCK_SIZE;
use curve_types::CopysetId;

pub(crate) use self::load::Durable;
use crate::checkpoint::directory::{Directory, GroupImage};
use crate::device::health::Device;
use crate::device::root::Root;
#[cfg(feature = "sim")]
use crate::disk::Disk;
use crate::log::{LogEntry, LogPosition};
use crate::map::alloc::{Allocator, BlockOwner};
use crate::map::chunk_map::{ChunkMap, Page, PageStore};
use crate::space::data::hash_payload;
use crate::wal::capture::{Capture, WalGroup};
use crate::wal::format::{Batch, EntryForm, Found, FoundEntry, PayloadHashes, RawRecord, Record};
use crate::wal::index::{Loc, LogIndex, RecoveredEntry, RelocatedEntries};
use crate::wal::payload;
use crate::wal::ring::Ring;
use crate::wal::scan::{End, scan};
use crate::{StoreError, Superblock};

/// A recovered group.
pub(crate) struct FoundGroup {
    pub log: LogIndex,
    pub applied: Option<LogPosition>,
    pub state: Bytes,
    pub chunks: ChunkMap,
}

/// The result of recovery.
pub(crate) struct Recovery {
    pub groups: BTreeMap<CopysetId, FoundGroup>,
    /// Pages that the checkpoint lists as dropped, and those of groups that were removed after it.
    pub dropped: Vec<Arc<Page>>,
    pub alloc: Allocator,
    /// Greater than the sequence number of every lost block.
    pub losses: u32,
    pub end: End,
    /// False if the WAL is half full and nothing was written since the last open, not even in part.
    /// That generation then continues, so that a crash loop cannot fill the WAL with `Record::Open`.
    pub starts_generation: bool,
    /// Purges that recovery has made, and that the open must record before their space is reused.
    pub purges: Vec<(CopysetId, LogPosition)>,
    /// The state from which the WAL writer resumes.
    pub next: Capture,
}

pub(crate) fn recover(
    superblock: &Superblock,
    root: &Root,
    ring: &Ring,
    store: &Arc<PageStore>,
    verifies: bool,
) -> Result<(Recovery, Durable), StoreError> {
    let (directory, durable) = load::load(superblock, root, store, verifies)?;
    let (replay, device) = (RefCell::new(Replay::new(root, directory, store)?), &store.device);
    let whole =
        |batch: &Batch<'_>| payloads_are_intact(device, superblock, &replay.borrow(), batch);
    let end = scan(ring, superblock.salt(), root, whole, |batch, at, len, record| {
        replay.borrow_mut().on_record(Loc { batch, at, len }, record)
    })?;
    let is_half_full = end.lsn - root.tail_lsn >= ring.len / 2;
    Ok((replay.into_inner().finish(end, is_half_full)?, durable))
}

/// Whether the payloads that were placed with this batch have all reached the disk.
fn payloads_are_intact(
    device: &Device,
    superblock: &Superblock,
    replay: &Replay,
    batch: &Batch<'_>,
) -> Result<bool, StoreError> {
    let layout = &superblock.layout;
    let mut hashes = PayloadHashes::default();
    let mut readable = Ok(());
    for (_, _, record) in &batch.records {
        let Ok(Found::Entry(entry)) = record.decode() else { continue };
        // The payload of a copy was written with an earlier batch and cannot be torn.
        let is_copy = entry.form == EntryForm::Relocated
            || (batch.payloads_hash.is_none() && replay.holds(record.group, &entry));
        let Some(blocks) = entry.blocks.filter(|_| !is_copy) else { continue };
        if blocks.iter().any(|addr| u64::from(addr.block) >= layout.data_blocks) {
            return Ok(false);
        }
        match hash_payload(device, layout.data_offset, &blocks) {
            Ok(Some(hash)) => hashes.push(hash),
            Ok(None) => return Ok(false),
            // Another payload may still show that the batch is torn.
            Err(error @ StoreError::Corrupt { .. }) => readable = Err(error),
            Err(error) => return Err(error),
        }
    }
    readable.map(|()| batch.payloads_hash.is_none_or(|expected| expected == hashes.combined()))
}

/// Device offsets of the payloads of the last batch, if no mark covers it. Recovery treats a
/// checksum mismatch there as a torn, unacknowledged write.
#[cfg(feature = "sim")]
pub fn unmarked_payloads(disk: Arc<dyn Disk>) -> Result<Vec<u64>, StoreError> {
    let superblock = crate::device::superblock::load(&*disk)?;
    let root = crate::device::root::load(&*disk, &superblock)?;
    let ring = Ring::of(Arc::new(Device::new(disk)), &superblock.layout);
    let mut found = Vec::new();
    let note = |batch: &Batch<'_>| {
        for (_, _, record) in &batch.records {
            let Ok(Found::Entry(entry)) = record.decode() else { continue };
            for addr in entry.blocks.iter().flat_map(|blocks| blocks.iter()) {
                found.push(superblock.layout.data_offset + u64::from(addr.block) * BLOCK_SIZE);
            }
        }
        Ok(true)
    };
    scan(&ring, superblock.salt(), &root, note, |_, _, _, _| Ok(()))?;
    Ok(found)
}

/// Device offsets of the blocks of the last batch, where bit rot looks like a torn write.
#[cfg(feature = "sim")]
pub fn last_batch_blocks(disk: Arc<dyn Disk>) -> Result<Vec<u64>, StoreError> {
    let superblock = crate::device::superblock::load(&*disk)?;
    let root = crate::device::root::load(&*disk, &superblock)?;
    let ring = Ring::of(Arc::new(Device::new(disk)), &superblock.layout);
    let end = scan(&ring, superblock.salt(), &root, |_| Ok(true), |_, _, _, _| Ok(()))?;
    Ok((end.last_lsn..end.lsn).step_by(BLOCK_SIZE as usize).map(|lsn| ring.place(lsn).0).collect())
}

struct Replay {
    store: Arc<PageStore>,
    checkpoint_lsn: u64,
    groups: BTreeMap<CopysetId, FoundGroup>,
    /// Versions up to 0.3.0 can relocate a whole log, with ordinary entry records. For each group,
    /// these are the copies so far of such a relocation whose first originals are before the tail.
    copies: BTreeMap<CopysetId, Vec<RecoveredEntry>>,
    /// These come in any order, so they are merged into the logs only at the end.
    relocated: BTreeMap<CopysetId, RelocatedEntries>,
    dropped: Vec<Arc<Page>>,
    alloc: Allocator,
    losses: u32,
    wal: Capture,
    /// Position of the last batch that had a record other than `Record::Open`.
    last_change: Option<u64>,
    /// Position of the last batch that had a `Record::Open`.
    last_open: Option<u64>,
}

impl Replay {
    /// The ledger must have the counts of the checkpoint.
    fn new(root: &Root, directory: Directory, store: &Arc<PageStore>) -> Result<Self, StoreError> {
        let alloc = store.ledger.with(|ledger| {
            store.images.restore(ledger.images_in_use());
            Allocator::with_tables(store.areas.data_blocks as u32, ledger.data_in_use())
        });
        let mut replay = Self {
            store: store.clone(),
            checkpoint_lsn: root.checkpoint_lsn,
            groups: BTreeMap::new(),
            copies: BTreeMap::new(),
            relocated: BTreeMap::new(),
            dropped: directory.dropped,
            alloc,
            losses: directory.losses,
            wal: Capture::default(),
            last_change: None,
            last_open: None,
        };
        for GroupImage { id, meta, chunks, .. } in directory.groups {
            let wal = WalGroup {
                vote: meta.vote,
                last_purged: meta.last_purged,
                lost: meta.lost,
                first_lsn: meta.first_lsn,
            };
            let mut log = LogIndex::recovered(meta.vote, meta.lost, meta.applied);
            meta.last_purged.into_iter().for_each(|purged| log.purge_recovered(purged));
            let found = FoundGroup { log, applied: meta.applied, state: meta.state, chunks };
            replay.wal.groups.insert(id, wal);
            if replay.groups.insert(id, found).is_some() {
                return Err(StoreError::corrupt(format!("the checkpoint has copyset {id} twice")));
            }
        }
        Ok(replay)
    }

    /// Whether the entry repeats one that was already recovered; see `copies`.
    fn holds(&self, id: CopysetId, entry: &FoundEntry) -> bool {
        let found = self.groups.get(&id);
        found.is_some_and(|it| it.log.holds_placed(entry.position, entry.blocks.as_ref()))
    }

    fn on_record(&mut self, loc: Loc, record: &RawRecord<'_>) -> Result<(), StoreError> {
        let id = record.group;
        // The checksum is valid, so a decoding error means a newer format.
        let found = record.decode().map_err(|why| {
            let (kind, at) = (record.kind, loc.start());
            StoreError::newer_format(format!("WAL record of kind {kind} at {at}: {}", why.0))
        })?;
        match found {
            Found::Record(Record::Open { .. }) => {
                self.last_open = Some(loc.batch);
                // A crash has interrupted these relocations.
                self.copies.clear();
            }
            _ => self.last_change = Some(loc.batch),
        }
        match found {
            Found::Entry(entry) => {
                // Cache it, since the host is about to read it. Inline payloads are too large.
                let head = match entry.blocks {
                    Some(_) => record.entry().ok().zip(payload::placeholder(entry.payload_len())),
                    None => None,
                };
                let cached = head.map(|(entry, payload)| LogEntry { payload, ..entry });
                let (position, len) = (entry.position, entry.len());
                let blocks = entry.blocks;
                let recovered = RecoveredEntry { position, len, loc, cached, blocks, spill: None };
                match entry.form {
                    EntryForm::Ordinary => self.on_entry(id, recovered),
                    EntryForm::Relocated => self.on_relocated(id, recovered),
                }
            }
            Found::Spill(position, spill) => {
                let (len, spill) = (spill.entry_len(), Some(Arc::new(spill)));
                let entry =
                    RecoveredEntry { position, len, loc, cached: None, blocks: None, spill };
                self.on_relocated(id, entry);
            }
            Found::Record(record) => self.on_change(id, &record, loc.start()),
        }
        Ok(())
    }

    /// The group's log, if a record at `lsn` belongs to it.
    fn log_at(&mut self, id: CopysetId, lsn: u64) -> Option<&mut LogIndex> {
        let known = self.wal.groups.get(&id)?;
        let found = self.groups.get_mut(&id)?;
        (lsn >= known.first_lsn).then_some(&mut found.log)
    }

    fn on_entry(&mut self, id: CopysetId, entry: RecoveredEntry) {
        let position = entry.position;
        let purged = self.wal.groups.get(&id).and_then(|known| known.last_purged);
        let is_copying = self.copies.contains_key(&id);
        let Some(log) = self.log_at(id, entry.loc.start()) else { return };
        let state = log.state();
        if state.last_purged.is_some_and(|purged| position.index <= purged.index) {
            return;
        }
        let is_earlier = state.last.is_some_and(|last| position.index < last.index);
        if is_copying || (is_earlier && !log.has_index(position.index)) {
            return self.on_copy(id, entry);
        }
        if log.holds_placed(position, entry.blocks.as_ref()) {
            // A relocated duplicate: the tail has not passed the original yet.
            return;
        }
        match log.next_index() {
            Some(next) if position.index < next => {
                log.truncate_after(position.index.checked_sub(1));
            }
            // The log was purged past its end, as after an install, and restarts here.
            Some(next)
                if position.index > next
                    && purged.is_some_and(|purged| purged.index + 1 == position.index) =>
            {
                log.truncate_after(None);
            }
            _ => {}
        }
        log.push_recovered(entry);
    }

    /// The copies replace the log only once they reach its end. If a crash interrupted them, the
    /// tail has passed only purged originals, and the remaining ones are the log.
    fn on_copy(&mut self, id: CopysetId, entry: RecoveredEntry) {
        let Some(FoundGroup { log, .. }) = self.groups.get_mut(&id) else { return };
        let is_last = log.state().last.is_none_or(|last| last.index <= entry.position.index);
        let mut copies = self.copies.remove(&id).unwrap_or_default();
        copies.push(entry);
        if !is_last {
            self.copies.insert(id, copies);
            return;
        }
        log.truncate_after(copies[0].position.index.checked_sub(1));
        copies.into_iter().for_each(|copy| log.push_recovered(copy));
    }

    fn on_relocated(&mut self, id: CopysetId, entry: RecoveredEntry) {
        if self.log_at(id, entry.loc.start()).is_some() {
            self.relocated.entry(id).or_default().insert(entry.position.index, entry);
        }
    }

    fn on_change(&mut self, id: CopysetId, record: &Record, lsn: u64) {
        if let Some(log) = self.log_at(id, lsn) {
            match record {
                Record::Truncate(kept) => {
                    log.truncate_after(*kept);
                    if let Some(relocated) = self.relocated.get_mut(&id) {
                        relocated.split_off(&kept.map_or(0, |kept| kept.saturating_add(1)));
                    }
                }
                Record::Purge(upto) => log.purge_recovered(*upto),
                Record::Committed(upto) => {
                    log.committed = Some(*upto);
                    log.recorded_commit = log.committed;
                }
                _ => {}
            }
        }
        if lsn < self.checkpoint_lsn {
            return;
        }
        self.wal.remember(id, record, lsn);
        match record {
            Record::Vote(vote) => {
                if let Some(found) = self.groups.get_mut(&id) {
                    found.log.vote = Some(*vote);
                }
            }
            Record::Lost { upto, .. } => {
                if let Some(found) = self.groups.get_mut(&id) {
                    found.log.lose(*upto);
                }
            }
            Record::RemoveGroup => self.remove(id),
            Record::CreateGroup => {
                self.remove(id);
                let fresh = FoundGroup {
                    log: LogIndex::default(),
                    applied: None,
                    state: Bytes::new(),
                    chunks: ChunkMap::new(&self.store),
                };
                self.groups.insert(id, fresh);
            }
            _ => {}
        }
    }

    fn remove(&mut self, id: CopysetId) {
        self.relocated.remove(&id);
        if let Some(mut found) = self.groups.remove(&id) {
            self.dropped.append(&mut found.chunks.remove_all().pages);
        }
    }

    fn finish(mut self, end: End, is_half_full: bool) -> Result<Recovery, StoreError> {
        let mut purges = Vec::new();
        for (id, found) in &mut self.groups {
            let purged = self.wal.groups.get(id).and_then(|known| known.last_purged);
            let relocated = self.relocated.remove(id).unwrap_or_default();
            found.log.merge_relocated(relocated).map_err(|why| {
                StoreError::corrupt(format!("the log of copyset {id} is inconsistent: {why}"))
            })?;
            let unrecorded = found.log.finish_recovery(purged).map_err(|why| {
                StoreError::corrupt(format!("the log of copyset {id} has a gap: {why}"))
            })?;
            purges.extend(unrecorded.map(|upto| (*id, upto)));
            // Entries dropped during replay own no blocks: only surviving payloads are claimed.
            drop(found.log.take_freed());
            let alloc = &mut self.alloc;
            let mut addrs = found.log.payloads().flat_map(|blocks| blocks.iter());
            if let Some(addr) = addrs.find(|addr| !alloc.claim(addr.block, BlockOwner::Log)) {
                let block = addr.block;
                return Err(StoreError::corrupt(format!(
                    "the log of copyset {id} refers to block {block}, which is out of range or \
                     used by another entry"
                )));
            }
            let spills = found.log.retained().filter_map(|slot| slot.spill.as_ref());
            spills.for_each(|spill| spill.count_in(alloc));
        }
        let is_unchanged = !end.is_torn && self.last_open > self.last_change;
        let starts_generation = !(is_unchanged && is_half_full);
        let next = Capture {
            lsn: end.lsn,
            last_lsn: end.last_lsn,
            seq: end.seq,
            generation: end.generation + u64::from(starts_generation),
            groups: std::mem::take(&mut self.wal.groups),
        };
        let Self { groups, dropped, alloc, losses, .. } = self;
        Ok(Recovery { groups, dropped, alloc, losses, end, starts_generation, purges, next })
    }
}

#[cfg(test)]
mod tests;
