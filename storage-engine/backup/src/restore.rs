//! Restores a backup into a new or an existing volume of a cluster.
//!
//! Every refusal that can be foreseen comes before the download. Cancellation interrupts only
//! downloads and waits: an abandoned request to the MDS could take effect after the cleanup.

use std::future::ready;
use std::mem::take;
use std::pin::{Pin, pin};
use std::time::Duration;

use curve_api::feature_level::Feature;
use curve_api::policy::staging_volume;
use curve_api::proto::{self, Origin, owner};
use curve_client::{AttachOptions, BlockDevice, CreateVolume, MdsClient, MdsErrorKind, Volume};
use curve_types::{ByteSize, SessionId, VolumeLimits};
use futures::TryStreamExt;

use crate::format::{Settings, short_hash};
use crate::index::Index;
use crate::layer::Extent;
use crate::markers::{RestoreMarker, restore_node, restored_run};
use crate::volume::{attached, id_of, optional};
use crate::{Backup, BackupError, Manifest, Series};

/// Concurrent writes of a restore. Each keeps up to one segment in memory.
const WRITES_IN_FLIGHT: usize = 16;
/// A restore waits this many seconds for the pool to free a staging volume.
const RELEASE_SECONDS_MAX: usize = 120;
/// An attempt takes about five seconds, so these outlast the restart of a chunkserver.
const SNAPSHOT_RETRIES_MAX: usize = 20;
/// The snapshot of a staging volume that has all data, below feature level 3.
const COMPLETE: &str = "complete";

/// The volume that a restore creates. What is `None` is as in the backup.
#[derive(Clone, Debug)]
pub struct NewVolume {
    pub name: String,
    pub pool: Option<String>,
    pub tenant: Option<String>,
}

/// Creates a volume from a backup, unless `cancel` resolves first. The data goes to a staging volume,
/// which gets the name once it is complete. The MDS deletes that of a restore that is killed.
pub async fn restore_new(
    mds: &MdsClient,
    series: &Series,
    backup: &Backup,
    new: &NewVolume,
    cancel: impl Future<Output = ()>,
) -> Result<proto::Volume, BackupError> {
    check_is_volume(series, backup)?;
    let series = &series.clone().with_cluster(mds).unlock(&backup.manifest).await?;
    if optional(mds.get_volume(&*new.name).await)?.is_some() {
        let problem = "exists: choose another name, or pass --overwrite".to_owned();
        return Err(BackupError::Target { name: new.name.clone(), problem });
    }
    let mut restore = Restore { mds, series, backup, cancel: pin!(cancel) };
    let staging = restore.create_staging(new).await?;
    let result = restore.fill(&staging, &new.name).await;
    if result.is_err()
        && let Err(error) = restore.delete_staging(&staging).await
    {
        (series.warn)(format!("cannot delete the temporary {}: {error}", staging.name));
    }
    result
}

/// Replaces all data of an unused volume with a backup, unless `cancel` resolves first. With
/// `verifies`, it changes nothing until it has read the whole backup once.
pub async fn restore_over(
    mds: &MdsClient,
    series: &Series,
    backup: &Backup,
    name: &str,
    verifies: bool,
    cancel: impl Future<Output = ()>,
) -> Result<proto::Volume, BackupError> {
    check_is_volume(series, backup)?;
    let series = &series.clone().with_cluster(mds).unlock(&backup.manifest).await?;
    let (volume, manifest) = (mds.get_volume(name).await?, &backup.manifest);
    let refusal = |problem| Err(BackupError::Target { name: name.to_owned(), problem });
    if let Some(node) = volume.published_nodes.first() {
        return refusal(format!("is published to {node}: stop its pods first"));
    }
    if volume.size < manifest.size {
        let [size, needed] = [volume.size, manifest.size].map(ByteSize);
        return refusal(format!("has {size}, but the backup needs {needed}"));
    }
    if let Err(problem) = series.check_decryption(manifest, &volume.master_key) {
        return refusal(problem);
    }
    let limits = limits_of(manifest);
    if limits != VolumeLimits::default() && limits != volume.limits.unwrap_or_default().into() {
        (series.warn)(format!(
            "volume {name:?} keeps its own rate limits; the backup has {limits}"
        ));
    }
    let mut is_changed = false;
    let overwrite = async |target: &Volume| {
        if verifies {
            series.verify(manifest).await?;
        }
        is_changed = true;
        target.write_zeroes(0, volume.size).await?;
        download(series, None, manifest, target).await.map(drop)
    };
    let mut restore = Restore { mds, series, backup, cancel: pin!(cancel) };
    match restore.with_target(&volume, None, overwrite).await {
        Err(error) if is_changed => {
            Err(BackupError::Overwritten { name: name.to_owned(), source: error.into() })
        }
        result => result.map(|_| volume),
    }
}

