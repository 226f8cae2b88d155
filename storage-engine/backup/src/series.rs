//! The backups of one volume in a bucket: listing and reading.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use curve_bucket::{BucketError, Objects};
use curve_client::MdsClient;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{Index, SEGMENT, Segment, index_key, layer_key, sha256};
use crate::{BackupError, Manifest, SEGMENTS_IN_FLIGHT, SeriesName, layer};

const MANIFESTS: &str = "_backups";
/// Concurrent requests without much data.
pub const REQUESTS_MAX: usize = 32;
/// By default, Amazon S3 does not move smaller objects to another storage class.
const ARCHIVED_LEN_MIN: u32 = 128 << 10;

/// When each data object was written, by the server's clock.
pub type Stored = HashMap<String, SystemTime>;

pub struct Series {
    pub name: SeriesName,
    pub(crate) manifests: Objects,
    pub(crate) data: Objects,
    pub(crate) markers: Objects,
    pub(crate) progress: Progress,
    pub(crate) warn: Arc<dyn Fn(String) + Send + Sync>,
    /// The cluster whose sessions show retention the restores that cannot write a marker.
    pub(crate) cluster: Option<MdsClient>,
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
    pub(crate) fn complete(mut self) -> Result<Vec<Backup>, BackupError> {
        self.unreadable.pop().map_or(Ok(self.backups), Err)
    }
}

impl Series {
    pub fn new(bucket: &Objects, name: SeriesName) -> Self {
        let part = |part| bucket.directory(&format!("{name}/{part}"));
        Self {
            progress: Arc::new(|_, _| ()),
            warn: Arc::new(drop),
            cluster: None,
            manifests: part(MANIFESTS),
            data: part("_data"),
            markers: part("_running"),
            name,
        }
    }

    pub fn with_progress(self, report: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        Self { progress: Arc::new(report), ..self }
    }

    /// `warn` receives problems that do not make the operation fail.
    pub fn with_warnings(self, warn: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self { warn: Arc::new(warn), ..self }
    }

    /// Makes retention also spare the backups that are being restored into this cluster.
    pub fn with_cluster(self, mds: &MdsClient) -> Self {
        Self { cluster: Some(mds.clone()), ..self }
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

    /// Checks that the bucket has every object of a backup, and that the oldest are readable.
    pub(crate) async fn check_present(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let (index, stored) = (self.index(manifest).await?, self.stored().await?);
        if let Some((key, _)) = index.layers().find(|(key, _)| !stored.contains_key(key)) {
            return Err(BackupError::Missing(self.data.path(&key).into()));
        }
        self.read_oldest(&index, &stored).await
    }

    /// Reads the layers in `stored` that a lifecycle rule would archive first. A listing does not
    /// show that an object is archived.
    pub(crate) async fn read_oldest(
        &self,
        index: &Index,
        stored: &Stored,
    ) -> Result<(), BackupError> {
        let oldest = |len_min| {
            let layers = index
                .layers()
                .filter(|(key, layer)| layer.len >= len_min && stored.contains_key(key));
            layers.min_by_key(|(key, _)| stored[key])
        };
        let mut layers = Vec::from_iter([0, ARCHIVED_LEN_MIN].into_iter().filter_map(oldest));
        layers.dedup();
        for (key, layer) in layers {
            self.object(&key, &layer.sha256).await?;
        }
        Ok(())
    }

    /// Downloads and checks everything that a restore needs.
    pub async fn verify(&self, manifest: &Manifest) -> Result<(), BackupError> {
        self.read(manifest).await?.try_for_each(|_| std::future::ready(Ok(()))).await
    }

    /// Deletes a backup if it exists. Its data stays until `collect_garbage`.
    pub async fn delete(&self, name: &str) -> Result<(), BackupError> {
        Ok(self.manifests.delete(name).await?)
    }

    /// The keys of the data objects, and when each was written.
    pub(crate) async fn stored(&self) -> Result<Stored, BackupError> {
        Ok(self
            .data
            .list()
            .await?
            .into_iter()
            .map(|object| (object.key, object.modified))
            .collect())
    }
}
