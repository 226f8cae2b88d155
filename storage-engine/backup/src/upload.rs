//! Writes the backup of a volume: chooses its base, and stores the windows that have changed.
//!
//! A run that resumes an interrupted one refers to that run's finished windows, but writes under
//! its own number. So it does no harm if the other run is in fact still running.
//!
//! An *audit* checks that the bucket still has what the backup shares with its base. It costs a
//! listing of the series and a read of every window, so a large series gets it only twice a day.

mod layers;
mod window;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_bucket::BucketError;
use curve_client::BlockError;
use curve_types::ChunkIndex;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::Semaphore;

use self::window::WindowUpload;
use crate::commit::{commit, new_intent};
use crate::format::{Format, Intent, SEGMENTS_PER_WINDOW, StoredIndex, WINDOW, now_unix_ms};
use crate::index::{Index, WINDOWS_IN_FLIGHT};
use crate::inventory::Inventory;
use crate::summary::MAINTENANCE_PERIOD;
use crate::{Backup, BackupError, Manifest, SEGMENTS_IN_FLIGHT, Series};

/// An audit takes a few requests with up to this many windows and backups, so every backup makes one.
const SMALL_INDEX_LEN: u64 = 2;
const SMALL_SERIES_LEN: usize = 16;

type Ranges = Vec<Range<u64>>;

/// An open snapshot. `base` is the ID of another one; without it, all data counts as changed.
#[async_trait]
pub trait Source: Sync {
    /// The sorted chunks that may have changes.
    async fn changed_chunks(&self, base: Option<&[u8]>) -> Result<Vec<ChunkIndex>, BlockError>;
    /// The sorted blocks of a range that have changed. `chunks` may say where all of them are.
    async fn changes(
        &self,
        within: Range<u64>,
        chunks: Option<&[ChunkIndex]>,
        base: Option<&[u8]>,
    ) -> Result<Ranges, BlockError>;
    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError>;
}

#[derive(Clone, Copy)]
pub struct UploadOptions<'a> {
    /// The backup is incremental to the latest one whose snapshot is among these.
    pub bases: &'a [Bytes],
    /// It shares no layer of this age.
    pub age_max: Option<Duration>,
    /// An interrupted backup of its snapshot may exist.
    pub resumes: bool,
}

/// Completes the manifest of `backup` and commits it. Also returns the earlier backups of the series.
pub async fn upload(
    series: &Series,
    source: &dyn Source,
    backup: Backup,
    options: UploadOptions<'_>,
) -> Result<(Backup, Vec<Backup>), BackupError> {
    let series = &series.unlock(&backup.manifest).await?;
    let intent = new_intent(backup, options.bases.is_empty());
    let (mut others, mut earlier) = (Vec::new(), Vec::new());
    let windows = async {
        if options.resumes {
            let all = series.unfinished().await?.into_iter().map(|other| other.manifest);
            let same = all.filter(|other| other.snapshot_id == intent.manifest.snapshot_id);
            others.extend(same.map(|other| other.run));
        }
        series.announce(&intent).await?;
        earlier = series.list().await?.backups;
        Upload::begin(series, source, &intent, (&others, &earlier), options).await?.all().await
    };
    let backup = commit(series, &intent, Format::Windowed, windows).await?;
    for run in others {
        series.forget_run(run).await;
    }
    Ok((backup, earlier))
}

struct Upload<'a> {
    series: &'a Series,
    source: &'a dyn Source,
    manifest: Manifest,
    /// The snapshot and the index of the previous backup.
    base: Option<(Bytes, Index<'a>)>,
    /// The earlier runs that began to back up the same snapshot.
    interrupted: Vec<u64>,
    /// Present in an audit. Layers of those runs and of the base may be too old, or have been deleted.
    inventory: Option<Inventory>,
    /// One for each segment whose data is in memory.
    segment_slots: Semaphore,
}

fn is_audit_due(base: &Manifest, series_len: usize, age_max: Option<Duration>) -> bool {
    // Data then exceeds the maximum age by an eighth at most.
    let period = age_max.map_or(MAINTENANCE_PERIOD, |age| MAINTENANCE_PERIOD.min(age / 8));
    Duration::from_millis(now_unix_ms().abs_diff(base.audited_unix_ms)) >= period
        || (base.index_len <= SMALL_INDEX_LEN && series_len <= SMALL_SERIES_LEN)
}

