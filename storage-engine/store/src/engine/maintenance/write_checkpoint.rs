//! Writes checkpoints, and migrates a device from format 0 to format 1.
//!
//! The first checkpoint of format 1 is the migration. It writes only to the free part of the
//! checkpoint slots, and needs no data block. Until its root is durable, an open finds format 0.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use curve_types::ByteSize;

use super::capture::{Source, capture_dropped, capture_groups};
use super::flush::{Flusher, barrier};
use crate::StoreError;
use crate::checkpoint::directory::{Directory, GroupImage, Placed};
use crate::checkpoint::format_0::Writer;
use crate::device::blob_addr::BlobAddr;
use crate::device::frames::slot_offset;
use crate::device::root::Root;
use crate::device::superblock;
use crate::engine::core::{Core, PendingInstall};
use crate::map::blobs::BlobWriter;
use crate::map::chunk::Chunk;
use crate::map::chunk_map::encode_page;
use crate::map::ledger::Segment;
use crate::map::table::{Table, TableBlock};
use crate::recovery::Durable;
use crate::space::DirtyBlock;
use crate::wal::capture::Capture;

/// How long the gate may keep all applies waiting for one slow apply, such as a split. They then
/// run for as long before the next attempt.
const GATE_WAIT: Duration = Duration::from_millis(200);
/// A checkpoint is due when blobs have taken 1/`AREA_PART` of a slot since the last one.
const AREA_PART: u64 = 8;
/// Bytes of the directory for each owner of a page, if each volume has only one.
const OWNER_LEN_MAX: u64 = 64;

/// The state of the store at one instant.
struct CapturedState {
    start: Capture,
    tick: u64,
    directory: Directory,
    /// For each group of `directory`.
    sources: Vec<Source>,
    segments: Vec<Segment>,
    dead_images: Vec<u32>,
}

pub(super) struct Checkpointer {
    core: Arc<Core>,
    durable: Durable,
    /// Set from the start of the migration on. No checkpoint of format 0 may follow.
    writes_pages: bool,
}

impl Checkpointer {
    pub fn new(core: Arc<Core>, durable: Durable) -> Self {
        Self { writes_pages: core.root().directory.is_some(), core, durable }
    }

    /// Whether pages stored since the last checkpoint keep too many replaced ones from being freed.
    pub fn is_area_filling(&self) -> bool {
        let before = self.core.checkpoint_bytes.load(Ordering::Relaxed);
        let slot_len = self.core.superblock.layout.slot_len;
        self.core.data.pages.blobs.used_bytes() > before + slot_len / AREA_PART
    }

    /// Writes a checkpoint of all groups, which also commits `installs`.
    pub fn checkpoint(
        &mut self,
        flusher: &mut Flusher,
        installs: &mut Vec<PendingInstall>,
    ) -> Result<(), StoreError> {
        let core = self.core.clone();
        // Otherwise their tables would be stored as long lists, and then once more.
        if !core.data.is_scarce() {
            flusher.flush()?;
        }
        flusher.store_tables()?;
        if !self.writes_pages && core.may_migrate.load(Ordering::Relaxed) {
            self.begin_migration()?;
        }
        let CapturedState { start, tick, mut directory, sources, segments, dead_images } =
            self.capture_state(flusher, installs)?;
        place_overlays(flusher, &mut directory.groups, &sources)?;
        // Computed before the barrier: entries without a WAL location will get one after `start`.
        let tail_lsn = tail_of(&directory.groups, &sources, start.lsn);
        let end = barrier(&core)?;
        let mut root = Root {
            checkpoint_seq: core.root().checkpoint_seq + 1,
            checkpoint_lsn: start.lsn,
            tail_lsn,
            ..Root::default()
        };
        let mut blobs = Vec::new();
        if self.writes_pages {
            self.write_counts_and_pages(flusher, &mut directory, segments)?;
            let last;
            (last, blobs) = directory.write(&core.data.pages)?;
            root.directory = Some(last);
        } else {
            (root.frames, root.frames_crc) = self.write_frames(root.checkpoint_seq, &directory)?;
        }
        core.device.sync("sync checkpoint")?;
        core.write_root(&end, |_| root)?;
        self.durable._blobs = blobs;
        for (image, Source { group, .. }) in directory.groups.into_iter().zip(sources) {
            if !installs.iter().any(|install| Arc::ptr_eq(&install.group, &group)) {
                group.checkpointed(&core, image.meta.applied);
            }
            group.release_children(&core, start.lsn);
        }
        drop(directory.dropped);
        self.note_durable(dead_images);
        installs.drain(..).for_each(|install| self.install(install));
        flusher.checkpointed(tick);
        Ok(())
    }

