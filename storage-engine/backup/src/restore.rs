//! Restores a backup into a new or an existing volume of a cluster.
//!
//! Every refusal that can be foreseen comes before the download. Cancellation interrupts only
//! downloads and waits: an abandoned request to the MDS could take effect after the cleanup.

use std::pin::{Pin, pin};
use std::time::Duration;

use curve_client::{AttachOptions, BlockDevice, CreateVolume, MdsClient, MdsErrorKind, Volume};
use curve_types::{ByteSize, SessionId, VolumeLimits};
use curve_wire::proto;
use futures::TryStreamExt;

use crate::format::short_hash;
use crate::index::Index;
use crate::retention::{RESTORE_PREFIX, RestoreMarker, restore_node};
use crate::volume::{attached, id_of, optional};
use crate::{Backup, BackupError, Series};

/// Concurrent writes of a restore. Each keeps up to one segment in memory.
const WRITES_IN_FLIGHT: usize = 16;
/// A restore waits this many seconds for the pool to free its staging volume.
const RELEASE_SECONDS_MAX: usize = 120;
/// An attempt takes about five seconds, so these outlast the restart of a chunkserver.
const SNAPSHOT_RETRIES_MAX: usize = 20;
/// The snapshot of a staging volume that has all data.
const COMPLETE: &str = "complete";
/// A snapshot of the empty staging volume, which is deleted at once.
const PROBE: &str = "probe";

/// Creates the volume `name` from a backup, unless `cancel` resolves first. The data goes to a
/// staging volume, of which `name` is a clone, so a restore that is killed never leaves a partial
/// volume under that name.
pub async fn restore_new(
    mds: &MdsClient,
    series: &Series,
    backup: &Backup,
    name: &str,
    pool: &str,
    cancel: impl Future<Output = ()>,
) -> Result<proto::Volume, BackupError> {
    check_is_volume(series, backup)?;
    let series = &series.clone().with_cluster(mds).unlock(&backup.manifest).await?;
    let mut restore = Restore { mds, series, backup, cancel: pin!(cancel) };
    let id = short_hash(&format!("{name} {pool} {}", backup.manifest.run));
    let staging = format!("restoring-{id:016x}");
    let result = restore.create(name, pool, &staging).await;
    for temporary in [format!("{staging}@{PROBE}"), format!("{staging}@{COMPLETE}"), staging] {
        if let Err(error) = mds.delete_volume(&*temporary).await {
            (series.warn)(format!("cannot delete the temporary {temporary}: {error}"));
        }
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
    let mut is_changed = false;
    let overwrite = async |target: &Volume| {
        if verifies {
            series.verify(manifest).await?;
        }
        is_changed = true;
        target.write_zeroes(0, volume.size).await?;
        download(series, backup, target).await
    };
    let mut restore = Restore { mds, series, backup, cancel: pin!(cancel) };
    match restore.with_target(&volume, overwrite).await {
        Err(error) if is_changed => {
            Err(BackupError::Overwritten { name: name.to_owned(), source: error.into() })
        }
        result => result.map(|()| volume),
    }
}

fn check_is_volume(series: &Series, backup: &Backup) -> Result<(), BackupError> {
    match backup.manifest.tree {
        Some(_) => Err(BackupError::HasFiles(format!("{}@{}", series.name, backup.name))),
        None => Ok(()),
    }
}

async fn download(series: &Series, backup: &Backup, target: &Volume) -> Result<(), BackupError> {
    let write = async |(offset, data)| Ok(target.write(offset, data).await?);
    let index = Index::read(series, &backup.manifest).await?;
    series.read(&index, backup.manifest.size).try_for_each_concurrent(WRITES_IN_FLIGHT, write).await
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

struct Restore<'a> {
    mds: &'a MdsClient,
    series: &'a Series,
    backup: &'a Backup,
    /// Must not be polled after it has resolved.
    cancel: Pin<&'a mut dyn Future<Output = ()>>,
}

impl Restore<'_> {
    /// The caller deletes `staging` and its snapshot.
    async fn create(
        &mut self,
        name: &str,
        pool: &str,
        staging: &str,
    ) -> Result<proto::Volume, BackupError> {
        let (mds, series, backup) = (self.mds, self.series, self.backup);
        if optional(mds.get_volume(name).await)?.is_some() {
            let problem = "exists: choose another name, or pass --overwrite".to_owned();
            return Err(BackupError::Target { name: name.to_owned(), problem });
        }
        let complete = format!("{staging}@{COMPLETE}");
        let mut create = CreateVolume {
            owner: None,
            name: staging.to_owned(),
            pool: pool.to_owned(),
            size: backup.manifest.size,
            limits: VolumeLimits::default(),
            stripe_unit: backup.manifest.stripe_unit.try_into().unwrap_or_default(),
            source: None,
            encrypted: backup.manifest.key.is_some(),
            host: String::new(),
        };
        if optional(mds.get_volume(&*complete).await)?.is_none() {
            let volume = mds.create_volume(create.clone()).await?;
            if !volume.tenant.is_empty() {
                // The tenant's quota may not allow a snapshot. Find that out before the download.
                self.snapshot(&volume, PROBE).await?;
                mds.delete_volume(&*format!("{staging}@{PROBE}")).await?;
            }
            // No discard: an interrupted attempt has written only the same data.
            self.with_target(&volume, async |target| download(series, backup, target).await)
                .await?;
            self.snapshot(&volume, COMPLETE).await?;
        }
        // First, because the pool may have no room to provision both volumes.
        mds.delete_volume(staging).await?;
        (create.name, create.source) = (name.to_owned(), Some(complete.as_str().into()));
        let mut waits = 0..RELEASE_SECONDS_MAX;
        loop {
            match mds.create_volume(create.clone()).await {
                Err(error) if error.kind == MdsErrorKind::Exhausted && waits.next().is_some() => {}
                created => return Ok(created?),
            }
            self.pause().await?;
        }
    }

    /// Retries, so that one slow copyset does not void hours of download.
    async fn snapshot(&mut self, volume: &proto::Volume, name: &str) -> Result<(), BackupError> {
        let mut retries = 0..SNAPSHOT_RETRIES_MAX;
        loop {
            match self.mds.create_snapshots([(id_of(&volume.id).into(), name.to_owned())]).await {
                Err(error)
                    if error.kind == MdsErrorKind::Unavailable && retries.next().is_some() => {}
                taken => return Ok(taken.map(drop)?),
            }
            self.pause().await?;
        }
    }

    async fn pause(&mut self) -> Result<(), BackupError> {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => Ok(()),
            () = &mut self.cancel => Err(BackupError::Cancelled),
        }
    }

    /// Runs `work` while the volume is attached and the backup is safe from retention.
    async fn with_target(
        &mut self,
        volume: &proto::Volume,
        work: impl AsyncFnOnce(&Volume) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let (mds, series, backup) = (self.mds, self.series, self.backup);
        let manifest = &backup.manifest;
        // A repeated restore fences the interrupted one, but no other user.
        for session in volume.sessions.iter().filter(|it| it.node.starts_with(RESTORE_PREFIX)) {
            mds.detach(SessionId(session.id), id_of(&volume.id)).await?;
        }
        let attach = AttachOptions { node: restore_node(manifest.run), ..AttachOptions::default() };
        let protected = async |target: &Volume| {
            let checked_work = async {
                series.check_present(manifest).await?;
                work(target).await
            };
            while_marked(series, backup, &mut self.cancel, checked_work).await
        };
        attached(mds, volume, &attach, protected).await
    }
}
