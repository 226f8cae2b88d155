//! Backs up the volumes of a cluster.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use curve_client::{
    AttachOptions, BlockDevice, BlockError, MdsClient, MdsError, MdsErrorKind, Volume, VolumeBy,
    VolumeOptions,
};
use curve_types::VolumeId;
use curve_wire::feature_level::Feature;
use curve_wire::proto;

use crate::format::{Intent, Settings, random_run};
use crate::upload::{Source, UploadOptions, upload};
use crate::{Backup, BackupError, Manifest, Series};

/// A transfer of hours should outlast a restart of the cluster.
const IO_DEADLINE: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// Name of the backup if its snapshot is taken for it.
    pub name: String,
    /// The name of such a snapshot is this prefix and `name`. Only the latest one is kept.
    pub snapshot_prefix: String,
    /// Share no data with earlier backups, and replace an existing backup of the same snapshot.
    pub full: bool,
    /// Upload data again instead of sharing a layer of this age.
    pub data_age_max: Option<Duration>,
    /// If the volume has a backup with this ID, no other is made.
    pub request_id: Option<String>,
}

/// Backs up a snapshot under its name, or a volume through a new snapshot.
///
/// An interrupted backup of the volume is finished first. If it was made for another request, it
/// shows an earlier state, so a new backup follows and is incremental to it.
pub async fn back_up(
    mds: &MdsClient,
    series: &Series,
    source: VolumeBy,
    options: &BackupOptions,
) -> Result<Backup, BackupError> {
    let found = mds.get_volume(source).await?;
    if let Some(info) = &found.snapshot {
        return back_up_snapshot(mds, series, &found, &info.name, options, None).await;
    }
    let mut earlier = series.list().await?.backups;
    earlier.retain(|backup| backup.manifest.volume_id == found.id);
    let is_same =
        |backup: &&Backup| Some(&backup.manifest.request_id) == options.request_id.as_ref();
    if let Some(done) = earlier.iter().find(is_same) {
        return Ok(done.clone());
    }
    let (volume, prefix) = (id_of(&found.id), &options.snapshot_prefix);
    let resumed = resume(mds, series, volume, earlier.last(), options).await?;
    // Failing runs must not pile up snapshots.
    let base = resumed.as_ref().or(earlier.last()).map(|backup| &backup.manifest.snapshot_id);
    release_snapshots(mds, volume, prefix, base).await?;
    if let Some(done) = resumed.as_ref().filter(is_same) {
        return Ok(done.clone());
    }
    let name = format!("{prefix}{}", options.name);
    let snapshot = mds.create_snapshots([(volume.into(), name)]).await?.pop().unwrap_or_default();
    let resumed = resumed.as_ref();
    let backup = back_up_snapshot(mds, series, &snapshot, &options.name, options, resumed).await?;
    release_snapshots(mds, volume, prefix, Some(&snapshot.id)).await?;
    Ok(backup)
}

