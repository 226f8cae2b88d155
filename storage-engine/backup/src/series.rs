//! The backups of one volume in a bucket: listing and reading.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use curve_api::proto::Origin;
use curve_bucket::{BucketError, Object, Objects};
use curve_client::MdsClient;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::format::{Key, is_foreign, is_intact, unseal};
use crate::index::Index;
use crate::inventory::Inventory;
use crate::keys::Ciphers;
use crate::name::is_name;
use crate::summary::Summary;
use crate::{BackupError, Manifest, SeriesName, files, lineage};

pub const MANIFESTS: &str = "_backups";
pub const MARKERS: &str = "_running";
const CANDIDATES_SHOWN: usize = 8;
/// Concurrent requests without much data.
pub const REQUESTS_MAX: usize = 32;

#[derive(Clone)]
pub struct Series {
    pub name: SeriesName,
    pub(crate) root: Objects,
    pub(crate) manifests: Objects,
    /// Has the manifests that this process has read.
    pub(crate) summary: Arc<Mutex<Summary>>,
    /// Those of an encrypted backup are readable only after `unlock`.
    pub(crate) data: Objects,
    pub(crate) keys: Objects,
    /// Shared by all series under the prefix.
    pub(crate) retired_keys: Objects,
    pub(crate) ciphers: Ciphers,
    pub(crate) may_decrypt: bool,
    pub(crate) markers: Objects,
    pub(crate) intents: Objects,
    pub(crate) progress: Progress,
    pub(crate) warn: Arc<dyn Fn(String) + Send + Sync>,
    /// The cluster that unwraps keys, and whose sessions show retention the restores that cannot
    /// write a marker.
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
    /// When the last of those was written.
    pub(crate) unreadable_until: Option<SystemTime>,
    /// The full keys of the objects among the manifests that Curve has not written.
    pub(crate) foreign: Vec<String>,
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
            root: bucket.directory(&name.to_string()),
            manifests: part(MANIFESTS),
            summary: Arc::default(),
            data: part("_data"),
            keys: part("_keys"),
            retired_keys: bucket.directory("_retired-keys"),
            ciphers: Ciphers::default(),
            may_decrypt: false,
            markers: part(MARKERS),
            intents: part("_unfinished"),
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

