//! Backs up the volumes of a cluster.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto;
use curve_client::{
    AttachOptions, BlockDevice, BlockError, MdsClient, MdsError, MdsErrorKind, Volume, VolumeBy,
    VolumeOptions,
};
use curve_types::{ChunkIndex, VolumeId};

use crate::format::{Intent, Settings, random_run};
use crate::lineage::continues_since;
use crate::series::Listing;
use crate::upload::{Source, UploadOptions, upload};
use crate::{Backup, BackupError, Manifest, Series};

/// A transfer of hours should outlast a restart of the cluster.
const IO_DEADLINE: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// A snapshot that is taken for a backup has this prefix and its name. Only the latest one is kept.
    pub snapshot_prefix: String,
    /// Share no data with earlier backups, and replace an existing backup of the same snapshot.
    pub full: bool,
    /// Upload data again instead of sharing a layer of this age.
    pub data_age_max: Option<Duration>,
    /// If the volume has a backup with this ID, no other is made.
    pub request_id: Option<String>,
    /// For the manifest.
    pub claim: Bytes,
}

/// The backup of a volume, in the steps that let a group take its snapshots together.
pub struct VolumeRun<'a> {
    mds: &'a MdsClient,
    series: &'a Series,
    options: &'a BackupOptions,
    /// A volume, or a snapshot that is backed up under its name.
    pub source: proto::Volume,
    /// Of the volume.
    snapshots: Vec<proto::Volume>,
    intents: Vec<Intent>,
    /// The backups of the series, oldest first. Each step keeps them up to date.
    pub backups: Vec<Backup>,
    has_unreadable: bool,
    /// The interrupted backup that this run has finished. A full backup may share its data.
    resumed: Option<Backup>,
}

impl<'a> VolumeRun<'a> {
    pub async fn begin(
        mds: &'a MdsClient,
        series: &'a Series,
        options: &'a BackupOptions,
        source: VolumeBy,
        (listing, intents): (Listing, Vec<Intent>),
    ) -> Result<Self, BackupError> {
        let source = mds.get_volume(source).await?;
        let volume = source.snapshot.as_ref().map_or(&source.id, |info| &info.volume_id);
        let snapshots = optional(mds.all_snapshots(Some(id_of(volume).into())).await)?;
        Ok(Self {
            mds,
            series,
            options,
            source,
            snapshots: snapshots.unwrap_or_default(),
            intents,
            backups: listing.backups,
            has_unreadable: !listing.unreadable.is_empty(),
            resumed: None,
        })
    }

    fn latest(&self) -> Option<&Backup> {
        self.backups.iter().rfind(|backup| backup.manifest.volume_id == self.source.id)
    }

    fn interrupted(&self) -> Option<(&Intent, &proto::Volume)> {
        resumable(&self.intents, &self.snapshots, self.latest(), &self.options.snapshot_prefix)
    }

    /// The backup that an earlier attempt at the request has made.
    pub fn done(&self) -> Option<&Backup> {
        self.backups.iter().find(|Backup { manifest, .. }| {
            manifest.volume_id == self.source.id
                && Some(&manifest.request_id) == self.options.request_id.as_ref()
        })
    }

    pub fn snapshot_name(&self, backup: &str) -> String {
        format!("{}{backup}", self.options.snapshot_prefix)
    }

    /// The snapshot that was taken for the backup with this name.
    fn snapshot_for(&self, backup: &str) -> Option<&proto::Volume> {
        let name = self.snapshot_name(backup);
        self.snapshots.iter().find(|it| it.snapshot.as_ref().is_some_and(|it| it.name == name))
    }

