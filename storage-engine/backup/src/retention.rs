//! Retention and garbage collection, and the markers and sessions that keep them away from running
//! backups and restores.
//!
//! A restore announces itself and then reads the manifest again. Garbage collection lists the
//! manifests and then looks for restores. So a restore either fails at its start or keeps its data.

use std::collections::HashSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use curve_client::{MdsClient, MdsError};
use curve_wire::proto::Session;
use futures::{StreamExt, stream};
use tokio::time::timeout;

use crate::format::{Key, random_run};
use crate::index::Index;
use crate::inventory::Inventory;
use crate::series::{Listing, REQUESTS_MAX};
use crate::{Backup, BackupError, Manifest, Series, files};

/// The marker of a process that was killed is in effect for this long. Many times the retry timeout
/// of one request.
pub const MARKER_LIFETIME: Duration = Duration::from_secs(3600);
pub const MARKER_PERIOD: Duration = Duration::from_secs(60);
/// A restore must also work from a bucket that is too full or degraded to accept writes.
const RESTORE_MARKER_TIMEOUT: Duration = Duration::from_secs(10);
/// Starts the key of a restore's marker and the node name of its session. The run follows.
const RESTORE_PREFIX: &str = "restore.";

/// The node name of a session that restores the backup made by `run`.
pub fn restore_node(run: u64) -> String {
    format!("{RESTORE_PREFIX}{run:016x}")
}

/// The run in a restore's marker key, or in its node name, which may follow a tenant's prefix.
pub fn restored_run(name: &str) -> Option<u64> {
    let run = name.rsplit('_').next()?.strip_prefix(RESTORE_PREFIX)?.split('.').next()?;
    u64::from_str_radix(run, 16).ok()
}

/// Keeps retention away from a backup that is being restored, if the credentials allow writing.
pub struct RestoreMarker<'a> {
    series: &'a Series,
    key: String,
    is_denied: bool,
}

impl<'a> RestoreMarker<'a> {
    pub async fn write(series: &'a Series, run: u64) -> Self {
        let key = format!("{}.{:016x}", restore_node(run), random_run());
        let put = timeout(RESTORE_MARKER_TIMEOUT, series.markers.put(&key, Bytes::new())).await;
        let (is_denied, problem) = match put {
            Ok(Ok(())) => return Self { series, key, is_denied: false },
            Ok(Err(error)) => (error.is_denied(), error.to_string()),
            Err(_) => (false, "the request timed out".to_owned()),
        };
        (series.warn)(format!(
            "cannot mark the backup as in use, so retention in another cluster may delete it: {problem}"
        ));
        Self { series, key, is_denied }
    }

    /// Failures are ignored: if the backup is deleted after all, the restore fails on its own.
    pub async fn keep(&self) -> Infallible {
        loop {
            tokio::time::sleep(MARKER_PERIOD).await;
            if !self.is_denied {
                let _ = self.series.markers.put(&self.key, Bytes::new()).await;
            }
        }
    }

    /// After a failure, the marker expires.
    pub async fn delete(self) {
        if !self.is_denied {
            let _ = timeout(RESTORE_MARKER_TIMEOUT, self.series.markers.delete(&self.key)).await;
        }
    }
}

/// The backups and restores that are running.
struct Activity {
    is_backup_running: bool,
    /// The runs that made the backups that are being restored.
    restored: HashSet<u64>,
}

impl Activity {
    /// Also deletes expired markers. It learns the server's time by writing a marker of its own.
    async fn of(series: &Series) -> Result<Self, BackupError> {
        let own = format!("{:016x}", random_run());
        series.markers.put(&own, Bytes::new()).await?;
        let markers = series.markers.list().await?;
        let now = markers.iter().find(|marker| marker.key == own).map(|marker| marker.modified);
        let mut activity = Self { is_backup_running: now.is_none(), restored: HashSet::new() };
        let is_marker = |key| restored_run(key).is_some() || u64::from_str_radix(key, 16).is_ok();
        for marker in markers.iter().filter(|marker| is_marker(&marker.key)) {
            if marker.key == own || now.is_some_and(|now| marker.modified + MARKER_LIFETIME < now) {
                series.markers.delete(&marker.key).await?;
            } else if let Some(run) = restored_run(&marker.key) {
                activity.restored.insert(run);
            } else {
                activity.is_backup_running = true;
            }
        }
        if let Some(mds) = &series.cluster {
            activity.restored.extend(restored_into(mds).await?);
        }
        Ok(activity)
    }
}

