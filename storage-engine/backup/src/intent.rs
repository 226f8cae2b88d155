//! The records of backups that have begun but not finished. They let a later run reuse the windows
//! of an interrupted one, and keep garbage collection away from these meanwhile.

use std::time::{Duration, SystemTime};

use curve_bucket::BucketError;

use crate::format::{Format, Intent, is_intact, seal, unseal};
use crate::inventory::Inventory;
use crate::{BackupError, Series};

/// How long an interrupted run's data is kept after its last upload. Covers a weekly schedule.
pub const INTENT_LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);

fn key(intent: &Intent) -> String {
    format!("{:016x}", intent.manifest.run)
}

impl Series {
    /// A run calls this before it writes any data.
    pub(crate) async fn announce(&self, intent: &Intent) -> Result<(), BackupError> {
        let format = if intent.manifest.tree.is_some() { Format::Files } else { Format::Windowed };
        Ok(self.intents.put(&key(intent), seal(format.of(&intent.manifest), intent)).await?)
    }

    /// The backups that are running or were interrupted, oldest snapshot first.
    pub(crate) async fn unfinished(&self) -> Result<Vec<Intent>, BackupError> {
        let mut intents = Vec::new();
        for object in self.intents.list().await? {
            intents.extend(self.intent(&object.key).await?);
        }
        intents.sort_by_key(|intent| intent.manifest.created_unix_ms);
        Ok(intents)
    }

    /// `None` if it is gone or unreadable. Its run then cannot be resumed.
    async fn intent(&self, name: &str) -> Result<Option<Intent>, BackupError> {
        let sealed = match self.intents.get(name, is_intact).await {
            Err(error @ BucketError::Request { .. }) => return Err(error.into()),
            found => found.ok().flatten(),
        };
        let intent = sealed.and_then(|sealed| unseal(&sealed, name.to_owned()).ok());
        Ok(intent.filter(|intent| key(intent) == name))
    }

    /// Deletes the matching records. Their data stays until `collect_garbage`.
    pub(crate) async fn forget(
        &self,
        matches: impl Fn(&Intent) -> bool,
    ) -> Result<(), BackupError> {
        for intent in self.unfinished().await?.into_iter().filter(matches) {
            self.intents.delete(&key(&intent)).await?;
        }
        Ok(())
    }

    /// Deletes the record of a run. After a failure, it expires.
    pub(crate) async fn forget_run(&self, run: u64) {
        let _ = self.intents.delete(&format!("{run:016x}")).await;
    }

    /// Removes the data of unfinished backups from `garbage`, and deletes expired records.
    ///
    /// The caller looks for markers afterwards. A run writes its marker before it reads the
    /// records, so it either finds no record, or stops the collection.
    pub(crate) async fn spare_unfinished(
        &self,
        garbage: &mut Inventory,
        now: SystemTime,
    ) -> Result<(), BackupError> {
        for record in self.intents.list().await? {
            let Ok(run) = u64::from_str_radix(&record.key, 16) else { continue };
            let last_active = garbage.last_written(run).unwrap_or(record.modified);
            if last_active + INTENT_LIFETIME < now {
                self.intents.delete(&record.key).await?;
            } else if garbage.remove_run(run)
                && let Some(Intent { name, .. }) = self.intent(&record.key).await?
            {
                (self.warn)(format!(
                    "the data of the unfinished backup {}@{name} is kept, so that it can resume",
                    self.name
                ));
            }
        }
        Ok(())
    }
}
