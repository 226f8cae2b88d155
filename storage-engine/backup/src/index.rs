//! Reads the index of a backup of either format, a few windows at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::SystemTime;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{
    Key, Layer, SEGMENTS_PER_WINDOW, Segment, StoredIndex, WINDOW, Window, WindowRef, unseal,
};
use crate::inventory::Inventory;
use crate::{BackupError, Manifest, Series};

/// Windows that are read ahead. Each takes up to 1 MiB of memory.
pub const WINDOWS_IN_FLIGHT: usize = 16;
/// By default, Amazon S3 does not move smaller objects to another storage class.
pub const ARCHIVED_LEN_MIN: u32 = 128 << 10;

pub struct Index<'a> {
    series: &'a Series,
    run: u64,
    size: u64,
    /// The windows that have data.
    windows: BTreeMap<u64, Entry>,
}

enum Entry {
    /// Format 1: encoded segments, which share the buffer of the whole index.
    Inline(Vec<Bytes>),
    Object(WindowRef),
}

/// The layers of a backup that are not in the bucket.
#[derive(Default)]
pub struct Missing {
    pub count: u64,
    pub first: Option<Key>,
}

impl<'a> Index<'a> {
    pub async fn read(series: &'a Series, manifest: &Manifest) -> Result<Self, BackupError> {
        let Manifest { run, size, .. } = *manifest;
        let raw = series.object(Key::index(run), &manifest.index_sha256).await?;
        let windows = entries(raw).filter(|all| all.keys().all(|n| *n < size.div_ceil(WINDOW)));
        let windows = windows.ok_or_else(|| series.malformed(Key::index(run)))?;
        Ok(Self { series, run, size, windows })
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Of the windows that have data, in ascending order.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.windows.keys().copied()
    }

    /// `None` for a window without data, and in format 1.
    pub fn reference(&self, number: u64) -> Option<&WindowRef> {
        match self.windows.get(&number)? {
            Entry::Inline(_) => None,
            Entry::Object(window) => Some(window),
        }
    }

    pub async fn window(&self, number: u64) -> Result<Window, BackupError> {
        let (key, window) = match self.windows.get(&number) {
            None => return Ok(Window::default()),
            Some(Entry::Inline(encoded)) => {
                let segments = encoded.iter().map(|raw| Segment::decode(raw.clone()).ok());
                let segments: Option<Vec<Segment>> = segments.collect();
                (Key::index(self.run), segments.map(|segments| Window { segments }))
            }
            Some(Entry::Object(WindowRef { run, sha256, .. })) => {
                let key = Key::window(*run, number);
                let sealed = self.series.object(key, sha256).await?;
                (key, Some(unseal(&sealed, self.series.path(key))?))
            }
        };
        let valid = window.filter(|window| window.is_valid(number, self.size));
        valid.ok_or_else(|| self.series.malformed(key))
    }

    /// The windows that have data, in ascending order.
    pub fn windows(&self) -> impl Stream<Item = Result<Window, BackupError>> {
        let reads = stream::iter(self.windows.keys()).map(|number| self.window(*number));
        reads.buffered(WINDOWS_IN_FLIGHT)
    }

    /// Compares the index with `inventory`. Also reads the shareable layers that a lifecycle rule
    /// would archive first, because a listing does not show that an object is archived.
    pub async fn find_missing(&self, inventory: &Inventory) -> Result<Missing, BackupError> {
        let mut missing = Missing::default();
        // A run writes its segments in ascending order, so its first layer is its oldest.
        let mut oldest: [Option<(Option<SystemTime>, Key, Layer)>; 2] = [None, None];
        let mut windows = pin!(self.windows());
        while let Some(window) = windows.try_next().await? {
            for (key, layer) in window.layers() {
                if !inventory.contains(key) {
                    missing.count += 1;
                    missing.first.get_or_insert(key);
                }
                let written = inventory.first_written(key.run);
                for (len_min, oldest) in [0, ARCHIVED_LEN_MIN].into_iter().zip(&mut oldest) {
                    let is_older = oldest.as_ref().is_none_or(|(first, ..)| written < *first);
                    if is_older
                        && layer.len.max(layer.pack_len) >= len_min
                        && inventory.is_shareable(key)
                    {
                        *oldest = Some((written, key, layer.clone()));
                    }
                }
            }
        }
        let mut layers = Vec::from_iter(oldest.into_iter().flatten());
        layers.dedup();
        for (_, key, layer) in layers {
            self.series.layer(key, &layer).await?;
        }
        Ok(missing)
    }
}

/// `None` if the index is malformed.
fn entries(raw: Bytes) -> Option<BTreeMap<u64, Entry>> {
    let StoredIndex { segments, windows } = StoredIndex::decode(raw).ok()?;
    let mut inline = BTreeMap::<u64, Vec<Bytes>>::new();
    for encoded in segments {
        let number = Segment::decode(encoded.clone()).ok()?.number;
        inline.entry(number / SEGMENTS_PER_WINDOW).or_default().push(encoded);
    }
    let inline = inline.into_iter().map(|(number, segments)| (number, Entry::Inline(segments)));
    let objects = windows.into_iter().map(|window| (window.number, Entry::Object(window)));
    Some(inline.chain(objects).collect())
}