fn limits_of(manifest: &Manifest) -> VolumeLimits {
    manifest.settings.as_ref().and_then(|settings| settings.limits).unwrap_or_default().into()
}

fn check_is_volume(series: &Series, backup: &Backup) -> Result<(), BackupError> {
    match backup.manifest.tree {
        Some(_) => Err(BackupError::HasFiles(format!("{}@{}", series.name, backup.name))),
        None => Ok(()),
    }
}

/// Turns a volume that has the backup `old`, or that is blank, into the backup `new`. Returns the bytes
/// that it has written.
pub async fn download(
    series: &Series,
    old: Option<&Index<'_>>,
    new: &Manifest,
    target: &Volume,
) -> Result<u64, BackupError> {
    let write = async |extent| match extent {
        Extent::Data(offset, data) => {
            let len = data.len() as u64;
            target.write(offset, data).await?;
            Ok(len)
        }
        Extent::Zeroes(range) => {
            target.write_zeroes(range.start, range.end - range.start).await?;
            Ok::<_, BackupError>(0)
        }
    };
    let index = Index::read(series, new).await?;
    let is_needed = |extent: &Extent| ready(old.is_some() || matches!(extent, Extent::Data(..)));
    let writes = series.read(old, &index).try_filter(is_needed).map_ok(write);
    writes.try_buffer_unordered(WRITES_IN_FLIGHT).try_fold(0, |sum, len| ready(Ok(sum + len))).await
}

/// Runs `work` while a marker keeps retention away from the backup, unless `cancel` resolves first.
pub async fn while_marked(
    series: &Series,
    Backup { name, manifest }: &Backup,
    cancel: impl Future<Output = ()>,
    work: impl Future<Output = Result<(), BackupError>>,
) -> Result<(), BackupError> {
    let marker = RestoreMarker::write(series, manifest.run).await;
    let checked_work = async {
        if series.find(Some(name)).await?.manifest != *manifest {
            return Err(BackupError::Replaced(format!("{}@{name}", series.name)));
        }
        work.await
    };
    let result = tokio::select! {
        biased;
        () = cancel => Err(BackupError::Cancelled),
        result = checked_work => result,
        never = marker.keep() => match never {},
    };
    marker.delete().await;
    result
}

/// Retries after each `pause`, so that one slow copyset does not void hours of download.
pub async fn take_snapshot(
    mds: &MdsClient,
    volume: &proto::Volume,
    name: &str,
    mut pause: impl AsyncFnMut() -> Result<(), BackupError>,
) -> Result<proto::Volume, BackupError> {
    let mut retries = 0..SNAPSHOT_RETRIES_MAX;
    loop {
        match mds.create_snapshots([(id_of(&volume.id).into(), name.to_owned())]).await {
            Err(error) if error.kind == MdsErrorKind::Unavailable && retries.next().is_some() => {}
            taken => return Ok(taken?.pop().unwrap_or_default()),
        }
        pause().await?;
    }
}

struct Restore<'a> {
    mds: &'a MdsClient,
    series: &'a Series,
    backup: &'a Backup,
    /// Must not be polled after it has resolved.
    cancel: Pin<&'a mut dyn Future<Output = ()>>,
}