/// Finishes an interrupted backup of the volume that is newer than `latest` and still has its
/// snapshot.
async fn resume(
    mds: &MdsClient,
    series: &Series,
    volume: VolumeId,
    latest: Option<&Backup>,
    options: &BackupOptions,
) -> Result<Option<Backup>, BackupError> {
    let intents = series.unfinished().await?;
    let snapshots = mds.all_snapshots(Some(volume.into())).await?;
    let found = resumable(&intents, &snapshots, latest, &options.snapshot_prefix);
    let Some((Intent { name, manifest, is_full, .. }, snapshot)) = found else { return Ok(None) };
    (series.warn)(format!("resuming the interrupted backup {}@{name}", series.name));
    let options = BackupOptions {
        full: options.full || *is_full,
        request_id: Some(manifest.request_id.clone()),
        ..options.clone()
    };
    match back_up_snapshot(mds, series, snapshot, name, &options, None).await {
        // An unreadable snapshot must not prevent new backups.
        Err(BackupError::Volume(error)) if !matches!(error, BlockError::Unavailable { .. }) => {
            (series.warn)(format!("giving up the backup {}@{name}: {error}", series.name));
            series.forget(|intent| intent.manifest.snapshot_id == snapshot.id).await?;
            Ok(None)
        }
        finished => finished.map(Some),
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

async fn release_snapshots(
    mds: &MdsClient,
    volume: VolumeId,
    prefix: &str,
    except: Option<&Bytes>,
) -> Result<(), MdsError> {
    for found in mds.all_snapshots(Some(volume.into())).await? {
        if Some(&found.id) != except
            && found.snapshot.is_some_and(|info| info.name.starts_with(prefix))
        {
            match mds.delete_volume(id_of(&found.id)).await {
                // Another backup is reading it.
                Err(error) if error.kind == MdsErrorKind::FailedPrecondition => {}
                deleted => deleted?,
            }
        }
    }
    Ok(())
}

/// `resumed` is a backup that this call of `back_up` has finished. A full backup may share its
/// data.
async fn back_up_snapshot(
    mds: &MdsClient,
    series: &Series,
    snapshot: &proto::Volume,
    name: &str,
    options: &BackupOptions,
    resumed: Option<&Backup>,
) -> Result<Backup, BackupError> {
    let node = format!("backup.{:016x}", random_run());
    let attach = AttachOptions { node, read_only: true, ..AttachOptions::default() };
    let store_key = async |source: &Volume| match source.session().is_encrypted() {
        true => series.store_key(mds.backup_key(source.session()).await?).await.map(Some),
        false => Ok(None),
    };
    let replaces = match find_existing(series, name, &snapshot.id, options).await? {
        Existing::Done(backup) => {
            // The master key may have been rotated since.
            if backup.manifest.key.is_some() {
                attached(mds, snapshot, &attach, store_key).await?;
            }
            // Its run may have been killed before it removed its intent.
            let _ = series.forget(|intent| intent.manifest.run == backup.manifest.run).await;
            return Ok(*backup);
        }
        Existing::Replace => true,
        Existing::Absent => false,
    };
    let volume_id = snapshot.snapshot.clone().unwrap_or_default().volume_id;
    let siblings = optional(mds.all_snapshots(Some(id_of(&volume_id).into())).await)?;
    let siblings = Vec::from_iter(siblings.into_iter().flatten().map(|sibling| sibling.id));
    let has_lost_its_snapshot = |Intent { manifest, .. }: &Intent| {
        manifest.volume_id == volume_id
            && manifest.snapshot_id != snapshot.id
            && !siblings.contains(&manifest.snapshot_id)
    };
    // Backups need no permission to delete.
    if let Err(error) = series.forget(has_lost_its_snapshot).await {
        (series.warn)(format!("cannot remove the records of interrupted backups: {error}"));
    }
    let bases = match options.full {
        true => Vec::from_iter(resumed.map(|backup| backup.manifest.snapshot_id.clone())),
        false => siblings,
    };
    let manifest = Manifest {
        volume_id,
        snapshot_id: snapshot.id.clone(),
        size: snapshot.size,
        stripe_unit: snapshot.stripe_unit,
        created_unix_ms: snapshot.created_unix_ms,
        request_id: options.request_id.clone().unwrap_or_default(),
        ..Manifest::default()
    };
    let mut backup = Backup { name: name.to_owned(), manifest };
    let work = async |source: &Volume| {
        backup.manifest.key = store_key(source).await?;
        if Feature::RecordedRestores.is_enabled_at(source.session().feature_level) {
            backup.manifest.settings = Some(settings_of(snapshot).into());
        }
        if let Some(origin) = snapshot.origins.last() {
            backup.manifest.continues_unix_ms =
                series.continues_since(&backup.manifest, Some(origin)).await?;
        }
        let options = UploadOptions { bases: &bases, age_max: options.data_age_max };
        upload(series, source, backup, options).await
    };
    let backup = attached(mds, snapshot, &attach, work).await?;
    if replaces {
        // After a failure, the next deletion frees the data of the replaced backup.
        let _ = series.collect_garbage().await;
    }
    Ok(backup)
}

fn settings_of(snapshot: &proto::Volume) -> Settings {
    Settings {
        pool: snapshot.pool_name.clone(),
        host: snapshot.local.as_ref().map(|place| place.host.clone()).unwrap_or_default(),
        tenant: snapshot.tenant.clone(),
        limits: snapshot.snapshot.as_ref().and_then(|info| info.limits),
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
    async fn changes(
        &self,
        within: Range<u64>,
        base: Option<&[u8]>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        self.changes_in(within, base.map(id_of)).await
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