    /// Frees the metadata that only earlier checkpoints had.
    fn note_durable(&self, dead_images: Vec<u32>) {
        let store = &self.core.data.pages;
        store.images.release(dead_images);
        store.blobs.rewind();
        let len = self.core.root().frames_len().max(store.blobs.used_bytes());
        self.core.checkpoint_bytes.store(len, Ordering::Relaxed);
        if self.writes_pages && !self.core.device.is_paged() {
            self.core.device.set_paged();
            tracing::info!("migrated the device to format 1");
        }
    }

    /// Does nothing if the pages would leave too little space. Format 0 stores a table that
    /// several pages have only once, and does not round pages up to blocks.
    fn begin_migration(&mut self) -> Result<(), StoreError> {
        let (superblock, store) = (&self.core.superblock, &self.core.data.pages);
        let all = Directory { dropped: capture_dropped(&self.core, &[]), ..Directory::default() };
        let mut needed = store.ledger.with(|ledger| 2 * ledger.memory());
        needed += all.dropped.len() as u64 * OWNER_LEN_MAX;
        for page in all.distinct_pages() {
            needed += BlobAddr::stored_len(encode_page(&page.scan()?).len());
        }
        let room = superblock.layout.slot_len / 8 * 5;
        let root = self.core.root();
        if needed > room.max(root.frames_len()) {
            let (needed, room) = (ByteSize(needed), ByteSize(room));
            tracing::warn!(%needed, %room, "too many chunk tables for format 1; delete snapshots");
            return Ok(());
        }
        superblock::raise_format(self.core.device.disk(), superblock)?;
        let frames = slot_offset(superblock, root.checkpoint_seq);
        let reserved = store.blobs.reserve(frames..frames + root.frames_len());
        self.durable._blobs = vec![reserved.expect("format 0 has no blobs")];
        self.writes_pages = true;
        Ok(())
    }

    fn capture_state(
        &mut self,
        flusher: &Flusher,
        installs: &[PendingInstall],
    ) -> Result<CapturedState, StoreError> {
        let (core, store) = (&self.core, &self.core.data.pages);
        loop {
            let start = barrier(core)?;
            // Format 0 stores no counts, so its groups need not be captured at one instant.
            let gate = self.writes_pages.then(|| core.gate.try_write_for(GATE_WAIT));
            if matches!(gate, Some(None)) {
                flusher.flush_if_due()?;
                std::thread::sleep(GATE_WAIT);
                continue;
            }
            let tick = core.data.pin_tick();
            let captured = capture_groups(core, &start, installs)?;
            let mut groups = captured.iter().map(|(_, source)| source.group.children());
            if groups
                .any(|children| children.iter().any(|it| start.groups.contains_key(&it.group.id)))
            {
                // Start over: recovery must not find the removal of an earlier group with the
                // child's id after `start`.
                continue;
            }
            // The captured pages keep their images alive.
            let dead_images = store.images.take_dead();
            let (mut directory, mut segments) = (Directory::default(), Vec::new());
            if self.writes_pages {
                directory.dropped = capture_dropped(core, &captured);
                directory.losses = core.data.losses.load(Ordering::Relaxed);
                segments = store.ledger.with(|ledger| self.durable.ledger.take_segments(ledger));
            }
            drop(gate);
            let sources;
            (directory.groups, sources) = captured.into_iter().unzip();
            return Ok(CapturedState { start, tick, directory, sources, segments, dead_images });
        }
    }

