//! Writes one backup: its marker, the layers of the changed segments, the index, and the manifest.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use curve_bucket::BucketError;
use curve_client::BlockError;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{Index, Layer, SEGMENT, Segment, index_key, layer_key, random_run, sha256};
use crate::retention::{MARKER_LIFETIME, MARKER_PERIOD};
use crate::series::Stored;
use crate::{Backup, BackupError, Manifest, SEGMENTS_IN_FLIGHT, Series, layer};

/// These bound the requests and the bytes that a restore needs for one segment.
const LAYERS_MAX: usize = 8;
const LAYER_BYTES_MAX: u64 = 2 * SEGMENT;
/// Changes are listed for this much of the volume at a time, which bounds their memory. A multiple
/// of every stripe width.
const WINDOW: u64 = 1 << 30;
const READS_IN_FLIGHT: usize = 8;

type Ranges = Vec<Range<u64>>;

/// An open snapshot.
#[async_trait]
pub trait Source: Sync {
    /// The sorted blocks that differ from the snapshot with the ID `base`, or that hold data.
    async fn changes(&self, within: Range<u64>, base: Option<&[u8]>) -> Result<Ranges, BlockError>;
    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError>;
}

/// Completes the manifest of `backup` and commits it. It is incremental to the latest backup whose
/// snapshot is among `bases`, but shares no layer that is older than `age_max`.
pub async fn upload(
    series: &Series,
    source: &dyn Source,
    mut backup: Backup,
    bases: &[Bytes],
    age_max: Option<Duration>,
) -> Result<Backup, BackupError> {
    let run = random_run();
    let mut marker = Marker { series, key: format!("{run:016x}"), written: SystemTime::now() };
    marker.renew().await?;
    let work = async {
        let size = backup.manifest.size;
        let layers =
            async { Upload::begin(series, source, run, size, bases, age_max).await?.all().await };
        let index = tokio::select! {
            index = layers => index?,
            error = marker.keep() => return Err(error),
        };
        let layers = index.segments.iter().flat_map(|segment| &segment.layers);
        let uploaded = layers.filter(|own| own.run == run).map(|own| u64::from(own.len)).sum();
        let index = Bytes::from(index.encode_to_vec());
        backup.manifest =
            Manifest { run, index_sha256: sha256(&index), uploaded, ..backup.manifest };
        series.data.put(&index_key(run), index).await?;
        marker.renew().await?;
        series.manifests.put(&backup.name, backup.manifest.seal()).await?;
        Ok(backup)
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
    /// The snapshot of the previous backup, and that backup's layers by segment.
    base: Option<Bytes>,
    inherited: BTreeMap<u64, Vec<Layer>>,
    /// The data objects that may be shared. Inherited ones may be too old, or have been deleted.
    stored: Stored,
}

impl<'a> Upload<'a> {
    async fn begin(
        series: &'a Series,
        source: &'a dyn Source,
        run: u64,
        size: u64,
        bases: &[Bytes],
        age_max: Option<Duration>,
    ) -> Result<Self, BackupError> {
        let (base, inherited, stored) = Default::default();
        let full = Self { series, source, run, size, base, inherited, stored };
        let mut earlier = series.list().await?.backups.into_iter().map(|backup| backup.manifest);
        let base = earlier.rfind(|base| bases.contains(&base.snapshot_id) && base.size <= size);
        let Some(base) = base else { return Ok(full) };
        // A copyset that was recovered by force may lack the snapshot. A window spans all copysets.
        if source.changes(0..size.min(WINDOW), Some(&base.snapshot_id)).await.is_err() {
            return Ok(full);
        }
        match inherit(series, &base, age_max).await {
            Ok((index, stored)) => Ok(Self {
                base: Some(base.snapshot_id),
                inherited: index.segments.into_iter().map(|own| (own.number, own.layers)).collect(),
                stored,
                ..full
            }),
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

    async fn all(&self) -> Result<Index, BackupError> {
        let mut segments = Vec::new();
        for start in (0..self.size).step_by(WINDOW as usize) {
            let end = self.size.min(start + WINDOW);
            let mut changes =
                by_segment(self.source.changes(start..end, self.base.as_deref()).await?);
            for (number, _) in self.inherited.range(start / SEGMENT..end.div_ceil(SEGMENT)) {
                changes.entry(*number).or_default();
            }
            let uploads =
                stream::iter(changes).map(|(number, changed)| self.segment(number, changed));
            let done: Vec<Segment> =
                uploads.buffer_unordered(SEGMENTS_IN_FLIGHT).try_collect().await?;
            segments.extend(done.into_iter().filter(|segment| !segment.layers.is_empty()));
        }
        segments.sort_by_key(|segment| segment.number);
        Ok(Index { segments })
    }

    async fn segment(&self, number: u64, mut changed: Ranges) -> Result<Segment, BackupError> {
        let whole = number * SEGMENT..self.size.min((number + 1) * SEGMENT);
        (self.series.progress)(whole.start, self.size);
        let mut layers = self.inherited.get(&number).cloned().unwrap_or_default();
        let is_intact =
            layers.iter().all(|old| self.stored.contains_key(&layer_key(old.run, number)));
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
            layers.push(Layer { run: self.run, len: data.len() as u32, sha256: sha256(&data) });
            self.series.data.put(&layer_key(self.run, number), data).await?;
        }
        Ok(Segment { number, layers })
    }
}

/// The index of the previous backup, and the objects that a new backup may share with it.
async fn inherit(
    series: &Series,
    base: &Manifest,
    age_max: Option<Duration>,
) -> Result<(Index, Stored), BackupError> {
    let (index, mut stored) = (series.index(base).await?, series.stored().await?);
    let missing = index.layers().filter(|(key, _)| !stored.contains_key(key)).count();
    if missing > 0 {
        (series.warn)(format!(
            "{missing} objects of the previous backup of {} are missing and are uploaded again: check that no lifecycle rule expires them",
            series.name
        ));
    }
    if let Some(age_max) = age_max {
        stored.retain(|_, written| written.elapsed().unwrap_or_default() < age_max);
    }
    series.read_oldest(&index, &stored).await?;
    Ok((index, stored))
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