impl Restore<'_> {
    /// Replaces that of an earlier restore under the same name. Warns of each setting of the backup
    /// that this cluster cannot give it.
    async fn create_staging(&mut self, new: &NewVolume) -> Result<proto::Volume, BackupError> {
        let (mds, manifest, warn) = (self.mds, &self.backup.manifest, &self.series.warn);
        let name = staging_volume(short_hash(&new.name));
        let earlier = optional(mds.get_volume(&*name).await)?;
        if let Some(earlier) = &earlier {
            self.delete_staging(earlier).await?;
        }
        let Settings { pool, host, tenant, .. } = *manifest.settings.clone().unwrap_or_default();
        let mut owner = new.tenant.clone();
        if owner.is_none() && !tenant.is_empty() {
            let mut all = mds.tenants().await?.into_iter().filter_map(|status| status.tenant);
            match all.any(|it| it.name == tenant) {
                true => owner = Some(tenant),
                false => warn(format!(
                    "the volume does not get the backup's tenant {tenant:?}, which is unknown here"
                )),
            }
        }
        let mut create = CreateVolume {
            owner: owner.map(owner::By::Tenant),
            name,
            pool: new.pool.clone().unwrap_or(pool),
            size: manifest.size,
            // They would slow the restore down.
            limits: VolumeLimits::default(),
            stripe_unit: manifest.stripe_unit.try_into().unwrap_or_default(),
            source: None,
            encrypted: manifest.key.is_some(),
            host,
        };
        loop {
            let error =
                match self.create(&create, earlier.is_some() && create.host.is_empty()).await {
                    Err(BackupError::Mds(error)) => error,
                    created => return created,
                };
            let is_inherited = new.pool.is_none() && !create.pool.is_empty();
            match error.kind {
                MdsErrorKind::NotFound if is_inherited => {
                    warn(format!(
                        "the volume is in the default pool, not in {:?}: {error}",
                        take(&mut create.pool)
                    ));
                }
                MdsErrorKind::Exhausted if !create.host.is_empty() => {
                    warn(format!(
                        "the volume cannot be on its host {:?}: {error}",
                        take(&mut create.host)
                    ));
                }
                _ => return Err(error.into()),
            }
        }
    }

    /// With `waits`, the pool may still be freeing a staging volume.
    async fn create(
        &mut self,
        create: &CreateVolume,
        waits: bool,
    ) -> Result<proto::Volume, BackupError> {
        let mut pauses = 0..if waits { RELEASE_SECONDS_MAX } else { 0 };
        loop {
            match self.mds.create_volume(create.clone()).await {
                Err(error) if error.kind == MdsErrorKind::Exhausted && pauses.next().is_some() => {}
                created => return Ok(created?),
            }
            self.pause().await?;
        }
    }

    /// Spares a volume that has got its name, although the reply was lost.
    async fn delete_staging(&self, staging: &proto::Volume) -> Result<(), BackupError> {
        self.mds.delete_volume(&*format!("{}@{COMPLETE}", staging.name)).await?;
        let found = optional(self.mds.get_volume(&*staging.name).await)?;
        if let Some(found) = found.filter(|found| found.id == staging.id) {
            self.fence_restores(&found).await?;
            self.mds.delete_volume(id_of(&found.id)).await?;
        }
        Ok(())
    }

    async fn fill(
        &mut self,
        staging: &proto::Volume,
        name: &str,
    ) -> Result<proto::Volume, BackupError> {
        let (mds, series, backup) = (self.mds, self.series, self.backup);
        let limits = limits_of(&backup.manifest);
        let work = async |target: &Volume| {
            download(series, None, &backup.manifest, target).await.map(drop)
        };
        if self.with_target(staging, Some((name, limits)), work).await? {
            return Ok(mds.get_volume(id_of(&staging.id)).await?);
        }
        // Below feature level 3 no volume can be renamed, so the new one is a clone.
        let complete = take_snapshot(mds, staging, COMPLETE, async || self.pause().await).await?;
        // First, because the pool may have no room to provision both volumes.
        mds.delete_volume(id_of(&staging.id)).await?;
        let clone = CreateVolume {
            name: name.to_owned(),
            pool: String::new(),
            size: 0,
            limits,
            stripe_unit: Default::default(),
            source: Some(id_of(&complete.id).into()),
            owner: None,
            encrypted: false,
            host: String::new(),
        };
        let volume = self.create(&clone, true).await?;
        self.delete_staging(staging).await.map(|()| volume)
    }

    async fn pause(&mut self) -> Result<(), BackupError> {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => Ok(()),
            () = &mut self.cancel => Err(BackupError::Cancelled),
        }
    }

    /// A repeated restore fences the interrupted one, but no other user.
    async fn fence_restores(&self, volume: &proto::Volume) -> Result<(), BackupError> {
        for session in volume.sessions.iter().filter(|it| restored_run(&it.node).is_some()) {
            self.mds.detach(SessionId(session.id), id_of(&volume.id)).await?;
        }
        Ok(())
    }

    /// Runs `work` while the volume is attached and the backup is safe from retention. Then records the
    /// restore with `finish`, and returns whether the feature level has allowed that.
    async fn with_target(
        &mut self,
        volume: &proto::Volume,
        finish: Option<(&str, VolumeLimits)>,
        work: impl AsyncFnOnce(&Volume) -> Result<(), BackupError>,
    ) -> Result<bool, BackupError> {
        let (mds, series, backup) = (self.mds, self.series, self.backup);
        let manifest = &backup.manifest;
        self.fence_restores(volume).await?;
        let attach = AttachOptions { node: restore_node(manifest.run), ..AttachOptions::default() };
        let protected = async |target: &Volume| {
            let checked_work = async {
                series.check_present(manifest).await?;
                work(target).await
            };
            while_marked(series, backup, &mut self.cancel, checked_work).await?;
            let records = Feature::RecordedRestores.is_enabled_at(target.session().feature_level);
            if records {
                let origin = Origin { source_id: manifest.volume_id.clone(), ..Origin::default() };
                mds.record_restore(id_of(&volume.id), origin, finish).await?;
            }
            Ok(records)
        };
        attached(mds, volume, &attach, protected).await
    }
}
