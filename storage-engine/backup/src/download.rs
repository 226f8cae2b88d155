//! Turns the backup of a volume into the writes that produce it, on a blank volume or on one that has
//! another backup. Layers are compared by their checksums, so the two backups need not be related.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use bytes::Bytes;
use curve_bucket::BucketError;
use futures::{Stream, StreamExt, TryStreamExt, stream};

use crate::compression::expand;
use crate::format::{Key, Layer, SEGMENT, SEGMENTS_PER_WINDOW, Window};
use crate::index::{Index, WINDOWS_IN_FLIGHT};
use crate::layer::{Changes, Extent, blocks_of};
use crate::task::Task;
use crate::{BackupError, SEGMENTS_IN_FLIGHT, Series};

/// The packed layers that are downloaded together, so that neighbours in a pack share a request.
const BATCH_LEN: u64 = 4 << 20;
const BATCHES_IN_FLIGHT: usize = 8;
const REQUESTS_IN_FLIGHT: usize = 8;
/// Layers that are at most this far apart in a pack share a request.
const GAP_MAX: u64 = 64 << 10;

/// What one segment needs.
#[derive(Debug, PartialEq)]
struct Update {
    segment: u64,
    /// The segment's present data does not count.
    clears: bool,
    /// Oldest first. One in a pack gets its stored bytes with its batch.
    layers: Vec<(Layer, Option<Bytes>)>,
}

/// The updates that turn one window into another. `old` is `None` if its content is unknown.
fn plan(segments: Range<u64>, old: Option<&Window>, new: &Window) -> Vec<Update> {
    let update = |segment| {
        let (old, new) = (old.map(|old| old.layers_of(segment)), new.layers_of(segment));
        let common = old.map_or(0, |old| old.iter().zip(new).take_while(|(a, b)| a == b).count());
        let is_overwritten = |dropped: &[Layer]| {
            let both = blocks_of(dropped).zip(blocks_of(&new[common..]));
            dropped.is_empty() || both.is_some_and(|(dropped, added)| dropped.is_subset(&added))
        };
        let clears = !old.is_some_and(|old| is_overwritten(&old[common..]));
        let needed = if clears { new } else { &new[common..] };
        let layers = Vec::from_iter(needed.iter().map(|layer| (layer.clone(), None)));
        (clears || !layers.is_empty()).then_some(Update { segment, clears, layers })
    };
    segments.filter_map(update).collect()
}

fn batches(updates: Vec<Update>) -> Vec<Vec<Update>> {
    let (mut batches, mut len) = (Vec::<Vec<Update>>::new(), 0);
    for update in updates {
        let packed = update.layers.iter().filter(|(layer, _)| layer.pack_len > 0);
        let packed_len: u64 = packed.map(|(layer, _)| u64::from(layer.len)).sum();
        match batches.last_mut() {
            Some(last) if len < BATCH_LEN => last.push(update),
            _ => {
                batches.push(vec![update]);
                len = 0;
            }
        }
        len += packed_len;
    }
    batches
}

impl Series {
    /// The verified extents that turn the backup `old` into `new`, in no particular order. Without
    /// `old`, the volume must be blank.
    pub(crate) fn read(
        &self,
        old: Option<&Index<'_>>,
        new: &Index<'_>,
    ) -> impl Stream<Item = Result<Extent, BackupError>> {
        let size = new.size();
        let is_same = |number: &u64| {
            let both = old.and_then(|old| old.reference(*number)).zip(new.reference(*number));
            both.is_some_and(|(old, new)| old == new)
        };
        let numbers =
            BTreeSet::from_iter(new.numbers().chain(old.into_iter().flat_map(Index::numbers)));
        let changed = numbers.into_iter().filter(|number| !is_same(number));
        let plans = stream::iter(Vec::from_iter(changed)).map(move |number| async move {
            let old = match old {
                None => Some(Window::default()),
                Some(old) => match old.window(number).await {
                    Err(error) if error.is_damage() => None,
                    window => Some(window?),
                },
            };
            let first = number * SEGMENTS_PER_WINDOW;
            let segments = first..size.div_ceil(SEGMENT).min(first + SEGMENTS_PER_WINDOW);
            let updates = plan(segments, old.as_ref(), &new.window(number).await?);
            Ok::<_, BackupError>(stream::iter(batches(updates)).map(Ok))
        });
        let batches = plans.buffered(WINDOWS_IN_FLIGHT).try_flatten();
        let loads = batches.map_ok(|batch| Task::spawn(self.clone().load_packs(batch)));
        let updates = loads.try_buffered(BATCHES_IN_FLIGHT).map_ok(|it| stream::iter(it).map(Ok));
        let reads = updates.try_flatten().map_ok(move |update: Update| {
            (self.progress)(update.segment * SEGMENT, size);
            Task::spawn(self.clone().read_segment(update, size))
        });
        let extents = reads.try_buffer_unordered(SEGMENTS_IN_FLIGHT);
        extents.map_ok(|extents| stream::iter(extents).map(Ok)).try_flatten()
    }

