//! Writes one backup: its marker and intent, the changed layers and the list of each window, the
//! index, and the manifest.
//!
//! A run that resumes an interrupted one refers to that run's finished windows, but writes under
//! its own number. So it does no harm if the other run is in fact still running.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use curve_bucket::BucketError;
use curve_client::BlockError;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{
    Format, Intent, Key, Layer, SEGMENT, Segment, StoredIndex, WINDOW, Window, WindowRef,
    is_intact, random_run, seal, unseal,
};
use crate::index::Index;
use crate::inventory::Inventory;
use crate::retention::{MARKER_LIFETIME, MARKER_PERIOD};
use crate::{Backup, BackupError, Manifest, SEGMENTS_IN_FLIGHT, Series, layer};

/// These bound the requests and the bytes that a restore needs for one segment.
const LAYERS_MAX: usize = 8;
const LAYER_BYTES_MAX: u64 = 2 * SEGMENT;
const READS_IN_FLIGHT: usize = 8;

type Ranges = Vec<Range<u64>>;

/// An open snapshot.
#[async_trait]
pub trait Source: Sync {
    /// The sorted blocks that differ from the snapshot with the ID `base`, or that hold data.
    async fn changes(&self, within: Range<u64>, base: Option<&[u8]>) -> Result<Ranges, BlockError>;
    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError>;
}

#[derive(Clone, Copy)]
pub struct UploadOptions<'a> {
    /// The backup is incremental to the latest one whose snapshot is among these.
    pub bases: &'a [Bytes],
    /// It shares no layer of this age.
    pub age_max: Option<Duration>,
}

/// Completes the manifest of `backup` and commits it. Resumes the interrupted backups of its
/// snapshot.
pub async fn upload(
    series: &Series,
    source: &dyn Source,
    backup: Backup,
    options: UploadOptions<'_>,
) -> Result<Backup, BackupError> {
    let series = &series.unlock(&backup.manifest).await?;
    let intent = new_intent(backup, options.bases.is_empty());
    let windows = async {
        let (index, uploaded) =
            Upload::begin(series, source, &intent, options).await?.all().await?;
        Ok((index, Manifest { uploaded, ..intent.manifest.clone() }))
    };
    commit(series, &intent, Format::Windowed, windows).await
}

/// The intent of a new run.
pub fn new_intent(backup: Backup, is_full: bool) -> Intent {
    let manifest = Manifest { run: random_run(), ..backup.manifest };
    Intent { name: backup.name, manifest, is_full, pages: Vec::new() }
}

/// Runs `store` under the run's marker, and then writes the index and the manifest that it returns.
pub async fn commit(
    series: &Series,
    intent: &Intent,
    format: Format,
    store: impl Future<Output = Result<(Bytes, Manifest), BackupError>>,
) -> Result<Backup, BackupError> {
    let run = intent.manifest.run;
    let mut marker = Marker { series, key: format!("{run:016x}"), written: SystemTime::now() };
    marker.renew().await?;
    let work = async {
        let (index, manifest) = tokio::select! {
            done = store => done?,
            error = marker.keep() => return Err(error),
        };
        let manifest = Manifest { index_sha256: series.data.digest(&index), ..manifest };
        series.data.put(&Key::index(run).to_string(), index).await?;
        marker.renew().await?;
        series.manifests.put(&intent.name, seal(format.of(&manifest), &manifest)).await?;
        // After a failure, the records expire.
        let _ = series.forget(|other| other.manifest.snapshot_id == manifest.snapshot_id).await;
        Ok(Backup { name: intent.name.clone(), manifest })
    };
    let result = work.await;
    // After a failed request the marker is left to expire: the manifest may still arrive.
    if !matches!(result, Err(BackupError::Bucket(_))) {
        let _ = series.markers.delete(&marker.key).await;
    }
    result
}

/// Keeps garbage collection away from a running backup.
struct Marker<'a> {
    series: &'a Series,
    key: String,
    /// Wall-clock time, which also advances while the machine is suspended.
    written: SystemTime,
}

impl Marker<'_> {
    async fn renew(&mut self) -> Result<(), BackupError> {
        let began = SystemTime::now();
        self.series.markers.put(&self.key, Bytes::new()).await?;
        if self.written.elapsed().is_ok_and(|gap| gap > MARKER_LIFETIME / 2) {
            return Err(BackupError::Stalled);
        }
        self.written = began;
        Ok(())
    }

    async fn keep(&mut self) -> BackupError {
        loop {
            tokio::time::sleep(MARKER_PERIOD).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }
}