    /// Lets the series read encrypted backups whose master key this cluster has. Makes retention
    /// also spare the backups that are being restored into it.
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
        let objects = self.manifests.list().await?;
        self.summary.lock().retain(&objects);
        let mut found =
            stream::iter(objects).map(|it| self.classify(it)).buffer_unordered(REQUESTS_MAX);
        let mut listing = Listing::default();
        while let Some((object, backup)) = found.next().await {
            match backup {
                None => listing.foreign.push(self.manifests.path(&object.key).into()),
                Some(Ok(backup)) => listing.backups.extend(backup),
                Some(Err(error @ BackupError::Bucket(BucketError::Request { .. }))) => {
                    return Err(error);
                }
                Some(Err(error)) => {
                    listing.unreadable.push(error);
                    listing.unreadable_until = listing.unreadable_until.max(Some(object.modified));
                }
            }
        }
        listing
            .backups
            .sort_by_key(|backup| (backup.manifest.created_unix_ms, backup.name.clone()));
        Ok(listing)
    }

    /// Reads a listed manifest. `None` for a foreign object: one with a name that no backup can have,
    /// or one that `is_foreign` recognizes.
    async fn classify(
        &self,
        object: Object,
    ) -> (Object, Option<Result<Option<Backup>, BackupError>>) {
        if !is_name(&object.key) {
            return (object, None);
        }
        let known = self.summary.lock().find(&object);
        if known.is_some() {
            return (object, Some(Ok(known)));
        }
        let found = self.get(object.key.clone()).await;
        if let Ok(Some(backup)) = &found {
            self.summary.lock().insert(&object, &backup.manifest);
        }
        let is_ignored = found.as_ref().is_err_and(BackupError::is_damage)
            && matches!(
                self.manifests.get(&object.key, |_| true).await,
                Ok(Some(data)) if is_foreign(&object.key, &data)
            );
        (object, (!is_ignored).then_some(found))
    }

    /// The named backup, or the latest. Never chooses among several sources.
    pub async fn find(&self, name: Option<&str>) -> Result<Backup, BackupError> {
        let mut found = self.candidates(name).await?;
        let (series, count) = (self.name.to_string(), found.len());
        if count == 1 {
            return Ok(found.remove(0));
        }
        let shown = found.iter().skip(count.saturating_sub(CANDIDATES_SHOWN));
        let latest = Vec::from_iter(shown.map(|it| format!("{series}@{}", it.name))).join(", ");
        Err(BackupError::Ambiguous { series, count, latest })
    }

    /// The named backup, or the latest of each source that no restore has replaced. Never empty.
    pub async fn candidates(&self, name: Option<&str>) -> Result<Vec<Backup>, BackupError> {
        let (found, shown) = match name {
            Some(name) => {
                (Vec::from_iter(self.get(name.to_owned()).await?), format!("{}@{name}", self.name))
            }
            None => {
                // An unreadable manifest may be the latest, or the only one of a lost source.
                let backups = self.list().await?.complete().map_err(|error| {
                    let series = self.name.to_string();
                    BackupError::UnknownLatest { series, source: error.into() }
                })?;
                let found = lineage::candidates(&backups).into_iter().cloned().collect();
                (found, format!("in series {}", self.name))
            }
        };
        if found.is_empty() { Err(BackupError::NotFound(shown)) } else { Ok(found) }
    }

    /// The `continues_unix_ms` of a new manifest, whose source has this origin.
    pub(crate) async fn continues_since(
        &self,
        new: &Manifest,
        origin: Option<&Origin>,
    ) -> Result<u64, BackupError> {
        Ok(lineage::continues_since(&self.list().await?.backups, new, origin))
    }

    pub(crate) async fn get(&self, name: String) -> Result<Option<Backup>, BackupError> {
        let sealed = self.manifests.get(&name, is_intact).await?;
        let Some(sealed) = sealed else { return Ok(None) };
        let manifest = unseal(&sealed, self.manifests.path(&name).into())?;
        Ok(Some(Backup { name, manifest }))
    }

    /// The full key of a data object, for errors.
    pub(crate) fn path(&self, key: Key) -> String {
        self.data.path(&key.to_string()).into()
    }

    pub(crate) fn malformed(&self, key: Key) -> BackupError {
        BackupError::Malformed(self.path(key))
    }

    pub(crate) async fn object(&self, key: Key, sum: &Bytes) -> Result<Bytes, BackupError> {
        let found = self.data.get(&key.to_string(), |data| self.data.digest(data) == sum).await?;
        found.ok_or_else(|| BackupError::Missing(self.path(key)))
    }

    /// Checks that the bucket has every object of a backup, and that the oldest are readable.
    pub(crate) async fn check_present(&self, manifest: &Manifest) -> Result<(), BackupError> {
        if manifest.tree.is_some() {
            return files::check_present(self, manifest, None).await;
        }
        let series = &self.unlock(manifest).await?;
        let index = Index::read(series, manifest).await?;
        let missing = index.find_missing(&self.inventory(None).await?).await?;
        missing.first.map_or(Ok(()), |key| Err(BackupError::Missing(self.path(key))))
    }

    /// Downloads and checks everything that a restore needs. Warns of each damaged file.
    pub async fn verify(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let series = &self.unlock(manifest).await?;
        if manifest.tree.is_some() {
            return files::verify(series, manifest).await;
        }
        let index = Index::read(series, manifest).await?;
        series.read(None, &index).try_for_each(|_| std::future::ready(Ok(()))).await
    }

    /// Deletes a backup, finished or not, if it exists. Its data stays until `collect_garbage`.
    pub async fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.manifests.delete(name).await?;
        self.forget(|intent| intent.name == name).await
    }

    /// Lists the data objects. Those that have reached `age_max` are not shareable.
    pub(crate) async fn inventory(
        &self,
        age_max: Option<Duration>,
    ) -> Result<Inventory, BackupError> {
        let mut inventory = Inventory::default();
        let mut objects = std::pin::pin!(self.data.scan());
        while let Some(object) = objects.try_next().await? {
            let age = object.modified.elapsed().unwrap_or_default();
            inventory.insert(object, age_max.is_some_and(|max| age >= max));
        }
        Ok(inventory)
    }
}