    /// Gives the packed layers their bytes, except those that are damaged.
    async fn load_packs(self, mut batch: Vec<Update>) -> Result<Vec<Update>, BackupError> {
        let mut packs = HashMap::<Key, Vec<&mut (Layer, Option<Bytes>)>>::new();
        for Update { segment, layers, .. } in &mut batch {
            for wanted in layers.iter_mut().filter(|(layer, _)| layer.pack_len > 0) {
                packs.entry(wanted.0.key(*segment)).or_default().push(wanted);
            }
        }
        let mut loads = Vec::new();
        for (key, wanted) in &mut packs {
            wanted.sort_by_key(|(layer, _)| layer.pack_offset);
            let neighbours = wanted.chunk_by_mut(|one, next| {
                next.0.stored_range().start <= one.0.stored_range().end + GAP_MAX
            });
            loads.extend(neighbours.map(|group| self.load_neighbours(*key, group)));
        }
        stream::iter(loads).buffer_unordered(REQUESTS_IN_FLIGHT).try_collect::<()>().await?;
        Ok(batch)
    }

    async fn load_neighbours(
        &self,
        key: Key,
        group: &mut [&mut (Layer, Option<Bytes>)],
    ) -> Result<(), BackupError> {
        let start = group[0].0.stored_range().start;
        let end = group.iter().map(|it| it.0.stored_range().end).fold(start, u64::max);
        let data = self.data.get_range(&key.to_string(), start..end).await?.unwrap_or_default();
        for wanted in group {
            let from = (wanted.0.stored_range().start - start) as usize;
            let found = data.get(from..from + wanted.0.len as usize);
            let intact = found.filter(|found| self.data.digest(found) == wanted.0.sha256);
            wanted.1 = intact.map(Bytes::copy_from_slice);
        }
        Ok(())
    }

    /// The verified bytes of a layer, as they are stored in the object `key`.
    pub(crate) async fn layer(&self, key: Key, layer: &Layer) -> Result<Bytes, BackupError> {
        if layer.pack_len == 0 {
            return self.object(key, &layer.sha256).await;
        }
        match self.data.get_range(&key.to_string(), layer.stored_range()).await? {
            Some(found) if self.data.digest(&found) == layer.sha256 => Ok(found),
            Some(_) => {
                Err(BucketError::Damaged { object: self.data.path(&key.to_string()) }.into())
            }
            None => Err(BackupError::Missing(self.path(key))),
        }
    }

    async fn read_segment(self, update: Update, size: u64) -> Result<Vec<Extent>, BackupError> {
        let mut changes = Changes::new(update.clears);
        for (layer, loaded) in update.layers {
            let key = layer.key(update.segment);
            let stored = match loaded {
                Some(stored) => stored,
                None => self.layer(key, &layer).await?,
            };
            let plain = expand(stored, layer.expanded_len);
            plain.and_then(|plain| changes.apply(&plain)).ok_or_else(|| self.malformed(key))?;
        }
        let start = update.segment * SEGMENT;
        Ok(changes.extents(start..size.min(start + SEGMENT)))
    }
}
