//! Deletes expired backups, and the data that no other backup needs.

use std::collections::HashSet;
use std::pin::pin;
use std::time::SystemTime;

use futures::{StreamExt, stream};

use crate::format::{Key, now_unix_ms, unix_ms};
use crate::index::{Index, WINDOWS_IN_FLIGHT};
use crate::inventory::Inventory;
use crate::markers::Activity;
use crate::series::{Listing, REQUESTS_MAX};
use crate::summary::SUMMARY;
use crate::{Backup, BackupError, Keep, Manifest, Series, files};

/// Fails unless the deletion succeeded, or the server refused it, as for a locked object.
fn unless_outage(deleted: Result<(), BackupError>) -> Result<Result<(), BackupError>, BackupError> {
    match deleted {
        Err(BackupError::Bucket(error)) if error.is_refusal() => Ok(Err(error.into())),
        deleted => deleted.map(Ok),
    }
}

impl Series {
    /// Of `current` and the earlier backups of its volume among `all`, deletes those that `keep` lets
    /// expire and that are not `spared`. Later ones stay, and so do those of another volume: after a
    /// disaster, an empty claim must not displace them. A backup that is being restored stays until a
    /// later call. Until there is a complete backup again, so does one that lacks other files than the
    /// next: it may have a file's last copy.
    pub(crate) async fn prune(
        &self,
        current: &Backup,
        all: &[Backup],
        keep: &Keep,
        spared: &HashSet<String>,
    ) -> Result<(), BackupError> {
        let others = all.iter().rev().filter(|backup| {
            backup.manifest.volume_id == current.manifest.volume_id
                && backup.manifest.created_unix_ms < current.manifest.created_unix_ms
        });
        let own = Vec::from_iter([current].into_iter().chain(others));
        let kept = keep.select(own.iter().map(|backup| backup.manifest.created_unix_ms));
        let lacking = |backup: &Backup| backup.manifest.tree.map_or(0, |tree| tree.unreadable_hash);
        let (mut expired, mut has_complete) = (Vec::new(), false);
        for ([next, backup], is_kept) in own.array_windows().zip(&kept[1..]) {
            has_complete |= next.manifest.unreadable_files() == 0;
            if !is_kept
                && !spared.contains(&backup.name)
                && (has_complete || lacking(backup) == lacking(next))
            {
                expired.push(*backup);
            }
        }
        let mut outcome = Ok(());
        if !expired.is_empty() {
            let Activity { restored, held, .. } = Activity::of(self).await?;
            for Backup { name, manifest } in expired {
                if restored.contains(&manifest.run) {
                    (self.warn)(format!(
                        "backup {}@{name} is kept because it is being restored",
                        self.name
                    ));
                } else if !held.contains(name) {
                    let deleted = self.manifests.delete(name).await.map_err(BackupError::from);
                    outcome = outcome.and(unless_outage(deleted)?);
                    self.summary.lock().deleted += 1;
                }
            }
        }
        if self.summary.lock().is_collection_due(&current.manifest, now_unix_ms()) {
            outcome = outcome.and(self.collect_garbage().await.map(drop));
        }
        outcome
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
            let Activity { is_backup_running, restored, .. } = Activity::of(self).await?;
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
        if damage.map_or(before.complete(), Err)?.is_empty() {
            self.root.delete(SUMMARY).await?;
        }
        self.summary.lock().on_collected(unix_ms(now));
        Ok(true)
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
        let (mut seen, mut damage) = (HashSet::new(), None);
        for Backup { name, manifest } in backups {
            let spared = async {
                let series = &self.unlock(manifest).await?;
                match manifest.tree {
                    Some(_) => files::spare(series, manifest, garbage, &mut seen).await,
                    None => series.spare(manifest, garbage, &mut seen).await,
                }
            };
            let Err(error) = spared.await else { continue };
            if !error.is_corruption() && !matches!(error, BackupError::Mds(_)) {
                return Err(error);
            }
            (self.warn)(format!("no data up to backup {}@{name} can be freed: {error}", self.name));
            garbage.remove_runs_until(manifest.run);
            // Some of them have not been read.
            seen.clear();
            if error.is_corruption() {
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

    /// Removes the objects of a backup from `garbage`. `seen` has the windows that earlier calls have
    /// read. A backup cannot use the layers of an index or a window that is missing.
    async fn spare(
        &self,
        manifest: &Manifest,
        garbage: &mut Inventory,
        seen: &mut HashSet<Key>,
    ) -> Result<(), BackupError> {
        garbage.remove(Key::index(manifest.run));
        let index = match Index::read(self, manifest).await {
            Err(BackupError::Missing(_)) => return Ok(()),
            index => index?,
        };
        let key_of = |number| Some(Key::window(index.reference(number)?.run, number));
        let is_new = |number: &u64| key_of(*number).is_none_or(|key| seen.insert(key));
        let numbers = Vec::from_iter(index.numbers().filter(is_new));
        numbers.iter().filter_map(|number| key_of(*number)).for_each(|key| garbage.remove(key));
        let reads = stream::iter(numbers).map(|number| index.window(number));
        let mut windows = pin!(reads.buffered(WINDOWS_IN_FLIGHT));
        while let Some(window) = windows.next().await {
            match window {
                Err(BackupError::Missing(_)) => {}
                window => window?.layers().for_each(|(key, _)| garbage.remove(key)),
            }
        }
        Ok(())
    }
}