impl<'a> Upload<'a> {
    /// `others` are the runs with an intent for the same snapshot.
    async fn begin(
        series: &'a Series,
        source: &'a dyn Source,
        intent: &Intent,
        (others, earlier): (&[u64], &[Backup]),
        UploadOptions { bases, age_max, .. }: UploadOptions<'_>,
    ) -> Result<Self, BackupError> {
        let manifest = Manifest { audited_unix_ms: now_unix_ms(), ..intent.manifest.clone() };
        let (size, mut manifests) = (manifest.size, earlier.iter().map(|it| &it.manifest));
        // A finished run may have left its intent, and be the damaged one that this run replaces.
        let is_unfinished = |run: &u64| manifests.clone().all(|it| it.run != *run);
        let interrupted = Vec::from_iter(others.iter().copied().filter(is_unfinished));
        let base = manifests.rfind(|base| bases.contains(&base.snapshot_id) && base.size <= size);
        let audits = !interrupted.is_empty()
            || base.is_some_and(|base| is_audit_due(base, earlier.len(), age_max));
        let inventory = if audits { Some(series.inventory(age_max).await?) } else { None };
        let segment_slots = Semaphore::new(SEGMENTS_IN_FLIGHT);
        let mut upload =
            Self { series, source, manifest, base: None, interrupted, inventory, segment_slots };
        let Some(base) = base else { return Ok(upload) };
        // A copyset that was recovered by force may lack the snapshot. A window spans all copysets.
        if source.changes(0..size.min(WINDOW), None, Some(&base.snapshot_id)).await.is_err() {
            return Ok(upload);
        }
        match inherit(series, base, upload.inventory.as_ref()).await {
            Ok(index) => upload.base = Some((base.snapshot_id.clone(), index)),
            Err(error @ BackupError::Bucket(BucketError::Request { .. })) => return Err(error),
            // A damaged backup must not prevent new ones.
            Err(error) => (series.warn)(format!(
                "the previous backup of {} is unreadable, so this one is full: {error}",
                series.name
            )),
        }
        if upload.base.is_some() && !audits {
            upload.manifest.audited_unix_ms = base.audited_unix_ms;
        }
        Ok(upload)
    }

    /// Returns the encoded index, and the manifest without its checksum.
    async fn all(self) -> Result<(Bytes, Manifest), BackupError> {
        let chunks = self.source.changed_chunks(self.base_snapshot()).await?;
        let window_of = |chunk: &ChunkIndex| u64::from(chunk.0) / SEGMENTS_PER_WINDOW;
        let inherited = self.base.iter().flat_map(|(_, index)| index.numbers());
        let mut windows = BTreeMap::from_iter(inherited.map(|number| (number, &chunks[..0])));
        let changed = chunks.chunk_by(|one, next| window_of(one) == window_of(next));
        windows.extend(changed.map(|chunks| (window_of(&chunks[0]), chunks)));
        // Windows with few changes overlap, to hide the bucket's latency. One that has changed
        // throughout runs alone, so that an interruption loses at most a window's worth of data.
        let in_progress = Semaphore::new(SEGMENTS_PER_WINDOW as usize);
        let uploads = stream::iter(windows).map(async |(number, chunks)| {
            let _permits = in_progress.acquire_many(chunks.len() as u32).await;
            WindowUpload::run(&self, number, chunks).await
        });
        let stored: Vec<_> = uploads.buffered(WINDOWS_IN_FLIGHT).try_collect().await?;
        let (windows, uploaded): (Vec<_>, Vec<u64>) = stored.into_iter().flatten().unzip();
        let (uploaded, index_len) = (uploaded.into_iter().sum(), windows.len() as u64);
        let index = StoredIndex { windows, ..StoredIndex::default() };
        Ok((index.encode_to_vec().into(), Manifest { uploaded, index_len, ..self.manifest }))
    }

    fn base_snapshot(&self) -> Option<&[u8]> {
        self.base.as_ref().map(|(snapshot, _)| &snapshot[..])
    }
}

/// The index of the previous backup. In an audit, all its windows and its oldest layers are readable.
async fn inherit<'a>(
    series: &'a Series,
    base: &Manifest,
    inventory: Option<&Inventory>,
) -> Result<Index<'a>, BackupError> {
    let index = Index::read(series, base).await?;
    let Some(inventory) = inventory else { return Ok(index) };
    let missing = index.find_missing(inventory).await?.count;
    if missing > 0 {
        (series.warn)(format!(
            "{missing} objects of the previous backup of {} are missing and are uploaded again: check that no lifecycle rule expires them",
            series.name
        ));
    }
    Ok(index)
}
