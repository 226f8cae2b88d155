//! Stores one window of a backup: its large layers, the pack of its small ones, and then its list.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use curve_bucket::BucketError;
use curve_types::ChunkIndex;
use futures::{StreamExt, TryStreamExt, stream};

use super::{Ranges, Upload, layers};
use crate::compression::compress;
use crate::format::{
    Format, Key, Layer, SEGMENT, Segment, WINDOW, Window, WindowRef, is_intact, seal, unseal,
};
use crate::layer::{self, BLOCK};
use crate::{BackupError, SEGMENTS_IN_FLIGHT};

/// A layer up to this length goes into the pack, which therefore has at most 16 MiB.
const PACKED_LEN_MAX: usize = 64 << 10;
const READS_IN_FLIGHT: usize = 8;

/// A window, and the bytes of the layers that were written for this backup.
type Stored = (WindowRef, u64);

pub struct WindowUpload<'a> {
    upload: &'a Upload<'a>,
    number: u64,
    /// As the base has it.
    inherited: Window,
    sparse_packs: HashSet<u64>,
    /// The base is unreadable here, so all data counts as changed.
    is_full: bool,
}

impl<'a> WindowUpload<'a> {
    /// `chunks` are those of the window that may have changed. `None` if it has no data.
    pub async fn run(
        upload: &'a Upload<'a>,
        number: u64,
        chunks: &[ChunkIndex],
    ) -> Result<Option<Stored>, BackupError> {
        let index = upload.base.as_ref().map(|(_, index)| index);
        let previous = index.and_then(|index| index.reference(number));
        if let (Some(previous), [], None) = (previous, chunks, &upload.inventory) {
            return Ok(Some((previous.clone(), 0)));
        }
        let inherited = match index {
            None => Some(Window::default()),
            Some(index) => match index.window(number).await {
                Err(error) if error.is_damage() => None,
                window => Some(window?),
            },
        };
        let (is_full, inherited) = (inherited.is_none(), inherited.unwrap_or_default());
        let sparse_packs = layers::sparse_packs(&inherited);
        let this = Self { upload, number, inherited, sparse_packs, is_full };
        for run in &upload.interrupted {
            if let Some(finished) = this.finished_by(*run).await? {
                return Ok(Some(finished));
            }
        }
        let window = this.store_layers(chunks).await?;
        if window.segments.is_empty() {
            return Ok(None);
        }
        let previous = previous.filter(|it| this.is_shareable(Key::window(it.run, number)));
        if let Some(previous) = previous.filter(|_| window == this.inherited) {
            return Ok(Some((previous.clone(), 0)));
        }
        let (run, sealed) = (upload.manifest.run, seal(Format::Windowed, &window));
        let stored = this.describe(run, &sealed, &window);
        upload.series.data.put(&Key::window(run, number).to_string(), sealed).await?;
        Ok(Some(stored))
    }

    fn is_shareable(&self, key: Key) -> bool {
        self.upload.inventory.as_ref().is_none_or(|inventory| inventory.is_shareable(key))
    }

    fn describe(&self, run: u64, sealed: &[u8], window: &Window) -> Stored {
        let Upload { series, manifest, interrupted, .. } = self.upload;
        let layers = window.layers().map(|(_, layer)| layer);
        let own = layers.filter(|it| it.run == manifest.run || interrupted.contains(&it.run));
        let (sha256, segment_count) = (series.data.digest(sealed), window.segments.len() as u32);
        let reference = WindowRef { number: self.number, run, sha256, segment_count };
        (reference, own.map(|layer| u64::from(layer.len)).sum())
    }

    /// The window as an interrupted run has stored it, if all its layers are usable. Those of other
    /// runs must be among the inherited ones, because only the base keeps them from being collected.
    async fn finished_by(&self, run: u64) -> Result<Option<Stored>, BackupError> {
        let (series, key) = (self.upload.series, Key::window(run, self.number));
        if !self.is_shareable(key) {
            return Ok(None);
        }
        let sealed = match series.data.get(&key.to_string(), is_intact).await {
            Ok(Some(sealed)) => sealed,
            Err(error @ BucketError::Request { .. }) => return Err(error.into()),
            Ok(None) | Err(_) => return Ok(None),
        };
        let has_usable_layers = |Segment { number, layers }: &Segment| {
            layers.iter().all(|layer| {
                self.is_shareable(layer.key(*number))
                    && (layer.run == run || self.inherited.layers_of(*number).contains(layer))
            })
        };
        let window = unseal::<Window>(&sealed, series.path(key)).ok().filter(|window| {
            window.is_valid(self.number, self.upload.manifest.size)
                && window.segments.iter().all(has_usable_layers)
        });
        let Some(window) = window else { return Ok(None) };
        // A bucket's rule archives large objects first.
        let own = window.layers().filter(|(key, _)| key.run == run);
        if let Some((key, largest)) = own.max_by_key(|(_, layer)| layer.len.max(layer.pack_len)) {
            match series.layer(key, largest).await {
                Ok(_) => {}
                Err(error @ BackupError::Bucket(BucketError::Request { .. })) => return Err(error),
                Err(_) => return Ok(None),
            }
        }
        Ok(Some(self.describe(run, &sealed, &window)))
    }