struct Upload<'a> {
    series: &'a Series,
    source: &'a dyn Source,
    run: u64,
    size: u64,
    /// The snapshot and the index of the previous backup.
    base: Option<(Bytes, Index<'a>)>,
    /// The earlier runs that began to back up the same snapshot.
    interrupted: Vec<u64>,
    /// Layers of those runs and of the base may be too old, or have been deleted.
    inventory: Inventory,
}

impl<'a> Upload<'a> {
    async fn begin(
        series: &'a Series,
        source: &'a dyn Source,
        intent: &Intent,
        UploadOptions { bases, age_max }: UploadOptions<'_>,
    ) -> Result<Self, BackupError> {
        let Manifest { run, size, ref snapshot_id, .. } = intent.manifest;
        let others = series.unfinished().await?.into_iter().map(|other| other.manifest);
        let others = others.filter(|other| other.snapshot_id == snapshot_id);
        let mut interrupted = Vec::from_iter(others.map(|other| other.run));
        series.announce(intent).await?;
        let earlier = series.list().await?.backups;
        // A finished run may have left its intent, and be the damaged one that this run replaces.
        interrupted.retain(|run| earlier.iter().all(|it| it.manifest.run != *run));
        let mut earlier = earlier.into_iter().map(|backup| backup.manifest);
        let base = earlier.rfind(|base| bases.contains(&base.snapshot_id) && base.size <= size);
        let inventory = match base.is_some() || !interrupted.is_empty() {
            true => series.inventory(age_max).await?,
            false => Inventory::default(),
        };
        let full = Self { series, source, run, size, base: None, interrupted, inventory };
        let Some(base) = base else { return Ok(full) };
        // A copyset that was recovered by force may lack the snapshot. A window spans all copysets.
        if source.changes(0..size.min(WINDOW), Some(&base.snapshot_id)).await.is_err() {
            return Ok(full);
        }
        match inherit(series, &base, &full.inventory).await {
            Ok(index) => Ok(Self { base: Some((base.snapshot_id, index)), ..full }),
            Err(error @ BackupError::Bucket(BucketError::Request { .. })) => Err(error),
            // A damaged backup must not prevent new ones.
            Err(error) => {
                (series.warn)(format!(
                    "the previous backup of {} is unreadable, so this one is full: {error}",
                    series.name
                ));
                Ok(full)
            }
        }
    }

    /// Returns the encoded index, and the bytes of the layers that were written for this backup.
    async fn all(&self) -> Result<(Bytes, u64), BackupError> {
        let mut index = StoredIndex::default();
        let mut uploaded = 0;
        for number in 0..self.size.div_ceil(WINDOW) {
            let Some((reference, window)) = self.window(number).await? else { continue };
            let own = window.layers().filter(|(key, _)| self.is_own(key.run));
            uploaded += own.map(|(_, layer)| u64::from(layer.len)).sum::<u64>();
            index.windows.push(reference);
        }
        Ok((index.encode_to_vec().into(), uploaded))
    }

    fn is_own(&self, run: u64) -> bool {
        run == self.run || self.interrupted.contains(&run)
    }

    /// Stores a window, unless an interrupted run has. `None` if it has no data.
    async fn window(&self, number: u64) -> Result<Option<(WindowRef, Window)>, BackupError> {
        let within = number * WINDOW..self.size.min((number + 1) * WINDOW);
        (self.series.progress)(within.start, self.size);
        let (base, inherited) = match &self.base {
            Some((snapshot, index)) => (Some(&snapshot[..]), index.window(number).await?),
            None => (None, Window::default()),
        };
        for run in &self.interrupted {
            if let Some(finished) = self.finished_window(*run, number, &inherited).await? {
                return Ok(Some(finished));
            }
        }
        let mut changes = by_segment(self.source.changes(within, base).await?);
        for segment in &inherited.segments {
            changes.entry(segment.number).or_default();
        }
        let uploads = stream::iter(changes)
            .map(|(number, changed)| self.segment(number, inherited.layers_of(number), changed));
        let mut segments: Vec<Segment> =
            uploads.buffer_unordered(SEGMENTS_IN_FLIGHT).try_collect().await?;
        segments.retain(|segment| !segment.layers.is_empty());
        if segments.is_empty() {
            return Ok(None);
        }
        segments.sort_by_key(|segment| segment.number);
        let window = Window { segments };
        let sealed = seal(Format::Windowed, &window);
        let reference = self.reference(self.run, number, &sealed, &window);
        self.series.data.put(&Key::window(self.run, number).to_string(), sealed).await?;
        Ok(Some((reference, window)))
    }

