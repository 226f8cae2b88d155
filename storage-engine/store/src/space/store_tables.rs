//! Which tables a checkpoint brings to images, so that it writes little of them and memory can do
//! without them: those of which much has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use curve_types::ChunkKey;

use super::{ChunkMap, Space};
use crate::StoreError;
use crate::images::{Content, Image, ImageWriter, Kind, Packer, Sweep};
use crate::table::{Table, Written};

/// Tables that are taken over before readers and writers get a turn.
const REPLACED_AT_ONCE: usize = 256;
/// A table may have one change for so many of its blocks before it is stored anew.
const BLOCKS_PER_CHANGE: usize = 4;
/// Shared images of which less than half is in use, before what is left of them goes together, and
/// how many of them at once: each may have to be read.
const SPARSE_MIN: usize = 4;
const SPARSE_MAX: usize = 1024;

/// A table that says the same in another way.
pub(crate) struct Rewritten {
    key: ChunkKey,
    old: Arc<Table>,
    new: Arc<Table>,
}

/// Restates tables of captured chunks, which have no block in memory any more: one that has changed
/// in a quarter of its blocks, or in `listed_max`, gets another image, which it shares if it is short,
/// or becomes changes of its base's. So do those in shared images that are mostly out of use. Images
/// are on their way to the device when this returns. Without room for one a table stays as it is.
pub(crate) fn store_tables(
    chunks: &mut ChunkMap,
    images: &mut ImageWriter<'_>,
    listed_max: usize,
) -> Result<Vec<Rewritten>, StoreError> {
    let sparse = sparse_images(chunks);
    Storing::new(images, listed_max).store(chunks, |image| sparse.contains(&image.places()[0]))
}

/// The same for chunks that are still arriving; what is left of their images waits for a checkpoint.
pub(crate) fn store_arrived(
    chunks: &mut ChunkMap,
    images: &mut ImageWriter<'_>,
    listed_max: usize,
) -> Result<Vec<Rewritten>, StoreError> {
    Storing::new(images, listed_max).store(chunks, |_| false)
}

/// First places of shared images of which little is in use, if there are several: they would take all
/// room.
fn sparse_images(chunks: &ChunkMap) -> BTreeSet<u32> {
    let mut used: BTreeMap<u32, usize> = BTreeMap::new();
    let mut seen = HashSet::new();
    for table in chunks.values().map(|chunk| chunk.table()) {
        if let Some(image) = table.image().filter(|image| image.kind() == Kind::Short)
            // Copies may have the same one.
            && (Arc::strong_count(table) == 1 || seen.insert(Arc::as_ptr(table)))
        {
            *used.entry(image.places()[0]).or_default() += Packer::len_of(table.len());
        }
    }
    used.retain(|_, len| *len < Kind::Short.encoded_len() / 2);
    match used.len() < SPARSE_MIN {
        true => BTreeSet::new(),
        false => used.into_keys().take(SPARSE_MAX).collect(),
    }
}

/// A chunk whose table is due, and the one whose table it may become changes of.
type Due = (ChunkKey, Option<ChunkKey>);

/// The due chunks, those first that others are based on, and otherwise in the order of their images.
fn generations(
    chunks: &ChunkMap,
    mut due: BTreeSet<ChunkKey>,
    base_of: impl Fn(ChunkKey) -> Option<ChunkKey>,
) -> Vec<Vec<Due>> {
    let mut generations: Vec<Vec<Due>> = Vec::new();
    let mut found: HashMap<ChunkKey, usize> = HashMap::new();
    while let Some(first) = due.pop_first() {
        let mut chain = vec![(first, base_of(first))];
        while let Some((_, Some(base))) = chain.last()
            && due.remove(base)
        {
            chain.push((*base, base_of(*base)));
        }
        let last = chain.last().and_then(|(_, base)| found.get(base.as_ref()?));
        let first = last.map_or(0, |of_base| of_base + 1);
        for (generation, of) in (first..).zip(chain.into_iter().rev()) {
            found.insert(of.0, generation);
            if generation == generations.len() {
                generations.push(Vec::new());
            }
            generations[generation].push(of);
        }
    }
    let place = |(key, _): &Due| chunks[key].table().image().map(|image| image.places()[0]);
    generations.iter_mut().for_each(|generation| generation.sort_by_key(place));
    generations
}

struct Storing<'a, 'b> {
    images: &'a mut ImageWriter<'b>,
    listed_max: usize,
    /// No room is left for images.
    is_full: bool,
    /// Short tables that are to share the next image, and the same without one.
    short: Vec<(Arc<Table>, Table)>,
    packer: Packer,
    /// By where the old ones are, which the chunks and then `rewritten` keep there. What was written
    /// before the index may have got that.
    stored: HashMap<*const Table, (Arc<Table>, u64)>,
    rewritten: Vec<Rewritten>,
}

impl<'a, 'b> Storing<'a, 'b> {
    fn new(images: &'a mut ImageWriter<'b>, listed_max: usize) -> Self {
        Self {
            images,
            listed_max: listed_max.max(1),
            is_full: false,
            short: Vec::new(),
            packer: Packer::default(),
            stored: HashMap::new(),
            rewritten: Vec::new(),
        }
    }

