//! Gives images to the tables that have many changes. This keeps pages small, and lets the cache
//! hold single tables.

use std::sync::Arc;

use curve_types::ChunkKey;

use super::Space;
use crate::StoreError;
use crate::map::chunk_map::{PageKey, Record};
use crate::map::images::{Content, ImageWriter, Sweep};
use crate::map::table::{Table, TableBlock};

/// A table gets a new image once it has one change per this many blocks.
const BLOCKS_PER_CHANGE: usize = 4;
/// An image takes at least one block, so a table stays a list until it has this many times the
/// blocks that may be listed as changes.
const IMAGE_BLOCKS_PER_LISTED: usize = 2;

/// How a page gets its new tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rewrite {
    /// For all of its owners, if it is dirty. Only for the maintenance thread between checkpoints.
    InPlace,
    /// Like any other change, unless it is shared.
    CopyOnWrite,
}

/// Whether a quarter of the table's blocks, or `listed_max`, differ from its image.
fn is_due(table: &Table, listed_max: usize) -> bool {
    let changes_max = table.len().div_ceil(BLOCKS_PER_CHANGE).min(listed_max).max(1);
    let may_have_image = table.image().is_some() || deserves_image(table, listed_max);
    may_have_image && table.changes().len() >= changes_max
}

fn deserves_image(table: &Table, listed_max: usize) -> bool {
    table.len() >= IMAGE_BLOCKS_PER_LISTED * listed_max.max(1)
}

/// A table with the same blocks and fewer changes: a delta against the image of `base`, a list, or
/// a new image. None if the image area is full.
fn shortened(
    old: &Table,
    base: Option<&Table>,
    blocks: Vec<(u16, TableBlock)>,
    listed_max: usize,
    images: &mut ImageWriter<'_>,
) -> Result<Option<Table>, StoreError> {
    let related = base.map(|base| base.relate(&blocks)).transpose()?.flatten();
    if let Some(related) = related.filter(|related| !is_due(related, listed_max)) {
        return Ok(Some(related));
    }
    if deserves_image(old, listed_max)
        && let Some(image) = images.add(Content::long(&blocks))?
    {
        return Ok(Some(Table::on_image((image, 0), Vec::new(), blocks.len() as u16)));
    }
    let frees_image = old.image().is_some() && blocks.len() <= old.changes().len();
    Ok((frees_image || !deserves_image(old, listed_max)).then(|| Table::listed(blocks)))
}

impl Space {
    /// Shortens the selected tables of a page that are due. Those of the volume's base should have
    /// been shortened first. The tables may change meanwhile.
    pub fn store_tables(
        &self,
        at: PageKey,
        is_selected: impl Fn(ChunkKey) -> bool,
        listed_max: usize,
        rewrite: Rewrite,
    ) -> Result<(), StoreError> {
        let (page, origin) = self.with_chunks(|it| (it.page(at).cloned(), it.origin(at.volume)));
        let Some(records) = page.map(|page| page.scan()).transpose()? else { return Ok(()) };
        let store = &self.data.pages;
        let is_hopeless = |table: &Table| {
            let is_shorter_listed = table.image().is_some() && table.len() <= table.changes().len();
            origin.base.is_none() && !is_shorter_listed && store.images.is_full()
        };
        let is_wanted = |it: &&Record| {
            is_due(&it.table, listed_max) && is_selected(at.key(it.slot)) && !is_hopeless(&it.table)
        };
        let mut due: Vec<Record> = records.iter().filter(is_wanted).cloned().collect();
        drop(records);
        if due.is_empty() {
            return Ok(());
        }
        due.sort_by_key(|record| record.table.first_place());
        let mut sweep = Sweep::over(due.iter().filter_map(|record| record.table.image()));
        let (mut images, mut replaced) = (ImageWriter::new(&store.images), Vec::new());
        for Record { slot, table: old, .. } in due {
            let base = origin.base.map(|volume| self.chunk(ChunkKey { volume, ..at.key(slot) }));
            let base = base.transpose()?.flatten().map(|base| base.table().clone());
            let blocks = old.blocks(&sweep.load(&old)?);
            self.note_fragments(at.key(slot), &blocks);
            let new = shortened(&old, base.as_deref(), blocks, listed_max, &mut images)?;
            replaced.extend(new.map(|new| Replacement { slot, old, new, base }));
        }
        store.note_written(images.flush()?);
        replaced.sort_by_key(|replacement| replacement.slot);
        self.replace_tables(at, &replaced, rewrite)
    }

    fn replace_tables(
        &self,
        at: PageKey,
        replaced: &[Replacement],
        rewrite: Rewrite,
    ) -> Result<(), StoreError> {
        let replacement = |record: &Record| {
            let nth = replaced.binary_search_by_key(&record.slot, |it| it.slot).ok()?;
            let Replacement { old, new, base, .. } = &replaced[nth];
            let rebased = record.table.rebased(old, new)?;
            // Copies keep sharing one table in memory.
            Some(base.clone().filter(|base| **base == rebased).unwrap_or_else(|| Arc::new(rebased)))
        };
        let mut tables = self.tables.write();
        match tables.chunks.page(at) {
            Some(page) if rewrite == Rewrite::InPlace => page.replace_tables(replacement),
            Some(page) if page.owners() == 1 => {
                tables.chunks.page_mut(at)?.replace_tables(replacement);
            }
            _ => {}
        }
        Ok(())
    }
}

struct Replacement {
    slot: u16,
    old: Arc<Table>,
    new: Table,
    base: Option<Arc<Table>>,
}