    /// The window as an interrupted run has stored it, if all its layers are usable. Those of other
    /// runs must be among the `inherited` ones, because only the base keeps them from being
    /// collected.
    async fn finished_window(
        &self,
        run: u64,
        number: u64,
        inherited: &Window,
    ) -> Result<Option<(WindowRef, Window)>, BackupError> {
        let key = Key::window(run, number);
        if !self.inventory.is_shareable(key) {
            return Ok(None);
        }
        let sealed = match self.series.data.get(&key.to_string(), is_intact).await {
            Ok(Some(sealed)) => sealed,
            Err(error @ BucketError::Request { .. }) => return Err(error.into()),
            Ok(None) | Err(_) => return Ok(None),
        };
        let has_usable_layers = |segment: &Segment| {
            segment.layers.iter().all(|layer| {
                self.inventory.is_shareable(Key::layer(layer.run, segment.number))
                    && (layer.run == run || inherited.layers_of(segment.number).contains(layer))
            })
        };
        let window = unseal::<Window>(&sealed, self.series.path(key)).ok().filter(|window| {
            window.is_valid(number, self.size) && window.segments.iter().all(has_usable_layers)
        });
        let Some(window) = window else { return Ok(None) };
        // A bucket's rule archives large objects first.
        let own = window.layers().filter(|(key, _)| key.run == run);
        if let Some((key, largest)) = own.max_by_key(|(_, layer)| layer.len) {
            match self.series.object(key, &largest.sha256).await {
                Ok(_) => {}
                Err(error @ BackupError::Bucket(BucketError::Request { .. })) => return Err(error),
                Err(_) => return Ok(None),
            }
        }
        Ok(Some((self.reference(run, number, &sealed, &window), window)))
    }

    async fn segment(
        &self,
        number: u64,
        inherited: &[Layer],
        mut changed: Ranges,
    ) -> Result<Segment, BackupError> {
        let whole = number * SEGMENT..self.size.min((number + 1) * SEGMENT);
        (self.series.progress)(whole.start, self.size);
        let mut layers = inherited.to_vec();
        let is_intact =
            layers.iter().all(|old| self.inventory.is_shareable(Key::layer(old.run, number)));
        if changed.is_empty() && is_intact {
            return Ok(Segment { number, layers });
        }
        let old: u64 = layers.iter().map(|old| u64::from(old.len)).sum();
        let new: u64 = changed.iter().map(|range| range.end - range.start).sum();
        if !is_intact || layers.len() >= LAYERS_MAX || old + new > LAYER_BYTES_MAX {
            layers.clear();
            changed = self.source.changes(whole.clone(), None).await?;
        }
        let reads = stream::iter(changed).map(async |range| {
            let offset = (range.start - whole.start) as usize;
            self.source.read(range).await.map(|data| (offset, data))
        });
        let data = layer::encode(&reads.buffered(READS_IN_FLIGHT).try_collect::<Vec<_>>().await?);
        if !(layers.is_empty() && layer::stores_nothing(&data)) {
            let sha256 = self.series.data.digest(&data);
            layers.push(Layer { run: self.run, len: data.len() as u32, sha256 });
            self.series.data.put(&Key::layer(self.run, number).to_string(), data).await?;
        }
        Ok(Segment { number, layers })
    }

    fn reference(&self, run: u64, number: u64, sealed: &[u8], window: &Window) -> WindowRef {
        let sha256 = self.series.data.digest(sealed);
        WindowRef { number, run, sha256, segment_count: window.segments.len() as u32 }
    }
}

/// The index of the previous backup, if all its windows and its oldest layers are readable.
async fn inherit<'a>(
    series: &'a Series,
    base: &Manifest,
    inventory: &Inventory,
) -> Result<Index<'a>, BackupError> {
    let index = Index::read(series, base).await?;
    let missing = index.find_missing(inventory).await?.count;
    if missing > 0 {
        (series.warn)(format!(
            "{missing} objects of the previous backup of {} are missing and are uploaded again: check that no lifecycle rule expires them",
            series.name
        ));
    }
    Ok(index)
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
