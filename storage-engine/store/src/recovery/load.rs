//! Loads the checkpoint that a root names, in either format, and the reference counts that go with
//! it.

use std::collections::HashMap;
use std::sync::Arc;

use crate::checkpoint::directory::{Directory, GroupImage};
use crate::checkpoint::format_0::{self, ReadError};
use crate::codec::{Get, Malformed};
use crate::device::root::Root;
use crate::device::suspect;
use crate::map::blobs::Blob;
use crate::map::chunk_map::PageStore;
use crate::map::images::Sweep;
use crate::map::ledger::{Areas, Ledger, LedgerLog};
use crate::map::table::Table;
use crate::{StoreError, Superblock};

/// The blobs of the newest durable checkpoint. Both are empty in format 0.
#[derive(Default)]
pub(crate) struct Durable {
    pub ledger: LedgerLog,
    /// Only kept from being freed.
    pub _blobs: Vec<Arc<Blob>>,
}

/// With `verifies`, format 1 reads all pages and images as format 0 does.
pub(super) fn load(
    superblock: &Superblock,
    root: &Root,
    store: &Arc<PageStore>,
    verifies: bool,
) -> Result<(Directory, Durable), StoreError> {
    let loaded = match &root.directory {
        None => read_frames(superblock, root, store).map(|found| (found, Durable::default())),
        Some(last) => Directory::read(last, store).and_then(|(mut directory, blobs)| {
            let ledger = load_ledger(&directory, store, superblock.counted_areas(root), verifies)?;
            directory.groups.iter_mut().try_for_each(adopt_placed)?;
            Ok((directory, Durable { ledger, _blobs: blobs }))
        }),
    };
    loaded.map_err(|error| match error {
        ReadError::Store(error) => error,
        ReadError::Malformed(why) => {
            let seq = root.checkpoint_seq;
            StoreError::corrupt(format!("checkpoint {seq} is unreadable: {}", why.0))
        }
    })
}

fn read_frames(
    superblock: &Superblock,
    root: &Root,
    store: &Arc<PageStore>,
) -> Result<Directory, ReadError> {
    let mut reader = format_0::Reader::new(store.device.disk(), superblock, root, store)?;
    let groups = read_groups(&mut reader).map_err(|error| reader.classify(error))?;
    check_images(&reader.tables)?;
    let losses = store.ledger.with(|ledger| {
        reader.tables.iter().for_each(|table| _ = ledger.unreference_table(table.id()));
        count_blocks(reader.tables.iter().collect(), store, ledger)
    })?;
    Ok(Directory { losses, groups, ..Directory::default() })
}

fn read_groups(reader: &mut format_0::Reader<'_>) -> Result<Vec<GroupImage>, ReadError> {
    let mut groups = Vec::new();
    for _ in 0..reader.u32()? {
        let (id, meta) = reader.group()?;
        groups.push(GroupImage { id, meta, chunks: reader.chunks()?, placed: Vec::new() });
    }
    reader.finish().map(|()| groups)
}

fn check_images(tables: &[Arc<Table>]) -> Result<(), Malformed> {
    let mut users = HashMap::new();
    for image in tables.iter().filter_map(|table| table.image()) {
        for (nth, place) in image.places().iter().enumerate() {
            let user = (image.places()[0], nth);
            if *users.entry(*place).or_insert(user) != user {
                return Err(Malformed("two table images overlap"));
            }
        }
    }
    Ok(())
}

/// Validates the tables and references their blocks. Returns a number that is greater than the
/// sequence number of every lost block.
fn count_blocks(
    mut tables: Vec<&Arc<Table>>,
    store: &PageStore,
    ledger: &mut Ledger,
) -> Result<u32, ReadError> {
    tables.sort_unstable_by_key(|table| table.first_place());
    let mut sweep = Sweep::over(tables.iter().filter_map(|table| table.image()));
    let mut losses: u32 = 1;
    for table in tables {
        let blocks = table.blocks(&sweep.load(table)?);
        if blocks.len() != table.len() {
            return Err(Malformed("a chunk's block count does not match its table").into());
        }
        let addrs = || blocks.iter().map(|(_, block)| block.addr);
        let lost = addrs().filter(|addr| addr.is_lost());
        losses = lost.map(|addr| addr.crc.wrapping_add(1)).fold(losses, u32::max);
        let on_device = || addrs().filter(|addr| !addr.is_lost()).map(|addr| addr.block);
        if on_device().any(|block| u64::from(block) >= store.areas.data_blocks) {
            return Err(Malformed("a device block is out of range").into());
        }
        ledger.reference_blocks(on_device());
    }
    Ok(losses)
}

/// The pages are the truth: counts that are unreadable or suspect are derived from them again.
fn load_ledger(
    directory: &Directory,
    store: &PageStore,
    stored_for: Areas,
    verifies: bool,
) -> Result<LedgerLog, ReadError> {
    let is_suspect = suspect::is_set(store.device.disk());
    let log = store.ledger.with(|ledger| {
        *ledger = Ledger::new(stored_for);
        let log = LedgerLog::load(&directory.segments, ledger);
        if ledger.widen(store.areas) { log.map(|_| LedgerLog::default()) } else { log }
    });
    match &log {
        Ok(_) if !is_suspect && !verifies => return Ok(log?),
        Ok(_) => tracing::info!("verifying all chunk tables, which can take minutes"),
        Err(error) => tracing::error!(%error, "counting all references again"),
    }
    let mut counted = Ledger::new(store.areas);
    for page in directory.distinct_pages() {
        let records = page.scan()?;
        let tables = records.iter().map(|record| &record.table);
        let new = tables.filter(|table| counted.reference(table)).collect();
        count_blocks(new, store, &mut counted)?;
    }
    let is_right = store.ledger.with(|ledger| ledger.has_same_counts(&mut counted));
    match log {
        Ok(log) if is_right => {
            if is_suspect {
                suspect::set(store.device.disk(), false)?;
            }
            return Ok(log);
        }
        Ok(_) => {
            debug_assert!(false, "the stored reference counts are wrong");
            tracing::error!("the stored reference counts were wrong, and are replaced");
        }
        Err(_) => {}
    }
    // The mark stays until an open finds the right counts, which the next checkpoint stores.
    store.ledger.with(|ledger| *ledger = counted);
    Ok(LedgerLog::default())
}

fn adopt_placed(group: &mut GroupImage) -> Result<(), ReadError> {
    let placed = std::mem::take(&mut group.placed);
    for blocks in placed.chunk_by(|one, next| one.key == next.key) {
        let effect = group.chunks.edit(blocks[0].key, 0, |chunk| {
            blocks.iter().for_each(|placed| chunk.adopt(placed.index, placed.block));
        })?;
        if !effect.freed.is_empty() {
            return Err(Malformed("an overlay block is also in its table").into());
        }
    }
    Ok(())
}
