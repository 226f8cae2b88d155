//! The backups of one volume in a bucket: listing, reading, deletion and garbage collection.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use curve_bucket::{BucketError, Objects};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{Index, SEGMENT, Segment, index_key, layer_key, random_run, sha256};
use crate::{BackupError, Manifest, SEGMENTS_IN_FLIGHT, SeriesName, layer};

const MANIFESTS: &str = "_backups";
/// The marker of a backup that was killed blocks garbage collection for this long. Many times the
/// retry timeout of one request.
pub const MARKER_LIFETIME: Duration = Duration::from_secs(3600);
/// Concurrent requests without much data.
const REQUESTS_MAX: usize = 32;

pub struct Series {
    pub name: SeriesName,
    pub(crate) manifests: Objects,
    pub(crate) data: Objects,
    pub(crate) markers: Objects,
    pub(crate) progress: Progress,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Backup {
    pub name: String,
    pub manifest: Manifest,
}

/// Receives the position and the length of a transfer, in bytes.
type Progress = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// The manifests of a series.
#[derive(Default)]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<Backup>,
    /// One error for each manifest that is corrupt or of a newer format.
    pub unreadable: Vec<BackupError>,
}

impl Listing {
    /// Fails unless every manifest is readable.
    fn complete(mut self) -> Result<Vec<Backup>, BackupError> {
        self.unreadable.pop().map_or(Ok(self.backups), Err)
    }
}

impl Series {
    pub fn new(bucket: &Objects, name: SeriesName) -> Self {
        let part = |part| bucket.directory(&format!("{name}/{part}"));
        Self {
            progress: Arc::new(|_, _| ()),
            manifests: part(MANIFESTS),
            data: part("_data"),
            markers: part("_running"),
            name,
        }
    }

    pub fn with_progress(self, report: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        Self { progress: Arc::new(report), ..self }
    }