    fn store(
        mut self,
        chunks: &mut ChunkMap,
        is_sparse: impl Fn(&Image) -> bool,
    ) -> Result<Vec<Rewritten>, StoreError> {
        let is_due = |table: &Table| {
            let is_sparse = table.image().is_some_and(|image| is_sparse(image));
            table.len() > 0 && (is_sparse || self.has_changed(table))
        };
        let due = chunks.iter().filter(|(_, chunk)| is_due(chunk.table()));
        let due = due.map(|(key, _)| *key).collect();
        // One that only has to leave its image goes on by itself, unless its base has the same.
        let base_of = |key: ChunkKey| {
            let chunk = &chunks[&key];
            let base = ChunkKey { volume: chunk.base()?, ..key };
            let is_near = chunk.table().place() == chunks.get(&base)?.table().place();
            (is_near || self.has_changed(chunk.table())).then_some(base)
        };
        for generation in generations(chunks, due, base_of) {
            self.store_generation(chunks, &generation)?;
            for (key, _) in generation {
                let Some(chunk) = chunks.get_mut(&key) else { continue };
                let (old, born) = (chunk.table().clone(), chunk.born());
                if let Some((new, since)) = self.stored.get(&Arc::as_ptr(&old))
                    && *since <= born
                {
                    Arc::make_mut(chunk).set_table(new.clone());
                    self.rewritten.push(Rewritten { key, old, new: new.clone() });
                }
            }
        }
        Ok(self.rewritten)
    }

    /// Whether so much of it is listed that memory and checkpoints should have it as an image.
    fn has_changed(&self, table: &Table) -> bool {
        let changes_max = table.len().div_ceil(BLOCKS_PER_CHANGE).clamp(1, self.listed_max);
        table.changes().len() >= changes_max
    }

    fn store_generation(&mut self, chunks: &ChunkMap, due: &[Due]) -> Result<(), StoreError> {
        let images = due.iter().filter_map(|(key, _)| chunks.get(key)?.table().image());
        // Reads what is needed once without pushing others out of memory.
        let mut sweep = Sweep::over(images, false);
        for (key, base) in due {
            let Some(chunk) = chunks.get(key) else { continue };
            let (old, born) = (chunk.table(), chunk.born());
            let stored = self.stored.get(&Arc::as_ptr(old));
            let base = base.and_then(|base| chunks.get(&base));
            let must_stay = self.is_full && base.is_none() && old.changes().len() < old.len();
            if must_stay || stored.is_some_and(|(_, since)| *since <= born) {
                continue;
            }
            let blocks = old.blocks(&sweep.load(old)?);
            let related = match base {
                Some(base) => base.table().relate(&blocks, Written::at(born))?,
                None => None,
            };
            let listed = Table::listed(blocks);
            let is_short = listed.len() < BLOCKS_PER_CHANGE * self.listed_max
                && Packer::can_have(listed.len());
            match related.filter(|related| !self.has_changed(related)) {
                Some(related) => self.note(old, related, born),
                None if is_short => self.pack(old, listed)?,
                None => {
                    let image = self.images.add(Content::long(listed.changes()))?;
                    self.place(old, listed, image.map(|image| (image, 0)));
                }
            }
        }
        self.store_packed()
    }

    fn pack(&mut self, old: &Arc<Table>, listed: Table) -> Result<(), StoreError> {
        if !self.packer.add(&listed) {
            self.store_packed()?;
            self.packer.add(&listed);
        }
        self.short.push((old.clone(), listed));
        Ok(())
    }

    fn store_packed(&mut self) -> Result<(), StoreError> {
        if self.short.is_empty() {
            return Ok(());
        }
        let image = self.images.add(std::mem::take(&mut self.packer).finish())?;
        for (nth, (old, listed)) in (0..).zip(std::mem::take(&mut self.short)) {
            self.place(&old, listed, image.clone().map(|image| (image, nth)));
        }
        Ok(())
    }

    /// Without a place it becomes the one of which less is listed.
    fn place(&mut self, old: &Arc<Table>, listed: Table, place: Option<(Arc<Image>, u16)>) {
        match place {
            Some(place) => {
                self.note(old, Table::on_image(place, Vec::new(), listed.len() as u16), 0);
            }
            None => {
                self.is_full = true;
                if listed.len() <= old.changes().len() {
                    self.note(old, listed, 0);
                }
            }
        }
    }

    fn note(&mut self, old: &Arc<Table>, new: Table, since: u64) {
        match self.stored.get_mut(&Arc::as_ptr(old)) {
            // Copies go on sharing one.
            Some((known, valid_since)) if **known == new => *valid_since = since.min(*valid_since),
            _ => drop(self.stored.insert(Arc::as_ptr(old), (Arc::new(new), since))),
        }
    }
}

impl Space {
    /// Takes over restated tables. One that has changed since keeps its own way.
    pub fn replace_tables(&self, mut rewritten: Vec<Rewritten>) {
        while !rewritten.is_empty() {
            let mut tables = self.tables.write();
            for Rewritten { key, old, new } in
                rewritten.drain(rewritten.len().saturating_sub(REPLACED_AT_ONCE)..)
            {
                let chunk = tables.chunks.get_mut(&key);
                if let Some(chunk) = chunk.filter(|chunk| **chunk.table() == *old) {
                    Arc::make_mut(chunk).set_table(new);
                }
            }
        }
    }
}