    fn write_counts_and_pages(
        &mut self,
        flusher: &Flusher,
        directory: &mut Directory,
        segments: Vec<Segment>,
    ) -> Result<(), StoreError> {
        let store = &self.core.data.pages;
        let mut writer = BlobWriter::new(&store.blobs);
        let blobs: Result<Vec<_>, _> = segments.iter().map(|it| writer.add(&it.bytes)).collect();
        store.note_written(writer.flush()?);
        self.durable.ledger.push(segments.into_iter().zip(blobs?));
        directory.segments = self.durable.ledger.blobs().cloned().collect();
        let dirty = directory.pages().filter(|page| page.blob().is_none()).cloned();
        store.write_pages(dirty, || flusher.flush_if_room())
    }

    fn write_frames(&self, seq: u64, directory: &Directory) -> Result<(u32, u32), StoreError> {
        let mut writer = Writer::new(self.core.device.disk(), &self.core.superblock, seq);
        // The writer identifies tables by address, so these must live until it finishes.
        let mut completed = Vec::new();
        writer.group_count(directory.groups.len());
        for GroupImage { id, meta, chunks, placed } in &directory.groups {
            writer.group(*id, meta, chunks.len());
            let mut placed = placed.chunk_by(|one, next| one.key == next.key).peekable();
            for (at, _) in chunks.pages() {
                for (key, mut chunk) in chunks.scan(at)? {
                    if let Some(blocks) = placed.next_if(|blocks| blocks[0].key == key) {
                        chunk = with_placed(&chunk, blocks)?;
                        completed.push(chunk.table().clone());
                    }
                    writer.chunk(key, &chunk);
                }
            }
        }
        self.core.data.pages.note_written(writer.written());
        writer.finish()
    }

    /// Applies an install in memory, after the checkpoint that contains it is durable.
    fn install(&self, install: PendingInstall) {
        let PendingInstall { group, staged, applied, state, done } = install;
        let is_installed = {
            let _excluded = group.lock_apply();
            group.install(&staged, applied, state)
        };
        self.core.retire(&staged);
        // Record the new log base in the WAL, so that the next checkpoint agrees with it.
        let rebased = match is_installed {
            true => group.rebase(&self.core, applied),
            false => Err(StoreError::NoGroup(group.id)),
        };
        done(rebased.map_err(|error| match error {
            StoreError::NoGroup(_) => error,
            other => self.core.device.fail(other),
        }));
    }
}

/// Flushes the overlay blocks that were captured, and notes their addresses.
fn place_overlays(
    flusher: &Flusher,
    groups: &mut [GroupImage],
    sources: &[Source],
) -> Result<(), StoreError> {
    let dirty: Vec<_> = groups.iter().map(|it| DirtyBlock::all(it.chunks.overlays())).collect();
    flusher.await_payloads(dirty.iter().flatten())?;
    for ((group, source), blocks) in groups.iter_mut().zip(sources).zip(dirty) {
        flusher.write_blocks(&source.space, blocks, |written| {
            group.placed.extend(written.iter().map(|(dirty, addr)| Placed {
                key: dirty.key,
                index: dirty.index,
                block: TableBlock { addr: *addr, written: dirty.block.written },
            }));
        })?;
    }
    Ok(())
}

/// The chunk with its overlay blocks in its table.
fn with_placed(chunk: &Chunk, blocks: &[Placed]) -> Result<Chunk, StoreError> {
    let mut table = Table::clone(chunk.table());
    let loaded = table.load()?;
    blocks.iter().for_each(|placed| _ = table.set(&loaded, placed.index, Some(placed.block)));
    Ok(Chunk::new(Arc::new(table), None, chunk.changed(), chunk.origin()))
}

/// First WAL position that a recovery from this checkpoint needs.
fn tail_of(groups: &[GroupImage], sources: &[Source], start: u64) -> u64 {
    let needed = groups.iter().zip(sources).filter_map(|(image, source)| {
        source.group.log().tail(Some(image.meta.applied)).filter(|_| !source.log_replaced)
    });
    needed.fold(start, u64::min)
}
