//! Loads the checkpoint that a root names, in either format, and the reference counts that go with
//! it.

use std::sync::Arc;

use crate::checkpoint::directory::{Directory, GroupImage};
use crate::checkpoint::{ReadError, count_blocks};
use crate::codec::Malformed;
use crate::device::root::Root;
use crate::device::superblock::Areas;
use crate::device::suspect;
use crate::map::blobs::Blob;
use crate::map::chunk_map::PageStore;
use crate::map::ledger::{Ledger, LedgerLog};
use crate::{StoreError, Superblock, legacy};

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
        None => {
            legacy::read_frames(superblock, root, store).map(|found| (found, Durable::default()))
        }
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