    /// All series, or those at and below `under`, by name.
    pub async fn all(
        bucket: &Objects,
        under: Option<SeriesName>,
    ) -> Result<Vec<Self>, BackupError> {
        let mut open: Vec<String> = match under {
            Some(name) => vec![name.to_string()],
            None => bucket.directories().await?,
        };
        let mut found = Vec::new();
        while let Some(directory) = open.pop() {
            let Ok(name) = directory.parse() else { continue };
            let children = bucket.directory(&directory).directories().await?;
            if children.iter().any(|child| child == MANIFESTS) {
                found.push(Self::new(bucket, name));
            }
            open.extend(children.iter().map(|child| format!("{directory}/{child}")));
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    pub async fn list(&self) -> Result<Listing, BackupError> {
        let names = stream::iter(self.manifests.list().await?);
        let mut found = names.map(|object| self.get(object.key)).buffer_unordered(REQUESTS_MAX);
        let mut listing = Listing::default();
        while let Some(backup) = found.next().await {
            match backup {
                Ok(backup) => listing.backups.extend(backup),
                Err(error @ BackupError::Bucket(BucketError::Request { .. })) => return Err(error),
                Err(error) => listing.unreadable.push(error),
            }
        }
        listing
            .backups
            .sort_by_key(|backup| (backup.manifest.created_unix_ms, backup.name.clone()));
        Ok(listing)
    }

    /// The named backup, or the latest.
    pub async fn find(&self, name: Option<&str>) -> Result<Backup, BackupError> {
        let (found, shown) = match name {
            Some(name) => (self.get(name.to_owned()).await?, format!("{}@{name}", self.name)),
            None => (self.latest().await?, format!("in series {}", self.name)),
        };
        found.ok_or(BackupError::NotFound(shown))
    }

    /// Fails if an unreadable manifest might be that of the latest backup. It is not if it was
    /// written before both the snapshot and the manifest of a readable one.
    async fn latest(&self) -> Result<Option<Backup>, BackupError> {
        let Listing { mut backups, mut unreadable } = self.list().await?;
        let Some(error) = unreadable.pop() else { return Ok(backups.pop()) };
        let objects = self.manifests.list().await?;
        let Some(latest) = backups.last() else { return Err(error) };
        let Some(own) = objects.iter().find(|object| object.key == latest.name) else {
            return Err(error);
        };
        let taken = UNIX_EPOCH + Duration::from_millis(latest.manifest.created_unix_ms);
        let readable: HashSet<_> = backups.iter().map(|backup| &backup.name).collect();
        let mut others = objects.iter().filter(|object| !readable.contains(&object.key));
        if others.any(|object| object.modified > taken.min(own.modified)) {
            return Err(error);
        }
        Ok(backups.pop())
    }

    pub(crate) async fn get(&self, name: String) -> Result<Option<Backup>, BackupError> {
        let sealed = self.manifests.get(&name, Manifest::is_intact).await?;
        let Some(sealed) = sealed else { return Ok(None) };
        let manifest = Manifest::unseal(&sealed, self.manifests.path(&name).into())?;
        Ok(Some(Backup { name, manifest }))
    }

    pub(crate) async fn index(&self, manifest: &Manifest) -> Result<Index, BackupError> {
        let key = index_key(manifest.run);
        let index = Index::decode(self.object(&key, &manifest.index_sha256).await?).ok();
        let fits = |segment: &Segment| segment.number < manifest.size.div_ceil(SEGMENT);
        let index = index.filter(|index| index.segments.iter().all(fits));
        index.ok_or_else(|| BackupError::Malformed(self.data.path(&key).into()))
    }

    async fn object(&self, key: &str, sum: &Bytes) -> Result<Bytes, BackupError> {
        let found = self.data.get(key, |data| sha256(data) == sum).await?;
        found.ok_or_else(|| BackupError::Missing(self.data.path(key).into()))
    }

    /// Offset and verified data of every extent that is not zeroes, in no particular order.
    pub async fn read(
        &self,
        manifest: &Manifest,
    ) -> Result<impl Stream<Item = Result<(u64, Bytes), BackupError>>, BackupError> {
        let segments = self.index(manifest).await?.segments;
        let total = segments.len() as u64 * SEGMENT;
        let segments =
            stream::iter(segments.into_iter().zip(0..)).map(move |(segment, started)| {
                (self.progress)(started * SEGMENT, total);
                self.read_segment(segment, manifest.size)
            });
        let extents = segments.buffer_unordered(SEGMENTS_IN_FLIGHT);
        Ok(extents.map_ok(|extents| stream::iter(extents).map(Ok)).try_flatten())
    }

    async fn read_segment(
        &self,
        segment: Segment,
        size: u64,
    ) -> Result<Vec<(u64, Bytes)>, BackupError> {
        let mut data = vec![0; SEGMENT as usize];
        for stored in &segment.layers {
            let key = layer_key(stored.run, segment.number);
            layer::apply(&self.object(&key, &stored.sha256).await?, &mut data)
                .ok_or_else(|| BackupError::Malformed(self.data.path(&key).into()))?;
        }
        let start = segment.number * SEGMENT;
        data.truncate(SEGMENT.min(size - start) as usize);
        let data = Bytes::from(data);
        let ranges = layer::data_ranges(&data).into_iter();
        Ok(ranges.map(|range| (start + range.start as u64, data.slice(range))).collect())
    }

    /// Checks that the bucket has every object of a backup, without downloading its layers.
    pub(crate) async fn check_present(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let (index, stored) = (self.index(manifest).await?, self.stored_keys().await?);
        let mut keys = index.layers().map(|(key, _)| key);
        let missing = keys.find(|key| !stored.contains(key));
        missing.map_or(Ok(()), |key| Err(BackupError::Missing(self.data.path(&key).into())))
    }

    /// Downloads and checks everything that a restore needs.
    pub async fn verify(&self, manifest: &Manifest) -> Result<(), BackupError> {
        self.read(manifest).await?.try_for_each(|_| std::future::ready(Ok(()))).await
    }

    /// Deletes a backup if it exists. Its data stays until `collect_garbage`.
    pub async fn delete(&self, name: &str) -> Result<(), BackupError> {
        Ok(self.manifests.delete(name).await?)
    }

    /// Keeps `current` and the latest earlier backups of its volume, `keep` in all. Later ones stay, and
    /// so do those of another volume: after a disaster, an empty claim must not displace them.
    pub async fn prune(&self, current: &Backup, keep: usize) -> Result<(), BackupError> {
        let backups = self.list().await?.backups;
        let others = backups.iter().rev().filter(|backup| {
            backup.manifest.volume_id == current.manifest.volume_id
                && backup.manifest.created_unix_ms < current.manifest.created_unix_ms
        });
        for backup in others.skip(keep.saturating_sub(1)) {
            self.delete(&backup.name).await?;
        }
        self.collect_garbage().await.map(drop)
    }

    /// Deletes the data that no backup needs. Returns false if a running backup prevents that.
    pub async fn collect_garbage(&self) -> Result<bool, BackupError> {
        let mut garbage = self.stored_keys().await?;
        let before = self.list().await?.complete()?;
        for Backup { manifest, .. } in &before {
            garbage.remove(&index_key(manifest.run));
            let index = match self.index(manifest).await {
                // Without it, the backup cannot use its data.
                Err(BackupError::Missing(_)) => continue,
                index => index?,
            };
            index.layers().for_each(|(key, _)| _ = garbage.remove(&key));
        }
        // In this order: a backup writes its manifest before it removes its marker.
        if self.is_backup_running().await?
            || self.list().await?.complete()?.iter().any(|backup| !before.contains(backup))
        {
            return Ok(false);
        }
        let deletions = stream::iter(&garbage).map(|key| self.data.delete(key));
        deletions.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
        Ok(true)
    }

    pub(crate) async fn stored_keys(&self) -> Result<HashSet<String>, BackupError> {
        Ok(self.data.list().await?.into_iter().map(|object| object.key).collect())
    }

    /// Also deletes expired markers. It learns the server's time by writing a marker of its own.
    async fn is_backup_running(&self) -> Result<bool, BackupError> {
        let own = format!("{:016x}", random_run());
        self.markers.put(&own, Bytes::new()).await?;
        let markers = self.markers.list().await?;
        let now = markers.iter().find(|marker| marker.key == own).map(|marker| marker.modified);
        let mut is_running = now.is_none();
        for marker in markers {
            if marker.key == own || now.is_some_and(|now| marker.modified + MARKER_LIFETIME < now) {
                self.markers.delete(&marker.key).await?;
            } else {
                is_running = true;
            }
        }
        Ok(is_running)
    }
}