    /// Deletes the snapshots of earlier runs, so that failing runs do not pile them up. Keeps those of
    /// the latest backup, of an interrupted one, and of the one with this name.
    pub async fn release_snapshots(&mut self, backup: &str) -> Result<(), MdsError> {
        let needed = [self.interrupted().map(|(_, snapshot)| snapshot), self.snapshot_for(backup)];
        let needed = needed.into_iter().flatten().map(|snapshot| snapshot.id.clone());
        let latest = self.latest().map(|backup| backup.manifest.snapshot_id.clone());
        let needed = Vec::from_iter(needed.chain(latest));
        let prefix = &self.options.snapshot_prefix;
        let is_obsolete = |it: &mut proto::Volume| {
            !needed.contains(&it.id)
                && it.snapshot.as_ref().is_some_and(|info| info.name.starts_with(prefix))
        };
        for obsolete in Vec::from_iter(self.snapshots.extract_if(.., is_obsolete)) {
            match self.mds.delete_volume(id_of(&obsolete.id)).await {
                // Another backup is reading it.
                Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }

    pub fn has_intents(&self) -> bool {
        !self.intents.is_empty()
    }

    pub fn warn(&self, text: String) {
        (self.series.warn)(text);
    }

    pub fn on_snapshot(&mut self, snapshot: proto::Volume) {
        self.snapshots.push(snapshot);
    }

    /// Finishes an interrupted backup. If it was made for another request, it shows an earlier state,
    /// and the new backup is incremental to it.
    async fn resume(&mut self) -> Result<(), BackupError> {
        let Some((intent, snapshot)) = self.interrupted() else { return Ok(()) };
        let (Intent { name, manifest, is_full, .. }, snapshot) = (intent.clone(), snapshot.clone());
        let series = self.series;
        (series.warn)(format!("resuming the interrupted backup {}@{name}", series.name));
        let options = BackupOptions {
            full: self.options.full || is_full,
            request_id: Some(manifest.request_id),
            ..self.options.clone()
        };
        match self.back_up_snapshot(&snapshot, &name, &options).await {
            // An unreadable snapshot must not prevent new backups.
            Err(BackupError::Volume(error)) if !matches!(error, BlockError::Unavailable { .. }) => {
                (series.warn)(format!("giving up the backup {}@{name}: {error}", series.name));
                series.forget(|intent| intent.manifest.snapshot_id == snapshot.id).await?;
                self.intents.retain(|intent| intent.manifest.snapshot_id != snapshot.id);
            }
            finished => self.resumed = Some(finished?),
        }
        Ok(())
    }

    /// Backs up the source if it is a snapshot, and otherwise the snapshot for `name`, which is taken
    /// now unless it exists.
    pub async fn finish(&mut self, name: &str) -> Result<Backup, BackupError> {
        if let Some(info) = self.source.snapshot.clone() {
            return self.back_up_snapshot(&self.source.clone(), &info.name, self.options).await;
        }
        self.resume().await?;
        self.release_snapshots(name).await?;
        if let Some(done) = self.done() {
            return Ok(done.clone());
        }
        if self.snapshot_for(name).is_none() {
            let wanted = (id_of(&self.source.id).into(), self.snapshot_name(name));
            self.snapshots.extend(self.mds.create_snapshots([wanted]).await?);
        }
        let snapshot = self.snapshot_for(name).cloned().unwrap_or_default();
        let backup = self.back_up_snapshot(&snapshot, name, self.options).await?;
        self.release_snapshots(name).await?;
        Ok(backup)
    }

    async fn back_up_snapshot(
        &mut self,
        snapshot: &proto::Volume,
        name: &str,
        options: &BackupOptions,
    ) -> Result<Backup, BackupError> {
        let (mds, series) = (self.mds, self.series);
        let node = format!("backup.{:016x}", random_run());
        let attach = AttachOptions { node, read_only: true, ..AttachOptions::default() };
        let store_key = async |source: &Volume| match source.session().is_encrypted() {
            true => series.store_key(mds.backup_key(source.session()).await?).await.map(Some),
            false => Ok(None),
        };
        let existing = match self.has_unreadable || self.backups.iter().any(|it| it.name == name) {
            true => find_existing(series, name, &snapshot.id, options).await?,
            false => Existing::Absent,
        };
        if let Existing::Done(backup) = existing {
            // The master key may have been rotated since.
            if backup.manifest.key.is_some() {
                attached(mds, snapshot, &attach, store_key).await?;
            }
            // Its run may have been killed before it removed its intent.
            series.forget_run(backup.manifest.run).await;
            return Ok(*backup);
        }
        let mut manifest = new_manifest(snapshot, options);
        let siblings = Vec::from_iter(self.snapshots.iter().map(|sibling| sibling.id.clone()));
        for Intent { manifest: other, .. } in &self.intents {
            if other.volume_id == manifest.volume_id && !siblings.contains(&other.snapshot_id) {
                series.forget_run(other.run).await;
            }
        }
        let bases = match options.full {
            true => Vec::from_iter(self.resumed.iter().map(|it| it.manifest.snapshot_id.clone())),
            false => siblings,
        };
        let resumes = self.intents.iter().any(|it| it.manifest.snapshot_id == snapshot.id);
        if let Some(origin) = snapshot.origins.last() {
            manifest.continues_unix_ms = continues_since(&self.backups, &manifest, Some(origin));
        }
        let work = async |source: &Volume| {
            let level = source.session().feature_level;
            manifest.key = store_key(source).await?;
            manifest.is_compressed = Feature::CompressedBackups.is_enabled_at(level);
            if Feature::RecordedRestores.is_enabled_at(level) {
                manifest.settings = Some(settings_of(snapshot).into());
            }
            let options = UploadOptions { bases: &bases, age_max: options.data_age_max, resumes };
            upload(series, source, Backup { name: name.to_owned(), manifest }, options).await
        };
        let (backup, earlier) = attached(mds, snapshot, &attach, work).await?;
        self.backups = Vec::from_iter(earlier.into_iter().filter(|it| it.name != name));
        self.backups.push(backup.clone());
        self.backups.sort_by_key(|it| it.manifest.created_unix_ms);
        if matches!(existing, Existing::Replace) {
            // After a failure, the next deletion frees the data of the replaced backup.
            let _ = series.collect_garbage().await;
        }
        Ok(backup)
    }
}

fn new_manifest(snapshot: &proto::Volume, options: &BackupOptions) -> Manifest {
    Manifest {
        volume_id: snapshot.snapshot.clone().unwrap_or_default().volume_id,
        snapshot_id: snapshot.id.clone(),
        size: snapshot.size,
        stripe_unit: snapshot.stripe_unit,
        created_unix_ms: snapshot.created_unix_ms,
        request_id: options.request_id.clone().unwrap_or_default(),
        claim: options.claim.clone(),
        ..Manifest::default()
    }
}

/// The newest of `intents` that is newer than `latest` and whose snapshot was taken for it.
pub fn resumable<'a>(
    intents: &'a [Intent],
    snapshots: &'a [proto::Volume],
    latest: Option<&Backup>,
    prefix: &str,
) -> Option<(&'a Intent, &'a proto::Volume)> {
    let latest = latest.map(|backup| backup.manifest.created_unix_ms);
    let newer = intents.iter().filter(|intent| Some(intent.manifest.created_unix_ms) > latest);
    newer.rev().find_map(|intent| {
        let snapshot = snapshots.iter().find(|found| found.id == intent.manifest.snapshot_id)?;
        let name = snapshot.snapshot.as_ref()?.name.strip_prefix(prefix)?;
        (name == intent.name).then_some((intent, snapshot))
    })
}

fn settings_of(snapshot: &proto::Volume) -> Settings {
    Settings {
        pool: snapshot.pool_name.clone(),
        host: snapshot.local.as_ref().map(|place| place.host.clone()).unwrap_or_default(),
        tenant: snapshot.tenant.clone(),
        limits: snapshot.snapshot.as_ref().and_then(|info| info.limits),
        file_system: String::new(),
    }
}

/// What the bucket has under the name of a new backup.
pub enum Existing {
    Absent,
    Replace,
    Done(Box<Backup>),
}

pub async fn find_existing(
    series: &Series,
    name: &str,
    snapshot_id: &Bytes,
    options: &BackupOptions,
) -> Result<Existing, BackupError> {
    let backup = match series.get(name.to_owned()).await {
        Ok(Some(backup)) => backup,
        Ok(None) => return Ok(Existing::Absent),
        // An archived manifest is intact, and may be that of another snapshot with this name.
        Err(error @ BackupError::Bucket(curve_bucket::BucketError::Archived { .. })) => {
            return Err(error);
        }
        Err(error) if error.is_damage() && options.full => return Ok(Existing::Replace),
        Err(error) => return Err(error),
    };
    if backup.manifest.snapshot_id != snapshot_id {
        return Err(BackupError::NameTaken(format!("{}@{name}", series.name)));
    }
    let is_retry = options.request_id.as_ref() == Some(&backup.manifest.request_id);
    if options.full && !is_retry {
        return Ok(Existing::Replace);
    }
    let checked = match backup.manifest.tree {
        // A schedule backs up the one snapshot of a read-only claim for as long as that exists.
        Some(_) => {
            crate::files::check_present(series, &backup.manifest, options.data_age_max).await
        }
        None => series.check_present(&backup.manifest).await,
    };
    match checked {
        Ok(()) => Ok(Existing::Done(backup.into())),
        Err(error) if error.is_damage() => Ok(Existing::Replace),
        Err(error) => Err(error),
    }
}

pub async fn attached<T>(
    mds: &MdsClient,
    volume: &proto::Volume,
    options: &AttachOptions,
    work: impl AsyncFnOnce(&Volume) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let session = mds.attach(id_of(&volume.id), options).await?;
    let (id, volume) = (session.id, session.volume);
    let options = VolumeOptions { io_deadline: IO_DEADLINE, ..VolumeOptions::default() };
    let result =
        async { work(&Volume::open_with(mds.clone(), session, options).await?).await }.await;
    // Otherwise the session expires.
    let _ = mds.detach(id, volume).await;
    result
}

#[async_trait]
impl Source for Volume {
    async fn changed_chunks(&self, base: Option<&[u8]>) -> Result<Vec<ChunkIndex>, BlockError> {
        Volume::changed_chunks(self, base.map(id_of)).await
    }

    async fn changes(
        &self,
        within: Range<u64>,
        chunks: Option<&[ChunkIndex]>,
        base: Option<&[u8]>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        match chunks {
            Some(chunks) => self.changes_of(chunks, within, base.map(id_of)).await,
            None => self.changes_in(within, base.map(id_of)).await,
        }
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes, BlockError> {
        BlockDevice::read(self, range.start, (range.end - range.start) as u32).await
    }
}

/// An ID that the MDS has sent.
pub fn id_of(id: &[u8]) -> VolumeId {
    VolumeId::from_bytes(id.try_into().unwrap_or_default())
}

pub fn optional<T>(result: Result<T, MdsError>) -> Result<Option<T>, MdsError> {
    match result {
        Err(error) if error.kind == MdsErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