/// The runs whose backups are being restored into a cluster.
async fn restored_into(mds: &MdsClient) -> Result<Vec<u64>, MdsError> {
    let run_of = |session: &Session| {
        let is_recent = Duration::from_millis(session.last_seen_ms) < MARKER_LIFETIME;
        restored_run(&session.node).filter(|_| is_recent)
    };
    let (mut runs, mut after) = (Vec::new(), String::new());
    loop {
        let mut page = mds.list_volumes(&after, 0).await?;
        runs.extend(page.volumes.iter().flat_map(|volume| &volume.sessions).filter_map(run_of));
        match page.volumes.pop() {
            Some(last) if page.more => after = last.name,
            _ => break,
        }
    }
    after.clear();
    loop {
        let mut page = mds.list_file_systems(&after, 0).await?;
        runs.extend(page.file_systems.iter().flat_map(|found| &found.mounts).filter_map(run_of));
        match page.file_systems.pop() {
            Some(last) if page.more => after = last.name,
            _ => return Ok(runs),
        }
    }
}

/// Fails unless the deletion succeeded, or the server refused it, as for a locked object.
fn unless_outage(deleted: Result<(), BackupError>) -> Result<Result<(), BackupError>, BackupError> {
    match deleted {
        Err(BackupError::Bucket(error)) if error.is_refusal() => Ok(Err(error.into())),
        deleted => deleted.map(Ok),
    }
}

impl Series {
    /// Keeps `current` and the latest earlier backups of its volume, `keep` in all. Later ones stay, and
    /// so do those of another volume: after a disaster, an empty claim must not displace them. A
    /// backup that is being restored stays until a later call. Until there is a complete backup
    /// again, so does one that lacks other files than the next: it may have a file's last copy.
    pub async fn prune(&self, current: &Backup, keep: usize) -> Result<(), BackupError> {
        let Listing { backups, foreign, .. } = self.list().await?;
        for object in foreign {
            (self.warn)(format!("object {object} is ignored, because it is not a backup"));
        }
        let others = backups.iter().rev().filter(|backup| {
            backup.manifest.volume_id == current.manifest.volume_id
                && backup.manifest.created_unix_ms < current.manifest.created_unix_ms
        });
        let lacking = |backup: &Backup| backup.manifest.tree.map_or(0, |tree| tree.unreadable_hash);
        let (mut expired, mut next, mut has_complete) = (Vec::new(), current, false);
        for (newer, backup) in (1..).zip(others) {
            has_complete |= next.manifest.unreadable_files() == 0;
            if newer >= keep && (has_complete || lacking(backup) == lacking(next)) {
                expired.push(backup);
            }
            next = backup;
        }
        let mut outcome = Ok(());
        if !expired.is_empty() {
            let restored = Activity::of(self).await?.restored;
            for Backup { name, manifest } in expired {
                if restored.contains(&manifest.run) {
                    (self.warn)(format!(
                        "backup {}@{name} is kept because it is being restored",
                        self.name
                    ));
                } else {
                    outcome = outcome.and(unless_outage(self.delete(name).await)?);
                }
            }
        }
        outcome.and(self.collect_garbage().await.map(drop))
    }

    /// Deletes the data that no finished or resumable backup needs. Returns false if a running
    /// backup prevents that, or the restore of a deleted one. A corrupt or undeletable object makes it
    /// fail only at the end.
    pub async fn collect_garbage(&self) -> Result<bool, BackupError> {
        self.collect_garbage_at(SystemTime::now()).await
    }