    async fn store_layers(&self, chunks: &[ChunkIndex]) -> Result<Window, BackupError> {
        let Upload { series, source, manifest, .. } = self.upload;
        let within = self.number * WINDOW..manifest.size.min((self.number + 1) * WINDOW);
        let changes = match self.is_full {
            true => source.changes(within, None, None),
            false => source.changes(within, Some(chunks), self.upload.base_snapshot()),
        };
        let mut changes = by_segment(changes.await?);
        for segment in &self.inherited.segments {
            changes.entry(segment.number).or_default();
        }
        let uploads = stream::iter(changes).map(|(number, changed)| self.segment(number, changed));
        let mut stored: Vec<_> = uploads.buffer_unordered(SEGMENTS_IN_FLIGHT).try_collect().await?;
        stored.sort_by_key(|(segment, _)| segment.number);
        let pack_len = stored.iter().flat_map(|(_, packed)| packed).map(Bytes::len).sum();
        let (mut pack, mut segments) = (Vec::with_capacity(pack_len), Vec::new());
        for (mut segment, packed) in stored {
            if let Some((layer, packed)) = segment.layers.last_mut().zip(packed) {
                (layer.pack_offset, layer.pack_len) = (pack.len() as u32, pack_len as u32);
                pack.extend_from_slice(&packed);
            }
            segments.extend((!segment.layers.is_empty()).then_some(segment));
        }
        if !pack.is_empty() {
            series.data.put(&Key::pack(manifest.run, self.number).to_string(), pack.into()).await?;
        }
        Ok(Window { segments })
    }

    /// Also returns the bytes of its last layer, if that is for the pack.
    async fn segment(
        &self,
        number: u64,
        changed: Ranges,
    ) -> Result<(Segment, Option<Bytes>), BackupError> {
        let Upload { series, source, manifest, segment_slots, .. } = self.upload;
        let whole = number * SEGMENT..manifest.size.min((number + 1) * SEGMENT);
        let mut layers = self.inherited.layers_of(number).to_vec();
        let is_usable = |layer: &&Layer| {
            self.is_shareable(layer.key(number))
                && (layer.pack_len == 0 || !self.sparse_packs.contains(&layer.run))
        };
        let usable = layers.iter().take_while(is_usable).count();
        let changed_len = changed.iter().map(|range| range.end - range.start).sum();
        let dropped = layers.split_off(layers::kept(
            number,
            &layers,
            usable,
            changed_len,
            manifest.is_compressed,
        ));
        if changed.is_empty() && dropped.is_empty() {
            return Ok((Segment { number, layers }, None));
        }
        let _slot = segment_slots.acquire().await;
        (series.progress)(whole.start, manifest.size);
        let ranges = match layers.is_empty() && !dropped.is_empty() {
            true => source.changes(whole.clone(), None, None).await?,
            false => with_blocks_of(&dropped, changed, &whole),
        };
        let reads = stream::iter(ranges).map(async |range| {
            let offset = (range.start - whole.start) as usize;
            source.read(range).await.map(|data| (offset, data))
        });
        let plain = layer::encode(&reads.buffered(READS_IN_FLIGHT).try_collect::<Vec<_>>().await?);
        if layers.is_empty() && layer::stores_nothing(&plain) {
            return Ok((Segment { number, layers }, None));
        }
        let (blocks, (stored, expanded_len)) = match manifest.is_compressed {
            true => (layer::encode_blocks(&plain), compress(plain)),
            false => (Vec::new(), (plain, 0)),
        };
        let (run, len, sha256) = (manifest.run, stored.len() as u32, series.data.digest(&stored));
        layers.push(Layer { run, len, sha256, expanded_len, blocks, ..Layer::default() });
        if manifest.is_compressed && stored.len() <= PACKED_LEN_MAX {
            // The copy frees the buffer of the compression.
            return Ok((Segment { number, layers }, Some(Bytes::copy_from_slice(&stored))));
        }
        series.data.put(&Key::layer(run, number).to_string(), stored).await?;
        Ok((Segment { number, layers }, None))
    }
}

/// The `changed` ranges of a segment, and those that the layers have changed.
fn with_blocks_of(layers: &[Layer], changed: Ranges, segment: &Range<u64>) -> Ranges {
    let mut blocks = layer::blocks_of(layers).expect("only layers with known blocks are merged");
    let block_of = |offset: u64| (offset - segment.start).div_ceil(BLOCK as u64) as u32;
    for range in changed {
        blocks.insert_range(block_of(range.start)..block_of(range.end));
    }
    let offset_of = |block: u32| segment.end.min(segment.start + u64::from(block) * BLOCK as u64);
    layer::runs(blocks).into_iter().map(|run| offset_of(run.start)..offset_of(run.end)).collect()
}

fn by_segment(ranges: Ranges) -> BTreeMap<u64, Ranges> {
    let mut segments = BTreeMap::<u64, Ranges>::new();
    for range in ranges {
        for number in range.start / SEGMENT..range.end.div_ceil(SEGMENT) {
            let part = range.start.max(number * SEGMENT)..range.end.min((number + 1) * SEGMENT);
            segments.entry(number).or_default().push(part);
        }
    }
    segments
}