    pub(crate) async fn collect_garbage_at(&self, now: SystemTime) -> Result<bool, BackupError> {
        let mut garbage = self.inventory(None).await?;
        let before = self.list_for_collection().await?;
        let damage = self.spare_all(&before.backups, &mut garbage).await?;
        if before.unreadable_until.is_some() {
            // The manifest may return, as from an earlier version of its object.
            garbage.remove_runs_begun_by(before.unreadable_until);
        }
        self.spare_unfinished(&mut garbage, now).await?;
        if garbage.keys().next().is_some() {
            // In this order: a backup writes its manifest before it removes its marker.
            let Activity { is_backup_running, restored } = Activity::of(self).await?;
            let after = self.list_for_collection().await?;
            if is_backup_running
                || restored.into_iter().any(|run| garbage.contains(Key::index(run)))
                || after.backups.iter().any(|backup| !before.backups.contains(backup))
                || after.unreadable_until > before.unreadable_until
            {
                return Ok(false);
            }
            self.delete_objects(&garbage).await?;
            if before.unreadable.is_empty() {
                self.delete_unused_keys(&before.backups).await?;
            }
        }
        damage.map_or(before.complete().map(|_| true), Err)
    }

    /// Fails for a manifest that is archived or of a newer format, whose backup is intact.
    async fn list_for_collection(&self) -> Result<Listing, BackupError> {
        let mut listing = self.list().await?;
        match listing.unreadable.iter().position(|error| !error.is_corruption()) {
            Some(position) => Err(listing.unreadable.swap_remove(position)),
            None => Ok(listing),
        }
    }

    /// Removes the objects of `backups` from `garbage`. For a corrupt backup, that is all data up to
    /// it. Returns the first corruption.
    async fn spare_all(
        &self,
        backups: &[Backup],
        garbage: &mut Inventory,
    ) -> Result<Option<BackupError>, BackupError> {
        let (mut pages, mut damage) = (HashSet::new(), None);
        for Backup { name, manifest } in backups {
            let spared = async {
                let series = &self.unlock(manifest).await?;
                match manifest.tree {
                    Some(_) => files::spare(series, manifest, garbage, &mut pages).await,
                    None => series.spare(manifest, garbage).await,
                }
            };
            let Err(error) = spared.await else { continue };
            if !error.is_corruption() && !matches!(error, BackupError::Mds(_)) {
                return Err(error);
            }
            (self.warn)(format!("no data up to backup {}@{name} can be freed: {error}", self.name));
            garbage.remove_runs_until(manifest.run);
            if error.is_corruption() {
                // Some of them have not been read.
                pages.clear();
                damage.get_or_insert(error);
            }
        }
        Ok(damage)
    }

    async fn delete_objects(&self, garbage: &Inventory) -> Result<(), BackupError> {
        let deletions = stream::iter(garbage.keys()).map(async |key| self.data.delete(&key).await);
        let (mut deletions, mut outcome) = (deletions.buffer_unordered(REQUESTS_MAX), Ok(()));
        while let Some(deleted) = deletions.next().await {
            outcome = outcome.and(unless_outage(deleted.map_err(BackupError::from))?);
        }
        outcome
    }

    /// Removes the objects of a backup from `garbage`. It cannot use the layers of an index or a
    /// window that is missing.
    async fn spare(&self, manifest: &Manifest, garbage: &mut Inventory) -> Result<(), BackupError> {
        garbage.remove(Key::index(manifest.run));
        let index = match Index::read(self, manifest).await {
            Err(BackupError::Missing(_)) => return Ok(()),
            index => index?,
        };
        index.window_keys().for_each(|key| garbage.remove(key));
        let mut windows = pin!(index.windows());
        while let Some(window) = windows.next().await {
            match window {
                Err(BackupError::Missing(_)) => {}
                window => window?.layers().for_each(|(key, _)| garbage.remove(key)),
            }
        }
        Ok(())
    }
}
